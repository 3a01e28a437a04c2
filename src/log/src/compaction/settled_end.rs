//! Tracks how far compaction may proceed in a log with transactions (TX-10).

use quorate_types::Offset;

/// The *settled end* of a log: an offset below which every transaction has a marker that is committed and flushed.
///
/// In a busy log, there is always a recent marker that is not committed yet, so the log cannot wait for all markers.
/// It takes a sample of its state instead, waits until the markers in that sample are committed, and then advances
/// `end`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SettledEnd {
    pub(crate) end: Offset,
    /// The offset after the last marker and the start of the first open transaction, both at the time of the sample.
    pub(crate) sample: Option<(Offset, Offset)>,
}
