//! Groups cluster events into incidents, with one incident for all events that have the same cause.
//!
//! For example, a node failure causes an event for each of its partitions, but is shown as "Node 3 went down".
//!
//! Bounds: the newest [`MAX_INCIDENTS`] are kept.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use quorate_metadata::{
    BrokerChange, BrokerMark, ClusterEvent, DiskState, EventKind, EventSubject, MoveReason,
};
use quorate_types::words::{counted, duration, nodes, sentence};
use quorate_types::{GroupId, LinkName, NodeId, RaftIndex, Timestamp, TopicName};

/// The maximum number of incidents that are kept.
const MAX_INCIDENTS: usize = 1_000;
/// The longest gap between two events of the same incident.
const MAX_PAUSE_MS: i64 = 10_000;
/// The number of recent incidents that are searched for one to which a new event belongs.
const MAX_COMPARED: usize = 32;

/// What a finding or an incident is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The cluster as a whole.
    Cluster,
    /// A node.
    Node(NodeId),
    /// A topic.
    Topic(TopicName),
    /// A consumer group.
    Group(GroupId),
    /// A link to another cluster.
    Link(LinkName),
}

/// The kinds of incidents. Events of one incident have the same kind and subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IncidentKind {
    /// A node went down or was stopped, and its partitions were handed over.
    Left,
    /// A node came back, or its replicas caught up.
    Returned,
    /// The replicas of a node fell behind.
    FellBehind,
    /// A node's disk filled up, has space again, or had a segment repaired.
    Disk,
    /// A topic was created, altered or deleted.
    Topic,
    /// Partitions are moving for the given reason.
    Move(MoveReason),
    /// Acknowledged records were lost.
    Loss,
    /// The object store lacks records: they expired just as their topic got remote storage, or an operator gave them up.
    NotInStore,
    /// A link has stopped copying a partition or a topic.
    MirrorFailed,
    /// The source of a link has deleted records before they were copied.
    NotCopied,
    /// The metadata quorum has no leader. This is not in the metadata log, so only nodes that were running know of it.
    Outage,
    /// The metadata quorum has a leader again.
    OutageEnd,
    /// Something else.
    Other,
}

/// A summary of all events with the same cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    /// The log index of its first event, which serves as its ID.
    pub first: RaftIndex,
    /// The log index of its last event so far.
    pub last: RaftIndex,
    /// The time of its first event.
    pub began: Timestamp,
    /// The time of its last event so far.
    pub ended: Timestamp,
    /// Its kind.
    pub kind: IncidentKind,
    /// What it is about.
    pub subject: Subject,
    /// What happened, as a short sentence without a final period.
    pub summary: String,
    /// The cause in complete sentences, if known.
    pub details: String,
    /// The number of its events.
    pub events: u32,
    /// The number of leader elections.
    pub elections: u32,
    /// The number of partitions that were left without a leader.
    pub offline: u32,
    /// The number of moves that started.
    pub moves_started: u32,
    /// The number of moves that finished.
    pub moves_finished: u32,
}

