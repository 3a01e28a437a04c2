//! The state of a simulated replica loop, and the state that it publishes for readers.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_log::{FlushDone, FlushTicket, LogReader};
use quorate_replication::{DiskJob, DiskJobDone, Input, ReadHistory, ReadView, ReplicaHost};
use quorate_types::TopicPartition;

use crate::environment::disk::NodeDisk;

/// The production host. Its handle to a [`PublishedReplica`] is the partition.
pub(crate) type Host = ReplicaHost<NodeDisk, TopicPartition>;

/// A host, and the thread and queues around it.
#[derive(Default)]
pub(crate) struct ReplicaLoop {
    /// `None` during a call of the host.
    pub(crate) host: Option<Box<Host>>,
    /// The inputs of the next turn.
    pub(crate) mailbox: Vec<Input<NodeDisk>>,
    /// Whether the host has handled the inputs of a turn, and has yet to end it.
    pub(crate) is_in_turn: bool,
    /// Since when the thread stands still, by the node's clock.
    pub(crate) blocked_since: Option<Duration>,
    /// When the timer fires, in simulated time.
    pub(crate) wakes_at: Option<Duration>,
    /// When the last turn ended, by the node's clock.
    pub(crate) last_turn_end: Duration,
    /// Since when the loop has run without a pause, by the node's clock.
    pub(crate) running_since: Duration,

    /// The flushes that the host has not submitted yet.
    pub(crate) next_flushes: Vec<(TopicPartition, FlushTicket<NodeDisk>)>,
    /// The disk jobs whose results the host has not received, by their numbers.
    pub(crate) disk_jobs: BTreeMap<u64, DiskJobState>,
    pub(crate) last_disk_job: u64,
}

pub(crate) enum FlushState {
    Waiting(FlushTicket<NodeDisk>),
    Done(FlushDone),
}

pub(crate) enum DiskJobState {
    Waiting(DiskJob<NodeDisk>),
    Done(DiskJobDone<NodeDisk>),
}

/// A replica as readers see it. The view changes only at the end of a turn, and not while a disk job has the replica.
pub(crate) struct PublishedReplica {
    pub(crate) view: ReadView,
    /// The last view as a leader, which a reader whose thread has stalled may still hold.
    pub(crate) leader_view: Option<ReadView>,
    pub(crate) history: ReadHistory,
    pub(crate) reader: LogReader<NodeDisk>,
    /// No other replica of this run has it, not even an earlier one of the same process and partition.
    pub(crate) number: u64,
    /// The directory of the log.
    pub(crate) path: String,
    /// The number of repairs that have changed the log.
    pub(crate) repairs: u64,
    /// The earliest deadline that the replica has had since its last tick, by the node's clock.
    pub(crate) tick_due_at: Option<Duration>,
}
