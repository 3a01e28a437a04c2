//! A segment: a file of batches, with its index.

pub(crate) mod file;
pub(crate) mod index;
pub(crate) mod rewrite;
pub(crate) mod snapshot;
pub(crate) mod walk;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use quorate_types::{Offset, Timestamp};

use crate::error::{LogError, at};
use crate::fs::{Dir, OpenMode};
use crate::reader::read_ends::ReadEnds;
use crate::segment::file::SegmentFile;
use crate::segment::index::Index;

/// Where a log begins, which may be inside a batch (R15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LogStart {
    /// The first offset that clients can read (Kafka's log start offset).
    pub offset: Offset,
    /// The base offset of the batch that contains `offset`. Files always begin with a whole batch, and so does the log
    /// of a follower that starts over (R15).
    pub batch: Offset,
}

impl LogStart {
    /// The start of a log that begins with a whole batch.
    pub fn at_batch(base: Offset) -> Self {
        Self {
            offset: base,
            batch: base,
        }
    }
}

/// A segment, shared by the writer and all readers.
pub(crate) struct Segment<D: Dir> {
    pub(crate) base: Offset,
    pub(crate) path: String,
    pub(crate) file: Arc<D::File>,
    size: AtomicU64,
    pub(crate) index: RwLock<Index>,
    pub(crate) read_ends: ReadEnds,
    /// Whether compaction or a repair has replaced this segment.
    pub(crate) is_replaced: AtomicBool,
    /// Whether this process has closed the segment with a gap after its last batch (S34). A save holds this lock while
    /// it writes the index file, and must not wait for a sync in the meantime (S1).
    pub(crate) ends_with_gap: Mutex<bool>,
    /// A substitute for the newest timestamp of a closed segment whose own timestamps are unusable: the time of the
    /// first call to [`Self::summary`]. A truncation resets it, because the segment then receives newer records.
    pub(crate) fallback_timestamp: Mutex<Option<Timestamp>>,
}

/// The properties of a segment that retention needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentSummary {
    /// Its first offset.
    pub base: Offset,
    /// Its size in bytes.
    pub size: u64,
    /// The time of its newest record. `None` if it has no records or the time is unknown.
    pub newest: Option<Timestamp>,
}

impl<D: Dir> Segment<D> {
    /// Opens or creates the file. If it has batches, the caller sets the size and the index.
    pub(crate) fn open(dir: &D, folder: &str, base: Offset) -> Result<Self, LogError> {
        let path = SegmentFile::Log.path(folder, base);
        let file = dir.open(&path, OpenMode::Append).map_err(at(&path))?;
        Ok(Self {
            base,
            path,
            file: Arc::new(file),
            size: AtomicU64::new(0),
            index: RwLock::default(),
            read_ends: ReadEnds::default(),
            is_replaced: AtomicBool::new(false),
            ends_with_gap: Mutex::default(),
            fallback_timestamp: Mutex::default(),
        })
    }

    /// Summarizes the segment for retention.
    ///
    /// A timestamp that is missing (negative) or in the future does not show how old the records are. A closed segment
    /// then uses the time at which this was first noticed. An active segment with a missing timestamp has no age.
    pub(crate) fn summary(&self, now: Option<Timestamp>, is_closed: bool) -> SegmentSummary {
        let max_timestamp = self.index.read().max_timestamp();
        let newest = max_timestamp.and_then(|time| {
            if is_closed
                && let Some(now) = now
                && (time.millis() < 0 || time > now)
            {
                return Some(*self.fallback_timestamp.lock().get_or_insert(now));
            }
            (time.millis() >= 0).then_some(time)
        });

        SegmentSummary {
            base: self.base,
            size: self.size(),
            newest,
        }
    }

    /// The size of all complete batches. Readers never read beyond it.
    pub(crate) fn size(&self) -> u64 {
        self.size.load(Ordering::Acquire)
    }

    pub(crate) fn set_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }
}