/// The headline for an event, or `None` if the event is only a consequence of another one.
fn headline(event: &ClusterEvent) -> Option<String> {
    let name = match &event.subject {
        EventSubject::Cluster => String::new(),
        EventSubject::Broker(node) => node.to_string(),
        EventSubject::Topic(_, topic) | EventSubject::Partition(_, topic) => topic.to_string(),
        EventSubject::Group(group) => group.to_string(),
    };

    Some(match &event.kind {
        EventKind::BrokerFenced => format!("Node {name} went down"),
        EventKind::FalseAlarm => format!("Node {name} is responding again"),
        EventKind::BrokerShuttingDown => format!("Node {name} was stopped"),
        EventKind::BrokerRegistered(_) if event.broker_change.is_none() => {
            format!("Node {name} joined the cluster")
        }
        EventKind::BrokerRegistered(_) => format!("Node {name} restarted"),
        EventKind::DiskStateChanged(state) => match state {
            DiskState::HasSpace => format!("The disk of node {name} has space again"),
            DiskState::Low => format!("The disk of node {name} is almost full"),
            DiskState::Full => format!("The disk of node {name} is full"),
        },
        EventKind::DiskRepaired => format!("Damaged records on node {name} were repaired"),
        EventKind::TopicCreated(_) => format!("Topic {name} was created"),
        EventKind::TopicAltered(_) => format!("Topic {name} was altered"),
        EventKind::TopicDeleted => format!("Topic {name} was deleted"),
        EventKind::DataLost(..) | EventKind::RecordsSkipped(..) => {
            format!("Records of {name} were lost")
        }
        EventKind::RecordsNotUploaded(..) => {
            format!("Records of {name} expired before they were uploaded")
        }
        EventKind::SecurityChanged(_) => "Security settings were changed".to_owned(),
        EventKind::FeatureLevelRaised(level) => format!("The feature level was raised to {level}"),
        EventKind::BrokerMarked(mark) => match mark {
            BrokerMark::Unmarked => format!("Node {name} accepts replicas again"),
            BrokerMark::Draining => format!("Node {name} started draining"),
            BrokerMark::Leaving => format!("Node {name} is leaving the cluster"),
        },
        EventKind::BrokerRemoved => format!("Node {name} was removed"),
        EventKind::VotersChanged(voters) => {
            format!(
                "The controllers were changed to {}",
                nodes(voters.iter().copied(), "and")
            )
        }
        EventKind::ClusterAltered(_) => "Cluster settings were changed".to_owned(),
        EventKind::GroupAltered(_) => format!("The settings of group {name} were changed"),
        EventKind::LinkAltered(change) => sentence(change).trim_end_matches('.').to_owned(),
        EventKind::MirrorAltered(change) => format!("Topic {name} {change}"),
        EventKind::MirrorFailed(_) => format!("The link has stopped copying {name}"),
        EventKind::RecordsNotCopied(..) => {
            format!("The source deleted records of {name} before they were copied")
        }
        _ => return None,
    })
}

/// The headline for an incident of which only consequences have been observed.
fn fallback_headline(kind: IncidentKind, subject: &Subject) -> String {
    match (kind, subject) {
        (IncidentKind::Returned, Subject::Node(node)) => format!("Node {node} caught up"),
        (IncidentKind::FellBehind, Subject::Node(node)) => format!("Node {node} fell out of sync"),
        (IncidentKind::Move(reason), _) => format!("Replicas are moving ({reason})"),
        (_, Subject::Node(node)) => format!("Node {node} handed over partitions"),
        (_, Subject::Topic(topic)) => format!("The leaders of {topic} changed"),
        (_, Subject::Group(group)) => format!("Group {group} changed"),
        (_, Subject::Link(link)) => format!("Link {link} changed"),
        (_, Subject::Cluster) => "The cluster changed".to_owned(),
    }
}

fn classify(event: &ClusterEvent) -> (IncidentKind, Subject) {
    let (kind, subject) = match &event.subject {
        EventSubject::Cluster => (IncidentKind::Other, Subject::Cluster),
        EventSubject::Broker(node) => (IncidentKind::Other, Subject::Node(*node)),
        EventSubject::Group(group) => (IncidentKind::Other, Subject::Group(group.clone())),
        EventSubject::Topic(_, topic) | EventSubject::Partition(_, topic) => {
            (IncidentKind::Topic, Subject::Topic(topic.clone()))
        }
    };

    match (&event.kind, event.broker_change) {
        (EventKind::BrokerFenced | EventKind::BrokerShuttingDown, _) => {
            (IncidentKind::Left, subject)
        }
        (EventKind::BrokerRegistered(_) | EventKind::BrokerUnfenced | EventKind::FalseAlarm, _) => {
            (IncidentKind::Returned, subject)
        }
        (EventKind::DiskStateChanged(_) | EventKind::DiskRepaired, _) => {
            (IncidentKind::Disk, subject)
        }
        (EventKind::DataLost(..), _) => (IncidentKind::Loss, subject),
        (EventKind::RecordsNotUploaded(..) | EventKind::RecordsSkipped(..), _) => {
            (IncidentKind::NotInStore, subject)
        }
        (EventKind::MirrorFailed(_), _) => (IncidentKind::MirrorFailed, subject),
        (EventKind::RecordsNotCopied(..), _) => (IncidentKind::NotCopied, subject),
        (_, Some(BrokerChange::Moved(reason))) => {
            let subject = match reason {
                MoveReason::Drain(node) | MoveReason::Replace(node) | MoveReason::Disk(node) => {
                    Subject::Node(node)
                }
                MoveReason::Requested => subject,
                MoveReason::Racks | MoveReason::Balance | MoveReason::Canceled => Subject::Cluster,
            };
            (IncidentKind::Move(reason), subject)
        }
        (EventKind::MoveStarted(..) | EventKind::MoveCanceled(_), None) => {
            (IncidentKind::Move(MoveReason::Requested), subject)
        }
        (_, Some(BrokerChange::Left(node))) => (IncidentKind::Left, Subject::Node(node)),
        (_, Some(BrokerChange::Returned(node))) => (IncidentKind::Returned, Subject::Node(node)),
        (_, Some(BrokerChange::FellBehind(node))) => {
            (IncidentKind::FellBehind, Subject::Node(node))
        }
        (_, None) => (kind, subject),
    }
}

