//! Errors in gRPC form. The gRPC code says whether a retry makes sense, and the reason of an
//! `ErrorInfo` is the error code by Kafka's name.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_types::{
    CurrentLeader, Endpoint, ErrorCode, LeaderEpoch, LostRange, NodeId, Offset, RequestError,
};

/// The domain in every `google.rpc.ErrorInfo`.
pub const DOMAIN: &str = "quorate";

/// The gRPC codes in use, with their numbers.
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
    /// The caller lacks a right.
    PermissionDenied = 7,
    /// A limit was reached.
    ResourceExhausted = 8,
    /// The system's state does not allow it.
    FailedPrecondition = 9,
    /// The offset is outside the log.
    OutOfRange = 11,
    /// An internal error of the server.
    Internal = 13,
    /// Retry, perhaps at another node.
    Unavailable = 14,
    /// Stored data is damaged or lost.
    DataLoss = 15,
    /// The login is missing, wrong, or has ended.
    Unauthenticated = 16,
}

/// The gRPC code of an error code.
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
    /// The message for people.
    pub message: String,
    /// Further fields: `leader_id`, `leader_host`, `leader_port`, `leader_epoch`; `coordinator_id`,
    /// `coordinator_host`, `coordinator_port`; `lost_from`, `lost_to`; for an offset outside of the log, `log_start`
    /// and `log_end`; for a batch that is too large, `batch_bytes`.
    pub metadata: BTreeMap<String, String>,
}

impl ErrorInfo {
    /// An error without metadata.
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

    /// The offsets that can be read, if the requested one cannot.
    pub fn log(&self) -> Option<Range<Offset>> {
        Some(self.offset("log_start")?..self.offset("log_end")?)
    }

    /// Where to read on after this error at offset `at`, without skipping a record that is still there. `None` if the error
    /// does not tell.
    pub fn resume_offset(&self, at: Offset) -> Option<Offset> {
        let diverging = match self.code {
            // The log differs from what was read (KIP-320).
            ErrorCode::OffsetOutOfRange => self.offset("diverging_offset"),
            ErrorCode::DataLoss => self.offset("lost_from"),
            _ => return None,
        };
        // The records up to the log's start were deleted.
        let start = self.log().map(|log| log.start).filter(|start| *start > at);
        diverging.map(|offset| offset.min(at)).or(start)
    }

    /// Adds the present leader.
    #[must_use]
    fn with_leader(mut self, leader: NodeId, at: &Endpoint, epoch: LeaderEpoch) -> Self {
        self.metadata.insert("leader_id".into(), leader.to_string());
        self.metadata.insert("leader_host".into(), at.host.clone());
        self.metadata
            .insert("leader_port".into(), at.port.to_string());
        self.metadata
            .insert("leader_epoch".into(), epoch.to_string());
        self
    }

    /// The present leader, if the error names it.
    pub fn leader(&self) -> Option<(NodeId, Endpoint)> {
        self.node("leader")
    }

    /// Adds the group's present coordinator.
    #[must_use]
    fn with_coordinator(mut self, coordinator: NodeId, at: &Endpoint) -> Self {
        for (what, value) in [
            ("id", coordinator.to_string()),
            ("host", at.host.clone()),
            ("port", at.port.to_string()),
        ] {
            self.metadata.insert(format!("coordinator_{what}"), value);
        }
        self
    }

    /// The group's present coordinator, if the error names it.
    pub fn coordinator(&self) -> Option<(NodeId, Endpoint)> {
        self.node("coordinator")
    }

    fn node(&self, what: &str) -> Option<(NodeId, Endpoint)> {
        let field = |name: &str| self.metadata.get(&format!("{what}_{name}"));
        let id = field("id")?.parse().ok()?;
        let host = field("host")?.clone();
        let port = field("port")?.parse().ok()?;
        Some((id, Endpoint { host, port }))
    }
}

impl From<RequestError> for ErrorInfo {
    fn from(error: RequestError) -> Self {
        let mut info = Self::new(error.code, error.message);
        if let Some(leader) = error.leader {
            info = info.with_leader(leader.node, &leader.address, leader.epoch);
        }
        if let Some(coordinator) = error.coordinator {
            info = info.with_coordinator(coordinator.0, &coordinator.1);
        }
        let lost = error.lost.map(|lost| {
            [
                ("lost_from", lost.from.to_string()),
                ("lost_to", lost.to.to_string()),
                ("leader_epoch", lost.epoch.to_string()),
            ]
        });
        let log = error.log.map(|log| {
            [
                ("log_start", log.start.to_string()),
                ("log_end", log.end.to_string()),
            ]
        });
        let size = error
            .batch_bytes
            .map(|size| ("batch_bytes", size.to_string()));
        let offsets = lost.into_iter().flatten();
        let more = offsets.chain(log.into_iter().flatten()).chain(size);
        info.metadata
            .extend(more.map(|(key, value)| (key.to_owned(), value)));
        info
    }
}

impl From<ErrorInfo> for RequestError {
    /// Reads the fields that [`ErrorInfo::from`] writes. Others, and malformed ones, are left out.
    fn from(info: ErrorInfo) -> Self {
        let number = |key: &str| info.metadata.get(key)?.parse::<u64>().ok();
        let unsigned = number("leader_epoch").and_then(|epoch| u32::try_from(epoch).ok());
        let epoch = unsigned.map(LeaderEpoch::new);
        let leader = info.leader().zip(epoch);
        let lost = number("lost_from").zip(number("lost_to")).zip(epoch);
        Self {
            leader: leader.map(|((node, address), epoch)| {
                Box::new(CurrentLeader {
                    node,
                    address,
                    epoch,
                })
            }),
            coordinator: info.coordinator().map(Box::new),
            lost: lost.map(|((from, to), epoch)| LostRange {
                epoch,
                from: Offset::new(from),
                to: Offset::new(to),
            }),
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
