//! The state that all queues of a node share: the current facts, and the outputs that they leave for the caller.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{AclIdentity, SharedLimit};
use quorate_config::GroupSettings;
use quorate_metadata::{DeadCause, MetadataImage, Offsets};
use quorate_types::{ClusterTime, GroupId, NodeId, Offset, Timestamp, TopicPartition};
use tracing::warn;

use crate::chunks::ChunkCache;
use crate::dead_letters::dead_reason;
use crate::jobs::{Answer, AnswerId, Job, Notice, ReadKind};
use crate::logs::LogWatcher;
use crate::share::partition::DiscardCause;
use crate::share::reads::BacklogLimits;

/// The maximum number of open and held-back records in a node's memory (Q11).
const MAX_UNFINISHED_RECORDS: usize = 8_000_000;
/// The memory for the sessions of workers and for the partitions that they fetch from, without records.
const SESSION_MEMORY_BYTES: usize = 128 << 20;
/// The memory for the reasons of dead records (Q19).
const REASON_MEMORY_BYTES: usize = 16 << 20;
/// How long dropped records are reported as a problem.
const GIVEN_UP_MEMORY: Duration = Duration::from_secs(20 * 60);
/// The maximum number of partitions for which dropped records are remembered.
const MAX_GIVEN_UP_ENTRIES: usize = 1_000;
/// Reads are a problem once they have failed for this long.
const READ_FAILURE_TIME: Duration = Duration::from_secs(3);
/// How long failed reads are remembered. They are only repeated while a worker fetches.
const READ_FAILURE_MEMORY: Duration = Duration::from_secs(60);
/// The maximum number of failed reads that are remembered.
const MAX_READ_FAILURES: usize = 1_000;
/// The minimum interval between two warnings about the queues of a node.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) type QueueKey = (GroupId, TopicPartition);

/// The records that a queue has recently dropped in one partition.
pub(crate) struct DroppedRecords {
    pub(crate) count: u64,
    pub(crate) last: (Offset, DeadCause),
    pub(crate) at: Duration,
}

/// Reads of one kind that have failed without a success in between.
struct ReadFailure {
    first_at: Duration,
    last_at: Duration,
    /// The last failure, as a clause for people to read.
    detail: String,
}

/// A queue's part of the image.
pub(crate) struct QueueConfig {
    pub(crate) id: GroupId,
    /// Whether the group exists and is a queue. Otherwise its sessions get no records (Q1).
    pub(crate) is_queue: bool,
    pub(crate) settings: GroupSettings,
    pub(crate) dead_letter_user: Option<AclIdentity>,
    pub(crate) offsets: Offsets,
}

impl QueueConfig {
    pub(crate) fn new(image: &MetadataImage, id: &GroupId) -> Self {
        Self {
            id: id.clone(),
            is_queue: image.group(id).is_some_and(|group| group.is_queue),
            settings: image.group_settings(id),
            dead_letter_user: image.dead_letter_user(id).cloned(),
            offsets: image.offsets(id),
        }
    }
}

pub(crate) struct SharedState {
    pub(crate) me: NodeId,
    pub(crate) image: Arc<MetadataImage>,
    /// The monotonic time.
    pub(crate) now: Duration,
    pub(crate) cluster_time: ClusterTime,
    pub(crate) wall: Timestamp,
    pub(crate) has_lease: bool,
    pub(crate) logs: Box<dyn LogWatcher>,
    pub(crate) chunks: Arc<Mutex<ChunkCache>>,
    /// The limits of a partition while the shared ones have room.
    pub(crate) backlog_limits: BacklogLimits,
    /// The queues that have state for each partition.
    pub(crate) queues_of: BTreeMap<TopicPartition, BTreeSet<GroupId>>,
    pub(crate) session_memory: SharedLimit,
    pub(crate) reason_memory: SharedLimit,
    pub(crate) unfinished_records: SharedLimit,
    /// The timers of partitions, and without a partition those of reservations.
    pub(crate) timers: BTreeSet<(Duration, GroupId, Option<TopicPartition>)>,
    /// The partitions that have an update to propose, in the order in which they got it.
    pub(crate) updates: VecDeque<QueueKey>,
    pub(crate) jobs: Vec<Job>,
    pub(crate) notices: Vec<Notice>,
    dropped: BTreeMap<QueueKey, DroppedRecords>,
    read_failures: BTreeMap<(QueueKey, ReadKind), ReadFailure>,
    last_number: u64,
    warned_at: Option<Duration>,
}

impl SharedState {
    pub(crate) fn new(
        me: NodeId,
        logs: Box<dyn LogWatcher>,
        chunks: Arc<Mutex<ChunkCache>>,
        backlog_limits: BacklogLimits,
    ) -> Self {
        Self {
            me,
            image: Arc::new(MetadataImage::new()),
            now: Duration::ZERO,
            cluster_time: ClusterTime::Unknown,
            wall: Timestamp::default(),
            has_lease: false,
            logs,
            chunks,
            backlog_limits,
            queues_of: BTreeMap::new(),
            session_memory: SharedLimit::new(SESSION_MEMORY_BYTES),
            reason_memory: SharedLimit::new(REASON_MEMORY_BYTES),
            unfinished_records: SharedLimit::new(MAX_UNFINISHED_RECORDS),
            timers: BTreeSet::new(),
            updates: VecDeque::new(),
            jobs: Vec::new(),
            notices: Vec::new(),
            dropped: BTreeMap::new(),
            read_failures: BTreeMap::new(),
            last_number: 0,
            warned_at: None,
        }
    }

