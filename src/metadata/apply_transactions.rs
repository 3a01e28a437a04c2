//! Decides transactions (TX-1 to TX-3, TX-9), and forgets their outcomes (TX-11). Each item of a command is checked on its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_types::{
    ErrorCode, Fault, NodeId, ProducerEpoch, ProducerId, RaftIndex, TransactionKey,
};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::features::{MOVES_LEVEL, TRANSACTIONS_LEVEL};
use crate::transaction_command::{
    EndTransaction, InitTransactions, TransactionChange, TransactionOffsets, TransactionResult,
};
use crate::transactions::{
    AbortedRange, EndedBy, LastEnd, TransactionStatus, TransactionalProducer, Transactions,
};

/// The most transactional ids. Beyond that, the one that was not used for the longest time expires.
const MAX_PRODUCERS: usize = 100_000;
/// The most aborts that the image remembers. Beyond that, clients cannot abort or start until leaders have settled some.
const MAX_ABORTS: usize = 1_000_000;
/// The most offsets in one transaction.
const MAX_OFFSETS: usize = 10_000;
/// The most memory for the offsets of all open transactions, from [`MOVES_LEVEL`] on. Beyond that, clients wait for others.
const MAX_STAGED_BYTES: usize = 64 << 20;

type Judged = Result<TransactionResult, ErrorCode>;

