//! Makes it crash-safe for compaction to merge small adjacent segments into one (S39).
//!
//! The new segment replaces the first old one with a rename, and the other old ones are removed afterward. If the
//! process dies in between, recovery removes them, because the file [`MERGED_FILE`] records the merge.

use quorate_types::Offset;

use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, Entry, OpenMode, read_file, remove_if_exists, replace_file};
use crate::partition::checkpoint::{frame, unframe};
use crate::segment::file::{NEW, SegmentFile, remove_segments};

/// The file that records a merge. It exists only while the segments are being replaced.
pub(crate) const MERGED_FILE: &str = "merged";

/// A new segment that replaces several old ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Merge {
    /// The base offset of the first old segment, which is also that of the new one.
    pub(crate) first: Offset,
    /// The end offset of the last old segment.
    pub(crate) end: Offset,
    /// The size of the new segment in bytes.
    pub(crate) size: u64,
}

impl Merge {
    /// Durably records the merge. Call it before the rename.
    pub(crate) fn write<D: Dir>(self, dir: &D, folder: &str) -> Result<(), LogError> {
        let numbers = [self.first.get(), self.end.get(), self.size];
        let body = numbers.map(u64::to_be_bytes).concat();
        replace_file(dir, folder, MERGED_FILE, &frame(&body)).map_err(at(folder))
    }

    /// Removes the segments that the new one has replaced, and then the record of the merge.
    pub(crate) fn complete<D: Dir>(self, dir: &D, folder: &str) -> Result<(), LogError> {
        remove_segments(dir, folder, |base| self.replaces(base))?;
        dir.sync_dir(folder).map_err(at(folder))?;
        Self::forget(dir, folder)
    }

    /// Durably removes the record of the merge.
    pub(crate) fn forget<D: Dir>(dir: &D, folder: &str) -> Result<(), LogError> {
        remove_if_exists(dir, &format!("{folder}/{MERGED_FILE}"))?;
        dir.sync_dir(folder).map_err(at(folder))
    }

    /// Whether the merge removes the segment that begins at `base`.
    pub(crate) fn replaces(self, base: Offset) -> bool {
        self.first < base && base < self.end
    }

    /// Completes a merge that an error or a crash interrupted, if there is one.
    pub(crate) fn finish_interrupted<D: Dir>(dir: &D, folder: &str) -> Result<(), LogError> {
        let path = format!("{folder}/{MERGED_FILE}");
        if read_file(dir, &path).map_err(at(&path))?.is_none() {
            return Ok(());
        }

        let entries = dir.list(folder).map_err(at(folder))?;
        match Self::find(dir, folder, &entries)? {
            Some(merge) => merge.complete(dir, folder),
            None => Self::forget(dir, folder),
        }
    }

    /// Finds a merge that was interrupted after its rename. `entries` is the listing of the directory.
    pub(crate) fn find<D: Dir>(
        dir: &D,
        folder: &str,
        entries: &[Entry],
    ) -> Result<Option<Self>, LogError> {
        let path = format!("{folder}/{MERGED_FILE}");
        let file = read_file(dir, &path).map_err(at(&path))?;
        let numbers = file.as_deref().and_then(unframe);
        let Some([from, to, length]) = numbers.map(|body| body.as_chunks::<8>().0) else {
            return Ok(None);
        };
        let [first, end] = [from, to].map(|offset| Offset::new(u64::from_be_bytes(*offset)));
        let size = u64::from_be_bytes(*length);

        let segment_name = SegmentFile::Log.name(first);
        let exists = |name: &str| entries.iter().any(|entry| entry.name == name);
        if exists(&format!("{segment_name}{NEW}")) || !exists(&segment_name) {
            return Ok(None);
        }

        // If the size differs, the log has been truncated since the merge.
        let path = format!("{folder}/{segment_name}");
        let file = dir.open(&path, OpenMode::Read).map_err(at(&path))?;
        let is_new = file.len().map_err(at(&path))? == size;
        Ok(is_new.then_some(Self { first, end, size }))
    }
}