    /// A number that this process has not used for any session, load, update or answer.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Moves `timer` and its entry in [`Self::timers`] to `deadline`.
    pub(crate) fn set_timer(
        &mut self,
        group: &GroupId,
        id: Option<TopicPartition>,
        timer: &mut Option<Duration>,
        deadline: Option<Duration>,
    ) {
        if *timer == deadline {
            return;
        }
        if let Some(old) = std::mem::replace(timer, deadline) {
            self.timers.remove(&(old, group.clone(), id));
        }
        self.timers
            .extend(deadline.map(|at| (at, group.clone(), id)));
    }

    pub(crate) fn answer(&mut self, id: AnswerId, answer: Answer) {
        self.notices.push(Notice::Answer(id, answer));
    }

    /// Logs a warning, unless another one has just been logged. The metrics and findings cover those that are left out.
    pub(crate) fn warn(
        &mut self,
        group: &GroupId,
        id: TopicPartition,
        message: impl FnOnce() -> String,
    ) {
        if self
            .warned_at
            .is_some_and(|at| self.now < at + WARNING_INTERVAL)
        {
            return;
        }
        self.warned_at = Some(self.now);
        let topic = self
            .image
            .topic(id.topic_id)
            .map(|topic| topic.name.as_str());
        warn!(%group, topic, partition = %id.partition, "{}", message());
    }

    /// Reports and logs a record that will not be delivered again although no worker has accepted it.
    pub(crate) fn on_discarded(
        &mut self,
        config: &QueueConfig,
        id: TopicPartition,
        offset: Offset,
        cause: DiscardCause,
    ) {
        let cause = match cause {
            DiscardCause::Deleted => return self.on_deleted(config, id, offset..offset.next()),
            DiscardCause::GivenUp(cause) => cause,
        };
        let notice = Notice::Discarded(id, offset..offset.next(), DiscardCause::GivenUp(cause));
        self.notices.push(notice);
        if config.settings.dead_letter_topic.is_some() {
            return;
        }

        self.warn(&config.id, id, || {
            let reason = dead_reason(cause);
            format!("dropped the record at offset {offset}, which {reason}; the queue has no dead-letter topic")
        });
        let key = (config.id.clone(), id);
        let count = match self.dropped.remove(&key) {
            Some(earlier) if self.now < earlier.at + GIVEN_UP_MEMORY => earlier.count + 1,
            _ => 1,
        };
        if self.dropped.len() < MAX_GIVEN_UP_ENTRIES {
            let last = (offset, cause);
            self.dropped.insert(
                key,
                DroppedRecords {
                    count,
                    last,
                    at: self.now,
                },
            );
        }
    }

    /// Reports and logs unfinished records that retention or compaction has removed.
    pub(crate) fn on_deleted(
        &mut self,
        config: &QueueConfig,
        id: TopicPartition,
        offsets: Range<Offset>,
    ) {
        let first = offsets.start;
        self.notices
            .push(Notice::Discarded(id, offsets, DiscardCause::Deleted));
        self.warn(&config.id, id, || {
            format!("records from offset {first} on were deleted before a worker had accepted them")
        });
    }

    /// Notes the result of a read. A failure is a clause for people to read.
    pub(crate) fn on_read(&mut self, key: QueueKey, kind: ReadKind, failure: Option<String>) {
        let key = (key, kind);
        let earlier = self.read_failures.remove(&key);
        let Some(detail) = failure else {
            return;
        };

        let now = self.now;
        let first_at = match earlier {
            Some(earlier) if now < earlier.last_at + READ_FAILURE_MEMORY => earlier.first_at,
            _ => now,
        };
        if now >= first_at + READ_FAILURE_TIME {
            let ((group, id), _) = &key;
            self.warn(group, *id, || detail.clone());
        }

        if self.read_failures.len() == MAX_READ_FAILURES {
            self.forget_old_read_failures();
        }
        if self.read_failures.len() < MAX_READ_FAILURES {
            let failure = ReadFailure {
                first_at,
                last_at: now,
                detail,
            };
            self.read_failures.insert(key, failure);
        }
    }

    fn forget_old_read_failures(&mut self) {
        self.read_failures.retain(|((group, id), _), failure| {
            let leader = self
                .image
                .partition(id)
                .and_then(|partition| partition.leader);
            leader == Some(self.me)
                && self.image.group(group).is_some()
                && self.now < failure.last_at + READ_FAILURE_MEMORY
        });
    }

    /// The partitions in which reads keep failing, each with its last failure.
    pub(crate) fn lasting_read_failures(&mut self) -> impl Iterator<Item = (&QueueKey, &str)> {
        self.forget_old_read_failures();
        let failures = self.read_failures.iter();
        failures
            .filter(|(_, failure)| failure.last_at >= failure.first_at + READ_FAILURE_TIME)
            .map(|((key, _), failure)| (key, failure.detail.as_str()))
    }

    /// The partitions in which records have recently been dropped.
    pub(crate) fn recently_dropped(&mut self) -> &BTreeMap<QueueKey, DroppedRecords> {
        self.dropped.retain(|(group, id), dropped| {
            let exists = self.image.group(group).is_some() && self.image.partition(id).is_some();
            exists && self.now < dropped.at + GIVEN_UP_MEMORY
        });
        &self.dropped
    }
}
