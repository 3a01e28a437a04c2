//! Plans repairs: moves replicas off brokers that are dead, draining or leaving (OPS-12, OPS-13), and redirects or cancels
//! moves that cannot finish.
//!
//! A broker is *gone* if it is fenced and not about to come back, and *dead* if it has been gone for `replace-after`. A
//! partition's *target* is the list of brokers that it will have once its move has finished.

use std::collections::BTreeSet;

use quorate_metadata::{DiskState, MoveReason, ReplicaChange};
use quorate_types::NodeId;

use crate::layout::{Layout, without};

/// The maximum number of concurrent repairs to one broker. Further ones are planned later, with newer load reports.
const MAX_INCOMING: usize = 64;

impl Layout<'_> {
    /// Plans repairs, starting with the partitions that have the fewest in-sync replicas. `dead` contains the brokers that
    /// have been gone for `replace-after`.
    pub(crate) fn repair(&mut self, dead: &BTreeSet<NodeId>) {
        let may_need_repair = |index: &usize| {
            let partition = &self.partitions[*index];
            let mut positions = 0..partition.target.len();
            partition.registration.moving.is_some()
                || positions.any(|position| self.reason_to_leave(*index, position, dead).is_some())
        };
        let mut candidates: Vec<usize> =
            (0..self.partitions.len()).filter(may_need_repair).collect();
        candidates.sort_by_key(|index| self.partitions[*index].registration.isr.len());

        let mut repairable_count = 0;
        for partition_index in candidates {
            if self.is_repair_obsolete(partition_index) {
                self.cancel(partition_index);
            } else if self.partitions[partition_index]
                .registration
                .leader
                .is_some()
            {
                repairable_count += usize::from(self.repair_partition(partition_index, dead));
            }
            if repairable_count.max(self.changes.len()) == ReplicaChange::MAX_IN_COMMAND {
                return;
            }
        }
    }

    /// Returns the reason why the broker at `position` in a partition's target must be replaced, if any. In a manual move,
    /// a broker is replaced only if it is dead, or if it is gone and an operator has marked it to be drained or removed.
    fn reason_to_leave(
        &self,
        partition_index: usize,
        position: usize,
        dead: &BTreeSet<NodeId>,
    ) -> Option<MoveReason> {
        let partition = &self.partitions[partition_index];
        let broker = self.brokers[partition.target[position]].broker;
        let node = broker.node;
        let is_manual = partition.registration.has_asked_move();

        if !broker.mark.stays() && (!is_manual || broker.is_gone()) {
            Some(MoveReason::Drain(node))
        } else if dead.contains(&node) {
            Some(MoveReason::Replace(node))
        } else {
            let is_stuck =
                broker.disk != DiskState::HasSpace && partition.registration.is_added_copy(node);
            (is_stuck && !is_manual).then_some(MoveReason::Disk(node))
        }
    }

    /// Whether a partition has a repair that is no longer needed, because the brokers that it replaces are back, in sync
    /// and not draining.
    fn is_repair_obsolete(&self, partition_index: usize) -> bool {
        let registration = self.partitions[partition_index].registration;
        let Some(moving) = &registration.moving else {
            return false;
        };
        let (MoveReason::Drain(node) | MoveReason::Replace(node)) = moving.reason else {
            return false;
        };

        let is_healthy = |node: &NodeId| {
            let broker = self
                .broker_indexes
                .get(node)
                .map(|index| self.brokers[*index].broker);
            broker.is_some_and(|broker| broker.takes_replicas()) && registration.isr.contains(node)
        };
        let mut replaced_nodes = registration
            .removing
            .iter()
            .filter(|node| moving.original.contains(node));
        moving.original.contains(&node)
            && is_healthy(&node)
            && !registration.adding.is_empty()
            && replaced_nodes.all(is_healthy)
    }

    fn cancel(&mut self, partition_index: usize) {
        let original =
            self.indexes_of(self.partitions[partition_index].registration.nodes_before());
        self.set_target(partition_index, original, MoveReason::Canceled);
    }

    /// Replaces each broker that must leave a partition, if there is a replacement for it. Returns whether any replacement
    /// exists, even one that has too many incoming replicas to accept another one yet.
    fn repair_partition(&mut self, partition_index: usize, dead: &BTreeSet<NodeId>) -> bool {
        let registration = self.partitions[partition_index].registration;
        let mut target = self.partitions[partition_index].target.clone();
        let mut first_reason = None;
        let mut has_replacement = false;
        let mut is_move_stuck = false;

        for position in 0..target.len() {
            let Some(reason) = self.reason_to_leave(partition_index, position, dead) else {
                continue;
            };
            let Some(to) = self.best_broker(partition_index, &without(&target, position)) else {
                let node = self.brokers[target[position]].broker.node;
                is_move_stuck |= registration.adding.contains(&node);
                continue;
            };

            has_replacement = true;
            let replacement = &self.brokers[to];
            if replacement.incoming < MAX_INCOMING + replacement.manual_incoming {
                target[position] = to;
                first_reason = first_reason.or(Some(reason));
            }
        }

        if let Some(reason) = first_reason {
            self.set_target(partition_index, target, reason);
        } else if is_move_stuck && !registration.has_asked_move() {
            self.cancel(partition_index);
        }
        has_replacement
    }
}
