//! What compacted logs have held. The checkers see each log as if nothing had been removed from it, after this has
//! explained every missing record (I22): a later record of the log has the same key, or it was a tombstone below the
//! horizon, or it has no key. The last batch of each producer is never missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use quorate_record::Batch;
use quorate_types::LeaderEpoch;

use crate::checks::observed_batch::ObservedBatch;

/// A record's offset, key and value.
type OriginalRecord = (u64, Bytes, Option<Bytes>);

struct Original {
    batch: ObservedBatch,
    records: Vec<OriginalRecord>,
}

impl Original {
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

/// All batches that any replica of a partition has held, by base offset and leader epoch.
#[derive(Default)]
pub struct OriginalBatches {
    batches: BTreeMap<(u64, LeaderEpoch), Original>,
    /// The highest high watermark of any replica.
    committed: u64,
    /// The highest tombstone horizon. An unclean election lowers it, but tombstones may be gone by then.
    horizon: u64,
}

impl OriginalBatches {
    pub(crate) fn on_high_watermark(&mut self, high_watermark: u64) {
        self.committed = self.committed.max(high_watermark);
    }

    /// Appends the original batches of a range to `into`, as a replica must have held them: it now has `read` there, after a
    /// batch of leader epoch `known_epoch`.
    ///
    /// # Errors
    /// A record is missing without an explanation, or differs.
    pub(crate) fn restore(
        &mut self,
        read: &[Batch],
        range: Range<u64>,
        known_epoch: Option<LeaderEpoch>,
        horizon: u64,
        into: &mut Vec<ObservedBatch>,
    ) -> Result<(), String> {
        let mut next = range.start;
        // The log may begin inside a batch.
        let mut is_first = known_epoch.is_none();
        let mut epoch = known_epoch.unwrap_or_default();
        let last = LeaderEpoch::new(u32::MAX >> 1);
        let mut held: Vec<((u64, LeaderEpoch), Option<&Batch>)> = Vec::new();
        let ends = read
            .iter()
            .map(|batch| (batch.base_offset().get(), Some(batch)));
        for (until, next_batch) in ends.chain([(range.end, None)]) {
            // Compaction keeps the first batch of each epoch, so a gap lies within the epoch before it. Only a log that
            // begins with a gap may have held newer epochs there.
            let later = epoch..=next_batch.map_or(last, Batch::leader_epoch);
            let same = (!is_first).then(|| self.covering(next..until, epoch..=epoch, false));
            let missing = same
                .flatten()
                .or_else(|| self.covering(next..until, later, is_first))
                .unwrap_or_default();
            is_first = false;
            held.extend(missing.into_iter().rev().map(|at| (at, None)));
            if let Some(batch) = next_batch {
                let at = (until, batch.leader_epoch());
                self.batches
                    .entry(at)
                    .or_insert_with(|| Original::of(batch));
                held.push((at, Some(batch)));
                (next, epoch) = (batch.end_offset().get(), at.1);
            }
        }
        into.extend(held.iter().map(|(at, _)| self.batches[at].batch.clone()));
        self.horizon = self.horizon.max(horizon);
        self.explain(&held, range.end)
    }

    /// The batches that cover a range without a gap, the last one first, with epochs that never fall. Other replicas may have
    /// had other batches there.
    fn covering(
        &self,
        range: Range<u64>,
        epochs: RangeInclusive<LeaderEpoch>,
        may_begin_inside: bool,
    ) -> Option<Vec<(u64, LeaderEpoch)>> {
        if range.is_empty() {
            return Some(Vec::new());
        }
        let first = if may_begin_inside { 0 } else { range.start };
        let places = (first, LeaderEpoch::ZERO)..=(range.start, *epochs.end());
        let below = self.batches.range(places).rev();
        let covers = |original: &Original| {
            original.batch.end > range.start && original.batch.end <= range.end
        };
        let candidates = below.filter(|(at, original)| at.1 >= *epochs.start() && covers(original));
        let mut newest_first: Vec<_> = candidates.collect();
        if may_begin_inside {
            // Of a log whose begin is gone, only its later epochs are known. A former leader's batches are the least likely.
            newest_first.sort_by_key(|(at, _)| Reverse(at.1));
        }
        newest_first.into_iter().find_map(|(at, original)| {
            let newer = at.1..=*epochs.end();
            let mut rest = self.covering(original.batch.end..range.end, newer, false)?;
            rest.push(*at);
            Some(rest)
        })
    }

    fn explain(
        &self,
        held: &[((u64, LeaderEpoch), Option<&Batch>)],
        end: u64,
    ) -> Result<(), String> {
        let horizon = self.horizon;
        // A replica that has missed much does not have all of them yet.
        let beyond = self.batches.range((end, LeaderEpoch::ZERO)..);
        let committed = beyond
            .map(|(_, original)| original)
            .filter(|original| original.batch.end <= self.committed);
        let records = committed.clone().flat_map(|original| &original.records);
        let mut later: BTreeSet<&Bytes> = records.map(|(_, key, _)| key).collect();
        let mut producers: BTreeSet<u64> = committed.filter_map(Original::producer).collect();
        for (at, batch) in held.iter().rev() {
            let original = &self.batches[at];
            if let Some(id) = original.producer()
                && producers.insert(id)
                && batch.is_none()
            {
                return Err(format!(
                    "the last batch of producer {id} is missing: {at:?}"
                ));
            }
            let kept = batch.map(Original::of);
            let left = kept.as_ref().map_or(&[][..], |whole| &whole.records[..]);
            if let Some(other) = left
                .iter()
                .find(|record| !original.records.contains(record))
            {
                return Err(format!("it has {other:?} in the batch at {at:?}"));
            }
            for record in original.records.iter().rev() {
                let (offset, key, value) = record;
                let is_old_tombstone = value.is_none() && *offset < horizon;
                let is_removable = later.contains(key) || is_old_tombstone || key.is_empty();
                if !left.contains(record) && !is_removable {
                    return Err(format!(
                        "{record:?} is missing, and the horizon is {horizon}"
                    ));
                }
                later.insert(key);
            }
        }
        Ok(())
    }
}
