//! Errors as `application/problem+json` (RFC 9457), with the codes of the gRPC API.

use axum::response::{IntoResponse, Response};
use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use quorate_auth::LoginMethod;
use quorate_gateway::Caller;
use quorate_types::{ErrorCode, RequestError};
use quorate_wire::{ErrorInfo, GrpcCode, grpc_code};
use serde_json::{Map, Value, json};

/// The details of an error that a problem repeats as numbers.
const NUMERIC_DETAILS: [&str; 5] = ["partition", "log_start", "log_end", "lost_from", "lost_to"];

#[derive(Debug, Clone)]
pub(crate) struct Problem(Box<ProblemParts>);

#[derive(Debug, Clone)]
struct ProblemParts {
    error: ErrorInfo,
    status: StatusCode,
    /// Members of the JSON object that add to or replace the usual ones.
    members: Map<String, Value>,
    headers: HeaderMap,
    /// The `error_code` for a client of the schema registry, if the status does not determine it.
    registry_code: Option<u32>,
}

fn status_of(error: &ErrorInfo) -> StatusCode {
    let offset = error
        .metadata
        .get("offset")
        .and_then(|offset| offset.parse::<u64>().ok());
    let is_beyond_end = error
        .log()
        .zip(offset)
        .is_some_and(|(log, offset)| offset > log.end.get());
    match (error.code, grpc_code(error.code)) {
        (ErrorCode::UnexpectedEndOffset | ErrorCode::KeyChanged | ErrorCode::OffsetTooOld, _) => {
            StatusCode::PRECONDITION_FAILED
        }
        (ErrorCode::IdempotencyKeyReused, _) => StatusCode::UNPROCESSABLE_ENTITY,
        (ErrorCode::MessageTooLarge, _) => StatusCode::PAYLOAD_TOO_LARGE,
        (ErrorCode::OffsetOutOfRange, _) if is_beyond_end => StatusCode::BAD_REQUEST,
        (ErrorCode::DataLoss | ErrorCode::InconsistentTopicId, _) | (_, GrpcCode::OutOfRange) => {
            StatusCode::GONE
        }
        (_, GrpcCode::InvalidArgument) => StatusCode::BAD_REQUEST,
        (_, GrpcCode::Unauthenticated) => StatusCode::UNAUTHORIZED,
        (_, GrpcCode::PermissionDenied) => StatusCode::FORBIDDEN,
        (_, GrpcCode::NotFound) => StatusCode::NOT_FOUND,
        (_, GrpcCode::AlreadyExists | GrpcCode::FailedPrecondition) => StatusCode::CONFLICT,
        (_, GrpcCode::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
        (_, GrpcCode::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        (_, GrpcCode::DeadlineExceeded) => StatusCode::GATEWAY_TIMEOUT,
        (_, GrpcCode::Internal | GrpcCode::DataLoss) => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl Problem {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ErrorInfo::new(code, message).into()
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(ErrorCode::InvalidRequest, message.to_string())
    }

    pub(crate) fn with_status(mut self, status: StatusCode) -> Self {
        self.0.status = status;
        self
    }

    pub(crate) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.0.headers.insert(name, value);
        self
    }

    pub(crate) fn with_registry_code(mut self, code: u32) -> Self {
        self.0.registry_code = Some(code);
        self
    }

    pub(crate) fn with_member(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.members.insert(name.to_owned(), value.into());
        self
    }

    /// Turns a denial into a request to log in if the caller has not.
    pub(crate) fn for_caller(mut self, caller: &Caller) -> Self {
        if self.0.error.code.is_access_refused() && caller.login().method == LoginMethod::None {
            self.0.error.message += "; over HTTP, use a password (curl --user) or a bearer token";
            self.with_status(StatusCode::UNAUTHORIZED)
        } else {
            self
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.0.status
    }

    /// Whether the same request may succeed later. Unlike in Kafka, that excludes a topic that does not exist, because the
    /// node has confirmed its absence (R18).
    pub(crate) fn is_retriable(&self) -> bool {
        self.0.error.code.is_retriable()
            && !matches!(self.0.status, StatusCode::NOT_FOUND | StatusCode::GONE)
    }

    pub(crate) fn to_json(&self) -> Value {
        let ProblemParts {
            error,
            status,
            members,
            ..
        } = &*self.0;
        let mut object = json!({
            "type": "about:blank",
            "title": status.canonical_reason(),
            "status": status.as_u16(),
            "detail": error.short_message(),
            "code": error.code.name(),
            "retriable": self.is_retriable(),
            "retry_safe": true,
        });
        for name in NUMERIC_DETAILS {
            if let Some(number) = error
                .metadata
                .get(name)
                .and_then(|text| text.parse::<u64>().ok())
            {
                object[name] = number.into();
            }
        }
        for (name, value) in members {
            object[name] = value.clone();
        }
        object
    }
}

impl From<ErrorInfo> for Problem {
    fn from(error: ErrorInfo) -> Self {
        Self(Box::new(ProblemParts {
            status: status_of(&error),
            error,
            members: Map::new(),
            headers: HeaderMap::new(),
            registry_code: None,
        }))
    }
}

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        ErrorInfo::from(error).into()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let body = self.to_json();
        self.respond_with("application/problem+json", &body)
    }
}

impl Problem {
    /// The error, and the code that [`Self::with_registry_code`] has set.
    pub(crate) fn registry_parts(&self) -> (&ErrorInfo, Option<u32>) {
        (&self.0.error, self.0.registry_code)
    }

    pub(crate) fn respond_with(self, content_type: &'static str, body: &Value) -> Response {
        let body = format!("{body}\n");
        let ProblemParts {
            status,
            mut headers,
            ..
        } = *self.0;
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        match status {
            StatusCode::UNAUTHORIZED => {
                headers.insert(
                    WWW_AUTHENTICATE,
                    HeaderValue::from_static("Basic realm=\"Quorate\""),
                );
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
            }
            _ => {}
        }
        (status, headers, body).into_response()
    }
}
