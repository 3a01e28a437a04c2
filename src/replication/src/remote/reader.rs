//! Finds and reads the records of a remote log (TS-13, TS-14).
//!
//! Everything that comes from the store is checked before it is used. A missing, damaged or foreign object is an error for
//! the reads that need it, and for no others. Only an operator can have it skipped (TS-32).

use std::cmp::{Ordering, Reverse};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use quorate_log::{LogSlice, first_record_at_or_after};
use quorate_metadata::{RemoteLog, RemoteTotals, SkippedObjects, Writers};
use quorate_record::{AbortedTransaction, Batch, BatchHeader};
use quorate_types::{Bug, Offset, PartitionId, Timestamp, is_injected};

use crate::read::fetch::OffsetPosition;
use crate::remote::object::{
    BlockEntry, ObjectDefect, ObjectHead, ObjectIndex, ObjectPlan, encode_object, path_checksum,
};
use crate::remote::store::{ObjectStore, StoreError};

/// The number of bytes that are read in the hope that they contain an object's whole index.
const INDEX_GUESS: u64 = 8 << 10;
/// The number of missing or damaged heads after which a search gives up.
const MAX_UNREADABLE_HEADS: usize = 64;
/// The maximum number of heads that a walk through the objects reads at a time.
pub(crate) const MAX_CONCURRENT_HEADS: usize = 16;

/// The offset and timestamp of a record.
pub type TimedOffset = (Offset, Timestamp);

/// One block of an object, with verified content.
#[derive(Debug, Clone)]
pub struct RemoteBlock {
    /// The index of the object.
    pub index: Arc<ObjectIndex>,
    /// The block's position in [`ObjectIndex::blocks`].
    pub position: usize,
    bytes: Bytes,
}

impl RemoteBlock {
    /// The block's index entry.
    pub fn entry(&self) -> &BlockEntry {
        &self.index.blocks[self.position]
    }

    /// Copies whole batches like [`LogReader::read`](quorate_log::LogReader::read), starting with the one that contains
    /// `range.start`. The slice ends at the end of the block at the latest.
    pub fn read(&self, range: Range<Offset>, max_bytes: usize) -> LogSlice {
        let mut from = range.start;
        let mut to = self.entry().offsets.end.min(range.end);
        let mut bytes = 0..0;
        for header in BatchHeader::read_all(&self.bytes) {
            let batch_end = bytes.end + header.size;
            if header.end_offset() <= range.start {
                bytes = batch_end..batch_end;
                continue;
            }

            let is_full = !bytes.is_empty() && batch_end - bytes.start > max_bytes;
            if is_full || header.end_offset() > range.end {
                to = to.min(header.base_offset).max(range.start);
                break;
            }
            from = from.min(header.base_offset);
            bytes.end = batch_end;
        }

        // A copy, because a response must not keep a larger block alive than its memory was reserved for.
        let bytes = Bytes::copy_from_slice(&self.bytes[bytes]);
        LogSlice { from, to, bytes }
    }

    /// The aborted transactions that overlap a range of offsets in this block, in the order of their markers.
    pub fn aborted(&self, range: Range<Offset>) -> Vec<AbortedTransaction> {
        let aborted = self.index.aborted.iter().copied();
        aborted
            .filter(|transaction| {
                transaction.marker_offset >= range.start && transaction.first_offset < range.end
            })
            .collect()
    }
}

/// Reads one partition's remote log, as one image shows it.
pub struct RemoteReader<'a, S> {
    /// The store.
    pub store: &'a S,
    /// The partition's number.
    pub partition: PartitionId,
    /// The remote log.
    pub log: &'a RemoteLog,
    /// The IDs under which the cluster has written its objects.
    pub writers: &'a Writers,
}

