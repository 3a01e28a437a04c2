//! The requests, results and errors of fetches and offset lookups.

use quorate_types::{ErrorCode, Isolation, LeaderEpoch, Offset, Timestamp};

/// Where to continue reading a partition, and what the caller knows about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FetchPosition {
    /// The first offset to read.
    pub offset: Offset,
    /// The maximum number of bytes to return. A single larger batch is returned whole.
    pub max_bytes: usize,
    /// The leader epoch that the caller expects. The fetch fails if the leader has a different one.
    pub current_epoch: Option<LeaderEpoch>,
    /// The leader epoch of the last record that the caller read before `offset` (KIP-320).
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// The newest leader epoch that the caller knows. The fetch fails if later unclean elections have
    /// lost records that the caller has read or would read next (R7).
    pub seen_epoch: Option<LeaderEpoch>,
    /// Set for Kafka's clients, which have no error for lost records. They only learn where their history diverges.
    pub skip_data_loss_check: bool,
    /// Whether the read ends at the last stable offset or at the high watermark.
    pub isolation: Isolation,
}

/// The kind of offset that a caller looks up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetPosition {
    /// The log start offset.
    Earliest,
    /// The first offset that can be read without the object store (KIP-405).
    EarliestLocal,
    /// The offset of the last record in the object store, if there is one (KIP-1005).
    LatestRemote,
    /// The offset at which reads end: the last stable offset or the high watermark.
    Latest,
    /// Like [`Self::Latest`], but moved back past any trailing transaction markers and aborted records. Consumer lag is
    /// measured against this offset (TX-7).
    RecordsEnd,
    /// The offset of the first record with this timestamp or a later one.
    Timestamp(Timestamp),
    /// The offset of the first record with the highest timestamp (KIP-734).
    MaxTimestamp,
}

/// The result of an offset lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListedOffset {
    /// The offset. `None` if every record is older than the requested timestamp, or if there is none.
    pub offset: Option<Offset>,
    /// The record's timestamp, for a lookup by timestamp.
    pub timestamp: Option<Timestamp>,
    /// The leader's epoch.
    pub leader_epoch: LeaderEpoch,
}

/// Why a fetch or an offset query failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// This node does not lead the partition.
    #[error("this node does not lead the partition")]
    NotLeader,
    /// The caller knows only an older leader epoch.
    #[error("the request's leader epoch is older than the current one, {current}")]
    FencedEpoch {
        /// The current epoch.
        current: LeaderEpoch,
    },
    /// The caller knows a newer leader epoch than this node.
    #[error("the request's leader epoch is newer than {current}, the latest that this node knows")]
    UnknownEpoch {
        /// The newest epoch that this node knows.
        current: LeaderEpoch,
    },
    /// The offset is not in the log.
    #[error("{}", outside(*offset, *log_start, *log_end))]
    OutOfRange {
        /// The requested offset.
        offset: Offset,
        /// The log start offset.
        log_start: Offset,
        /// The high watermark.
        log_end: Offset,
    },
    /// An unclean election lost records that the caller had read or would read next (R7).
    #[error(
        "the unclean election at leader epoch {epoch} lost the records at offsets {from} to {}; continue from \
         offset {from}",
        to.get().saturating_sub(1)
    )]
    DataLoss {
        /// The leader epoch of that election.
        epoch: LeaderEpoch,
        /// The first lost offset. A new record may have this offset by now.
        from: Offset,
        /// The offset after the last lost one, as far as it is known.
        to: Offset,
    },
    /// There is nothing more to read here, and the controller has not responded for a session timeout. A new leader may
    /// have more records (R6).
    #[error(
        "this node has lost contact with the controller, so another node may be the leader by now"
    )]
    ControllerSilent,
    /// A new leader does not know yet what is committed (R10).
    #[error("the new leader does not know the high watermark yet; try again")]
    OffsetNotAvailable,
    /// Some in-sync replicas have not confirmed the deletion of records in time.
    #[error("not every in-sync replica has deleted the records yet; try again")]
    NotDeletedYet,
    /// Records were not skipped, for this reason (TS-32).
    #[error("{0}")]
    NotSkipped(String),
    /// The memory for responses is used up by responses that slow clients have not read yet.
    #[error("not enough memory for the response; try again later, or raise `memory`")]
    Throttled,
    /// The disk or the object store failed, or returned damaged data.
    #[error("the log could not be read: {0}")]
    Storage(String),
}

fn outside(offset: Offset, log_start: Offset, log_end: Offset) -> String {
    match log_start.since(offset) {
        0 => format!(
            "offset {offset} is not in the log, which begins at {log_start} and ends before {log_end}"
        ),
        count => format!(
            "the {count} records starting at offset {offset} were deleted; the log now begins at offset {log_start}"
        ),
    }
}

impl FetchError {
    /// The error code for clients.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::NotLeader => ErrorCode::NotLeaderOrFollower,
            Self::FencedEpoch { .. } => ErrorCode::FencedLeaderEpoch,
            Self::UnknownEpoch { .. } => ErrorCode::UnknownLeaderEpoch,
            Self::OutOfRange { .. } => ErrorCode::OffsetOutOfRange,
            Self::DataLoss { .. } => ErrorCode::DataLoss,
            Self::ControllerSilent => ErrorCode::BrokerNotAvailable,
            Self::OffsetNotAvailable => ErrorCode::OffsetNotAvailable,
            Self::NotDeletedYet => ErrorCode::RequestTimedOut,
            Self::NotSkipped(_) => ErrorCode::InvalidRequest,
            Self::Throttled => ErrorCode::ThrottlingQuotaExceeded,
            Self::Storage(_) => ErrorCode::KafkaStorageError,
        }
    }
}