/// Whether the event always starts a new incident. Changes to the cluster, a topic, a group or a disk do, and so do the
/// draining and the removal of a node.
fn starts_incident(event: &ClusterEvent) -> bool {
    matches!(
        event.subject,
        EventSubject::Cluster | EventSubject::Topic(..) | EventSubject::Group(_)
    ) || matches!(
        event.kind,
        EventKind::DiskStateChanged(_) | EventKind::BrokerMarked(_) | EventKind::BrokerRemoved
    )
}

impl Incident {
    fn new(event: &ClusterEvent, kind: IncidentKind, subject: Subject) -> Self {
        Self {
            first: event.index,
            last: event.index,
            began: event.time,
            ended: event.time,
            summary: fallback_headline(kind, &subject),
            details: String::new(),
            kind,
            subject,
            events: 0,
            elections: 0,
            offline: 0,
            moves_started: 0,
            moves_finished: 0,
        }
    }

    fn add(&mut self, event: &ClusterEvent) {
        self.last = event.index;
        self.ended = self.ended.max(event.time);
        self.events += 1;

        match &event.kind {
            EventKind::LeaderElected(..) | EventKind::UncleanLeaderElected(..) => {
                self.elections += 1;
            }
            EventKind::PartitionOffline(..) => self.offline += 1,
            EventKind::MoveStarted(..) => self.moves_started += 1,
            EventKind::MoveCompleted(_) => self.moves_finished += 1,
            _ => {}
        }

        // A graceful shutdown ends with the node being fenced, which must not replace the headline "was stopped".
        let has_cause = self.kind == IncidentKind::Left && !self.details.is_empty();
        if !has_cause && let Some(what) = headline(event) {
            self.summary = what;
            self.details = match &event.kind {
                EventKind::TopicCreated(partitions) => {
                    sentence(&counted(u64::from(*partitions), "partition", "partitions"))
                }
                EventKind::TopicAltered(settings)
                | EventKind::ClusterAltered(settings)
                | EventKind::GroupAltered(settings) => sentence(settings),
                EventKind::MirrorFailed(reason) => sentence(reason),
                EventKind::SecurityChanged(change) => {
                    sentence(&format!("{change}, {}", event.cause))
                }
                // The cause of a first registration adds nothing to the headline.
                EventKind::BrokerRegistered(_) if event.broker_change.is_none() => String::new(),
                _ => sentence(&event.cause),
            };

            // The cause of a restart is its headline with more detail, as in "Node 1 restarted after a clean shutdown".
            if matches!(event.kind, EventKind::BrokerRegistered(_))
                && self.details.starts_with(&self.summary)
            {
                self.summary = self.details.trim_end_matches('.').to_owned();
                self.details.clear();
            }
        }
    }

    /// Whether the event belongs to the incident.
    pub fn contains(&self, event: &ClusterEvent) -> bool {
        let (kind, subject) = classify(event);
        let is_first_sign = (self.kind, kind) == (IncidentKind::Left, IncidentKind::FellBehind);
        (self.first..=self.last).contains(&event.index)
            && subject == self.subject
            && (kind == self.kind || is_first_sign)
    }