impl PendingImage<'_> {
    pub(crate) fn alter_transactions(&mut self, changes: &[TransactionChange]) -> Outcome {
        if self.image.feature_level < TRANSACTIONS_LEVEL {
            let message = format!("transactions need feature level {TRANSACTIONS_LEVEL}");
            return Outcome::refused(ErrorCode::UnsupportedVersion, message);
        }
        let judge = |change: &TransactionChange| {
            let judged = match change {
                TransactionChange::Init(init) => self.init_transactions(init),
                TransactionChange::Stage(key, offsets) => self.stage_offsets(*key, offsets),
                TransactionChange::End(end) => self.end_transaction(end),
                TransactionChange::Abort(key) => self.abort_transaction(*key),
            };
            judged.unwrap_or_else(TransactionResult::Refused)
        };
        let results = changes.iter().map(judge).collect();
        Outcome::Transactions { results }
    }

    /// A copy of a producer that has not expired.
    fn producer_of(&self, key: TransactionKey) -> Result<TransactionalProducer, ErrorCode> {
        let known = self.image.transactions.producer(key.id);
        let alive = known.filter(|producer| producer.name.is_some()).cloned();
        alive
            .map(Arc::unwrap_or_clone)
            .ok_or(ErrorCode::InvalidProducerIdMapping)
    }

    /// A producer without a name whose first transaction is open.
    fn new_producer(&mut self, number: u64) -> TransactionalProducer {
        let all = &mut self.image.transactions;
        all.next_number = all.next_number.max(number + 1);
        let open = TransactionKey::new(ProducerId::transactional(number), ProducerEpoch::ZERO);
        TransactionalProducer {
            name: None,
            open,
            named: open,
            timeout_ms: 0,
            client: String::new(),
            node: None,
            written: 0,
            offsets: Vec::new(),
            last: None,
            known_from: open,
            used: self.image.cluster_uptime,
        }
    }

    fn check_room_for_abort(&self) -> Result<(), ErrorCode> {
        if self.image.transactions.aborts() < MAX_ABORTS {
            Ok(())
        } else {
            Err(ErrorCode::CoordinatorLoadInProgress)
        }
    }

    /// Ends the open transaction of a producer, and aborts the later ones up to `last` with it.
    fn decide(&mut self, producer: &mut TransactionalProducer, last: TransactionKey, by: EndedBy) {
        if by != EndedBy::Commit {
            let (first, at) = (producer.open, self.at.index);
            self.image
                .transactions
                .aborted
                .insert(last, AbortedRange { first, at });
        }
        let (key, named) = (producer.open, producer.named);
        producer.last = Some(LastEnd { key, named, by });
        (producer.open, producer.named) = (last.next(), last.next());
        producer.offsets.clear();
    }

    /// Aborts the open transaction of a producer, so that its present instance can do nothing more.
    fn fence_producer(&mut self, producer: &mut TransactionalProducer) {
        self.decide(producer, producer.open, EndedBy::Cluster);
        (producer.last, producer.node) = (None, None);
    }

    fn init_transactions(&mut self, init: &InitTransactions) -> Judged {
        self.check_room_for_abort()?;
        let known = self.image.transactions.by_name(&init.name).cloned();
        let mut producer = match known.map(Arc::unwrap_or_clone) {
            Some(mut running) => {
                let before = running.last.filter(|last| Some(last.named) == init.from);
                match (init.from, before.map(|last| last.by)) {
                    (None, _) => self.fence_producer(&mut running),
                    (_, Some(EndedBy::Init)) => return Ok(TransactionResult::Done(running.named)),
                    (Some(from), by) if from == running.named || by.is_some() => {
                        running.named = from;
                        let open = running.open;
                        self.decide(&mut running, open, EndedBy::Init);
                    }
                    _ => return Err(ErrorCode::ProducerFenced),
                }
                running
            }
            None => {
                self.expire_producers(MAX_PRODUCERS - 1);
                self.new_producer(self.image.transactions.next_number)
            }
        };
        (producer.name, producer.client) = (Some(init.name.clone()), init.client.clone());
        (producer.timeout_ms, producer.node) = (init.timeout_ms, init.node);
        Ok(TransactionResult::Done(self.store_used(producer)))
    }

    /// Returns what the client calls the open transaction.
    fn store_used(&mut self, mut producer: TransactionalProducer) -> TransactionKey {
        producer.used = self.image.cluster_uptime;
        let named = producer.named;
        self.image.transactions.insert(producer);
        named
    }

    fn stage_offsets(&mut self, key: TransactionKey, new: &TransactionOffsets) -> Judged {
        let mut producer = self.producer_of(key)?;
        if key != producer.open {
            return Err(ErrorCode::ProducerFenced);
        }
        self.image.transaction_committer(new, self.fault)?;
        let of_others = self.image.transactions.staged_bytes - producer.staged_bytes();
        if of_others > MAX_STAGED_BYTES && self.image.feature_level >= MOVES_LEVEL {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let replaced: BTreeSet<_> = new.offsets.iter().map(|offset| offset.partition).collect();
        for staged in producer
            .offsets
            .iter_mut()
            .filter(|staged| staged.group == new.group)
        {
            staged
                .offsets
                .retain(|offset| !replaced.contains(&offset.partition));
        }
        let epoch = self.image.group(&new.group).map(|group| group.epoch);
        producer.offsets.push(TransactionOffsets {
            staged_at: new.by.is_none().then(|| epoch.unwrap_or_default()),
            ..new.clone()
        });
        producer.offsets.retain(|staged| !staged.offsets.is_empty());
        if producer
            .offsets
            .iter()
            .map(|staged| staged.offsets.len())
            .sum::<usize>()
            > MAX_OFFSETS
        {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }
        Ok(TransactionResult::Done(self.store_used(producer)))
    }

    fn end_transaction(&mut self, end: &EndTransaction) -> Judged {
        let mut producer = self.producer_of(end.key)?;
        if end.key != producer.open && self.fault != Some(Fault::EndAnyEpoch) {
            return answer_repeat(&producer, end);
        }
        let is_repeat = end.number.is_some_and(|number| number <= producer.written)
            && self.fault != Some(Fault::AnyNumber);
        let commits = end.commits && !is_repeat;
        if !commits {
            self.check_room_for_abort()?;
        }
        let offsets = producer.offsets.iter().chain(&end.offsets);
        let counted = offsets.filter(|_| commits || self.fault == Some(Fault::StagedOffsetsCount));
        let refusal = self.commit_all_offsets(&counted.collect::<Vec<_>>()).err();
        let (open, named) = (producer.open, producer.named);
        let by = match refusal {
            Some(_) => EndedBy::Cluster,
            None if commits => EndedBy::Commit,
            None => EndedBy::Abort,
        };
        self.decide(&mut producer, open, by);
        if end.keeps_epoch && refusal.is_none() {
            producer.named = named;
        }
        if by == EndedBy::Commit {
            producer.written = end.number.unwrap_or(producer.written);
        }
        let next = self.store_used(producer);
        Ok(match refusal {
            Some(code) => TransactionResult::OffsetsRefused(code),
            None if end.commits && is_repeat => TransactionResult::Repeated(next),
            None => TransactionResult::Done(next),
        })
    }

    fn abort_transaction(&mut self, key: TransactionKey) -> Judged {
        match self.image.transactions.status(key) {
            TransactionStatus::Committed => return Err(ErrorCode::InvalidTxnState),
            TransactionStatus::Aborted => return Ok(TransactionResult::Done(key)),
            TransactionStatus::Open | TransactionStatus::Unknown => {}
        }
        let number = key
            .id
            .transactional_number()
            .ok_or(ErrorCode::InvalidProducerIdMapping)?;
        let known = self.image.transactions.producer(key.id).cloned();
        let mut producer = known.map_or_else(
            || TransactionalProducer {
                open: key,
                known_from: key,
                ..self.new_producer(number)
            },
            Arc::unwrap_or_clone,
        );
        if key >= producer.open {
            self.decide(&mut producer, key, EndedBy::Cluster);
            self.image.transactions.insert(producer);
        } else {
            let (first, at) = (key, self.at.index);
            self.image
                .transactions
                .aborted
                .insert(key, AbortedRange { first, at });
        }
        Ok(TransactionResult::Done(key))
    }

    /// Aborts the transactions that a node makes for its clients, because it is fenced or has restarted (TX-14).
    pub(crate) fn abort_transactions_of(&mut self, node: NodeId) {
        for mut producer in self
            .image
            .transactions
            .of_node(node)
            .into_iter()
            .map(Arc::unwrap_or_clone)
        {
            self.fence_producer(&mut producer);
            self.image.transactions.insert(producer);
        }
    }

    /// Lets the producers expire that were not used for long, and further ones until at most `most` are left.
    fn expire_producers(&mut self, most: usize) {
        while let Some(idlest) = self.image.transactions.idlest()
            && (self.image.transactions.count() > most
                || self.image.cluster_uptime.since(idlest.used) >= Transactions::EXPIRATION)
        {
            let mut producer = TransactionalProducer::clone(idlest);
            self.fence_producer(&mut producer);
            producer.name = None;
            self.image.transactions.insert(producer);
        }
    }

    pub(crate) fn count_uptime(&mut self) -> Outcome {
        self.image.cluster_uptime = self.image.cluster_uptime.next();
        self.expire_producers(MAX_PRODUCERS);
        self.abort_staged_offsets();
        Outcome::Done
    }

    /// Aborts the transactions whose offsets have waited for longer than their timeout. Without records, no leader does (TX-9).
    fn abort_staged_offsets(&mut self) {
        let now = self.image.cluster_uptime;
        let all = self.image.transactions.iter().map(|(_, it)| it);
        let late = all.filter(|it| {
            !it.offsets.is_empty() && now.since(it.used).as_millis() >= it.timeout_ms.into()
        });
        for key in late.map(|it| it.open).collect::<Vec<_>>() {
            let _is_open = self.abort_transaction(key);
        }
    }

    /// A partition has another leader epoch. What leaders have reported so far says nothing about it (TX-11).
    pub(crate) fn void_settlements(&mut self) {
        let all = &mut self.image.transactions;
        if all.are_used() && all.last_election != self.at.index {
            all.last_election = self.at.index;
            all.settled.clear();
        }
    }

    /// Notes a broker's report, and forgets the aborts that the leaders of all partitions have settled (TX-11).
    pub(crate) fn note_settled(&mut self, node: NodeId, settled: RaftIndex) -> Outcome {
        let all = &mut self.image.transactions;
        if !all.are_used() || !(all.last_election..self.at.index).contains(&settled) {
            return Outcome::refused(ErrorCode::FencedLeaderEpoch, "leaders have changed since");
        }
        all.settled.insert(node, settled);
        let leaders = self
            .image
            .partitions
            .values()
            .map(|partition| partition.leader);
        let reports = leaders.map(|leader| all.settled.get(&leader?).copied());
        let lowest = reports
            .min()
            .filter(|_| self.fault != Some(Fault::ForgetEarly));
        if let Some(everywhere) = lowest.unwrap_or(Some(settled)) {
            all.forget(everywhere);
        }
        Outcome::Done
    }
}

/// The answer to an end of a transaction that is not the open one.
fn answer_repeat(producer: &TransactionalProducer, end: &EndTransaction) -> Judged {
    let last = producer.last.filter(|last| last.key == end.key);
    match (last.map(|ended| ended.by), end.commits) {
        (Some(EndedBy::Commit), true) | (Some(EndedBy::Abort), false) => {
            Ok(TransactionResult::Done(producer.named))
        }
        (Some(EndedBy::Cluster), false) if !end.keeps_epoch => {
            Ok(TransactionResult::Done(producer.named))
        }
        (Some(EndedBy::Commit | EndedBy::Abort), _) => Err(ErrorCode::InvalidTxnState),
        _ => Err(ErrorCode::ProducerFenced),
    }
}
