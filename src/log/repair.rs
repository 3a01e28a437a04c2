//! Repairs a damaged segment while the log goes on: what cannot be read is copied from another replica (R13).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_record::{Batch, LeaderEpochCache};
use quorate_types::Offset;
use tracing::{debug, warn};

use crate::clean::Compacted;
use crate::dir::Dir;
use crate::error::{LogError, ReadError};
use crate::partition_log::PartitionLog;
use crate::reader::LogReader;
use crate::rewrite::{BLOCK, NewSegment, Replaced, Rewriter};
use crate::segment::Segment;
use crate::segment_file::SegmentFile;
use crate::slice::LogSlice;
use crate::walk::{SegmentPart, SegmentWalk};

/// Damage that a read has met.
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
    /// The damage, if a segment cannot be read or contains data that the log cannot have written.
    pub fn damage(&self) -> Option<Damage> {
        match self {
            Self::Io { path, .. } | Self::Corrupt { path, .. } => {
                Some(Damage::new(path, self)).filter(|damage| damage.segment.is_some())
            }
            _ => None,
        }
    }
}

/// Batches of another replica's log.
#[derive(Debug, Clone)]
pub struct Copied {
    /// The batches.
    pub slice: LogSlice,
    /// How far that log was compacted when they were read. `horizon` is the partition's tombstone horizon.
    pub compacted: Compacted,
}

/// What a repair has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repaired {
    /// The segment's file.
    pub path: String,
    /// The ranges of offsets that were copied. Empty if the damage was already gone.
    pub copied: Vec<Range<Offset>>,
    /// The disk was too full for the new segment. The repair may work later.
    pub lacks_space: bool,
}

/// Whether a segment can be repaired.
pub enum Repair<D: Dir> {
    /// Now.
    Ready(RepairTicket<D>),
    /// Some of its records are not committed or not on disk yet.
    Later,
    /// The log no longer has it.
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
        let place = segments.iter().position(|segment| segment.base == base);
        let found =
            place.and_then(|at| Some((Arc::clone(&segments[at]), segments.get(at + 1)?.base)));
        let Some((segment, end)) = found.filter(|(_, end)| *end > self.start.batch) else {
            return Ok(Repair::Gone);
        };
        // In a log with gaps, an opening knows the end of a segment only below the recovery point.
        let on_disk = if self.shared.has_gaps() {
            self.checkpointed.recovery_point
        } else {
            self.flushed_end
        };
        if end > self.high_watermark.min(on_disk) {
            return Ok(Repair::Later);
        }
        Ok(Repair::Ready(RepairTicket {
            rewriter: self.rewriter(),
            segment,
            end,
            log_end: self.log_end,
            clean_end: self.clean_end().max(self.compacted().source_clean_end),
            epochs: self.epochs.clone(),
        }))
    }
}

/// A segment of which some batches were copied.
struct Mended<'a, D: Dir> {
    new: NewSegment<'a, D>,
    copied: Vec<Range<Offset>>,
    /// Offsets are missing in what was copied.
    has_gaps: bool,
    /// The highest offset below which the other replica has compared keys.
    compared_end: Offset,
    /// The highest tombstone horizon.
    horizon: Offset,
}

impl<D: Dir> RepairTicket<D> {
    /// Writes the segment anew. `copy` reads batches of a range from another in-sync replica, at least one.
    ///
    /// # Errors
    /// What has failed, as text. The log stays as it is.
    pub fn run(
        self,
        mut copy: impl FnMut(Range<Offset>) -> Result<Copied, String>,
    ) -> Result<Repaired, String> {
        let shared = &self.rewriter.shared;
        shared.repair_waits.store(true, Ordering::Release);
        let _alone = shared.rewriting.lock();
        shared.repair_waits.store(false, Ordering::Release);
        if !LogReader::new(Arc::clone(shared)).has_all(std::slice::from_ref(&self.segment)) {
            // Compaction has read and replaced it, or it was deleted.
            return Ok(self.repaired(Vec::new()));
        }
        let done = self.repair(&mut copy);
        if done.is_err() {
            let discarded = self.rewriter.discard_all();
            discarded.map_err(|error| error.to_string())?;
        }
        match done {
            // Records were deleted that it was to copy.
            Err(_) if self.rewriter.is_outdated() => Ok(self.repaired(Vec::new())),
            Err(_) if self.rewriter.dir.claim_space(BLOCK as u64).is_err() => Ok(Repaired {
                lacks_space: true,
                ..self.repaired(Vec::new())
            }),
            done => done,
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
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, String>,
    ) -> Result<Repaired, String> {
        let text = |error: LogError| error.to_string();
        let shared = &self.rewriter.shared;
        // With gaps, a batch with a changed offset can look right.
        let merged = if shared.has_gaps() {
            None
        } else {
            self.merge(copy)?
        };
        let mut mended = match merged {
            Some(mended) => mended,
            None => {
                let mut mended = self.begin().map_err(text)?;
                let first = self.segment.base.max(self.rewriter.first_batch);
                mended.has_gaps = first > self.segment.base;
                self.copy_range(&mut mended, first..self.end, copy)?;
                mended
            }
        };
        if mended.copied.is_empty() {
            self.rewriter.discard(mended.new).map_err(text)?;
            return Ok(self.repaired(Vec::new()));
        }
        mended.new.flush().map_err(text)?;
        let copied = |before| Compacted {
            compared_end: mended.compared_end,
            tombstones_complete_from: mended.horizon,
            ..before
        };
        let before = shared.compacted();
        if before.knows_less_than(&copied(before)) && !self.rewriter.note(copied).map_err(text)? {
            return Ok(self.repaired(Vec::new()));
        }
        let replaced = self.rewriter.replace(
            std::slice::from_ref(&self.segment),
            mended.new,
            mended.has_gaps,
        );
        Ok(self.repaired(match replaced.map_err(text)? {
            Replaced::Done => mended.copied,
            Replaced::Deleted | Replaced::Changed => Vec::new(),
        }))
    }

    fn begin(&self) -> Result<Mended<'_, D>, LogError> {
        let mut new = self.rewriter.begin(&self.segment)?;
        new.stored.end = self.end;
        Ok(Mended {
            new,
            copied: Vec::new(),
            has_gaps: false,
            compared_end: Offset::ZERO,
            horizon: Offset::ZERO,
        })
    }

