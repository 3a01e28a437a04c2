//! Recovers the segments of a log that is being opened (R9, R13).
//!
//! Recovery trusts the stored indexes below the recovery point, and checks every batch above it. It truncates the log
//! at the first invalid batch, and keeps any removed data that may have been acknowledged in `*.set-aside` files.
//!
//! A replica is *damaged* if it may have lost records that it had acknowledged. The *damage mark* is a file that
//! records this until the cluster knows about it. A *gap* is a range of offsets that compaction has removed.

pub(crate) mod damage;
pub(crate) mod open;
pub(crate) mod repair;
pub(crate) mod scrub;
pub(crate) mod set_aside;
#[cfg(test)]
mod tests;

use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use quorate_record::{BatchError, BatchHeader, LeaderEpochCache, ProducerStates};
use quorate_types::{LeaderEpoch, Offset};
use tracing::warn;

use crate::compaction::merge::Merge;
use crate::error::{LogError, at};
use crate::fs::{
    Dir, DirFile, OpenMode, SECTOR, read_blocks, read_file, remove_if_exists, replace_file,
};
use crate::options::LogOptions;
use crate::partition::checkpoint::{CHECKPOINT_FILE, Positions};
use crate::partition::gaps::GAPS_FILE;
use crate::partition::log::open_checkpoint_file;
use crate::reader::{base_of_batch_at, find_batch};
use crate::recovery::damage::{DamageMark, damage_mark, mark_damaged};
use crate::recovery::set_aside::{copy_aside, rename_aside, warn_if_not_kept};
use crate::segment::file::{
    SegmentFile, remove_derived, remove_leftovers, remove_segment, remove_snapshots,
};
use crate::segment::index::{Index, StoredIndex};
use crate::segment::snapshot::{keep_producers, load_producers, read_snapshot};
use crate::segment::walk::{SegmentWalk, read_batch};
use crate::segment::{LogStart, Segment};

/// The content of the checkpoint file and the damage mark. A field is `None` if its file is missing or unreadable.
pub(crate) struct StoredState {
    pub(crate) positions: Option<Positions>,
    /// Whether any record of the checkpoint file is incomplete or invalid.
    pub(crate) has_torn_positions: bool,
    pub(crate) damage: Option<DamageMark>,
}

