//! Reads a log while its writer appends: the newest batches from memory, the others from disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_record::{Batch, BatchError, BatchHeader, HEADER_LEN, MARKER_LEN};
use quorate_types::{Offset, Timestamp};

use crate::clean::Compacted;
use crate::dir::{Dir, DirFile};
use crate::error::ReadError;
use crate::segment::{LogStart, Segment, SegmentSummary};
use crate::slice::LogSlice;
use crate::tail::{Tail, TailBudget};

/// The size limit of a batch's decompressed records during a lookup by time.
const DECOMPRESSED_MAX: usize = 64 << 20;
/// Bytes to read at a time while searching for a batch.
const SCAN_BLOCK: usize = 64 << 10;

/// What the writer shares with the readers.
pub(crate) struct LogShared<D: Dir> {
    pub(crate) segments: RwLock<Vec<Arc<Segment<D>>>>,
    tail: Mutex<Tail>,
    log_start: AtomicU64,
    /// The base offset of the first batch, which may be below the log start.
    first_batch: AtomicU64,
    /// The log start on disk.
    flushed_start: AtomicU64,
    /// What the last pass of compaction has done.
    compacted: Mutex<Compacted>,
    has_gaps: AtomicBool,
    /// Held while segments are rewritten: by one repair, or by one pass of compaction.
    pub(crate) rewriting: Mutex<()>,
    /// A repair waits for the end of a pass of compaction, which then ends early.
    pub(crate) repair_waits: AtomicBool,
    /// How often segments were replaced or deleted.
    pub(crate) rewrites: AtomicU64,
    /// How often compaction was canceled. A pass ends early when this number changes.
    pub(crate) cancellations: AtomicU64,
}

impl<D: Dir> LogShared<D> {
    pub(crate) fn new(segments: Vec<Arc<Segment<D>>>, start: LogStart, tail_limit: usize) -> Self {
        Self {
            segments: RwLock::new(segments),
            tail: Mutex::new(Tail::new(tail_limit)),
            log_start: AtomicU64::new(start.offset.get()),
            first_batch: AtomicU64::new(start.batch.get()),
            flushed_start: AtomicU64::new(start.offset.get()),
            compacted: Mutex::default(),
            has_gaps: AtomicBool::new(false),
            rewriting: Mutex::default(),
            repair_waits: AtomicBool::new(false),
            rewrites: AtomicU64::new(0),
            cancellations: AtomicU64::new(0),
        }
    }

    /// Whether offsets may be missing ([`crate::gaps`]).
    pub(crate) fn has_gaps(&self) -> bool {
        self.has_gaps.load(Ordering::Acquire)
    }

    pub(crate) fn allow_gaps(&self) {
        self.has_gaps.store(true, Ordering::Release);
    }

    pub(crate) fn compacted(&self) -> Compacted {
        *self.compacted.lock()
    }

    pub(crate) fn set_compacted(&self, compacted: Compacted) {
        *self.compacted.lock() = compacted;
    }

    pub(crate) fn cache_tail(&self, batches: &[Batch]) {
        let mut tail = self.tail.lock();
        batches.iter().for_each(|batch| tail.push(batch));
    }

    pub(crate) fn share_tail(&self, budget: Arc<TailBudget>) {
        self.tail.lock().join_budget(budget);
    }

    pub(crate) fn set_start(&self, start: LogStart) {
        self.log_start.store(start.offset.get(), Ordering::Release);
        self.first_batch.store(start.batch.get(), Ordering::Release);
    }

    fn log_start(&self) -> Offset {
        Offset::new(self.log_start.load(Ordering::Acquire))
    }

    pub(crate) fn first_batch(&self) -> Offset {
        Offset::new(self.first_batch.load(Ordering::Acquire))
    }

    pub(crate) fn flushed_start(&self) -> Offset {
        Offset::new(self.flushed_start.load(Ordering::Acquire))
    }

    pub(crate) fn set_flushed_start(&self, start: Offset) {
        self.flushed_start.store(start.get(), Ordering::Release);
    }

