//! Errors in the form that Confluent's clients expect: `{"error_code", "message"}` (SR-12).

use axum::response::Response;
use http::StatusCode;
use quorate_gateway::RegistryError;
use quorate_types::ErrorCode;
use serde_json::json;

use crate::problem::Problem;

pub(super) const CONTENT_TYPE: &str = "application/vnd.schemaregistry.v1+json";

const DENIED: u32 = 40301;
pub(super) const UNKNOWN_SCHEMA: u32 = 40403;
/// Recent versions of Confluent's registry send 40901, which franz-go does not recognize.
const INCOMPATIBLE: u32 = 409;
pub(super) const INVALID_SCHEMA: u32 = 42201;
pub(super) const INVALID_VERSION: u32 = 42202;
pub(super) const INVALID_LEVEL: u32 = 42203;
pub(super) const INVALID_MODE: u32 = 42204;
pub(super) const NOT_PERMITTED: u32 = 42205;
pub(super) const INVALID_SUBJECT: u32 = 42208;
pub(super) const TOO_LARGE: u32 = 42209;
pub(super) const UNSUPPORTED_RULES: u32 = 42210;
const OVERLOADED: u32 = 42901;
const UNAVAILABLE: u32 = 50002;

/// A problem with one of the registry's codes, whose first three digits are the HTTP status.
pub(super) fn problem(code: u32, message: impl ToString) -> Problem {
    Problem::invalid(message).with_registry_code(code)
}

/// The code for a problem that the registry shares with the rest of the HTTP API.
fn code_for(status: StatusCode, code: ErrorCode) -> u32 {
    match status {
        StatusCode::FORBIDDEN => DENIED,
        StatusCode::PAYLOAD_TOO_LARGE => TOO_LARGE,
        StatusCode::TOO_MANY_REQUESTS => OVERLOADED,
        _ if status.is_server_error() && code.is_retriable() => UNAVAILABLE,
        _ => status.as_u16().into(),
    }
}

pub(crate) fn error_response(problem: Problem) -> Response {
    let (error, code) = problem.registry_parts();
    let code = code.unwrap_or_else(|| code_for(problem.status(), error.code));
    let body = json!({ "error_code": code, "message": error.message });

    let status = if code < 1_000 { code } else { code / 100 };
    let status = StatusCode::from_u16(status as u16).expect("a code starts with its status");
    problem
        .with_status(status)
        .respond_with(CONTENT_TYPE, &body)
}

impl From<RegistryError> for Problem {
    fn from(error: RegistryError) -> Self {
        let code = match error {
            RegistryError::Refused(ref refusal) => refusal.code(),
            RegistryError::Invalid(_) => INVALID_SCHEMA,
            RegistryError::Incompatible { .. } => INCOMPATIBLE,
            RegistryError::Request(error) => return error.into(),
        };
        problem(code, error)
    }
}
