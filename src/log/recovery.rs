//! Recovers the segments of a log that is being opened: trusts what the stored indexes say of the records below the
//! recovery point, checks the batches above it, truncates the log at the first invalid one, and keeps what may have been acknowledged (R9,
//! R13).

use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use quorate_record::{BatchError, BatchHeader, LeaderEpochCache, ProducerStates};
use quorate_types::{LeaderEpoch, Offset};
use tracing::warn;

use crate::checkpoint::{POSITIONS_LEN, Positions};
use crate::damage::{DamageMark, damage_mark, mark_damaged};
use crate::dir::{Dir, DirFile, OpenMode, read_blocks, read_file, remove_if_there, replace_file};
use crate::error::{LogError, at};
use crate::gaps::GAPS_FILE;
use crate::index::{Index, StoredIndex};
use crate::merge::Merge;
use crate::options::LogOptions;
use crate::partition_log::{POSITIONS_FILE, open_positions};
use crate::reader::{base_of_batch_at, find_batch};
use crate::segment::{LogStart, Segment};
use crate::segment_file::{NEW, SegmentFile, remove_derived, remove_segment, remove_snapshots};
use crate::set_aside::{copy_aside, rename_aside, warn_if_not_kept};
use crate::truncate::load_producers;
use crate::walk::{SegmentWalk, read_batch};

/// What the files beside the segments say about the log. A field is `None` if its file is missing or
/// unreadable.
pub(crate) struct StoredState {
    pub(crate) positions: Option<Positions>,
    /// The size of the positions file, in bytes.
    pub(crate) positions_len: usize,
    pub(crate) damage: Option<DamageMark>,
}

impl StoredState {
    pub(crate) fn read<D: Dir>(dir: &D, path: &str) -> Result<Self, LogError> {
        let read = |name: &str| {
            let file = format!("{path}/{name}");
            read_file(dir, &file).map_err(at(&file))
        };
        let positions = read(POSITIONS_FILE)?;
        Ok(Self {
            positions: positions.as_deref().and_then(Positions::last_of),
            positions_len: positions.map_or(0, |file| file.len()),
            damage: damage_mark(dir, path)?,
        })
    }

    /// The offset from which every batch must be checked.
    pub(crate) fn recover_from(&self) -> Offset {
        match self.damage {
            Some(_) => Offset::ZERO,
            None => self.positions.unwrap_or_default().recovery_point,
        }
    }
}

/// What the stored index says of a segment.
struct KnownPart {
    /// What need not be read.
    trusted: StoredIndex,
    /// The checksums of the batches after that, by position ([`StoredIndex::checksums`]).
    checksums: Vec<(u64, u32)>,
    /// The index contradicts the segment or the next one, so something is missing.
    is_wrong: bool,
    /// The index covers all of the segment.
    is_whole: bool,
}

/// The content of a segment.
struct SegmentScan {
    index: Index,
    size: u64,
    end: Offset,
    /// Bytes that were read.
    read: u64,
    /// The position of the first batch that may not be on disk yet.
    unsynced_from: Option<u64>,
    /// Why the scan stopped before the end of the file, and whether the rest looks like one batch
    /// that was never written completely.
    cut: Option<(BatchError, bool)>,
    /// The checksums that the batches ahead must have.
    checksums: Peekable<IntoIter<(u64, u32)>>,
    /// The end and the size where the checksum was last right.
    checked: (Offset, u64),
    has_gaps: bool,
}

impl SegmentScan {
    fn is_followed_by(&self, header: &BatchHeader, epoch: LeaderEpoch) -> bool {
        header.follows(self.end, self.has_gaps)
            && (self.has_gaps || header.is_dense())
            && header.leader_epoch >= epoch
    }

    fn add(&mut self, header: &BatchHeader, epochs: &mut LeaderEpochCache, interval: u32) {
        let end = header.end_offset();
        epochs.note_records(header.leader_epoch, header.base_offset, end);
        self.index.note(header, self.size, interval);
        self.size += header.size as u64;
        self.end = end;
        while let Some((position, heads)) = self.checksums.next_if(|next| next.0 <= self.size) {
            if (position, heads) != (self.size, self.index.heads()) {
                self.cut_unchecked(epochs);
                return;
            }
            self.checked = (self.end, self.size);
        }
    }