    /// The base offset of the first batch. `None` while the log start is not on disk: a power loss would bring back what was
    /// deleted.
    pub(crate) fn durable_first_batch(&self) -> Option<Offset> {
        let first = self.first_batch();
        (self.flushed_start() >= self.log_start()).then_some(first)
    }

    pub(crate) fn forget_tail_before(&self, end: Offset) {
        self.tail.lock().forget_before(end);
    }

    pub(crate) fn truncate_tail(&self, end: Offset) {
        self.tail.lock().truncate_to(end);
    }
}

/// Reads a log from any thread. Cheap to clone.
pub struct LogReader<D: Dir> {
    pub(crate) shared: Arc<LogShared<D>>,
}

impl<D: Dir> Clone for LogReader<D> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<D: Dir> LogReader<D> {
    pub(crate) fn new(shared: Arc<LogShared<D>>) -> Self {
        Self { shared }
    }

    /// Closes the files of a log that is being deleted, and frees its cached batches, for all readers of the log. Later reads
    /// fail with [`ReadError::NotInLog`]. A read in progress keeps its segment open until it ends.
    ///
    /// The writer must be gone, and its tickets canceled ([`ticket_canceller`](crate::PartitionLog::ticket_canceller)).
    pub fn close_files(&self) {
        self.shared.truncate_tail(Offset::ZERO);

        let mut segments = self.shared.segments.write();
        // Their lists of aborted transactions go with them (TX-6).
        self.shared.rewrites.fetch_add(1, Ordering::AcqRel);
        segments.clear();
    }

    /// The size of all segments, in bytes.
    pub fn size(&self) -> u64 {
        let segments = self.shared.segments.read();
        segments.iter().map(|segment| segment.size()).sum()
    }

    /// What the last pass of compaction has done, here or in the logs that this one was copied from.
    pub fn compacted(&self) -> Compacted {
        let mut compacted = self.shared.compacted();
        compacted.clean_end = compacted.clean_end.max(compacted.source_clean_end);
        compacted
    }

    /// The segments from the oldest to the active one, at a wall-clock time.
    pub fn segments(&self, now: Timestamp) -> Vec<SegmentSummary> {
        let segments = self.shared.segments.read();
        let last = segments.len().saturating_sub(1);
        let numbered = segments.iter().enumerate();
        numbered
            .map(|(at, segment)| segment.summary(now, at < last))
            .collect()
    }

