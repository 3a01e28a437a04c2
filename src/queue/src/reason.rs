//! The text with which a worker explains a release or a rejection (Q19).

use std::sync::Arc;

/// Why a worker has failed on a record. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureReason(Arc<str>);

impl FailureReason {
    /// The maximum length, in bytes.
    pub const MAX_BYTES: usize = 1_024;

    /// Cuts a text to [`Self::MAX_BYTES`], because a long stack trace must not make an outcome fail. `None` if it is empty.
    pub fn new(text: &str) -> Option<Self> {
        let text = &text[..text.floor_char_boundary(Self::MAX_BYTES)];
        (!text.is_empty()).then(|| Self(text.into()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}