    /// Ends the segment where its batches last agreed with the stored index.
    fn cut_unchecked(&mut self, epochs: &mut LeaderEpochCache) {
        let (end, size) = self.checked;
        let last = self.index.truncate_to(size);
        let cut_at = last.filter(|(_, position)| *position < size);
        (self.end, self.size) = cut_at.unwrap_or((end, size));
        self.unsynced_from = self.unsynced_from.filter(|from| *from < self.size);
        epochs.truncate_to(self.end);
        let why = BatchError::Records("an offset or an epoch differs from the index");
        self.cut = Some((why, false));
    }
}

/// What recovery derives from the batches.
pub(crate) struct Derived {
    pub(crate) producers: ProducerStates,
    pub(crate) start: LogStart,
}

/// The segments recovered so far, and the state derived from them.
pub(crate) struct Recovery<'a, D: Dir> {
    pub(crate) dir: &'a Arc<D>,
    pub(crate) path: &'a str,
    options: LogOptions,
    pub(crate) same_boot: bool,
    recovery_point: Offset,
    /// The log must reach at least this offset.
    expected: Offset,
    /// The stored positions, with the log start.
    positions: Option<Positions>,
    /// The size of their file in bytes.
    positions_len: usize,
    pub(crate) epochs: LeaderEpochCache,
    pub(crate) segments: Vec<Arc<Segment<D>>>,
    /// Closed segments without a complete index, with their ends.
    pub(crate) unsaved: Vec<(Arc<Segment<D>>, Offset)>,
    /// Bytes of the last segment that its stored index does not cover.
    pub(crate) unsaved_bytes: u64,
    /// Whether files or names may be in the page cache only.
    pub(crate) unsynced: bool,
    /// Files that were written again.
    pub(crate) rewritten: Vec<Arc<D::File>>,
    pub(crate) has_gaps: bool,
    /// The leader epoch of the last batch. Later batches must not have an older one.
    epoch: LeaderEpoch,
    pub(crate) truncated_bytes: u64,
    /// The first fault that a killed process cannot have left.
    corrupt: Option<String>,
}

impl<'a, D: Dir> Recovery<'a, D> {
    pub(crate) fn new(
        dir: &'a Arc<D>,
        path: &'a str,
        options: LogOptions,
        same_boot: bool,
        stored: &StoredState,
    ) -> Self {
        let positions = stored.positions.unwrap_or_default();
        Self {
            dir,
            path,
            options,
            same_boot,
            recovery_point: positions.recovery_point,
            expected: positions.high_watermark.max(positions.recovery_point),
            positions: stored.positions,
            positions_len: stored.positions_len,
            epochs: LeaderEpochCache::default(),
            segments: Vec::new(),
            unsaved: Vec::new(),
            unsaved_bytes: 0,
            unsynced: false,
            rewritten: Vec::new(),
            has_gaps: false,
            epoch: LeaderEpoch::ZERO,
            truncated_bytes: 0,
            corrupt: None,
        }
    }

    /// Loads all segments and the state derived from them. Checks every batch from `recover_from` on.
    /// Returns the log end and what was derived from the batches.
    pub(crate) fn run(&mut self, recover_from: Offset) -> Result<(Offset, Derived), LogError> {
        let mut log_end = self.load_segments(recover_from)?;
        let derived = match self.derive(log_end) {
            Err(error @ LogError::Corrupt { .. }) => {
                // The scan skipped a closed segment that turned out to be corrupt. Now check all of
                // them.
                warn!(%error, "a closed segment is corrupt: checking all segments");
                self.segments.clear();
                self.unsaved.clear();
                self.epochs = LeaderEpochCache::default();
                log_end = self.load_segments(Offset::ZERO)?;
                self.derive(log_end)?
            }
            derived => derived?,
        };
        Ok((log_end, derived))
    }

    fn known_start(&self) -> Option<Offset> {
        self.positions.map(|positions| positions.log_start)
    }

    /// Makes the positions durable although a sync of them may have failed: another one would write only what is new (R13).
    fn write_anew(&self, positions: Positions) -> Result<(), LogError> {
        let bytes = positions.encode();
        if !self.positions_len.is_multiple_of(POSITIONS_LEN) {
            let replaced = replace_file(&**self.dir, self.path, POSITIONS_FILE, &bytes);
            return replaced.map_err(at(self.path));
        }
        let file = open_positions(&**self.dir, self.path)?;
        let written = file.append(&[&bytes]).and_then(|()| file.sync_data());
        written.map_err(at(self.path))
    }

    fn derive(&self, log_end: Offset) -> Result<Derived, LogError> {
        let (dir, segments, has_gaps) = (&**self.dir, &self.segments, self.has_gaps);
        let first = segments.first().map(|segment| segment.base);
        let offset = self.known_start().or(first).unwrap_or_default();
        let batch = base_of_batch_at(segments, offset, has_gaps)?;
        Ok(Derived {
            producers: load_producers(dir, self.path, segments, log_end, has_gaps)?,
            start: LogStart { offset, batch },
        })
    }

