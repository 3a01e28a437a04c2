//! Log compaction: of all records with the same key, only the last one stays (R20). One pass rewrites closed segments,
//! from the oldest on, while the log goes on ([`crate::rewrite`]).
//!
//! An opening derives leader epochs and producers from the batches, and after a power loss also the end of each segment.
//! So the first and the last batch of each epoch stay, the last batches of each producer, and the last batch of each segment,
//! even if they have no records any more.
//!
//! Below the clean end no batch belongs to a transaction: aborted records are gone, and committed ones are ordinary records.
//! So markers can go like tombstones (TX-10).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_record::{AbortedBatches, Batch, BatchHeader, ScannedRecord};
use quorate_types::{Bug, Offset, is_injected};
use tracing::debug;

use crate::clean::Compacted;
use crate::dir::Dir;
use crate::error::LogError;
use crate::offset_map::OffsetMap;
use crate::partition_log::PartitionLog;
use crate::reader::LogReader;
use crate::rewrite::{BLOCK, NewSegment, Replaced, Rewriter};
use crate::segment::Segment;
use crate::truncate::load_producers;

/// One pass of compaction. Run it on a thread of its own.
pub struct CompactionTicket<D: Dir> {
    rewriter: Rewriter<D>,
    /// Below it, no key has two records.
    clean_end: Offset,
    up_to: Offset,
    /// Tombstones below it are removed, too.
    horizon: Offset,
    has_old_tombstones: bool,
    /// Neighbours become one segment of at most this size.
    merged_bytes: u64,
    /// Where leader epochs begin.
    epoch_starts: BTreeSet<Offset>,
    /// The log's count of cancellations when the ticket was made.
    cancellations: u64,
}

impl<D: Dir> PartitionLog<D> {
    /// Below this offset, no key has two records (R20).
    pub fn clean_end(&self) -> Offset {
        self.compacted().clean_end
    }

    /// What the last pass of compaction has done.
    pub fn compacted(&self) -> Compacted {
        let mut compacted = self.shared.compacted();
        let copied = compacted.source_clean_end;
        if compacted.clean_end < copied && copied <= self.flushed_end {
            compacted.clean_end = copied;
            // Only a pass can count them.
            compacted.tombstones = compacted.tombstones.max(1);
        }
        // What was deleted is clean, too.
        compacted.clean_end = compacted.clean_end.max(self.start.offset);
        compacted
    }

    /// Notes durably how far the logs that this one copies from are clean (OPS-10). Call it before their batches are appended.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn note_source_clean_end(&mut self, source_clean_end: Offset) -> Result<(), LogError> {
        let noted = self.rewriter().note(|before| Compacted {
            source_clean_end,
            ..before
        });
        noted.map(drop).map_err(|error| self.fail(error))
    }

    /// Notes durably what may be missing in batches that another replica has compacted, and `copied_at`. Call it before they
    /// are appended.
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn note_copied(&mut self, other: Compacted) -> Result<(), LogError> {
        if self.last_record_epoch().is_none() {
            self.forget_tombstones_above_end()?;
        }

        let noted = self.rewriter().note(|before| Compacted {
            compared_end: other.compared_end,
            tombstones_complete_from: other.tombstones_complete_from,
            copied_at: other.copied_at,
            ..before
        });
        noted.map(drop).map_err(|error| self.fail(error))
    }

    /// Whether the log has noted that tombstones are missing at offsets that it has not reached.
    pub fn lacks_tombstones_above_end(&self) -> bool {
        self.shared.compacted().tombstones_complete_from > self.log_end
    }

    /// Notes durably that no tombstone is missing from the log end on. Call it before the log gets records of another
    /// history. Otherwise the next unclean election would raise the tombstone horizon above records that were never
    /// compacted (R20).
    ///
    /// # Errors
    /// A disk error; the log then accepts nothing more.
    pub fn forget_tombstones_above_end(&mut self) -> Result<(), LogError> {
        if !self.lacks_tombstones_above_end() {
            return Ok(());
        }

        let noted = self.rewriter().replace_note(|before| Compacted {
            tombstones_complete_from: self.log_end,
            ..before
        });
        noted.map(drop).map_err(|error| self.fail(error))
    }

    /// The end of the closed segments that are committed and on disk, with the markers of their transactions. Only these are compacted. What is below the tombstone
    /// `horizon` is committed, even if this replica does not know its high watermark yet. `None` while the log start is not on
    /// disk: a power loss may still bring back what was deleted, and compaction must not touch that.
    pub fn compactable_end(&self, horizon: Offset) -> Option<Offset> {
        let mut committed = self.high_watermark.max(horizon);
        if is_injected(Bug::CompactUncommitted) {
            committed = self.log_end();
        }
        self.shared.durable_first_batch()?;
        let closed = committed.min(self.flushed_end).min(self.active.base);
        Some(closed.min(self.settled_end(horizon)))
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

    /// The next pass of compaction, or `None` if there is nothing new. It changes no batch that begins at or above `up_to`,
    /// even in the same segment. Tombstones below `horizon` are removed, too. With `merges`, small neighbouring segments
    /// become one. Records that expire by their age would then stay longer, since whole segments expire.
    pub fn compaction_ticket(
        &self,
        up_to: Offset,
        horizon: Offset,
        merges: bool,
    ) -> Option<CompactionTicket<D>> {
        let compacted = self.compacted();
        let clean_end = compacted.clean_end;
        // A copy first gets what its source has compacted already.
        let compactable = self.compactable_end(horizon);
        let possible = compactable.filter(|end| *end >= compacted.source_clean_end)?;
        let end = up_to.min(possible).max(clean_end);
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
            merged_bytes: if merges {
                self.options.segment_bytes
            } else {
                0
            },
            epoch_starts: epochs.map(|(_, start)| *start).collect(),
            cancellations: self.shared.cancellations.load(Ordering::Acquire),
        })
    }

    /// Ends the passes that are running or waiting to run, after their current block. Segments that they have already
    /// replaced stay compacted. Never blocks.
    pub fn cancel_compaction(&self) {
        self.shared.cancellations.fetch_add(1, Ordering::AcqRel);
    }
}