    /// Whether this incident was only the first sign of the failure that `event` reports. Leaders may remove a dead node
    /// from their ISRs before the controller fences it.
    fn is_first_sign_of(&self, event: &ClusterEvent) -> bool {
        let delay = event.time.millis().saturating_sub(self.began.millis());
        self.kind == IncidentKind::FellBehind
            && event.kind == EventKind::BrokerFenced
            && delay <= MAX_PAUSE_MS
    }

    /// Whether something stopped working.
    pub fn is_bad(&self) -> bool {
        match self.kind {
            IncidentKind::Left => !self.summary.ends_with("was stopped") || self.offline > 0,
            IncidentKind::Loss
            | IncidentKind::NotInStore
            | IncidentKind::MirrorFailed
            | IncidentKind::NotCopied
            | IncidentKind::Outage => true,
            _ => self.offline > 0,
        }
    }

    /// The cause and the consequences in complete sentences; empty if they are unknown.
    pub fn details(&self) -> String {
        let mut sentences = vec![self.details.clone()];
        if self.moves_started > 0 || self.moves_finished > 0 {
            let moves = counted(self.moves_started.into(), "move", "moves");
            sentences.push(format!(
                "{moves} started, {} finished.",
                self.moves_finished
            ));
        } else if self.elections > 0 && self.kind != IncidentKind::Topic {
            let partitions = counted(self.elections.into(), "partition", "partitions");
            sentences.push(match self.kind {
                // Count elections, not partitions: a partition may get a leader at once, and its preferred leader later.
                IncidentKind::Returned => {
                    let elections = counted(self.elections.into(), "leader was", "leaders were");
                    format!("{elections} elected.")
                }
                _ => format!("{partitions} got a new leader."),
            });
        }

        if self.offline > 0 {
            let partitions = counted(self.offline.into(), "partition", "partitions");
            sentences.push(format!("{partitions} had no eligible leader."));
        }

        sentences.retain(|sentence| !sentence.is_empty());
        sentences.join(" ")
    }
}

/// The most recent incidents in metadata log order, oldest first. Their timestamps may be out of order, because an entry
/// proposed before an outage can be committed after it, and because the nodes' clocks differ.
#[derive(Debug, Default)]
pub struct Incidents(VecDeque<Incident>);

impl Incidents {
    /// Adds an event. Events must be added in metadata log order.
    pub fn add(&mut self, event: &ClusterEvent) {
        let (kind, subject) = classify(event);
        // Do not search past the opposite incident: a node that leaves, returns and leaves again has left twice.
        let is_opposite = |incident: &Incident| {
            use IncidentKind::{Left, Returned};
            let kinds = (incident.kind, kind);
            incident.subject == subject && matches!(kinds, (Left, Returned) | (Returned, Left))
        };

        let newest = self.0.iter_mut().rev().take(MAX_COMPARED);
        let mut recent = newest.take_while(|incident| !is_opposite(incident));
        let incident = recent.find(|incident| {
            let pause = event.time.millis().saturating_sub(incident.ended.millis());
            let is_same_cause = incident.kind == kind || incident.is_first_sign_of(event);
            is_same_cause && incident.subject == subject && pause <= MAX_PAUSE_MS
        });

        if !starts_incident(event)
            && let Some(incident) = incident
        {
            incident.kind = kind;
            incident.add(event);
            return;
        }

        let mut incident = Incident::new(event, kind, subject);
        incident.add(event);
        self.push(incident);
    }

