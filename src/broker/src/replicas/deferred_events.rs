//! Defers events for idle replicas. When a broker dies, thousands of replicas lose a stream and get a new leader at the
//! same time. Recently written replicas are notified first, so that clients do not wait for the idle ones. An idle
//! replica is notified in a later turn of the replica loop, or just before its next event. The loop visits all replicas
//! in order for this, a few per turn, which is called a *sweep*.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_replication::{Event, LeaderMessage, StreamId};
use quorate_types::{NodeId, TopicPartition};

/// A replica is idle if it has received no records for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// The opening or closing of a stream, which may concern any replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamChange {
    FollowerClosed(StreamId),
    LeaderOpened(NodeId),
    LeaderClosed(NodeId),
}

impl StreamChange {
    pub(crate) fn event(self) -> Event {
        match self {
            Self::FollowerClosed(stream) => Event::FollowerStreamClosed { stream },
            Self::LeaderOpened(leader) => Event::LeaderStreamOpened { leader },
            Self::LeaderClosed(leader) => Event::LeaderStreamClosed { leader },
        }
    }

    /// Whether the change concerns a replica that follows the leader `followed`, or that follows no one.
    pub(crate) fn concerns(self, followed: Option<NodeId>) -> bool {
        match self {
            Self::FollowerClosed(_) => true,
            Self::LeaderOpened(leader) | Self::LeaderClosed(leader) => followed == Some(leader),
        }
    }
}

/// The events that idle replicas have not received yet. Adding a stream change takes constant time.
#[derive(Default)]
pub(crate) struct DeferredEvents {
    /// When each busy replica last received records.
    pub(crate) written_at: BTreeMap<TopicPartition, Duration>,
    /// The stream changes since the start of the last completed sweep over all replicas.
    pub(crate) changes: VecDeque<StreamChange>,
    /// The number of earlier changes, which were dropped from `changes` because every replica has received them.
    pub(crate) dropped_changes: u64,
    /// The last replica that the current sweep has visited, and the number of changes when the sweep started.
    pub(crate) sweep: Option<(TopicPartition, u64)>,
    /// The earliest time at which to continue sweeping.
    pub(crate) sweep_due_at: Duration,
    /// Replicas that have not yet received the newest view (the metadata of their partition).
    pub(crate) views: BTreeSet<TopicPartition>,
    /// The earliest time at which to deliver `views`.
    pub(crate) views_due_at: Duration,
}

/// Whether the event brings records to a replica.
pub(crate) fn brings_records(event: &Event) -> bool {
    matches!(
        event,
        Event::Produce(_)
            | Event::FromLeader {
                message: LeaderMessage::Batches(_),
                ..
            }
    )
}

pub(crate) fn is_view(event: &Event) -> bool {
    matches!(event, Event::View(_))
}

impl DeferredEvents {
    pub(crate) fn on_records(&mut self, partition: TopicPartition, now: Duration) {
        self.written_at.insert(partition, now);
    }

    /// The total number of stream changes so far.
    pub(crate) fn change_count(&self) -> u64 {
        self.dropped_changes + self.changes.len() as u64
    }

    /// When the next deferred events are due.
    pub(crate) fn next_at(&self) -> Option<Duration> {
        let sweep = (!self.changes.is_empty()).then_some(self.sweep_due_at);
        let views = (!self.views.is_empty()).then_some(self.views_due_at);
        sweep.into_iter().chain(views).min()
    }

    /// Forgets the replicas that have become idle, and returns the busy ones.
    pub(crate) fn prune_and_list_busy(&mut self, now: Duration) -> Vec<TopicPartition> {
        self.written_at.retain(|_, at| now < *at + IDLE_AFTER);
        self.written_at.keys().copied().collect()
    }
}
