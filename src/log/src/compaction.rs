//! Log compaction, which keeps only the last record of each key (R20). A pass rewrites the closed segments, oldest
//! first, while the log stays in use ([`crate::segment::rewrite`]).
//!
//! Recovery derives the leader epochs and the producer state from the batches, and after a power loss also the end of
//! each segment. Compaction therefore keeps some batches even if they have no records left: the first and last batch of
//! each epoch, the last batches of each producer, and the last batch of each segment.
//!
//! Two offsets recur here. The *clean end* is the offset up to which the log has been compacted. The *tombstone
//! horizon* is the offset below which tombstones may be removed, because all in-sync replicas have long since applied
//! them.
//!
//! Below the clean end, no batch belongs to a transaction: aborted records are removed, and committed ones become
//! ordinary records. Transaction markers can then expire like tombstones (TX-10).

pub(crate) mod clean;
pub(crate) mod merge;
pub(crate) mod offset_map;
pub(crate) mod settled_end;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_record::{AbortedBatches, Batch, BatchHeader, ScannedRecord};
use quorate_types::{Bug, Offset, is_injected};
use tracing::{debug, error_span};

use crate::compaction::clean::Compacted;
use crate::compaction::offset_map::OffsetMap;
use crate::error::LogError;
use crate::fs::{Dir, DirFile};
use crate::partition::log::{PartitionLog, partition_name};
use crate::reader::LogReader;
use crate::segment::Segment;
use crate::segment::rewrite::{BLOCK, NewSegment, Replaced, Rewriter};
use crate::segment::snapshot::load_producers;

/// One compaction pass. It blocks on the disk, so run it on a separate thread.
pub struct CompactionTicket<D: Dir> {
    rewriter: Rewriter<D>,
    /// Below this offset, no key has two records.
    clean_end: Offset,
    up_to: Offset,
    /// The tombstone horizon. Tombstones below this offset are removed.
    horizon: Offset,
    has_old_tombstones: bool,
    /// The offset after the last committed transaction marker.
    markers_end: Offset,
    /// Adjacent segments are merged up to this size in bytes.
    merged_bytes: u64,
    /// The first offset of each leader epoch.
    epoch_starts: BTreeSet<Offset>,
    /// The log's cancellation count when the ticket was created.
    cancellations: u64,
}

impl<D: Dir> PartitionLog<D> {
    /// Below this offset, no key has two records (R20).
    pub fn clean_end(&self) -> Offset {
        self.compacted().clean_end
    }

    /// The log's compaction state.
    pub fn compacted(&self) -> Compacted {
        let mut compacted = self.shared.compacted();
        let source_clean_end = compacted.source_clean_end;
        if compacted.clean_end < source_clean_end && source_clean_end <= self.flushed_end {
            compacted.clean_end = source_clean_end;
            // Assume that the copied records include a tombstone, because only a pass can count them.
            compacted.tombstones = compacted.tombstones.max(1);
        }

        // Deleted records count as clean.
        compacted.clean_end = compacted.clean_end.max(self.start.offset);
        compacted
    }

