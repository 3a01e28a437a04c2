//! When a leader has to look at its open transactions again (TX-5, TX-9).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_log::{Dir, PartitionLog};
use quorate_types::{Bug, ProducerId, TransactionKey, is_injected};

/// The open transactions of a leader's log. Producers are named by [`ProducerId::first`].
#[derive(Default)]
pub(crate) struct WatchedTransactions {
    pub(crate) times: BTreeMap<ProducerId, TransactionTimes>,
    /// The producers to look up in the image when the replica settles.
    pub(crate) unchecked: BTreeSet<ProducerId>,
    /// No transaction has to be aborted before.
    pub(crate) next_abort: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(crate) struct TransactionTimes {
    /// When this leader appended the first batch, or began to lead.
    pub(crate) since: Duration,
    pub(crate) abort_at: Duration,
}

impl WatchedTransactions {
    /// For a new leader of this log.
    pub(crate) fn of<D: Dir>(log: &PartitionLog<D>) -> Self {
        let open = log.producers().open_transactions();
        let known = open.filter(|_| !is_injected(Bug::NoMarkerAtTakeover));
        Self {
            unchecked: known
                .map(|transaction| transaction.key.producer())
                .collect(),
            ..Self::default()
        }
    }

    /// A batch of this transaction was appended.
    pub(crate) fn on_append(&mut self, key: TransactionKey) {
        if !self.times.contains_key(&key.producer()) {
            self.unchecked.insert(key.producer());
        }
    }

    pub(crate) fn watch(&mut self, id: ProducerId, now: Duration, timeout: Duration) {
        let (since, abort_at) = (now, now + timeout);
        let times = *self
            .times
            .entry(id)
            .or_insert(TransactionTimes { since, abort_at });
        self.next_abort = self.next_abort.into_iter().chain([times.abort_at]).min();
    }
}