    /// Decides whether the replica is damaged (R9). A mark of an earlier start stays in force.
    pub(crate) fn damage(&self, log_end: Offset, mark: Option<DamageMark>) -> Option<DamageMark> {
        let expected = self.expected;
        let found = if log_end < expected {
            Some(format!(
                "the log ends at {log_end}, but records up to {expected} had been flushed or committed"
            ))
        } else {
            self.corrupt.clone().filter(|_| self.same_boot)
        };
        let unmarked_end = Some(expected).filter(|end| *end > log_end);
        let marked_end = mark.as_ref().and_then(|noted| noted.previous_end);
        let why = mark.map(|noted| noted.why).or(found)?;
        let previous_end = unmarked_end.max(marked_end);
        Some(DamageMark { why, previous_end })
    }

    /// Loads all segments in order, checks those from `recover_from` on, and truncates the log at
    /// the first fault. Returns the log end. Afterwards there is at least one segment.
    fn load_segments(&mut self, recover_from: Offset) -> Result<Offset, LogError> {
        let log_start = self.known_start().unwrap_or_default();
        Merge::finish(&**self.dir, self.path)?;
        let names = self.dir.list(self.path).map_err(at(self.path))?;
        let mut bases: Vec<Offset> = SegmentFile::Log.offsets(&names).collect();
        self.has_gaps = names.iter().any(|entry| entry.name == GAPS_FILE);
        // A pass of compaction has not completed these segments.
        for new in names.iter().filter(|entry| entry.name.ends_with(NEW)) {
            remove_if_there(&**self.dir, &format!("{}/{}", self.path, new.name))?;
        }
        if let Some(positions) = self.positions {
            // The last process may not have synced the start, or that sync may have failed.
            let first = bases.first();
            if self.same_boot && first.is_some_and(|base| *base < positions.log_start) {
                self.write_anew(positions)?;
            }
            // Segments entirely below the log start were removed, but a power loss may have undone
            // that.
            let reached = bases.partition_point(|base| *base <= positions.log_start);
            let stale = reached.saturating_sub(1);
            for base in bases.drain(..stale) {
                remove_segment(&**self.dir, self.path, base)?;
            }
        }
        // Missing segments at the start are a gap like any other.
        let in_place = |base: &Offset| self.known_start().is_none_or(|start| *base <= start);
        let lowest = bases.first().copied().filter(in_place);
        let first = lowest.unwrap_or(log_start);
        let mut end = first;
        self.epoch = LeaderEpoch::ZERO;
        let mut left = &bases[..];
        if left.first().is_some_and(|base| *base != end) {
            self.drop_segments(left, end, false)?;
            left = &[];
        }
        while let Some((base, later)) = left.split_first() {
            let goes_on;
            (end, goes_on) = self.load_segment(*base, later, recover_from)?;
            left = if goes_on { later } else { &[] };
        }
        if end < log_start {
            // The remaining segments do not belong to the log. Either it was about to restart with
            // an empty log behind them (R15), or the records above them were never written.
            self.remove_all()?;
            end = log_start;
        }
        if self.segments.is_empty() {
            let base = first.max(end.min(log_start));
            let segment = Segment::open(&**self.dir, self.path, base)?;
            self.segments.push(Arc::new(segment));
            self.unsynced = true;
        }
        Ok(end)
    }

