//! The error type of all calls.

use std::collections::BTreeMap;

use quorate_proto::v1;
use quorate_record::BatchError;
use quorate_types::{Endpoint, ErrorCode, Offset, PartitionId};
use quorate_wire::{DOMAIN, ErrorInfo};
use tonic::Status;
use tonic_types::StatusExt;

/// Why a call failed. [`Self::is_retriable`] says whether the same call may succeed later.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The cluster refused the call.
    #[error("{0}")]
    Refused(ErrorInfo),
    /// No connection could be established, so no node has received the call.
    #[error("cannot connect to {0}")]
    Unreachable(String),
    /// A node did not answer, or the connection broke. It is unknown whether a write was applied.
    #[error("no response from the cluster: {0}")]
    Connection(String),
    /// The client gave up without a definite answer. It is unknown whether a write was applied.
    #[error("not acknowledged: {0}")]
    TimedOut(String),
    /// The server at the address is not a Quorate node.
    #[error("{at} is {what}, not the gRPC port of a Quorate node")]
    NotQuorate {
        /// The address.
        at: Endpoint,
        /// A description of the kind of server.
        what: &'static str,
    },
    /// A node's response is invalid or unusable.
    #[error("unexpected response: {0}")]
    Protocol(String),
    /// Records cannot be decoded. The log itself is intact, but a producer wrote a malformed batch that no consumer can
    /// read. Continue from `next` to skip it.
    #[error(
        "{topic}-{partition}: the records from offset {offset} to {next} (exclusive) cannot be \
         decoded: {reason}"
    )]
    Corrupt {
        /// The topic.
        topic: String,
        /// The partition.
        partition: PartitionId,
        /// The first offset that cannot be decoded.
        offset: Offset,
        /// The offset after the malformed batch.
        next: Offset,
        /// Why they cannot be decoded.
        reason: BatchError,
    },
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The client or the producer is closed.
    #[error("the client is closed")]
    Closed,
}

impl ClientError {
    /// The error code, if the cluster refused the call.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Refused(info) => Some(info.code),
            _ => None,
        }
    }

    /// Whether the topic was deleted. There may be a new one of the same name. Nodes report this
    /// only if it is certain.
    pub fn is_topic_gone(&self) -> bool {
        matches!(
            self.code(),
            Some(ErrorCode::UnknownTopicId | ErrorCode::InconsistentTopicId)
        )
    }

    /// Whether the same call may succeed later.
    pub fn is_retriable(&self) -> bool {
        match self {
            Self::Refused(info) => info.code.is_retriable(),
            Self::Connection(_) | Self::Unreachable(_) => true,
            _ => false,
        }
    }
}

/// Converts the error response to one request of a stream.
pub(crate) fn error_info(error: v1::StreamError) -> ErrorInfo {
    let code = ErrorCode::from_name(&error.reason);
    ErrorInfo {
        code: code.unwrap_or(ErrorCode::UnknownServerError),
        message: error.message,
        metadata: error.metadata.into_iter().collect(),
    }
}

impl From<Status> for ClientError {
    fn from(status: Status) -> Self {
        let details = status
            .get_details_error_info()
            .filter(|info| info.domain == DOMAIN);
        let reason = details
            .as_ref()
            .and_then(|info| ErrorCode::from_name(&info.reason));

        match (details, reason) {
            (Some(info), Some(code)) => {
                let metadata: BTreeMap<String, String> = info.metadata.into_iter().collect();
                let message = status.message().to_owned();
                Self::Refused(ErrorInfo {
                    code,
                    message,
                    metadata,
                })
            }
            _ => Self::Connection(format!("{}: {}", status.code(), status.message())),
        }
    }
}
