//! Repairs a corrupt segment while the log stays in use, by copying its unreadable batches from another replica (R13).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_record::{Batch, LeaderEpochCache};
use quorate_types::Offset;
use tracing::{debug, error_span, warn};

use crate::compaction::clean::Compacted;
use crate::error::{LogError, ReadError, RepairError};
use crate::fs::Dir;
use crate::partition::log::{PartitionLog, partition_name};
use crate::reader::LogReader;
use crate::reader::slice::LogSlice;
use crate::segment::Segment;
use crate::segment::file::SegmentFile;
use crate::segment::rewrite::{BLOCK, NewSegment, Replaced, Rewriter};
use crate::segment::walk::{SegmentPart, SegmentWalk};

/// Damage that a read has encountered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The first offset of the damaged segment; `None` if that is unknown.
    pub segment: Option<Offset>,
    /// The file, the position and the error.
    pub why: String,
}

impl Damage {
    fn new(path: &str, error: &dyn std::error::Error) -> Self {
        let name = path.rsplit('/').next().unwrap_or(path);
        Self {
            segment: SegmentFile::Log.offset_in(name),
            why: error.to_string(),
        }
    }
}

impl ReadError {
    /// The damage, unless the offset is simply not in the log.
    pub fn damage(&self) -> Option<Damage> {
        match self {
            Self::Io { path, .. } | Self::Corrupt { path, .. } => Some(Damage::new(path, self)),
            Self::NotInLog(_) => None,
        }
    }
}

impl LogError {
    /// The damage, if a segment cannot be read or is corrupt.
    pub fn damage(&self) -> Option<Damage> {
        match self {
            Self::Io { path, .. } | Self::Corrupt { path, .. } => {
                Some(Damage::new(path, self)).filter(|damage| damage.segment.is_some())
            }
            _ => None,
        }
    }
}

/// Batches that were read from another replica's log.
#[derive(Debug, Clone)]
pub struct Copied {
    /// The batches.
    pub slice: LogSlice,
    /// How far that log was compacted when they were read. Its `horizon` is the partition's tombstone horizon, the
    /// offset below which tombstones may be removed.
    pub compacted: Compacted,
}

/// The result of a repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repaired {
    /// The segment's file.
    pub path: String,
    /// The ranges of offsets that were copied. Empty if the damage was already gone.
    pub copied: Vec<Range<Offset>>,
    /// Whether the disk was too full for the new segment. The repair may succeed later.
    pub lacks_space: bool,
}

/// Whether a segment can be repaired.
pub enum Repair<D: Dir> {
    /// The segment can be repaired now.
    Ready(RepairTicket<D>),
    /// Some of its records are not committed or not on disk yet.
    Later,
    /// The segment is no longer part of the log.
    Gone,
}

/// The repair of one segment. Run it on a thread that may block.
pub struct RepairTicket<D: Dir> {
    rewriter: Rewriter<D>,
    segment: Arc<Segment<D>>,
    end: Offset,
    log_end: Offset,
    clean_end: Offset,
    epochs: LeaderEpochCache,
}

impl<D: Dir> PartitionLog<D> {
    /// Prepares the repair of the segment that begins at `base`. Closes it if it is the active one.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn repair_segment(&mut self, base: Offset) -> Result<Repair<D>, LogError> {
        self.check_usable()?;
        if self.active.base == base {
            self.close_segment()?;
        }

        let segments = self.shared.segments.read().clone();
        let Some([segment, next]) = segments.windows(2).find(|pair| pair[0].base == base) else {
            return Ok(Repair::Gone);
        };
        let end = next.base;
        if end <= self.start.batch {
            return Ok(Repair::Gone);
        }

        // In a log with gaps (offsets that compaction has removed), recovery can tell a gap at the end of a segment
        // from lost batches only below the recovery point.
        let durable_end = if self.shared.has_gaps() {
            self.checkpointed.recovery_point
        } else {
            self.flushed_end
        };
        if end > self.high_watermark.min(durable_end) {
            return Ok(Repair::Later);
        }

        Ok(Repair::Ready(RepairTicket {
            rewriter: self.rewriter(),
            segment: Arc::clone(segment),
            end,
            log_end: self.log_end,
            clean_end: self.clean_end().max(self.compacted().source_clean_end),
            epochs: self.epochs.clone(),
        }))
    }
}

