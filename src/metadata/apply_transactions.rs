//! Decides transactions (TX-1 to TX-3, TX-9), and forgets their outcomes (TX-11). Each item of a command is checked on its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_auth::Tenant;
use quorate_types::{
    Bug, ErrorCode, GroupId, NodeId, ProducerEpoch, ProducerId, RaftIndex, TopicPartition,
    TransactionKey, TransactionalId, is_injected,
};

use crate::apply::PendingImage;
use crate::broker::BrokerState;
use crate::command::Outcome;
use crate::group::{group_shard, shard_of};
use crate::image::MetadataImage;
use crate::ledger::is_privileged;
use crate::staged_offsets::StagedOffsets;
use crate::stored_size::{MAX_NEW_PRODUCER_BYTES, MAX_PRODUCER_BYTES, MAX_STAGED_BYTES};
use crate::transaction_command::{
    EndTransaction, InitTransactions, TransactionChange, TransactionOffsets, TransactionResult,
};
use crate::transactions::{
    AbortedRange, BegunTransaction, EndedBy, LastEnd, OffsetRoute, TransactionStatus,
    TransactionalProducer, Transactions, producer_bytes, staged_bytes,
};

/// The most transactional ids that have not expired.
pub(crate) const MAX_PRODUCERS: u64 = 100_000;
/// The most offsets in one transaction.
const MAX_OFFSETS: usize = 10_000;

type Judged = Result<TransactionResult, ErrorCode>;

