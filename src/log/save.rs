//! Work on a log's files that a background thread does while the log goes on. It saves what the next opening needs to
//! know about a segment, so that it does not read the segment: its index with the leader epochs, and the producers at its
//! end (S21). It also removes deleted segments (R15), and drops records from the page cache (S71).
//!
//! The saved files are not synced. A power loss may tear one; its CRC shows that, and the opening reads the segment.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};

use parking_lot::Mutex;
use quorate_types::Offset;
use tracing::{error, warn};

use crate::dir::{Dir, DirFile, OpenMode, remove_if_there, write_beside};
use crate::error::{LogError, at};
use crate::index::StoredIndex;
use crate::merge::Merge;
use crate::segment::Segment;
use crate::segment_file::{SegmentFile, remove_segments, write_derived};

/// How many producer snapshots to keep besides the newest.
const SNAPSHOTS_KEPT: usize = 1;

/// How often a log was truncated. A save that is older than the last truncation does nothing. Whoever holds the lock
/// decides what is in the log's small files.
pub(crate) type SaveGate = Arc<Mutex<u64>>;

/// The state of a log to save.
pub struct SaveTicket<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) folder: String,
    pub(crate) segment: Arc<Segment<D>>,
    /// Without the entries of the index.
    pub(crate) stored: StoredIndex,
    /// The state of the producers at the end; `None` if only the index is saved.
    pub(crate) producers: Option<Vec<u8>>,
    pub(crate) gate: SaveGate,
    pub(crate) generation: u64,
}

impl<D: Dir> SaveTicket<D> {
    /// Writes the files. Does nothing if the log was truncated after this ticket was made.
    ///
    /// # Errors
    /// A disk error. The log does not need the files.
    pub fn run(self) -> Result<(), LogError> {
        let current = self.gate.lock();
        if *current != self.generation {
            return Ok(());
        }
        self.write()
    }

    pub(crate) fn write(&self) -> Result<(), LogError> {
        let (dir, folder, segment) = (&*self.dir, &self.folder, &self.segment);
        let mut stored = self.stored.clone();
        let index = &segment.index;
        stored
            .index
            .copy_entries(&index.read(), stored.size, stored.end);
        if !segment.is_replaced.load(Ordering::Acquire) {
            write_derived(dir, folder, segment.base, &stored)?;
        }
        let Some(producers) = &self.producers else {
            return Ok(());
        };
        let newest = SegmentFile::Snapshot.name(stored.end);
        write_beside(dir, folder, &newest, producers).map_err(at(folder))?;
        let names = dir.list(folder).map_err(at(folder))?;
        let snapshots = || SegmentFile::Snapshot.offsets(&names);
        let old = snapshots().count().saturating_sub(1 + SNAPSHOTS_KEPT);
        let remove = |offset| remove_if_there(dir, &SegmentFile::Snapshot.path(folder, offset));
        snapshots().take(old).try_for_each(remove)
    }
}

/// The removal of the segments entirely below a log start that is on disk.
pub struct RemovalTicket<D: Dir> {
    pub(crate) dir: Arc<D>,
    pub(crate) folder: String,
    pub(crate) start: Offset,
    pub(crate) gate: SaveGate,
    pub(crate) generation: u64,
}

impl<D: Dir> RemovalTicket<D> {
    /// Removes the files. Does nothing if the log was truncated after this ticket was made: it may have begun anew at a
    /// lower offset. What is left then goes with the next removal, or when the log is opened.
    ///
    /// # Errors
    /// A disk error.
    pub fn run(self) -> Result<(), LogError> {
        let current = self.gate.lock();
        if *current != self.generation {
            return Ok(());
        }
        let (dir, folder) = (&*self.dir, &self.folder);
        Merge::finish(dir, folder)?;
        let names = dir.list(folder).map_err(at(folder))?;
        if let Some(newest) = SegmentFile::Snapshot.offsets(&names).next_back() {
            // The producers could not be derived from the log any more.
            let path = SegmentFile::Snapshot.path(folder, newest);
            let file = dir.open(&path, OpenMode::Read).map_err(at(&path))?;
            file.sync_data().map_err(at(&path))?;
            dir.sync_dir(folder).map_err(at(folder))?;
        }
        let bases = SegmentFile::Log.offsets(&names);
        let first = bases.filter(|base| *base <= self.start).max();
        remove_segments(dir, folder, |base| Some(base) < first)
    }
}

