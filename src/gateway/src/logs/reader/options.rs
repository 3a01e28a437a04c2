//! Where and how a stream reads its partitions.

use quorate_types::{Isolation, LeaderEpoch, Offset, Timestamp};

/// The form in which a stream's responses carry records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseFormat {
    /// Decompressed and decoded, in the field `records`.
    Records,
    /// As whole batches, in the field `batches`.
    Batches,
}

/// The position at which to start reading a partition.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    /// An offset, with the epoch of the record before it if the client knows that (KIP-320).
    Offset(Offset, Option<LeaderEpoch>),
    /// The start of the log.
    Earliest,
    /// The end of the log.
    Latest,
    /// The first record at or after this time, or the end of the log if there is none.
    Timestamp(Timestamp),
}

/// How the readers of a stream wait for new records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// Each in a long poll of its own.
    Polling,
    /// Likewise, but a reader keeps its read permit. The stream must have at most [`READ_PERMITS`](crate::READ_PERMITS) partitions.
    PollingWithPermit,
    /// In a long poll that is shared with the other streams at the same position.
    Shared,
}

/// How a stream reads its partitions.
#[derive(Debug, Clone, Copy)]
pub struct ReadOptions {
    /// Which records the stream may see.
    pub isolation: Isolation,
    /// The form of the records.
    pub format: ResponseFormat,
    /// How to wait for new records.
    pub waiting: Waiting,
    /// Whether to read only the records that already exist.
    pub until_end: bool,
    /// The maximum size of a fetch, in bytes. 0 selects 512 KiB, and at most 8 MiB apply.
    pub max_fetch_bytes: u32,
    /// The maximum size of the records in one response, in bytes. A larger record is an error.
    pub response_limit: usize,
}

impl Default for ReadOptions {
    fn default() -> Self {
        Self {
            isolation: Isolation::Committed,
            format: ResponseFormat::Records,
            waiting: Waiting::Polling,
            until_end: false,
            max_fetch_bytes: 0,
            response_limit: usize::MAX,
        }
    }
}
