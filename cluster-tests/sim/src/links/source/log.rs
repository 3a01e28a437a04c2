//! The log of a partition at the source.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_record::SourceRecords;
use quorate_types::Offset;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::links::source::batch::{BatchKind, ModelBatch};
use crate::links::source::history::{RecordIndex, SourceHistory, TransactionIndex};

/// A transaction's part in one log.
#[derive(Clone, Copy)]
pub(crate) struct TransactionStart {
    pub(crate) producer: i64,
    first_offset: u64,
}

#[derive(Clone, Default)]
pub(crate) struct SourceLog {
    pub(crate) start: u64,
    pub(crate) end: u64,
    batches: Vec<ModelBatch>,
    /// Each leader epoch with its first offset, as in Kafka's `leader-epoch-checkpoint`.
    epochs: Vec<(u32, u64)>,
    /// The transactions without a marker.
    pub(crate) open: BTreeMap<TransactionIndex, TransactionStart>,
    /// The aborted transactions, by the offsets of their markers.
    aborted: BTreeMap<u64, TransactionStart>,
}

impl SourceLog {
    /// Creates an empty log that starts at this offset.
    pub(crate) fn starting_at(start: u64) -> Self {
        Self {
            start,
            end: start,
            ..Self::default()
        }
    }

    pub(crate) fn last_stable(&self) -> u64 {
        let first_open = self.open.values().map(|open| open.first_offset).min();
        first_open.unwrap_or(self.end).max(self.start)
    }

    /// The records that compaction has left, in the order of their offsets.
    pub(crate) fn records(&self) -> impl DoubleEndedIterator<Item = RecordIndex> {
        self.batches
            .iter()
            .flat_map(|batch| &batch.records)
            .copied()
    }

    pub(super) fn begin_epoch(&mut self, epoch: u32) {
        self.epochs.retain(|(_, start)| *start < self.end);
        self.epochs.push((epoch, self.end));
    }

    /// Answers OffsetForLeaderEpoch as Kafka does.
    pub(super) fn end_of_epoch(&self, epoch: u32) -> Option<(u32, u64)> {
        if self.epochs.last()?.0 == epoch {
            return Some((epoch, self.end));
        }

        let next = self.epochs.partition_point(|(other, _)| *other <= epoch);
        let (_, end) = self.epochs.get(next)?;
        let floor = self.epochs[..next].last();
        Some((floor.map_or(epoch, |(floor, _)| *floor), *end))
    }

    pub(super) fn append(&mut self, batch: ModelBatch) {
        self.end = batch.offsets.end;
        if let Some(transaction) = batch.transaction {
            let start = TransactionStart {
                producer: batch.producer,
                first_offset: batch.offsets.start,
            };
            let start = *self.open.entry(transaction).or_insert(start);
            if batch.kind != BatchKind::Data {
                self.open.remove(&transaction);
            }
            if batch.kind == BatchKind::AbortMarker {
                self.aborted.insert(batch.offsets.start, start);
            }
        }
        self.batches.push(batch);
    }

    /// Reads as a `read_committed` fetch does. The last batch may be cut off at `max_bytes`, unless it is the first one and
    /// `needs_one_batch` is set.
    pub(super) fn read(
        &self,
        history: &SourceHistory,
        offset: u64,
        max_bytes: usize,
        needs_one_batch: bool,
    ) -> SourceRecords {
        let last_stable = self.last_stable();
        let first = self.batches.partition_point(|it| it.offsets.end <= offset);
        let mut bytes = Vec::new();
        let mut end = offset;
        for batch in &self.batches[first..] {
            let is_required = needs_one_batch && bytes.is_empty();
            if batch.offsets.end > last_stable || (bytes.len() >= max_bytes && !is_required) {
                break;
            }

            bytes.extend_from_slice(&batch.encode(history));
            end = batch.offsets.end;
            if !is_required {
                bytes.truncate(max_bytes);
            }
        }

        let aborted = self.aborted.range(offset..).map(|(_, start)| start);
        SourceRecords {
            bytes: bytes.into(),
            aborted: aborted
                .filter(|start| start.first_offset < end)
                .map(|start| (start.producer, Offset::new(start.first_offset)))
                .collect(),
            last_stable: Offset::new(last_stable),
        }
    }

    /// Whether a fetch from this offset returns any batch.
    pub(super) fn has_batches_from(&self, offset: u64) -> bool {
        let next = self.batches.iter().find(|batch| batch.offsets.end > offset);
        next.is_some_and(|batch| batch.offsets.end <= self.last_stable())
    }

    /// Raises the log start, which may then be inside a batch.
    pub(super) fn delete_before(&mut self, start: u64) {
        self.start = start;
        self.batches.retain(|batch| batch.offsets.end > start);
        self.aborted = self.aborted.split_off(&start);

        let deleted = self.epochs.partition_point(|(_, first)| *first <= start);
        if deleted > 0 {
            self.epochs.drain(..deleted - 1);
            self.epochs[0].1 = start;
        }
    }

    /// Returns the log of a follower that lacks the last few batches.
    pub(super) fn without_last_batches(&self, count: usize) -> Option<Self> {
        let complete = self
            .batches
            .iter()
            .filter(|it| it.offsets.start >= self.start);
        let end = complete.rev().take(count).last()?.offsets.start;

        let mut log = Self::starting_at(self.start);
        for batch in self.batches.iter().filter(|it| it.offsets.end <= end) {
            log.append(batch.clone());
        }
        log.end = end;
        log.epochs.clone_from(&self.epochs);
        Some(log)
    }

    /// Compacts the log below its last stable offset. The last batch stays, perhaps empty, unless `may_remove_end` is set.
    pub(super) fn compact(
        &mut self,
        history: &mut SourceHistory,
        rng: &mut StdRng,
        may_remove_end: bool,
    ) {
        let last_stable = self.last_stable();
        let count = self
            .batches
            .partition_point(|it| it.offsets.end <= last_stable);
        let mut later_keys: BTreeSet<Option<Bytes>> = BTreeSet::new();
        for batch in self.batches[..count].iter_mut().rev() {
            let mut has_tombstone = false;
            for index in batch.records.iter().rev() {
                let record = &history.records[*index];
                let is_removed = history.committed_at(record).is_none()
                    || !later_keys.insert(record.key.clone())
                    || record.value.is_none() && batch.has_delete_horizon;
                has_tombstone |= !is_removed && record.value.is_none();
                history.records[*index].is_removed |= is_removed;
            }
            batch
                .records
                .retain(|index| !history.records[*index].is_removed);
            batch.has_delete_horizon |= has_tombstone;
        }

        // A marker can go once its transaction has no other batches. Empty batches remain to preserve their producers.
        let mut transactions = BTreeSet::new();
        self.batches.retain_mut(|batch| {
            let is_protected =
                batch.offsets.end > last_stable || batch.offsets.end == self.end && !may_remove_end;
            if batch.kind == BatchKind::Data {
                let is_kept = is_protected || !batch.records.is_empty() || rng.random_bool(0.3);
                transactions.extend(batch.transaction.filter(|_| is_kept));
                return is_kept;
            }

            let is_needed = batch
                .transaction
                .is_some_and(|it| transactions.contains(&it));
            if is_protected || is_needed || !std::mem::replace(&mut batch.has_delete_horizon, true)
            {
                return true;
            }
            self.aborted.remove(&batch.offsets.start);
            false
        });
    }
}
