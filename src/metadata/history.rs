//! The latest events of each partition, topic and broker, with their causes. They are part of the
//! image, so any node can explain a partition's state, even after the whole cluster has restarted.
//!
//! Invariants: at most [`EVENTS_KEPT`] events of each partition, topic and broker, the newest ones;
//! none of a deleted topic; equal commands give equal histories. An event that concerns every
//! partition of a topic is kept once, with the topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{NodeId, RaftIndex, Timestamp, TopicId, TopicName, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::cause::{Cause, truncated};
use crate::event::{ClusterEvent, EventKind, EventSubject};

/// Events kept of each partition, of each topic and of each broker.
pub(crate) const EVENTS_KEPT: usize = 32;

/// An event without its subject, which is the key that it is kept under.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HistoryEntry {
    pub(crate) index: RaftIndex,
    pub(crate) time: Timestamp,
    pub(crate) kind: EventKind,
    pub(crate) cause: Cause,
}

impl HistoryEntry {
    /// `cause` is the text of its cause.
    pub(crate) fn about(&self, subject: EventSubject, cause: String) -> ClusterEvent {
        ClusterEvent {
            index: self.index,
            time: self.time,
            subject,
            kind: self.kind.clone(),
            cause,
            broker_change: self.cause.broker_change(),
        }
    }
}

/// The entries of the metadata log at which a broker's state changed, as far as its history goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BrokerRecord {
    /// The last change of any kind.
    pub changed: Option<RaftIndex>,
    /// The last fencing for silence (M28).
    pub vanished: Option<RaftIndex>,
    /// The last false alarm (M30).
    pub false_alarm: Option<RaftIndex>,
}

impl HistoryEntry {
    fn changes_broker_state(&self) -> bool {
        use EventKind::{BrokerFenced, BrokerRegistered, BrokerShuttingDown, BrokerUnfenced};
        matches!(
            self.kind,
            BrokerRegistered(_) | BrokerUnfenced | BrokerFenced | BrokerShuttingDown
        )
    }

    fn is_fencing_for_silence(&self) -> bool {
        self.kind == EventKind::BrokerFenced && self.cause.is_vanished()
    }
}

/// The latest events of one partition, topic or broker, oldest first.
type Entries = Arc<[Arc<HistoryEntry>]>;

fn push<K: Ord + Clone>(histories: &mut OrdMap<K, Entries>, key: K, entry: HistoryEntry) {
    let old = histories.get(&key).map_or(&[][..], |entries| entries);
    let from = (old.len() + 1).saturating_sub(EVENTS_KEPT);
    let entries = old[from..]
        .iter()
        .cloned()
        .chain([Arc::new(entry)])
        .collect();
    histories.insert(key, entries);
}

fn events(history: Option<&Entries>, subject: &EventSubject) -> Vec<ClusterEvent> {
    let entries = history.into_iter().flat_map(|entries| entries.iter());
    entries
        .map(|entry| entry.about(subject.clone(), entry.cause.to_string()))
        .collect()
}

/// The histories of all partitions, topics and brokers.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct History {
    partitions: OrdMap<TopicPartition, Entries>,
    topics: OrdMap<TopicId, Entries>,
    brokers: OrdMap<NodeId, Entries>,
}

impl History {
    /// Adds an event to the history of its subject.
    pub(crate) fn record(&mut self, subject: EventSubject, mut entry: HistoryEntry) {
        if let EventKind::TopicAltered(settings) = &mut entry.kind {
            *settings = truncated(settings);
        }
        match subject {
            EventSubject::Cluster => {}
            EventSubject::Broker(node) => push(&mut self.brokers, node, entry),
            EventSubject::Topic(id, _) => push(&mut self.topics, id, entry),
            EventSubject::Partition(id, _) => push(&mut self.partitions, id, entry),
        }
    }

    /// The events of a partition and those of its topic, oldest first.
    pub(crate) fn of_partition(&self, id: &TopicPartition, topic: &TopicName) -> Vec<ClusterEvent> {
        let whole = EventSubject::Topic(id.topic_id, topic.clone());
        let partition = EventSubject::Partition(*id, topic.clone());
        let mut found = events(self.topics.get(&id.topic_id), &whole);
        found.extend(events(self.partitions.get(id), &partition));
        // Stable: what a command did to the topic comes before what followed for the partition.
        found.sort_by_key(|event| event.index);
        found
    }

    /// The events of a broker, oldest first.
    pub(crate) fn of_broker(&self, node: NodeId) -> Vec<ClusterEvent> {
        events(self.brokers.get(&node), &EventSubject::Broker(node))
    }

