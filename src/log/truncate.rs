//! Truncates a log (R4), with everything derived from it. The result is durable on return.

use std::sync::Arc;

use quorate_record::{BatchHeader, ProducerStates};
use quorate_types::{Bug, Offset, is_injected};

use crate::checkpoint::{Positions, unframe};
use crate::clean::Compacted;
use crate::dir::{Dir, DirFile, read_file};
use crate::error::{LogError, ReadError, at};
use crate::merge::Merge;
use crate::partition_log::PartitionLog;
use crate::reader::find_batch;
use crate::segment::{LogStart, Segment};
use crate::segment_file::{SegmentFile, remove_derived, remove_segment, remove_snapshots};
use crate::set_aside::{copy_aside, rename_aside, warn_if_not_kept};

impl From<ReadError> for LogError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Io { path, source } => Self::Io { path, source },
            ReadError::Corrupt {
                path,
                position,
                source,
                ..
            } => Self::Corrupt {
                path,
                position,
                reason: source.to_string(),
            },
            ReadError::NotInLog(offset) => Self::Corrupt {
                path: String::new(),
                position: 0,
                reason: format!("offset {offset} is not in the log"),
            },
        }
    }
}

impl<D: Dir> PartitionLog<D> {
    /// Truncates the log to `end`, or to the start of the batch that covers it. Epochs, producer
    /// state, flushed end and high watermark go back with it. Flushes in flight no longer count.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn truncate_to(&mut self, end: Offset) -> Result<(), LogError> {
        self.check_usable()?;
        if end >= self.log_end {
            return Ok(());
        }
        self.next_generation();
        let cut = self.cut(end.max(self.start.batch), false);
        cut.map_err(|error| self.fail(error))
    }

    /// Truncates the log to the last successful sync after a failed write or sync, and to `end` at most. The log accepts
    /// appends again (R13). Records that were on disk are set aside until the log has them again: they may be the only copy.
    ///
    /// # Errors
    /// A disk error; the log stays failed.
    pub fn truncate_after_failure(&mut self, end: Offset) -> Result<(), LogError> {
        if self.needs_reopen {
            self.check_usable()?;
        }
        self.failed = None;
        self.next_generation();
        // A failed write may have left half a batch, which was never part of the log. On a full
        // disk, the truncation needs that space.
        let active = &self.active;
        let truncated = active.file.truncate(active.size());
        let tail = truncated.map_err(at(&active.path));
        let keeps = end < self.flushed_end;
        let cut = tail.and_then(|()| self.cut(self.flushed_end.min(end), keeps));
        cut.map_err(|error| self.fail(error))
    }

    /// With `keeps`, what is cut off is set aside.
    fn cut(&mut self, to: Offset, keeps: bool) -> Result<(), LogError> {
        Merge::finish(&*self.dir, &self.path)?;
        let segments = self.shared.segments.read().clone();
        let end = to.max(segments[0].base);
        let holder = segments
            .partition_point(|segment| segment.base <= end)
            .saturating_sub(1);
        let segment = Arc::clone(&segments[holder]);
        let start = segment.index.read().position_of(end);
        let has_gaps = self.shared.has_gaps();
        let mut kept = Vec::new();
        // If nothing of the segment stays, it is not read: it may be damaged.
        let size = if end == segment.base {
            0
        } else {
            segment.size()
        };
        let first_cut = find_batch(&segment, start, size, has_gaps, |header| {
            let stays = header.end_offset() <= end;
            if stays {
                kept.push(header.clone());
            }
            !stays
        });
        let (position, cut) = match first_cut? {
            Some((position, header)) if is_injected(Bug::ShortCut) => {
                (position + header.size as u64, header.end_offset())
            }
            Some((position, header)) => (position, header.base_offset.min(end)),
            None => (size, end),
        };
        // First write the positions that recovery expects the log to reach. Otherwise the log would
        // look damaged after a crash here.
        let high_watermark = self.high_watermark.min(cut);
        let recovery_point = self.flushed_end.min(cut);
        self.lower_start_to(cut)?;
        let positions = Positions {
            high_watermark: high_watermark.min(recovery_point),
            recovery_point,
            log_start: self.start.offset,
        };
        self.replace_positions(positions)?;
        self.checkpointed = positions;
        self.has_set_aside |= keeps;
        if keeps && position < segment.size() {
            let kept = copy_aside(&*self.dir, &segment.path, position, segment.size());
            warn_if_not_kept(kept, &segment.path);
        }
        self.remove_later(&segments[holder + 1..], keeps)?;
        segment.set_size(position);
        segment.read_ends.on_truncated();
        *segment.seen_at.lock() = None;
        let interval = self.options.index_interval_bytes;
        segment.index.write().replace_from(start, &kept, interval);
        self.shared.truncate_tail(cut);
        segment.file.truncate(position).map_err(at(&segment.path))?;
        self.active = segment;
        let active = Arc::clone(&self.active.file);
        self.mark_dirty(&active);
        self.dirty_folder = true;
        self.log_end = cut;
        self.flushed_end = recovery_point;
        self.high_watermark = high_watermark;
        self.epochs.truncate_to(cut);
        self.closed_saves.clear();
        remove_snapshots(&*self.dir, &self.path, |offset| offset > cut)?;
        if !is_injected(Bug::KeepProducers) {
            self.producers =
                load_producers(&*self.dir, &self.path, &segments[..=holder], cut, has_gaps)?;
        }
        // The old index names batches that are gone. The sync makes its replacement durable, before anything is
        // appended in their place.
        self.save_ticket().write()?;
        let last_end = kept.last().map(BatchHeader::end_offset);
        let known_end = last_end.or((position == 0).then_some(self.active.base));
        if has_gaps && known_end != Some(cut) {
            self.skip_to(cut)?;
        }
        self.sync_now()
    }

    /// Removes the last segments. With `keeps`, their records are set aside.
    fn remove_later(&self, later: &[Arc<Segment<D>>], keeps: bool) -> Result<(), LogError> {
        for segment in later.iter().rev() {
            if keeps {
                remove_derived(&*self.dir, &self.path, segment.base)?;
                rename_aside(&*self.dir, &segment.path)?;
            } else {
                remove_segment(&*self.dir, &self.path, segment.base)?;
            }
            // If a later step fails, the truncation can be tried again.
            self.shared.segments.write().pop();
        }
        Ok(())
    }

    /// The log may get other records from `end` on, and nobody has compacted those. Durable on return.
    pub(crate) fn lower_clean_end_to(&self, end: Offset) -> Result<(), LogError> {
        if self.shared.compacted().clean_end > end {
            self.rewriter().note(|before| Compacted {
                clean_end: end,
                ..before
            })?;
        }
        Ok(())
    }

    /// After a truncation inside the first batch, nothing is left that could be deleted. Nor is anything clean from there on.
    fn lower_start_to(&mut self, end: Offset) -> Result<(), LogError> {
        if end < self.start.offset {
            self.start = LogStart::at_batch(end);
            self.shared.set_start(self.start);
            self.shared.set_flushed_start(self.flushed_start().min(end));
        }
        self.lower_clean_end_to(end)
    }
}