    /// Reads whole batches, starting with the one that contains `from`. No batch ends above
    /// `up_to`. Returns at most `max_bytes`, but at least one batch if there is one. Reads from
    /// disk, and blocks, if the batches are no longer in memory. Checks the CRC of everything read
    /// from disk.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn read(
        &self,
        from: Offset,
        up_to: Offset,
        max_bytes: usize,
    ) -> Result<LogSlice, ReadError> {
        match self.read_cached(from, up_to, max_bytes) {
            Some(slice) => Ok(slice),
            None => self.read_disk(from, up_to, max_bytes),
        }
    }

    /// Like [`Self::read`], but only from memory; `None` if the disk is needed.
    pub fn read_cached(&self, from: Offset, up_to: Offset, max_bytes: usize) -> Option<LogSlice> {
        self.shared.tail.lock().read(from, up_to, max_bytes)
    }

    fn segment_of(&self, offset: Offset) -> Result<Arc<Segment<D>>, ReadError> {
        let segments = self.shared.segments.read();
        let next = segments.partition_point(|segment| segment.base <= offset);
        match next.checked_sub(1) {
            Some(at) if offset >= self.shared.first_batch() => Ok(Arc::clone(&segments[at])),
            _ => Err(ReadError::NotInLog(offset)),
        }
    }

    /// Where the next segment begins, if there is one. `None` if this one was removed or replaced.
    fn next_base(&self, segment: &Arc<Segment<D>>) -> Option<Option<Offset>> {
        let segments = self.shared.segments.read();
        let next = segments.partition_point(|other| other.base <= segment.base);
        let this = segments.get(next.checked_sub(1)?)?;
        Arc::ptr_eq(this, segment).then(|| segments.get(next).map(|following| following.base))
    }

    fn read_disk(
        &self,
        from: Offset,
        up_to: Offset,
        max_bytes: usize,
    ) -> Result<LogSlice, ReadError> {
        let mut to = from;
        while to < up_to {
            let segment = self.segment_of(to)?;
            let read = self.read_segment(&segment, to, up_to, max_bytes);
            let failure = match read {
                Ok(Some(slice)) => {
                    return Ok(LogSlice {
                        from: slice.from.min(from),
                        ..slice
                    });
                }
                Ok(None) => None,
                Err(error) => Some(error),
            };
            // Ask only now: if the log was truncated during the read, there is no next segment.
            let Some(following) = self.next_base(&segment) else {
                continue;
            };
            if let Some(error) = failure {
                return Err(error);
            }
            let Some(next) = following else {
                break;
            };
            if next > to && !self.shared.has_gaps() {
                return Err(ReadError::Corrupt {
                    path: segment.path.clone(),
                    position: segment.size(),
                    offset: from,
                    source: BatchError::OutOfPlace {
                        expected: to,
                        got: next,
                    },
                });
            }
            to = next.min(up_to);
        }
        let bytes = Bytes::new();
        Ok(LogSlice { from, to, bytes })
    }

    /// Reads from one segment; `None` if it has no batch that ends above `from`.
    pub(crate) fn read_segment(
        &self,
        segment: &Segment<D>,
        from: Offset,
        up_to: Offset,
        max_bytes: usize,
    ) -> Result<Option<LogSlice>, ReadError> {
        let begun = segment.read_ends.begin(from);
        let size = segment.size();
        let indexed = || segment.index.read().position_of(from);
        let start = begun.position.unwrap_or_else(indexed);
        let has_gaps = self.shared.has_gaps();
        let first = find_batch(segment, start, size, has_gaps, |header| {
            header.end_offset() > from
        })?;
        let Some((position, header)) = first else {
            return Ok(None);
        };
        let want = header.size.max(max_bytes).min((size - position) as usize);
        let mut bytes = Bytes::from(read_block(segment, position, want)?);
        let mut end = 0;
        let mut rest = bytes.clone();
        let mut to = from;
        // The data above `up_to` may be truncated and rewritten at this moment, so do not check it.
        while rest.len() >= HEADER_LEN && to < up_to {
            let corrupt = |source| ReadError::Corrupt {
                path: segment.path.clone(),
                position: position + end as u64,
                offset: from,
                source,
            };
            let size = BatchHeader::size_of(&rest).map_err(corrupt)?;
            if size > rest.len() {
                break;
            }
            let header = BatchHeader::read(&rest).map_err(corrupt)?;
            // The first batch may begin below `from`. A base offset that changed on disk would
            // mislead the reader.
            let is_first = end == 0 && header.base_offset <= from;
            if !is_first && !header.follows(to, has_gaps) {
                return Err(corrupt(BatchError::OutOfPlace {
                    expected: to,
                    got: header.base_offset,
                }));
            }
            if header.end_offset() > up_to {
                if header.base_offset < up_to {
                    // Damage may have moved its end.
                    Batch::parse(rest.split_to(size)).map_err(corrupt)?;
                }
                to = to.max(header.base_offset.min(up_to));
                break;
            }
            Batch::parse(rest.split_to(size)).map_err(corrupt)?;
            to = header.end_offset();
            end += size;
        }
        segment.read_ends.end(&begun, to, position + end as u64);
        if end < want / 2 {
            // Copy the batches, so that they do not keep the larger buffer alive.
            bytes = Bytes::copy_from_slice(&bytes[..end]);
        }
        bytes.truncate(end);
        Ok(Some(LogSlice {
            from: from.min(header.base_offset),
            to,
            bytes,
        }))
    }

    /// The first offset of the batch that covers `offset`; `offset` itself if there is no such batch. Reads from disk
    /// unless a segment begins there.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn base_of_batch_at(&self, offset: Offset) -> Result<Offset, ReadError> {
        self.search(|segments| base_of_batch_at(segments, offset, self.shared.has_gaps()))
    }

    /// Whether none of these segments was removed or replaced.
    pub(crate) fn has_all(&self, known: &[Arc<Segment<D>>]) -> bool {
        let segments = self.shared.segments.read();
        let is_there =
            |segment: &Arc<Segment<D>>| segments.iter().any(|other| Arc::ptr_eq(segment, other));
        known.iter().all(is_there)
    }

    /// Searches the segments, and again if it fails because some were removed or replaced during the search.
    fn search<T>(
        &self,
        search: impl Fn(&[Arc<Segment<D>>]) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        loop {
            let segments = self.shared.segments.read().clone();
            if segments.is_empty() {
                // The files were closed.
                return Err(ReadError::NotInLog(self.shared.log_start()));
            }

            let found = search(&segments);
            if found.is_ok() || self.has_all(&segments) {
                return found;
            }
        }
    }

    /// The first record below `up_to` with a timestamp of at least `at`, and its timestamp.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn offset_for_timestamp(
        &self,
        at: Timestamp,
        up_to: Offset,
    ) -> Result<Option<(Offset, Timestamp)>, ReadError> {
        self.search(|segments| {
            for segment in segments {
                let found = self.first_in_segment(segment, at)?;
                if found.is_some() {
                    return Ok(found.filter(|(offset, _)| *offset < up_to));
                }
            }
            Ok(None)
        })
    }

    /// The first record of a segment with a timestamp of at least `at`, and its timestamp.
    fn first_in_segment(
        &self,
        segment: &Segment<D>,
        at: Timestamp,
    ) -> Result<Option<(Offset, Timestamp)>, ReadError> {
        let Some(mut position) = segment.index.read().position_of_time(at) else {
            return Ok(None);
        };
        let (size, has_gaps) = (segment.size(), self.shared.has_gaps());
        while let Some((found, header)) = find_batch(segment, position, size, has_gaps, |header| {
            header.newest() >= at
        })? {
            let bytes = Bytes::from(read_block(segment, found, header.size)?);
            let batch = Batch::parse(bytes).map_err(|source| ReadError::Corrupt {
                path: segment.path.clone(),
                position: found,
                offset: header.base_offset,
                source,
            })?;
            let found_at = first_since(&batch, at, self.shared.log_start());
            if found_at.is_some() {
                return Ok(found_at);
            }
            position = found + header.size as u64;
        }
        Ok(None)
    }
}

