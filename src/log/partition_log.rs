//! The log of one partition, from its only writer's point of view.

use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_record::{Batch, LeaderEpochCache, ProducerStates};
use quorate_types::{Bug, LeaderEpoch, Offset, Timestamp, is_injected};

use crate::checkpoint::Positions;
use crate::dir::{Dir, DirFile, OpenMode, replace_file, write_new};
use crate::error::{LogError, at};
use crate::flush::{FlushDone, FlushTicket};
use crate::options::LogOptions;
use crate::reader::{LogReader, LogShared};
use crate::save::{EvictionMark, SaveGate, SaveTicket};
use crate::segment::{LogStart, Segment};
use crate::settled_end::SettledEnd;
use crate::space::DiskFull;
use crate::tail::TailBudget;

pub(crate) const POSITIONS_FILE: &str = "checkpoint";

/// The positions file is rewritten when it exceeds this size, in bytes.
const POSITIONS_MAX: u64 = 64 << 10;

/// After a kill, a start checks the records above the last checkpoint. So a checkpoint is due after this many bytes.
const CHECKPOINT_BYTES: u64 = 16 << 20;

/// A flush in flight. Only its result shows whether the data reached the disk: the kernel reports
/// an error once, so a second sync of the same file could succeed after the first one failed (R13).
pub(crate) struct FlushInFlight<D: Dir> {
    files: Vec<Arc<D::File>>,
    folder: bool,
    /// The log itself has synced the records below this offset meanwhile. They count when the flush
    /// succeeds.
    synced: Offset,
    /// The log start that it makes durable.
    pub(crate) start: Offset,
}

/// The log of one partition. End offsets are exclusive.
pub struct PartitionLog<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) path: String,
    pub(crate) options: LogOptions,
    pub(crate) shared: Arc<LogShared<D>>,
    /// The segment that receives appends; the last of the shared ones.
    pub(crate) active: Arc<Segment<D>>,
    /// When the first batch was appended after the log was opened or the last segment closed. The
    /// active segment's age counts from here.
    pub(crate) active_since: Option<Timestamp>,
    pub(crate) start: LogStart,
    /// Segments below the start have left the log, and their files are to be removed.
    pub(crate) has_deleted: bool,
    pub(crate) log_end: Offset,
    pub(crate) flushed_end: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) epochs: LeaderEpochCache,
    pub(crate) producers: ProducerStates,
    pub(crate) settled: SettledEnd,
    /// How often the log was truncated or restarted at another offset since it was opened.
    pub(crate) generation: u64,
    pub(crate) instance: u64,
    /// Files with unsynced content.
    pub(crate) dirty: Vec<Arc<D::File>>,
    /// Whether the directory has unsynced names.
    pub(crate) dirty_folder: bool,
    pub(crate) in_flight: Option<FlushInFlight<D>>,
    /// The error after which the log accepts nothing (R13).
    pub(crate) failed: Option<String>,
    /// The files are in an inconsistent state, and only opening the log again repairs them.
    pub(crate) needs_reopen: bool,
    /// The positions file, while it has to be synced: a node with 10,000 partitions cannot keep two files of each
    /// open.
    pub(crate) positions: Weak<D::File>,
    /// The last positions written to it.
    pub(crate) checkpointed: Positions,
    /// A new positions file with these positions. It takes the place of the old one when a flush has synced it.
    pub(crate) next_positions: Option<(Arc<D::File>, Positions)>,
    /// Recovery cut data from the damaged log and kept it.
    pub(crate) has_set_aside: bool,
    pub(crate) save_gate: SaveGate,
    /// Closed segments that are not saved yet.
    pub(crate) closed_saves: Vec<SaveTicket<D>>,
    pub(crate) saved_at: Duration,
    /// Bytes of the active segment that the last save does not cover.
    pub(crate) unsaved_bytes: u64,
    /// Bytes appended since the last checkpoint.
    pub(crate) unchecked_bytes: u64,
    pub(crate) appended_bytes: u64,
    pub(crate) eviction: Option<EvictionMark>,
}

impl<D: Dir> PartitionLog<D> {
    /// The first offset of the log.
    pub fn log_start(&self) -> Offset {
        self.start.offset
    }

    /// Where the log begins, with the batch there.
    pub fn start(&self) -> LogStart {
        self.start
    }

