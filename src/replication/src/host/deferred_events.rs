//! Defers events for idle replicas. When a broker dies, thousands of replicas lose a stream and get a new leader at the
//! same time. Recently written replicas are notified first, so that clients do not wait for the idle ones. An idle
//! replica is notified in a later turn of the replica loop, or just before its next event. The loop visits all replicas
//! in order for this, a few per turn, which is called a *sweep*. On a node with many replicas, the ticks of idle ones
//! are deferred too.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use quorate_types::{Bug, TopicPartition, is_injected};

use crate::events::{Event, LeaderLink, StreamId};
use crate::host::options::DeferralOptions;
use crate::messages::LeaderMessage;

/// The opening or closing of a stream, which may concern any replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamChange {
    FollowerClosed(StreamId),
    LeaderOpened(LeaderLink),
    LeaderClosed(LeaderLink),
}

impl StreamChange {
    pub(super) fn event(self) -> Event {
        match self {
            Self::FollowerClosed(stream) => Event::FollowerStreamClosed { stream },
            Self::LeaderOpened(link) => Event::LeaderStreamOpened { link },
            Self::LeaderClosed(link) => Event::LeaderStreamClosed { link },
        }
    }

    /// Whether the change concerns a replica that follows a leader on the stream `followed`, or that follows no one.
    pub(super) fn concerns(self, followed: Option<LeaderLink>) -> bool {
        match self {
            Self::FollowerClosed(_) => true,
            Self::LeaderOpened(link) | Self::LeaderClosed(link) => followed == Some(link),
        }
    }
}

/// The events that idle replicas have not received yet. Adding a stream change takes constant time.
pub(super) struct DeferredEvents {
    options: DeferralOptions,
    /// When each busy replica last received records.
    pub(super) written_at: HashMap<TopicPartition, Duration>,
    /// The stream changes since the start of the last completed sweep over all replicas.
    pub(super) changes: VecDeque<StreamChange>,
    /// The number of earlier changes, which were dropped from `changes` because every replica has received them.
    pub(super) dropped_changes: u64,
    /// The last replica that the current sweep has visited, and the number of changes when the sweep started.
    pub(super) sweep: Option<(TopicPartition, u64)>,
    /// The earliest time at which to continue sweeping.
    pub(super) sweep_due_at: Duration,
    /// Replicas that have not yet received the newest view (the metadata of their partition).
    pub(super) views: BTreeSet<TopicPartition>,
    /// The earliest time at which to deliver `views`.
    pub(super) views_due_at: Duration,
    /// Idle replicas that are waiting for a tick, in the order in which they became due.
    ticks: VecDeque<TopicPartition>,
    /// The replicas in `ticks`, so that each is queued only once.
    queued_ticks: BTreeSet<TopicPartition>,
    /// The earliest time at which to deliver `ticks`. They wait during a failover, because a replica receives all its
    /// deferred events before its tick.
    ticks_due_at: Duration,
}

/// Whether the event brings records to a replica.
pub(super) fn brings_records(event: &Event) -> bool {
    matches!(
        event,
        Event::Produce(_)
            | Event::Copy(_)
            | Event::FromLeader {
                message: LeaderMessage::Batches(_),
                ..
            }
    )
}

pub(super) fn is_view(event: &Event) -> bool {
    matches!(event, Event::View(_))
}

impl DeferredEvents {
    pub(super) fn new(options: DeferralOptions) -> Self {
        Self {
            options,
            written_at: HashMap::new(),
            changes: VecDeque::new(),
            dropped_changes: 0,
            sweep: None,
            sweep_due_at: Duration::ZERO,
            views: BTreeSet::new(),
            views_due_at: Duration::ZERO,
            ticks: VecDeque::new(),
            queued_ticks: BTreeSet::new(),
            ticks_due_at: Duration::ZERO,
        }
    }

    fn scaled_delay(&self, base: Duration, replicas: usize) -> Duration {
        (base + self.options.delay_per_replica * replicas as u32).min(self.options.max_delay)
    }

    pub(super) fn on_records(&mut self, partition: TopicPartition, now: Duration) {
        self.written_at.insert(partition, now);
    }

    /// The total number of stream changes so far.
    pub(super) fn change_count(&self) -> u64 {
        self.dropped_changes + self.changes.len() as u64
    }

    /// When the next deferred events are due.
    pub(super) fn next_at(&self) -> Option<Duration> {
        let sweep = (!self.changes.is_empty()).then_some(self.sweep_due_at);
        let views = (!self.views.is_empty()).then_some(self.views_due_at);
        let ticks = (!self.ticks.is_empty()).then_some(self.ticks_due_at);
        [sweep, views, ticks].into_iter().flatten().min()
    }

    /// Delays the sweep for a closed stream. `replicas` is the number of replicas in this loop, or `None` if no replica
    /// used the stream, as after a failed attempt to connect. No failover follows then, so ticks continue.
    pub(super) fn delay_after_close(&mut self, replicas: Option<usize>, now: Duration) {
        self.sweep_due_at =
            now + self.scaled_delay(self.options.delay_after_close, replicas.unwrap_or(0));
        // A stream that keeps breaking must not extend the delay, or idle replicas would never get a tick.
        if replicas.is_some() && (now >= self.ticks_due_at || is_injected(Bug::ExtendTickDelay)) {
            self.ticks_due_at = self.sweep_due_at;
        }
    }