impl<D: Dir> LogReader<D> {
    /// The first record below `up_to` with the highest timestamp, and this timestamp.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn offset_of_max_timestamp(
        &self,
        up_to: Offset,
    ) -> Result<Option<(Offset, Timestamp)>, ReadError> {
        let highest = self.search(|segments| {
            let mut highest = None;
            for (number, segment) in segments.iter().enumerate() {
                let next = segments.get(number + 1);
                if next.is_some_and(|following| following.base <= up_to) {
                    highest = highest.max(segment.index.read().max_timestamp());
                    continue;
                }
                let last = segment.index.read().last_before(up_to).copied();
                let Some(entry) = last else { break };
                highest = highest.max(Some(entry.max_timestamp_before));
                // The index is sparse: look at the batches after its last entry, too.
                find_batch(
                    segment,
                    entry.position(),
                    segment.size(),
                    self.shared.has_gaps(),
                    |header| {
                        let is_below = header.end_offset() <= up_to;
                        if is_below {
                            highest = highest.max(Some(header.newest()));
                        }
                        !is_below
                    },
                )?;
                break;
            }
            Ok(highest)
        })?;
        match highest {
            Some(timestamp) => self.offset_for_timestamp(timestamp, up_to),
            None => Ok(None),
        }
    }
}

