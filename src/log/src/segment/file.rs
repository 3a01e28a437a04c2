//! The files that are named after an offset: segments, indexes and producer snapshots. Also the functions that write
//! and remove them.

use quorate_types::Offset;

use crate::error::{LogError, at};
use crate::fs::{Dir, Entry, TEMP, remove_if_exists, replace_file_unsynced};
use crate::segment::index::StoredIndex;

/// The length to which the offset in a file name is padded with zeros.
const OFFSET_DIGITS: usize = 20;

/// The suffix of a segment's file name while compaction or a repair is writing it.
pub(crate) const NEW: &str = ".new";

/// A kind of file. To add a kind that is derived from each segment, list it in [`Self::DERIVED`] and write it in
/// [`write_derived`]. The code that changes or removes segments then handles it automatically. You still have to write
/// the code that reads the file, and the code that creates it at startup for segments that lack it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentFile {
    /// The segment itself: its batches.
    Log,
    /// The segment's sparse index, leader epochs and checksums (S21).
    Index,
    /// The producer state at this offset (R11). It is kept when the segments below it are deleted, because it is then
    /// the only record of their producers. A truncation to a lower offset removes it.
    Snapshot,
}

impl SegmentFile {
    /// The files that recovery can rebuild from the batches of their segment.
    pub(crate) const DERIVED: [Self; 1] = [Self::Index];

    fn extension(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Index => "index",
            Self::Snapshot => "snapshot",
        }
    }

    pub(crate) fn name(self, offset: Offset) -> String {
        format!("{:0OFFSET_DIGITS$}.{}", offset.get(), self.extension())
    }

    pub(crate) fn path(self, folder: &str, offset: Offset) -> String {
        format!("{folder}/{}", self.name(offset))
    }

    /// The kind and the offset of the file with this name.
    pub(crate) fn parse(name: &str) -> Option<(Self, Offset)> {
        let (digits, extension) = name.split_once('.')?;
        // Parsing alone would accept a sign, and fewer digits.
        if digits.len() != OFFSET_DIGITS || digits.starts_with('+') {
            return None;
        }

        let mut kinds = Self::DERIVED.into_iter().chain([Self::Log, Self::Snapshot]);
        let kind = kinds.find(|kind| kind.extension() == extension)?;
        Some((kind, Offset::new(digits.parse().ok()?)))
    }

    /// The offset in the name of a file of this kind.
    pub(crate) fn offset_in(self, name: &str) -> Option<Offset> {
        let (kind, offset) = Self::parse(name)?;
        (kind == self).then_some(offset)
    }

    /// The offsets of all files of this kind in a directory listing, in ascending order.
    pub(crate) fn offsets(self, entries: &[Entry]) -> impl DoubleEndedIterator<Item = Offset> {
        let offset = move |entry: &Entry| self.offset_in(&entry.name);
        entries.iter().filter_map(offset)
    }
}

/// Writes the index of the segment at `base` without a sync, and returns its file.
pub(crate) fn write_derived<D: Dir>(
    dir: &D,
    folder: &str,
    base: Offset,
    stored_index: &StoredIndex,
) -> Result<D::File, LogError> {
    let index = SegmentFile::Index.name(base);
    replace_file_unsynced(dir, folder, &index, &stored_index.encode()).map_err(at(folder))
}

/// Removes the derived files of the segment at `base`.
pub(crate) fn remove_derived<D: Dir>(dir: &D, folder: &str, base: Offset) -> Result<(), LogError> {
    let mut derived = SegmentFile::DERIVED.into_iter();
    derived.try_for_each(|file| remove_if_exists(dir, &file.path(folder, base)))
}

/// Removes the segment at `base`. Its derived files are removed first, so that they cannot be mistaken for those of a
/// later segment.
pub(crate) fn remove_segment<D: Dir>(dir: &D, folder: &str, base: Offset) -> Result<(), LogError> {
    remove_derived(dir, folder, base)?;
    let path = SegmentFile::Log.path(folder, base);
    dir.remove_file(&path).map_err(at(&path))
}

/// Removes the segments whose base offsets match, including leftover derived files of segments that no longer exist.
pub(crate) fn remove_segments<D: Dir>(
    dir: &D,
    folder: &str,
    should_remove: impl Fn(Offset) -> bool,
) -> Result<(), LogError> {
    for entry in dir.list(folder).map_err(at(folder))? {
        if let Some((kind, base)) = SegmentFile::parse(&entry.name)
            && kind != SegmentFile::Snapshot
            && should_remove(base)
        {
            remove_derived(dir, folder, base)?;
            remove_if_exists(dir, &kind.path(folder, base))?;
        }
    }
    Ok(())
}

/// Removes the unfinished files among the `entries` of a log's directory. Also removes derived files without a segment,
/// which could be mistaken for those of a later one. Nothing may be writing to the directory.
pub(crate) fn remove_leftovers<D: Dir>(
    dir: &D,
    folder: &str,
    entries: &[Entry],
) -> Result<(), LogError> {
    let bases: Vec<Offset> = SegmentFile::Log.offsets(entries).collect();
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        let name = &entry.name;
        let is_orphan = SegmentFile::parse(name).is_some_and(|(kind, base)| {
            SegmentFile::DERIVED.contains(&kind) && bases.binary_search(&base).is_err()
        });
        if is_orphan || name.ends_with(NEW) || name.ends_with(TEMP) {
            remove_if_exists(dir, &format!("{folder}/{name}"))?;
        }
    }
    Ok(())
}

/// Removes the snapshots whose offsets match, and returns whether there were any.
pub(crate) fn remove_snapshots<D: Dir>(
    dir: &D,
    folder: &str,
    should_remove: impl Fn(Offset) -> bool,
) -> Result<bool, LogError> {
    let entries = dir.list(folder).map_err(at(folder))?;
    let snapshots = SegmentFile::Snapshot.offsets(&entries);
    let mut has_removed = false;
    for offset in snapshots.filter(|offset| should_remove(*offset)) {
        remove_if_exists(dir, &SegmentFile::Snapshot.path(folder, offset))?;
        has_removed = true;
    }
    Ok(has_removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_a_log_writes_are_parsed() {
        for kind in [SegmentFile::Log, SegmentFile::Index, SegmentFile::Snapshot] {
            let offset = Offset::new(42);
            assert!(SegmentFile::parse(&kind.name(offset)) == Some((kind, offset)));
        }

        for name in [
            "42.log",
            "+0000000000000000042.log",
            "0000000000000000004x.log",
            "000000000000000000042.log",
            "99999999999999999999.log",
            "00000000000000000042.log.tmp",
            "00000000000000000042",
        ] {
            assert!(SegmentFile::parse(name).is_none(), "{name}");
        }
    }
}
