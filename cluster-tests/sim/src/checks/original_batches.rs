//! Reconstructs compacted logs as they were before compaction, so that the checkers can compare them like other logs.
//!
//! Every missing record needs an explanation (I22): a later record of the log has the same key, it was a tombstone
//! below the horizon, or it has no key. The last batch of each producer must never be missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use quorate_record::Batch;
use quorate_types::LeaderEpoch;

use crate::checks::observed_batch::ObservedBatch;

/// A record's offset, key and value.
type OriginalRecord = (u64, Bytes, Option<Bytes>);

/// A batch's base offset and leader epoch, which identify it (I10).
type BatchPosition = (u64, LeaderEpoch);

struct OriginalBatch {
    batch: ObservedBatch,
    records: Vec<OriginalRecord>,
}

impl OriginalBatch {
    fn of(batch: &Batch) -> Self {
        let decoded = batch.records().expect("producers send valid records");
        let records = decoded.into_iter().map(|record| {
            let key = record.key.unwrap_or_default();
            (record.offset.get(), key, record.value)
        });
        Self {
            batch: ObservedBatch::of(batch),
            records: records.collect(),
        }
    }

    fn producer(&self) -> Option<u64> {
        self.batch.producer.map(|(id, ..)| id)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeStart {
    AtBatch,
    /// The range begins at the log start, which need not be a batch boundary.
    MaybeInsideBatch,
}

/// All batches that any replica of a partition has held, by base offset and leader epoch.
#[derive(Default)]
pub struct OriginalBatches {
    batches: BTreeMap<BatchPosition, OriginalBatch>,
    /// The highest high watermark of any replica.
    committed: u64,
    /// The highest tombstone horizon. An unclean election lowers it, but tombstones may be gone by then.
    horizon: u64,
}

impl OriginalBatches {
    pub(crate) fn on_high_watermark(&mut self, high_watermark: u64) {
        self.committed = self.committed.max(high_watermark);
    }

    /// Appends to `output` the batches that a replica must have had in `range` before compaction. It now has `batches`
    /// there, after a batch of `previous_epoch`.
    ///
    /// # Errors
    /// A record is missing without an explanation, or differs.
    pub(crate) fn restore(
        &mut self,
        batches: &[Batch],
        range: Range<u64>,
        previous_epoch: Option<LeaderEpoch>,
        horizon: u64,
        output: &mut Vec<ObservedBatch>,
    ) -> Result<(), String> {
        let mut next = range.start;
        // The log may begin inside a batch.
        let mut start = match previous_epoch {
            Some(_) => RangeStart::AtBatch,
            None => RangeStart::MaybeInsideBatch,
        };
        let mut epoch = previous_epoch.unwrap_or_default();
        let max_epoch = LeaderEpoch::new(u32::MAX >> 1);
        let mut restored: Vec<(BatchPosition, Option<&Batch>)> = Vec::new();
        let ends = batches
            .iter()
            .map(|batch| (batch.base_offset().get(), Some(batch)));

        for (until, next_batch) in ends.chain([(range.end, None)]) {
            // Compaction keeps the first batch of each epoch, so a gap lies within the epoch before it. Only a log that
            // begins with a gap may have held newer epochs there.
            let later_epochs = epoch..=next_batch.map_or(max_epoch, Batch::leader_epoch);
            let same_epoch_cover = match start {
                RangeStart::AtBatch => self.find_cover(next..until, epoch..=epoch, start),
                RangeStart::MaybeInsideBatch => None,
            };
            let missing = same_epoch_cover
                .or_else(|| self.find_cover(next..until, later_epochs, start))
                .unwrap_or_default();
            start = RangeStart::AtBatch;

            restored.extend(missing.into_iter().rev().map(|position| (position, None)));
            if let Some(batch) = next_batch {
                let position = (until, batch.leader_epoch());
                self.batches
                    .entry(position)
                    .or_insert_with(|| OriginalBatch::of(batch));
                restored.push((position, Some(batch)));
                next = batch.end_offset().get();
                epoch = batch.leader_epoch();
            }
        }

        output.extend(
            restored
                .iter()
                .map(|(position, _)| self.batches[position].batch.clone()),
        );
        self.horizon = self.horizon.max(horizon);
        self.check_removals(&restored, range.end)
    }

    /// Finds batches that cover a range without a gap and whose epochs never decrease, and returns them in reverse
    /// order. This is a search, because other replicas may have had other batches at the same offsets.
    fn find_cover(
        &self,
        range: Range<u64>,
        epochs: RangeInclusive<LeaderEpoch>,
        start: RangeStart,
    ) -> Option<Vec<BatchPosition>> {
        if range.is_empty() {
            return Some(Vec::new());
        }

        let may_begin_inside = start == RangeStart::MaybeInsideBatch;
        let first = if may_begin_inside { 0 } else { range.start };
        let positions = (first, LeaderEpoch::ZERO)..=(range.start, *epochs.end());
        let earlier = self.batches.range(positions).rev();
        let covers = |original: &OriginalBatch| {
            original.batch.end > range.start && original.batch.end <= range.end
        };
        let candidates = earlier
            .filter(|(position, original)| position.1 >= *epochs.start() && covers(original));
        let mut newest_first: Vec<_> = candidates.collect();
        if may_begin_inside {
            // If the start of a log is gone, only its later epochs are known. A former leader's batches are the least
            // likely.
            newest_first.sort_by_key(|(position, _)| Reverse(position.1));
        }

        newest_first.into_iter().find_map(|(position, original)| {
            let later_epochs = position.1..=*epochs.end();
            let mut rest = self.find_cover(
                original.batch.end..range.end,
                later_epochs,
                RangeStart::AtBatch,
            )?;
            rest.push(*position);
            Some(rest)
        })
    }

    /// Checks that compaction was allowed to remove each record that is missing from `restored`.
    fn check_removals(
        &self,
        restored: &[(BatchPosition, Option<&Batch>)],
        end: u64,
    ) -> Result<(), String> {
        let horizon = self.horizon;
        // A lagging replica does not yet have all the committed records that made earlier ones obsolete.
        let later_batches = self.batches.range((end, LeaderEpoch::ZERO)..);
        let committed = later_batches
            .map(|(_, original)| original)
            .filter(|original| original.batch.end <= self.committed);
        let records = committed.clone().flat_map(|original| &original.records);
        let mut later_keys: BTreeSet<&Bytes> = records.map(|(_, key, _)| key).collect();
        let mut producers: BTreeSet<u64> = committed.filter_map(OriginalBatch::producer).collect();

        for (position, batch) in restored.iter().rev() {
            let original = &self.batches[position];
            if let Some(id) = original.producer()
                && producers.insert(id)
                && batch.is_none()
            {
                return Err(format!(
                    "the last batch of producer {id} is missing: {position:?}"
                ));
            }

            let remaining = batch.map(OriginalBatch::of);
            let remaining_records = remaining
                .as_ref()
                .map_or(&[][..], |remaining| &remaining.records[..]);
            if let Some(record) = remaining_records
                .iter()
                .find(|record| !original.records.contains(record))
            {
                return Err(format!(
                    "the batch at {position:?} has the unknown record {record:?}"
                ));
            }

            for record in original.records.iter().rev() {
                let (offset, key, value) = record;
                let is_old_tombstone = value.is_none() && *offset < horizon;
                let is_removable = later_keys.contains(key) || is_old_tombstone || key.is_empty();
                if !remaining_records.contains(record) && !is_removable {
                    return Err(format!(
                        "{record:?} is missing, and the horizon is {horizon}"
                    ));
                }
                later_keys.insert(key);
            }
        }
        Ok(())
    }
}