    /// Delays the idle replicas if many partitions have new views, and some replicas are busy. Further views do not extend
    /// the delay.
    pub(super) fn delay_after_views(&mut self, partitions: usize, now: Duration) {
        if partitions <= self.options.many_views
            || !self.views.is_empty()
            || now < self.views_due_at
            || self.prune_and_list_busy(now).is_empty()
        {
            return;
        }

        self.views_due_at =
            now + self.scaled_delay(self.options.delay_after_many_views, partitions);
        self.ticks_due_at = self.ticks_due_at.max(self.views_due_at);
        // A sweep delivers views too, so one that has not begun waits for them.
        if self.sweep_due_at > now {
            self.sweep_due_at = self.sweep_due_at.max(self.views_due_at);
        }
    }

    /// Queues the tick of a replica if it is idle. Returns whether it did.
    pub(super) fn defer_tick(&mut self, partition: TopicPartition, now: Duration) -> bool {
        let written_at = self.written_at.get(&partition);
        let is_idle = written_at.is_none_or(|at| now >= *at + self.options.idle_after);
        if is_idle && self.queued_ticks.insert(partition) {
            self.ticks.push_back(partition);
        }
        is_idle
    }

    /// Removes and returns the idle replicas that receive their tick in this turn.
    pub(super) fn take_ticks(&mut self, now: Duration) -> Vec<TopicPartition> {
        if now < self.ticks_due_at {
            return Vec::new();
        }

        let count = self.ticks.len().min(self.options.ticks_per_turn);
        let partitions: Vec<_> = self.ticks.drain(..count).collect();
        for partition in &partitions {
            self.queued_ticks.remove(partition);
        }
        partitions
    }

    /// Forgets the replicas that have become idle, and returns the busy ones in a reproducible order.
    pub(super) fn prune_and_list_busy(&mut self, now: Duration) -> Vec<TopicPartition> {
        self.written_at
            .retain(|_, at| now < *at + self.options.idle_after);
        let mut busy: Vec<_> = self.written_at.keys().copied().collect();
        busy.sort_unstable();
        busy
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{PartitionId, TopicId};

    use super::*;
    use crate::host::options::HostOptions;

    const MAX_DELAY: Duration = Duration::from_millis(250);
    const TICKS_PER_TURN: usize = 3;

    fn deferred_events() -> DeferredEvents {
        DeferredEvents::new(DeferralOptions {
            max_delay: MAX_DELAY,
            ticks_per_turn: TICKS_PER_TURN,
            ..HostOptions::default().deferral
        })
    }

    fn partition(index: usize) -> TopicPartition {
        TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::new(index as u32))
    }

    #[test]
    fn only_idle_replicas_wait_for_their_ticks_during_a_failover() {
        let end = MAX_DELAY;
        let mut deferred = deferred_events();
        deferred.on_records(partition(0), Duration::ZERO);
        deferred.delay_after_close(Some(100_000), Duration::ZERO);

        assert!(!deferred.defer_tick(partition(0), Duration::ZERO));
        assert!(deferred.defer_tick(partition(1), Duration::ZERO));
        assert_eq!(deferred.take_ticks(end / 2), []);
        assert_eq!(deferred.next_at(), Some(end));
        assert_eq!(deferred.take_ticks(end), [partition(1)]);
        assert_eq!(deferred.next_at(), None);
    }

    #[test]
    fn further_views_and_failed_connections_do_not_delay_ticks_any_longer() {
        let mut deferred = deferred_events();
        deferred.on_records(partition(0), Duration::ZERO);
        deferred.defer_tick(partition(1), Duration::ZERO);
        deferred.delay_after_views(100_000, Duration::ZERO);

        deferred.delay_after_views(100_000, MAX_DELAY / 2);
        assert_eq!(deferred.take_ticks(MAX_DELAY / 2), []);
        deferred.delay_after_close(None, MAX_DELAY);
        assert_eq!(deferred.take_ticks(MAX_DELAY), [partition(1)]);
    }

    #[test]
    fn a_stream_that_breaks_again_does_not_delay_ticks_any_longer() {
        let mut deferred = deferred_events();
        deferred.defer_tick(partition(1), Duration::ZERO);
        deferred.delay_after_close(Some(100_000), Duration::ZERO);

        deferred.delay_after_close(Some(100_000), MAX_DELAY / 2);
        assert_eq!(deferred.take_ticks(MAX_DELAY), [partition(1)]);
    }

    #[test]
    fn a_replica_that_is_due_again_waits_behind_the_others_and_is_queued_once() {
        let mut deferred = deferred_events();
        for index in 0..=TICKS_PER_TURN {
            deferred.defer_tick(partition(index), Duration::ZERO);
        }
        assert_eq!(deferred.take_ticks(Duration::ZERO).len(), TICKS_PER_TURN);

        let first = partition(0);
        let last = partition(TICKS_PER_TURN);
        deferred.defer_tick(first, Duration::ZERO);
        deferred.defer_tick(last, Duration::ZERO);
        assert_eq!(deferred.take_ticks(Duration::ZERO), [last, first]);
    }
}
