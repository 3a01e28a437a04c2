//! The outputs of the dispatcher: jobs, which wait for a disk or for other nodes, and notices for waiting requests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use quorate_auth::Tenant;
use quorate_metadata::{Command, QueueUpdate, RefusedItem};
use quorate_replication::FetchError;
use quorate_types::{GroupId, MemberId, Offset, Timestamp, TopicPartition};

use crate::chunks::{Chunk, Source};
use crate::dead_letters::{DeadLetterError, DeadLetterJob};
use crate::logs::LoadId;
use crate::share::partition::{DiscardCause, WorkerSession};

/// What a read is for. A partition has at most one read of each kind, and their failures do not delay each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadKind {
    /// The records that the queue has not seen yet.
    New,
    /// The records that an earlier leader has held back (Q8).
    Rescan,
    /// A record that was set aside because it could not be read (Q4). Its chunk should go through the cache.
    SetAside,
}

/// Reads a chunk that covers an offset.
#[derive(Debug)]
pub struct ReadJob {
    pub(crate) load: LoadId,
    /// The log.
    pub source: Source,
    /// The first offset to read.
    pub offset: Offset,
    /// The size of the read. A larger batch is read whole.
    pub max_bytes: usize,
    /// What the read is for.
    pub kind: ReadKind,
    /// The tenant that is charged for the read.
    pub tenant: Tenant,
}

/// Looks up a queue's start by time, if that could not be done when its first worker joined (Q15).
#[derive(Debug)]
pub struct StartJob {
    pub(crate) group: GroupId,
    /// The log.
    pub source: Source,
    /// The result is the first record at or after this time, or else the end of the log before the search.
    pub time: Timestamp,
    /// The tenant that is charged for the lookup.
    pub tenant: Tenant,
}

/// Work for the dispatcher's caller, which must end each job with its [`JobResult`].
#[derive(Debug)]
pub enum Job {
    /// Reads records.
    Read(ReadJob),
    /// Searches a log by time.
    FindStart(StartJob),
    /// Runs a dead-letter transaction.
    WriteDeadLetters(DeadLetterJob),
    /// Proposes updates. There is one proposal at a time, so that under load they grow in size rather than in number (Q2).
    Propose(Box<Command>),
    /// Sends the workers that this node has reserved to the queue's [other leaders](crate::other_leaders) (Q14).
    Reserve(GroupId, BTreeSet<MemberId>),
}

/// The end of a [`Job`].
#[derive(Debug)]
pub enum JobResult {
    /// The chunk that was read.
    Read(ReadJob, Result<Arc<Chunk>, FetchError>),
    /// The offset that was found.
    Start(StartJob, Result<Offset, FetchError>),
    /// Whether the transaction is known to have committed.
    DeadLetters(LoadId, Result<(), DeadLetterError>),
    /// The refused updates, or `None` if the outcome is unknown. An update is also refused if an earlier attempt has been
    /// applied, so the dispatcher's image must be at least as new as any refusal.
    Proposed(Option<Vec<RefusedItem>>),
    /// The workers that any leader has reported as busy, or `None` if a leader has not responded.
    Reserved(GroupId, Option<BTreeSet<MemberId>>),
}

/// Identifies a call that gets exactly one [`Notice::Answer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnswerId(pub(crate) u64);

/// The result of a call that had to wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The image shows the acknowledged outcomes (Q2).
    Stored,
    /// The dead-letter transaction must commit with this update (Q10).
    CommitWith(Box<QueueUpdate>),
    /// The outcomes may or may not be stored, or the transaction must be aborted.
    Failed,
}

/// An event that the dispatcher's caller can handle without waiting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The session's fetch has records, or must check its partitions and permissions again.
    Wake(WorkerSession),
    /// [`Dispatcher::has_work_for`](crate::Dispatcher::has_work_for) may have changed for any worker of this queue.
    NewWork(GroupId),
    /// A call has ended.
    Answer(AnswerId, Answer),
    /// These records will not be delivered again, although no worker has accepted them.
    Discarded(TopicPartition, Range<Offset>, DiscardCause),
}