    /// Records the start or the end of an outage of the metadata quorum. `down` lists the nodes whose absence prevents
    /// an election, and is empty if there is no outage. `at` is the index of the last applied entry.
    pub(crate) fn note_outage(&mut self, down: &[NodeId], at: RaftIndex, now: Timestamp) {
        use IncidentKind::{Outage, OutageEnd};
        let mut newest_first = self.0.iter().rev();
        let last = newest_first.find(|incident| matches!(incident.kind, Outage | OutageEnd));
        let ongoing = last.filter(|incident| incident.kind == Outage);
        let outage_at = ongoing.map(|incident| incident.first).unwrap_or_default();
        let since = ongoing.map(|incident| incident.began);

        let mut time = now;
        let (kind, what, why) = match (since, down) {
            (None, [_, ..]) => {
                let verb = if down.len() == 1 { "is" } else { "are" };
                let why = format!(
                    "{} {verb} not responding",
                    nodes(down.iter().copied(), "and")
                );
                (Outage, "The metadata quorum has no leader", why)
            }
            (Some(began), []) => {
                // The new leader may have committed entries before this node noticed that there is a leader. Date the
                // end of the outage just before the first incident that those entries caused.
                let later = self.0.iter().filter(|incident| incident.first > outage_at);
                let later_start_times = later
                    .map(|incident| incident.began)
                    .filter(|time| *time > began);
                let just_before = |time: Timestamp| Timestamp::from_millis(time.millis() - 1);
                time = later_start_times.min().map_or(time, just_before).min(time);
                let elapsed = time.millis().saturating_sub(began.millis());
                let length = Duration::from_millis(u64::try_from(elapsed).unwrap_or_default());
                let why = format!("it was without a leader for {}", duration(length));
                (OutageEnd, "The metadata quorum has a leader again", why)
            }
            _ => return,
        };

        self.push(Incident {
            first: at,
            last: at,
            began: time,
            ended: time,
            kind,
            subject: Subject::Cluster,
            summary: what.to_owned(),
            details: sentence(&why),
            events: 1,
            elections: 0,
            offline: 0,
            moves_started: 0,
            moves_finished: 0,
        });
    }

    fn push(&mut self, incident: Incident) {
        self.0.push_back(incident);
        if self.0.len() > MAX_INCIDENTS {
            self.0.pop_front();
        }
    }

    /// The log index of the newest event; 0 if there is none.
    pub fn newest(&self) -> RaftIndex {
        let last = self.0.iter().map(|incident| incident.last);
        last.max().unwrap_or_default()
    }

    /// All incidents by start time, newest first.
    pub fn newest_first(&self) -> impl DoubleEndedIterator<Item = &Incident> {
        let mut incidents: Vec<_> = self.0.iter().rev().collect();
        incidents.sort_by_key(|incident| Reverse(incident.began));
        incidents.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{BrokerEpoch, LeaderEpoch, PartitionId, TopicId, TopicPartition};

    use super::*;

    fn event(index: u64, seconds: i64, subject: EventSubject, kind: EventKind) -> ClusterEvent {
        ClusterEvent {
            index: RaftIndex::new(index),
            time: Timestamp::from_millis(seconds * 1_000),
            subject,
            kind,
            cause: "its address refuses connections".to_owned(),
            broker_change: None,
        }
    }

    fn of_node(index: u64, seconds: i64, node: NodeId, kind: EventKind) -> ClusterEvent {
        event(index, seconds, EventSubject::Broker(node), kind)
    }

    fn elected(index: u64, seconds: i64, by: BrokerChange) -> ClusterEvent {
        let id = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::ZERO);
        let subject = EventSubject::Partition(id, TopicName::new("orders").unwrap());
        let kind = EventKind::LeaderElected(NodeId::new(1), LeaderEpoch::ZERO, Box::default());
        ClusterEvent {
            broker_change: Some(by),
            ..event(index, seconds, subject, kind)
        }
    }

    #[test]
    fn names_in_a_cause_are_shown_as_they_are() {
        let topic = TopicName::new("broker-logs").unwrap();
        let subject = EventSubject::Topic(TopicId::from_bytes([1; 16]), topic);
        let mut incidents = Incidents::default();
        incidents.add(&ClusterEvent {
            cause: "requested by broker-admin".to_owned(),
            ..event(7, 100, subject, EventKind::TopicDeleted)
        });

        let incident = incidents.newest_first().next().unwrap();
        assert_eq!(incident.summary, "Topic broker-logs was deleted");
        assert_eq!(incident.details, "Requested by broker-admin.");
    }