/// What a pass has made of a segment.
enum Rewritten<'a, D: Dir> {
    /// All its records stay.
    Unchanged,
    New(NewSegment<'a, D>),
    /// The pass ends early.
    Stopped,
}

impl<D: Dir> CompactionTicket<D> {
    /// Runs the pass. `map` must be empty. If it becomes full, the next pass has to go on. `goes_on` is called after each MiB.
    /// It may block, or end the pass. `None` if it has ended early, or if records were deleted or truncated meanwhile.
    ///
    /// # Errors
    /// A disk error, or a damaged segment. The log stays as it is, except for the segments that are done.
    pub fn run(
        self,
        map: OffsetMap,
        mut goes_on: impl FnMut() -> bool,
    ) -> Result<Option<Compacted>, LogError> {
        let shared = &self.rewriter.shared;
        let Some(_alone) = shared.rewriting.try_lock() else {
            // A damaged segment is being repaired.
            return Ok(None);
        };
        let done = self.run_pass(map, || {
            goes_on()
                && !shared.repair_waits.load(Ordering::Acquire)
                && shared.cancellations.load(Ordering::Acquire) == self.cancellations
        });
        if done.is_err() {
            self.rewriter.discard_all()?;
        }
        match done {
            // The records that it was to read are gone. That is no damage.
            Err(_) if self.rewriter.is_outdated() => Ok(None),
            done => done,
        }
    }

    fn run_pass(
        &self,
        mut map: OffsetMap,
        mut goes_on: impl FnMut() -> bool,
    ) -> Result<Option<Compacted>, LogError> {
        let Some(clean_end) = self.find_last_offsets(&mut map, &mut goes_on)? else {
            return Ok(None);
        };
        let before = self.rewriter.shared.compacted();
        if clean_end <= self.clean_end && !self.has_old_tombstones {
            return Ok(Some(before));
        }
        let mut done = Compacted {
            clean_end,
            compared_end: clean_end,
            horizon: self.horizon,
            tombstones_complete_from: self.horizon,
            ..Compacted::default()
        };
        let begun = |before| Compacted {
            compared_end: clean_end,
            tombstones_complete_from: self.horizon,
            ..before
        };
        if !self.rewriter.note(begun)? {
            return Ok(None);
        }
        if !self.rewrite_all(&map, &mut done, &mut goes_on)? {
            return Ok(None);
        }
        debug!(folder = self.rewriter.folder, ?done, "compacted a log");
        Ok(self.rewriter.note(|_| done)?.then_some(done))
    }

