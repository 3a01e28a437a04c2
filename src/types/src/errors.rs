//! The errors that several crates share.

pub(crate) mod error_code;
pub(crate) mod invalid_value;
pub(crate) mod request_error;