/// The first record from `log_start` on with a timestamp of at least `at`. A producer may have written a batch that
/// cannot be decoded. Its first offset then stands for the records, so that the lookup still works
/// for everyone else.
fn first_since(batch: &Batch, at: Timestamp, log_start: Offset) -> Option<(Offset, Timestamp)> {
    if batch.end_offset() <= log_start {
        return None;
    }
    let first = batch.base_offset().max(log_start);
    let undecodable = Some((first, batch.header().newest()));
    let Ok(mut scan) = batch.scan(DECOMPRESSED_MAX) else {
        return undecodable;
    };
    loop {
        match scan.next_record() {
            Ok(Some(record)) if record.timestamp >= at && record.offset >= log_start => {
                return Some((record.offset, record.timestamp));
            }
            Ok(Some(_)) => {}
            Ok(None) => return None,
            Err(_) => return undecodable,
        }
    }
}

fn read_block<D: Dir>(
    segment: &Segment<D>,
    position: u64,
    len: usize,
) -> Result<Vec<u8>, ReadError> {
    let mut block = vec![0; len];
    let read = segment
        .file
        .read_at(&mut block, position)
        .map_err(|source| ReadError::Io {
            path: segment.path.clone(),
            source,
        })?;
    block.truncate(read);
    Ok(block)
}

/// The first offset of the batch that covers `offset`; `offset` itself if there is no such batch.
pub(crate) fn base_of_batch_at<D: Dir>(
    segments: &[Arc<Segment<D>>],
    offset: Offset,
    has_gaps: bool,
) -> Result<Offset, ReadError> {
    let above = segments.partition_point(|segment| segment.base <= offset);
    let holder = above.checked_sub(1).and_then(|at| segments.get(at));
    let Some(segment) = holder.filter(|segment| segment.base < offset) else {
        return Ok(offset);
    };
    let from = segment.index.read().position_of(offset);
    let found = find_batch(segment, from, segment.size(), has_gaps, |header| {
        header.end_offset() > offset
    })?;
    Ok(found.map_or(offset, |(_, header)| header.base_offset.min(offset)))
}

/// The first batch from `position` on whose header `matches`. Reads only headers. A batch
/// that claims to extend beyond `size`, where a batch must end, is corrupt: the search would miss
/// everything after it. So is one with fewer records than offsets, unless the log `has_gaps`.
pub(crate) fn find_batch<D: Dir>(
    segment: &Segment<D>,
    mut position: u64,
    size: u64,
    has_gaps: bool,
    mut matches: impl FnMut(&BatchHeader) -> bool,
) -> Result<Option<(u64, BatchHeader)>, ReadError> {
    let mut block = Vec::new();
    let mut block_at = position;
    let mut last_size = 0;
    while position < size {
        let in_block = (position - block_at) as usize;
        if block.len() < in_block + MARKER_LEN.min((size - position) as usize) {
            block_at = position;
            let want = if last_size > SCAN_BLOCK {
                MARKER_LEN
            } else {
                SCAN_BLOCK
            };
            block = read_block(segment, position, want.min((size - position) as usize))?;
        }
        let bytes = &block[(position - block_at) as usize..];
        let header = BatchHeader::read(bytes).map_err(|source| ReadError::Corrupt {
            path: segment.path.clone(),
            position,
            offset: segment.base,
            source,
        })?;
        let have = size - position;
        if header.size as u64 > have {
            return Err(ReadError::Corrupt {
                path: segment.path.clone(),
                position,
                offset: header.base_offset,
                source: BatchError::Truncated {
                    have: have as usize,
                    need: header.size,
                },
            });
        }
        if !has_gaps && !header.is_dense() {
            return Err(ReadError::Corrupt {
                path: segment.path.clone(),
                position,
                offset: header.base_offset,
                source: BatchError::RecordCount {
                    count: header.record_count as i32,
                    last_delta: header.last_offset_delta as i32,
                },
            });
        }
        if matches(&header) {
            return Ok(Some((position, header)));
        }
        last_size = header.size;
        position += header.size as u64;
    }
    Ok(None)
}
