//! The gRPC representation of errors. The gRPC status code tells a client whether a retry makes sense, and the `reason`
//! of the attached `google.rpc.ErrorInfo` is the Kafka name of the error code.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_types::{
    CurrentLeader, Endpoint, ErrorCode, LeaderEpoch, LostRange, NodeId, Offset, RequestError,
};

/// The domain in every `google.rpc.ErrorInfo`.
pub const DOMAIN: &str = "quorate";

/// The gRPC status codes that Quorate uses, with their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub enum GrpcCode {
    /// The request is invalid.
    InvalidArgument = 3,
    /// The request timed out.
    DeadlineExceeded = 4,
    /// The object does not exist.
    NotFound = 5,
    /// The object already exists.
    AlreadyExists = 6,
    /// The caller lacks a permission.
    PermissionDenied = 7,
    /// A limit was reached.
    ResourceExhausted = 8,
    /// The system's state does not allow it.
    FailedPrecondition = 9,
    /// The offset is outside the log.
    OutOfRange = 11,
    /// An internal error of the server.
    Internal = 13,
    /// The call can be retried, possibly on another node.
    Unavailable = 14,
    /// Stored data is damaged or lost.
    DataLoss = 15,
    /// The credentials are missing, wrong or no longer valid.
    Unauthenticated = 16,
}

/// Maps an error code to its gRPC status code.
pub fn grpc_code(code: ErrorCode) -> GrpcCode {
    use ErrorCode as E;

    match code {
        E::UnknownTopicOrPartition | E::UnknownTopicId => GrpcCode::NotFound,
        E::TopicAlreadyExists | E::DuplicateResource => GrpcCode::AlreadyExists,
        E::SaslAuthenticationFailed => GrpcCode::Unauthenticated,
        code if code.is_access_refused() => GrpcCode::PermissionDenied,
        E::OffsetOutOfRange => GrpcCode::OutOfRange,
        E::RequestTimedOut => GrpcCode::DeadlineExceeded,
        E::ThrottlingQuotaExceeded => GrpcCode::ResourceExhausted,
        E::UnknownServerError => GrpcCode::Internal,
        E::CorruptMessage | E::DataLoss => GrpcCode::DataLoss,
        E::InvalidTopic
        | E::InvalidPartitions
        | E::InvalidReplicationFactor
        | E::InvalidConfig
        | E::InvalidRequest
        | E::InvalidRecord
        | E::InvalidTimestamp
        | E::InvalidTransactionTimeout
        | E::InvalidCommitOffsetSize
        | E::InvalidRequiredAcks
        | E::InvalidGroupId
        | E::OffsetMetadataTooLarge
        | E::UnsupportedAssignor
        | E::MessageTooLarge
        | E::UnsupportedCompressionType => GrpcCode::InvalidArgument,
        code if code.is_retriable() => GrpcCode::Unavailable,
        _ => GrpcCode::FailedPrecondition,
    }
}

/// An error as clients receive it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct ErrorInfo {
    /// The error code.
    pub code: ErrorCode,
    /// The human-readable message.
    pub message: String,
    /// Optional details:
    /// - the current leader: `leader_id`, `leader_host`, `leader_port` and `leader_epoch`
    /// - the current coordinator: `coordinator_id`, `coordinator_host` and `coordinator_port`
    /// - records lost in an unclean election: `lost_from` and `lost_to`
    /// - for an offset outside the log, and for a refused conditional write: `log_start` and `log_end`
    /// - for a batch that is too large: `batch_bytes`
    /// - for a write that may have taken effect: `outcome`, with the value `unknown`
    pub metadata: BTreeMap<String, String>,
}

