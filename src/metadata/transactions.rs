//! Transactional producers and the outcomes of their transactions (TX-1).
//!
//! The transactions of a producer are numbered by rising keys. Those from `open` on are undecided, and earlier ones were
//! committed unless they are listed as aborted. So a commit needs no memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;
use quorate_types::{
    GroupId, GroupShard, NodeId, ProducerId, RaftIndex, TopicPartition, TransactionKey,
    TransactionalId,
};
use serde::{Deserialize, Serialize};

use crate::cluster_uptime::ClusterUptime;
use crate::id_families::{IdFamilies, IdUse};
use crate::ledger::{Ledger, is_privileged};
use crate::staged_offsets::StagedOffsets;
use crate::stored_size::{
    MAX_ABORTS, OFFSET_ROUTE_BYTES, PRODUCER_BYTES, STAGED_COMMIT_BYTES, offset_bytes,
    string_bytes, tenant_bytes,
};

/// A producer with a transactional id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransactionalProducer {
    /// `None` after the id has expired. Logs may still need the outcomes.
    pub name: Option<TransactionalId>,
    /// The transaction that is open, or will be next.
    pub open: TransactionKey,
    /// What the client calls `open`. It differs only for a client that keeps its epoch (TX-12).
    pub named: TransactionKey,
    /// How long a transaction may stay open in a partition, in milliseconds (TX-9).
    pub timeout_ms: u32,
    /// The client that has initialized it. It is only shown: no decision depends on it.
    pub client: String,
    /// The node that makes the transactions for its clients (TX-14).
    pub node: Option<NodeId>,
    /// The tenant that last initialized it, and is charged for it (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
    /// The highest number of a committed transaction of a writer (TX-14).
    pub written: u64,
    /// The offsets that count if the open transaction commits (TX-2).
    pub offsets: Vec<StagedOffsets>,
    /// Present once a client that keeps its epoch has announced the open transaction (TX-12).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begun: Option<BegunTransaction>,
    /// The last entry with an end that may have been a retry; zero if this instance has sent none (TX-13).
    pub end_retried_at: RaftIndex,
    /// Where this instance last sent offsets, at most one item for each group shard (TX-13).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offset_routes: Vec<OffsetRoute>,
    /// The last change of `open`, to answer a repeat.
    pub(crate) last: Option<LastEnd>,
    /// The outcomes of earlier transactions may be forgotten (TX-11).
    pub(crate) known_from: TransactionKey,
    pub(crate) used: ClusterUptime,
    /// The last entry that used it. Unlike `used`, this orders ids that were used within minutes of each other.
    pub(crate) used_at: RaftIndex,
}

/// The announcement of a transaction by a client that keeps its epoch (TX-12).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BegunTransaction {
    /// The entry that began the transaction.
    pub at: RaftIndex,
    /// The node that received the announcement. It remains the client's coordinator until the transaction ends. `None` once
    /// that node has been fenced.
    pub coordinator: Option<NodeId>,
}

/// The node to which a client that keeps its epoch last sent offsets for the groups of a shard (TX-13).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OffsetRoute {
    /// The shard of the groups.
    pub shard: GroupShard,
    /// The node that received the offsets.
    pub node: NodeId,
    /// The entry that staged them.
    pub at: RaftIndex,
}

impl TransactionalProducer {
    /// Whether the image shows that the open transaction is in use. One that has only records, from a client with an epoch
    /// for each transaction, is known only to the leaders of their partitions.
    pub fn is_ongoing(&self) -> bool {
        self.begun.is_some() || !self.offsets.is_empty()
    }

    /// The transaction that an end from a client that keeps its epoch refers to. Until the client announces another
    /// transaction, an end repeats the last one (TX-12).
    pub fn transaction_to_end(&self) -> TransactionKey {
        match self.last {
            Some(last) if !self.is_ongoing() && last.named == self.named => last.key,
            _ => self.open,
        }
    }

    fn staged_partitions(&self) -> impl Iterator<Item = (TopicPartition, GroupId, ProducerId)> {
        let id = self.open.producer();
        self.offsets.iter().flat_map(move |staged| {
            let group = &staged.commit.group;
            staged
                .partitions()
                .map(move |partition| (partition, group.clone(), id))
        })
    }

    fn id_use(&self) -> IdUse {
        IdUse {
            is_ongoing: self.is_ongoing(),
            used_at: self.used_at,
            producer: self.open.producer(),
        }
    }

