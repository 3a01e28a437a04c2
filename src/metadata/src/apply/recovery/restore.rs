//! The object store's part in a recovery: remote logs that are ahead of the image (TS-27), and the restore of a cluster
//! that has lost all of its disks (TS-28, TS-29).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_types::{
    BootId, BrokerEpoch, DirectoryId, Endpoint, Incarnation, LoopCount, NodeId, Offset,
    PartitionId, RaftIndex, Timestamp, TopicId, TopicPartition,
};

use crate::apply::PendingImage;
use crate::apply::placement::{Candidates, place_replicas};
use crate::apply::recovery::{Recovery, RecoveryError};
use crate::image::MetadataImage;
use crate::image::broker::{Broker, BrokerMark, BrokerState, DiskState};
use crate::image::election_by_report::ElectionByReport;
use crate::image::partition::Registration;
use crate::image::store::ownership::Writers;
use crate::image::store::remote_log::RemoteLog;
use crate::image::topic::Topic;
use crate::limits::group_accounts::GroupAccounts;

/// How to restore a cluster from the object store alone (TS-28).
#[derive(Debug, Clone)]
pub struct Restore {
    /// The nodes of the new cluster, which all start with empty data directories. The survivor is one of them in any case.
    pub nodes: BTreeSet<NodeId>,
    /// Whether the new cluster replaces the old one, and may delete its objects. Otherwise it is a copy (TS-29).
    pub takes_over: bool,
}

impl MetadataImage {
    /// This image with the remote logs that were found in the store, as the basis of a recovery (TS-27).
    ///
    /// `logs` has the logs of all partitions of a topic, which may be one that can be restored (TS-24). If a topic has
    /// more logs than partitions, lost entries have added the others, and they are added again. `writers` are the IDs
    /// under which their objects were written.
    #[must_use]
    pub fn with_remote_logs(
        &self,
        logs: BTreeMap<TopicId, Vec<RemoteLog>>,
        writers: Writers,
        time: Timestamp,
    ) -> Self {
        let mut image = self.clone();
        image.store.ownership.writers = writers;
        let mut pending = PendingImage::new(&mut image, self.applied, time);
        for (topic_id, logs) in logs {
            match self.topic(topic_id) {
                Some(topic) => pending.replace_remote_logs(topic, logs),
                None => pending.replace_deleted_logs(topic_id, logs),
            }
        }
        image
    }

    /// Like [`Self::recover`], for a cluster of which only the object store is left (TS-28).
    ///
    /// The result has no address of an old node, so that a copy never calls the cluster that it was copied from.
    ///
    /// # Errors
    /// [`RecoveryError`].
    pub fn restore(&self, recovery: &Recovery, restore: &Restore) -> Result<Self, RecoveryError> {
        let mut image = if restore.takes_over {
            self.recover(recovery)?
        } else {
            let mut copy = self.as_copy().recover(recovery)?;
            // A node stops when it meets a cluster that was recovered from its own (OPS-31).
            copy.former_clusters = Arc::clone(&self.former_clusters);
            copy
        };
        image.lower_offsets();

        let mut nodes = restore.nodes.clone();
        nodes.insert(recovery.survivor);
        let at = image.applied;
        PendingImage::new(&mut image, at, recovery.time).replace_nodes(&nodes);
        Ok(image)
    }

    /// Lowers each committed offset to the end of its partition, where the next records will be written.
    fn lower_offsets(&mut self) {
        for (group, mut offsets) in self.offsets.clone() {
            for (id, mut committed) in offsets.clone() {
                let end = self
                    .remote_log(&id)
                    .map_or(Offset::ZERO, |log| log.max_local_start());
                committed.truncate(end);
                offsets.insert(id, committed);
            }
            self.offsets.insert(group, offsets);
        }
        self.group_accounts = GroupAccounts::of(&self.groups, &self.offsets);
    }

    /// Makes the first image of a recovered cluster [hold its deletions](Self::holds_deletions).
    pub fn hold_deletions(&mut self) {
        self.store.ownership.moved_at = Some(self.cluster_uptime);
    }

    /// This image without the right to delete any existing object, as the basis of a recovery whose result may run beside
    /// the original (TS-29).
    #[must_use]
    pub fn as_copy(&self) -> Self {
        let disown = |log: &mut Arc<RemoteLog>| {
            for run in &mut Arc::make_mut(log).runs {
                run.folder.is_owned = false;
            }
        };

        let mut image = self.clone();
        image.store.ownership.copy_of = self.cluster_id;
        for (id, mut log) in self.store.logs.clone() {
            disown(&mut log);
            image.store.logs.insert(id, log);
        }
        for (id, mut deleted) in self.store.deleted.clone() {
            Arc::make_mut(&mut deleted)
                .remains
                .logs
                .iter_mut()
                .for_each(disown);
            image.store.deleted.insert(id, deleted);
        }
        image
    }
}