    /// The partition's name for people, such as `orders-3`: the name of its directory without the
    /// topic id.
    pub fn name(&self) -> &str {
        let folder = self.path.rsplit('/').next().unwrap_or(&self.path);
        folder.rsplit_once('.').map_or(folder, |(name, _)| name)
    }

    /// The first offset of the active segment, and whether it has records.
    pub fn active_segment(&self) -> (Offset, bool) {
        (self.active.base, self.active.size() > 0)
    }

    /// The offset of the next record (LEO).
    pub fn log_end(&self) -> Offset {
        self.log_end
    }

    /// Every record below this offset is on disk (R13).
    pub fn flushed_end(&self) -> Offset {
        self.flushed_end
    }

    /// The high watermark; right after opening, the checkpointed one.
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// The leader epoch of the last batch, or a newer one that has begun since.
    pub fn last_epoch(&self) -> Option<LeaderEpoch> {
        self.epochs.last()
    }

    /// The leader epoch of the last record; `None` if there are no records.
    pub fn last_record_epoch(&self) -> Option<LeaderEpoch> {
        let last = self.log_end.get().checked_sub(1).map(Offset::new)?;
        (last >= self.start.offset).then(|| self.epochs.epoch_at(last))?
    }

    /// Limits the batches kept in memory to a budget shared by all logs.
    pub fn share_tail(&self, budget: Arc<TailBudget>) {
        self.shared.share_tail(budget);
    }

    /// The leader epochs with their first offsets.
    pub fn epochs(&self) -> &LeaderEpochCache {
        &self.epochs
    }

    /// The state of the idempotent producers.
    pub fn producers(&self) -> &ProducerStates {
        &self.producers
    }

    /// Ends a round of counting the producers' silence (see [`ProducerStates::age`]). Returns how
    /// many producers were forgotten. Opening or truncating the log rebuilds the state. Producers
    /// that the log or a snapshot still mentions are then known again, and their silence counts
    /// from that moment.
    pub fn age_producers(&mut self) -> usize {
        if is_injected(Bug::EvictOpenProducer) {
            self.producers.close_all();
        }
        self.producers.age()
    }

    /// How often the log was truncated or restarted at another offset since it was opened.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Bytes appended since the log was opened. Truncation, retention and compaction do not lower it.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// A number that no other log of this process has, not even an earlier one in the same directory.
    pub fn instance(&self) -> u64 {
        self.instance
    }

    /// A reader that other threads can use.
    pub fn reader(&self) -> LogReader<D> {
        LogReader::new(Arc::clone(&self.shared))
    }

    /// Applies new settings. The current segment keeps its records.
    pub fn set_options(&mut self, options: LogOptions) {
        self.options = options;
    }

    /// Whether the log accepts records. It does not after a failed write or sync, until it is truncated (R13).
    pub fn is_usable(&self) -> bool {
        self.failed.is_none()
    }