    /// Whether the producer's last transaction was committed; `None` if it has ended none since its init.
    pub fn last_outcome(&self) -> Option<bool> {
        let ended = self.last.filter(|last| last.by != EndedBy::Init);
        ended.map(|last| last.by == EndedBy::Commit)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LastEnd {
    pub(crate) key: TransactionKey,
    /// What the client called the transaction.
    pub(crate) named: TransactionKey,
    pub(crate) by: EndedBy,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EndedBy {
    Commit,
    /// An abort that the client asked for.
    Abort,
    /// An abort that it did not ask for.
    Cluster,
    /// An init of the same instance (KIP-360).
    Init,
}

/// Aborted transactions of one producer. The map that holds it has the key of the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AbortedRange {
    pub(crate) first: TransactionKey,
    pub(crate) at: RaftIndex,
}

/// What the image says of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionStatus {
    /// It is the open one of its producer.
    Open,
    /// It was committed.
    Committed,
    /// It was aborted.
    Aborted,
    /// Its outcome or its producer is forgotten, or the image is older than the transaction.
    Unknown,
}

/// All transactional producers. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Transactions {
    /// By [`ProducerId::first`].
    producers: OrdMap<ProducerId, Arc<TransactionalProducer>>,
    /// With the tenant that is charged for each.
    aborted: OrdMap<TransactionKey, (AbortedRange, Tenant)>,
    /// The number of the next new producer.
    pub(crate) next_number: u64,
    /// The last entry that changed a partition's leader epoch.
    pub(crate) last_election: RaftIndex,
    /// For each broker, the entry up to which the logs that it leads need no outcome (TX-11).
    pub(crate) settled: OrdMap<NodeId, RaftIndex>,
    // The rest follows from `producers` and `aborted`.
    by_name: OrdMap<TransactionalId, ProducerId>,
    by_use: OrdSet<(ClusterUptime, ProducerId)>,
    by_node: OrdSet<(NodeId, ProducerId)>,
    /// Only the ids of [`Tenant::Privileged`]. No other id expires early.
    families: IdFamilies,
    ongoing: OrdSet<ProducerId>,
    staged: OrdSet<(TopicPartition, GroupId, ProducerId)>,
    pub(crate) abort_counts: Ledger,
    /// The transactional ids that have not expired.
    pub(crate) id_counts: Ledger,
    pub(crate) producer_bytes: Ledger,
    pub(crate) staged_bytes: Ledger,
}

impl Transactions {
    /// A transactional id without use for this long expires (Kafka's `transactional.id.expiration.ms`).
    pub const EXPIRATION: Duration = Duration::from_secs(7 * 24 * 3_600);

    /// The producer with this id, which may be any of its ids.
    pub fn producer(&self, id: ProducerId) -> Option<&Arc<TransactionalProducer>> {
        self.producers.get(&id.first())
    }

    /// The producer with this transactional id.
    pub fn by_name(&self, name: &TransactionalId) -> Option<&Arc<TransactionalProducer>> {
        self.producer(*self.by_name.get(name)?)
    }

    /// All producers that have not expired, ordered by their transactional ids.
    pub fn iter(&self) -> impl Iterator<Item = (&TransactionalId, &Arc<TransactionalProducer>)> {
        let names = self.by_name.iter();
        names.filter_map(|(name, id)| Some((name, self.producer(*id)?)))
    }

    /// Whether and how a transaction has ended.
    pub fn status(&self, key: TransactionKey) -> TransactionStatus {
        let Some(producer) = self.producer(key.id) else {
            return TransactionStatus::Unknown;
        };
        let next = self.aborted.get_next(&key);
        if next.is_some_and(|(_, (range, _))| range.first <= key) {
            TransactionStatus::Aborted
        } else if key == producer.open && producer.name.is_some() {
            TransactionStatus::Open
        } else if (producer.known_from..producer.open).contains(&key) {
            TransactionStatus::Committed
        } else {
            TransactionStatus::Unknown
        }
    }

    /// The number of aborts that the image remembers.
    pub fn aborts(&self) -> usize {
        self.aborted.len()
    }

    /// Whether the image can remember another abort for this tenant (TX-11).
    pub fn has_room_for_abort(&self, tenant: &Tenant) -> bool {
        self.abort_counts.headroom(tenant, MAX_ABORTS) > 0
    }

    /// Whether a producer must wait until aborts of its tenant are forgotten. The cluster cannot refuse to abort a
    /// transaction that has timed out, so it does not serve the next one.
    pub fn must_wait(&self, producer: &TransactionalProducer) -> bool {
        let was_aborted = producer
            .last
            .is_some_and(|last| last.by == EndedBy::Cluster);
        was_aborted && !self.has_room_for_abort(&producer.tenant)
    }

