//! Reads a log while its writer appends: the newest batches from memory, the others from disk.

mod producers;
pub(crate) mod read_ends;
mod skipped;
pub(crate) mod slice;
pub(crate) mod tail;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_record::{Batch, BatchError, BatchHeader, HEADER_LEN, MARKER_LEN};
use quorate_types::{Offset, Timestamp};

use crate::compaction::clean::Compacted;
use crate::error::ReadError;
use crate::fs::{Dir, DirFile};
use crate::reader::slice::LogSlice;
use crate::reader::tail::{Tail, TailBudget};
use crate::segment::index::IndexEntry;
use crate::segment::{LogStart, Segment, SegmentSummary};

/// The size limit of a batch's decompressed records during a lookup by time.
const DECOMPRESSED_MAX: usize = 64 << 20;
/// Bytes to read at a time while searching for a batch.
const SCAN_BLOCK: usize = 64 << 10;

/// The state that the writer shares with the readers.
pub(crate) struct LogShared<D: Dir> {
    pub(crate) segments: RwLock<Vec<Arc<Segment<D>>>>,
    tail: Mutex<Tail>,
    log_start: AtomicU64,
    /// The base offset of the first batch, which may be below the log start.
    first_batch: AtomicU64,
    /// The durable log start offset.
    flushed_start: AtomicU64,
    /// The log's compaction state.
    compacted: Mutex<Compacted>,
    has_gaps: AtomicBool,
    /// Held while segments are rewritten, either by the repair of a corrupt segment or by a compaction pass.
    pub(crate) rewriting: Mutex<()>,
    /// Whether a repair is waiting for `rewriting`. A compaction pass then stops early.
    pub(crate) is_repair_waiting: AtomicBool,
    /// The number of times that segments have been replaced or deleted.
    pub(crate) rewrites: AtomicU64,
    /// The log's generation. A truncation raises it before it removes anything.
    pub(crate) generation: AtomicU64,
    /// The number of times that compaction has been canceled. A pass stops early when this number changes.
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
            is_repair_waiting: AtomicBool::new(false),
            rewrites: AtomicU64::new(0),
            generation: AtomicU64::new(0),
            cancellations: AtomicU64::new(0),
        }
    }

    /// Whether offsets may be missing ([`crate::partition::gaps`]).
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

    pub(crate) fn pin_tail(&self, from: Option<Offset>) {
        self.tail.lock().pin_from(from);
    }

    pub(crate) fn clear_tail(&self) {
        self.tail.lock().clear();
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

    /// The base offset of the first batch. `None` while the log start is not durable, because a power loss could bring
    /// back deleted records.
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
    /// Lookups by time ignore the records below this offset.
    lookup_start: Offset,
}

impl<D: Dir> Clone for LogReader<D> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            lookup_start: self.lookup_start,
        }
    }
}

impl<D: Dir> LogReader<D> {
    pub(crate) fn new(shared: Arc<LogShared<D>>) -> Self {
        Self {
            shared,
            lookup_start: Offset::ZERO,
        }
    }

    /// A reader whose lookups by time also ignore the records below `start`.
    #[must_use]
    pub fn starting_at(&self, start: Offset) -> Self {
        Self {
            lookup_start: start,
            ..self.clone()
        }
    }

    /// The log start offset.
    pub fn log_start(&self) -> Offset {
        self.shared.log_start()
    }

    /// The size of the batches from `offset` on, in bytes. It may be too high by the distance between two index entries.
    pub fn size_from(&self, offset: Offset) -> u64 {
        let segments = self.shared.segments.read();
        let next_index = segments.partition_point(|segment| segment.base <= offset);
        let size_of = |segment: &Arc<Segment<D>>| {
            let position = segment.index.read().position_of(offset);
            segment.size().saturating_sub(position)
        };
        segments[next_index.saturating_sub(1)..]
            .iter()
            .map(size_of)
            .sum()
    }