    /// Durably records how far the logs that this one copies from have been compacted (OPS-10). Call it before
    /// appending their batches to this log.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn note_source_clean_end(&mut self, source_clean_end: Offset) -> Result<(), LogError> {
        let result = self.rewriter().update_compacted(|previous| Compacted {
            source_clean_end,
            ..previous
        });
        result.map(drop).map_err(|error| self.fail(error))
    }

    /// Prepares the log for batches from another replica, whose compaction state is `source`. Durably records which
    /// records that replica's compaction may have removed, and [`Compacted::copied_at`]. Call it before appending them.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn note_copied(&mut self, source: Compacted) -> Result<(), LogError> {
        if self.last_record_epoch().is_none() {
            self.forget_tombstones_above_end()?;
        }

        let result = self.rewriter().update_compacted(|previous| Compacted {
            compared_end: source.compared_end,
            tombstones_complete_from: source.tombstones_complete_from,
            copied_at: source.copied_at,
            ..previous
        });
        result.map(drop).map_err(|error| self.fail(error))
    }

    /// Whether the compaction state says that tombstones are missing at offsets above the log end.
    pub fn lacks_tombstones_above_end(&self) -> bool {
        self.shared.compacted().tombstones_complete_from > self.log_end
    }

    /// Durably records that no tombstone is missing from the log end on. Call it before the log receives records that
    /// replace ones that it has lost or truncated. Otherwise the next unclean election would raise the tombstone
    /// horizon above the new records, although they were never compacted (R20).
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn forget_tombstones_above_end(&mut self) -> Result<(), LogError> {
        if !self.lacks_tombstones_above_end() {
            return Ok(());
        }

        let result = self.rewriter().overwrite_compacted(|previous| Compacted {
            tombstones_complete_from: self.log_end,
            ..previous
        });
        result.map(drop).map_err(|error| self.fail(error))
    }

    /// The offset up to which the log may be compacted: the end of the closed segments that are committed and flushed,
    /// together with the markers of their transactions. Records below the tombstone `horizon` are known to be
    /// committed, even if this replica does not know its high watermark yet.
    ///
    /// Returns `None` while the log start is not durable, because a power loss could still bring back deleted records,
    /// which compaction must not touch.
    pub fn compactable_end(&self, horizon: Offset) -> Option<Offset> {
        let mut committed_end = self.high_watermark.max(horizon);
        if is_injected(Bug::CompactUncommitted) {
            committed_end = self.log_end();
        }

        self.shared.durable_first_batch()?;
        let closed_end = committed_end.min(self.flushed_end).min(self.active.base);
        Some(closed_end.min(self.settled_end(horizon)))
    }

    /// Closes the active segment, so that its records can be compacted.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn close_segment(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        match self.active.size() {
            0 => Ok(()),
            _ => self.roll().map_err(|error| self.fail(error)),
        }
    }

    /// Prepares the next compaction pass, or returns `None` if there is nothing to do.
    ///
    /// The pass changes no batch that begins at or above `up_to`, even in the same segment, and it removes the
    /// tombstones below `horizon`. With `merge_segments`, it also merges small adjacent segments. Because retention
    /// deletes whole segments, merging makes records that expire by age stay longer.
    pub fn compaction_ticket(
        &self,
        up_to: Offset,
        horizon: Offset,
        merge_segments: bool,
    ) -> Option<CompactionTicket<D>> {
        let compacted = self.compacted();
        let clean_end = compacted.clean_end;
        // A replica that is being copied must first receive everything that its source has already compacted.
        let compactable_end = self.compactable_end(horizon)?;
        if compactable_end < compacted.source_clean_end {
            return None;
        }

        let end = up_to.min(compactable_end).max(clean_end);

        let tombstone_horizon = horizon.min(clean_end);
        let has_old_tombstones = compacted.tombstones > 0 && tombstone_horizon > compacted.horizon;
        let epochs = self.epochs.entries().iter();
        let has_work = end > clean_end || has_old_tombstones;

        (has_work && self.failed.is_none()).then(|| CompactionTicket {
            rewriter: self.rewriter(),
            clean_end,
            up_to: end,
            horizon: tombstone_horizon,
            has_old_tombstones,
            markers_end: self.producers.markers_end().min(self.high_watermark),
            merged_bytes: if merge_segments {
                self.options.segment_bytes
            } else {
                0
            },
            epoch_starts: epochs.map(|(_, start)| *start).collect(),
            cancellations: self.shared.cancellations.load(Ordering::Acquire),
        })
    }

    /// Cancels the passes that are running or waiting to run. A running pass stops after its current block, and the
    /// segments that it has already replaced stay compacted. Never blocks.
    pub fn cancel_compaction(&self) {
        self.shared.cancellations.fetch_add(1, Ordering::AcqRel);
    }
}

/// The result of rewriting a segment.
enum Rewritten<'a, D: Dir> {
    /// All its records are retained.
    Unchanged,
    New(NewSegment<'a, D>),
    /// The pass was stopped early.
    Stopped,
}

impl<D: Dir> CompactionTicket<D> {
    /// Identifies the log that this ticket belongs to. See [`PartitionLog::instance`].
    pub fn log(&self) -> u64 {
        self.rewriter.log
    }