impl ErrorInfo {
    /// Creates an error without details.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            metadata: BTreeMap::new(),
        }
    }

    fn offset(&self, key: &str) -> Option<Offset> {
        let number = self.metadata.get(key)?.parse().ok()?;
        Some(Offset::new(number))
    }

    /// Whether the records of a write that has failed with this error may be in the log nevertheless.
    pub fn may_have_been_written(&self) -> bool {
        matches!(
            self.code,
            ErrorCode::RequestTimedOut | ErrorCode::UnknownServerError
        ) || self.metadata.contains_key("outcome")
    }

    /// The range of readable offsets, if the requested offset is outside it or a conditional write was refused.
    pub fn log(&self) -> Option<Range<Offset>> {
        Some(self.offset("log_start")?..self.offset("log_end")?)
    }

    /// The offset at which a consumer that got this error at `position` can resume without skipping a record that still
    /// exists. Returns `None` if the error does not say.
    pub fn resume_offset(&self, position: Offset) -> Option<Offset> {
        let diverging = match self.code {
            // The log has diverged from what the consumer has read (KIP-320).
            ErrorCode::OffsetOutOfRange => self.offset("diverging_offset"),
            ErrorCode::DataLoss => self.offset("lost_from"),
            _ => return None,
        };

        // If the log starts after the position, the records in between have been deleted.
        let log_start = self
            .log()
            .map(|log| log.start)
            .filter(|start| *start > position);
        diverging.map(|offset| offset.min(position)).or(log_start)
    }

    /// The partition's current leader, if the error names it.
    pub fn leader(&self) -> Option<(NodeId, Endpoint)> {
        self.node("leader")
    }

    /// The group's current coordinator, if the error names it.
    pub fn coordinator(&self) -> Option<(NodeId, Endpoint)> {
        self.node("coordinator")
    }

    fn node(&self, role: &str) -> Option<(NodeId, Endpoint)> {
        let field = |name: &str| self.metadata.get(&format!("{role}_{name}"));
        let id = field("id")?.parse().ok()?;
        let host = field("host")?.clone();
        let port = field("port")?.parse().ok()?;
        Some((id, Endpoint { host, port }))
    }

    /// The message, cut off after about 3,000 bytes. It may quote the request, and gRPC clients close the connection if the
    /// headers that carry it are too large.
    pub fn short_message(&self) -> String {
        const MAX_BYTES: usize = 3_000;
        let mut starts = self.message.char_indices().map(|(start, _)| start);
        match starts.find(|start| *start >= MAX_BYTES) {
            Some(end) => format!("{}...", &self.message[..end]),
            None => self.message.clone(),
        }
    }

    /// Adds or replaces a detail.
    pub fn set(&mut self, key: &str, value: impl ToString) {
        self.metadata.insert(key.to_owned(), value.to_string());
    }

    fn set_node(&mut self, role: &str, node: NodeId, address: &Endpoint) {
        self.set(&format!("{role}_id"), node);
        self.set(&format!("{role}_host"), &address.host);
        self.set(&format!("{role}_port"), address.port);
    }
}

impl From<RequestError> for ErrorInfo {
    fn from(error: RequestError) -> Self {
        let mut info = Self::new(error.code, error.message);

        if let Some(leader) = error.leader {
            info.set_node("leader", leader.node, &leader.address);
            info.set("leader_epoch", leader.epoch);
        }
        if let Some((node, address)) = error.coordinator.as_deref() {
            info.set_node("coordinator", *node, address);
        }
        if let Some(lost) = error.lost {
            info.set("lost_from", lost.from);
            info.set("lost_to", lost.to);
            info.set("leader_epoch", lost.epoch);
        }
        if let Some(log) = error.log {
            info.set("log_start", log.start);
            info.set("log_end", log.end);
        }
        if let Some(bytes) = error.batch_bytes {
            info.set("batch_bytes", bytes);
        }
        if error.is_outcome_unknown {
            info.set("outcome", "unknown");
        }

        info
    }
}

