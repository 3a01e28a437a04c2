//! Reads from many partitions at once, and waits until any of them has records. Single fetches are sets of
//! one partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_auth::Tenant;
use quorate_log::{LogSlice, ReadError};
use quorate_macros::boxed;
use quorate_net::SharedPermit;
use quorate_record::{AbortedTransaction, BatchHeader};
use quorate_replication::{ReadView, Readable};
use quorate_types::{Isolation, LeaderEpoch, Offset, TopicPartition};
use tokio::time::{Instant, timeout_at};

use super::Broker;
use crate::calls::{FetchError, FetchLimits, FetchPosition, Fetched, FetchedSet, Holder};
use crate::changes::Changes;
use crate::fetch::{REPAIR_WAIT, read};
use crate::fetch_budget::{FetchBudget, shrink};
use crate::hosted::HostedReplica;

/// Bytes that [`FetchSet::find_batch`] reads at a time.
const SEARCH_BLOCK: usize = 256 << 10;
/// The most blocks that one call of it reads.
const MAX_SEARCH_BLOCKS: usize = 64;

/// The partitions that one client reads. Keep it from fetch to fetch: only partitions that are new to the
/// set cost anything then.
pub struct FetchSet {
    broker: Broker,
    holder: Holder,
    budget: FetchBudget,
    partitions: BTreeMap<TopicPartition, Reader>,
    changes: Arc<Changes>,
    /// The partition at which the last answer stopped. The next one begins after it, so that the first
    /// partitions do not starve the others.
    last: Option<TopicPartition>,
}

/// A partition of the set.
struct Reader {
    position: FetchPosition,
    /// `None` if this node does not host the partition.
    hosted: Option<Arc<HostedReplica>>,
}

/// What the current fetch has read so far.
#[derive(Default)]
struct Answer {
    partitions: BTreeMap<TopicPartition, Result<Read, FetchError>>,
    bytes: usize,
    memory: Option<SharedPermit>,
    /// Waiting for more records would not help: something else has to be told, or no more fits.
    is_complete: bool,
    /// No more records fit, or there is no memory for them.
    is_full: bool,
    /// How long to wait for the repair of damaged segments, while there is nothing to return.
    repairs_until: Option<Instant>,
}

struct Read {
    state: ReadView,
    pieces: Vec<Bytes>,
    aborted: Vec<AbortedTransaction>,
    next: Offset,
    last_epoch: Option<LeaderEpoch>,
    diverging: Option<(LeaderEpoch, Offset)>,
}

impl Broker {
    /// An empty set. `holder` is what its answers are for.
    pub fn fetch_set(&self, holder: Holder) -> FetchSet {
        FetchSet {
            broker: self.clone(),
            holder,
            budget: self.fetch_memory(Tenant::Privileged),
            partitions: BTreeMap::new(),
            changes: Arc::default(),
            last: None,
        }
    }

    /// Reads records of one partition below the high watermark, with memory from the share of `tenant`.
    ///
    /// # Errors
    /// [`FetchError`]. The wait for new records ends after `max_wait`.
    pub async fn fetch(
        &self,
        partition: TopicPartition,
        position: FetchPosition,
        limits: FetchLimits,
        holder: Holder,
        tenant: Tenant,
    ) -> Result<(Fetched, Option<SharedPermit>), FetchError> {
        let mut set = self.fetch_set(holder);
        set.charge_to(tenant);
        set.replace(BTreeMap::from([(partition, position)]));
        let mut answer = set.read(limits).await;
        let fetched = answer
            .partitions
            .remove(&partition)
            .unwrap_or(Err(FetchError::NotLeader))?;
        Ok((fetched, answer.memory))
    }
}

impl FetchSet {
    /// Sets the tenant whose share of the fetch memory the following reads use. A new set reads for the node itself.
    pub fn charge_to(&mut self, tenant: Tenant) {
        self.budget = self.broker.fetch_memory(tenant);
    }

