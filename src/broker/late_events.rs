//! Events that idle replicas learn later. When a broker dies, thousands of replicas lose a stream and get another leader
//! at once. Those that were written to lately learn it first, so that clients do not wait for the idle ones. An idle
//! replica learns it in a later turn of the replica loop, or before its next event.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_replication::{Event, LeaderMessage, StreamId};
use quorate_types::{NodeId, TopicPartition};

/// A replica is idle if it got no records for this long.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// What has happened to a stream. It may concern any replica.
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

    /// Whether it concerns a replica that follows this leader, or none.
    pub(crate) fn concerns(self, followed: Option<NodeId>) -> bool {
        match self {
            Self::FollowerClosed(_) => true,
            Self::LeaderOpened(leader) | Self::LeaderClosed(leader) => followed == Some(leader),
        }
    }
}

/// What idle replicas have not learned yet. Adding to it costs nothing for each of them.
#[derive(Default)]
pub(crate) struct LateEvents {
    /// When each busy replica last got records.
    pub(crate) written_at: BTreeMap<TopicPartition, Duration>,
    /// The changes since the last complete sweep over all replicas began.
    pub(crate) changes: VecDeque<StreamChange>,
    /// The number of changes before those.
    pub(crate) forgotten: u64,
    /// The last replica of the running sweep, and the number of changes when the sweep began.
    pub(crate) sweep: Option<(TopicPartition, u64)>,
    pub(crate) sweeps_from: Duration,
    /// Replicas whose registration has changed.
    pub(crate) views: BTreeSet<TopicPartition>,
    pub(crate) views_from: Duration,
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

impl LateEvents {
    pub(crate) fn on_records(&mut self, partition: TopicPartition, now: Duration) {
        self.written_at.insert(partition, now);
    }

    /// The number of changes of streams so far.
    pub(crate) fn change_count(&self) -> u64 {
        self.forgotten + self.changes.len() as u64
    }

    /// When the next idle replicas should learn something.
    pub(crate) fn next_at(&self) -> Option<Duration> {
        let sweep = (!self.changes.is_empty()).then_some(self.sweeps_from);
        let views = (!self.views.is_empty()).then_some(self.views_from);
        sweep.into_iter().chain(views).min()
    }

    pub(crate) fn busy(&mut self, now: Duration) -> Vec<TopicPartition> {
        self.written_at.retain(|_, at| now < *at + IDLE_AFTER);
        self.written_at.keys().copied().collect()
    }
}