    /// Writes all segments below the clean end anew, if something in them has changed. Returns `false` if the pass ends early.
    fn rewrite_all(
        &self,
        map: &OffsetMap,
        done: &mut Compacted,
        goes_on: &mut impl FnMut() -> bool,
    ) -> Result<bool, LogError> {
        let clean_end = done.clean_end;
        let mut segments = self.rewriter.shared.segments.read().clone();
        let last_batches = self.last_batches(&segments, clean_end)?;
        // From the oldest on: a tombstone must not go before the records that it deletes.
        let closed = segments.len().saturating_sub(1);
        let below = segments.partition_point(|segment| segment.base < clean_end);
        segments.truncate(below.min(closed) + 1);
        while segments.len() > 1 {
            let mut tombstones = 0;
            let reduce = |batch: &Batch, is_aborted| {
                self.reduce(batch, is_aborted, (map, clean_end), &mut tombstones)
            };
            // Above the clean end, a longer pass that did not finish may have left headers that are still needed.
            let is_needed = |base: Offset| {
                base >= clean_end
                    || last_batches.contains(&base)
                    || self.epoch_starts.contains(&base)
            };
            let (count, rewritten) = self.rewrite(&segments, is_needed, reduce, goes_on)?;
            // The space of a replaced segment is freed only when the pass drops it.
            let old: Vec<_> = segments.drain(..count).collect();
            done.tombstones += tombstones;
            match rewritten {
                Rewritten::Unchanged => {}
                Rewritten::Stopped => return Ok(false),
                Rewritten::New(new) => {
                    let size = new.stored.size;
                    if self.rewriter.replace(&old, new, true)? == Replaced::Changed {
                        return Ok(false);
                    }
                    let before: u64 = old.iter().map(|segment| segment.size()).sum();
                    done.removed_bytes += before.saturating_sub(size);
                }
            }
        }
        Ok(true)
    }

