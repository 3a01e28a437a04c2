//! What has happened to each record of a partition, and the checks of I40, I41 and I43 to I45.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quorate_metadata::{DataLoss, KeyHash, QueueState};
use quorate_record::Batch;
use quorate_types::{LeaderEpoch, Offset};

/// A record's offset and the epoch of its batch. Unlike the offset alone, this is never used again.
pub(super) type RecordId = (Offset, LeaderEpoch);

/// Whether a record was in the last log that a new leader has replaced.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// No such log has had it.
    #[default]
    Never,
    Present,
    /// The log of this leader epoch was the first to lack it.
    LostIn(LeaderEpoch),
}

#[derive(Debug, Default)]
pub(super) struct RecordState {
    pub(super) key: Option<KeyHash>,
    /// Whether the queue must deliver it, because it cannot lie below the start (I59).
    pub(super) is_owed: bool,
    /// Whether a leader's log has lost it to retention or compaction or has it as aborted, or Q3 exempts it.
    pub(super) is_removed: bool,
    presence: Presence,
    /// Whether a leader has accepted it or given it up, with a committed letter if the queue has those.
    pub(super) is_finished: bool,
    /// Whether an image has shown it as done.
    is_done: bool,
    /// The epoch of the leader that has confirmed its acceptance.
    pub(super) accepted_in: Option<LeaderEpoch>,
    /// The epoch of the leader that has confirmed its last release, and the end of the backoff.
    pub(super) backoff: Option<(LeaderEpoch, Duration)>,
    letter_in: Option<LeaderEpoch>,
}

impl RecordState {
    fn is_pending(&self) -> bool {
        self.is_owed && !self.is_removed && !self.is_done
    }
}

#[derive(Default)]
pub(super) struct PartitionRecords {
    /// The leader epoch in the latest image, and the first one since which the same leader has had all its records.
    pub(super) leader_epoch: LeaderEpoch,
    pub(super) leader_since: LeaderEpoch,
    pub(super) unclean_epoch: Option<LeaderEpoch>,
    /// Whether the loss of that election has yet to be reported.
    pub(super) awaits_loss_report: bool,
    /// Whether an update has been applied, which fixes the start.
    pub(super) has_state: bool,
    /// The records that any leader has had.
    pub(super) records: BTreeMap<RecordId, RecordState>,
    /// The epoch of each record in the newest leader's log, and that leader's epoch.
    pub(super) log: BTreeMap<Offset, LeaderEpoch>,
    pub(super) log_epoch: Option<LeaderEpoch>,
    /// The offsets of each leader's log that have been observed.
    pub(super) observed: BTreeMap<LeaderEpoch, Range<Offset>>,
    pub(super) grant_counts: BTreeMap<Offset, u32>,
    /// The offsets that a retry of dead letters has opened again (Q20).
    pub(super) retried: BTreeSet<Offset>,
}

/// Whether a stored state says that the record at this offset is done.
fn is_done(state: &QueueState, offset: Offset, key: Option<KeyHash>) -> bool {
    let mut earlier = state.open.range(..offset);
    offset < state.next
        && !state.open.contains_key(&offset)
        && !earlier.any(|(_, open)| {
            open.has_successors
                && open.key == key
                && open.holds_until.is_none_or(|end| offset < end)
        })
}

impl PartitionRecords {
    pub(super) fn record(&mut self, id: RecordId) -> &mut RecordState {
        self.records.entry(id).or_default()
    }

    /// The record at an offset of the newest leader's log.
    pub(super) fn id_at(&self, offset: Offset) -> Option<RecordId> {
        Some((offset, *self.log.get(&offset)?))
    }

    /// Like [`Self::id_at`], but also finds a record that this leader had compacted away before it was elected. It still
    /// gets its dead letter, and the next leader may still have it.
    pub(super) fn last_id_at(&self, offset: Offset) -> Option<RecordId> {
        let ids = (offset, LeaderEpoch::ZERO)..=(offset, self.log_epoch?);
        let earlier = self.records.range(ids).next_back();
        self.id_at(offset).or(earlier.map(|(id, _)| *id))
    }

    /// Notes that the leader of `epoch` has no records in a range, except those in `batches`.
    pub(super) fn on_read(&mut self, epoch: LeaderEpoch, range: Range<Offset>, batches: &[Batch]) {
        let records = batches
            .iter()
            .flat_map(|batch| batch.records().expect("they are valid"));
        let offsets: BTreeSet<_> = records.map(|record| record.offset).collect();
        let ids = (range.start, LeaderEpoch::ZERO)..(range.end, LeaderEpoch::ZERO);
        for ((offset, record_epoch), record) in self.records.range_mut(ids) {
            record.is_removed |= *record_epoch <= epoch && !offsets.contains(offset);
        }
    }

