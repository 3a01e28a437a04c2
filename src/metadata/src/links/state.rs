//! Links and mirrors in the image (LK-1, LK-2). The names of types and fields are part of the format.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{
    CoordinatorEpoch, Endpoint, LeaderEpoch, LinkName, Offset, PartitionId, RaftIndex, Timestamp,
    TopicId, TopicName, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::image::broker::is_zero;
use crate::image::topic::Topic;

/// The maximum number of links of a cluster.
pub const MAX_LINKS: usize = 16;

/// The topic settings that a mirror takes from its source (LK-12). All others are local.
pub const COPIED_SETTINGS: [&str; 11] = [
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];

/// What an operator has configured for a link. Credentials are not part of it (LK-3).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinkSettings {
    /// The Kafka addresses of some of the source's brokers.
    pub bootstrap: Vec<Endpoint>,
    /// The source's cluster ID, as its Kafka protocol reports it. Brokers with another ID are not used (LK-9).
    pub source_cluster_id: String,
    /// Whether the nodes used TLS when the addresses were set. If so, a node that lacks the credentials must not connect
    /// without it (LK-3).
    pub requires_tls: bool,
    /// Regular expressions. A topic is copied if one of them matches its whole name.
    pub topics: Vec<String>,
    /// Regular expressions for the topics that are not copied, even if they match `topics`.
    pub exclude: Vec<String>,
    /// Regular expressions for the groups whose offsets are copied.
    pub groups: Vec<String>,
    /// The number of replicas of new mirrors.
    pub replication_factor: u32,
    /// The local settings of new mirrors, by their Kafka names. None of them is in [`COPIED_SETTINGS`].
    pub topic_config: BTreeMap<String, String>,
    /// The limit on the bytes per second that each node fetches. It is at least 1.
    pub max_rate: Option<u64>,
    /// The URL of the source's schema registry, whose schemas are imported (SR-15). It has no user name or password.
    pub registry: Option<String>,
}

/// Orders the commands of a link's coordinators, so that a delayed one cannot undo a newer one (LK-11).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoundId {
    /// The epoch of the coordinator.
    pub coordinator_epoch: CoordinatorEpoch,
    /// A number that the coordinator increases with each step of its work.
    pub step: u64,
}

/// A link to a source cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// The link's name.
    pub name: LinkName,
    /// The log index of the entry that created the link. It distinguishes the link from a deleted one with the same name.
    pub created_index: RaftIndex,
    /// The settings.
    pub settings: Arc<LinkSettings>,
    /// When the last completed round began. The mirrors have everything that the source had committed by then (LK-11).
    pub recovery_point: Option<Timestamp>,
    /// The topics that were deleted here after their promotion. They are not copied again (LK-14).
    pub retired_topics: Arc<BTreeSet<TopicName>>,
    /// The newest step of a coordinator that has changed anything.
    pub(crate) last_round: RoundId,
}

/// The role of a topic in its link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorState {
    /// The link appends the source's records, and clients cannot write.
    Copying,
    /// The topic was promoted after it had caught up. A partition accepts writes once it has a [`Handover`] (LK-15).
    Promoted,
    /// Like [`Self::Promoted`], but regardless of the source. The topic gets no more offsets (LK-16).
    Forced,
    /// An ordinary topic that accepts no more writes, because it is about to become a mirror (LK-17).
    Closed,
}

impl MirrorState {
    /// Whether the topic belongs to this cluster's clients.
    pub fn is_promoted(self) -> bool {
        matches!(self, Self::Promoted | Self::Forced)
    }

    /// The state's name for people.
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Promoted => "promoted",
            Self::Forced => "promoted by force",
            Self::Closed => "closed",
        }
    }
}

/// A topic that belongs to a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirror {
    /// The link.
    pub link: LinkName,
    /// The topic's ID at the source, unless the source has no topic IDs.
    pub source_topic_id: Option<TopicId>,
    /// The topic's role.
    pub state: MirrorState,
    /// The log index of the entry that set `state`.
    pub state_index: RaftIndex,
    /// Whether the topic is compacted and has once been so far behind that it may have missed tombstones (LK-12). See also
    /// [`Links::may_have_deleted_keys`].
    pub has_fallen_behind: bool,
}

/// Where a partition's log ended when its topic was promoted or closed (LK-14).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    /// The log end offset. In a promoted topic, it separates the copies from the records of clients.
    pub end: Offset,
    /// The leader epoch of the last batch, if the log has one.
    pub last_epoch: Option<LeaderEpoch>,
}

/// The state of one partition of a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorPartition {
    /// The highest leader epoch of the source from which a leader may have copied anything (LK-9).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_epoch: Option<LeaderEpoch>,
    /// The number of changes to `source_epoch`. A change names it, so that a delayed one cannot undo a later one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch_version: u64,
    /// The leader's report for the topic's current state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
    /// Why the link has stopped copying (LK-10).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Arc<str>>,
    /// Set if the link's recovery point does not cover this partition: the start of the last round that did, or else the time
    /// at which the partition became part of the mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind_since: Option<Timestamp>,
    /// The last range of offsets that the source deleted before they were copied (LK-8).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<Range<Offset>>,
}

