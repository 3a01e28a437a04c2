//! The leader's part in transactions: it admits their batches (TX-4), appends a marker when its image shows the outcome
//! (TX-5), and asks the quorum to abort what stays open for too long (TX-9). It never decides alone.

use std::time::Duration;

use quorate_log::{Dir, LogError, PartitionLog};
use quorate_metadata::TransactionStatus;
use quorate_record::{BatchHeader, Marker, OpenTransaction};
use quorate_types::{Acks, Bug, ProducerId, TransactionKey, is_injected};
use tracing::warn;

use crate::events::{Action, Context, ProduceError, Timing};
use crate::leader::ReplicaLeader;
use crate::replica::{Replica, Role};

/// The most open transactions in one partition (TX-8).
const MAX_OPEN: usize = 10_000;

impl ReplicaLeader {
    /// Checks a client's batch against the image. Returns the id and epoch at which its producer began its sequence, if it
    /// belongs to a transaction.
    pub(crate) fn check_transaction<D: Dir>(
        cx: &Context<'_>,
        log: &PartitionLog<D>,
        header: &BatchHeader,
        acks: Acks,
    ) -> Result<Option<TransactionKey>, ProduceError> {
        let invalid = |why: &str| Err(ProduceError::InvalidRecord(why.to_owned()));
        let has_transactional_id = header
            .producer
            .is_some_and(|tag| tag.id.transactional_number().is_some());
        if header.is_control {
            return invalid("clients may not write control batches");
        }
        let key = match (header.transaction(), has_transactional_id) {
            (None, false) if !header.is_transactional => return Ok(None),
            (Some(key), true) => key,
            (None, true) => {
                return invalid("a transactional producer may write only in transactions");
            }
            _ => {
                return invalid(
                    "a transactional batch needs the producer id of a transactional id",
                );
            }
        };
        if acks != Acks::All {
            return Err(ProduceError::TransactionNeedsAcks);
        }
        let producer = cx.transactions.producer(key.id);
        let Some(known) =
            producer.filter(|_| cx.transactions.status(key) == TransactionStatus::Open)
        else {
            return Err(ProduceError::TransactionEnded(key));
        };
        let producers = log.producers();
        match producers.open_transaction(key.id) {
            // Its outcome is not known here. Its marker has to come first (TX-5).
            Some(earlier) if earlier.key != key => {
                return Err(ProduceError::EarlierTransactionOpen(earlier.key));
            }
            None if producers.open_count() >= MAX_OPEN => {
                return Err(ProduceError::TooManyTransactions(MAX_OPEN));
            }
            _ => {}
        }
        let ignores_init = is_injected(Bug::SequenceFromBeforeInit) && known.named != key;
        let first = TransactionKey::new(key.producer(), Default::default());
        Ok(Some(if ignores_init { first } else { known.named }))
    }

    /// Appends the marker of a producer's open transaction if the image shows its outcome. Returns the transaction if it
    /// stays open.
    pub(crate) fn close_if_decided<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        id: ProducerId,
    ) -> Result<Option<OpenTransaction>, LogError> {
        let Some(open) = log.producers().open_transaction(id) else {
            return Ok(None);
        };
        let commits = match cx.transactions.status(open.key) {
            TransactionStatus::Committed => true,
            TransactionStatus::Aborted => false,
            TransactionStatus::Unknown if is_injected(Bug::GuessOutcome) => true,
            TransactionStatus::Open | TransactionStatus::Unknown => return Ok(Some(open)),
        };
        let first_offset = open.first_offset;
        let marker = Marker {
            commits,
            first_offset,
        }
        .to_batch(open.key, cx.time());
        self.keep_confirmed(cx, log.log_end(), |_, _| true);
        log.append_marker(&marker.stamped(log.log_end(), self.epoch), cx.wall)?;
        self.transactions.times.remove(&id.first());
        Ok(None)
    }

    /// Looks up the transactions that are new or may be decided, and asks for the abort of those that have timed out.
    pub(crate) fn settle_transactions<D: Dir>(
        &mut self,
        cx: &Context<'_>,
        log: &mut PartitionLog<D>,
        timing: &Timing,
        out: &mut Vec<Action<D>>,
    ) -> Result<(), LogError> {
        while let Some(id) = self.transactions.unchecked.pop_first() {
            if let Some(open) = self.close_if_decided(cx, log, id)? {
                let is_known = cx.transactions.status(open.key) == TransactionStatus::Open;
                let producer = cx.transactions.producer(id).filter(|_| is_known);
                let timeout = producer.map(|known| Duration::from_millis(known.timeout_ms.into()));
                self.transactions
                    .watch(id, cx.now, timeout.unwrap_or_default());
                out.push(Action::WatchProducer(id));
            }
        }
        let watched = &mut self.transactions;
        if watched.next_abort.is_none_or(|at| at > cx.now) {
            return Ok(());
        }
        for (id, times) in watched
            .times
            .iter_mut()
            .filter(|(_, times)| times.abort_at <= cx.now)
        {
            // The proposal may be lost.
            times.abort_at = cx.now + timing.heartbeat_interval;
            if let Some(open) = log.producers().open_transaction(*id) {
                if cx.transactions.status(open.key) == TransactionStatus::Unknown {
                    warn!(
                        partition = log.name(), transaction = %open.key, from = %open.first_offset, to = %open.end,
                        "the outcome of a transaction is no longer known: it is aborted, and its records here are lost"
                    );
                }
                out.push(Action::AbortTransaction(open.key));
            }
        }
        watched.next_abort = watched.times.values().map(|times| times.abort_at).min();
        Ok(())
    }
}

impl<D: Dir> Replica<D> {
    /// The open transactions of a log that this replica leads, the earliest first. Each comes with the monotonic time since
    /// which this leader knows it.
    pub fn open_transactions(&self) -> Vec<(OpenTransaction, Duration)> {
        let Role::Leader(leader) = &self.role else {
            return Vec::new();
        };
        let times = &leader.transactions.times;
        let open = self.log.producers().open_transactions();
        open.filter_map(|it| Some((it, times.get(&it.key.producer())?.since)))
            .collect()
    }
}
