//! Replaces closed segments while the log stays in use, for compaction and repairs.
//!
//! A new segment covers the same offsets as the ones that it replaces, and takes effect with a single rename (S39).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_record::Batch;
use quorate_types::{Bug, Offset, is_injected};

use crate::compaction::clean::{CLEAN_FILE, Compacted};
use crate::compaction::merge::Merge;
use crate::error::{LogError, at};
use crate::fs::{Dir, DirFile, OpenMode, remove_if_exists, replace_file};
use crate::partition::gaps::create_gaps_file;
use crate::partition::log::PartitionLog;
use crate::partition::save::CANCELLED;
use crate::reader::LogShared;
use crate::segment::Segment;
use crate::segment::file::{NEW, remove_derived, write_derived};
use crate::segment::index::StoredIndex;
use crate::segment::snapshot::keep_producers;

/// Bytes to read at a time.
pub(crate) const BLOCK: usize = 1 << 20;

/// Bytes to write and sync at a time. A file system finishes writing the data of one sync before other syncs can
/// complete, so syncing a whole segment at once would stall producers. On ext4, three writers of 32 MB/s that did so
/// raised the 99th percentile of a small sync from 1 ms to 68 ms. With this size, they raised it only to 11 ms.
const SYNC_BYTES: usize = 256 << 10;

/// Rewrites closed segments of a log, on any thread.
pub(crate) struct Rewriter<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) folder: String,
    pub(crate) shared: Arc<LogShared<D>>,
    /// See [`PartitionLog::instance`].
    pub(crate) log: u64,
    /// The log's current generation, a counter that every truncation increases. The rewriter creates, renames and
    /// removes files only while it holds this lock, and changes the log only if the counter equals `generation`. The
    /// reference is weak, because the log counts the strong references to find out whether its background saves have
    /// finished.
    gate: Weak<Mutex<u64>>,
    generation: u64,
    index_interval: u32,
    /// The base offset of the log's first batch when the rewriter was created.
    pub(crate) first_batch: Offset,
}

/// The outcome of [`Rewriter::replace`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replaced {
    Done,
    /// Retention has deleted the old segment.
    Deleted,
    /// The old segment was already replaced, or the log was truncated.
    Changed,
}

/// A segment that is being written.
pub(crate) struct NewSegment<'a, D: Dir> {
    rewriter: &'a Rewriter<D>,
    path: String,
    file: D::File,
    buffer: Vec<u8>,
    pub(crate) stored: StoredIndex,
}

impl<D: Dir> PartitionLog<D> {
    pub(crate) fn rewriter(&self) -> Rewriter<D> {
        Rewriter {
            dir: Arc::clone(&self.dir),
            folder: self.path.clone(),
            shared: Arc::clone(&self.shared),
            log: self.instance,
            gate: Arc::downgrade(&self.save_gate),
            generation: self.generation,
            index_interval: self.options.index_interval_bytes,
            first_batch: self.start.batch,
        }
    }
}

impl<D: Dir> NewSegment<'_, D> {
    pub(crate) fn add(&mut self, batch: &Batch) -> Result<(), LogError> {
        let header = batch.header();
        let interval = self.rewriter.index_interval;
        self.stored
            .index
            .add_batch(header, self.stored.size, interval);
        self.stored.size += batch.size() as u64;

        let epochs = &mut self.stored.epochs;
        let last = epochs.last().map(|(epoch, _)| *epoch);
        if last != Some(header.leader_epoch) {
            epochs.push((header.leader_epoch, header.base_offset));
        }

        self.buffer.extend_from_slice(batch.bytes());
        if self.buffer.len() >= SYNC_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Writes and syncs the buffered batches. Fails if the log was closed, because the file may have to be reopened by
    /// its path, which may then belong to another log (S39).
    pub(crate) fn flush(&mut self) -> Result<(), LogError> {
        // Do not hold the gate during the write, which would postpone the log's saves.
        self.rewriter.while_open(|_| Ok(()))?;
        self.rewriter.dir.claim_space(self.buffer.len() as u64)?;
        let result = self.file.append(&[&self.buffer]);
        self.buffer.clear();
        result.map_err(at(&self.path))?;

        if is_injected(Bug::UnsyncedSegments) {
            return Ok(());
        }
        self.file.sync_data().map_err(at(&self.path))
    }
}

impl<D: Dir> Rewriter<D> {
    /// Whether the log has been closed or truncated, or has deleted records, since the rewriter was created.
    pub(crate) fn is_outdated(&self) -> bool {
        let generation = self.gate.upgrade().map(|gate| *gate.lock());
        generation != Some(self.generation) || self.shared.first_batch() > self.first_batch
    }