    /// Sets the partitions to read, and where.
    pub fn replace(&mut self, positions: BTreeMap<TopicPartition, FetchPosition>) {
        let changes = &self.changes;
        self.partitions.retain(|id, reader| {
            let stays = positions.contains_key(id);
            if !stays && let Some(hosted) = &reader.hosted {
                hosted.unwatch(changes);
            }
            stays
        });
        for (id, position) in positions {
            let hosted = self.broker.inner.hosted.get(&id);
            let known = self
                .partitions
                .get(&id)
                .and_then(|partition| partition.hosted.as_ref());
            if known.map(Arc::as_ptr) != hosted.as_ref().map(Arc::as_ptr) {
                if let Some(gone) = known {
                    gone.unwatch(changes);
                }
                if let Some(replica) = &hosted {
                    replica.watch(changes);
                }
            }
            self.partitions.insert(id, Reader { position, hosted });
        }
    }

    /// Where the next read of a partition begins; `None` if the partition is not in the set.
    pub fn position(&self, id: &TopicPartition) -> Option<FetchPosition> {
        self.partitions.get(id).map(|reader| reader.position)
    }

    /// Sets the offset at which the next read of a partition begins.
    pub fn seek(&mut self, id: &TopicPartition, offset: Offset) {
        if let Some(reader) = self.partitions.get_mut(id) {
            reader.position.offset = offset;
        }
    }

    /// An answer for a partition that has its watermarks, but no records.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`], also if the partition is not in the set.
    pub fn without_records(&self, id: &TopicPartition) -> Result<Fetched, FetchError> {
        let reader = self.partitions.get(id).ok_or(FetchError::NotLeader)?;
        let state = reader.hosted.as_ref().ok_or(FetchError::NotLeader)?.state();
        state.check_leading(None)?;
        Ok(Read::nothing(state, reader.position.offset).into_fetched())
    }

    /// The offset of the first batch in `range` for which `is_wanted` holds. If there is none, returns how far the search
    /// has come: to the end of the range, or about 16 MiB.
    ///
    /// # Errors
    /// [`FetchError::NotLeader`] if this node does not host the partition, or [`FetchError::Storage`].
    pub async fn find_batch(
        &self,
        id: &TopicPartition,
        range: Range<Offset>,
        is_wanted: impl Fn(&BatchHeader) -> bool + Send + 'static,
    ) -> Result<Offset, FetchError> {
        if range.is_empty() {
            return Ok(range.start);
        }
        let reader = self.broker.hosted_replica(id)?.reader.clone();
        let search = move || -> Result<Offset, ReadError> {
            let mut next = range.start;
            for _ in 0..MAX_SEARCH_BLOCKS {
                let slice = reader.read(next, range.end, SEARCH_BLOCK)?;
                if let Some(header) = BatchHeader::read_all(&slice.bytes).find(&is_wanted) {
                    return Ok(header.base_offset.max(next));
                }
                next = next.max(slice.to);
                if next >= range.end {
                    break;
                }
            }
            Ok(next)
        };

        self.broker.search_log(search).await
    }

    /// Reads from all partitions of the set, and waits for records as the limits say. An error of a
    /// partition is returned at once. The answer has at least one batch if there is any, however small the
    /// limits are.
    #[boxed]
    pub async fn read(&mut self, limits: FetchLimits) -> FetchedSet {
        let deadline = Instant::now() + limits.max_wait;
        let mut answer = Answer {
            repairs_until: Some(Instant::now() + REPAIR_WAIT),
            ..Answer::default()
        };
        // The positions are new, so every partition may have something to read.
        let mut due: BTreeSet<TopicPartition> = self.partitions.keys().copied().collect();
        self.changes.take();
        loop {
            self.read_due(&due, &limits, &mut answer).await;
            let enough = answer.bytes >= limits.min_bytes.min(limits.max_bytes);
            if enough || answer.is_complete || Instant::now() >= deadline {
                break;
            }
            if timeout_at(deadline, self.changes.wait()).await.is_err() {
                break;
            }
            due = self.changes.take();
        }
        self.finish(answer)
    }

