//! Converts errors to gRPC statuses and back. This is the only place that does so.

use std::collections::{BTreeMap, HashMap};

use quorate_gateway::ForwardError;
use quorate_proto::v1;
use quorate_types::{ErrorCode, RequestError};
use quorate_wire::{DOMAIN, ErrorInfo, grpc_code};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// Converts an error to a gRPC status. The status code says whether to retry, and the details say what went wrong.
pub(crate) fn to_status(error: &ErrorInfo) -> Status {
    let metadata: HashMap<String, String> = error.metadata.clone().into_iter().collect();
    let details = ErrorDetails::with_error_info(error.code.name(), DOMAIN, metadata);
    let code = Code::from(grpc_code(error.code) as i32);
    Status::with_error_details(code, error.short_message(), details)
}

/// Like [`to_status`], for any error that converts to [`ErrorInfo`].
pub(crate) fn into_status(error: impl Into<ErrorInfo>) -> Status {
    to_status(&error.into())
}

/// Converts the error of a single request on a stream, which stays open.
pub(crate) fn stream_error(error: ErrorInfo) -> v1::StreamError {
    v1::StreamError {
        reason: error.code.name().to_owned(),
        retriable: error.code.is_retriable(),
        message: error.message,
        metadata: error.metadata.into_iter().collect(),
    }
}

/// Extracts the error from a status. Returns `None` if the status came from the transport or a proxy instead of a node.
pub fn from_status(status: &Status) -> Option<ErrorInfo> {
    let details = status.get_details_error_info()?;
    if details.domain != DOMAIN {
        return None;
    }

    let code = ErrorCode::from_name(&details.reason)?;
    let metadata: BTreeMap<String, String> = details.metadata.into_iter().collect();
    Some(ErrorInfo {
        code,
        message: status.message().to_owned(),
        metadata,
    })
}

/// The error for a response that contains an out-of-range value.
pub(crate) fn malformed(error: impl std::fmt::Display) -> ForwardError {
    let message = format!("the other node's response is malformed: {error}");
    ForwardError::Refused(RequestError::new(ErrorCode::UnknownServerError, message))
}

pub(crate) fn invalid_request(why: impl ToString) -> ErrorInfo {
    ErrorInfo::new(ErrorCode::InvalidRequest, why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_crosses_the_wire_unchanged() {
        for code in ErrorCode::ALL {
            let mut error = ErrorInfo::new(*code, "what happened");
            error.metadata.insert("leader_id".into(), "2".into());
            assert_eq!(from_status(&to_status(&error)), Some(error));
        }
        assert_eq!(
            from_status(&Status::unavailable("connection refused")),
            None
        );
    }

    #[test]
    fn a_long_message_is_shortened() {
        let status = to_status(&invalid_request("é".repeat(100_000)));
        assert_eq!(status.message().len(), 3_003);
    }
}