impl From<ErrorInfo> for RequestError {
    /// Reads the details that [`ErrorInfo::from`] writes. Unknown and malformed details are ignored.
    fn from(info: ErrorInfo) -> Self {
        let number = |key: &str| info.metadata.get(key)?.parse::<u64>().ok();
        let epoch = number("leader_epoch").and_then(|epoch| u32::try_from(epoch).ok());
        let epoch = epoch.map(LeaderEpoch::new);
        let leader = match (info.leader(), epoch) {
            (Some((node, address)), Some(epoch)) => Some(Box::new(CurrentLeader {
                node,
                address,
                epoch,
            })),
            _ => None,
        };
        let lost = match (number("lost_from"), number("lost_to"), epoch) {
            (Some(from), Some(to), Some(epoch)) => Some(LostRange {
                epoch,
                from: Offset::new(from),
                to: Offset::new(to),
            }),
            _ => None,
        };

        Self {
            leader,
            coordinator: info.coordinator().map(Box::new),
            lost,
            is_outcome_unknown: info.metadata.contains_key("outcome"),
            log: info.log().map(Box::new),
            batch_bytes: number("batch_bytes").and_then(|size| usize::try_from(size).ok()),
            ..Self::new(info.code, info.message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grpc_code_shows_whether_an_error_can_be_retried() {
        for code in ErrorCode::ALL {
            let retry_codes = [
                GrpcCode::Unavailable,
                GrpcCode::NotFound,
                GrpcCode::DeadlineExceeded,
                GrpcCode::ResourceExhausted,
            ];
            assert_eq!(
                code.is_retriable(),
                retry_codes.contains(&grpc_code(*code)),
                "{code}"
            );
        }
    }

    #[test]
    fn an_error_keeps_its_fields() {
        let at = |port| Endpoint {
            host: "h".into(),
            port,
        };
        let plain = RequestError::new(ErrorCode::NotLeaderOrFollower, "no");
        let moved = RequestError {
            leader: Some(Box::new(CurrentLeader {
                node: NodeId::new(3),
                address: at(7),
                epoch: LeaderEpoch::new(9),
            })),
            coordinator: Some(Box::new((NodeId::new(2), at(8)))),
            batch_bytes: Some(5),
            ..plain.clone()
        };
        let lost = RequestError {
            lost: Some(LostRange {
                epoch: LeaderEpoch::new(4),
                from: Offset::new(10),
                to: Offset::new(20),
            }),
            ..RequestError::new(ErrorCode::DataLoss, "gone")
        };
        let outside = RequestError {
            log: Some(Box::new(Offset::new(5)..Offset::new(9))),
            ..RequestError::new(ErrorCode::OffsetOutOfRange, "outside")
        };
        for error in [plain, moved, lost, outside] {
            assert_eq!(RequestError::from(ErrorInfo::from(error.clone())), error);
        }
    }

    #[test]
    fn a_reader_goes_on_without_skipping_records_that_are_there() {
        let resume = |code, fields: &[(&str, u64)]| {
            let mut error = ErrorInfo::new(code, "");
            for (key, number) in fields {
                error.metadata.insert((*key).to_owned(), number.to_string());
            }
            error.resume_offset(Offset::new(10)).map(Offset::get)
        };
        let outside = ErrorCode::OffsetOutOfRange;
        // Only the committed epoch may differ from the log's.
        for (diverging, next) in [(7, 7), (12, 10)] {
            assert_eq!(
                resume(outside, &[("diverging_offset", diverging)]),
                Some(next)
            );
        }
        let deleted = [("log_start", 50), ("log_end", 100)];
        assert_eq!(resume(outside, &deleted), Some(50));
        assert_eq!(resume(outside, &[("log_start", 0), ("log_end", 5)]), None);
        assert_eq!(resume(ErrorCode::DataLoss, &[("lost_from", 4)]), Some(4));
        for code in [ErrorCode::DataLoss, ErrorCode::CorruptMessage] {
            assert_eq!(resume(code, &[]), None);
        }
    }
}
