//! The errors of the schema registry (SR-12).

use quorate_metadata::SchemaRefusal;
use quorate_schema::Conflict;
use quorate_types::{CompatibilityLevel, ErrorCode, RequestError};

/// Why a request to the schema registry has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The registry's contents do not allow it.
    #[error(transparent)]
    Refused(#[from] SchemaRefusal),
    /// The schema cannot be parsed, or not be compared within the limits of SR-10.
    #[error("invalid schema: {0}")]
    Invalid(String),
    /// The schema violates its subject's compatibility level.
    #[error("the schema is not compatible at level {level}: {conflict}")]
    Incompatible {
        /// The subject's effective level.
        level: CompatibilityLevel,
        /// The earlier version, and the reasons.
        conflict: Conflict,
    },
    /// The caller lacks a permission, the quorum does not respond, or the node is overloaded.
    #[error("{}", .0.message)]
    Request(RequestError),
}

impl From<RequestError> for RegistryError {
    fn from(error: RequestError) -> Self {
        Self::Request(error)
    }
}

impl RegistryError {
    /// An error that clients retry.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        RequestError::new(ErrorCode::RequestTimedOut, message).into()
    }
}
