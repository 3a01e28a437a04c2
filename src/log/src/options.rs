//! The settings that control when a log rolls its segments, and how much it keeps in memory.

/// Settings of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// The maximum size of a segment in bytes (`segment.bytes`).
    pub segment_bytes: u64,
    /// The maximum age of a segment in milliseconds (`segment.ms`).
    pub segment_ms: u64,
    /// The maximum age of a segment in milliseconds once it has [`Self::EARLY_BYTES`].
    pub early_ms: u64,
    /// The number of bytes between two entries of the sparse index. Each entry takes 24 bytes of memory.
    pub index_interval_bytes: u32,
    /// The index and producer state are saved after this many bytes. This roughly bounds how much flushed data recovery
    /// reads after a crash (S21).
    pub save_bytes: u64,
    /// How many bytes of the newest batches to keep in memory for readers, as far as
    /// [`TailBudget`](crate::TailBudget) allows. At most 4,000 batches are kept.
    pub tail_cache_bytes: usize,
}

impl LogOptions {
    /// The minimum size at which a segment is rolled early. Retention deletes only closed segments, so a topic with a
    /// short retention rolls early, but that is not worthwhile for smaller segments.
    pub const EARLY_BYTES: u64 = 1 << 20;
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 1 << 30,
            segment_ms: 7 * 24 * 3_600_000,
            early_ms: u64::MAX,
            index_interval_bytes: 1 << 20,
            save_bytes: 64 << 20,
            tail_cache_bytes: 4 << 20,
        }
    }
}
