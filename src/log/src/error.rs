//! The errors of a log.

#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use std::io;

use quorate_record::BatchError;
use quorate_types::{LeaderEpoch, Offset, UnsupportedFormat};

use crate::directory::space::DiskFull;

/// Why an operation on a log failed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The disk failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: String,
        source: io::Error,
    },
    /// The batch does not start at the log end.
    #[error("the batch starts at offset {got}, but the log ends at {expected}")]
    NotAtEnd {
        /// The log end.
        expected: Offset,
        /// The batch's first offset.
        got: Offset,
    },
    /// The batch has an older leader epoch than the last one (I6).
    #[error("the batch has leader epoch {got}, but the log has reached {last}")]
    EpochDecreased {
        /// The log's last epoch.
        last: LeaderEpoch,
        /// The batch's epoch.
        got: LeaderEpoch,
    },
    /// The disk has no space for records. Nothing was written.
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    /// An earlier write or sync failed. The log accepts nothing until it is truncated (R13).
    #[error("the log has failed: {0}")]
    Failed(String),
    /// A file contains data that the log could not have written.
    #[error("{path}, position {position}: {reason}")]
    Corrupt {
        path: String,
        /// The position in the file, in bytes.
        position: u64,
        reason: String,
    },
    /// The files are those of another build.
    #[error(transparent)]
    Format(#[from] UnsupportedFormat),
    /// The data directory cannot be used.
    #[error("{path}: {reason}")]
    Directory {
        path: String,
        /// The problem, and what to do about it.
        reason: String,
    },
}

/// Adds the path to an I/O error.
pub(crate) fn at(path: &str) -> impl FnOnce(io::Error) -> LogError + '_ {
    move |source| LogError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The disk failed.
    #[error("{path}: {source}")]
    Io { path: String, source: io::Error },
    /// The data on the disk is not a valid batch of this log.
    #[error("{path}, position {position}, offset {offset}: {source}")]
    Corrupt {
        path: String,
        /// The position in the file, in bytes.
        position: u64,
        /// The requested offset.
        offset: Offset,
        source: BatchError,
    },
    /// The offset is below the log start or has no segment.
    #[error("offset {0} is not in the log")]
    NotInLog(Offset),
}

/// Why a segment could not be repaired (R13).
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// This replica's disk failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// No other replica has provided the records.
    #[error("no other replica has offset {offset}: {reason}")]
    NoSource {
        /// The first offset that is needed.
        offset: Offset,
        /// What happened to each request.
        reason: String,
    },
    /// The copied bytes are not valid batches.
    #[error(transparent)]
    InvalidBatch(#[from] BatchError),
    /// The copied batch at this offset has other bounds or another leader epoch than this log expects.
    #[error("the other replica has a different batch at offset {0}")]
    DifferentBatch(Offset),
    /// The other replica's log ends at this offset.
    #[error("the other replica has no records from offset {0} on")]
    MissingRecords(Offset),
    /// Mixing the records of the two logs could lose a key or bring back a deleted one (R20).
    #[error("the two replicas have been compacted to different points")]
    CompactedDifferently,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopped,
}
