//! Queues (share groups, KIP-932): the leader of a partition hands out each record to one of many workers, and delivers
//! it again until a worker has accepted it or it has failed too often. The crate's README specifies the rules (Q1 to Q20).
//!
//! A [`Dispatcher`] has the state of all queues on one node. It takes the requests of workers, the results of its
//! [jobs](Job) and the time, and leaves further jobs and [notices](Notice) for its caller. The crate performs no I/O and
//! never waits, so the server and the simulator run the same code.

mod assembly;
mod batch_writer;
mod chunks;
mod dead_letters;
mod dispatcher;
mod jobs;
mod logs;
mod reason;
mod reservations;
mod retries;
mod share;
mod starts;
mod status;

pub use assembly::{Assembly, Delivery, Grant};
pub use chunks::{Chunk, ChunkCache, MIN_READ_BYTES, Source, deliverable_batches};
pub use dead_letters::{
    DeadLetter, DeadLetterError, DeadLetterJob, DeadLetters, dead_letter_topic,
};
pub use dispatcher::queue::session::{Acknowledgments, PendingAnswers, Session, out_of_memory};
pub use dispatcher::{Dispatcher, NodeState};
pub use jobs::{Answer, AnswerId, Job, JobResult, Notice, ReadJob, ReadKind, StartJob};
pub use logs::{LoadId, LogWatch, LogWatcher};
pub use reason::FailureReason;
pub use reservations::other_leaders;
pub use retries::{LetterScan, RetryPlan};
pub use share::attempts::SessionEnd;
pub use share::partition::{AcknowledgeType, DiscardCause, WorkerSession};
pub use share::reads::BacklogLimits;
pub use starts::{
    LookupFailure, StartError, StartPlan, StartStep, known_position, partitions_to_start,
};
pub use status::{QueueProblem, QueueProblemKind, QueueStatus};
