//! Moves replicas off brokers that are dead, drain or leave (OPS-12, OPS-13), and mends the moves that cannot end.

use std::collections::BTreeSet;

use quorate_metadata::{DiskState, MoveReason, ReplicaChange};
use quorate_types::NodeId;

use crate::layout::{Layout, without};

/// Repairs into one broker that are under way at a time. The others are planned when these end, with newer loads.
const MAX_INCOMING: usize = 64;

impl Layout<'_> {
    /// Plans repairs, first for the partitions with the fewest in-sync replicas. `dead` have been gone for `replace-after`.
    pub(crate) fn repair(&mut self, dead: &BTreeSet<NodeId>) {
        let needs_look = |number: &usize| {
            let partition = &self.partitions[*number];
            let mut places = 0..partition.target.len();
            partition.registration.moving.is_some()
                || places.any(|place| self.must_leave(*number, place, dead).is_some())
        };
        let mut numbers: Vec<usize> = (0..self.partitions.len()).filter(needs_look).collect();
        numbers.sort_by_key(|number| self.partitions[*number].registration.isr.len());
        let mut searches = 0;
        for number in numbers {
            if self.is_needless(number) {
                self.cancel(number);
            } else if self.partitions[number].registration.leader.is_some() {
                searches += usize::from(self.repair_partition(number, dead));
            }
            if searches.max(self.changes.len()) == ReplicaChange::MAX_IN_COMMAND {
                return;
            }
        }
    }

    /// Why the broker at a place of a partition's target has to be replaced. Only a dead one is replaced in a person's move.
    fn must_leave(
        &self,
        number: usize,
        place: usize,
        dead: &BTreeSet<NodeId>,
    ) -> Option<MoveReason> {
        let partition = &self.partitions[number];
        let broker = self.brokers[partition.target[place]].broker;
        let (node, is_asked) = (broker.node, partition.registration.has_asked_move());
        if !broker.mark.stays() && (!is_asked || broker.is_gone()) {
            Some(MoveReason::Drain(node))
        } else if dead.contains(&node) {
            Some(MoveReason::Replace(node))
        } else {
            let is_stuck =
                broker.disk != DiskState::HasSpace && partition.registration.is_added_copy(node);
            (is_stuck && !is_asked).then_some(MoveReason::Disk(node))
        }
    }

    /// Whether the broker that a repair replaces is back and in sync, or no longer drains.
    fn is_needless(&self, number: usize) -> bool {
        let registration = self.partitions[number].registration;
        let Some(moving) = &registration.moving else {
            return false;
        };
        let is_well = |node: &NodeId| {
            let known = self.places.get(node).map(|at| self.brokers[*at].broker);
            known.is_some_and(|broker| broker.takes_replicas()) && registration.isr.contains(node)
        };
        let mut replaced = registration
            .removing
            .iter()
            .filter(|it| moving.before.contains(it));
        matches!(moving.reason, MoveReason::Drain(node) | MoveReason::Replace(node)
            if moving.before.contains(&node) && is_well(&node))
            && !registration.adding.is_empty()
            && replaced.all(is_well)
    }

    fn cancel(&mut self, number: usize) {
        let before = self.places_of(self.partitions[number].registration.nodes_before());
        self.set_target(number, before, MoveReason::Cancelled);
    }

    /// Replaces the brokers that must leave a partition, as far as others can take their places. Returns whether any can.
    fn repair_partition(&mut self, number: usize, dead: &BTreeSet<NodeId>) -> bool {
        let registration = self.partitions[number].registration;
        let mut target = self.partitions[number].target.clone();
        let (mut reason, mut has_found, mut is_hopeless) = (None, false, false);
        let leaves = |place| self.must_leave(number, place, dead);
        for place in 0..target.len() {
            let Some(why) = leaves(place) else { continue };
            let node = self.brokers[target[place]].broker.node;
            let found = self.best_broker(number, &without(&target, place));
            has_found |= found.is_some();
            is_hopeless |= found.is_none() && registration.adding.contains(&node);
            if let Some(by) = found
                .filter(|at| self.brokers[*at].incoming < MAX_INCOMING + self.brokers[*at].asked)
            {
                target[place] = by;
                reason = reason.or(Some(why));
            }
        }
        if let Some(why) = reason {
            self.set_target(number, target, why);
        } else if is_hopeless && !registration.has_asked_move() {
            self.cancel(number);
        }
        has_found
    }
}