    /// The number of bytes by which [`Self::size_from`] is too high for the offset of a record. That does not change as the
    /// log grows. Reads from disk.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn size_surplus_at(&self, offset: Offset) -> Result<u64, ReadError> {
        let segment = self.segment_of(offset)?;
        let start = segment.index.read().position_of(offset);
        let first = self.find_first(&segment, start..segment.size(), offset)?;
        Ok(first.map_or(0, |(position, _)| position - start))
    }

    /// Closes the files of a log that is being deleted, and frees its cached batches, for all readers of the log. Later reads
    /// fail with [`ReadError::NotInLog`]. A read in progress keeps its segment open until it ends.
    ///
    /// The writer must be gone, and its tickets canceled ([`ticket_canceller`](crate::PartitionLog::ticket_canceller)).
    pub fn close_files(&self) {
        self.shared.truncate_tail(Offset::ZERO);

        let mut segments = self.shared.segments.write();
        // Their lists of aborted transactions are dropped with them (TX-6).
        self.shared.rewrites.fetch_add(1, Ordering::AcqRel);
        segments.clear();
    }

    /// The log's current [generation](crate::PartitionLog::generation). If it is unchanged after a read, no truncation
    /// has affected that read.
    pub fn generation(&self) -> u64 {
        // Without the fence, arm64 could load the generation before an earlier read of the files has finished.
        atomic::fence(Ordering::Acquire);
        self.shared.generation.load(Ordering::Acquire)
    }

    /// The size of all segments, in bytes.
    pub fn size(&self) -> u64 {
        let segments = self.shared.segments.read();
        segments.iter().map(|segment| segment.size()).sum()
    }

    /// The log's compaction state. If the log is copied from other replicas, its clean end (the end of the compacted
    /// part) is reported as at least that of their logs.
    pub fn compacted(&self) -> Compacted {
        let mut compacted = self.shared.compacted();
        compacted.clean_end = compacted.clean_end.max(compacted.source_clean_end);
        compacted
    }

    /// Summaries of the segments, from the oldest to the active one. A closed segment with unusable timestamps is
    /// permanently dated to `now`, which must therefore never come from a single wall clock (R15).
    pub fn segments(&self, now: Option<Timestamp>) -> Vec<SegmentSummary> {
        let segments = self.shared.segments.read();
        let last = segments.len().saturating_sub(1);
        let numbered = segments.iter().enumerate();
        numbered
            .map(|(index, segment)| segment.summary(now, index < last))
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
            Some(index) if offset >= self.shared.first_batch() => Ok(Arc::clone(&segments[index])),
            _ => Err(ReadError::NotInLog(offset)),
        }
    }

    /// The base offset of the next segment, or `Some(None)` if this is the last one. `None` if this segment was removed
    /// or replaced.
    fn next_base(&self, segment: &Arc<Segment<D>>) -> Option<Option<Offset>> {
        let segments = self.shared.segments.read();
        let next = segments.partition_point(|other| other.base <= segment.base);
        let current = segments.get(next.checked_sub(1)?)?;
        Arc::ptr_eq(current, segment).then(|| segments.get(next).map(|following| following.base))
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
            let result = self.read_segment(&segment, to, up_to, max_bytes);
            let failure = match result {
                Ok(Some(slice)) => {
                    return Ok(LogSlice {
                        from: slice.from.min(from),
                        ..slice
                    });
                }
                Ok(None) => None,
                Err(error) => Some(error),
            };

            // Look up the next segment only after the read, because a concurrent truncation may have removed it. If
            // this segment was replaced or removed, retry.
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
        let read_start = segment.read_ends.begin(from);
        let size = segment.size();
        let position_from_index = || segment.index.read().position_of(from);
        let start = read_start.position.unwrap_or_else(position_from_index);

        let Some((position, header)) = self.find_first(segment, start..size, from)? else {
            return Ok(None);
        };

        let has_gaps = self.shared.has_gaps();
        let read_len = header.size.max(max_bytes).min((size - position) as usize);
        let mut bytes = Bytes::from(read_block(segment, position, read_len)?);
        let mut valid_len = 0;
        let mut rest = bytes.clone();
        let mut to = from;
        // Do not check the data above `up_to`, because the writer may be truncating and rewriting it right now.
        while rest.len() >= HEADER_LEN && to < up_to {
            let corrupt = |source| ReadError::Corrupt {
                path: segment.path.clone(),
                position: position + valid_len as u64,
                offset: from,
                source,
            };
            let size = BatchHeader::size_of(&rest).map_err(corrupt)?;
            if size > rest.len() {
                break;
            }
            let header = BatchHeader::read(&rest).map_err(corrupt)?;

            // The first batch may begin below `from`. Every other one must follow its predecessor, because a corrupt
            // base offset would mislead the reader.
            let is_first = valid_len == 0 && header.base_offset <= from;
            if !is_first && !header.follows(to, has_gaps) {
                return Err(corrupt(BatchError::OutOfPlace {
                    expected: to,
                    got: header.base_offset,
                }));
            }

            if header.end_offset() > up_to {
                if header.base_offset < up_to {
                    // Check the CRC, because corruption may have changed the batch's end offset.
                    Batch::parse(rest.split_to(size)).map_err(corrupt)?;
                }
                to = to.max(header.base_offset.min(up_to));
                break;
            }

            Batch::parse(rest.split_to(size)).map_err(corrupt)?;
            to = header.end_offset();
            valid_len += size;
        }

        segment
            .read_ends
            .end(&read_start, to, position + valid_len as u64);
        if valid_len < read_len / 2 {
            // Copy the batches, so that they do not keep the larger buffer alive.
            bytes = Bytes::copy_from_slice(&bytes[..valid_len]);
        }
        bytes.truncate(valid_len);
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
    pub(crate) fn contains_segments(&self, snapshot: &[Arc<Segment<D>>]) -> bool {
        let segments = self.shared.segments.read();
        let is_present =
            |segment: &Arc<Segment<D>>| segments.iter().any(|other| Arc::ptr_eq(segment, other));
        snapshot.iter().all(is_present)
    }

    /// Runs `search` on the segments, and retries if it fails because some were removed or replaced in the meantime.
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

            let result = search(&segments);
            if result.is_ok() || self.contains_segments(&segments) {
                return result;
            }
        }
    }

    /// The first offset that a lookup may return.
    fn start(&self) -> Offset {
        self.shared.log_start().max(self.lookup_start)
    }

    /// The offset and timestamp of the first record below `up_to` whose timestamp is at least `timestamp`.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn offset_for_timestamp(
        &self,
        timestamp: Timestamp,
        up_to: Offset,
    ) -> Result<Option<(Offset, Timestamp)>, ReadError> {
        let start = self.start();
        self.search(|segments| {
            for (number, segment) in segments.iter().enumerate() {
                let Some(entry) = segment.index.read().entry_for_time(timestamp).copied() else {
                    continue;
                };
                let record = self.scan(&segments[number..], entry, start..up_to, |batch| {
                    if batch.header().newest() < timestamp {
                        return None;
                    }
                    first_record_at_or_after(batch, timestamp, start)
                })?;
                if let Some((offset, timestamp)) = record {
                    return Ok((offset < up_to).then_some((offset, timestamp)));
                }
            }
            Ok(None)
        })
    }

    /// Passes the batches of the first of `segments` that overlap `range` to `visit`, from an index entry on, until that
    /// returns a value.
    ///
    /// These batches are verified, because a damaged timestamp in the header of a skipped batch would make a client skip
    /// its records. Each read covers the distance between two index entries, whatever the headers claim.
    fn scan<T>(
        &self,
        segments: &[Arc<Segment<D>>],
        mut entry: IndexEntry,
        range: Range<Offset>,
        mut visit: impl FnMut(&Batch) -> Option<T>,
    ) -> Result<Option<T>, ReadError> {
        let segment = &segments[0];
        let next_base = segments.get(1).map(|next| next.base);
        if range.is_empty() || next_base.is_some_and(|base| base <= range.start) {
            return Ok(None);
        }
        if let Some(later) = segment.index.read().last_before(range.start.plus(1))
            && later.offset > entry.offset
        {
            entry = *later;
        }

        while entry.offset < range.end {
            let following = segment.index.read().first_after(entry.offset).copied();
            let end = following.map_or_else(|| segment.size(), |entry| entry.position());
            let max_offset = following.map(|entry| entry.offset).or(next_base);

            let mut position = entry.position();
            let mut next = entry.offset;
            let len = end.saturating_sub(position) as usize;
            let mut block = Bytes::from(read_block(segment, position, len)?);
            while position < end && next < range.end {
                let corrupt = |source| ReadError::Corrupt {
                    path: segment.path.clone(),
                    position,
                    offset: next,
                    source,
                };
                let header = BatchHeader::read(&block).map_err(corrupt)?;
                if header.size > block.len() {
                    return Err(corrupt(BatchError::Truncated {
                        have: block.len(),
                        need: header.size,
                    }));
                }
                let bytes = block.split_to(header.size);

                // The CRC does not cover the base offset. The index has it for the first batch.
                let may_skip = self.shared.has_gaps() && position > entry.position();
                if !header.follows(next, may_skip)
                    || max_offset.is_some_and(|max| header.end_offset() > max)
                {
                    return Err(corrupt(BatchError::OutOfPlace {
                        expected: next,
                        got: header.base_offset,
                    }));
                }

                // Damage to deleted records is never repaired, so it must not fail a lookup. A damaged header can hide
                // live records, however, so the start of the next batch must confirm that there are none.
                let is_deleted = header.end_offset() <= range.start;
                let next_start = match BatchHeader::read(&block) {
                    Ok(next_header) => Some(next_header.base_offset),
                    Err(_) => max_offset,
                };
                if !is_deleted {
                    if let Some(value) = visit(&Batch::parse(bytes).map_err(corrupt)?) {
                        return Ok(Some(value));
                    }
                } else if next_start.is_none_or(|start| start > range.start) {
                    self.check_batch_before_gap(&bytes).map_err(corrupt)?;
                }
                position += header.size as u64;
                next = header.end_offset();
            }

            let Some(following) = following else { break };
            entry = following;
        }
        Ok(None)
    }

    /// The offset and timestamp of the first record below `up_to` that has the highest timestamp.
    ///
    /// # Errors
    /// [`ReadError`] with the file and the position.
    pub fn offset_of_max_timestamp(
        &self,
        up_to: Offset,
    ) -> Result<Option<(Offset, Timestamp)>, ReadError> {
        // The indexes include deleted records, so the batches after those are scanned only if one of them has the maximum.
        for start in [Offset::ZERO, self.start()] {
            if let Some(timestamp) =
                self.search(|segments| self.max_timestamp_in(segments, start..up_to))?
                && let Some(record) = self.offset_for_timestamp(timestamp, up_to)?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// The highest timestamp of the batches that end in `range`, or at its end.
    fn max_timestamp_in(
        &self,
        segments: &[Arc<Segment<D>>],
        range: Range<Offset>,
    ) -> Result<Option<Timestamp>, ReadError> {
        let mut max_timestamp = None;
        for (index, segment) in segments.iter().enumerate() {
            let next_base = segments.get(index + 1).map(|next| next.base);
            let is_last = next_base.is_none_or(|base| base > range.end);
            let entry = if next_base.is_some_and(|base| base <= range.start) {
                continue;
            } else if segment.base < range.start {
                segment.index.read().entries().first().copied()
            } else if is_last {
                let entry = segment.index.read().last_before(range.end).copied();
                max_timestamp = max_timestamp.max(entry.map(|entry| entry.max_timestamp_before));
                // The index is sparse: look at the batches after its last entry, too.
                entry
            } else {
                max_timestamp = max_timestamp.max(segment.index.read().max_timestamp());
                continue;
            };

            if let Some(entry) = entry {
                let live = range.start.max(self.start())..range.end;
                self.scan(&segments[index..], entry, live, |batch| {
                    if batch.end_offset() <= range.end {
                        max_timestamp = max_timestamp.max(Some(batch.header().newest()));
                    }
                    None::<()>
                })?;
            }
            if is_last {
                break;
            }
        }
        Ok(max_timestamp)
    }
}

/// The first record from `log_start` on whose timestamp is at least `timestamp`.
///
/// A producer may have written a batch that cannot be decoded. Its first offset is then returned, so that one bad batch
/// does not break lookups by time.
pub fn first_record_at_or_after(
    batch: &Batch,
    timestamp: Timestamp,
    log_start: Offset,
) -> Option<(Offset, Timestamp)> {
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
            Ok(Some(record)) if record.timestamp >= timestamp && record.offset >= log_start => {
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
    let count = segment
        .file
        .read_at(&mut block, position)
        .map_err(|source| ReadError::Io {
            path: segment.path.clone(),
            source,
        })?;
    block.truncate(count);
    Ok(block)
}

/// The first offset of the batch that covers `offset`; `offset` itself if there is no such batch.
pub(crate) fn base_of_batch_at<D: Dir>(
    segments: &[Arc<Segment<D>>],
    offset: Offset,
    has_gaps: bool,
) -> Result<Offset, ReadError> {
    let next_index = segments.partition_point(|segment| segment.base <= offset);
    let segment = match segments[..next_index].last() {
        Some(segment) if segment.base < offset => segment,
        _ => return Ok(offset),
    };

    let from = segment.index.read().position_of(offset);
    let batch = find_batch(segment, from, segment.size(), has_gaps, |header| {
        header.end_offset() > offset
    })?;
    Ok(batch.map_or(offset, |(_, header)| header.base_offset.min(offset)))
}

/// Finds the first batch from `position` on whose header `matches`, reading only headers. `size` must be a batch
/// boundary.
///
/// A batch that claims to extend beyond `size` is reported as corrupt, because the search would miss everything after
/// it. A batch with fewer records than offsets is also corrupt, unless the log `has_gaps` from compaction.
pub(crate) fn find_batch<D: Dir>(
    segment: &Segment<D>,
    mut position: u64,
    size: u64,
    has_gaps: bool,
    mut matches: impl FnMut(&BatchHeader) -> bool,
) -> Result<Option<(u64, BatchHeader)>, ReadError> {
    let mut block = Vec::new();
    let mut block_position = position;
    let mut last_size = 0;
    while position < size {
        let in_block = (position - block_position) as usize;
        if block.len() < in_block + MARKER_LEN.min((size - position) as usize) {
            block_position = position;
            // After a large batch, the next one is probably large too, so read only enough for a header or a whole
            // marker.
            let read_len = if last_size > SCAN_BLOCK {
                MARKER_LEN
            } else {
                SCAN_BLOCK
            };
            block = read_block(segment, position, read_len.min((size - position) as usize))?;
        }

        let bytes = &block[(position - block_position) as usize..];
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
