//! Transactional producers and the outcomes of their transactions (TX-1).
//!
//! The transactions of a producer are numbered by rising keys. Those from `open` on are undecided, and earlier ones were
//! committed unless they are listed as aborted. So a commit needs no memory.

use std::sync::Arc;
use std::time::Duration;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use quorate_types::{
    GroupId, GroupShard, NodeId, ProducerId, RaftIndex, TopicPartition, TransactionKey,
    TransactionalId,
};
use serde::{Deserialize, Serialize};

use crate::cluster_uptime::ClusterUptime;
use crate::id_families::{IdFamilies, IdUse};
use crate::staged_offsets::StagedOffsets;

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
    /// About the memory that its staged offsets take.
    pub(crate) fn staged_bytes(&self) -> usize {
        const OFFSET_BYTES: usize = 144;
        let commits = self.offsets.iter().map(|staged| &staged.commit);
        let sizes = commits.map(|commit| {
            let offsets = commit.offsets.iter();
            let bytes: usize = offsets
                .map(|offset| OFFSET_BYTES + offset.metadata.len())
                .sum();
            bytes + commit.group.as_str().len()
        });
        sizes.sum()
    }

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
    pub(crate) aborted: OrdMap<TransactionKey, AbortedRange>,
    /// The number of the next new producer.
    pub(crate) next_number: u64,
    /// The last entry that changed a partition's leader epoch.
    pub(crate) last_election: RaftIndex,
    /// For each broker, the entry up to which the logs that it leads need no outcome (TX-11).
    pub(crate) settled: OrdMap<NodeId, RaftIndex>,
    // The rest follows from `producers`.
    by_name: OrdMap<TransactionalId, ProducerId>,
    by_use: OrdSet<(ClusterUptime, ProducerId)>,
    by_node: OrdSet<(NodeId, ProducerId)>,
    families: IdFamilies,
    ongoing: OrdSet<ProducerId>,
    staged: OrdSet<(TopicPartition, GroupId, ProducerId)>,
    /// See [`TransactionalProducer::staged_bytes`].
    pub(crate) staged_bytes: usize,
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
        if next.is_some_and(|(_, range)| range.first <= key) {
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

    pub(crate) fn count(&self) -> usize {
        self.by_name.len()
    }

    /// The producer that was not used for the longest time.
    pub(crate) fn idlest(&self) -> Option<&Arc<TransactionalProducer>> {
        self.producer(self.by_use.get_min()?.1)
    }

    /// The producer to expire when there are too many (TX-1).
    pub(crate) fn eviction_candidate(&self) -> Option<&Arc<TransactionalProducer>> {
        self.producer(self.families.eviction_candidate()?)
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

        if let Some(old) = &old {
            self.staged_bytes -= old.staged_bytes();
            for staged in old.staged_partitions() {
                self.staged.remove(&staged);
            }
        }
        self.staged_bytes += new.staged_bytes();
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
            {
                self.families.update(name, old.id_use(), new.id_use());
                return;
            }
            if let Some(name) = &old.name {
                self.by_name.remove(name);
                self.by_use.remove(&(old.used, id));
                self.families.remove(name, old.id_use());
            }
            if let Some(node) = old.node {
                self.by_node.remove(&(node, id));
            }
        }
        if let Some(name) = &new.name {
            self.by_name.insert(name.clone(), id);
            self.by_use.insert((new.used, id));
            self.by_node.extend(new.node.map(|node| (node, id)));
            self.families.insert(name, new.id_use());
        }
    }

    /// Forgets the aborts up to an entry, and expired producers that have no others.
    pub(crate) fn forget(&mut self, settled: RaftIndex) {
        let old = self.aborted.iter().filter(|(_, range)| range.at <= settled);
        for key in old.map(|(key, _)| *key).collect::<Vec<_>>() {
            self.aborted.remove(&key);
            let id = key.producer();
            let has_more = self
                .aborted
                .get_next(&TransactionKey::new(id, Default::default()));
            let is_needed = has_more.is_some_and(|(other, _)| other.producer() == id);
            match self.producers.get_mut(&id) {
                Some(producer) if is_needed || producer.name.is_some() => {
                    Arc::make_mut(producer).known_from = producer.known_from.max(key.next());
                }
                _ => drop(self.producers.remove(&id)),
            }
        }
    }
}

/// [`Transactions`] as stored in the image.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredTransactions {
    producers: Vec<Arc<TransactionalProducer>>,
    aborted: Vec<(TransactionKey, AbortedRange)>,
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
        Self {
            producers: all.producers.values().cloned().collect(),
            aborted: all.aborted.clone().into_iter().collect(),
            next_number: all.next_number,
            last_election: all.last_election,
            settled: all.settled.clone().into_iter().collect(),
        }
    }
}

impl From<StoredTransactions> for Transactions {
    fn from(stored: StoredTransactions) -> Self {
        let mut all = Self {
            aborted: stored.aborted.into_iter().collect(),
            next_number: stored.next_number,
            last_election: stored.last_election,
            settled: stored.settled.into_iter().collect(),
            ..Self::default()
        };
        for producer in stored.producers {
            all.insert(Arc::unwrap_or_clone(producer));
        }
        all
    }
}
