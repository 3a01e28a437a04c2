//! Tracks the open transactions in a leader's log, so that the leader knows when to append their markers (TX-5) and
//! when they time out (TX-9).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_types::{Bug, ProducerId, TransactionKey, is_injected};

/// The open transactions of a leader's log. A transactional producer can have several IDs over time, so it is
/// identified by its first one ([`ProducerId::first`]).
#[derive(Default)]
pub(crate) struct WatchedTransactions {
    pub(crate) times: BTreeMap<ProducerId, TransactionTimes>,
    /// The producers whose transaction status the next [`Replica::settle`](crate::Replica::settle) must look up.
    pub(crate) unchecked_producers: BTreeSet<ProducerId>,
    /// A lower bound for all [`TransactionTimes::abort_at`].
    pub(crate) next_abort: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(crate) struct TransactionTimes {
    /// When this leader appended the transaction's first batch, or became the leader.
    pub(crate) since: Duration,
    /// When to propose the abort, or to propose it again.
    pub(crate) abort_at: Duration,
}

impl WatchedTransactions {
    /// Creates the state for a new leader, which must look up all open transactions in its log.
    pub(crate) fn of<D: Dir>(log: &PartitionLog<D>) -> Self {
        if is_injected(Bug::NoMarkerAtTakeover) {
            return Self::default();
        }

        let transactions = log.producers().open_transactions();
        Self {
            unchecked_producers: transactions
                .map(|transaction| transaction.key.producer())
                .collect(),
            ..Self::default()
        }
    }

    /// Records that a batch of this transaction was appended.
    pub(crate) fn on_append(&mut self, key: TransactionKey) {
        if !self.times.contains_key(&key.producer()) {
            self.unchecked_producers.insert(key.producer());
        }
    }

    /// Starts the timeout of a producer's open transaction, unless it is already running.
    pub(crate) fn watch(&mut self, id: ProducerId, now: Duration, timeout: Duration) {
        let times = *self.times.entry(id).or_insert(TransactionTimes {
            since: now,
            abort_at: now + timeout,
        });
        let earliest = self.next_abort.unwrap_or(times.abort_at);
        self.next_abort = Some(earliest.min(times.abort_at));
    }
}
