//! The compaction state of a log, and the file that stores it.

use quorate_types::{LeaderEpoch, Offset};

use crate::error::{LogError, at};
use crate::fs::{Dir, read_file};
use crate::partition::checkpoint::{frame, unframe};

/// The file with the compaction state. It is synced before a compaction pass removes its first record.
pub(crate) const CLEAN_FILE: &str = "clean";

/// How far a log has been compacted, and which records may be missing as a result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compacted {
    /// Below this offset, no key has two records.
    pub clean_end: Offset,
    /// Compaction has compared the keys of the records below this offset, in this log or in the one that it was copied
    /// from, and has removed the older records that they superseded. If this log ends below this offset, it may
    /// therefore lack both the old and the new record of a key. The offset also covers the transaction markers that
    /// compaction has applied to earlier records.
    pub compared_end: Offset,
    /// The number of bytes that the last compaction pass removed.
    pub removed_bytes: u64,
    /// The number of tombstones that remain below the clean end.
    pub tombstones: u64,
    /// The tombstone horizon of the last compaction pass: tombstones below this offset were removed.
    pub horizon: Offset,
    /// No tombstone is missing from this offset on. Some tombstones below it may not have been removed yet.
    pub tombstones_complete_from: Offset,
    /// The leader epoch in which this log last started out empty after an unclean election, or 0 if it never did.
    pub copied_at: LeaderEpoch,
    /// If this log was copied from other replicas after starting out empty, the offset up to which all of their logs
    /// were compacted. It may be above the end of this log, which is then still being copied (OPS-10).
    pub source_clean_end: Offset,
}

impl Compacted {
    /// Whether `other` says that compaction may have removed records or tombstones at higher offsets than `self` does.
    pub fn knows_less_than(&self, other: &Self) -> bool {
        self.compared_end < other.compared_end
            || self.tombstones_complete_from < other.tombstones_complete_from
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [
            self.clean_end.get(),
            self.compared_end.get(),
            self.tombstones,
            self.horizon.get(),
            self.tombstones_complete_from.get(),
            u64::from(self.copied_at.get()),
            self.source_clean_end.get(),
        ];
        frame(&numbers.map(u64::to_be_bytes).concat())
    }

    /// Reads the stored state. A missing or corrupt file yields the default.
    pub(crate) fn read<D: Dir>(dir: &D, folder: &str) -> Result<Self, LogError> {
        let path = format!("{folder}/{CLEAN_FILE}");
        let file = read_file(dir, &path).map_err(at(&path))?;
        let body = file.as_deref().and_then(unframe).unwrap_or_default();
        let words = body.as_chunks::<8>().0.iter();
        let numbers: Vec<u64> = words.map(|word| u64::from_be_bytes(*word)).collect();
        let [
            clean_end,
            compared_end,
            tombstones,
            horizon,
            tombstones_complete_from,
            copied_at,
            source_clean_end,
        ] = numbers[..]
        else {
            return Ok(Self::default());
        };
        Ok(Self {
            clean_end: Offset::new(clean_end),
            compared_end: Offset::new(compared_end),
            removed_bytes: 0,
            tombstones,
            horizon: Offset::new(horizon),
            tombstones_complete_from: Offset::new(tombstones_complete_from),
            copied_at: LeaderEpoch::new(copied_at as u32),
            source_clean_end: Offset::new(source_clean_end),
        })
    }
}