/// The registration of a node that has not started yet. Its address is one at which no node listens.
fn expected_broker(node: NodeId, rack: Option<String>, level: u32) -> Broker {
    let address = Endpoint {
        host: "127.0.0.1".to_owned(),
        port: 1,
    };
    Broker {
        node,
        directory: DirectoryId::from_bytes([0; 16]),
        incarnation: Incarnation {
            start: 0,
            random: 0,
        },
        boot: BootId::from_bytes([0; 16]),
        epoch: BrokerEpoch::ZERO,
        state: BrokerState::Fenced,
        starting: false,
        seen_index: RaftIndex::ZERO,
        client: address.clone(),
        internal: address,
        rack,
        min_level: level,
        max_level: level,
        listeners: BTreeMap::new(),
        topic_defaults: BTreeMap::new(),
        shared_settings: BTreeMap::new(),
        disk: DiskState::default(),
        mark: BrokerMark::Unmarked,
        recovered_logs: 0,
        replica_loops: LoopCount::ONE,
    }
}

impl PendingImage<'_> {
    /// The target replicas of each partition of a topic.
    fn targets_of(&self, topic: &Topic) -> Vec<Vec<NodeId>> {
        let registrations = topic
            .partition_ids()
            .filter_map(|id| self.image.partition(&id));
        registrations
            .map(|registration| registration.target().collect())
            .collect()
    }

    fn replace_remote_logs(&mut self, topic: &Topic, logs: Vec<RemoteLog>) {
        let added = topic.partitions..logs.len() as u32;
        if !added.is_empty() {
            // Nothing says where their replicas were, so they get the nodes of the existing partitions.
            let targets = self.targets_of(topic).into_iter().cycle();
            let assignment: Vec<Vec<NodeId>> = targets.take(added.len()).collect();

            let mut grown = topic.clone();
            grown.partitions = added.end;
            grown.replica_count += assignment
                .iter()
                .map(|nodes| nodes.len() as u64)
                .sum::<u64>();
            self.image.store_topic(grown);
            self.create_partitions(topic.id, added.start, &assignment, &topic.settings);
            self.commit_first_offsets(topic.id, added);
        }

        for (number, log) in (0..).zip(logs) {
            let id = TopicPartition::new(topic.id, PartitionId::new(number));
            if let Some(registration) = self.image.partitions.get_mut(&id) {
                let registration = Arc::make_mut(registration);
                registration.leader_epoch = registration.leader_epoch.max(log.stored.last_epoch);
            }
            self.image.store.logs.insert(id, Arc::new(log));
        }
    }

    fn replace_deleted_logs(&mut self, topic_id: TopicId, logs: Vec<RemoteLog>) {
        let mut deletions = self.image.store.deleted.iter();
        let deletion =
            deletions.find(|(id, deleted)| id.1 == topic_id && deleted.remains.is_restorable);
        if let Some((&id, deleted)) = deletion {
            let mut deleted = Arc::clone(deleted);
            Arc::make_mut(&mut deleted).remains.logs = logs.into_iter().map(Arc::new).collect();
            self.image.store.deleted.insert(id, deleted);
        }
    }

    /// Replaces all brokers with `nodes`, and moves every replica to them.
    fn replace_nodes(&mut self, nodes: &BTreeSet<NodeId>) {
        for node in nodes {
            let rack = self
                .image
                .broker(*node)
                .and_then(|broker| broker.rack.clone());
            let broker = expected_broker(*node, rack, self.image.feature_level);
            self.image.brokers.insert(*node, broker);
        }

        let brokers = self.image.brokers.clone();
        let candidates = Candidates {
            active: nodes
                .iter()
                .map(|node| (*node, brokers[node].rack.as_deref()))
                .collect(),
            down: Vec::new(),
        };
        for topic in self.image.topics.clone().values() {
            let mut assignment = self.targets_of(topic);
            if assignment
                .iter()
                .flatten()
                .any(|node| !nodes.contains(node))
            {
                let factor = assignment[0].len().min(nodes.len());
                assignment = place_replicas(
                    &candidates,
                    topic.partitions,
                    factor,
                    topic.created_index.get(),
                    None,
                );
            }
            for (number, replicas) in (0..).zip(assignment) {
                self.await_empty_replicas(
                    TopicPartition::new(topic.id, PartitionId::new(number)),
                    replicas,
                );
            }
        }
        self.image.moves.clear();

        for broker in brokers
            .values()
            .filter(|broker| !nodes.contains(&broker.node))
        {
            self.mark_broker(broker.node, BrokerMark::Leaving);
            self.forget_broker(broker.node, broker.epoch);
        }
        self.track_upgrade();
    }

    /// Assigns an offline partition to empty replicas, of which the first to report will lead.
    fn await_empty_replicas(&mut self, id: TopicPartition, nodes: Vec<NodeId>) {
        let Some(old) = self.image.partition(&id) else {
            return;
        };
        let new = Registration {
            replicas: self.assignments(&nodes),
            adding: Vec::new(),
            removing: Vec::new(),
            moving: None,
            moved_at: None,
            damaged_end: None,
            incomplete: nodes.clone(),
            election: Some(ElectionByReport {
                awaited: nodes,
                logs: Vec::new(),
                accepts_loss: true,
                needs_one_report: true,
            }),
            ..Registration::clone(old)
        };
        self.image.partitions.insert(id, Arc::new(new));
    }
}