/// All links and mirrors. Every partition of a mirror has a [`MirrorPartition`].
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Links {
    pub(crate) by_name: OrdMap<LinkName, Link>,
    pub(crate) mirrors: OrdMap<TopicId, Mirror>,
    pub(crate) partitions: OrdMap<TopicPartition, MirrorPartition>,
}

impl Links {
    /// All links, in the order of their names.
    pub fn all(&self) -> impl Iterator<Item = &Link> {
        self.by_name.values()
    }

    /// The link with this name.
    pub fn get(&self, name: &LinkName) -> Option<&Link> {
        self.by_name.get(name)
    }

    /// A topic's state as a mirror, if it belongs to a link.
    pub fn mirror(&self, topic: TopicId) -> Option<&Mirror> {
        self.mirrors.get(&topic)
    }

    /// The topics of a link.
    pub fn mirrors_of(&self, link: &LinkName) -> impl Iterator<Item = (TopicId, &Mirror)> {
        let mirrors = self.mirrors.iter().map(|(id, mirror)| (*id, mirror));
        mirrors.filter(move |(_, mirror)| mirror.link == *link)
    }

    /// The state of a mirror's partition.
    pub fn partition(&self, id: &TopicPartition) -> Option<&MirrorPartition> {
        self.partitions.get(id)
    }

    /// The partitions of a mirror, in order.
    pub fn partitions_of(
        &self,
        topic: TopicId,
    ) -> impl Iterator<Item = (TopicPartition, &MirrorPartition)> {
        let first = TopicPartition::new(topic, PartitionId::ZERO);
        let partitions = self.partitions.range(first..);
        partitions
            .take_while(move |(id, _)| id.topic_id == topic)
            .map(|(id, partition)| (*id, partition))
    }

    /// Whether both have certainly the same mirrors and partitions. This takes constant time.
    pub fn shares_mirrors_with(&self, other: &Self) -> bool {
        self.mirrors.ptr_eq(&other.mirrors) && self.partitions.ptr_eq(&other.partitions)
    }

    /// Whether a compacted mirror may still have keys that the source has deleted, because the source could remove their
    /// tombstones before the link had copied them (LK-12).
    pub fn may_have_deleted_keys(&self, topic: &Topic, now: Timestamp) -> bool {
        let Some(mirror) = self.mirror(topic.id) else {
            return false;
        };
        if mirror.has_fallen_behind {
            return true;
        }
        if mirror.state != MirrorState::Copying || !topic.settings.cleanup.compacts {
            return false;
        }

        let recovery_point = self.get(&mirror.link).and_then(|link| link.recovery_point);
        let mut partitions = self.partitions_of(topic.id);
        partitions.any(|(_, partition)| {
            let since = partition.behind_since.or(recovery_point).unwrap_or(now);
            let age_ms = now.millis().saturating_sub(since.millis());
            u64::try_from(age_ms).is_ok_and(|age_ms| age_ms > topic.settings.delete_retention_ms)
        })
    }

    /// Calls `edit` for each partition of a mirror.
    pub(crate) fn edit_partitions(
        &mut self,
        topic: TopicId,
        mut edit: impl FnMut(PartitionId, &mut MirrorPartition),
    ) {
        let ids: Vec<_> = self.partitions_of(topic).map(|(id, _)| id).collect();
        for id in ids {
            if let Some(partition) = self.partitions.get_mut(&id) {
                edit(id.partition, partition);
            }
        }
    }

    /// Gives a state to those partitions of a mirror that have none yet.
    pub(crate) fn add_partitions(&mut self, topic: &Topic, now: Timestamp) {
        for id in topic.partition_ids() {
            self.partitions.entry(id).or_insert(MirrorPartition {
                behind_since: Some(now),
                ..MirrorPartition::default()
            });
        }
    }

    /// Makes a mirror an ordinary topic.
    pub(crate) fn remove_mirror(&mut self, topic: TopicId) -> Option<Mirror> {
        let ids: Vec<_> = self.partitions_of(topic).map(|(id, _)| id).collect();
        for id in ids {
            self.partitions.remove(&id);
        }
        self.mirrors.remove(&topic)
    }

    /// Forgets a topic that is being deleted.
    pub(crate) fn remove_topic(&mut self, topic: &Topic) {
        if self.mirrors.contains_key(&topic.id)
            && let Some(mirror) = self.remove_mirror(topic.id)
            && mirror.state.is_promoted()
            && let Some(link) = self.by_name.get_mut(&mirror.link)
        {
            Arc::make_mut(&mut link.retired_topics).insert(topic.name.clone());
        }
    }
}

/// [`Links`] as stored in snapshots.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredLinks {
    links: Vec<Link>,
    mirrors: Vec<(TopicId, Mirror)>,
    partitions: Vec<(TopicPartition, MirrorPartition)>,
}

impl StoredLinks {
    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }
}

impl From<&Links> for StoredLinks {
    fn from(links: &Links) -> Self {
        Self {
            links: links.all().cloned().collect(),
            mirrors: links.mirrors.clone().into_iter().collect(),
            partitions: links.partitions.clone().into_iter().collect(),
        }
    }
}

impl From<StoredLinks> for Links {
    fn from(stored: StoredLinks) -> Self {
        let links = stored.links.into_iter();
        Self {
            by_name: links.map(|link| (link.name.clone(), link)).collect(),
            mirrors: stored.mirrors.into_iter().collect(),
            partitions: stored.partitions.into_iter().collect(),
        }
    }
}