    fn last_of_broker(&self, node: NodeId, is: fn(&HistoryEntry) -> bool) -> Option<&HistoryEntry> {
        let found = self.brokers.get(&node)?.iter().rfind(|entry| is(entry));
        found.map(|entry| &**entry)
    }

    pub(crate) fn broker_record(&self, node: NodeId) -> BrokerRecord {
        let last = |is| self.last_of_broker(node, is).map(|entry| entry.index);
        BrokerRecord {
            changed: last(HistoryEntry::changes_broker_state),
            vanished: last(HistoryEntry::is_fencing_for_silence),
            false_alarm: last(|entry| entry.kind == EventKind::FalseAlarm),
        }
    }

    /// When the broker was fenced for silence; `None` if its state has changed since.
    pub(crate) fn vanished_at(&self, node: NodeId) -> Option<Timestamp> {
        let last = self.last_of_broker(node, HistoryEntry::changes_broker_state)?;
        last.is_fencing_for_silence().then_some(last.time)
    }

    /// When the broker was asked to stop; `None` if it has served since.
    pub(crate) fn stopped_at(&self, node: NodeId) -> Option<Timestamp> {
        let mut newest_first = self.brokers.get(&node)?.iter().rev();
        newest_first.find_map(|entry| match entry.kind {
            EventKind::BrokerShuttingDown => Some(Some(entry.time)),
            EventKind::BrokerUnfenced => Some(None),
            _ => None,
        })?
    }

    /// Drops the history of a removed broker.
    pub(crate) fn remove_broker(&mut self, node: NodeId) {
        self.brokers.remove(&node);
    }

    /// Drops the history of a deleted topic.
    pub(crate) fn remove_topic(&mut self, topic: TopicId) {
        self.topics.remove(&topic);
    }

    /// Drops the history of a deleted partition.
    pub(crate) fn remove_partition(&mut self, id: &TopicPartition) {
        self.partitions.remove(id);
    }
}

/// Log index, time, event, and the place of its cause in [`StoredHistory::causes`].
type StoredEvent = (RaftIndex, Timestamp, EventKind, usize);

/// The histories as they are stored. Each cause is stored once, in the order of first use.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredHistory {
    causes: Vec<Cause>,
    partitions: Vec<(TopicPartition, Vec<StoredEvent>)>,
    topics: Vec<(TopicId, Vec<StoredEvent>)>,
    brokers: Vec<(NodeId, Vec<StoredEvent>)>,
}

/// Gives each cause its place in the stored list.
#[derive(Default)]
struct CauseList<'a> {
    numbers: BTreeMap<&'a Cause, usize>,
    listed: Vec<Cause>,
}

impl<'a> CauseList<'a> {
    fn store<K: Ord + Clone>(
        &mut self,
        histories: &'a OrdMap<K, Entries>,
    ) -> Vec<(K, Vec<StoredEvent>)> {
        let mut stored = Vec::with_capacity(histories.len());
        for (key, entries) in histories {
            let mut events = Vec::with_capacity(entries.len());
            for entry in entries.iter() {
                let number = *self.numbers.entry(&entry.cause).or_insert_with(|| {
                    self.listed.push(entry.cause.clone());
                    self.listed.len() - 1
                });
                events.push((entry.index, entry.time, entry.kind.clone(), number));
            }
            stored.push((key.clone(), events));
        }
        stored
    }
}

fn load<K: Ord + Clone>(
    causes: &[Cause],
    stored: Vec<(K, Vec<StoredEvent>)>,
) -> OrdMap<K, Entries> {
    let entries = |events: Vec<StoredEvent>| -> Entries {
        let entries = events
            .into_iter()
            .filter_map(|(index, time, kind, cause_index)| {
                // Never missing: the snapshot's checksum was correct.
                let cause = causes.get(cause_index)?.clone();
                Some(Arc::new(HistoryEntry {
                    index,
                    time,
                    kind,
                    cause,
                }))
            });
        entries.collect()
    };
    stored
        .into_iter()
        .map(|(key, events)| (key, entries(events)))
        .collect()
}

impl From<&History> for StoredHistory {
    fn from(history: &History) -> Self {
        let mut causes = CauseList::default();
        let partitions = causes.store(&history.partitions);
        let topics = causes.store(&history.topics);
        let brokers = causes.store(&history.brokers);
        Self {
            causes: causes.listed,
            partitions,
            topics,
            brokers,
        }
    }
}

impl From<StoredHistory> for History {
    fn from(stored: StoredHistory) -> Self {
        Self {
            partitions: load(&stored.causes, stored.partitions),
            topics: load(&stored.causes, stored.topics),
            brokers: load(&stored.causes, stored.brokers),
        }
    }
}