/// The replacement for a corrupt segment, while it is being built from intact and copied batches.
struct PatchedSegment<'a, D: Dir> {
    new: NewSegment<'a, D>,
    copied: Vec<Range<Offset>>,
    /// Whether offsets are missing in the copied ranges.
    has_gaps: bool,
    /// The highest [`Compacted::compared_end`] that the other replica reported while the batches were copied.
    compared_end: Offset,
    /// The highest [`Compacted::horizon`] that the other replica reported while the batches were copied.
    horizon: Offset,
}

impl<D: Dir> RepairTicket<D> {
    /// Identifies the log that this ticket belongs to. See [`PartitionLog::instance`].
    pub fn log(&self) -> u64 {
        self.rewriter.log
    }

    /// Rewrites the segment. `copy` must read at least one batch of the given range from another in-sync replica.
    ///
    /// # Errors
    /// After an error, the log is unchanged.
    pub fn run(
        self,
        mut copy: impl FnMut(Range<Offset>) -> Result<Copied, RepairError>,
    ) -> Result<Repaired, RepairError> {
        let _span =
            error_span!("repair", partition = %partition_name(&self.rewriter.folder)).entered();
        let shared = &self.rewriter.shared;
        shared.is_repair_waiting.store(true, Ordering::Release);
        let _rewrite_guard = shared.rewriting.lock();
        shared.is_repair_waiting.store(false, Ordering::Release);

        if !LogReader::new(Arc::clone(shared))
            .contains_segments(std::slice::from_ref(&self.segment))
        {
            // Compaction has already read and replaced the segment, or it was deleted.
            return Ok(self.repaired(Vec::new()));
        }

        let result = self.repair(&mut copy);
        if result.is_err() {
            self.rewriter.discard_all()?;
        }
        match result {
            // The records that were to be copied have been deleted or truncated.
            Err(_) if self.rewriter.is_outdated() => Ok(self.repaired(Vec::new())),
            Err(_) if self.rewriter.dir.claim_space(BLOCK as u64).is_err() => Ok(Repaired {
                lacks_space: true,
                ..self.repaired(Vec::new())
            }),
            result => result,
        }
    }

    fn repaired(&self, copied: Vec<Range<Offset>>) -> Repaired {
        let path = self.segment.path.clone();
        Repaired {
            path,
            copied,
            lacks_space: false,
        }
    }

    fn repair(
        &self,
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, RepairError>,
    ) -> Result<Repaired, RepairError> {
        let shared = &self.rewriter.shared;

        // In a log with gaps, a batch with a corrupt offset can look valid, so the whole segment must be copied.
        let partly_copied = if shared.has_gaps() {
            None
        } else {
            self.patch_damaged_ranges(copy)?
        };
        let mut patched = match partly_copied {
            Some(patched) => patched,
            None => {
                let mut patched = self.begin()?;
                let first = self.segment.base.max(self.rewriter.first_batch);
                patched.has_gaps = first > self.segment.base;
                self.copy_range(&mut patched, first..self.end, copy)?;
                patched
            }
        };

        if patched.copied.is_empty() {
            self.rewriter.discard(patched.new)?;
            return Ok(self.repaired(Vec::new()));
        }
        patched.new.flush()?;

        let with_source_state = |previous| Compacted {
            compared_end: patched.compared_end,
            tombstones_complete_from: patched.horizon,
            ..previous
        };
        let previous = shared.compacted();
        if previous.knows_less_than(&with_source_state(previous))
            && !self.rewriter.update_compacted(with_source_state)?
        {
            return Ok(self.repaired(Vec::new()));
        }

        let outcome = self.rewriter.replace(
            std::slice::from_ref(&self.segment),
            patched.new,
            patched.has_gaps,
        );
        Ok(self.repaired(match outcome? {
            Replaced::Done => patched.copied,
            Replaced::Deleted | Replaced::Changed => Vec::new(),
        }))
    }

