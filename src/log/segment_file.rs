//! The files that are named after an offset: what there is for each segment, and what happens to it when segments change.

use quorate_types::Offset;

use crate::dir::{Dir, Entry, remove_if_there, write_beside};
use crate::error::{LogError, at};
use crate::index::StoredIndex;

/// The ending of a segment's name while compaction writes it.
pub(crate) const NEW: &str = ".new";

/// A kind of file. To add one that is derived from each segment, list it in [`Self::DERIVED`] and write it in
/// [`write_derived`]. Whatever changes or removes segments then handles it. Left to write are its readers, and how a start
/// makes the file for segments that lack it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentFile {
    /// The segment itself: its batches.
    Log,
    /// The segment's sparse index, leader epochs and checksums (S21).
    Index,
    /// The producers at this offset (R11). It stays when the segments below it go, because only it knows those producers
    /// then. A truncation to a lower offset removes it.
    Snapshot,
}

impl SegmentFile {
    /// The files that a start can make again from the batches of their segment.
    pub(crate) const DERIVED: [Self; 1] = [Self::Index];

    pub(crate) fn name(self, offset: Offset) -> String {
        let ending = match self {
            Self::Log => "log",
            Self::Index => "index",
            Self::Snapshot => "snapshot",
        };
        format!("{:020}.{ending}", offset.get())
    }

    pub(crate) fn path(self, folder: &str, offset: Offset) -> String {
        format!("{folder}/{}", self.name(offset))
    }

    /// The kind and the offset of the file with this name.
    pub(crate) fn parse(name: &str) -> Option<(Self, Offset)> {
        let offset = Offset::new(name.split_once('.')?.0.parse().ok()?);
        let mut kinds = Self::DERIVED.into_iter().chain([Self::Log, Self::Snapshot]);
        Some((kinds.find(|kind| kind.name(offset) == name)?, offset))
    }

    /// The offset in the name of a file of this kind.
    pub(crate) fn offset_in(self, name: &str) -> Option<Offset> {
        let (kind, offset) = Self::parse(name)?;
        (kind == self).then_some(offset)
    }

    /// The offsets of all files of this kind in a folder, in ascending order.
    pub(crate) fn offsets(self, names: &[Entry]) -> impl DoubleEndedIterator<Item = Offset> {
        let offset = move |entry: &Entry| self.offset_in(&entry.name);
        names.iter().filter_map(offset)
    }
}

/// Writes what is derived from the segment at `base`, without a sync.
pub(crate) fn write_derived<D: Dir>(
    dir: &D,
    folder: &str,
    base: Offset,
    stored: &StoredIndex,
) -> Result<(), LogError> {
    let index = SegmentFile::Index.name(base);
    write_beside(dir, folder, &index, &stored.encode()).map_err(at(folder))
}

/// Removes what is derived from the segment at `base`.
pub(crate) fn remove_derived<D: Dir>(dir: &D, folder: &str, base: Offset) -> Result<(), LogError> {
    let mut derived = SegmentFile::DERIVED.into_iter();
    derived.try_for_each(|file| remove_if_there(dir, &file.path(folder, base)))
}

/// Removes the segment at `base`. What is derived from it goes first: it could later seem to belong to a new segment.
pub(crate) fn remove_segment<D: Dir>(dir: &D, folder: &str, base: Offset) -> Result<(), LogError> {
    remove_derived(dir, folder, base)?;
    let path = SegmentFile::Log.path(folder, base);
    dir.remove_file(&path).map_err(at(&path))
}

/// Removes segments by their base offsets, and what is left of segments that are gone.
pub(crate) fn remove_segments<D: Dir>(
    dir: &D,
    folder: &str,
    are_removed: impl Fn(Offset) -> bool,
) -> Result<(), LogError> {
    for entry in dir.list(folder).map_err(at(folder))? {
        if let Some((kind, base)) = SegmentFile::parse(&entry.name)
            && kind != SegmentFile::Snapshot
            && are_removed(base)
        {
            remove_derived(dir, folder, base)?;
            remove_if_there(dir, &kind.path(folder, base))?;
        }
    }
    Ok(())
}

/// Removes snapshots by their offsets.
pub(crate) fn remove_snapshots<D: Dir>(
    dir: &D,
    folder: &str,
    are_removed: impl Fn(Offset) -> bool,
) -> Result<(), LogError> {
    let names = dir.list(folder).map_err(at(folder))?;
    let snapshots = SegmentFile::Snapshot.offsets(&names);
    let mut removed = snapshots.filter(|offset| are_removed(*offset));
    removed.try_for_each(|offset| remove_if_there(dir, &SegmentFile::Snapshot.path(folder, offset)))
}