    /// Reads from the partitions that may have something new, beginning after the one where the last answer
    /// stopped.
    async fn read_due(
        &mut self,
        due: &BTreeSet<TopicPartition>,
        limits: &FetchLimits,
        answer: &mut Answer,
    ) {
        let (first, then) = match self.last {
            Some(last) => (Excluded(last), Some(last)),
            None => (Unbounded, None),
        };
        let rest = then.map(|last| due.range(..=last)).into_iter().flatten();
        for id in due.range((first, Unbounded)).chain(rest) {
            let Some(reader) = self.partitions.get(id) else {
                continue;
            };
            let bytes_before = answer.bytes;
            if let Err(error) = self.read_partition(id, reader, limits, answer).await {
                answer.is_full |= error == FetchError::Throttled;
                answer.partitions.insert(*id, Err(error));
                answer.is_complete = true;
            }
            if answer.bytes > bytes_before {
                self.last = Some(*id);
            }
            answer.is_full |= answer.bytes > 0 && answer.bytes >= limits.max_bytes;
            if answer.is_full {
                answer.is_complete = true;
                return;
            }
        }
    }

    /// Reads on in one partition. What is there already stays in the answer.
    async fn read_partition(
        &self,
        id: &TopicPartition,
        reader: &Reader,
        limits: &FetchLimits,
        answer: &mut Answer,
    ) -> Result<(), FetchError> {
        let position = &reader.position;
        let hosted = reader.hosted.as_ref().ok_or(FetchError::NotLeader)?;
        let state = hosted.state();
        let readable = state.readable(position, || hosted.history.read())?;
        let entry = answer.partitions.remove(id).and_then(Result::ok);
        let mut so_far = entry.unwrap_or(Read::nothing(state, position.offset));
        so_far.state = state;
        let up_to = match readable {
            Readable::UpTo(end) => end,
            Readable::Diverging(epoch, end) => {
                so_far.diverging = Some((epoch, end)).filter(|_| so_far.pieces.is_empty());
                answer.is_complete = true;
                position.offset
            }
        };
        if so_far.next < up_to {
            let size = so_far.pieces.iter().map(Bytes::len).sum::<usize>();
            let room = position.max_bytes.saturating_sub(size);
            let left = limits.max_bytes - answer.bytes;
            let wanted = room.min(left);
            let range = (so_far.next, up_to);
            let rewrites = hosted.reader.rewrites();
            let mut read = self
                .read_records(hosted, *id, range, wanted, answer)
                .await?;
            if position.isolation == Isolation::Committed
                && state.has_markers
                && !read.bytes.is_empty()
            {
                let aborted = hosted.reader.aborted(read.from..read.to);
                // Markers may be gone since the batches were read, and aborted records would look committed (TX-6).
                if hosted.state().leading != state.leading || hosted.reader.rewrites() != rewrites {
                    (read.bytes, read.to) = (Bytes::new(), so_far.next);
                } else {
                    so_far.aborted.extend(aborted);
                    // Some clients rely on this order.
                    so_far
                        .aborted
                        .sort_by_key(|transaction| transaction.first_offset);
                }
                answer.is_complete |= !so_far.aborted.is_empty();
            }
            // Batches are returned whole and rarely fill the limits exactly. If the log has more records,
            // the next one did not fit, and waiting would not help.
            answer.is_complete |= read.to < state.end_for(position.isolation);
            // The partition's own limit leaves room for others.
            answer.is_full |= read.to == so_far.next && left <= room;
            if read.to > so_far.next {
                so_far.next = read.to;
                let last = Offset::new(read.to.get() - 1);
                let epoch = || hosted.history.read().epochs.epoch_at(last);
                so_far.last_epoch = read.bytes.is_empty().then(epoch).flatten();
            }
            so_far
                .pieces
                .extend(Some(read.bytes).filter(|bytes| !bytes.is_empty()));
        }
        answer.partitions.insert(*id, Ok(so_far));
        Ok(())
    }

