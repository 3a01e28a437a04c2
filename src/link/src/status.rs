//! What the nodes know about a link besides its state in the image. Nodes exchange these types as JSON.

use std::ops::Range;
use std::time::Duration;

use quorate_types::{GroupId, Offset, TopicName, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::source::{SourceErrorKind, SourceFeatures};

/// The time after which an error or a wait is a finding.
pub(crate) const LASTING: Duration = Duration::from_secs(60);
/// The same time for an error that does not end by itself.
const LASTING_IF_PERMANENT: Duration = Duration::from_secs(10);

/// Work that keeps failing. It is retried forever.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The class of the last error.
    pub kind: SourceErrorKind,
    /// The last error.
    pub message: String,
    /// The time since the first of the failures.
    pub duration: Duration,
}

impl Problem {
    /// Whether the problem has lasted long enough to be a finding.
    pub fn is_lasting(&self) -> bool {
        self.duration >= LASTING
            || self.kind.needs_operator() && self.duration >= LASTING_IF_PERMANENT
    }
}

/// One node's part in a link.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The state of its fetcher.
    pub fetch: FetchStatus,
    /// The state of the coordinator, if this node runs it.
    pub rounds: Option<RoundStatus>,
}

/// The state of a [`Fetcher`](crate::Fetcher).
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct FetchStatus {
    /// The partitions that the node leads and that are being copied.
    pub partitions: Vec<(TopicPartition, PartitionStatus)>,
    /// Why the node cannot read the source's metadata.
    pub problem: Option<Problem>,
    /// The bytes that the fetcher has appended since it started.
    pub copied_bytes: u64,
    /// The records that it has appended since it started.
    pub copied_records: u64,
    /// The bytes that it has appended per second, on average over the last half minute.
    pub bytes_per_second: u64,
    /// When the node will have caught up if its lag keeps falling as it has in the last half minute. `None` if it does not fall.
    pub time_left: Option<Duration>,
}

/// The progress of one partition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// The mirror's high watermark.
    pub high_watermark: Offset,
    /// The source's log start and high watermark in its last response. `None` before the first one.
    pub source_range: Option<Range<Offset>>,
    /// The first offset of the oldest open transaction at the source, if there is one. It delays all later records.
    pub open_transaction: Option<Offset>,
    /// Why the partition cannot be copied at present.
    pub problem: Option<Problem>,
}

impl PartitionStatus {
    /// The number of offsets that the source had in its last response and the mirror lacks.
    pub fn lag(&self) -> Option<u64> {
        let source = self.source_range.as_ref()?;
        Some(source.end.since(self.high_watermark.max(source.start)))
    }
}

/// The state of a [`Coordinator`](crate::Coordinator).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RoundStatus {
    /// What the source supports, once a broker has responded.
    pub features: Option<SourceFeatures>,
    /// Why topics cannot be updated, or rounds cannot run.
    pub problem: Option<Problem>,
    /// Why schemas cannot be imported (LK-18). The node sets this, because it runs the import beside the coordinator.
    pub schema_problem: Option<Problem>,
    /// What the current round is waiting for.
    pub wait: Option<Wait>,
    /// The topics that match the link's patterns but cannot be created or updated here, each with the reason. At most 1,000.
    pub skipped_topics: Vec<(TopicName, String)>,
    /// The groups with offsets in the link's topics, as of the last completed round.
    pub groups: Vec<(GroupId, GroupState)>,
    /// The offsets that the source has in promoted topics above their handovers (LK-15).
    pub late_records: Vec<(TopicPartition, Range<Offset>)>,
}

/// The partitions that hold up a round.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The time since the round began.
    pub duration: Duration,
    /// The partitions, each with the source's high watermark that it must reach, if that could be read.
    pub partitions: Vec<(TopicPartition, Option<Offset>)>,
}

impl Wait {
    /// Whether the wait has lasted long enough to be a finding (LK-11).
    pub fn is_lasting(&self) -> bool {
        self.duration >= LASTING
    }
}

/// Whether a group can move to this cluster (LK-13).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupState {
    /// Its offsets here are those that it had at the source when the round began.
    Ready,
    /// Clients of this cluster, or another link, have used the group, so the link no longer writes to it.
    UsedHere {
        /// Whether its offsets at the source have nevertheless changed in the last ten minutes.
        commits_at_source: bool,
    },
    /// Some of its offsets are missing or unusable, for this reason.
    NotReady(String),
}