impl PendingImage<'_> {
    pub(crate) fn alter_transactions(&mut self, changes: &[TransactionChange]) -> Outcome {
        let judge = |change: &TransactionChange| {
            let judged = match change {
                TransactionChange::Init(init) => self.init_transactions(init),
                TransactionChange::Begin { named, coordinator } => {
                    self.begin_transaction(*named, *coordinator)
                }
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
            tenant: Tenant::Privileged,
            written: 0,
            offsets: Vec::new(),
            begun: None,
            end_retried_at: RaftIndex::ZERO,
            offset_routes: Vec::new(),
            last: None,
            known_from: open,
            used: self.image.cluster_uptime,
            used_at: self.at.index,
        }
    }

    fn check_room_for_abort(&self, tenant: &Tenant) -> Result<(), ErrorCode> {
        if self.image.transactions.has_room_for_abort(tenant) {
            Ok(())
        } else {
            Err(ErrorCode::CoordinatorLoadInProgress)
        }
    }

    /// Ends the open transaction of a producer, and aborts the later ones up to `last` with it.
    fn decide(&mut self, producer: &mut TransactionalProducer, last: TransactionKey, by: EndedBy) {
        if by != EndedBy::Commit {
            let (first, at) = (producer.open, self.at.index);
            self.image.transactions.insert_abort(
                last,
                AbortedRange { first, at },
                &producer.tenant,
            );
        }
        let (key, named) = (producer.open, producer.named);
        producer.last = Some(LastEnd { key, named, by });
        (producer.open, producer.named) = (last.next(), last.next());
        producer.offsets.clear();
        producer.begun = None;
    }

    /// Aborts the open transaction of a producer, so that its present instance can do nothing more.
    fn fence_producer(&mut self, producer: &mut TransactionalProducer) {
        self.decide(producer, producer.open, EndedBy::Cluster);
        (producer.last, producer.node) = (None, None);
    }

    fn init_transactions(&mut self, init: &InitTransactions) -> Judged {
        self.check_room_for_abort(&init.tenant)?;
        let known = self.image.transactions.by_name(&init.name).cloned();
        let mut producer = match known.map(Arc::unwrap_or_clone) {
            Some(mut running) => {
                running.tenant = init.tenant.clone();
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
                self.make_room_for_producer(&init.tenant)?;
                TransactionalProducer {
                    tenant: init.tenant.clone(),
                    ..self.new_producer(self.image.transactions.next_number)
                }
            }
        };
        (producer.name, producer.client) = (Some(init.name.clone()), init.client.clone());
        (producer.timeout_ms, producer.node) = (init.timeout_ms, init.node);
        // The new epoch fences the late requests of the old one.
        producer.end_retried_at = RaftIndex::ZERO;
        producer.offset_routes.clear();
        Ok(TransactionResult::Done(self.store_used(producer)))
    }

    /// Returns what the client calls the open transaction.
    fn store_used(&mut self, mut producer: TransactionalProducer) -> TransactionKey {
        producer.used = self.image.cluster_uptime;
        producer.used_at = self.at.index;
        let named = producer.named;
        self.image.transactions.insert(producer);
        named
    }

    fn begin_transaction(&mut self, named: TransactionKey, coordinator: NodeId) -> Judged {
        let mut producer = self.producer_of(named)?;
        if named != producer.named {
            return Err(ErrorCode::ProducerFenced);
        }

        // The client could not find a fenced coordinator again. And a node that wakes from a pause may have an announcement
        // that its client has long since repeated elsewhere.
        let broker = self.image.broker(coordinator);
        if broker.is_none_or(|broker| broker.state == BrokerState::Fenced) {
            return Err(ErrorCode::NotCoordinator);
        }

        let at = self.at.index;
        let begun = producer.begun.get_or_insert(BegunTransaction {
            at,
            coordinator: None,
        });
        begun.coordinator.get_or_insert(coordinator);

        let open = producer.open;
        self.store_used(producer);
        Ok(TransactionResult::Done(open))
    }

    /// Checks the member that sends offsets, and notes the state of its group.
    fn accept_offsets(&self, commit: &TransactionOffsets) -> Result<StagedOffsets, ErrorCode> {
        let member = self.image.transaction_committer(commit)?;
        let group = self.image.group(&commit.group);

        let mut commit = commit.clone();
        commit.offsets.sort_by_key(|offset| offset.partition);
        Ok(StagedOffsets {
            commit,
            at: self.at.index,
            // A group that is created later starts above this epoch.
            group_epoch: group.map_or(self.image.highest_deleted_epoch, |group| group.epoch),
            needs_ownership: member.is_some() || is_injected(Bug::OffsetsOfOldOwner),
            superseded: BTreeSet::new(),
        })
    }

    fn stage_offsets(&mut self, key: TransactionKey, commit: &TransactionOffsets) -> Judged {
        let mut producer = self.producer_of(key)?;
        if key != producer.open {
            return Err(ErrorCode::ProducerFenced);
        }
        let new = self.accept_offsets(commit)?;
        if let Some(claim) = &commit.claim
            && self.image.group(&commit.group).is_none()
            && !self.image.has_room_for_group(claim)
        {
            return Err(ErrorCode::PolicyViolation);
        }
        let old_staged_bytes = staged_bytes(&producer);
        let old_bytes = producer_bytes(&producer);

        for staged in &mut producer.offsets {
            if staged.commit.group == commit.group {
                let offsets = &mut staged.commit.offsets;
                offsets.retain(|offset| !new.contains(offset.partition));
                staged
                    .superseded
                    .retain(|partition| !new.contains(*partition));
            }
        }
        producer.offsets.push(new);
        producer
            .offsets
            .retain(|staged| !staged.commit.offsets.is_empty());
        let counts = producer.offsets.iter();
        if counts
            .map(|staged| staged.commit.offsets.len())
            .sum::<usize>()
            > MAX_OFFSETS
        {
            return Err(ErrorCode::InvalidCommitOffsetSize);
        }

        if let Some(node) = commit.via {
            let shard = group_shard(&commit.group);
            let at = self.at.index;
            producer.offset_routes.retain(|route| route.shard != shard);
            producer.offset_routes.push(OffsetRoute { shard, node, at });
        }

        let all = &self.image.transactions;
        let headroom = all
            .staged_bytes
            .headroom(&producer.tenant, MAX_STAGED_BYTES);
        if staged_bytes(&producer) > old_staged_bytes + headroom {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }
        let headroom = all
            .producer_bytes
            .headroom(&producer.tenant, MAX_PRODUCER_BYTES);
        if producer_bytes(&producer) > old_bytes + headroom {
            return Err(ErrorCode::PolicyViolation);
        }
        Ok(TransactionResult::Done(self.store_used(producer)))
    }

    /// Notes that offsets of a group were committed or deleted. Offsets of these partitions that open transactions staged
    /// before the entry `before` will not replace them.
    pub(crate) fn supersede_staged_offsets(
        &mut self,
        group: &GroupId,
        partitions: impl Iterator<Item = TopicPartition>,
        before: RaftIndex,
    ) {
        let transactions = &mut self.image.transactions;
        let mut changed = BTreeMap::new();
        for partition in partitions {
            let is_superseded = |staged: &StagedOffsets| {
                staged.at < before
                    && staged.commit.group == *group
                    && staged.contains(partition)
                    && !staged.superseded.contains(&partition)
            };
            for producer in transactions.staging(group, partition) {
                if let Some(place) = producer.offsets.iter().position(is_superseded) {
                    let copy = changed
                        .entry(producer.open)
                        .or_insert_with(|| TransactionalProducer::clone(producer));
                    copy.offsets[place].superseded.insert(partition);
                }
            }
        }

        for producer in changed.into_values() {
            transactions.insert(producer);
        }
    }

    /// Commits the staged offsets of a transaction and those of its end: all of them, or none.
    fn commit_transaction_offsets(
        &mut self,
        producer: &TransactionalProducer,
        end: &EndTransaction,
    ) -> Result<(), ErrorCode> {
        let last = match &end.offsets {
            Some(commit) => Some(self.accept_offsets(commit)?),
            None => None,
        };
        let all: Vec<_> = producer.offsets.iter().chain(&last).collect();
        self.commit_all_offsets(&all)?;

        for staged in all {
            self.supersede_staged_offsets(&staged.commit.group, staged.partitions(), staged.at);
        }
        Ok(())
    }

    fn end_transaction(&mut self, end: &EndTransaction) -> Judged {
        let mut producer = self.producer_of(end.key)?;
        if end.may_be_retry {
            producer.end_retried_at = self.at.index;
            self.image.transactions.insert(producer.clone());
        }
        if end.key != producer.open && !is_injected(Bug::EndAnyEpoch) {
            return answer_repeat(&producer, end);
        }

        let is_repeat = end.number.is_some_and(|number| number <= producer.written)
            && !is_injected(Bug::AnyNumber);
        let commits = end.commits && !is_repeat;
        if !commits {
            self.check_room_for_abort(&producer.tenant)?;
        }
        let refusal = if commits || is_injected(Bug::StagedOffsetsCount) {
            self.commit_transaction_offsets(&producer, end).err()
        } else {
            None
        };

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
                .insert_abort(key, AbortedRange { first, at }, &producer.tenant);
        }
        Ok(TransactionResult::Done(key))
    }

    /// A node is fenced or has restarted. Aborts the transactions that it makes for its clients (TX-14), and lets the clients
    /// whose transactions it coordinates find another coordinator (TX-13).
    pub(crate) fn release_transactions_of(&mut self, node: NodeId) {
        for producer in self.image.transactions.of_node(node) {
            let mut producer = Arc::unwrap_or_clone(producer);
            self.fence_producer(&mut producer);
            self.image.transactions.insert(producer);
        }

        let ongoing: Vec<_> = self.image.transactions.ongoing().cloned().collect();
        for mut producer in ongoing {
            if let Some(begun) = producer.begun
                && begun.coordinator == Some(node)
            {
                Arc::make_mut(&mut producer).begun = Some(BegunTransaction {
                    coordinator: None,
                    ..begun
                });
                let producer = Arc::unwrap_or_clone(producer);
                self.image.transactions.insert(producer);
            }
        }
    }

    fn expire_producer(&mut self, mut producer: TransactionalProducer) {
        self.fence_producer(&mut producer);
        producer.name = None;
        self.image.transactions.insert(producer);
    }

    /// Checks that a tenant may have another transactional id (TX-1). An id of a principal never expires early: its writer
    /// would lose the number that protects it from repeats, and the image does not show every open transaction.
    fn make_room_for_producer(&mut self, tenant: &Tenant) -> Result<(), ErrorCode> {
        let all = &self.image.transactions;
        if all.producer_bytes.headroom(tenant, MAX_PRODUCER_BYTES) < MAX_NEW_PRODUCER_BYTES {
            return Err(ErrorCode::PolicyViolation);
        }
        if all.id_counts.headroom(tenant, MAX_PRODUCERS) > 0 {
            return Ok(());
        }

        match all.eviction_candidate() {
            Some(producer) if is_privileged(tenant) => {
                self.expire_producer(TransactionalProducer::clone(producer));
                Ok(())
            }
            _ => Err(ErrorCode::PolicyViolation),
        }
    }

    pub(crate) fn count_uptime(&mut self) -> Outcome {
        self.image.cluster_uptime = self.image.cluster_uptime.next();

        while let Some(idlest) = self.image.transactions.idlest()
            && self.image.cluster_uptime.since(idlest.used) >= Transactions::EXPIRATION
        {
            self.expire_producer(TransactionalProducer::clone(idlest));
        }
        Outcome::Done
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
            return Outcome::refused(
                ErrorCode::FencedLeaderEpoch,
                "partition leaders have changed in the meantime",
            );
        }
        all.settled.insert(node, settled);
        let leaders = self
            .image
            .partitions
            .values()
            .map(|partition| partition.leader);
        let reports = leaders.map(|leader| all.settled.get(&leader?).copied());
        let lowest = reports.min().filter(|_| !is_injected(Bug::ForgetEarly));
        if let Some(everywhere) = lowest.unwrap_or(Some(settled)) {
            all.forget(everywhere);
        }
        Outcome::Done
    }
}

impl MetadataImage {
    /// The node to which the producer with this transactional id should send its requests; `None` if no broker is active. A
    /// transaction stays with the node at which it began (TX-13).
    pub fn transaction_coordinator(&self, name: &TransactionalId) -> Option<NodeId> {
        let producer = self.transactions.by_name(name);
        producer
            .and_then(|producer| producer.begun?.coordinator)
            .or(self.shard(shard_of(name.as_str())).coordinator)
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
