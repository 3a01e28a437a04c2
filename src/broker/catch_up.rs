//! Passes changes of streams and registrations to busy replicas at once, and to idle ones a few in each turn.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use quorate_replication::Event;
use quorate_types::TopicPartition;

use crate::late_events::StreamChange;
use crate::replica_loop::ReplicaLoop;

/// Idle replicas that learn their events in one turn of the replica loop.
const IDLE_PER_TURN: usize = 64;
/// Idle replicas learn of a broken stream after this time. Until then a failover needs the processor.
const AFTER_CLOSE: Duration = Duration::from_millis(100);
/// If more than [`MANY_VIEWS`] of them get a new registration, they wait this long: their subscriptions would delay those of
/// the busy replicas.
const AFTER_MANY_VIEWS: Duration = Duration::from_millis(40);
const MANY_VIEWS: usize = 256;

impl ReplicaLoop {
    /// Tells all replicas what has happened to a stream.
    pub(crate) fn on_stream_change(&mut self, change: StreamChange) {
        let (now, late) = (self.clock.now(), &mut self.late);
        let busy = late.busy(now);
        if matches!(change, StreamChange::LeaderOpened(_)) {
            late.sweeps_from = now;
        } else if late.changes.is_empty() && !busy.is_empty() {
            late.sweeps_from = now + AFTER_CLOSE;
        }
        late.changes.push_back(change);
        for absence in self.absent.values_mut() {
            absence.events.push(change.event());
        }
        for partition in busy {
            self.catch_up(partition);
        }
    }

    /// Tells these replicas that their registration has changed.
    pub(crate) fn on_new_views(&mut self, partitions: Vec<TopicPartition>) {
        let now = self.clock.now();
        let is_many = partitions.len() > MANY_VIEWS;
        if is_many && self.late.views.is_empty() && !self.late.busy(now).is_empty() {
            self.late.views_from = now + AFTER_MANY_VIEWS;
        }
        let is_urgent = |id: &TopicPartition| {
            self.late.written_at.contains_key(id) || self.absent.contains_key(id)
        };
        let urgent: Vec<_> = partitions.iter().copied().filter(is_urgent).collect();
        self.late.views.extend(partitions);
        for partition in urgent {
            self.catch_up(partition);
        }
    }

    /// Passes a replica everything that it has not learned yet. Returns whether that included its newest registration.
    pub(crate) fn catch_up(&mut self, partition: TopicPartition) -> bool {
        let late = &mut self.late;
        let mut events = Vec::new();
        if !late.changes.is_empty()
            && let Some(slot) = self.slots.get_mut(&partition)
        {
            let known = std::mem::replace(&mut slot.known_changes, late.change_count());
            let unknown = late
                .changes
                .iter()
                .skip(known.saturating_sub(late.forgotten) as usize);
            let concerning = unknown.filter(|change| change.concerns(slot.replica.leader()));
            events.extend(concerning.map(|change| change.event()));
        }
        let has_view = late.views.remove(&partition);
        if has_view {
            events.extend(self.hosting.view_of(&partition).map(Event::View));
        }
        for event in events {
            self.step(partition, event);
        }
        has_view
    }

    /// Lets some of the idle replicas catch up.
    pub(crate) fn pass_late_events(&mut self) {
        let now = self.clock.now();
        let late = &mut self.late;
        let mut due = Vec::new();
        if !late.views.is_empty() && late.views_from <= now {
            due.extend(late.views.iter().take(IDLE_PER_TURN));
        } else if !late.changes.is_empty() && late.sweeps_from <= now {
            let (after, began_at) = match late.sweep.take() {
                Some((last, count)) => (Excluded(last), count),
                None => (Unbounded, late.change_count()),
            };
            let next = self.slots.range((after, Unbounded)).take(IDLE_PER_TURN);
            due.extend(next.map(|(id, _)| *id));
            late.sweep = due.last().map(|last| (*last, began_at));
            if due.is_empty() {
                late.changes.drain(..(began_at - late.forgotten) as usize);
                late.forgotten = began_at;
            }
        }
        for partition in due {
            self.catch_up(partition);
        }
    }
}
