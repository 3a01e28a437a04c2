//! What has happened to each record of a queue run, and the checks of its invariants.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{KeyHash, QueueState};
use quorate_types::{LeaderEpoch, Offset, Timestamp};

pub(super) const NODES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LoggedRecord {
    /// Unlike its offset, this is never used again.
    pub(super) id: u64,
    pub(super) epoch: LeaderEpoch,
    pub(super) key: Option<u8>,
    pub(super) deliver_at: Option<Timestamp>,
    pub(super) is_aborted: bool,
}

impl LoggedRecord {
    /// Keys 0 and 4 have the same hash, and so on.
    pub(super) fn key_hash(&self) -> Option<KeyHash> {
        self.key.map(|key| KeyHash::of(&[key % 4]))
    }
}

/// Whether a stored state says that the record at this offset is done.
pub(super) fn is_done(state: Option<&QueueState>, offset: usize, record: &LoggedRecord) -> bool {
    let offset = Offset::new(offset as u64);
    state.is_some_and(|state| {
        let mut earlier = state.open.range(..offset);
        let is_held_back = earlier.any(|(_, open)| {
            open.has_successors
                && open.key == record.key_hash()
                && open.holds_until.is_none_or(|end| offset < end)
        });
        offset < state.next
            && record.epoch <= state.update.leader_epoch
            && !state.open.contains_key(&offset)
            && !is_held_back
    })
}

/// All sets hold the IDs of records.
#[derive(Default)]
pub(super) struct QueueOracle {
    /// What compaction and retention have removed on each node.
    pub(super) removed: [BTreeSet<u64>; NODES],
    /// The records below the offset at which the queue started.
    pub(super) before_start: BTreeSet<u64>,
    /// Accepted at any leader, or given up: with a committed dead letter if the queue has those.
    pub(super) finished: BTreeSet<u64>,
    dead_letters: BTreeSet<u64>,
    pub(super) answered_acceptances: BTreeSet<u64>,
    /// When the backoff of the last answered release ends.
    pub(super) backoff_ends: BTreeMap<u64, Timestamp>,
    /// Delivered by the leader that was current at the time.
    pub(super) delivered: BTreeSet<u64>,
    pub(super) wrongly_given_up: Option<Offset>,
}

impl QueueOracle {
    /// Whether the queue need not deliver this record.
    pub(super) fn is_exempt(&self, record: &LoggedRecord) -> bool {
        record.is_aborted
            || self.before_start.contains(&record.id)
            || self
                .removed
                .iter()
                .any(|removed| removed.contains(&record.id))
    }

    pub(super) fn on_start(&mut self, earlier: &[LoggedRecord]) -> Result<(), String> {
        self.before_start = earlier.iter().map(|record| record.id).collect();
        match self.before_start.intersection(&self.delivered).next() {
            Some(id) => Err(format!(
                "I40 the queue starts above record {id}, which was delivered"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn on_dead_letter(&mut self, id: u64) -> Result<(), String> {
        self.finished.insert(id);
        if !self.dead_letters.insert(id) {
            return Err(format!("I45 record {id} gets a second dead letter"));
        }
        Ok(())
    }

    pub(super) fn check_give_ups(&self) -> Result<(), String> {
        match self.wrongly_given_up {
            Some(offset) => Err(format!(
                "I47 offset {offset} is given up, but its worker may have failed on another record"
            )),
            None => Ok(()),
        }
    }

    pub(super) fn check_state(
        &self,
        state: Option<&QueueState>,
        log: &[LoggedRecord],
    ) -> Result<(), String> {
        for (offset, record) in log.iter().enumerate() {
            if !self.finished.contains(&record.id)
                && !self.is_exempt(record)
                && is_done(state, offset, record)
            {
                return Err(format!(
                    "I40 offset {offset} counts as done, but nobody has finished {record:?}"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_delivery(
        &mut self,
        record: &LoggedRecord,
        now: Timestamp,
        is_by_current_leader: bool,
    ) -> Result<(), String> {
        if record.deliver_at > Some(now) {
            return Err(format!("I44 {record:?} is delivered early"));
        }
        if !is_by_current_leader {
            return Ok(());
        }

        self.delivered.insert(record.id);
        if self.answered_acceptances.contains(&record.id) {
            return Err(format!(
                "I41 {record:?} is delivered after its acceptance was answered"
            ));
        }
        if self.backoff_ends.get(&record.id) > Some(&now) {
            return Err(format!("I44 {record:?} is delivered during its backoff"));
        }
        Ok(())
    }

    /// Checks the order for a record that follows `earlier` in its leader's log. `log` is that of the current leader.
    pub(super) fn check_order(
        &self,
        record: &LoggedRecord,
        earlier: &[LoggedRecord],
        state: Option<&QueueState>,
        log: &[LoggedRecord],
    ) -> Result<(), String> {
        for (offset, (predecessor, current)) in earlier.iter().zip(log).enumerate() {
            let has_same_key = record.key.is_some() && predecessor.key == record.key;
            if has_same_key
                && predecessor == current
                && !self.is_exempt(predecessor)
                && !is_done(state, offset, predecessor)
            {
                return Err(format!(
                    "I43 {record:?} is delivered before offset {offset} is done"
                ));
            }
        }
        Ok(())
    }
}
