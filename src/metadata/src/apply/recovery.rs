//! Derives the image of a new cluster from that of a cluster that has lost its quorum (OPS-31, OPS-33, OPS-34, OPS-45).
//!
//! Entries after the old image may have been committed and acted on. Logs and clients can therefore be ahead of it, and
//! the new image must not rely on any number, ISR or open transaction being current.

pub(crate) mod restore;

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_auth::Secret;
use quorate_types::{
    Bug, ClusterId, CoordinatorEpoch, GroupEpoch, GroupShard, LeaderEpoch, NodeId, PartitionEpoch,
    RaftIndex, Term, Timestamp, TopicPartition, is_injected,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::apply::PendingImage;
use crate::apply::election::set_leader;
use crate::apply::group_storage::INHERITED_EPOCH_LIMIT;
use crate::codec;
use crate::command::LogId;
use crate::event::EventKind;
use crate::event::cause::{Cause, Reason};
use crate::image::MetadataImage;
use crate::image::broker::{BrokerMark, BrokerState};
use crate::image::election_by_report::ElectionByReport;
use crate::image::former_clusters::FormerCluster;
use crate::image::group::{GROUP_SHARDS, GroupMembers, Shard};
use crate::image::partition::Registration;
use crate::limits::group_accounts::GroupAccounts;

// The size of one jump for each kind of number. The lost entries are assumed to have used fewer (OPS-33).
const INDEX_JUMP: u64 = 1 << 32;
const PRODUCER_ID_JUMP: u64 = 1 << 32;
const PRODUCER_NUMBER_JUMP: u64 = 1 << 30;
const EPOCH_JUMP: u32 = 1 << 20;
const SCHEMA_ID_JUMP: u32 = 1 << 20;

/// The maximum number of jumps in a cluster's life. The 41 bits of a producer ID's serial number have room for 512.
const MAX_JUMPS: u64 = 500;

/// A request to continue a cluster with a new quorum.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// The ID of the new cluster, chosen at random.
    pub cluster_id: ClusterId,
    /// The node that starts the new quorum. It need not be registered.
    pub survivor: NodeId,
    /// The nodes that are permanently lost. They are marked for removal, and no partition waits for them.
    pub lost: BTreeSet<NodeId>,
    /// The highest metadata log index that the survivor's directory has seen. If the image is a backup, this reveals
    /// earlier recoveries since the backup was taken.
    pub seen_index: RaftIndex,
    /// The IDs that those earlier recoveries gave to the cluster. IDs that the image already has are ignored.
    pub other_former_ids: Vec<ClusterId>,
    /// The current time, for display only.
    pub time: Timestamp,
    /// A random key, which becomes the cluster's secret key if the image is a backup and so has none (OPS-32).
    pub key: Secret,
}

/// Why an image cannot be recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// The image is from before the cluster got its ID.
    #[error(
        "this metadata belongs to no cluster yet; use a node that has been part of the cluster"
    )]
    NoCluster,
    /// The new cluster ID is not new.
    #[error("the cluster has already had the id {0}; run the command again to get another one")]
    ClusterIdInUse(ClusterId),
    /// The survivor is listed as lost.
    #[error("node {0} cannot be lost, because it is the node that starts the new quorum")]
    SurvivorIsLost(NodeId),
    /// A lost node is not registered.
    #[error("node {0} is listed as lost, but the metadata has no such node; check the list")]
    UnknownNode(NodeId),
    /// Another jump would overflow the producer IDs.
    #[error(
        "the cluster has been recovered too often, and would run out of producer ids; copy its records to a new \
         cluster"
    )]
    NumbersExhausted,
}

/// How many jumps each kind of number makes.
#[derive(Clone, Copy)]
struct Jumps(u32);

impl Jumps {
    /// The distance for a kind of number whose single jump is `size`. `omission` is the bug that leaves the jump out.
    fn distance<T: From<u32> + std::ops::Mul<Output = T>>(self, size: T, omission: Bug) -> T {
        let count = if is_injected(omission) { 0 } else { self.0 };
        size * T::from(count)
    }
}

impl MetadataImage {
    /// The clusters from which this one was recovered, oldest first.
    pub fn former_clusters(&self) -> &[FormerCluster] {
        &self.former_clusters
    }

