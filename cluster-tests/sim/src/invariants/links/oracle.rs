//! What the checkers of links remember.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_link::Promotion;
use quorate_metadata::{MetadataImage, MirrorState};
use quorate_types::{GroupId, LeaderEpoch, NodeId, Timestamp, TopicId, TopicName, TopicPartition};

use crate::links::source::cluster::Source;
use crate::links::source::history::{PartitionKey, RecordIndex, Tick, TopicIndex};

/// The only party that may write to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Writer {
    #[default]
    Clients,
    Link,
    /// The topic is closed, and the partition has been handed over.
    Nobody,
}

/// A replica's log, as far as it was read.
#[derive(Default)]
pub(super) struct ScannedMirror {
    /// The log's instance, generation, clean end and number of repairs. It is read again if one of them changes.
    pub(super) version: [u64; 4],
    pub(super) end: u64,
    pub(super) last_epoch: Option<LeaderEpoch>,
    /// The offsets of each batch, and who has written it.
    pub(super) batches: Vec<(Range<u64>, Writer)>,
    /// The source's records, with their offsets.
    pub(super) copies: Vec<(u64, RecordIndex)>,
    /// The offset up to which no record of the source was missing.
    pub(super) complete_end: u64,
}

#[derive(Default)]
pub(super) struct MirrorMonitor {
    /// The source's partitions that this one has copied. The last is the current one.
    pub(super) origins: Vec<PartitionKey>,
    pub(super) writer: Writer,
    pub(super) has_had_clients: bool,
    /// The highest high watermark of any leader.
    pub(super) committed_end: u64,
    /// Where the copies of the current origin end, once the partition has been promoted.
    pub(super) copied_end: Option<u64>,
    /// The log end at which each leader epoch began.
    pub(super) epoch_starts: BTreeMap<LeaderEpoch, u64>,
    pub(super) logs: BTreeMap<NodeId, ScannedMirror>,
}

/// An operator's request to the coordinator that may still succeed.
pub(super) struct OpenRequest {
    pub(super) at: Tick,
    /// The partitions that were being copied then.
    pub(super) partitions: Vec<TopicPartition>,
    /// The topics to promote.
    pub(super) promotes: Vec<TopicId>,
}

#[derive(Default)]
pub(crate) struct LinkOracle {
    pub(super) partitions: BTreeMap<TopicPartition, MirrorMonitor>,
    /// The topics that a round may leave out (LK-11).
    pub(super) excused_topics: BTreeSet<TopicName>,
    /// Whether the cluster has [lacked nodes](lacks_nodes) since the last round.
    pub(super) has_lacked_nodes: bool,
    /// When the last completed round began, or else when the link was created.
    pub(super) last_round_start: Timestamp,
    /// The groups for which this cluster's clients have committed, and that were not handed back to the link.
    pub(super) moved_groups: BTreeSet<GroupId>,
    /// The groups that have ever moved.
    pub(super) once_moved_groups: BTreeSet<GroupId>,
    pub(super) requests: BTreeMap<u64, OpenRequest>,
    last_request: u64,
}

/// Whether draining nodes leave too few others for a new mirror or partition. The link then reports the topic as skipped.
pub(super) fn lacks_nodes(image: &MetadataImage) -> bool {
    let nodes = image
        .brokers()
        .values()
        .filter(|it| it.mark.stays())
        .count();
    let mut links = image.links().all();
    let mut partitions = image.partitions().values();
    links.any(|link| nodes < link.settings.replication_factor as usize)
        || partitions.any(|registration| nodes < registration.target().count())
}

impl LinkOracle {
    /// Records a request for a sync or a planned promotion, and returns its ID.
    pub(crate) fn add_request(
        &mut self,
        source: &Source,
        image: &MetadataImage,
        promotion: Option<&Promotion>,
    ) -> u64 {
        let is_copying = |id: &&TopicPartition| {
            let mirror = image.links().mirror(id.topic_id);
            mirror.is_some_and(|mirror| mirror.state == MirrorState::Copying)
        };
        let mirrors = promotion.iter().flat_map(|promotion| &promotion.mirrors);
        let request = OpenRequest {
            at: source.history.now,
            partitions: self.partitions.keys().filter(is_copying).copied().collect(),
            promotes: mirrors.map(|mirror| mirror.topic_id).collect(),
        };

        self.last_request += 1;
        self.requests.insert(self.last_request, request);
        self.last_request
    }

    /// Whether the last round or the current one may have missed a group, because it moved while the brokers were listing theirs.
    pub(super) fn may_have_missed(&self, source: &Source, group: &GroupId) -> bool {
        let moved_at = source.group_moves.get(group);
        moved_at.is_some_and(|at| *at >= self.last_round_start.millis())
    }

    /// The source's partition that a partition copies, or has copied last.
    pub(super) fn origin(&self, id: &TopicPartition) -> Option<PartitionKey> {
        self.partitions.get(id)?.origins.last().copied()
    }

    /// Finds a record that the source had committed at a time and still has, and that is not below the high watermark of this
    /// topic's partition with its number. Returns its partition and its offset.
    pub(super) fn find_uncopied_record(
        &self,
        source: &Source,
        origin: TopicIndex,
        topic_id: Option<TopicId>,
        at: Tick,
    ) -> Option<(PartitionKey, u64)> {
        let history = &source.history;
        let mut partitions = source.topics[origin].partitions.iter().enumerate();
        partitions.find_map(|(number, partition)| {
            let key = (origin, number);
            let mut records = partition.log.records().map(|index| &history.records[index]);
            let last = records.rfind(|record| {
                !record.is_removed && history.committed_at(record).is_some_and(|tick| tick <= at)
            })?;

            let is_copied = self.partitions.iter().any(|(id, monitor)| {
                Some(id.topic_id) == topic_id
                    && monitor.origins.last() == Some(&key)
                    && monitor.committed_end > last.offset
            });
            (!is_copied).then_some((key, last.offset))
        })
    }
}