    /// Loads one segment. Reads only what [`Self::known_part`] does not cover. Returns the segment's end, and whether the
    /// `later` segments continue the log there. If not, they are gone.
    fn load_segment(
        &mut self,
        base: Offset,
        later: &[Offset],
        recover_from: Offset,
    ) -> Result<(Offset, bool), LogError> {
        let segment = Segment::open(&**self.dir, self.path, base)?;
        let path = &segment.path;
        let length = segment.file.len().map_err(at(path))?;
        segment.set_size(length);
        let next_base = later.first().copied();
        let known = self.known_part(base, next_base, length, recover_from)?;
        let (is_wrong, is_whole) = (known.is_wrong, known.is_whole);
        let mut scan = self.scan(&segment, known)?;
        let is_cut = scan.cut.is_some();
        self.unsynced |= is_cut || is_wrong || scan.unsynced_from.is_some();
        if let Some(next) = next_base
            && self.has_gaps
            && !is_cut
            && !is_wrong
            && (is_whole || self.same_boot || next <= self.recovery_point)
        {
            // No batch is missing at the end: the index would say so, or the file was synced.
            scan.end = scan.end.max(next);
        }
        if let Some((why, false)) = &scan.cut {
            self.note_corrupt(format!("{path}, position {}: {why}", scan.size));
        }
        let goes_on = !is_cut && next_base.is_none_or(|next| next == scan.end);
        if !goes_on {
            // Before this segment and its index change: afterwards a log with gaps would seem to have another one here.
            self.drop_segments(later, scan.end, is_cut)?;
        }
        if let Some((why, incomplete)) = scan.cut {
            warn!(
                file = path, position = scan.size, %why,
                "log truncated: invalid batch"
            );
            self.truncated_bytes += length - scan.size;
            if !incomplete && self.may_be_acknowledged(scan.end) {
                let kept = copy_aside(&**self.dir, path, scan.size, length);
                warn_if_not_kept(kept, path);
            }
            segment.file.truncate(scan.size).map_err(at(path))?;
        }
        if is_cut || is_wrong {
            // Once other batches are in their place, the index may seem to agree with them. But only the index shows a
            // changed offset, so it stays until the segment is cut.
            remove_derived(&**self.dir, self.path, base)?;
        }
        if let (true, Some(from)) = (self.same_boot, scan.unsynced_from) {
            self.rewrite_unsynced(path, from, scan.size)?;
        }
        segment.set_size(scan.size);
        *segment.index.write() = scan.index;
        let loaded = Arc::new(segment);
        self.unsaved_bytes = scan.read;
        if next_base.is_some() && scan.read > 0 {
            self.unsaved.push((Arc::clone(&loaded), scan.end));
        }
        self.segments.push(loaded);
        Ok((scan.end, goes_on))
    }

    /// Removes segments that do not continue the log at `end`, because they follow a gap or a segment that `is_cut`. Marks
    /// the damage first. The last segment goes first: if the process ends meanwhile, the next opening meets the same fault.
    fn drop_segments(
        &mut self,
        bases: &[Offset],
        end: Offset,
        is_cut: bool,
    ) -> Result<(), LogError> {
        for base in bases {
            let path = SegmentFile::Log.path(self.path, *base);
            let file = self.dir.open(&path, OpenMode::Read).map_err(at(&path))?;
            let size = file.len().map_err(at(&path))?;
            if size > 0 || !is_cut {
                self.note_corrupt(format!("{path} does not continue the log at offset {end}"));
            }
            self.truncated_bytes += size;
        }
        self.mark_if_corrupt()?;
        if bases.is_empty() {
            return Ok(());
        }
        self.unsynced = true;
        for base in bases.iter().rev() {
            // An index without its segment could later seem to belong to a new one.
            remove_derived(&**self.dir, self.path, *base)?;
            let path = SegmentFile::Log.path(self.path, *base);
            if self.may_be_acknowledged(end) {
                warn_if_not_kept(rename_aside(&**self.dir, &path), &path);
            }
            remove_if_there(&**self.dir, &path)?;
        }
        self.dir.sync_dir(self.path).map_err(at(self.path))
    }

    /// Removes the loaded segments, with the epochs and producers that were derived from them.
    fn remove_all(&mut self) -> Result<(), LogError> {
        for segment in std::mem::take(&mut self.segments) {
            remove_segment(&**self.dir, self.path, segment.base)?;
        }
        self.unsaved.clear();
        self.epochs = LeaderEpochCache::default();
        remove_snapshots(&**self.dir, self.path, |_| true)
    }

    /// Writes data again that may exist only in the page cache. If a sync failed in the last run, the kernel considers
    /// those pages written, and no later sync would write them (R13). The log is synced later.
    fn rewrite_unsynced(&mut self, path: &str, from: u64, to: u64) -> Result<(), LogError> {
        let file = self.dir.open(path, OpenMode::Overwrite).map_err(at(path))?;
        read_blocks(&file, path, from..to, |block, position| {
            file.write_at(block, position).map_err(at(path))
        })?;
        self.rewritten.push(Arc::new(file));
        Ok(())
    }

    /// Marks the damage before a cut, because afterwards nothing would show it.
    fn mark_if_corrupt(&self) -> Result<(), LogError> {
        match &self.corrupt {
            Some(why) if self.same_boot => {
                mark_damaged(&**self.dir, self.path, why, Some(self.expected))
            }
            _ => Ok(()),
        }
    }

    /// Whether the data cut at `end` may have been acknowledged: it had been flushed or committed,
    /// or it was still in the page cache of this boot.
    fn may_be_acknowledged(&self, end: Offset) -> bool {
        self.same_boot || end < self.expected
    }