    /// What stays of a batch in a pass up to `clean_end`; `None` if it stays as it is. Counts the tombstones and markers that
    /// a later pass has to remove.
    fn reduce(
        &self,
        batch: &Batch,
        is_aborted: bool,
        (map, clean_end): (&OffsetMap, Offset),
        tombstones: &mut u64,
    ) -> Option<Batch> {
        let header = batch.header();
        let is_clean = header.base_offset < clean_end;
        if header.is_control && header.base_offset >= self.horizon {
            *tombstones += u64::from(is_clean);
            return None;
        }
        let stays = |record: &ScannedRecord<'_>| {
            let Some(key) = record.key else {
                return !is_clean;
            };
            let is_replaced = map.last(key).is_some_and(|last| record.offset < last);
            if is_replaced || header.is_control || is_aborted && is_clean {
                return false;
            }
            let is_tombstone = !record.has_value && is_clean;
            let is_kept = record.offset >= self.horizon && !is_injected(Bug::DropTombstones);
            *tombstones += u64::from(is_tombstone && is_kept);
            !is_tombstone || is_kept
        };
        let reduced = batch.retain(stays).unwrap_or_default();
        let keeps_flag = is_injected(Bug::KeepFlag) && !header.is_control;
        if !header.is_transactional || !is_clean || keeps_flag {
            return reduced;
        }
        Some(
            reduced
                .unwrap_or_else(|| batch.clone())
                .without_transaction(),
        )
    }

    /// The last batch of each producer below `end`. Producers are derived from them.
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
        Ok(batches.map(|(_, _, base)| base).collect())
    }

    /// Finds the last record of each key from the clean end on. Returns where the map became full, or `up_to`; `None` if the
    /// pass ends early.
    fn find_last_offsets(
        &self,
        map: &mut OffsetMap,
        goes_on: &mut impl FnMut() -> bool,
    ) -> Result<Option<Offset>, LogError> {
        let reader = LogReader::new(Arc::clone(&self.rewriter.shared));
        let Some(first) = self.rewriter.shared.durable_first_batch() else {
            return Ok(None);
        };
        let mut next = self.clean_end.max(first);
        map.reserve(self.up_to.get().saturating_sub(next.get()));
        while next < self.up_to {
            let mut read = reader.read(next, self.up_to, BLOCK)?;
            if read.to <= next {
                // `up_to` is inside this batch. A tombstone horizon can be, if it comes from another replica's log start.
                read = reader.read(next, Offset::new(u64::MAX), 1)?;
            }
            if read.to <= next {
                break;
            }
            next = read.to;
            if !goes_on() {
                return Ok(None);
            }
            let aborted = AbortedBatches::new(&reader.aborted(read.from..read.to));
            let is_void = |header: &BatchHeader| {
                header.is_control
                    || aborted.contains(header) && !is_injected(Bug::AbortedRecordIsLast)
            };
            for batch in split(read.bytes)?.iter().filter(|it| !is_void(it.header())) {
                if !map.has_room(batch.header().record_count as usize, batch.end_offset()) {
                    return Ok(Some(batch.base_offset()));
                }
                insert_keys(map, batch);
            }
        }
        Ok(Some(next))
    }

    /// Writes the records of the first segment that stay, and those of its neighbours as long as all fit into one. The last
    /// segment given is only the end of the one before it. Batches without records stay if their base offset is needed, or if
    /// they end a segment or an epoch. Returns how many segments were read.
    fn rewrite(
        &self,
        segments: &[Arc<Segment<D>>],
        is_needed: impl Fn(Offset) -> bool,
        mut reduce: impl FnMut(&Batch, bool) -> Option<Batch>,
        goes_on: &mut impl FnMut() -> bool,
    ) -> Result<(usize, Rewritten<'_, D>), LogError> {
        let mut new = self.rewriter.begin(&segments[0])?;
        let mut has_changed = false;
        let mut count = 0;
        for neighbours in segments.windows(2) {
            let (segment, end) = (&neighbours[0], neighbours[1].base);
            if count > 0 && new.stored.size + segment.size() > self.merged_bytes {
                break;
            }
            let is_kept = |batch: &Batch| {
                batch.header().record_count > 0
                    || batch.end_offset() == end
                    // The log start can pass the first batch of an epoch. Then its last batch is the only trace of it.
                    || self.epoch_starts.contains(&batch.end_offset())
                    || is_needed(batch.base_offset())
            };
            let mut copy = |batch: Batch, is_aborted| {
                let reduced = reduce(&batch, is_aborted);
                has_changed |= reduced.is_some();
                let left = reduced.unwrap_or(batch);
                if is_kept(&left) {
                    new.add(&left)
                } else {
                    has_changed = true;
                    Ok(())
                }
            };
            if !self.read_segment(segment, end, &mut copy, goes_on)? {
                self.rewriter.discard(new)?;
                return Ok((count, Rewritten::Stopped));
            }
            new.stored.end = end;
            count += 1;
        }
        if !has_changed && count == 1 {
            self.rewriter.discard(new)?;
            return Ok((count, Rewritten::Unchanged));
        }
        new.flush()?;
        Ok((count, Rewritten::New(new)))
    }

    /// Passes on all batches of a segment, and whether they were aborted. Returns `false` if the pass ends early.
    fn read_segment(
        &self,
        segment: &Segment<D>,
        end: Offset,
        take: &mut impl FnMut(Batch, bool) -> Result<(), LogError>,
        goes_on: &mut impl FnMut() -> bool,
    ) -> Result<bool, LogError> {
        let reader = LogReader::new(Arc::clone(&self.rewriter.shared));
        // The log start may have risen since the pass began.
        let Some(first) = self.rewriter.shared.durable_first_batch() else {
            return Ok(false);
        };
        let mut next = segment.base.max(first);
        let is_whole = next == segment.base;
        let mut heads = 0;
        while next < end {
            let read = reader.read(next, end, BLOCK)?;
            if read.to <= next {
                break;
            }
            next = read.to;
            if !goes_on() {
                return Ok(false);
            }
            let aborted = AbortedBatches::new(&reader.aborted(read.from..read.to));
            for batch in split(read.bytes)? {
                heads = batch.header().extend_head_checksum(heads);
                let is_aborted = aborted.contains(batch.header());
                take(batch, is_aborted)?;
            }
        }
        if is_whole && heads != segment.index.read().heads() {
            // Damage to an offset must not become part of a new segment.
            return Err(LogError::Corrupt {
                path: segment.path.clone(),
                position: 0,
                reason: "an offset or an epoch differs from the index".to_owned(),
            });
        }
        Ok(true)
    }
}

/// Notes the offsets of a batch's keys. A batch that nobody can decode stays as it is, and must not replace other records.
fn insert_keys(map: &mut OffsetMap, batch: &Batch) {
    if batch.scan_all(|_| {}).is_err() {
        return;
    }

    let scanned = batch.scan_all(|record| {
        if let Some(key) = record.key {
            map.insert(key, record.offset);
        }
    });
    debug_assert!(scanned.is_ok(), "the batch has just been scanned");
}

fn split(bytes: bytes::Bytes) -> Result<Vec<Batch>, LogError> {
    Batch::split(bytes).map_err(|error| LogError::Corrupt {
        path: String::new(),
        position: 0,
        reason: error.to_string(),
    })
}
