//! Decides when a snapshot is taken, and which entries are purged after it (M13).
//!
//! A snapshot costs as much as the image is large, whatever has changed. The distance between two snapshots therefore
//! grows with their size, so that the disk traffic for each entry stays bounded.

/// One entry may cause this many bytes of snapshots. A lower value lets a start replay more entries.
const SNAPSHOT_BYTES_PER_ENTRY: u64 = 2 << 10;

/// The settings for snapshots. The limits apply as they are to a small image, and rise for a large one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// A snapshot is taken after this many entries.
    pub every_entries: u64,
    /// A snapshot is also taken after this many bytes of entries.
    pub every_bytes: u64,
    /// The number of entries that stay in the log although a snapshot covers them, so that a member that lags
    /// slightly does not need the snapshot.
    pub keep_entries: u64,
}

/// What has been applied since the newest snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogGrowth {
    pub(crate) entries: u64,
    pub(crate) bytes: u64,
}

impl SnapshotPolicy {
    /// Whether a snapshot is due, if the newest one has `snapshot_bytes`.
    pub(crate) fn is_due(&self, growth: LogGrowth, snapshot_bytes: u64) -> bool {
        let max_entries = self
            .every_entries
            .max(snapshot_bytes / SNAPSHOT_BYTES_PER_ENTRY);
        growth.entries >= max_entries || growth.bytes >= self.every_bytes.max(snapshot_bytes)
    }

    /// The last entry to purge after a snapshot at `index`, or `None` if all stay.
    ///
    /// Nothing from before the `previous` snapshot stays, and no more than about `every_bytes`. `interval` is the growth
    /// that made this snapshot due, from which the size of an entry is estimated.
    pub(crate) fn last_to_purge(
        &self,
        previous: Option<u64>,
        index: u64,
        snapshot_bytes: u64,
        interval: LogGrowth,
    ) -> Option<u64> {
        let entry_bytes = interval.bytes / interval.entries.max(1);
        let kept_entries = self
            .keep_entries
            .max(snapshot_bytes / SNAPSHOT_BYTES_PER_ENTRY)
            .min(self.every_bytes / entry_bytes.max(1));
        index.checked_sub(kept_entries).max(previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: SnapshotPolicy = SnapshotPolicy {
        every_entries: 10_000,
        every_bytes: 64 << 20,
        keep_entries: 1_000,
    };
    const SMALL: u64 = 100 << 10;
    /// About the size with a million offsets.
    const LARGE: u64 = 128 << 20;

    /// The number of entries of `entry_bytes` after which a snapshot is due.
    fn distance(entry_bytes: u64, snapshot_bytes: u64) -> Option<u64> {
        (1..100_000).find(|&entries| {
            let bytes = entries * entry_bytes;
            POLICY.is_due(LogGrowth { entries, bytes }, snapshot_bytes)
        })
    }

    #[test]
    fn large_snapshots_are_taken_less_often() {
        assert_eq!(distance(300, SMALL), Some(10_000));
        assert_eq!(distance(300, LARGE), Some(65_536));
        assert_eq!(distance(1 << 20, SMALL), Some(64));
        assert_eq!(distance(1 << 20, LARGE), Some(128));
    }

    /// The number of entries of `entry_bytes` that stay behind a snapshot at index 100,000.
    fn kept(previous: Option<u64>, entry_bytes: u64, snapshot_bytes: u64) -> u64 {
        let interval = LogGrowth {
            entries: 100,
            bytes: 100 * entry_bytes,
        };
        let last = POLICY.last_to_purge(previous, 100_000, snapshot_bytes, interval);
        100_000 - last.unwrap_or(0)
    }

    #[test]
    fn more_entries_stay_behind_a_snapshot_that_is_expensive_to_send() {
        assert_eq!(kept(None, 300, SMALL), 1_000);
        assert_eq!(kept(None, 300, LARGE), 65_536);
        assert_eq!(kept(None, 300, 2 * LARGE), 100_000);
    }

    #[test]
    fn entries_stay_only_since_the_previous_snapshot_and_only_up_to_64_mib() {
        assert_eq!(kept(Some(99_900), 300, SMALL), 100);
        assert_eq!(kept(None, 1 << 20, LARGE), 64);
    }
}
