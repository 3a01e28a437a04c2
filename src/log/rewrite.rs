//! Puts new segments in the place of old ones while the log goes on, for compaction and repairs.
//!
//! A new segment has the same range of offsets as the old one, and takes its place with a single rename (S39).

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_record::Batch;
use quorate_types::{Bug, Offset, is_injected};

use crate::clean::{CLEAN_FILE, Compacted};
use crate::dir::{Dir, DirFile, OpenMode, remove_if_there, replace_file};
use crate::error::{LogError, at};
use crate::gaps::create_gaps_file;
use crate::index::StoredIndex;
use crate::merge::Merge;
use crate::partition_log::PartitionLog;
use crate::reader::LogShared;
use crate::segment::Segment;
use crate::segment_file::{NEW, remove_derived, write_derived};

/// Bytes to read at a time.
pub(crate) const BLOCK: usize = 1 << 20;

/// Bytes to write and to sync at a time. File systems write out such data before other syncs end, so a whole segment would
/// hold up producers: on ext4, three writers of 32 MB/s raised the 99th percentile of a small sync from 1 ms to 68 ms, and to
/// 11 ms with this size.
const SYNCED: usize = 256 << 10;

/// Rewrites closed segments of a log, on any thread.
pub(crate) struct Rewriter<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) folder: String,
    pub(crate) shared: Arc<LogShared<D>>,
    /// Weak, because the log counts the references to find out whether its saves are done.
    gate: Weak<Mutex<u64>>,
    generation: u64,
    index_interval: u32,
    /// Where the log began.
    pub(crate) first_batch: Offset,
}

/// What has become of a new segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replaced {
    Done,
    /// Retention has deleted the old segment.
    Deleted,
    /// Another segment has taken its place, or the log was truncated.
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
        self.stored.index.note(header, self.stored.size, interval);
        self.stored.size += batch.size() as u64;
        let epochs = &mut self.stored.epochs;
        let last = epochs.last().map(|(epoch, _)| *epoch);
        if last != Some(header.leader_epoch) {
            epochs.push((header.leader_epoch, header.base_offset));
        }
        self.buffer.extend_from_slice(batch.bytes());
        if self.buffer.len() >= SYNCED {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Writes and syncs everything so far.
    pub(crate) fn flush(&mut self) -> Result<(), LogError> {
        self.rewriter.dir.claim_space(self.buffer.len() as u64)?;
        let written = self.file.append(&[&self.buffer]);
        self.buffer.clear();
        written.map_err(at(&self.path))?;
        if is_injected(Bug::UnsyncedSegments) {
            return Ok(());
        }
        self.file.sync_data().map_err(at(&self.path))
    }
}

impl<D: Dir> Rewriter<D> {
    /// Whether the log was closed or truncated since, or has deleted records.
    pub(crate) fn is_outdated(&self) -> bool {
        let current = self.gate.upgrade().map(|gate| *gate.lock());
        current != Some(self.generation) || self.shared.first_batch() > self.first_batch
    }

