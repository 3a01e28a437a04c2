//! The limits of a journal.

use crate::fs::open_files::open_file_limit;
use crate::sync::PARALLEL_SYNCS;

/// The limits of a journal. The simulator makes them small, so that every run reaches them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalOptions {
    /// The maximum size of the file `journal`, in bytes. With 0, every flush is synced directly.
    pub capacity_bytes: u64,
    /// Frames start at multiples of this, so that writing one cannot tear another. A power of two from 64 bytes to
    /// 1 MiB.
    pub block_bytes: u32,
    /// A file with more unflushed bytes than this is synced directly, so that large batches are written only once.
    pub max_file_bytes: usize,
    /// The maximum size of the copies of unflushed bytes of all files together.
    pub max_copied_bytes: usize,
    /// The maximum number of live files, each of which keeps a file descriptor open.
    pub max_live_files: usize,
    /// How many files a replay or a release syncs at once.
    pub sync_threads: usize,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            capacity_bytes: 64 << 20,
            block_bytes: 4 << 10,
            max_file_bytes: 128 << 10,
            max_copied_bytes: 8 << 20,
            max_live_files: open_file_limit() / 5,
            sync_threads: PARALLEL_SYNCS,
        }
    }
}
