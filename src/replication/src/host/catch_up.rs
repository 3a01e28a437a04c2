//! Delivers stream changes and new *views* (updates of a partition's metadata) to the replicas. *Busy* replicas, which
//! have recently received records, get them immediately. Idle replicas get them a few per turn of the replica loop. For
//! stream changes, this takes a *sweep* over all replicas. The deferred ticks of idle replicas are delivered here too.

use std::ops::Bound::{Excluded, Unbounded};

use quorate_log::Dir;
use quorate_types::TopicPartition;

use crate::events::{Event, Peer};
use crate::host::ReplicaHost;
use crate::host::deferred_events::StreamChange;
use crate::host::shell::Shell;

impl<D: Dir, P> ReplicaHost<D, P> {
    /// Notifies all replicas that a stream has opened or closed.
    pub(super) fn on_stream_change(&mut self, shell: &mut impl Shell<D, P>, change: StreamChange) {
        let now = shell.now();
        let deferred = &mut self.deferred;
        let busy = deferred.prune_and_list_busy(now);
        let closed = match change {
            StreamChange::FollowerClosed(stream) => Some(Peer::Follower(stream)),
            StreamChange::LeaderClosed(link) => Some(Peer::Leader(link)),
            StreamChange::LeaderOpened(_) => None,
        };
        match closed {
            None => deferred.sweep_due_at = now,
            Some(peer) if deferred.changes.is_empty() && !busy.is_empty() => {
                let was_used = !self.beats.subscribed(peer).is_empty();
                deferred.delay_after_close(was_used.then_some(self.slots.len()), now);
            }
            Some(_) => {}
        }
        deferred.changes.push_back(change);

        for absence in self.absent.values_mut() {
            absence.events.push(change.event());
        }
        for partition in busy {
            self.catch_up(shell, partition);
        }
    }

    /// Notifies these replicas that their partition's metadata has changed.
    pub(super) fn on_new_views(
        &mut self,
        shell: &mut impl Shell<D, P>,
        partitions: Vec<TopicPartition>,
    ) {
        self.deferred
            .delay_after_views(partitions.len(), shell.now());

        let is_urgent = |id: &TopicPartition| {
            self.deferred.written_at.contains_key(id) || self.absent.contains_key(id)
        };
        let urgent: Vec<_> = partitions.iter().copied().filter(is_urgent).collect();
        self.deferred.views.extend(partitions);
        for partition in urgent {
            self.catch_up(shell, partition);
        }
    }

    /// Delivers all deferred events to a replica. Returns whether they included a new view.
    pub(super) fn catch_up(
        &mut self,
        shell: &mut impl Shell<D, P>,
        partition: TopicPartition,
    ) -> bool {
        let deferred = &mut self.deferred;
        let mut events = Vec::new();
        if !deferred.changes.is_empty()
            && let Some(slot) = self.slots.get_mut(&partition)
        {
            let known_changes = std::mem::replace(&mut slot.known_changes, deferred.change_count());
            assert!(
                known_changes >= deferred.dropped_changes,
                "a stream change was dropped before {partition} received it"
            );

            let changes = deferred
                .changes
                .iter()
                .skip((known_changes - deferred.dropped_changes) as usize)
                .filter(|change| change.concerns(slot.replica.leader_link()));
            events.extend(changes.map(|change| change.event()));
        }

        let has_view = deferred.views.remove(&partition);
        if has_view {
            events.extend(self.hosting.view_of(&partition).map(Event::View));
        }

        for event in events {
            self.step(shell, partition, event);
        }
        has_view
    }

    /// Delivers the deferred events of the next few idle replicas.
    pub(super) fn pass_deferred_events(&mut self, shell: &mut impl Shell<D, P>) {
        let now = shell.now();
        let deferred = &mut self.deferred;
        let limit = self.options.deferral.replicas_per_turn;
        let mut partitions = Vec::new();
        if !deferred.views.is_empty() && deferred.views_due_at <= now {
            partitions.extend(deferred.views.iter().take(limit));
        } else if !deferred.changes.is_empty() && deferred.sweep_due_at <= now {
            let (after, count_at_start) = match deferred.sweep.take() {
                Some((last, count)) => (Excluded(last), count),
                None => (Unbounded, deferred.change_count()),
            };
            partitions.extend(self.slots.partitions_from(after).take(limit));
            deferred.sweep = partitions.last().map(|last| (*last, count_at_start));
            if partitions.is_empty() {
                // The sweep is complete, so every replica has received the changes from before its start.
                let delivered = (count_at_start - deferred.dropped_changes) as usize;
                for change in deferred.changes.drain(..delivered) {
                    // Only the beats show that the follower of an idle partition was caught up until its stream closed
                    // (R5). If they were forgotten earlier, the leader would remove it from the ISR at once.
                    if let StreamChange::FollowerClosed(stream) = change {
                        self.beats.on_closed(Peer::Follower(stream));
                    }
                }
                deferred.dropped_changes = count_at_start;
            }
        }

        for partition in partitions {
            self.catch_up(shell, partition);
        }
        for partition in self.deferred.take_ticks(now) {
            self.step(shell, partition, Event::Tick);
        }
    }
}