    pub(crate) fn check_usable(&self) -> Result<(), LogError> {
        match &self.failed {
            Some(why) => Err(LogError::Failed(why.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn fail(&mut self, error: LogError) -> LogError {
        self.failed = Some(error.to_string());
        error
    }

    /// Appends a batch, which already has its offset and epoch, to the page cache. `now` decides
    /// whether the segment is old enough to be closed.
    ///
    /// # Errors
    /// [`LogError::NotAtEnd`], [`LogError::EpochFell`] and [`LogError::DiskFull`] change nothing.
    /// After a disk error the log accepts nothing until it is truncated (R13).
    pub fn append(&mut self, batch: &Batch, now: Timestamp) -> Result<(), LogError> {
        self.append_all(std::slice::from_ref(batch), now)
    }

    /// Appends several batches. Those that share a segment need only one write.
    ///
    /// # Errors
    /// [`LogError::NotAtEnd`], [`LogError::EpochFell`] and [`LogError::DiskFull`] change nothing,
    /// whichever batch causes them. After a disk error the log accepts nothing until it is
    /// truncated (R13).
    pub fn append_all(&mut self, batches: &[Batch], now: Timestamp) -> Result<(), LogError> {
        self.check_usable()?;
        self.check_batches(batches, false)?;
        self.write_batches(batches, now)
    }

    /// Checks that the batches continue the log. Returns whether offsets are missing before, between or
    /// in them.
    pub(crate) fn check_batches(
        &self,
        batches: &[Batch],
        has_gaps: bool,
    ) -> Result<bool, LogError> {
        let (mut end, mut last) = (self.log_end, self.last_record_epoch());
        let mut leaves_gaps = false;
        for batch in batches {
            let (expected, got) = (end, batch.base_offset());
            if !batch.header().follows(expected, has_gaps) {
                return Err(LogError::NotAtEnd { expected, got });
            }
            leaves_gaps |= got > expected || !batch.header().is_dense();
            let got = batch.leader_epoch();
            if let Some(higher) = last.filter(|epoch| got < *epoch) {
                return Err(LogError::EpochFell { last: higher, got });
            }
            (end, last) = (batch.end_offset(), Some(got));
        }
        Ok(leaves_gaps)
    }

    /// Writes batches that were checked.
    pub(crate) fn write_batches(
        &mut self,
        batches: &[Batch],
        now: Timestamp,
    ) -> Result<(), LogError> {
        self.claim_space(batches.iter().map(|batch| batch.size() as u64).sum())?;
        self.write_claimed(batches, now)
    }

    /// The same without a look at the free space.
    pub(crate) fn write_claimed(
        &mut self,
        batches: &[Batch],
        now: Timestamp,
    ) -> Result<(), LogError> {
        let mut rest = batches;
        while let [first, ..] = rest {
            if self.must_roll(first, now) {
                self.roll().map_err(|error| self.fail(error))?;
            }
            let fitting = self.count_fitting(rest);
            let (run, later) = rest.split_at(fitting);
            self.write_run(run, now)?;
            rest = later;
        }
        Ok(())
    }

    /// Claims disk space for this many bytes of records. Appends do this themselves.
    ///
    /// # Errors
    /// [`DiskFull`] if the records would use up the disk's reserve.
    pub fn claim_space(&self, bytes: u64) -> Result<(), DiskFull> {
        self.dir.claim_space(bytes)
    }

    /// How many of the batches fit into the active segment; at least one.
    fn count_fitting(&self, batches: &[Batch]) -> usize {
        let mut size = self.active.size();
        let fits = |batch: &&Batch| {
            size += batch.size() as u64;
            size <= self.options.segment_bytes
        };
        batches.iter().take_while(fits).count().max(1)
    }

    fn write_run(&mut self, run: &[Batch], now: Timestamp) -> Result<(), LogError> {
        let segment = Arc::clone(&self.active);
        let written = match run {
            [one] => segment.file.append(&[one.bytes()]),
            many => {
                let parts: Vec<&[u8]> = many.iter().map(|batch| &batch.bytes()[..]).collect();
                segment.file.append(&parts)
            }
        };
        if let Err(error) = written {
            return Err(self.fail(at(&segment.path)(error)));
        }
        self.active_since.get_or_insert(now);
        let interval = self.options.index_interval_bytes;
        let mut position = segment.size();
        let mut index = segment.index.write();
        for batch in run {
            index.note(batch.header(), position, interval);
            position += batch.size() as u64;
            let (epoch, base) = (batch.leader_epoch(), batch.base_offset());
            self.epochs.note_records(epoch, base, batch.end_offset());
            self.producers.update(batch.header());
            self.log_end = batch.end_offset();
        }
        drop(index);
        self.unsaved_bytes += position - segment.size();
        self.unchecked_bytes += position - segment.size();
        self.appended_bytes += position - segment.size();
        segment.set_size(position);
        self.shared.cache_tail(run);
        self.mark_dirty(&segment.file);
        Ok(())
    }

    fn must_roll(&self, batch: &Batch, now: Timestamp) -> bool {
        let size = self.active.size();
        if size == 0 {
            return false;
        }
        let options = &self.options;
        let max_age = match size {
            LogOptions::EARLY_BYTES.. => options.segment_ms.min(options.early_ms),
            _ => options.segment_ms,
        };
        let age = self
            .active_since
            .map_or(0, |since| now.millis() - since.millis());
        size + batch.size() as u64 > options.segment_bytes
            || u64::try_from(age).is_ok_and(|millis| millis >= max_age)
    }

    pub(crate) fn mark_dirty(&mut self, file: &Arc<D::File>) {
        if !self.dirty.iter().any(|dirty| Arc::ptr_eq(dirty, file)) {
            self.dirty.push(Arc::clone(file));
        }
    }

    /// Closes the active segment and starts the next. The next flush syncs both, and the name of the new one.
    pub(crate) fn roll(&mut self) -> Result<(), LogError> {
        let closed = self.save_ticket();
        self.closed_saves.push(closed);
        let segment = Arc::new(Segment::open(&*self.dir, &self.path, self.log_end)?);
        self.shared.segments.write().push(Arc::clone(&segment));
        self.active = segment;
        self.active_since = None;
        self.dirty_folder = true;
        Ok(())
    }

    /// Syncs everything immediately. If a flush is in flight, the result counts only when that
    /// flush succeeds.
    pub(crate) fn sync_now(&mut self) -> Result<(), LogError> {
        let in_flight = self.in_flight.iter().flat_map(|flight| &flight.files);
        for file in in_flight.chain(&self.dirty) {
            file.sync_data().map_err(at(&self.path))?;
        }
        if self.dirty_folder || self.in_flight.as_ref().is_some_and(|flight| flight.folder) {
            self.dir.sync_dir(&self.path).map_err(at(&self.path))?;
        }
        self.on_synced();
        Ok(())
    }

    /// Everything that was written is on disk.
    pub(crate) fn on_synced(&mut self) {
        self.dirty.drain(..).for_each(|file| file.on_all_synced());
        self.dirty_folder = false;
        // The next checkpoint begins another one.
        self.next_positions = None;
        match &mut self.in_flight {
            Some(flight) => {
                flight.synced = self.log_end;
                flight.start = self.checkpointed.log_start;
            }
            None => {
                self.flushed_end = self.log_end;
                self.on_start_flushed(self.checkpointed.log_start);
            }
        }
    }

    /// Begins a leader epoch at the log end. A restart knows only epochs that have records (R4).
    ///
    /// # Errors
    /// [`LogError::Failed`] if the log accepts nothing.
    pub fn begin_epoch(&mut self, epoch: LeaderEpoch) -> Result<(), LogError> {
        self.check_usable()?;
        self.epochs.assign(epoch, self.log_end);
        Ok(())
    }

    /// Syncs all records. If a flush is in flight, they count when it succeeds.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn sync(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        self.sync_now().map_err(|error| self.fail(error))
    }

    /// Starts a flush. Returns `None` if nothing is dirty, if a flush is in flight, or if the log
    /// has failed.
    pub fn start_flush(&mut self) -> Option<FlushTicket<D>> {
        let clean = self.dirty.is_empty() && !self.dirty_folder;
        if clean || self.in_flight.is_some() || self.failed.is_some() {
            return None;
        }
        let files = std::mem::take(&mut self.dirty);
        let folder = std::mem::take(&mut self.dirty_folder);
        self.in_flight = Some(FlushInFlight {
            files: files.clone(),
            folder,
            synced: Offset::ZERO,
            start: self.checkpointed.log_start,
        });
        Some(FlushTicket {
            dir: Arc::clone(&self.dir),
            files,
            folder: folder.then(|| self.path.clone()),
            end: self.log_end,
            generation: self.generation,
            log: self.instance,
        })
    }

    /// Handles the result of a flush. If the log was truncated after the flush began, the flushed
    /// end does not count (R13).
    ///
    /// # Errors
    /// The flush failed. The log accepts nothing until it is truncated.
    pub fn complete_flush(&mut self, done: FlushDone) -> Result<(), LogError> {
        let in_flight = self.in_flight.take();
        let synced = in_flight.as_ref().map(|flight| flight.synced);
        if let Some(error) = done.error {
            return Err(self.fail(at(&self.path)(error)));
        }
        if self.failed.is_some() {
            // Another sync of the same files has failed meanwhile. The kernel did not report that
            // error to this one.
            return Ok(());
        }
        let end = synced.unwrap_or_default();
        self.flushed_end = self.flushed_end.max(end);
        if done.generation == self.generation || is_injected(Bug::StaleFlush) {
            self.flushed_end = self.flushed_end.max(done.end);
        }
        if let Some(flight) = &in_flight {
            self.on_start_flushed(flight.start);
        }
        let files = in_flight.map_or_else(Vec::new, |flight| flight.files);
        self.take_next_positions(&files)
            .map_err(|error| self.fail(error))
    }

    /// Sets the high watermark, limited to the log. The next checkpoint writes it to disk.
    pub fn set_high_watermark(&mut self, high_watermark: Offset) {
        self.high_watermark = high_watermark.min(self.log_end).max(self.start.offset);
    }

    /// Writes the high watermark and the recovery point for a restart, if they have changed. A
    /// checkpoint survives a process crash at once, and a power loss after the next flush.
    ///
    /// # Errors
    /// A disk error.
    pub fn checkpoint(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        if !self.must_checkpoint() {
            return Ok(());
        }
        let written = self.write_positions(self.durable_positions());
        written.map_err(|error| self.fail(error))
    }

    /// Whether the positions have changed since the last checkpoint.
    pub fn must_checkpoint(&self) -> bool {
        self.durable_positions() != self.checkpointed
    }

    /// Whether a start after a kill would have to check many bytes, since none was checkpointed for so long.
    pub fn has_much_to_check(&self) -> bool {
        self.unchecked_bytes >= CHECKPOINT_BYTES
    }

    pub(crate) fn durable_positions(&self) -> Positions {
        Positions {
            // A power loss may take records above the flushed end. That must not count as damage
            // (R9, R10).
            high_watermark: self.high_watermark.min(self.flushed_end),
            recovery_point: self.flushed_end,
            log_start: self.start.offset,
        }
    }

    pub(crate) fn write_positions(&mut self, now: Positions) -> Result<(), LogError> {
        let positions = match self.positions.upgrade() {
            Some(open) => open,
            None => open_positions(&*self.dir, &self.path)?,
        };
        self.positions = Arc::downgrade(&positions);
        let size = positions.len().map_err(at(&self.path))?;
        positions.append(&[&now.encode()]).map_err(at(&self.path))?;
        self.mark_dirty(&positions);
        self.checkpointed = now;
        self.unchecked_bytes = 0;
        if size > POSITIONS_MAX && self.next_positions.is_none() {
            let written = write_new(&*self.dir, &self.path, POSITIONS_FILE, &now.encode());
            let next = Arc::new(written.map_err(at(&self.path))?.0);
            self.mark_dirty(&next);
            self.next_positions = Some((next, now));
        }
        Ok(())
    }

    /// Renames the new positions file if the flush of these files has synced it.
    fn take_next_positions(&mut self, flushed: &[Arc<D::File>]) -> Result<(), LogError> {
        let next = self
            .next_positions
            .take_if(|(next, _)| flushed.iter().any(|file| Arc::ptr_eq(file, next)));
        if let Some((_, positions)) = next {
            let path = format!("{}/{POSITIONS_FILE}", self.path);
            let renamed = self.dir.rename(&format!("{path}.tmp"), &path);
            renamed.map_err(at(&path))?;
            self.dirty_folder = true;
            self.positions = Weak::new();
            // Later positions were written to the old file.
            self.checkpointed = positions;
        }
        Ok(())
    }

    pub(crate) fn replace_positions(&mut self, now: Positions) -> Result<(), LogError> {
        replace_file(&*self.dir, &self.path, POSITIONS_FILE, &now.encode())
            .map_err(at(&self.path))?;
        self.positions = Weak::new();
        self.next_positions = None;
        Ok(())
    }

    /// Flushes the log and writes everything that speeds up the next opening.
    ///
    /// # Errors
    /// A disk error, or [`LogError::Failed`] while a flush is in flight: it may have met an error
    /// that no later sync would report (R13).
    pub fn close(self) -> Result<(), LogError> {
        let dir = Arc::clone(&self.dir);
        Self::close_all(&dir, vec![self], || {}).remove(0)
    }

    pub(crate) fn save_before_close(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        if self.in_flight.is_some() {
            let why = "a flush is still in flight, and its outcome is unknown";
            return Err(LogError::Failed(why.to_owned()));
        }
        for closed in std::mem::take(&mut self.closed_saves) {
            closed.run()?;
        }
        if let Some(removal) = self.removal_ticket() {
            removal.run()?;
        }
        // A pass of compaction that has not ended yet changes nothing from now on.
        self.next_generation();
        if self.unsaved_bytes > 0 {
            self.save_ticket().run()?;
        }
        Ok(())
    }
}

pub(crate) fn open_positions<D: Dir>(dir: &D, folder: &str) -> Result<Arc<D::File>, LogError> {
    let path = format!("{folder}/{POSITIONS_FILE}");
    let file = dir.open(&path, OpenMode::Append).map_err(at(&path))?;
    Ok(Arc::new(file))
}