    /// Creates the file that is to take the place of a segment. The caller sets the end.
    pub(crate) fn begin(&self, segment: &Segment<D>) -> Result<NewSegment<'_, D>, LogError> {
        self.finish_merge()?;
        let path = format!("{}{NEW}", segment.path);
        remove_if_there(&*self.dir, &path)?;
        Ok(NewSegment {
            rewriter: self,
            file: self.dir.open(&path, OpenMode::Append).map_err(at(&path))?,
            path,
            buffer: Vec::with_capacity(SYNCED),
            stored: StoredIndex::empty(segment.base),
        })
    }

    /// Removes the file of a segment that is not needed.
    pub(crate) fn discard(&self, new: NewSegment<'_, D>) -> Result<(), LogError> {
        remove_if_there(&*self.dir, &new.path)
    }

    /// Removes the files of new segments after an error: on a full disk, others need the space.
    pub(crate) fn discard_all(&self) -> Result<(), LogError> {
        if self.finish_merge().is_err() {
            return Ok(());
        }
        for entry in self.dir.list(&self.folder).map_err(at(&self.folder))? {
            if entry.name.ends_with(NEW) {
                remove_if_there(&*self.dir, &format!("{}/{}", self.folder, entry.name))?;
            }
        }
        Ok(())
    }

    /// Completes a merge that an error has interrupted. Its note must go before another new segment is there.
    fn finish_merge(&self) -> Result<(), LogError> {
        let Some(gate) = self.gate.upgrade() else {
            // The log may be open again, and has files of its own.
            return Err(LogError::Failed("the log was closed".to_owned()));
        };
        let current = gate.lock();
        if *current == self.generation {
            Merge::finish(&*self.dir, &self.folder)?;
        }
        Ok(())
    }

    /// Notes durably how far compaction is, as `change` makes it of the present note. What may be missing only grows.
    /// Returns `false` if the log was truncated meanwhile.
    pub(crate) fn note(
        &self,
        change: impl FnOnce(Compacted) -> Compacted,
    ) -> Result<bool, LogError> {
        self.replace_note(|before| {
            let changed = change(before);
            Compacted {
                compared_end: changed.compared_end.max(before.compared_end),
                tombstones_complete_from: changed
                    .tombstones_complete_from
                    .max(before.tombstones_complete_from),
                copied_at: changed.copied_at.max(before.copied_at),
                ..changed
            }
        })
    }

    /// Like [`Self::note`], but `change` may also lower the offsets.
    pub(crate) fn replace_note(
        &self,
        change: impl FnOnce(Compacted) -> Compacted,
    ) -> Result<bool, LogError> {
        let Some(gate) = self.gate.upgrade() else {
            return Ok(false);
        };
        let current = gate.lock();
        if *current != self.generation {
            return Ok(false);
        }
        let compacted = change(self.shared.compacted());
        replace_file(&*self.dir, &self.folder, CLEAN_FILE, &compacted.encode())
            .map_err(at(&self.folder))?;
        self.shared.set_compacted(compacted);
        Ok(true)
    }

    /// Opens the segment that has taken the name of an old one.
    fn open_new(&self, old: &Segment<D>, stored: &StoredIndex) -> Result<Segment<D>, LogError> {
        let mut segment = Segment::open(&*self.dir, &self.folder, old.base)?;
        segment.set_size(stored.size);
        let index = segment.index.get_mut();
        index.copy_entries(&stored.index, stored.size, stored.end);
        index.copy_totals(&stored.index);
        Ok(segment)
    }

    /// Puts a finished segment in the place of old ones, which are neighbours. With `has_gaps`, the new one may lack offsets.
    pub(crate) fn replace(
        &self,
        olds: &[Arc<Segment<D>>],
        new: NewSegment<'_, D>,
        has_gaps: bool,
    ) -> Result<Replaced, LogError> {
        let old = &olds[0];
        let NewSegment {
            path, stored, file, ..
        } = new;
        drop(file);
        let Some(gate) = self.gate.upgrade() else {
            return Ok(Replaced::Changed);
        };
        let current = gate.lock();
        if *current != self.generation {
            remove_if_there(&*self.dir, &path)?;
            return Ok(Replaced::Changed);
        }
        if has_gaps && !self.shared.has_gaps() {
            create_gaps_file(&*self.dir, &self.folder)?;
            self.shared.allow_gaps();
        }
        // Without its index, an opening reads the whole segment. An index never describes another segment.
        remove_derived(&*self.dir, &self.folder, old.base)?;
        let sync = || self.dir.sync_dir(&self.folder).map_err(at(&self.folder));
        sync()?;
        let planned = (olds.len() > 1).then_some(Merge {
            first: old.base,
            end: stored.end,
            size: stored.size,
        });
        if let Some(merge) = planned {
            merge.note(&*self.dir, &self.folder)?;
        }
        let mut segments = self.shared.segments.write();
        let place = segments.iter().position(|entry| Arc::ptr_eq(entry, old));
        let Some(first) = place else {
            let is_replaced = segments.iter().any(|segment| segment.base == old.base);
            drop(segments);
            if planned.is_some() {
                Merge::forget(&*self.dir, &self.folder)?;
            }
            remove_if_there(&*self.dir, &path)?;
            // Of several, the others are still there.
            return Ok(if is_replaced || olds.len() > 1 {
                Replaced::Changed
            } else {
                Replaced::Deleted
            });
        };
        // Nobody may begin to read the old file afterwards.
        self.dir.rename(&path, &old.path).map_err(at(&path))?;
        let replaced = self.open_new(old, &stored)?;
        self.shared.rewrites.fetch_add(1, Ordering::AcqRel);
        segments.splice(first..first + olds.len(), [Arc::new(replaced)]);
        for old in olds {
            old.is_replaced.store(true, Ordering::Release);
        }
        drop(segments);
        self.shared.forget_tail_before(stored.end);
        sync()?;
        if let Some(merge) = planned {
            merge.complete(&*self.dir, &self.folder)?;
        }
        write_derived(&*self.dir, &self.folder, old.base, &stored)?;
        Ok(Replaced::Done)
    }
}
