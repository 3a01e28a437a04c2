//! The protocol-independent error of a client request. Each frontend converts it to the form of its own protocol.

use std::ops::Range;

use crate::{Endpoint, ErrorCode, LeaderEpoch, NodeId, Offset};

/// Why a client's request was refused or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct RequestError {
    /// The error code.
    pub code: ErrorCode,
    /// The human-readable message.
    pub message: String,
    /// The partition's current leader, if the request should be sent there and this node knows it.
    pub leader: Option<Box<CurrentLeader>>,
    /// The group's current coordinator, if the request should be sent there and this node knows it.
    pub coordinator: Option<Box<(NodeId, Endpoint)>>,
    /// The records that were lost in an unclean election (R7).
    pub lost: Option<LostRange>,
    /// The range of readable offsets, if the requested offset is outside it.
    pub log: Option<Box<Range<Offset>>>,
    /// The size of a batch that is too large, in bytes.
    pub batch_bytes: Option<usize>,
    /// Whether a write may have taken effect although it has failed. `REQUEST_TIMED_OUT` implies that without this flag.
    pub is_outcome_unknown: bool,
}

/// The leader of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CurrentLeader {
    /// The leader's node id.
    pub node: NodeId,
    /// The leader's address for gRPC clients.
    pub address: Endpoint,
    /// The leader epoch.
    pub epoch: LeaderEpoch,
}

/// A range of offsets whose records were lost in an unclean election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostRange {
    /// The leader epoch of the election.
    pub epoch: LeaderEpoch,
    /// The first lost offset.
    pub from: Offset,
    /// The offset after the last one that is known to be lost.
    pub to: Offset,
}

impl RequestError {
    /// Creates an error without any of the optional details.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            leader: None,
            coordinator: None,
            lost: None,
            log: None,
            batch_bytes: None,
            is_outcome_unknown: false,
        }
    }

    /// Creates an `INVALID_REQUEST` error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidRequest, message)
    }

    /// Whether the records of a write that has failed with this error may be in the log nevertheless.
    pub fn may_have_been_written(&self) -> bool {
        self.is_outcome_unknown
            || matches!(
                self.code,
                ErrorCode::RequestTimedOut | ErrorCode::UnknownServerError
            )
    }
}
