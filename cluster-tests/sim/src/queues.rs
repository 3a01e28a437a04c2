//! Runs that test one partition of a queue across failovers (I40 to I46).
//!
//! The queue's decisions and the metadata are the shipped code. The log is a list of records, of which an unclean election
//! loses some, and which each node compacts by itself. Nodes apply the metadata late and keep working after they have been
//! replaced as the leader. Updates are delayed, repeated and lost, workers fail, and dead-letter
//! transactions are aborted or abandoned. In some runs, one node's wall clock is days wrong.

mod clocks;
mod leader;
mod metadata;
mod oracle;
mod steps;

use std::ops::Range;

pub(crate) use steps::QueueRun;

/// The runs of these seeds test a queue.
pub(crate) const QUEUE_SEEDS: Range<u64> = 3_000_000_000..4_000_000_000;
