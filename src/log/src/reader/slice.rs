//! The result of a read.

use bytes::Bytes;
use quorate_types::Offset;

/// The batches in a range of offsets. If an offset in the range has no record, its record was removed (S34).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSlice {
    /// The requested offset, or the base offset of the batch that contains it.
    pub from: Offset,
    /// The offset to read next. It equals the requested offset if there was nothing to read.
    pub to: Offset,
    /// Whole batches.
    pub bytes: Bytes,
}