    fn begin(&self) -> Result<PatchedSegment<'_, D>, LogError> {
        let mut new = self.rewriter.begin(&self.segment)?;
        new.stored.end = self.end;
        Ok(PatchedSegment {
            new,
            copied: Vec::new(),
            has_gaps: false,
            compared_end: Offset::ZERO,
            horizon: Offset::ZERO,
        })
    }

    /// Keeps the intact batches, and copies the damaged ones. Returns `None` if the whole segment has to be copied
    /// instead, because a corrupt offset went unnoticed or because the damage affects deleted records, which no replica
    /// has.
    fn patch_damaged_ranges(
        &self,
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, RepairError>,
    ) -> Result<Option<PatchedSegment<'_, D>>, RepairError> {
        let dir = &*self.rewriter.dir;
        let folder = &self.rewriter.folder;
        let mut patched = self.begin()?;
        let mut next = self.segment.base;
        let mut walk = SegmentWalk::open(dir, folder, self.segment.base)?;

        loop {
            let batch = match walk.next_part() {
                Ok(Some(SegmentPart::Batch { batch, .. })) => batch,
                Ok(Some(SegmentPart::Damage { .. })) => continue,
                Ok(None) => break,
                Err(error) => {
                    warn!(%error, "the rest of a segment cannot be read; copying it from another replica");
                    break;
                }
            };

            let base = batch.base_offset();
            let end = batch.end_offset();
            // The CRC does not cover the offset and the epoch, so check them separately.
            let is_in_place = base >= next && end <= self.end && batch.header().is_dense();
            if !is_in_place || self.epochs.epoch_at(base) != Some(batch.leader_epoch()) {
                continue;
            }

            if base > next
                && (next < self.rewriter.first_batch
                    || self.copy_range(&mut patched, next..base, copy).is_err())
            {
                return Ok(None);
            }
            patched.new.add(&batch)?;
            next = end;
        }

        if next < self.end {
            if next < self.rewriter.first_batch {
                return Ok(None);
            }
            self.copy_range(&mut patched, next..self.end, copy)?;
        }

        if !patched.has_gaps
            && patched.new.stored.index.header_checksum()
                != self.segment.index.read().header_checksum()
        {
            debug!(path = self.segment.path, "the whole segment is copied");
            return Ok(None);
        }
        Ok(Some(patched))
    }

    /// Copies the batches of a range from another replica.
    fn copy_range(
        &self,
        patched: &mut PatchedSegment<'_, D>,
        range: Range<Offset>,
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, RepairError>,
    ) -> Result<(), RepairError> {
        let mut next = range.start;
        while next < range.end {
            let previous_next = next;
            let Copied { slice, compacted } = copy(next..range.end)?;
            self.check_compaction(&range, compacted)?;
            patched.compared_end = patched.compared_end.max(compacted.compared_end);
            patched.horizon = patched.horizon.max(compacted.horizon);

            let batches = Batch::split(slice.bytes)?;
            for batch in batches {
                let base = batch.base_offset();
                let end = batch.end_offset();
                let has_expected_epoch = self.epochs.epoch_at(base) == Some(batch.leader_epoch());
                if base < next || end > range.end || !has_expected_epoch {
                    return Err(RepairError::DifferentBatch(next));
                }
                patched.has_gaps |= base > next || !batch.header().is_dense();
                patched.new.add(&batch)?;
                next = end;
            }

            patched.has_gaps |= slice.to > next;
            next = next.max(slice.to.min(range.end));
            if next == previous_next {
                return Err(RepairError::MissingRecords(next));
            }
        }

        patched.copied.push(range);
        Ok(())
    }

    /// Checks that records from a log with the compaction state `other` can safely be mixed with those of this log
    /// (R20).
    fn check_compaction(&self, range: &Range<Offset>, other: Compacted) -> Result<(), RepairError> {
        let own = self.rewriter.shared.compacted();
        let clean_end = self.clean_end.max(own.clean_end);
        // The other log may still have superseded records in a range that this log has already compacted.
        let may_have_older = other.clean_end < clean_end && range.start < clean_end;
        // The other log may have removed tombstones that this log has not yet applied to its older records.
        let lacks_tombstones = clean_end < other.horizon;
        // The other log may have removed records in favor of newer ones that this log does not have. After an unclean
        // election, every replica's `compared_end` may be above its log end, so only a higher value than this log's
        // matters.
        let lacks_replacements = other.compared_end > self.log_end.max(own.compared_end);

        if may_have_older || lacks_tombstones || lacks_replacements {
            return Err(RepairError::CompactedDifferently);
        }
        Ok(())
    }
}
