//! The work that the dispatcher leaves to the driver, because it has to wait for a disk or for other nodes.

use std::sync::Arc;

use quorate_auth::{AclIdentity, Tenant};
use quorate_broker::FetchError;
use quorate_metadata::OpenRecord;
use quorate_types::{GroupId, Offset, Timestamp, TopicName, TopicPartition};

use crate::groups::queues::chunks::{Chunk, Source};

/// Identifies one load of a queue in a partition. The result of a job is ignored if the queue has been loaded again since
/// the job began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LoadId {
    pub(super) group: GroupId,
    pub(super) partition: TopicPartition,
    pub(super) number: u64,
}

/// What a read is for. A partition has at most one read of each kind, and their failures do not delay each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadKind {
    /// The records that the queue has not seen yet.
    New,
    /// The records that an earlier leader has held back (Q8).
    Rescan,
    /// A record that was set aside because it could not be read (Q4).
    SetAside,
}

pub(super) struct ReadJob {
    pub(super) load: LoadId,
    pub(super) source: Source,
    pub(super) offset: Offset,
    pub(super) max_bytes: usize,
    pub(super) kind: ReadKind,
    pub(super) tenant: Tenant,
}

/// Looks up a queue's start by time, if that could not be done when its first worker joined (Q15).
pub(super) struct StartJob {
    pub(super) group: GroupId,
    pub(super) source: Source,
    pub(super) time: Timestamp,
    pub(super) tenant: Tenant,
}

/// Writes dead letters in a transaction that also removes their records from the queue (Q10).
pub(super) struct DeadLetterJob {
    pub(super) load: LoadId,
    pub(super) source: Source,
    pub(super) topic: TopicName,
    pub(super) copies_records: bool,
    /// The user whose ACLs must allow the letters. It must come from the same image as the two settings above.
    pub(super) user: Option<AclIdentity>,
    pub(super) records: Vec<(Offset, OpenRecord)>,
    pub(super) tenant: Tenant,
}

pub(super) enum Job {
    Read(ReadJob),
    FindStart(StartJob),
    WriteDeadLetters(DeadLetterJob),
}

impl Job {
    pub(super) fn tenant(&self) -> &Tenant {
        match self {
            Self::Read(job) => &job.tenant,
            Self::FindStart(job) => &job.tenant,
            Self::WriteDeadLetters(job) => &job.tenant,
        }
    }
}

pub(super) enum JobResult {
    Read(ReadJob, Result<Arc<Chunk>, FetchError>),
    Start(StartJob, Result<Offset, FetchError>),
    /// The error is a message for the operator.
    DeadLetters(LoadId, Result<(), String>),
}