    /// Creates the file that will replace `segment`. The caller must set the new segment's end offset.
    pub(crate) fn begin(&self, segment: &Segment<D>) -> Result<NewSegment<'_, D>, LogError> {
        let path = format!("{}{NEW}", segment.path);
        let file = self.while_open(|generation| {
            self.finish_merge(generation)?;
            remove_if_exists(&*self.dir, &path)?;
            self.dir.open(&path, OpenMode::Append).map_err(at(&path))
        })?;

        Ok(NewSegment {
            rewriter: self,
            file,
            path,
            buffer: Vec::with_capacity(SYNC_BYTES),
            stored: StoredIndex::empty(segment.base),
        })
    }

    /// Removes the file of a segment that is not needed. Its space is freed when the returned file is dropped.
    pub(crate) fn discard(&self, new: NewSegment<'_, D>) -> Result<D::File, LogError> {
        self.unless_closed(|_| remove_if_exists(&*self.dir, &new.path))?;
        Ok(new.file)
    }

    /// Removes all unfinished segment files after an error, so that they do not occupy a full disk.
    pub(crate) fn discard_all(&self) -> Result<(), LogError> {
        self.unless_closed(|generation| {
            if self.finish_merge(generation).is_err() {
                return Ok(());
            }
            for entry in self.dir.list(&self.folder).map_err(at(&self.folder))? {
                if entry.name.ends_with(NEW) {
                    remove_if_exists(&*self.dir, &format!("{}/{}", self.folder, entry.name))?;
                }
            }
            Ok(())
        })?;
        Ok(())
    }

    /// Calls `change` with the log's current generation, while holding the gate. Returns `None` instead if the log's
    /// tickets were cancelled or the gate is gone, because its path may then belong to another log (S39).
    fn unless_closed<T>(
        &self,
        change: impl FnOnce(u64) -> Result<T, LogError>,
    ) -> Result<Option<T>, LogError> {
        let Some(gate) = self.gate.upgrade() else {
            return Ok(None);
        };
        let generation = gate.lock();
        if *generation == CANCELLED {
            return Ok(None);
        }
        change(*generation).map(Some)
    }

    /// Like [`Self::unless_closed`], but fails if the log was closed.
    fn while_open<T>(
        &self,
        change: impl FnOnce(u64) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        self.unless_closed(change)?
            .ok_or_else(|| LogError::Failed("the log was closed".to_owned()))
    }

    /// Completes a merge that an error interrupted. Its `merged` file must be gone before another new segment is
    /// created. The caller must hold the gate, whose value is `generation`.
    fn finish_merge(&self, generation: u64) -> Result<(), LogError> {
        if generation == self.generation {
            Merge::finish_interrupted(&*self.dir, &self.folder)?;
        }
        Ok(())
    }

    /// Durably updates the compaction state with `change`. The fields that describe missing records never decrease.
    /// Returns `false` if the log was truncated in the meantime.
    pub(crate) fn update_compacted(
        &self,
        change: impl FnOnce(Compacted) -> Compacted,
    ) -> Result<bool, LogError> {
        self.overwrite_compacted(|previous| {
            let updated = change(previous);
            Compacted {
                compared_end: updated.compared_end.max(previous.compared_end),
                tombstones_complete_from: updated
                    .tombstones_complete_from
                    .max(previous.tombstones_complete_from),
                copied_at: updated.copied_at.max(previous.copied_at),
                ..updated
            }
        })
    }

    /// Like [`Self::update_compacted`], but `change` may also lower the offsets.
    pub(crate) fn overwrite_compacted(
        &self,
        change: impl FnOnce(Compacted) -> Compacted,
    ) -> Result<bool, LogError> {
        let Some(gate) = self.gate.upgrade() else {
            return Ok(false);
        };
        let generation = gate.lock();
        if *generation != self.generation {
            return Ok(false);
        }

        let compacted = change(self.shared.compacted());
        replace_file(&*self.dir, &self.folder, CLEAN_FILE, &compacted.encode())
            .map_err(at(&self.folder))?;
        self.shared.set_compacted(compacted);
        Ok(true)
    }

    /// Opens the new segment after it has been renamed to the name of `old`.
    fn open_new(
        &self,
        old: &Segment<D>,
        stored_index: &StoredIndex,
    ) -> Result<Segment<D>, LogError> {
        let mut segment = Segment::open(&*self.dir, &self.folder, old.base)?;
        segment.set_size(stored_index.size);
        let index = segment.index.get_mut();
        index.copy_entries(&stored_index.index, stored_index.size, stored_index.end);
        index.copy_totals(&stored_index.index);
        Ok(segment)
    }

    /// Replaces adjacent old segments with a finished new one. `has_gaps` says whether the new one may lack offsets.
    pub(crate) fn replace(
        &self,
        old_segments: &[Arc<Segment<D>>],
        new: NewSegment<'_, D>,
        has_gaps: bool,
    ) -> Result<Replaced, LogError> {
        let old = &old_segments[0];
        let NewSegment {
            path,
            stored: stored_index,
            file,
            buffer,
            ..
        } = new;
        assert!(buffer.is_empty(), "{path}: the new segment was not flushed");
        drop(file);

        let Some(gate) = self.gate.upgrade() else {
            return Ok(Replaced::Changed);
        };
        let generation = gate.lock();
        if *generation != self.generation {
            drop(generation);
            self.unless_closed(|_| remove_if_exists(&*self.dir, &path))?;
            return Ok(Replaced::Changed);
        }

        if has_gaps && !self.shared.has_gaps() {
            create_gaps_file(&*self.dir, &self.folder)?;
            self.shared.allow_gaps();
        }

        // The new segment may lack the deleted batches, so their producers need a snapshot (S21).
        let first_batch = self.shared.first_batch();
        let has_deleted_batches =
            old.base < first_batch && self.shared.segments.read()[0].base <= old.base;
        if has_deleted_batches {
            keep_producers(&*self.dir, &self.folder, first_batch.min(stored_index.end))?;
        }

        // Remove the old index first, so that it can never be applied to the new segment. Without an index, recovery
        // reads the whole segment.
        remove_derived(&*self.dir, &self.folder, old.base)?;
        let sync = || self.dir.sync_dir(&self.folder).map_err(at(&self.folder));
        sync()?;

        let merge = (old_segments.len() > 1).then_some(Merge {
            first: old.base,
            end: stored_index.end,
            size: stored_index.size,
        });
        if let Some(merge) = merge {
            merge.write(&*self.dir, &self.folder)?;
        }

        // The replica loop needs the following lock too, so the rename must not wait for the disk (S1).
        let result = self.dir.prepare_renames(&[&old.path]);
        result.map_err(at(&old.path))?;

        let mut segments = self.shared.segments.write();
        let position = segments.iter().position(|entry| Arc::ptr_eq(entry, old));
        let Some(first) = position else {
            let is_replaced = segments.iter().any(|segment| segment.base == old.base);
            drop(segments);
            if merge.is_some() {
                Merge::forget(&*self.dir, &self.folder)?;
            }
            remove_if_exists(&*self.dir, &path)?;
            // In a merge, only the first old segment is known to be gone, so the result is not `Deleted`.
            return Ok(if is_replaced || old_segments.len() > 1 {
                Replaced::Changed
            } else {
                Replaced::Deleted
            });
        };

        assert_replaceable(&segments[first..], old_segments, stored_index.end, &path);

        // Rename under the write lock, so that no reader can pick up the old segment afterward.
        self.dir.rename(&path, &old.path).map_err(at(&path))?;
        let segment = self.open_new(old, &stored_index)?;
        self.shared.rewrites.fetch_add(1, Ordering::AcqRel);
        segments.splice(first..first + old_segments.len(), [Arc::new(segment)]);
        for old in old_segments {
            old.is_replaced.store(true, Ordering::Release);
        }
        drop(segments);
        self.shared.forget_tail_before(stored_index.end);

        sync()?;
        if let Some(merge) = merge {
            merge.complete(&*self.dir, &self.folder)?;
        }
        write_derived(&*self.dir, &self.folder, old.base, &stored_index)?;
        if has_deleted_batches {
            // Later saves remove a snapshot inside a segment, but not the one at the start of the next segment.
            keep_producers(&*self.dir, &self.folder, stored_index.end)?;
        }
        Ok(Replaced::Done)
    }
}

/// Asserts that `current` begins with `old_segments`, and continues with a segment at `end`. `path` names the new segment.
fn assert_replaceable<D: Dir>(
    current: &[Arc<Segment<D>>],
    old_segments: &[Arc<Segment<D>>],
    end: Offset,
    path: &str,
) {
    let Some(next) = current.get(old_segments.len()) else {
        panic!("{path}: the active segment must not be replaced");
    };
    let mut pairs = current.iter().zip(old_segments);
    assert!(
        pairs.all(|(current, old)| Arc::ptr_eq(current, old)),
        "{path}: the old segments changed while they were merged"
    );
    assert_eq!(
        next.base, end,
        "{path}: the new segment does not cover the offsets of the old ones"
    );
}