impl<S: ObjectStore> RemoteReader<'_, S> {
    fn damaged(&self, number: u64, reason: impl ToString) -> StoreError {
        let path = self.log.path(self.partition, number);
        let reason = reason.to_string();
        StoreError::Damaged { path, reason }
    }

    async fn get(&self, number: u64, range: Range<u64>) -> Result<Bytes, StoreError> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        if let Some(skipped) = self.log.skipped_at(number) {
            let object = self.empty_object(number, skipped);
            let end = object.len().min(range.end as usize);
            return Ok(object.slice(end.min(range.start as usize)..end));
        }
        self.store
            .get(&self.log.path(self.partition, number), range)
            .await
    }

    /// The object without records that stands in for a skipped one.
    fn empty_object(&self, number: u64, skipped: &SkippedObjects) -> Bytes {
        let plan = ObjectPlan {
            number,
            before: skipped.totals_before(number),
            after: skipped.totals_before(number + 1),
            log_start: Offset::ZERO,
            log_next: number,
            path_checksum: path_checksum(&self.log.path(self.partition, number)),
            writer: self.writers.current(),
        };
        encode_object(plan, Vec::new(), &[]).concat().into()
    }

    fn decode_head(&self, number: u64, bytes: &[u8]) -> Result<ObjectHead, StoreError> {
        let path = self.log.path(self.partition, number);
        let reason = match ObjectHead::decode(bytes) {
            Ok(head) if head.plan.path_checksum != path_checksum(&path) => {
                "it was written under another path".to_owned()
            }
            Ok(head) if !self.writers.contains(head.plan.writer) => {
                "another cluster has written it".to_owned()
            }
            Ok(head) => return Ok(head),
            Err(ObjectDefect::Format(format)) => {
                return Err(StoreError::of_other_build(path, format));
            }
            Err(defect) => defect.to_string(),
        };
        self.store.forget(&path);
        Err(StoreError::Damaged { path, reason })
    }

    /// Reads the head of an object, with one request.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn head(&self, number: u64) -> Result<ObjectHead, StoreError> {
        let bytes = self.get(number, 0..ObjectHead::LEN as u64).await?;
        self.decode_head(number, &bytes)
    }

    /// Reads the index of an object, usually with one request.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn index(&self, number: u64) -> Result<Arc<ObjectIndex>, StoreError> {
        let mut length = INDEX_GUESS;
        let bytes = loop {
            // A late write may replace the object with one that has a longer index, so each read checks its own head.
            let bytes = self.get(number, 0..length).await?;
            let index_end = self.decode_head(number, &bytes)?.index_end() as u64;
            if index_end <= length {
                break bytes;
            }
            length = index_end;
        };

        let index = ObjectIndex::decode(&bytes).map_err(|reason| self.damaged(number, reason))?;
        Ok(Arc::new(index))
    }

    /// Reads the block that covers `offset` in an object.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn block(
        &self,
        index: Arc<ObjectIndex>,
        offset: Offset,
    ) -> Result<RemoteBlock, StoreError> {
        let number = index.head.plan.number;
        match self.block_once(index, offset).await {
            // A late write of an earlier leader may have replaced the object since its index was read.
            Err(StoreError::Damaged { .. }) => {
                self.block_once(self.index(number).await?, offset).await
            }
            result => result,
        }
    }

    async fn block_once(
        &self,
        index: Arc<ObjectIndex>,
        offset: Offset,
    ) -> Result<RemoteBlock, StoreError> {
        let number = index.head.plan.number;
        let position = index.block_at(offset);
        let entry = &index.blocks[position];
        if !entry.offsets.contains(&offset) {
            return Err(self.damaged(number, format!("it does not cover offset {offset}")));
        }

        let bytes = self.get(number, entry.bytes.clone()).await?;
        entry
            .check(&bytes)
            .map_err(|reason| self.damaged(number, reason))?;
        Ok(RemoteBlock {
            index,
            position,
            bytes,
        })
    }

    /// Finds the first object for whose totals `is_past` holds, by binary search. It must hold for the last stored object,
    /// and for all objects after one for which it holds.
    ///
    /// # Errors
    /// [`StoreError`], which is `Missing` or `Damaged` only if that object may be the one to find.
    pub(crate) async fn search(
        &self,
        is_past: impl Fn(&RemoteTotals) -> bool,
    ) -> Result<ObjectHead, StoreError> {
        let compare = |plan: &ObjectPlan| match (is_past(&plan.before), is_past(&plan.after)) {
            (_, false) => Ordering::Less,
            (true, true) if plan.number > self.log.first => Ordering::Greater,
            _ => Ordering::Equal,
        };

        // An unreadable head does not tell on which side to continue, so both remain to be searched, the later one first.
        let mut ranges = vec![self.log.numbers()];
        let mut errors = Vec::new();
        while errors.len() < MAX_UNREADABLE_HEADS
            && let Some(range) = ranges.pop()
        {
            if range.is_empty() {
                continue;
            }

            let middle = range.start + (range.end - range.start) / 2;
            match self.head(middle).await {
                Ok(head) => match compare(&head.plan) {
                    Ordering::Equal => return Ok(head),
                    Ordering::Less => {
                        ranges.clear();
                        ranges.push(middle + 1..range.end);
                        errors.retain(|(number, _)| *number > middle);
                    }
                    Ordering::Greater => {
                        ranges.push(range.start..middle);
                        errors.retain(|(number, _)| *number < middle);
                    }
                },
                Err(error @ StoreError::Failed(_)) => return Err(error),
                Err(error) => {
                    ranges.extend([range.start..middle, middle + 1..range.end]);
                    errors.push((middle, error));
                }
            }
        }

        let first_error = errors.into_iter().min_by_key(|(number, _)| *number);
        Err(first_error.map_or_else(
            || {
                self.damaged(
                    self.log.first,
                    "the objects do not continue each other".to_owned(),
                )
            },
            |(_, error)| error,
        ))
    }

    /// Finds the object that covers an offset from the log's start up to its end.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn find(&self, offset: Offset) -> Result<ObjectHead, StoreError> {
        self.search(|totals| totals.end > offset).await
    }

    /// Completes a lookup by time, or of the highest timestamp. `local` is its result in the local log from the partition's
    /// start on, and `local_start` is where that log began after the lookup. Only records below `up_to` are returned.
    ///
    /// # Errors
    /// [`StoreError`]. The local result is no substitute, because it would make the client skip records.
    pub async fn look_up(
        &self,
        position: OffsetPosition,
        local: Option<TimedOffset>,
        local_start: Offset,
        up_to: Offset,
    ) -> Result<Option<TimedOffset>, StoreError> {
        if self.log.is_all_local(local_start)
            || (local.is_some() && is_injected(Bug::LocalTimeLookup))
        {
            return Ok(local);
        }

        let record = match position {
            OffsetPosition::Timestamp(time) => self.first_at_or_after(time).await?,
            _ => self.with_max_timestamp(local.map(|(_, time)| time)).await?,
        };
        Ok(match record {
            Some((offset, _)) if offset < up_to => record,
            _ => local,
        })
    }

    /// The first record whose timestamp is at least `time`.
    async fn first_at_or_after(&self, time: Timestamp) -> Result<Option<TimedOffset>, StoreError> {
        if self.log.stored.max_timestamp < time {
            return Ok(None);
        }

        // The first candidate has the record, unless the timestamp that makes it one belongs to a deleted record.
        let mut heads = vec![
            self.search(|totals| totals.max_timestamp >= time && totals.end > self.start())
                .await?,
        ];
        while let Some(last) = heads.last().copied() {
            for head in heads.iter().filter(|head| head.max_timestamp >= time) {
                if let Some(record) = self.first_in_object(head.plan.number, time).await? {
                    return Ok(Some(record));
                }
            }
            heads = self.heads_after(last.plan.number, 2 * heads.len()).await?;
        }
        Ok(None)
    }

    /// Reads up to `count` of the heads that follow an object, concurrently. Stops before one that cannot be read, and
    /// fails only if that is the first.
    async fn heads_after(&self, number: u64, count: usize) -> Result<Vec<ObjectHead>, StoreError> {
        let mut reads = Vec::new();
        for number in (number + 1..self.log.next).take(count.min(MAX_CONCURRENT_HEADS)) {
            reads.push(self.head(number));
        }

        let mut heads = Vec::new();
        for result in join_all(reads).await {
            match result {
                Ok(head) => heads.push(head),
                Err(error) if heads.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(heads)
    }

    fn start(&self) -> Offset {
        if is_injected(Bug::TimeLookupIgnoresStart) {
            return Offset::ZERO;
        }
        self.log.start
    }

    /// Reads the first block of an object that ends above `next` and has a timestamp of at least `time`, and advances `next`
    /// to its end. Also updates `index`, because a late write may have replaced the object with one that has other blocks.
    async fn next_batches(
        &self,
        index: &mut Arc<ObjectIndex>,
        next: &mut Offset,
        time: Timestamp,
    ) -> Result<Option<Vec<Batch>>, StoreError> {
        let mut entries = index.blocks.iter();
        let Some(entry) =
            entries.find(|entry| entry.offsets.end > *next && entry.max_timestamp >= time)
        else {
            return Ok(None);
        };

        let offset = entry.offsets.start.max(*next);
        let block = self.block(Arc::clone(index), offset).await?;
        *next = block.entry().offsets.end;
        *index = block.index;
        let batches = Batch::split(block.bytes)
            .map_err(|error| self.damaged(index.head.plan.number, error.to_string()))?;
        Ok(Some(batches))
    }

    async fn first_in_object(
        &self,
        number: u64,
        time: Timestamp,
    ) -> Result<Option<TimedOffset>, StoreError> {
        let mut index = self.index(number).await?;
        let mut next = self.start();
        while let Some(batches) = self.next_batches(&mut index, &mut next, time).await? {
            let mut candidates = batches
                .iter()
                .filter(|batch| batch.header().newest() >= time);
            if let Some(record) =
                candidates.find_map(|batch| first_record_at_or_after(batch, time, self.start()))
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// The first record with the highest timestamp, if that is at least `local_max`.
    async fn with_max_timestamp(
        &self,
        local_max: Option<Timestamp>,
    ) -> Result<Option<TimedOffset>, StoreError> {
        if local_max > Some(self.log.stored.max_timestamp) {
            return Ok(None);
        }
        if let Some(record) = self
            .first_at_or_after(self.log.stored.max_timestamp)
            .await?
        {
            return Ok(Some(record));
        }

        // The highest timestamp belongs to a deleted record. Only the object with the log start can have such records.
        let start_number = self.find(self.log.start).await?.plan.number;
        let mut best: Option<TimedOffset> = None;
        let mut time = local_max.unwrap_or(Timestamp::from_millis(i64::MIN));
        let mut index = self.index(start_number).await?;
        let mut next = self.log.start;
        while let Some(mut batches) = self.next_batches(&mut index, &mut next, time).await? {
            // Newest first, so that only the batch with the log start can be decompressed in vain.
            batches.sort_by_key(|batch| Reverse(batch.header().newest()));
            let record = batches.iter().find_map(|batch| {
                first_record_at_or_after(batch, batch.header().newest(), self.log.start)
            });
            if let Some((_, newest)) = record
                && newest >= time
                && best.is_none_or(|(_, best)| newest > best)
            {
                best = record;
            }
        }

        let mut best_number = None;
        time = best.map_or(time, |(_, best)| {
            Timestamp::from_millis(best.millis().saturating_add(1))
        });
        let mut number = start_number;
        while number + 1 < self.log.next {
            for head in self.heads_after(number, MAX_CONCURRENT_HEADS).await? {
                number = head.plan.number;
                if head.max_timestamp > time
                    || (head.max_timestamp == time && best_number.is_none())
                {
                    time = head.max_timestamp;
                    best_number = Some(number);
                }
            }
        }
        match best_number {
            Some(number) => Ok(self.first_in_object(number, time).await?.or(best)),
            None => Ok(best),
        }
    }
}