    /// Remembers aborted transactions, of which `last` is the last.
    pub(crate) fn insert_abort(
        &mut self,
        last: TransactionKey,
        range: AbortedRange,
        tenant: &Tenant,
    ) {
        let old = self.aborted.insert(last, (range, tenant.clone()));
        let old = old.as_ref().map(|(_, tenant)| (tenant, 1));
        self.abort_counts.replace(old, Some((tenant, 1)));
    }

    /// The first ids of the producers that differ from those in an older image. Takes time in proportion to their number.
    pub fn changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = ProducerId> + 'a {
        let producers = old.producers.diff(&self.producers).map(|item| match item {
            DiffItem::Add(id, _)
            | DiffItem::Remove(id, _)
            | DiffItem::Update { new: (id, _), .. } => *id,
        });
        // The abort of a forgotten transaction leaves its producer as it is.
        let aborts = old
            .aborted
            .diff(&self.aborted)
            .filter_map(|item| match item {
                DiffItem::Add(key, _) => Some(key.producer()),
                _ => None,
            });
        producers.chain(aborts)
    }

    /// Whether the cluster has ever had a transactional producer.
    pub fn are_used(&self) -> bool {
        self.next_number > 0
    }

    /// The producer that was not used for the longest time.
    pub(crate) fn idlest(&self) -> Option<&Arc<TransactionalProducer>> {
        self.producer(self.by_use.get_min()?.1)
    }

    /// The producer that makes room for a new id of [`Tenant::Privileged`] (TX-1).
    pub(crate) fn eviction_candidate(&self) -> Option<&Arc<TransactionalProducer>> {
        let producer = self.producer(self.families.eviction_candidate()?)?;
        (!producer.is_ongoing()).then_some(producer)
    }

    /// The producers for which [`TransactionalProducer::is_ongoing`] holds. Takes time in proportion to their number.
    pub fn ongoing(&self) -> impl Iterator<Item = &Arc<TransactionalProducer>> {
        self.ongoing.iter().filter_map(|id| self.producer(*id))
    }

    /// The producers whose open transactions have an offset of this group and partition.
    pub(crate) fn staging(
        &self,
        group: &GroupId,
        partition: TopicPartition,
    ) -> impl Iterator<Item = &Arc<TransactionalProducer>> {
        let first = (partition, group.clone(), ProducerId::ZERO);
        let last = (partition, group.clone(), ProducerId::new(u64::MAX));
        self.staged
            .range(first..=last)
            .filter_map(|(_, _, id)| self.producer(*id))
    }

    /// The producers that a node uses for its clients.
    pub(crate) fn of_node(&self, node: NodeId) -> Vec<Arc<TransactionalProducer>> {
        let own = self
            .by_node
            .range((node, ProducerId::ZERO)..=(node, ProducerId::new(u64::MAX)));
        own.filter_map(|(_, id)| self.producer(*id).cloned())
            .collect()
    }

    /// Adds a producer, or replaces the one with the same first id.
    pub(crate) fn insert(&mut self, producer: TransactionalProducer) {
        let id = producer.open.producer();
        let new = Arc::new(producer);
        let old = self.producers.insert(id, Arc::clone(&new));
        self.update_accounts(old.as_deref(), Some(&new));

        if let Some(old) = &old {
            for staged in old.staged_partitions() {
                self.staged.remove(&staged);
            }
        }
        self.staged.extend(new.staged_partitions());

        if new.is_ongoing() {
            self.ongoing.insert(id);
        } else if old.as_ref().is_some_and(|old| old.is_ongoing()) {
            self.ongoing.remove(&id);
        }

        if let Some(old) = old {
            // Most changes leave the name alone, and most of the indexes with it.
            if let Some(name) = &new.name
                && (&old.name, old.used, old.node) == (&new.name, new.used, new.node)
                && old.tenant == new.tenant
            {
                if is_privileged(&new.tenant) {
                    self.families.update(name, old.id_use(), new.id_use());
                }
                return;
            }
            if let Some(name) = &old.name {
                self.by_name.remove(name);
                self.by_use.remove(&(old.used, id));
                if is_privileged(&old.tenant) {
                    self.families.remove(name, old.id_use());
                }
            }
            if let Some(node) = old.node {
                self.by_node.remove(&(node, id));
            }
        }
        if let Some(name) = &new.name {
            self.by_name.insert(name.clone(), id);
            self.by_use.insert((new.used, id));
            self.by_node.extend(new.node.map(|node| (node, id)));
            if is_privileged(&new.tenant) {
                self.families.insert(name, new.id_use());
            }
        }
    }

    fn update_accounts(
        &mut self,
        old: Option<&TransactionalProducer>,
        new: Option<&TransactionalProducer>,
    ) {
        let update = |ledger: &mut Ledger, units: fn(&TransactionalProducer) -> u64| {
            ledger.replace(
                old.map(|old| (&old.tenant, units(old))),
                new.map(|new| (&new.tenant, units(new))),
            );
        };
        update(&mut self.id_counts, |it| it.name.is_some().into());
        update(&mut self.producer_bytes, producer_bytes);
        update(&mut self.staged_bytes, staged_bytes);
    }

    /// Forgets the aborts up to an entry, and expired producers that have no others.
    pub(crate) fn forget(&mut self, settled: RaftIndex) {
        let old = self
            .aborted
            .iter()
            .filter(|(_, (range, _))| range.at <= settled);
        for key in old.map(|(key, _)| *key).collect::<Vec<_>>() {
            if let Some((_, tenant)) = self.aborted.remove(&key) {
                self.abort_counts.replace(Some((&tenant, 1)), None);
            }
            let id = key.producer();
            let has_more = self
                .aborted
                .get_next(&TransactionKey::new(id, Default::default()));
            let is_needed = has_more.is_some_and(|(other, _)| other.producer() == id);
            match self.producers.get_mut(&id) {
                Some(producer) if is_needed || producer.name.is_some() => {
                    Arc::make_mut(producer).known_from = producer.known_from.max(key.next());
                }
                _ => {
                    let old = self.producers.remove(&id);
                    self.update_accounts(old.as_deref(), None);
                }
            }
        }
    }
}