    #[test]
    fn the_failed_partitions_of_a_mirror_are_one_incident() {
        let topic = TopicName::new("orders").unwrap();
        let topic_id = TopicId::from_bytes([1; 16]);
        let mut incidents = Incidents::default();
        let kind = EventKind::MirrorAltered("is copied by link old".into());
        incidents.add(&event(
            1,
            100,
            EventSubject::Topic(topic_id, topic.clone()),
            kind,
        ));
        for number in 0..2 {
            let id = TopicPartition::new(topic_id, PartitionId::new(number));
            let kind = EventKind::MirrorFailed("the source was truncated".into());
            incidents.add(&event(
                2,
                101,
                EventSubject::Partition(id, topic.clone()),
                kind,
            ));
        }

        let [failure, creation] = incidents.newest_first().collect::<Vec<_>>()[..] else {
            panic!("{incidents:?}");
        };
        assert_eq!(creation.summary, "Topic orders is copied by link old");
        assert_eq!(failure.summary, "The link has stopped copying orders");
        assert_eq!(failure.details(), "The source was truncated.");
        assert!(failure.is_bad() && !creation.is_bad());
    }

    #[test]
    fn a_restart_is_mentioned_once() {
        let node = NodeId::new(1);
        let mut incidents = Incidents::default();
        incidents.add(&ClusterEvent {
            cause: "node 1 restarted without a clean shutdown".to_owned(),
            broker_change: Some(BrokerChange::Returned(node)),
            ..of_node(
                7,
                100,
                node,
                EventKind::BrokerRegistered(BrokerEpoch::new(7)),
            )
        });

        let incident = incidents.newest_first().next().unwrap();
        assert_eq!(
            incident.summary,
            "Node 1 restarted without a clean shutdown"
        );
        assert_eq!(incident.details(), "");
    }

    #[test]
    fn the_death_of_a_node_is_one_incident_and_its_return_another() {
        let node = NodeId::new(3);
        let mut incidents = Incidents::default();
        incidents.add(&of_node(7, 100, node, EventKind::BrokerFenced));
        for _ in 0..200 {
            incidents.add(&elected(7, 100, BrokerChange::Left(node)));
        }
        incidents.add(&of_node(9, 104, node, EventKind::BrokerUnfenced));
        incidents.add(&elected(10, 105, BrokerChange::Returned(node)));
        // Another death, long after the first.
        incidents.add(&of_node(20, 130, node, EventKind::BrokerFenced));
        let told: Vec<_> = incidents
            .newest_first()
            .map(|incident| (incident.summary.as_str(), incident.events))
            .collect();
        assert_eq!(
            told,
            [
                ("Node 3 went down", 1),
                ("Node 3 caught up", 2),
                ("Node 3 went down", 201)
            ]
        );
        let first = incidents.newest_first().last().unwrap();
        assert_eq!(
            first.details(),
            "Its address refuses connections. 200 partitions got a new leader."
        );
        assert!(first.contains(&elected(7, 100, BrokerChange::Left(node))));
        assert!(!first.contains(&elected(10, 105, BrokerChange::Returned(node))));
    }

    #[test]
    fn a_node_that_dies_right_after_its_start_returns_twice() {
        let node = NodeId::new(1);
        let mut incidents = Incidents::default();
        incidents.add(&of_node(1, 100, node, EventKind::BrokerUnfenced));
        incidents.add(&of_node(2, 104, node, EventKind::BrokerFenced));
        incidents.add(&of_node(3, 107, node, EventKind::BrokerUnfenced));
        let each = incidents.newest_first().map(|incident| incident.kind);
        let kinds: Vec<_> = each.collect();
        assert_eq!(
            kinds,
            [
                IncidentKind::Returned,
                IncidentKind::Left,
                IncidentKind::Returned
            ]
        );
    }

