//! How far compaction may go in a log with transactions (TX-10).

use quorate_types::Offset;

/// An offset below which every transaction has a marker that is committed and on disk. In a busy log the last marker never
/// is, so the offset advances from sample to sample.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SettledEnd {
    pub(crate) end: Offset,
    /// The end of the markers at some moment, and where the first open transaction began then.
    pub(crate) sample: Option<(Offset, Offset)>,
}