/// Rebuilds the producer state at `end` from the newest intact snapshot at or below it and the
/// batch headers after that.
pub(crate) fn load_producers<D: Dir>(
    dir: &D,
    folder: &str,
    segments: &[Arc<Segment<D>>],
    end: Offset,
    has_gaps: bool,
) -> Result<ProducerStates, LogError> {
    let mut from = Offset::ZERO;
    let mut states = ProducerStates::default();
    let names = dir.list(folder).map_err(at(folder))?;
    let newest_first = SegmentFile::Snapshot.offsets(&names).rev();
    for base in newest_first.filter(|base| *base <= end) {
        let path = SegmentFile::Snapshot.path(folder, base);
        let file = read_file(dir, &path).map_err(at(&path))?;
        let body = file.as_deref().and_then(unframe);
        if let Some(read) = body.and_then(ProducerStates::decode) {
            (from, states) = (base, read);
            break;
        }
    }
    // Their markers may be gone, too (TX-10).
    if states.open_count() > 0 && from <= Compacted::read(dir, folder)?.clean_end {
        states.close_all();
    }
    let reached = segments.partition_point(|segment| segment.base <= from);
    for segment in &segments[reached.saturating_sub(1)..] {
        let start = segment.index.read().position_of(from);
        find_batch(segment, start, segment.size(), has_gaps, |header| {
            if header.base_offset >= from && header.base_offset < end {
                states.update(header);
            }
            false
        })?;
    }
    Ok(states)
}