    #[test]
    fn a_dead_node_that_leaves_the_isrs_before_it_is_fenced_only_went_down() {
        let node = NodeId::new(2);
        let shrink = elected(1, 100, BrokerChange::FellBehind(node));
        for (fenced_at, headlines) in [
            (102, &["Node 2 went down"][..]),
            (160, &["Node 2 went down", "Node 2 fell out of sync"]),
        ] {
            let mut incidents = Incidents::default();
            incidents.add(&shrink);
            incidents.add(&of_node(2, fenced_at, node, EventKind::BrokerFenced));

            let newest_first = incidents.newest_first();
            let actual: Vec<_> = newest_first
                .map(|incident| incident.summary.as_str())
                .collect();
            assert_eq!(actual, headlines);
            let containing = incidents
                .newest_first()
                .filter(|incident| incident.contains(&shrink));
            assert_eq!(containing.count(), 1);
        }
    }

    #[test]
    fn a_node_that_is_stopped_did_not_go_down() {
        let node = NodeId::new(2);
        let mut incidents = Incidents::default();
        incidents.add(&of_node(1, 1, node, EventKind::BrokerShuttingDown));
        incidents.add(&of_node(2, 3, node, EventKind::BrokerFenced));
        let incident = incidents.newest_first().next().unwrap();
        assert_eq!(
            (incident.summary.as_str(), incident.events),
            ("Node 2 was stopped", 2)
        );
        assert!(!incident.is_bad());
    }

    #[test]
    fn an_outage_has_a_begin_and_an_end() {
        let mut incidents = Incidents::default();
        let down = [2, 3].map(NodeId::new);
        for (seconds, down) in [
            (1, &[][..]),
            (2, &down),
            (3, &down[..1]),
            (44, &[]),
            (45, &[]),
        ] {
            let now = Timestamp::from_millis(seconds * 1_000);
            incidents.note_outage(down, RaftIndex::new(7), now);
        }
        let newest = incidents.newest_first();
        let told: Vec<_> = newest
            .map(|incident| {
                (
                    incident.is_bad(),
                    format!("{}. {}", incident.summary, incident.details()),
                )
            })
            .collect();
        assert_eq!(
            told,
            [
                (
                    false,
                    "The metadata quorum has a leader again. It was without a leader for 42 s."
                        .to_owned()
                ),
                (
                    true,
                    "The metadata quorum has no leader. Nodes 2 and 3 are not responding."
                        .to_owned()
                )
            ]
        );
    }

    #[test]
    fn incidents_are_in_the_order_of_their_times() {
        let mut incidents = Incidents::default();
        let down = [NodeId::new(2)];
        incidents.note_outage(&down, RaftIndex::new(7), Timestamp::from_millis(2_000));
        incidents.note_outage(&[], RaftIndex::new(7), Timestamp::from_millis(9_000));
        // It was proposed before the outage, and committed after it.
        let node = NodeId::new(3);
        incidents.add(&of_node(8, 1, node, EventKind::BrokerFenced));
        let each = incidents.newest_first().map(|incident| incident.kind);
        let kinds: Vec<_> = each.collect();
        use IncidentKind::{Left, Outage, OutageEnd};
        assert_eq!(kinds, [OutageEnd, Outage, Left]);
    }

    #[test]
    fn an_outage_ends_before_the_new_leader_decides_anything() {
        let mut incidents = Incidents::default();
        let down = [NodeId::new(2)];
        incidents.note_outage(&down, RaftIndex::new(7), Timestamp::from_millis(2_000));
        // The node hears of the decision first.
        incidents.add(&of_node(8, 8, NodeId::new(3), EventKind::BrokerFenced));
        incidents.note_outage(&[], RaftIndex::new(8), Timestamp::from_millis(9_000));
        let each = incidents.newest_first().map(|incident| incident.kind);
        let kinds: Vec<_> = each.collect();
        use IncidentKind::{Left, Outage, OutageEnd};
        assert_eq!(kinds, [Left, OutageEnd, Outage]);
    }

    #[test]
    fn only_the_newest_incidents_are_kept() {
        let mut incidents = Incidents::default();
        for level in 0..2_000 {
            let raised = EventKind::FeatureLevelRaised(level);
            incidents.add(&event(level.into(), 0, EventSubject::Cluster, raised));
        }
        assert_eq!(incidents.newest_first().count(), MAX_INCIDENTS);
        let newest = incidents.newest_first().next().unwrap();
        assert_eq!(newest.summary, "The feature level was raised to 1999");
    }
}
