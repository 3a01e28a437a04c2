//! The in-memory state of the Raft log, which [`LogStore`](crate::store::log_store::LogStore) and the
//! writer thread share.

use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::time::Instant;

use crate::codec::entry_size;
use crate::ids::{Entry, RaftLogId, Vote};

/// The size of the cache of recent entries, which lets followers that keep up be served without reading from sled.
const CACHED_BYTES: usize = 8 << 20;

#[derive(Debug, Default)]
pub(crate) struct LogState {
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<RaftLogId>,
    pub(crate) purged: Option<RaftLogId>,
    pub(crate) last: Option<RaftLogId>,
    /// The newest entries by index. Includes all that sled does not have yet.
    pub(crate) cache: BTreeMap<u64, Entry>,
    pub(crate) cached_bytes: usize,
    /// When pending writes last made progress. `None` if no write is pending.
    pub(crate) writing_since: Option<Instant>,
}

impl LogState {
    /// Shrinks the cache to [`CACHED_BYTES`], evicting only entries up to `index`, which sled must already have.
    pub(crate) fn evict_written(&mut self, index: u64) {
        while self.cached_bytes > CACHED_BYTES
            && let Some(oldest) = self
                .cache
                .first_entry()
                .filter(|entry| *entry.key() <= index)
        {
            self.cached_bytes -= entry_size(&oldest.remove());
        }
    }

    pub(crate) fn remove_cached(&mut self, range: impl RangeBounds<u64>) {
        let indexes: Vec<u64> = self.cache.range(range).map(|(index, _)| *index).collect();
        for index in indexes {
            if let Some(entry) = self.cache.remove(&index) {
                self.cached_bytes -= entry_size(&entry);
            }
        }
    }
}