    fn note_corrupt(&mut self, what: String) {
        self.corrupt.get_or_insert(what);
    }

    /// The content of a segment that need not be read: everything below the recovery point, if the stored index agrees
    /// with the file's length and with the next segment (S20).
    fn known_part(
        &self,
        base: Offset,
        next_base: Option<Offset>,
        length: u64,
        recover_from: Offset,
    ) -> Result<KnownPart, LogError> {
        let path = SegmentFile::Index.path(self.path, base);
        let file = read_file(&**self.dir, &path).map_err(at(&path))?;
        let decoded = file.as_deref().and_then(StoredIndex::decode);
        let agrees = |stored: &StoredIndex| {
            let is_whole = stored.size == length;
            let ends_there =
                next_base.is_none_or(|next| stored.end <= next && (stored.end == next) == is_whole);
            let mut epochs = stored.epochs.iter();
            stored.size <= length && ends_there && epochs.all(|(epoch, _)| *epoch >= self.epoch)
        };
        let is_wrong = decoded.as_ref().is_some_and(|index| !agrees(index));
        let valid = decoded.filter(|_| !is_wrong);
        let is_whole = valid.as_ref().is_some_and(|index| index.size == length);
        let stored = valid.unwrap_or_else(|| StoredIndex::empty(base));
        let mut checksums = if stored.end <= recover_from {
            Vec::new()
        } else {
            stored.checksums()
        };
        let trusted = stored.up_to(recover_from, base);
        checksums.retain(|(position, _)| *position > trusted.size);
        Ok(KnownPart {
            trusted,
            checksums,
            is_wrong,
            is_whole,
        })
    }

    /// Checks every batch of a segment after the trusted part: valid CRCs, offsets that follow each other, leader epochs
    /// that never fall, and the checksums in the index. Of deleted batches it reads only the headers, and if there is a
    /// trusted part, also of those below the recovery point.
    fn scan(&mut self, segment: &Segment<D>, known: KnownPart) -> Result<SegmentScan, LogError> {
        let trusted = known.trusted;
        let (file, path, length) = (&*segment.file, &segment.path, segment.size());
        let interval = self.options.index_interval_bytes;
        let mut epoch = self.epoch;
        for (number, (next, first)) in trusted.epochs.iter().enumerate() {
            let end = trusted.epochs.get(number + 1).map(|(_, first)| *first);
            self.epochs
                .note_records(*next, *first, end.unwrap_or(trusted.end));
            epoch = *next;
        }
        let mut found = SegmentScan {
            index: trusted.index,
            size: trusted.size,
            end: trusted.end,
            read: length - trusted.size,
            unsynced_from: None,
            cut: None,
            checksums: known.checksums.into_iter().peekable(),
            checked: (trusted.end, trusted.size),
            has_gaps: self.has_gaps,
        };
        // Nobody reads the records of deleted batches, so damage in them must not cost the ones that follow.
        let headers_until = if found.size > 0 {
            self.recovery_point
        } else {
            self.known_start().unwrap_or_default()
        };
        // The loop below judges the first header that is wrong.
        let _wrong = find_batch(segment, found.size, length, self.has_gaps, |header| {
            let needs_header = header.end_offset() <= headers_until;
            let goes_on = needs_header && found.is_followed_by(header, epoch);
            if goes_on {
                epoch = header.leader_epoch;
                found.add(header, &mut self.epochs, interval);
            }
            !goes_on || found.cut.is_some()
        });
        while found.size < length && found.cut.is_none() {
            match read_batch(file, path, found.size, length)? {
                Ok(batch) => {
                    let header = batch.header();
                    if !found.is_followed_by(header, epoch) || !batch.is_stamped() {
                        let why = BatchError::Records("wrong offset or epoch");
                        found.cut = Some((why, false));
                        break;
                    }
                    epoch = header.leader_epoch;
                    if header.end_offset() > self.recovery_point {
                        found.unsynced_from.get_or_insert(found.size);
                    }
                    found.add(header, &mut self.epochs, interval);
                }
                Err(why) => {
                    // A corrupt length can look like an incomplete last batch. But then intact
                    // batches follow it.
                    let incomplete = matches!(why, BatchError::Truncated { .. })
                        && !SegmentWalk::open(&**self.dir, self.path, segment.base)?
                            .has_batch_after(found.size, found.end, epoch)?;
                    found.cut = Some((why, incomplete));
                    break;
                }
            }
        }
        self.epoch = epoch;
        Ok(found)
    }
}
