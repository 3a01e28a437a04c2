//! Recognizes calls that failed before they were sent.

use std::error::Error;

use tonic::{ConnectError, Status};

/// Whether a call failed because the host name did not resolve or no connection could be established. No server has
/// received such a call, so it is safe to retry.
pub fn was_not_sent(status: &Status) -> bool {
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<ConnectError>() {
            return true;
        }
        cause = error.source();
    }
    false
}