    /// The former cluster with this ID.
    pub fn former_cluster(&self, id: ClusterId) -> Option<&FormerCluster> {
        let mut clusters = self.former_clusters.iter();
        clusters.find(|former| former.cluster_id == id)
    }

    /// Whether a node that comes from a former cluster may keep using its log of a partition. Otherwise the log must be
    /// set aside before the node starts (OPS-34).
    ///
    /// A partition that was added to its topic in lost entries, and again after the recovery, has the same ID both times.
    /// The two are unrelated, so the old log is not kept.
    pub fn keeps_log(&self, former: &FormerCluster, node: NodeId, id: &TopicPartition) -> bool {
        self.partition(id).is_some_and(|registration| {
            registration.has_replica(node) && registration.first_epoch <= former.first_epoch
        })
    }

    /// This image without the cluster's secret key, for a backup (OPS-32). It is useful only for [`Self::recover`].
    #[must_use]
    pub fn for_backup(&self) -> Self {
        let mut image = self.clone();
        Arc::make_mut(&mut image.security).remove_key();
        image
    }

    /// Returns the first image of a new cluster that continues this one. Its [`Self::applied`] entry is far above any
    /// that the old cluster has written.
    ///
    /// All brokers are fenced, and every partition waits for an election by report (OPS-34). Groups keep their offsets
    /// but lose their members. Every transactional producer is fenced, and no transaction is committed (OPS-45).
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub fn recover(&self, recovery: &Recovery) -> Result<Self, RecoveryError> {
        let old_id = self.check_recovery(recovery)?;
        let jumps = self.jumps_past(recovery.seen_index)?;
        let index_distance = jumps.distance(INDEX_JUMP, Bug::KeepLogIndex);
        let at = LogId {
            term: Term::new(self.applied.term.get() + u64::from(jumps.0 * EPOCH_JUMP)),
            index: RaftIndex::new(self.applied.index.get() + 1 + index_distance),
        };

        let mut image = self.clone();
        for cluster_id in [old_id].iter().chain(&recovery.other_former_ids) {
            if image.former_cluster(*cluster_id).is_none() {
                Arc::make_mut(&mut image.former_clusters).push(FormerCluster {
                    cluster_id: *cluster_id,
                    last_entry: self.applied,
                    recovered_at: recovery.time,
                    first_epoch: self.first_epoch,
                });
            }
        }
        image.cluster_id = Some(recovery.cluster_id);
        image.first_epoch = LeaderEpoch::new(self.first_epoch.get() + jumps.0 * EPOCH_JUMP);
        Arc::make_mut(&mut image.security).init_key(&recovery.key);

        image.next_producer_id += jumps.distance(PRODUCER_ID_JUMP, Bug::KeepProducerIds);
        image.producer_epochs.forget_below(image.next_producer_id);
        image.transactions.next_number +=
            jumps.distance(PRODUCER_NUMBER_JUMP, Bug::KeepProducerNumbers);
        image
            .schemas
            .skip_ids(jumps.distance(SCHEMA_ID_JUMP, Bug::KeepSchemaIds));
        image.recover_groups(jumps);

        let mut pending = PendingImage::new(&mut image, at, recovery.time);
        pending.request_reason = Reason::Recovered;
        pending.replace_transactional_producers();
        pending.fence_all_brokers();
        pending.recover_remote_logs();
        pending.recover_mirrors();
        pending.recover_partitions(&recovery.lost, jumps);
        for node in &recovery.lost {
            pending.mark_broker(*node, BrokerMark::Leaving);
        }

        image.advance(at);
        image.hash = xxh3_64_with_seed(&codec::encode(&(at, recovery.cluster_id)), self.hash);
        Ok(image)
    }

    /// Validates a recovery, and returns the ID of the old cluster.
    fn check_recovery(&self, recovery: &Recovery) -> Result<ClusterId, RecoveryError> {
        let old_id = self.cluster_id.ok_or(RecoveryError::NoCluster)?;

        let new_id = recovery.cluster_id;
        if new_id == old_id
            || self.former_cluster(new_id).is_some()
            || recovery.other_former_ids.contains(&new_id)
        {
            return Err(RecoveryError::ClusterIdInUse(new_id));
        }

        if recovery.lost.contains(&recovery.survivor) {
            return Err(RecoveryError::SurvivorIsLost(recovery.survivor));
        }
        let mut lost = recovery.lost.iter();
        match lost.find(|node| self.broker(**node).is_none()) {
            Some(node) => Err(RecoveryError::UnknownNode(*node)),
            None => Ok(old_id),
        }
    }

