//! The error for text from a user that is not a valid value of its setting, flag or field.

use crate::{InvalidEndpoint, InvalidTopicName};

/// Why a value is invalid, as a phrase such as "must be at least 1s". The caller adds which setting or flag it is.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(String);

impl From<String> for InvalidValue {
    fn from(reason: String) -> Self {
        Self(reason)
    }
}

impl From<&str> for InvalidValue {
    fn from(reason: &str) -> Self {
        Self(reason.to_owned())
    }
}

impl From<InvalidEndpoint> for InvalidValue {
    fn from(error: InvalidEndpoint) -> Self {
        Self(error.to_string())
    }
}

impl From<InvalidTopicName> for InvalidValue {
    fn from(error: InvalidTopicName) -> Self {
        Self(error.to_string())
    }
}
