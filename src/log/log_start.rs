//! The start of a log. Records below it are deleted for good: by retention, on request, or because a
//! follower has fallen behind its leader's log start (R15).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_record::{LeaderEpochCache, ProducerStates};
use quorate_types::Offset;

use crate::checkpoint::Positions;
use crate::clean::{CLEAN_FILE, Compacted};
use crate::dir::{Dir, remove_if_there};
use crate::error::{LogError, at};
use crate::partition_log::PartitionLog;
use crate::segment::{LogStart, Segment};
use crate::segment_file::{remove_segment, remove_segments, remove_snapshots};

impl<D: Dir> PartitionLog<D> {
    /// Deletes the records below `start`, for readers at once. The next flush makes that durable, and after it the
    /// segments entirely below can be removed (R15). Changes nothing while the start is above the high watermark or the
    /// flushed end. Never syncs.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn delete_before(&mut self, start: LogStart) -> Result<(), LogError> {
        self.check_usable()?;
        let last = self.high_watermark.min(self.flushed_end);
        if start.offset <= self.start.offset || start.offset > last {
            return Ok(());
        }
        let raised = self.raise_start(start);
        raised.map_err(|error| self.fail(error))
    }

    fn raise_start(&mut self, start: LogStart) -> Result<(), LogError> {
        if start.offset == self.log_end && self.active.size() > 0 {
            // No record is left in the active segment, so it can go like the others.
            self.roll()?;
        }
        self.start = start;
        self.shared.set_start(start);
        // A new positions file that waits for its flush lacks this start.
        self.next_positions = None;
        self.write_positions(self.durable_positions())
    }

    /// The log start on disk. A restart never begins below it.
    pub fn flushed_start(&self) -> Offset {
        self.shared.flushed_start()
    }

    /// Whether records or the log start wait for a flush.
    pub fn must_flush(&self) -> bool {
        self.flushed_end < self.log_end || self.flushed_start() < self.start.offset
    }

    /// A flush has made a log start durable. What is entirely below it leaves the log.
    pub(crate) fn on_start_flushed(&mut self, start: Offset) {
        if start <= self.flushed_start() {
            return;
        }
        self.shared.set_flushed_start(start);
        let mut segments = self.shared.segments.write();
        let reached = segments.partition_point(|segment| segment.base <= start);
        let below = reached.saturating_sub(1);
        if below > 0 {
            // Their lists of aborted transactions go with them (TX-6).
            self.shared.rewrites.fetch_add(1, Ordering::AcqRel);
            segments.drain(..below);
            self.has_deleted = true;
        }
    }

    /// The first offset of the batch that covers `offset`; `offset` itself if there is no such
    /// batch.
    ///
    /// # Errors
    /// A disk error, or a segment with corrupt headers.
    pub fn base_of_batch_at(&self, offset: Offset) -> Result<Offset, LogError> {
        Ok(self.reader().base_of_batch_at(offset)?)
    }

    /// Deletes all records and restarts with an empty log at `start`. Durable on return. For a
    /// follower outside the ISR that has fallen behind its leader's log start (R15).
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing until it is opened again.
    pub fn truncate_fully_and_start_at(&mut self, start: Offset) -> Result<(), LogError> {
        self.check_usable()?;
        self.next_generation();
        let restarted = self.restart_empty(start);
        restarted.map_err(|error| {
            self.needs_reopen = true;
            self.fail(error)
        })
    }

    fn restart_empty(&mut self, start: Offset) -> Result<(), LogError> {
        let empty_at = |start| Positions {
            high_watermark: start,
            recovery_point: start,
            log_start: start,
        };
        // First write the positions that recovery expects the log to reach. After a crash, recovery finds a log that ends
        // below its start, and empties it as well. A lower start has to wait until no segment is left above it: recovery would
        // take the records before that for lost.
        let first = start.max(self.start.offset);
        self.replace_positions(empty_at(first))?;
        self.checkpointed = empty_at(start);
        // Then reset the state derived from the log, so that a crash cannot leave it to the new
        // log.
        self.epochs = LeaderEpochCache::default();
        self.producers = ProducerStates::default();
        self.closed_saves.clear();
        self.unsaved_bytes = 0;
        remove_snapshots(&*self.dir, &self.path, |offset| offset > Offset::ZERO)?;
        self.dir.sync_dir(&self.path).map_err(at(&self.path))?;
        let segments = self.shared.segments.read().clone();
        for segment in segments.iter().rev() {
            remove_segment(&*self.dir, &self.path, segment.base)?;
        }
        // Deleted segments may be there as well. They could now be above the start.
        remove_segments(&*self.dir, &self.path, |_| true)?;
        self.has_deleted = false;
        self.active = Arc::new(Segment::open(&*self.dir, &self.path, start)?);
        self.active_since = None;
        *self.shared.segments.write() = vec![Arc::clone(&self.active)];
        self.shared.truncate_tail(Offset::ZERO);
        self.start = LogStart::at_batch(start);
        self.shared.set_start(self.start);
        self.shared.set_flushed_start(start);
        self.log_end = start;
        self.flushed_end = start;
        self.high_watermark = start;
        self.dirty.clear();
        self.dirty_folder = true;
        self.sync_now()?;
        if first != start {
            self.replace_positions(empty_at(start))?;
        }
        // Only now: the next opening would take what is left of the old log for a whole one.
        remove_if_there(&*self.dir, &format!("{}/{CLEAN_FILE}", self.path))?;
        self.shared.set_compacted(Compacted::default());
        self.dir.sync_dir(&self.path).map_err(at(&self.path))
    }
}
