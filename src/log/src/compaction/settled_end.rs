//! Tracks how far compaction may proceed in a log with transactions (TX-10).

use quorate_types::Offset;

/// An offset below which every transaction has a marker that is committed and flushed.
///
/// In a busy log, the newest marker is never committed yet. The log therefore takes a sample of its state, waits until
/// the markers in that sample are committed, and then advances the offset.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SettledEnd {
    pub(crate) end: Offset,
    /// The offset after the last marker and the start of the first open transaction, both at the time of the sample.
    pub(crate) sample: Option<(Offset, Offset)>,
}