/// [`Transactions`] as stored in the image.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredTransactions {
    producers: Vec<Arc<TransactionalProducer>>,
    aborted: Vec<(Tenant, Vec<(TransactionKey, AbortedRange)>)>,
    next_number: u64,
    last_election: RaftIndex,
    settled: Vec<(NodeId, RaftIndex)>,
}

impl StoredTransactions {
    pub(crate) fn is_empty(&self) -> bool {
        self.next_number == 0
    }
}

impl From<&Transactions> for StoredTransactions {
    fn from(all: &Transactions) -> Self {
        let mut aborted: BTreeMap<Tenant, Vec<_>> = BTreeMap::new();
        for (key, (range, tenant)) in &all.aborted {
            let of_tenant = aborted.entry(tenant.clone()).or_default();
            of_tenant.push((*key, *range));
        }

        Self {
            producers: all.producers.values().cloned().collect(),
            aborted: aborted.into_iter().collect(),
            next_number: all.next_number,
            last_election: all.last_election,
            settled: all.settled.clone().into_iter().collect(),
        }
    }
}

impl From<StoredTransactions> for Transactions {
    fn from(stored: StoredTransactions) -> Self {
        let mut all = Self {
            next_number: stored.next_number,
            last_election: stored.last_election,
            settled: stored.settled.into_iter().collect(),
            ..Self::default()
        };
        for (tenant, aborted) in stored.aborted {
            for (key, range) in aborted {
                all.insert_abort(key, range, &tenant);
            }
        }
        for producer in stored.producers {
            all.insert(Arc::unwrap_or_clone(producer));
        }
        all
    }
}

/// The bytes that a producer takes in a snapshot, without its staged offsets.
pub(crate) fn producer_bytes(producer: &TransactionalProducer) -> u64 {
    let name = producer.name.as_ref().map_or("", |name| name.as_str());
    PRODUCER_BYTES
        + string_bytes(name)
        + tenant_bytes(&producer.tenant)
        + producer.offset_routes.len() as u64 * OFFSET_ROUTE_BYTES
}

/// The bytes that a producer's staged offsets take in a snapshot.
pub(crate) fn staged_bytes(producer: &TransactionalProducer) -> u64 {
    let bytes = |staged: &StagedOffsets| {
        let commit = &staged.commit;
        let member = commit.by.as_ref().map_or("", |by| by.member.as_str());
        let claim = commit.claim.as_ref();
        let offsets = commit.offsets.iter();

        STAGED_COMMIT_BYTES
            + string_bytes(commit.group.as_str())
            + string_bytes(member)
            + claim.map_or(0, |claim| tenant_bytes(&claim.tenant))
            + offsets.map(|it| offset_bytes(&it.metadata)).sum::<u64>()
    };
    producer.offsets.iter().map(bytes).sum()
}