impl StoredState {
    pub(crate) fn read<D: Dir>(dir: &D, path: &str) -> Result<Self, LogError> {
        let read = |name: &str| {
            let file = format!("{path}/{name}");
            read_file(dir, &file).map_err(at(&file))
        };
        let positions = read(CHECKPOINT_FILE)?;
        Ok(Self {
            positions: positions.as_deref().and_then(Positions::last_of),
            has_torn_positions: positions.as_deref().is_some_and(Positions::has_torn_record),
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

/// The result of comparing a segment with its stored index.
#[derive(Clone)]
struct TrustedPart {
    /// The part of the index that can be used without reading the segment.
    trusted: StoredIndex,
    /// The expected checksums for the batches after the trusted part, by position ([`StoredIndex::checksums`]).
    checksums: Vec<(u64, u32)>,
    /// Whether the index contradicts this segment's length or the next segment's base offset, so that data is missing.
    is_wrong: bool,
    /// Whether the index covers the whole segment.
    is_whole: bool,
    /// The number of bytes at the start of the segment that no power loss can have torn.
    untorn_size: u64,
}

/// A batch that no stored checksum has confirmed. Its CRC covers neither its leader epoch nor its base offset, so either
/// may be too high.
#[derive(Clone, Copy)]
struct Unconfirmed {
    position: u64,
    /// The leader epoch of the batch before it.
    lowest_epoch: LeaderEpoch,
    /// The offset at which it would end if there were no gap before it.
    lowest_end: Offset,
}

/// What the rest of a segment looks like after the last valid batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SegmentRest {
    /// A single, incompletely written batch.
    Incomplete,
    /// Anything else.
    Corrupt,
}

/// The state of a scan through a segment.
struct SegmentScan {
    index: Index,
    size: u64,
    end: Offset,
    /// The number of bytes after the trusted part.
    read: u64,
    /// The position of the first batch that may not be on disk yet.
    unsynced_from: Option<u64>,
    /// Why the scan stopped before the end of the file, and what the rest looks like.
    cut: Option<(BatchError, SegmentRest)>,
    /// The expected checksums for the batches that have not been scanned yet.
    checksums: Peekable<IntoIter<(u64, u32)>>,
    /// The end offset and size at which the running checksum of the batch headers last matched the stored index.
    checked: (Offset, u64),
    has_gaps: bool,
    /// The leader epoch of the last batch.
    epoch: LeaderEpoch,
    /// The last batch, unless the stored index has confirmed it.
    unconfirmed: Option<Unconfirmed>,
    /// The position of the last batch, if the next header shows that its epoch or its base offset may be corrupt.
    contradicted_at: Option<u64>,
}

impl SegmentScan {
    /// Whether a batch can come next in the scanned segment.
    fn is_followed_by(&self, header: &BatchHeader) -> bool {
        header.follows(self.end, self.has_gaps)
            && (self.has_gaps || header.is_dense())
            && header.leader_epoch >= self.epoch
    }

    /// The position of the last batch, if `header` cannot follow it but could if that batch's epoch or base offset were
    /// lower. The base offset is ignored if `may_be_torn` is set, because a power loss can zero that field alone.
    fn contradicted_by(&self, header: &BatchHeader, may_be_torn: bool) -> Option<u64> {
        let last = self.unconfirmed?;
        let by_epoch = (last.lowest_epoch..self.epoch).contains(&header.leader_epoch);
        let by_offset = !may_be_torn && (last.lowest_end..self.end).contains(&header.base_offset);
        (by_epoch || by_offset).then_some(last.position)
    }

    fn add(&mut self, header: &BatchHeader, epochs: &mut LeaderEpochCache, interval: u32) {
        let end = header.end_offset();
        self.unconfirmed = Some(Unconfirmed {
            position: self.size,
            lowest_epoch: self.epoch,
            lowest_end: self.end.plus(end.since(header.base_offset)),
        });
        self.epoch = header.leader_epoch;

        epochs.note_records(header.leader_epoch, header.base_offset, end);
        self.index.add_batch(header, self.size, interval);
        self.size += header.size as u64;
        self.end = end;

        while let Some((position, checksum)) = self.checksums.next_if(|next| next.0 <= self.size) {
            if (position, checksum) != (self.size, self.index.header_checksum()) {
                self.cut_at_last_match(epochs);
                return;
            }
            self.checked = (self.end, self.size);
            self.unconfirmed = None;
        }
    }

    /// Ends the segment where its batches last matched the stored index, because a later header is corrupt.
    fn cut_at_last_match(&mut self, epochs: &mut LeaderEpochCache) {
        let (end, size) = self.checked;
        let last = self.index.truncate_to(size);
        let cut_point = last.filter(|(_, position)| *position < size);
        (self.end, self.size) = cut_point.unwrap_or((end, size));

        self.unsynced_from = self.unsynced_from.filter(|from| *from < self.size);
        epochs.truncate_to(self.end);
        let error = BatchError::Records("an offset or an epoch differs from the index");
        self.cut = Some((error, SegmentRest::Corrupt));
    }
}

/// The state that recovery derives from the batches.
pub(crate) struct Derived {
    pub(crate) producers: ProducerStates,
    pub(crate) start: LogStart,
}

/// The segments recovered so far, and the state derived from them.
pub(crate) struct Recovery<'a, D: Dir> {
    pub(crate) dir: &'a Arc<D>,
    pub(crate) path: &'a str,
    options: LogOptions,
    /// Whether the machine has not rebooted since the previous process ran, so that the page cache has survived.
    pub(crate) same_boot: bool,
    recovery_point: Offset,
    /// The log must reach at least this offset, because the records below it had been flushed or committed.
    expected: Offset,
    /// The positions from the checkpoint, including the log start.
    positions: Option<Positions>,
    /// Whether any record of the checkpoint file is incomplete or invalid.
    has_torn_positions: bool,
    pub(crate) epochs: LeaderEpochCache,
    pub(crate) segments: Vec<Arc<Segment<D>>>,
    /// Closed segments without a complete index, with their ends.
    pub(crate) unsaved: Vec<(Arc<Segment<D>>, Offset)>,
    /// Bytes of the last segment that its stored index does not cover.
    pub(crate) unsaved_bytes: u64,
    /// Whether file contents or directory entries may exist only in the page cache.
    pub(crate) unsynced: bool,
    /// The files that [`Self::rewrite_unsynced`] has written again.
    pub(crate) rewritten: Vec<Arc<D::File>>,
    pub(crate) has_gaps: bool,
    /// The leader epoch of the last batch. Later batches must not have an older one.
    epoch: LeaderEpoch,
    pub(crate) truncated_bytes: u64,
    /// The first defect that a process crash alone cannot explain.
    corrupt: Option<String>,
    /// Whether two adjacent batches have contradicted each other, which a power loss cannot explain either.
    has_contradiction: bool,
}

impl<'a, D: Dir> Recovery<'a, D> {
    pub(crate) fn new(
        dir: &'a Arc<D>,
        path: &'a str,
        options: LogOptions,
        same_boot: bool,
        stored_state: &StoredState,
    ) -> Self {
        let positions = stored_state.positions.unwrap_or_default();
        Self {
            dir,
            path,
            options,
            same_boot,
            recovery_point: positions.recovery_point,
            expected: positions.high_watermark.max(positions.recovery_point),
            positions: stored_state.positions,
            has_torn_positions: stored_state.has_torn_positions,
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
            has_contradiction: false,
        }
    }

    /// Loads all segments, and checks every batch from `recover_from` on. Returns the log end and the state that is
    /// derived from the batches.
    pub(crate) fn run(&mut self, recover_from: Offset) -> Result<(Offset, Derived), LogError> {
        let mut log_end = self.load_segments(recover_from)?;
        let derived = match self.derive(log_end) {
            Err(error @ LogError::Corrupt { .. }) => {
                // The scan trusted a closed segment that turned out to be corrupt, so check all segments.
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

    fn stored_start(&self) -> Option<Offset> {
        self.positions.map(|positions| positions.log_start)
    }

    /// Makes the checkpoint's positions durable by writing them again. A sync of the existing record may have failed.
    /// The kernel then considers its page clean, so syncing it again without a new write would have no effect (R13).
    fn rewrite_positions(&self, positions: Positions) -> Result<(), LogError> {
        let bytes = positions.encode();
        if self.has_torn_positions {
            return replace_file(&**self.dir, self.path, CHECKPOINT_FILE, &bytes)
                .map_err(at(self.path));
        }

        let file = open_checkpoint_file(&**self.dir, self.path)?;
        file.append(&[&bytes])
            .and_then(|()| file.sync_data())
            .map_err(at(self.path))
    }

    fn derive(&self, log_end: Offset) -> Result<Derived, LogError> {
        let dir = &**self.dir;
        let segments = &self.segments;
        let has_gaps = self.has_gaps;

        let first = segments.first().map(|segment| segment.base);
        let offset = self.stored_start().or(first).unwrap_or_default();
        let batch = base_of_batch_at(segments, offset, has_gaps)?;

        Ok(Derived {
            producers: load_producers(dir, self.path, segments, log_end, has_gaps)?,
            start: LogStart { offset, batch },
        })
    }

    /// Decides whether the replica is damaged (R9). `mark` is the damage mark of an earlier run, which remains in
    /// force.
    pub(crate) fn damage(&self, log_end: Offset, mark: Option<DamageMark>) -> Option<DamageMark> {
        let expected = self.expected;
        let new_damage = if log_end < expected {
            Some(format!(
                "the log ends at {log_end}, but records up to {expected} had been flushed or committed"
            ))
        } else if self.rules_out_power_loss() {
            self.corrupt.clone()
        } else {
            None
        };

        let end_before_new_damage = (expected > log_end).then_some(expected);
        let end_before_marked_damage = mark.as_ref().and_then(|mark| mark.previous_end);
        let why = mark.map(|mark| mark.why).or(new_damage)?;

        let previous_end = end_before_new_damage.max(end_before_marked_damage);
        Some(DamageMark { why, previous_end })
    }

    /// Loads all segments in order, checks those from `recover_from` on, and truncates the log at the first defect.
    /// Returns the log end. Afterward, there is at least one segment.
    fn load_segments(&mut self, recover_from: Offset) -> Result<Offset, LogError> {
        let log_start = self.stored_start().unwrap_or_default();
        Merge::finish_interrupted(&**self.dir, self.path)?;

        let entries = self.dir.list(self.path).map_err(at(self.path))?;
        let mut bases: Vec<Offset> = SegmentFile::Log.offsets(&entries).collect();
        self.has_gaps = entries.iter().any(|entry| entry.name == GAPS_FILE);
        remove_leftovers(&**self.dir, self.path, &entries)?;

        if let Some(positions) = self.positions {
            // The previous process may not have synced the log start, or that sync may have failed.
            let first = bases.first();
            if self.same_boot && first.is_some_and(|base| *base < positions.log_start) {
                self.rewrite_positions(positions)?;
            }
            // Segments entirely below the log start were removed, but a power loss may have undone
            // that.
            let next_index = bases.partition_point(|base| *base <= positions.log_start);
            let stale_count = next_index.saturating_sub(1);
            if stale_count > 0 {
                keep_producers(&**self.dir, self.path, bases[stale_count])?;
            }
            for base in bases.drain(..stale_count) {
                remove_segment(&**self.dir, self.path, base)?;
            }
        }

        // If the first segment begins above the log start, segments are missing, and the log is truncated there.
        let covers_start = |base: &Offset| self.stored_start().is_none_or(|start| *base <= start);
        let lowest = bases.first().copied().filter(covers_start);
        let first = lowest.unwrap_or(log_start);
        let mut end = first;
        self.epoch = LeaderEpoch::ZERO;
        let mut remaining = &bases[..];
        if remaining.first().is_some_and(|base| *base != end) {
            self.drop_segments(remaining, end, None)?;
            remaining = &[];
        }

        while let Some((base, later)) = remaining.split_first() {
            let continues;
            (end, continues) = self.load_segment(*base, later, recover_from)?;
            remaining = if continues { later } else { &[] };
        }

        if end < log_start {
            // The remaining segments do not belong to the log. Either the log was about to start over above them (R15),
            // or the records above them were never written.
            self.remove_all(log_start)?;
            end = log_start;
        }
        if self.segments.is_empty() {
            let base = first.max(end.min(log_start));
            // An earlier snapshot is outdated, because the batches that followed it are lost.
            remove_snapshots(&**self.dir, self.path, |offset| offset < base)?;
            let segment = Segment::open(&**self.dir, self.path, base)?;
            self.segments.push(Arc::new(segment));
            self.unsynced = true;
        } else if self.has_gaps && self.truncated_bytes > 0 {
            self.roll_after_gap(end)?;
        }
        Ok(end)
    }

    /// Starts an empty segment at `end` if the last batch ends below it. That happens when the log was truncated directly
    /// after a gap, and only the name of a segment can then preserve the log end (S34).
    fn roll_after_gap(&mut self, end: Offset) -> Result<(), LogError> {
        let Some(last) = self.segments.last().filter(|last| last.base < end) else {
            return Ok(());
        };

        let from = last.index.read().position_of(end);
        let reaches_end = |header: &BatchHeader| header.end_offset() >= end;
        let last_batch = find_batch(last, from, last.size(), self.has_gaps, reaches_end);
        if !matches!(last_batch, Ok(Some(_))) {
            let segment = Segment::open(&**self.dir, self.path, end)?;
            self.segments.push(Arc::new(segment));
            self.unsaved_bytes = 0;
            self.unsynced = true;
        }
        Ok(())
    }

    /// Loads one segment, reading only what its index does not cover ([`Self::trusted_part`]). Returns the segment's end
    /// offset, and whether the `later` segments continue the log from there. If they do not, they have been removed.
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
        let trusted_part = self.trusted_part(base, next_base, length, recover_from)?;
        let TrustedPart {
            is_wrong, is_whole, ..
        } = trusted_part;
        let mut scan = self.scan(&segment, trusted_part.clone(), length)?;
        if let Some(position) = scan.contradicted_at {
            // Either of two batches may be corrupt, so keep neither. The index is built again without the first.
            self.has_contradiction = true;
            self.epochs.truncate_to(base);
            let cut = scan.cut;
            scan = self.scan(&segment, trusted_part, position)?;
            scan.cut = cut;
        }
        self.epoch = scan.epoch;
        let is_cut = scan.cut.is_some();
        self.unsynced |= is_cut || is_wrong || scan.unsynced_from.is_some();

        if let Some(next) = next_base
            && self.has_gaps
            && !is_cut
            && !is_wrong
            && (is_whole || self.same_boot || next <= self.recovery_point)
        {
            // The missing offsets are a gap, not lost batches: the index covers the whole segment, or no data can have
            // been lost (S20).
            scan.end = scan.end.max(next);
        }

        if let Some((why, SegmentRest::Corrupt)) = &scan.cut {
            self.note_corrupt(format!("{path}, position {}: {why}", scan.size));
        }

        let continues = !is_cut && next_base.is_none_or(|next| next == scan.end);
        if !continues {
            // Do this before changing this segment and its index. Afterward, the missing records would look like a gap.
            self.drop_segments(later, scan.end, scan.cut.as_ref().map(|(error, _)| error))?;
        }

        if let Some((why, tail)) = scan.cut {
            warn!(
                file = path, position = scan.size, %why,
                "log truncated: invalid batch"
            );
            self.truncated_bytes += length - scan.size;
            if tail == SegmentRest::Corrupt && self.may_be_acknowledged(scan.end) {
                let result = copy_aside(&**self.dir, path, scan.size, length);
                warn_if_not_kept(result, path);
            }
            segment.file.truncate(scan.size).map_err(at(path))?;
        }

        if is_cut || is_wrong {
            // Remove the index, because it might seem to match other batches that are appended later. Do so only after
            // the truncation, because the index is the only evidence of a corrupt offset.
            remove_derived(&**self.dir, self.path, base)?;
        }
        if self.same_boot
            && let Some(from) = scan.unsynced_from
        {
            self.rewrite_unsynced(path, from, scan.size)?;
        }

        segment.set_size(scan.size);
        *segment.index.write() = scan.index;
        let segment = Arc::new(segment);
        self.unsaved_bytes = scan.read;
        if next_base.is_some() && scan.read > 0 {
            self.unsaved.push((Arc::clone(&segment), scan.end));
        }
        self.segments.push(segment);
        Ok((scan.end, continues))
    }

    /// Removes the segments that do not continue the log at `end`. Either offsets are missing before them, or, if
    /// `cut` is set, the preceding segment is being truncated at an invalid batch.
    ///
    /// The damage is marked first, and the segments are removed starting with the last one. If the process dies partway
    /// through, the next recovery therefore finds the same defect.
    fn drop_segments(
        &mut self,
        bases: &[Offset],
        end: Offset,
        cut: Option<&BatchError>,
    ) -> Result<(), LogError> {
        for base in bases {
            let path = SegmentFile::Log.path(self.path, *base);
            let file = self.dir.open(&path, OpenMode::Read).map_err(at(&path))?;
            let size = file.len().map_err(at(&path))?;
            if size > 0 || cut.is_none() {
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
            // A leftover index could later be mistaken for that of a new segment.
            remove_derived(&**self.dir, self.path, *base)?;
            let path = SegmentFile::Log.path(self.path, *base);
            if self.may_be_acknowledged(end) {
                warn_if_not_kept(rename_aside(&**self.dir, &path), &path);
            }
            remove_if_exists(&**self.dir, &path)?;
        }
        self.dir.sync_dir(self.path).map_err(at(self.path))
    }

    /// Removes the loaded segments, with the epochs and producers that were derived from them. An intact snapshot
    /// at `log_start` is kept, because it may have been written to replace them (TS-18).
    fn remove_all(&mut self, log_start: Offset) -> Result<(), LogError> {
        for segment in std::mem::take(&mut self.segments) {
            remove_segment(&**self.dir, self.path, segment.base)?;
        }
        self.unsaved.clear();
        self.epochs = LeaderEpochCache::default();
        let has_snapshot = read_snapshot(&**self.dir, self.path, log_start)?.is_some();
        remove_snapshots(&**self.dir, self.path, |offset| {
            offset != log_start || !has_snapshot
        })?;
        Ok(())
    }

    /// Rewrites data that may exist only in the page cache. If a sync failed in the previous run, the kernel considers
    /// those pages clean, and no later sync would write them (R13). The caller syncs the log later.
    fn rewrite_unsynced(&mut self, path: &str, from: u64, to: u64) -> Result<(), LogError> {
        let file = self.dir.open(path, OpenMode::Overwrite).map_err(at(path))?;
        read_blocks(&file, path, from..to, |block, position| {
            file.write_at(block, position).map_err(at(path))
        })?;
        self.rewritten.push(Arc::new(file));
        Ok(())
    }

    /// Marks the damage before the log is truncated, because the truncation removes the evidence.
    fn mark_if_corrupt(&self) -> Result<(), LogError> {
        match &self.corrupt {
            Some(why) if self.rules_out_power_loss() => {
                mark_damaged(&**self.dir, self.path, why, Some(self.expected))
            }
            _ => Ok(()),
        }
    }

    /// Whether data that is truncated at `end` may have been acknowledged. That is the case if it had been flushed or
    /// committed, or if no power loss explains the defect.
    fn may_be_acknowledged(&self, end: Offset) -> bool {
        self.rules_out_power_loss() || end < self.expected
    }

    /// Whether an invalid batch must be corruption, and not a write that a power loss has torn.
    fn rules_out_power_loss(&self) -> bool {
        self.same_boot || self.has_contradiction
    }

    fn note_corrupt(&mut self, reason: String) {
        self.corrupt.get_or_insert(reason);
    }

    /// Determines the part of a segment that need not be read: everything below the recovery point, provided that the
    /// stored index is consistent with the file's length and with the next segment (S20).
    fn trusted_part(
        &self,
        base: Offset,
        next_base: Option<Offset>,
        length: u64,
        recover_from: Offset,
    ) -> Result<TrustedPart, LogError> {
        let path = SegmentFile::Index.path(self.path, base);
        let file = read_file(&**self.dir, &path).map_err(at(&path))?;
        let decoded = file.as_deref().and_then(StoredIndex::decode);

        let agrees = |stored_index: &StoredIndex| {
            let is_whole = stored_index.size == length;
            // The index must end at the next segment's base offset if it covers the whole file, and below it otherwise.
            let has_consistent_end = next_base.is_none_or(|next| {
                stored_index.end <= next && (stored_index.end == next) == is_whole
            });
            let mut epochs = stored_index.epochs.iter();
            stored_index.size <= length
                && has_consistent_end
                && epochs.all(|(epoch, _)| *epoch >= self.epoch)
        };

        let is_wrong = decoded.as_ref().is_some_and(|index| !agrees(index));
        let valid = if is_wrong { None } else { decoded };
        let is_whole = valid.as_ref().is_some_and(|index| index.size == length);
        let stored_index = valid.unwrap_or_else(|| StoredIndex::empty(base));

        let is_flushed = |end: Offset| end <= self.recovery_point;
        let untorn_size = if self.same_boot || next_base.is_some_and(is_flushed) {
            length
        } else if is_flushed(stored_index.end) {
            stored_index.size
        } else {
            0
        };

        let mut checksums = if stored_index.end <= recover_from {
            Vec::new()
        } else {
            stored_index.checksums()
        };
        let trusted = stored_index.up_to(recover_from, base);
        checksums.retain(|(position, _)| *position > trusted.size);

        Ok(TrustedPart {
            trusted,
            checksums,
            is_wrong,
            is_whole,
            untorn_size,
        })
    }

    /// Checks every batch between the trusted part of a segment and the position `length` for a valid CRC, consecutive
    /// offsets, leader epochs that never decrease, and the checksums in the index.
    ///
    /// For deleted batches, which are below the log start, it reads only the headers. If there is a trusted part, it
    /// reads only the headers of all batches below the recovery point.
    fn scan(
        &mut self,
        segment: &Segment<D>,
        trusted_part: TrustedPart,
        length: u64,
    ) -> Result<SegmentScan, LogError> {
        let trusted = trusted_part.trusted;
        let file = &*segment.file;
        let path = &segment.path;
        let interval = self.options.index_interval_bytes;
        let mut epoch = self.epoch;

        for (index, (next_epoch, first)) in trusted.epochs.iter().enumerate() {
            let end = trusted.epochs.get(index + 1).map(|(_, first)| *first);
            self.epochs
                .note_records(*next_epoch, *first, end.unwrap_or(trusted.end));
            epoch = *next_epoch;
        }

        let mut scan = SegmentScan {
            index: trusted.index,
            size: trusted.size,
            end: trusted.end,
            read: length - trusted.size,
            unsynced_from: None,
            cut: None,
            checksums: trusted_part.checksums.into_iter().peekable(),
            checked: (trusted.end, trusted.size),
            has_gaps: self.has_gaps,
            epoch,
            unconfirmed: None,
            contradicted_at: None,
        };

        // The records of deleted batches are never read, so corruption in them must not cause later batches to be
        // truncated.
        let headers_until = if scan.size > 0 {
            self.recovery_point
        } else {
            self.stored_start().unwrap_or_default()
        };
        // Ignore errors here. The loop below reads the first invalid header again and handles it.
        let _result = find_batch(segment, scan.size, length, self.has_gaps, |header| {
            let needs_header = header.end_offset() <= headers_until;
            let is_accepted = needs_header && scan.is_followed_by(header);
            if is_accepted {
                scan.add(header, &mut self.epochs, interval);
            }
            !is_accepted || scan.cut.is_some()
        });

        while scan.size < length && scan.cut.is_none() {
            match read_batch(file, path, scan.size, length)? {
                Ok(batch) => {
                    let header = batch.header();
                    if !scan.is_followed_by(header) || !batch.is_stamped() {
                        if batch.is_stamped() {
                            let may_be_torn = scan.size >= trusted_part.untorn_size
                                && can_tear_base_offset(scan.size);
                            scan.contradicted_at = scan.contradicted_by(header, may_be_torn);
                        }
                        let error = BatchError::Records("wrong offset or epoch");
                        scan.cut = Some((error, SegmentRest::Corrupt));
                        break;
                    }
                    if header.end_offset() > self.recovery_point {
                        scan.unsynced_from.get_or_insert(scan.size);
                    }
                    scan.add(header, &mut self.epochs, interval);
                }
                Err(error) => {
                    // A batch with a corrupt length can look like an incomplete last batch. The difference is that
                    // intact batches follow the corrupt one.
                    let is_incomplete = matches!(error, BatchError::Truncated { .. })
                        && !SegmentWalk::open(&**self.dir, self.path, segment.base)?
                            .has_batch_after(scan.size, scan.end, scan.epoch)?;
                    let tail = if is_incomplete {
                        SegmentRest::Incomplete
                    } else {
                        SegmentRest::Corrupt
                    };
                    scan.cut = Some((error, tail));
                    break;
                }
            }
        }

        Ok(scan)
    }
}

/// Whether a power loss can change the base offset of the batch at `position`, and leave the batch otherwise valid. For
/// that, a sector must end before the last byte of the batch's length, which follows the base offset.
fn can_tear_base_offset(position: u64) -> bool {
    let left_in_sector = SECTOR - (position % SECTOR as u64) as usize;
    left_in_sector < size_of::<i64>() + size_of::<i32>()
}