    /// Keeps the intact batches, and copies the others. `None` if that is not possible: a changed offset can look right, and
    /// no replica has what was deleted.
    fn merge(
        &self,
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, String>,
    ) -> Result<Option<Mended<'_, D>>, String> {
        let text = |error: LogError| error.to_string();
        let (dir, folder) = (&*self.rewriter.dir, &self.rewriter.folder);
        let mut mended = self.begin().map_err(text)?;
        let mut next = self.segment.base;
        let mut walk = SegmentWalk::open(dir, folder, self.segment.base).map_err(text)?;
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
            let (base, end) = (batch.base_offset(), batch.end_offset());
            // Offset and epoch are outside a batch's CRC.
            let is_in_place = base >= next && end <= self.end && batch.header().is_dense();
            if !is_in_place || self.epochs.epoch_at(base) != Some(batch.leader_epoch()) {
                continue;
            }
            if base > next
                && (next < self.rewriter.first_batch
                    || self.copy_range(&mut mended, next..base, copy).is_err())
            {
                return Ok(None);
            }
            mended.new.add(&batch).map_err(text)?;
            next = end;
        }
        if next < self.end {
            if next < self.rewriter.first_batch {
                return Ok(None);
            }
            self.copy_range(&mut mended, next..self.end, copy)?;
        }
        if !mended.has_gaps && mended.new.stored.index.heads() != self.segment.index.read().heads()
        {
            debug!(path = self.segment.path, "the whole segment is copied");
            return Ok(None);
        }
        Ok(Some(mended))
    }

    /// Copies the batches of a range from another replica.
    fn copy_range(
        &self,
        mended: &mut Mended<'_, D>,
        range: Range<Offset>,
        copy: &mut impl FnMut(Range<Offset>) -> Result<Copied, String>,
    ) -> Result<(), String> {
        let mut next = range.start;
        while next < range.end {
            let before = next;
            let Copied { slice, compacted } = copy(next..range.end)?;
            self.check_compaction(&range, compacted)?;
            mended.compared_end = mended.compared_end.max(compacted.compared_end);
            mended.horizon = mended.horizon.max(compacted.horizon);
            let batches = Batch::split(slice.bytes).map_err(|error| error.to_string())?;
            for batch in batches {
                let (base, end) = (batch.base_offset(), batch.end_offset());
                let is_ours = self.epochs.epoch_at(base) == Some(batch.leader_epoch());
                if base < next || end > range.end || !is_ours {
                    return Err(format!(
                        "the other replica has a different batch at offset {next}"
                    ));
                }
                mended.has_gaps |= base > next || !batch.header().is_dense();
                mended.new.add(&batch).map_err(|error| error.to_string())?;
                next = end;
            }
            mended.has_gaps |= slice.to > next;
            next = next.max(slice.to.min(range.end));
            if next == before {
                return Err(format!(
                    "the other replica has no records from offset {next} on"
                ));
            }
        }
        mended.copied.push(range);
        Ok(())
    }

    /// Whether records of a log that is compacted so far can stand among those of this one (R20).
    fn check_compaction(&self, range: &Range<Offset>, other: Compacted) -> Result<(), String> {
        let own = self.rewriter.shared.compacted();
        let clean_end = self.clean_end.max(own.clean_end);
        let may_have_older = other.clean_end < clean_end && range.start < clean_end;
        let lacks_tombstones = clean_end < other.horizon;
        // Each replica notes how far its leader had compared keys before an unclean election.
        let lacks_replacements = other.compared_end > self.log_end.max(own.compared_end);
        if may_have_older || lacks_tombstones || lacks_replacements {
            return Err("the other replica is not compacted as far as this one".to_owned());
        }
        Ok(())
    }
}
