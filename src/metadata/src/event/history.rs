//! The latest events of each partition, topic and broker, with their causes. They are part of the
//! image, so any node can explain a partition's state, even after the whole cluster has restarted.
//!
//! Invariants: only the newest [`MAX_EVENTS`] events of each partition, topic and broker are kept, and none of a deleted
//! topic. The same commands produce the same histories. An event that affects every partition of a topic is stored
//! once, with the topic.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_types::{NodeId, RaftIndex, Timestamp, TopicId, TopicName, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::event::cause::{Cause, truncated};
use crate::event::{ClusterEvent, EventKind, EventSubject};

/// The number of events that are kept for each partition, topic and broker.
pub(crate) const MAX_EVENTS: usize = 32;

/// An event without its subject, which is the key under which it is stored.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HistoryEntry {
    pub(crate) index: RaftIndex,
    pub(crate) time: Timestamp,
    pub(crate) kind: EventKind,
    pub(crate) cause: Cause,
}

impl HistoryEntry {
    /// Converts the entry to an event about `subject`. `cause` is the entry's cause, already formatted.
    pub(crate) fn to_event(&self, subject: EventSubject, cause: String) -> ClusterEvent {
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

/// The log indexes of a broker's latest state changes. `None` if its history has no such event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LastBrokerEvents {
    /// The last change of any kind.
    pub changed: Option<RaftIndex>,
    /// The last time that the broker was fenced because it had *vanished*, which means that most of the nodes that monitor
    /// it had stopped receiving its heartbeats (M28).
    pub vanished: Option<RaftIndex>,
    /// The last time that the broker was fenced, if that was because its process had exited (M17).
    pub exited: Option<RaftIndex>,
    /// The last time that the broker was fenced as vanished, but was only slow and returned within seconds (M30).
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

    fn is_fencing_as_vanished(&self) -> bool {
        self.kind == EventKind::BrokerFenced && self.cause.is_vanished()
    }
}

/// The latest events of one partition, topic or broker, oldest first.
type Entries = Arc<[Arc<HistoryEntry>]>;

fn push<K: Ord + Clone>(histories: &mut OrdMap<K, Entries>, key: K, entry: HistoryEntry) {
    let old = histories.get(&key).map_or(&[][..], |entries| entries);
    let start = (old.len() + 1).saturating_sub(MAX_EVENTS);
    let entries = old[start..]
        .iter()
        .cloned()
        .chain([Arc::new(entry)])
        .collect();
    histories.insert(key, entries);
}

fn events(history: Option<&Entries>, subject: &EventSubject) -> Vec<ClusterEvent> {
    let entries = history.into_iter().flat_map(|entries| entries.iter());
    entries
        .map(|entry| entry.to_event(subject.clone(), entry.cause.to_string()))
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
            EventSubject::Cluster | EventSubject::Group(_) => {}
            EventSubject::Broker(node) => push(&mut self.brokers, node, entry),
            EventSubject::Topic(id, _) => push(&mut self.topics, id, entry),
            EventSubject::Partition(id, _) => push(&mut self.partitions, id, entry),
        }
    }

    /// The events of a partition and those of its topic, oldest first.
    pub(crate) fn of_partition(&self, id: &TopicPartition, topic: &TopicName) -> Vec<ClusterEvent> {
        let topic_subject = EventSubject::Topic(id.topic_id, topic.clone());
        let partition_subject = EventSubject::Partition(*id, topic.clone());

        let mut all_events = events(self.topics.get(&id.topic_id), &topic_subject);
        all_events.extend(events(self.partitions.get(id), &partition_subject));
        // The sort is stable, so a change to the topic stays ahead of its consequences for the partition.
        all_events.sort_by_key(|event| event.index);
        all_events
    }

    /// The events of a broker, oldest first.
    pub(crate) fn of_broker(&self, node: NodeId) -> Vec<ClusterEvent> {
        events(self.brokers.get(&node), &EventSubject::Broker(node))
    }

    fn last_of_broker(
        &self,
        node: NodeId,
        predicate: fn(&HistoryEntry) -> bool,
    ) -> Option<&HistoryEntry> {
        let entries = self.brokers.get(&node)?;
        entries
            .iter()
            .map(Arc::as_ref)
            .rfind(|entry| predicate(entry))
    }

    pub(crate) fn last_broker_events(&self, node: NodeId) -> LastBrokerEvents {
        let last = |predicate| {
            self.last_of_broker(node, predicate)
                .map(|entry| entry.index)
        };
        let fencing = self.last_of_broker(node, |entry| entry.kind == EventKind::BrokerFenced);
        let exit = fencing.filter(|entry| entry.cause.is_process_gone());
        LastBrokerEvents {
            exited: exit.map(|entry| entry.index),
            changed: last(HistoryEntry::changes_broker_state),
            vanished: last(HistoryEntry::is_fencing_as_vanished),
            false_alarm: last(|entry| entry.kind == EventKind::FalseAlarm),
        }
    }

    /// The time at which the broker was fenced because it had vanished. `None` if its state has changed since.
    pub(crate) fn vanished_at(&self, node: NodeId) -> Option<Timestamp> {
        let last = self.last_of_broker(node, HistoryEntry::changes_broker_state)?;
        last.is_fencing_as_vanished().then_some(last.time)
    }

    /// The time at which the broker began a controlled shutdown. `None` if it has been unfenced since.
    pub(crate) fn stopped_at(&self, node: NodeId) -> Option<Timestamp> {
        let last = self.last_of_broker(node, |entry| {
            matches!(
                entry.kind,
                EventKind::BrokerShuttingDown | EventKind::BrokerUnfenced
            )
        })?;
        (last.kind == EventKind::BrokerShuttingDown).then_some(last.time)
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

/// An event's log index, time and kind, and the index of its cause in [`StoredHistory::causes`].
type StoredEvent = (RaftIndex, Timestamp, EventKind, usize);

/// The histories as stored in snapshots. Each distinct cause is stored once, in the order of first use.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredHistory {
    causes: Vec<Cause>,
    partitions: Vec<(TopicPartition, Vec<StoredEvent>)>,
    topics: Vec<(TopicId, Vec<StoredEvent>)>,
    brokers: Vec<(NodeId, Vec<StoredEvent>)>,
}

/// Deduplicates causes while the histories are converted to their stored form.
#[derive(Default)]
struct CauseList<'a> {
    indexes: BTreeMap<&'a Cause, usize>,
    causes: Vec<Cause>,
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
                let cause_index = *self.indexes.entry(&entry.cause).or_insert_with(|| {
                    self.causes.push(entry.cause.clone());
                    self.causes.len() - 1
                });
                events.push((entry.index, entry.time, entry.kind.clone(), cause_index));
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
    let load_entries = |events: Vec<StoredEvent>| -> Entries {
        let entries = events
            .into_iter()
            .filter_map(|(index, time, kind, cause_index)| {
                // The cause always exists, because the snapshot's checksum was correct.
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
        .map(|(key, events)| (key, load_entries(events)))
        .collect()
}

impl From<&History> for StoredHistory {
    fn from(history: &History) -> Self {
        let mut cause_list = CauseList::default();
        let partitions = cause_list.store(&history.partitions);
        let topics = cause_list.store(&history.topics);
        let brokers = cause_list.store(&history.brokers);

        Self {
            causes: cause_list.causes,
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
