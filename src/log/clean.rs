//! How far the last pass of compaction has come, and the file that says so.

use quorate_types::{LeaderEpoch, Offset};

use crate::checkpoint::{frame, unframe};
use crate::dir::{Dir, read_file};
use crate::error::{LogError, at};

/// It is synced before a pass removes the first record.
pub(crate) const CLEAN_FILE: &str = "clean";

/// What a pass has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Compacted {
    /// Below this offset, no key has two records.
    pub clean_end: Offset,
    /// Records below this offset may have taken the place of older ones with the same key, here or in the log that this one
    /// was copied from. If this log ends below it, it may lack both.
    pub compared_end: Offset,
    /// Bytes that the log has lost.
    pub removed_bytes: u64,
    /// Tombstones that are left below the clean end.
    pub tombstones: u64,
    /// Tombstones below this offset were removed.
    pub horizon: Offset,
    /// No tombstone is missing from this offset on. A pass may not have removed all below it yet.
    pub tombstones_complete_from: Offset,
    /// The leader epoch at which this log last began without records, if there had been an unclean election before. 0 if not.
    pub copied_at: LeaderEpoch,
    /// This log began without records, and every log that it has copied from was clean up to here. It may end below (OPS-10).
    pub source_clean_end: Offset,
}

impl Compacted {
    /// Whether `other` names more missing records than this note.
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

    /// What the last pass has noted.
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