    /// Notes which records the log of `epoch` lacks, before the next leader's log replaces it.
    pub(super) fn on_log_replaced(&mut self, epoch: LeaderEpoch) {
        for ((offset, record_epoch), record) in &mut self.records {
            if self.log.get(offset) == Some(record_epoch) {
                record.presence = Presence::Present;
            } else if record.presence == Presence::Present {
                record.presence = Presence::LostIn(epoch);
            }
        }
    }

    /// Exempts the lost records that the queue may skip if an unclean election brings them back (Q3): those below `next`,
    /// unless the election that lost them has an entry in `losses` that reaches down to them.
    pub(super) fn exempt_lost_records(&mut self, next: Option<Offset>, losses: &[DataLoss]) {
        for (&(offset, _), record) in &mut self.records {
            let is_passed = next.is_none_or(|next| offset < next);
            let is_reported = losses
                .iter()
                .any(|loss| record.presence == Presence::LostIn(loss.epoch) && loss.from <= offset);
            // Without a stored state, a queue does not look for losses that were undone.
            let moves_back = is_reported && next.is_some();
            record.is_removed |= record.presence != Presence::Present && is_passed && !moves_back;
        }
    }

    /// Checks a state that the newest leader has stored.
    pub(super) fn check_state(&mut self, state: &QueueState) -> Result<(), String> {
        self.has_state = true;
        for (&offset, &epoch) in self.log.range(..state.next) {
            let record = self.records.entry((offset, epoch)).or_default();
            if record.is_pending() && is_done(state, offset, record.key) {
                if !record.is_finished {
                    return Err(format!(
                        "I40, I59 offset {offset} of epoch {epoch} counts as done, but nobody has finished it"
                    ));
                }
                record.is_done = true;
            }
        }

        // The next leader may still have a finished record that this one has already compacted away.
        let passed = self.records.range_mut(..(state.next, LeaderEpoch::ZERO));
        for (&(offset, _), record) in passed {
            if record.is_pending() && record.is_finished && !self.log.contains_key(&offset) {
                record.is_done = is_done(state, offset, record.key);
            }
        }
        Ok(())
    }

    /// Notes that a retry has opened a record again, so that a worker must finish it once more.
    pub(super) fn on_retry(&mut self, offset: Offset) {
        self.retried.insert(offset);
        // After an unclean election, the offset may stand for another record.
        if let (Some(id), None) = (self.id_at(offset), self.unclean_epoch) {
            let record = self.record(id);
            record.is_finished = false;
            record.is_done = false;
        }
    }

    /// Checks a delivery by the current leader.
    pub(super) fn check_delivery(
        &mut self,
        id: RecordId,
        key: Option<KeyHash>,
        now: Duration,
    ) -> Result<(), String> {
        // A record in the object store may never have been observed.
        self.log.insert(id.0, id.1);
        let unclean_epoch = self.unclean_epoch;
        let observed = self.log_epoch.and_then(|epoch| self.observed.get(&epoch));
        // The leader can deliver a record from its cache after retention has removed it.
        let has_expired = observed.is_some_and(|observed| id.0 < observed.start);
        let is_retried = self.retried.contains(&id.0);
        let record = self.record(id);
        record.key = key;
        record.is_owed = true;
        record.is_removed |= has_expired;
        if is_retried {
            return Ok(());
        }

        if record.accepted_in.is_some() && record.accepted_in >= unclean_epoch {
            return Err(format!(
                "I41 {id:?} is delivered after its acceptance was confirmed"
            ));
        }
        match record.backoff {
            Some((epoch, end)) if Some(epoch) >= unclean_epoch && now < end => {
                Err(format!("I44 {id:?} is delivered during its backoff"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_order(&self, id: RecordId, key: Option<KeyHash>) -> Result<(), String> {
        if key.is_none() || self.id_at(id.0) != Some(id) || self.retried.contains(&id.0) {
            return Ok(());
        }
        let mut earlier = self.pending_records(id.0);
        match earlier.find(|(offset, other)| *other == key && !self.retried.contains(offset)) {
            Some((offset, _)) => Err(format!(
                "I43 {id:?} is delivered before offset {offset} is done"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn on_letter(&mut self, id: RecordId, epoch: LeaderEpoch) -> Result<(), String> {
        let unclean_epoch = self.unclean_epoch;
        let is_retried = self.retried.contains(&id.0);
        let record = self.record(id);
        record.is_finished = true;
        match record.letter_in.replace(epoch) {
            Some(first) if Some(first) >= unclean_epoch && !is_retried => {
                Err(format!("I45 {id:?} gets a second dead letter"))
            }
            _ => Ok(()),
        }
    }

    /// The offsets and keys of the records below `end` that the queue still has to finish.
    pub(super) fn pending_records(
        &self,
        end: Offset,
    ) -> impl Iterator<Item = (Offset, Option<KeyHash>)> {
        self.log.range(..end).filter_map(|(&offset, &epoch)| {
            let record = &self.records[&(offset, epoch)];
            record.is_pending().then_some((offset, record.key))
        })
    }
}