/// Where the active segment ended when it was saved (S21). The next eviction ends there.
#[derive(Clone, Copy)]
pub(crate) struct EvictionMark {
    /// The log's generation, and the base of the segment.
    pub(crate) segment: (u64, Offset),
    pub(crate) size: u64,
    pub(crate) end: Offset,
}

/// Drops the beginning of a segment from the page cache.
pub struct EvictionTicket<D: Dir> {
    pub(crate) file: Arc<D::File>,
    pub(crate) bytes: u64,
    pub(crate) gate: SaveGate,
    pub(crate) generation: u64,
}

impl<D: Dir> EvictionTicket<D> {
    /// Does nothing if the log was truncated after this ticket was made.
    fn run(self) {
        let current = self.gate.lock();
        if *current == self.generation {
            self.file.forget_cached(self.bytes);
        }
    }
}

/// Work on the files of a log that nobody waits for.
pub enum FileWork<D: Dir> {
    /// Save what the next opening needs.
    Save(SaveTicket<D>),
    /// Remove deleted segments.
    Remove(RemovalTicket<D>),
    /// Drop records from the page cache (S71).
    Evict(EvictionTicket<D>),
}

impl<D: Dir> FileWork<D> {
    /// Does the work.
    ///
    /// # Errors
    /// A disk error. The log goes on without this work.
    pub fn run(self) -> Result<(), LogError> {
        match self {
            Self::Save(ticket) => ticket.run(),
            Self::Remove(ticket) => ticket.run(),
            Self::Evict(ticket) => {
                ticket.run();
                Ok(())
            }
        }
    }
}

/// The thread that works on the files of a directory's logs, in the order in which the work was submitted. When dropped,
/// it first completes all of it.
pub struct Saver<D: Dir> {
    // A log hands out no work before its earlier work is done, so the number of segments bounds the channel.
    work: Option<Sender<FileWork<D>>>,
    thread: Option<JoinHandle<()>>,
}

impl<D: Dir> Saver<D> {
    /// Starts the thread.
    ///
    /// # Errors
    /// An error of the system if it cannot start a thread.
    pub fn start() -> io::Result<Self> {
        let (work, queue) = channel::<FileWork<D>>();
        let thread = thread::Builder::new()
            .name("quorate-save".to_owned())
            .spawn(move || {
                for work in queue {
                    let then = match &work {
                        FileWork::Save(_) => "cannot save the index of a segment, so it will be rebuilt at the next start",
                        FileWork::Remove(_) => "cannot remove deleted segments; retrying with the next deletion or at the next start",
                        FileWork::Evict(_) => "cannot drop records from the page cache",
                    };
                    if let Err(error) = work.run() {
                        warn!(%error, "{then}");
                    }
                }
            })?;
        Ok(Self {
            work: Some(work),
            thread: Some(thread),
        })
    }

    /// Submits work.
    pub fn submit(&self, work: FileWork<D>) {
        if let Some(queue) = &self.work
            && queue.send(work).is_err()
        {
            error!(
                "the thread that saves indexes has exited, so they will be rebuilt at the next start"
            );
        }
    }

    /// Completes everything that was submitted, then stops the thread.
    pub fn finish(&mut self) {
        self.work = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            error!("the thread that saves indexes panicked");
        }
    }
}

impl<D: Dir> Drop for Saver<D> {
    fn drop(&mut self) {
        self.finish();
    }
}
