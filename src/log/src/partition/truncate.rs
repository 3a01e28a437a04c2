//! Truncates a log (R4), together with all state that is derived from it. A truncation is durable when it returns.

use std::sync::Arc;

use quorate_record::BatchHeader;
use quorate_types::{Bug, Offset, is_injected};

use crate::compaction::clean::Compacted;
use crate::compaction::merge::Merge;
use crate::error::{LogError, ReadError, at};
use crate::fs::{Dir, DirFile};
use crate::partition::checkpoint::Positions;
use crate::partition::log::PartitionLog;
use crate::reader::find_batch;
use crate::recovery::set_aside::{copy_aside, rename_aside, warn_if_not_kept};
use crate::segment::file::{remove_derived, remove_segment, remove_snapshots};
use crate::segment::snapshot::load_producers_with_deleted;
use crate::segment::{LogStart, Segment};

/// What happens to the records that a truncation removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removed {
    /// They are gone.
    Deleted,
    /// They are kept in separate files.
    SetAside,
}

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
    /// Truncates the log to `end`, or to the base offset of the batch that contains `end`. The leader epochs, producer
    /// state, flushed end and high watermark are rolled back with it, and a flush in flight no longer advances the log.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn truncate_to(&mut self, end: Offset) -> Result<(), LogError> {
        self.check_usable()?;
        if end >= self.log_end {
            return Ok(());
        }

        self.next_generation();
        self.cut(end.max(self.start.batch), Removed::Deleted)
            .map_err(|error| self.fail(error))
    }

    /// Makes a failed log usable again (R13) by truncating it to the last successful sync, or to `end` if that is
    /// lower. If an earlier truncation or restart failed after it had begun to remove records, this completes it.
    ///
    /// Any flushed records that this removes may be the only copy, so they are *set aside*: kept in separate files
    /// until the log has received them again.
    ///
    /// # Errors
    /// A disk error; the log stays failed.
    pub fn truncate_after_failure(&mut self, end: Offset) -> Result<(), LogError> {
        self.failed = None;
        self.next_generation();
        if let Some(restart) = self.unfinished_restart.take() {
            return self.finish_restart(restart);
        }

        // A failed write may have left part of a batch, which never belonged to the log. Remove it first, because on a
        // full disk the truncation needs that space.
        let active = &self.active;
        let result = active
            .file
            .truncate(active.size())
            .map_err(at(&active.path));

        let intact_end = self.flushed_end.min(self.unfinished_cut.unwrap_or(end));
        let removed = if end < self.flushed_end {
            Removed::SetAside
        } else {
            Removed::Deleted
        };
        result
            .and_then(|()| self.cut(intact_end.min(end), removed))
            .map_err(|error| self.fail(error))
    }

    /// Truncates the files and the state to `to`.
    fn cut(&mut self, to: Offset, removed: Removed) -> Result<(), LogError> {
        let set_aside = removed == Removed::SetAside;
        Merge::finish_interrupted(&*self.dir, &self.path)?;

        let segments = self.shared.segments.read().clone();
        let end = to.max(segments[0].base);
        let last_index = segments
            .partition_point(|segment| segment.base <= end)
            .saturating_sub(1);
        let segment = Arc::clone(&segments[last_index]);
        let scan_from = segment.index.read().position_of(end);

        let has_gaps = self.shared.has_gaps();
        let mut retained_headers = Vec::new();
        // If the whole segment is removed, do not read it, because it may be corrupt.
        let size = if end == segment.base {
            0
        } else {
            segment.size()
        };
        let first_cut = find_batch(&segment, scan_from, size, has_gaps, |header| {
            let is_retained = header.end_offset() <= end;
            if is_retained {
                retained_headers.push(header.clone());
            }
            !is_retained
        });
        let (position, cut) = match first_cut? {
            Some((position, header)) if is_injected(Bug::ShortCut) => {
                (position + header.size as u64, header.end_offset())
            }
            Some((position, header)) => (position, header.base_offset.min(end)),
            None => (size, end),
        };

        assert!(
            position <= segment.size(),
            "{}: a truncation would extend the segment",
            segment.path
        );

        // First lower the positions that recovery expects the log to reach. Otherwise a crash during the truncation
        // would make the log look damaged.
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

        self.has_set_aside |= set_aside;
        if set_aside && position < segment.size() {
            let result = copy_aside(&*self.dir, &segment.path, position, segment.size());
            warn_if_not_kept(result, &segment.path);
        }

        self.unfinished_cut = Some(cut);
        self.remove_trailing_segments(&segments[last_index + 1..], set_aside)?;
        segment.set_size(position);
        segment.read_ends.on_truncated();
        *segment.fallback_timestamp.lock() = None;
        *segment.ends_with_gap.lock() = false;
        let interval = self.options.index_interval_bytes;
        segment
            .index
            .write()
            .replace_from(scan_from, &retained_headers, interval);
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
        self.unfinished_cut = None;

        self.finish_cut(&segments[..=last_index], &retained_headers, position)
    }

    /// Rebuilds and syncs the state that is derived from the records, after the log was cut at byte `position` of the
    /// last of `segments`. `retained_headers` are the last batches of that segment.
    fn finish_cut(
        &mut self,
        segments: &[Arc<Segment<D>>],
        retained_headers: &[BatchHeader],
        position: u64,
    ) -> Result<(), LogError> {
        let cut = self.log_end;
        let has_gaps = self.shared.has_gaps();

        self.closed_saves.clear();
        remove_snapshots(&*self.dir, &self.path, |offset| offset > cut)?;
        if !is_injected(Bug::KeepProducers) {
            self.producers =
                load_producers_with_deleted(&*self.dir, &self.path, segments, cut, has_gaps)?;
        }

        // The old index refers to batches that are gone. The sync below makes its replacement durable before anything
        // is appended in their place.
        self.save_ticket().write()?;

        // If the segment's batches may end below `cut`, only the name of a new segment preserves the log end (S34).
        let last_end = retained_headers.last().map(BatchHeader::end_offset);
        let known_end = last_end.or((position == 0).then_some(self.active.base));
        if has_gaps && known_end != Some(cut) {
            self.skip_to(cut)?;
        }
        self.sync_now()?;

        assert!(
            self.start.offset <= self.log_end,
            "{}: the log start is above the log end",
            self.path
        );
        self.assert_positions_ordered();
        Ok(())
    }

    /// Removes the segments at the end of the log, last one first. With `set_aside`, their files are kept under another name.
    fn remove_trailing_segments(
        &self,
        later: &[Arc<Segment<D>>],
        set_aside: bool,
    ) -> Result<(), LogError> {
        for segment in later.iter().rev() {
            if set_aside {
                remove_derived(&*self.dir, &self.path, segment.base)?;
                rename_aside(&*self.dir, &segment.path)?;
            } else {
                remove_segment(&*self.dir, &self.path, segment.base)?;
            }

            // Update the list after each file, so that the truncation can be retried if a later step fails.
            let last = self.shared.segments.write().pop();
            assert!(
                last.is_some_and(|last| Arc::ptr_eq(&last, segment)),
                "{}: the segments changed during a truncation",
                self.path
            );
        }
        Ok(())
    }

    /// Durably lowers the clean end, the offset up to which the log is compacted, to `end`. The records that the log
    /// receives from there on are not compacted.
    pub(crate) fn lower_clean_end_to(&self, end: Offset) -> Result<(), LogError> {
        if self.shared.compacted().clean_end > end {
            self.rewriter().update_compacted(|previous| Compacted {
                clean_end: end,
                ..previous
            })?;
        }
        Ok(())
    }

    /// Lowers the log start to `end` if the truncation removed the batch that contained it. Also lowers the clean end.
    fn lower_start_to(&mut self, end: Offset) -> Result<(), LogError> {
        if end < self.start.offset {
            self.start = LogStart::at_batch(end);
            self.shared.set_start(self.start);
            self.shared.set_flushed_start(self.flushed_start().min(end));
        }
        self.lower_clean_end_to(end)
    }
}