    /// One jump, plus as many as earlier recoveries may have made between this image and `seen_index`. The count is
    /// rounded up, because such a recovery may have started from an older image than this one.
    fn jumps_past(&self, seen_index: RaftIndex) -> Result<Jumps, RecoveryError> {
        let missing_entries = seen_index.get().saturating_sub(self.applied.index.get());
        let count = missing_entries.div_ceil(INDEX_JUMP) + 1;

        let earlier_count = u64::from(self.first_epoch.get() / EPOCH_JUMP);
        if earlier_count + count > MAX_JUMPS {
            return Err(RecoveryError::NumbersExhausted);
        }
        Ok(Jumps(count as u32))
    }

    /// Removes all members and coordinators, and raises their epochs. The members must rejoin, because lost entries may
    /// have given their partitions to others.
    fn recover_groups(&mut self, jumps: Jumps) {
        let distance = jumps.distance(EPOCH_JUMP, Bug::KeepCoordinatorEpochs);
        for id in (0..GROUP_SHARDS).map(GroupShard::new) {
            let shard = Shard {
                coordinator: None,
                epoch: CoordinatorEpoch::new(self.shard(id).epoch.get() + distance).next(),
            };
            self.shards.insert(id, shard);
        }

        // Lost entries may have deleted any group, and any group that they then created has inherited its epoch.
        let epochs = self.groups.values().map(|group| group.epoch);
        let inherited_epoch = epochs
            .filter(|epoch| *epoch < INHERITED_EPOCH_LIMIT)
            .fold(self.highest_deleted_epoch, Ord::max);
        let distance = jumps.distance(EPOCH_JUMP, Bug::KeepGroupEpochs);
        let raise = |epoch: GroupEpoch| {
            GroupEpoch::new(epoch.max(inherited_epoch).get().saturating_add(distance))
        };
        self.highest_deleted_epoch = raise(self.highest_deleted_epoch);

        for (id, group) in self.groups.clone() {
            let mut group = Arc::unwrap_or_clone(group);
            group.epoch = raise(group.epoch);
            if !group.members.is_empty() {
                group.members = GroupMembers::default();
                group.empty_since = Some(self.cluster_uptime);
            }
            self.groups.insert(id, Arc::new(group));
        }
        self.group_accounts = GroupAccounts::of(&self.groups, &self.offsets);
    }
}

impl PendingImage<'_> {
    fn fence_all_brokers(&mut self) {
        for (node, mut broker) in self.image.brokers.clone() {
            broker.state = BrokerState::Fenced;
            broker.starting = false;
            self.image.brokers.insert(node, broker);
            self.emit(node, EventKind::BrokerFenced, Reason::Recovered);
        }
    }

    /// Takes every partition offline until its replicas have reported their logs.
    fn recover_partitions(&mut self, lost: &BTreeSet<NodeId>, jumps: Jumps) {
        let cause = Cause::from(Reason::Recovered);
        let leader_distance = jumps.distance(EPOCH_JUMP, Bug::KeepLeaderEpochs);
        let partition_distance = jumps.distance(EPOCH_JUMP, Bug::KeepPartitionEpochs);

        for (id, old) in self.image.partitions.clone() {
            let mut new = Registration::clone(&old);
            new.leader_epoch = LeaderEpoch::new(old.leader_epoch.get() + leader_distance);
            new.partition_epoch =
                PartitionEpoch::new(old.partition_epoch.get() + partition_distance);
            self.image.partitions.insert(id, Arc::new(new.clone()));

            set_leader(&mut new, None);
            if !is_injected(Bug::ElectStoredIsr) {
                // Each of these fields vouches for a replica that lost entries may have left behind.
                new.isr.clear();
                new.elr.clear();
                new.absent.clear();
                new.last_known_leader = None;
                new.election = Some(ElectionByReport {
                    awaited: old.nodes().filter(|node| !lost.contains(node)).collect(),
                    ..ElectionByReport::default()
                });
            }
            self.update_partition(id, new, cause.clone());
        }
    }
}