    /// Reads up to `wanted` bytes, and reserves memory for them. The first read of an answer returns at
    /// least one batch; later ones only what fits.
    async fn read_records(
        &self,
        hosted: &Arc<HostedReplica>,
        id: TopicPartition,
        range: (Offset, Offset),
        wanted: usize,
        answer: &mut Answer,
    ) -> Result<LogSlice, FetchError> {
        let inner = &self.broker.inner;
        let budget = &self.budget;
        let (metrics, mailbox) = (&inner.fetch_metrics, &inner.mailbox);
        let until = answer.repairs_until.filter(|_| answer.bytes == 0);
        let read = |max_bytes| read(hosted, metrics, mailbox, id, range, max_bytes, until);
        if answer.bytes > 0 {
            let granted = budget.grow(&mut answer.memory, wanted);
            let records = if granted > 0 {
                Some(read(granted).await?)
            } else {
                None
            };
            let nothing = LogSlice {
                from: range.0,
                to: range.0,
                bytes: Bytes::new(),
            };
            let slice = records
                .filter(|slice| slice.bytes.len() <= granted)
                .unwrap_or(nothing);
            answer.bytes += slice.bytes.len();
            shrink(&mut answer.memory, answer.bytes);
            return Ok(slice);
        }
        let (granted, mut permit) = budget.reserve(wanted, self.holder).await?;
        let mut slice = read(granted).await?;
        let size = slice.bytes.len();
        if size > granted && self.holder != Holder::ReservedStream {
            // The first batch is larger than the granted memory. If it has to wait for more, its bytes
            // are dropped and read again.
            drop(permit.take());
            permit = budget.try_reserve_exact(size);
            if permit.is_none() {
                drop(slice);
                permit = budget.reserve_exact(size, self.holder).await?;
                slice = read(size).await?;
            }
        }
        answer.bytes = slice.bytes.len();
        shrink(&mut permit, answer.bytes);
        answer.memory = permit;
        Ok(slice)
    }

    /// The results of all partitions, also of those without records.
    fn finish(&self, mut answer: Answer) -> FetchedSet {
        let is_silent = || self.broker.silence() > self.broker.inner.session_timeout;
        let cut_off = answer.bytes == 0 && !answer.is_complete && is_silent();
        let result = |id: &TopicPartition| {
            let fetched = match answer.partitions.remove(id) {
                Some(Err(error)) => Err(error),
                // There may be a new leader with more records (R6).
                _ if cut_off => Err(FetchError::ControllerSilent),
                Some(Ok(read)) => Ok(read.into_fetched()),
                None => self.without_records(id),
            };
            (*id, fetched)
        };
        let partitions = self.partitions.keys().map(result).collect();
        let memory = answer.memory;
        FetchedSet { partitions, memory }
    }
}

impl Drop for FetchSet {
    fn drop(&mut self) {
        let partitions = self.partitions.values();
        for hosted in partitions.filter_map(|partition| partition.hosted.as_ref()) {
            hosted.unwatch(&self.changes);
        }
    }
}

impl Read {
    fn nothing(state: ReadView, next: Offset) -> Self {
        Self {
            state,
            pieces: Vec::new(),
            aborted: Vec::new(),
            next,
            last_epoch: None,
            diverging: None,
        }
    }

    fn into_fetched(mut self) -> Fetched {
        let bytes = match self.pieces.len() {
            0 | 1 => self.pieces.pop().unwrap_or_default(),
            _ => {
                let size = self.pieces.iter().map(Bytes::len).sum();
                let mut joined = BytesMut::with_capacity(size);
                self.pieces
                    .iter()
                    .for_each(|piece| joined.extend_from_slice(piece));
                joined.freeze()
            }
        };
        Fetched {
            bytes,
            next: self.next,
            last_epoch: self.last_epoch,
            high_watermark: self.state.high_watermark,
            last_stable: self.state.last_stable,
            aborted: self.state.has_markers.then_some(self.aborted),
            log_start: self.state.log_start,
            leader_epoch: self.state.leader_epoch,
            diverging: self.diverging,
        }
    }
}