    /// Runs the pass. If `map` becomes full, the pass ends at that offset, and the next pass continues from there.
    /// `should_continue` is called after each MiB, and may block to throttle the pass or return `false` to stop it.
    ///
    /// Returns `None` if the pass was stopped early, or if records were deleted or truncated in the meantime.
    ///
    /// # Errors
    /// A disk error, or a corrupt segment. The log is unchanged, except for the segments that were already replaced.
    ///
    /// # Panics
    /// If `map` is not empty.
    pub fn run(
        self,
        map: OffsetMap,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<Compacted>, LogError> {
        assert!(
            map.is_empty(),
            "keys from another pass would remove the wrong records"
        );

        let partition = partition_name(&self.rewriter.folder);
        let _span = error_span!("compaction", %partition).entered();
        let shared = &self.rewriter.shared;
        let Some(_rewrite_guard) = shared.rewriting.try_lock() else {
            // A damaged segment is being repaired.
            return Ok(None);
        };

        let result = self.run_pass(map, || {
            should_continue()
                && !shared.is_repair_waiting.load(Ordering::Acquire)
                && shared.cancellations.load(Ordering::Acquire) == self.cancellations
        });
        if result.is_err() {
            self.rewriter.discard_all()?;
        }
        match result {
            // The records that the pass was reading were deleted or truncated, so the error does not indicate damage.
            Err(_) if self.rewriter.is_outdated() => Ok(None),
            result => result,
        }
    }

    fn run_pass(
        &self,
        mut map: OffsetMap,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<Compacted>, LogError> {
        let Some(clean_end) = self.find_last_offsets(&mut map, &mut should_continue)? else {
            return Ok(None);
        };

        let previous = self.rewriter.shared.compacted();
        if clean_end <= self.clean_end && !self.has_old_tombstones {
            return Ok(Some(previous));
        }

        // The pass also relies on markers above its clean end, which decide the transactions below it.
        let compared_end = clean_end.max(self.markers_end);
        let mut compacted = Compacted {
            clean_end,
            compared_end,
            horizon: self.horizon,
            tombstones_complete_from: self.horizon,
            ..Compacted::default()
        };

        // Record which records may go missing before any of them is removed.
        let before_rewrite = |previous| Compacted {
            compared_end,
            tombstones_complete_from: self.horizon,
            ..previous
        };
        if !self.rewriter.update_compacted(before_rewrite)? {
            return Ok(None);
        }
        if !self.rewrite_all(&map, &mut compacted, &mut should_continue)? {
            return Ok(None);
        }

        debug!(folder = self.rewriter.folder, done = ?compacted, "compacted a log");
        Ok(self
            .rewriter
            .update_compacted(|_| compacted)?
            .then_some(compacted))
    }

    /// Rewrites each segment below the clean end in which something changes. Returns `false` if the pass was stopped
    /// early.
    fn rewrite_all(
        &self,
        map: &OffsetMap,
        compacted: &mut Compacted,
        should_continue: &mut impl FnMut() -> bool,
    ) -> Result<bool, LogError> {
        let clean_end = compacted.clean_end;
        let mut segments = self.rewriter.shared.segments.read().clone();
        let last_batches = self.last_batches(&segments, clean_end)?;

        // Start with the oldest segment, because a tombstone must not be removed before the records that it deletes.
        let closed_count = segments.len().saturating_sub(1);
        let clean_count = segments.partition_point(|segment| segment.base < clean_end);
        // Keep one more segment than is rewritten, because its base offset is the end of the last rewritten segment.
        segments.truncate(clean_count.min(closed_count) + 1);
        while segments.len() > 1 {
            let mut tombstones = 0;
            let compact_batch = |batch: &Batch, is_aborted| {
                self.compact_batch(batch, is_aborted, map, clean_end, &mut tombstones)
            };
            // Keep all empty batches above this pass's clean end. An earlier, unfinished pass may have reached higher
            // offsets and emptied batches there, and `last_batches` does not say which of them recovery needs.
            let is_needed = |base: Offset| {
                base >= clean_end
                    || last_batches.contains(&base)
                    || self.epoch_starts.contains(&base)
            };

            let (count, rewritten) =
                self.rewrite(&segments, is_needed, compact_batch, should_continue)?;
            // The space of a replaced segment is freed only when the pass drops it.
            let old_segments: Vec<_> = segments.drain(..count).collect();
            compacted.tombstones += tombstones;
            match rewritten {
                Rewritten::Unchanged => {}
                Rewritten::Stopped => return Ok(false),
                Rewritten::New(new) => {
                    let size = new.stored.size;
                    let has_gaps = true;
                    let replaced = self.rewriter.replace(&old_segments, new, has_gaps)?;
                    if replaced == Replaced::Changed {
                        return Ok(false);
                    }
                    let old_size: u64 = old_segments.iter().map(|segment| segment.size()).sum();
                    compacted.removed_bytes += old_size.saturating_sub(size);

                    if replaced == Replaced::Done
                        && !unused_files(old_segments)
                            .all(|file| free_gradually(&file, should_continue))
                    {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Compacts one batch in a pass up to `clean_end`. Returns `None` if the batch is unchanged. Increments
    /// `tombstones` for each tombstone and transaction marker that a later pass has to remove.
    fn compact_batch(
        &self,
        batch: &Batch,
        is_aborted: bool,
        map: &OffsetMap,
        clean_end: Offset,
        tombstones: &mut u64,
    ) -> Option<Batch> {
        let header = batch.header();
        let is_clean = header.base_offset < clean_end;
        if header.is_control && header.base_offset >= self.horizon {
            *tombstones += u64::from(is_clean);
            return None;
        }

        let retains = |record: &ScannedRecord<'_>| {
            let Some(key) = record.key else {
                return !is_clean;
            };
            let is_superseded = map.last(key).is_some_and(|last| record.offset < last);
            if is_superseded || header.is_control || is_aborted && is_clean {
                return false;
            }
            let is_tombstone = !record.has_value && is_clean;
            let is_kept = record.offset >= self.horizon && !is_injected(Bug::DropTombstones);
            *tombstones += u64::from(is_tombstone && is_kept);
            !is_tombstone || is_kept
        };
        let reduced = batch.retain(retains).unwrap_or_default();

        let keeps_transactional_flag = is_injected(Bug::KeepFlag) && !header.is_control;
        if !header.is_transactional || !is_clean || keeps_transactional_flag {
            return reduced;
        }
        Some(
            reduced
                .unwrap_or_else(|| batch.clone())
                .without_transaction(),
        )
    }

    /// The base offsets of each producer's last batches below `end` and of those with recent idempotency keys, from which
    /// the producer state is rebuilt.
    fn last_batches(
        &self,
        segments: &[Arc<Segment<D>>],
        end: Offset,
    ) -> Result<BTreeSet<Offset>, LogError> {
        let rewriter = &self.rewriter;
        let has_gaps = rewriter.shared.has_gaps();
        if is_injected(Bug::DropProducers) {
            return Ok(BTreeSet::new());
        }

        let states = load_producers(&*rewriter.dir, &rewriter.folder, segments, end, has_gaps)?;
        let batches = states.iter().flat_map(|producer| producer.last);
        let bases = batches.map(|(_, _, base)| base);
        Ok(bases.chain(states.request_keys().offsets()).collect())
    }

    /// Fills `map` with the last offset of each key from the clean end on. Returns the offset that it reached, which is
    /// `up_to` unless the map became full. Returns `None` if the pass was stopped early.
    fn find_last_offsets(
        &self,
        map: &mut OffsetMap,
        should_continue: &mut impl FnMut() -> bool,
    ) -> Result<Option<Offset>, LogError> {
        let reader = LogReader::new(Arc::clone(&self.rewriter.shared));
        let Some(first) = self.rewriter.shared.durable_first_batch() else {
            return Ok(None);
        };
        let mut next = self.clean_end.max(first);
        map.reserve(self.up_to.get().saturating_sub(next.get()));

        while next < self.up_to {
            let mut slice = reader.read(next, self.up_to, BLOCK)?;
            if slice.to <= next {
                // `up_to` is inside this batch. That can happen if it is a tombstone horizon that comes from another
                // replica's log start.
                slice = reader.read(next, Offset::new(u64::MAX), 1)?;
            }
            if slice.to <= next {
                break;
            }

            next = slice.to;
            if !should_continue() {
                return Ok(None);
            }

            let aborted = AbortedBatches::new(&reader.aborted(slice.from..slice.to));
            let is_ignored = |header: &BatchHeader| {
                header.is_control
                    || aborted.contains(header) && !is_injected(Bug::AbortedRecordIsLast)
            };
            for batch in split(slice.bytes)?
                .iter()
                .filter(|batch| !is_ignored(batch.header()))
            {
                if !map.has_room(batch.header().record_count as usize, batch.end_offset()) {
                    return Ok(Some(batch.base_offset()));
                }
                insert_keys(map, batch);
            }
        }
        Ok(Some(next))
    }

    /// Writes the retained records of the first segment to a new segment, followed by those of the next segments as
    /// long as they fit. The last entry of `segments` is not read: its base offset is the end of the segment before it.
    ///
    /// An empty batch is kept if its base offset `is_needed`, or if it ends a segment or an epoch. Returns the number
    /// of segments that were read.
    fn rewrite(
        &self,
        segments: &[Arc<Segment<D>>],
        is_needed: impl Fn(Offset) -> bool,
        mut compact_batch: impl FnMut(&Batch, bool) -> Option<Batch>,
        should_continue: &mut impl FnMut() -> bool,
    ) -> Result<(usize, Rewritten<'_, D>), LogError> {
        let mut new = self.rewriter.begin(&segments[0])?;
        let mut has_changed = false;
        let mut count = 0;

        for pair in segments.windows(2) {
            let segment = &pair[0];
            let end = pair[1].base;
            if count > 0 && new.stored.size + segment.size() > self.merged_bytes {
                break;
            }

            let is_kept = |batch: &Batch| {
                batch.header().record_count > 0
                    || batch.end_offset() == end
                    // The first batch of an epoch may be deleted when the log start advances. Recovery can then learn of the
                    // epoch only from its last batch.
                    || self.epoch_starts.contains(&batch.end_offset())
                    || is_needed(batch.base_offset())
            };

            let mut copy = |batch: Batch, is_aborted| {
                let reduced = compact_batch(&batch, is_aborted);
                has_changed |= reduced.is_some();
                let batch = reduced.unwrap_or(batch);
                if is_kept(&batch) {
                    new.add(&batch)
                } else {
                    has_changed = true;
                    Ok(())
                }
            };

            if !self.read_segment(segment, end, &mut copy, should_continue)? {
                self.rewriter.discard(new)?;
                return Ok((count, Rewritten::Stopped));
            }
            new.stored.end = end;
            count += 1;
        }

        if !has_changed && count == 1 {
            let copy = self.rewriter.discard(new)?;
            if !free_gradually(&copy, should_continue) {
                return Ok((count, Rewritten::Stopped));
            }
            return Ok((count, Rewritten::Unchanged));
        }
        new.flush()?;
        Ok((count, Rewritten::New(new)))
    }

    /// Calls `visit` with each batch of a segment, and whether it was aborted. Returns `false` if the pass was stopped
    /// early.
    fn read_segment(
        &self,
        segment: &Segment<D>,
        end: Offset,
        visit: &mut impl FnMut(Batch, bool) -> Result<(), LogError>,
        should_continue: &mut impl FnMut() -> bool,
    ) -> Result<bool, LogError> {
        let reader = LogReader::new(Arc::clone(&self.rewriter.shared));
        // The log start may have advanced since the pass began.
        let Some(first) = self.rewriter.shared.durable_first_batch() else {
            return Ok(false);
        };

        let mut next = segment.base.max(first);
        let is_whole = next == segment.base;
        let mut header_checksum = 0;
        while next < end {
            let slice = reader.read(next, end, BLOCK)?;
            if slice.to <= next {
                break;
            }
            next = slice.to;
            if !should_continue() {
                return Ok(false);
            }

            let aborted = AbortedBatches::new(&reader.aborted(slice.from..slice.to));
            for batch in split(slice.bytes)? {
                header_checksum = batch.header().extend_header_checksum(header_checksum);
                let is_aborted = aborted.contains(batch.header());
                visit(batch, is_aborted)?;
            }
        }

        if is_whole && header_checksum != segment.index.read().header_checksum() {
            // A corrupt offset must not be copied into a new segment, whose index would then confirm it.
            return Err(LogError::Corrupt {
                path: segment.path.clone(),
                position: 0,
                reason: "an offset or an epoch differs from the index".to_owned(),
            });
        }
        Ok(true)
    }
}

/// Adds the keys of a batch to the map. A batch that cannot be decoded is left unchanged, and must not supersede other
/// records.
fn insert_keys(map: &mut OffsetMap, batch: &Batch) {
    if batch.scan_all(|_| {}).is_err() {
        return;
    }

    let result = batch.scan_all(|record| {
        if let Some(key) = record.key {
            map.insert(key, record.offset);
        }
    });
    debug_assert!(result.is_ok(), "the batch has just been scanned");
}

/// The files of those segments that nobody else is using.
fn unused_files<D: Dir>(segments: Vec<Arc<Segment<D>>>) -> impl Iterator<Item = D::File> {
    segments
        .into_iter()
        .filter_map(Arc::into_inner)
        .filter_map(|segment| Arc::into_inner(segment.file))
}

/// Frees the space of a removed file one block at a time (S39). Returns `false` if the pass was stopped early.
fn free_gradually(file: &impl DirFile, should_continue: &mut impl FnMut() -> bool) -> bool {
    while file.shrink_removed(BLOCK as u64) {
        if !should_continue() {
            return false;
        }
    }
    true
}

fn split(bytes: bytes::Bytes) -> Result<Vec<Batch>, LogError> {
    Batch::split(bytes).map_err(|error| LogError::Corrupt {
        path: String::new(),
        position: 0,
        reason: error.to_string(),
    })
}
