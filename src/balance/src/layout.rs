//! The planner's model of the cluster: where the replicas will be once all moves have finished, and the resulting load on
//! each broker. A run of the planner builds a [`Layout`] from the image and changes it one partition at a time.
//!
//! Brokers and partitions are identified by their indexes in [`Layout::brokers`] and [`Layout::partitions`]. A partition's
//! *target* is the list of brokers that it will have once its move has finished. A *position* is an index into the target,
//! where position 0 is the preferred leader. A *copy* is a new replica that a move has added and that is still catching up.

use std::collections::BTreeMap;

use quorate_metadata::{Broker, DiskState, MetadataImage, MoveReason, Registration, ReplicaChange};
use quorate_types::{Bug, NodeId, TopicPartition, is_injected};

use crate::finding::Finding;
use crate::loads::{DiskUse, Loads};

/// A load in its four dimensions: replicas, stored bytes, bytes written per second, and bytes read per second from leaders.
pub(crate) type Amounts = [f64; 4];
pub(crate) const BYTES: usize = 1;
pub(crate) const READS: usize = 3;

/// Deviations are relative to the mean, or to these values if the mean is lower, so that a nearly idle cluster does not move
/// replicas because of a few bytes.
const MIN_MEANS: Amounts = [10.0, 1e9, 1e6, 1e6];

/// The fraction up to which balancing may fill a disk. Replicas are moved off a disk that is fuller (OPS-15).
const MAX_DISK_USE: f64 = 0.85;

/// A broker's share of the load once all moves have finished.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BrokerShare {
    /// The broker.
    pub node: NodeId,
    /// Its replicas, stored bytes, bytes written per second, and bytes read per second.
    pub amounts: [f64; 4],
    /// The deviation of each amount from the mean, where 0.2 is 20% above. `None` if the broker accepts no replicas.
    pub deviations: Option<[f64; 4]>,
}

/// A broker with the load that it will have once all moves have finished.
pub(crate) struct PlannedBroker<'a> {
    pub(crate) broker: &'a Broker,
    amounts: Amounts,
    /// Its disk, on which the bytes that moves have yet to copy already count as used.
    disk: Option<DiskUse>,
    /// The total size of the logs that will leave the broker.
    leaving_bytes: f64,
    /// The number of unfinished copies to the broker, not counting those that have no leader to copy from.
    pub(crate) incoming: usize,
    /// The number of incoming copies that belong to manual moves.
    pub(crate) manual_incoming: usize,
    /// The indexes of the partitions that were assigned to the broker at the start of this run.
    pub(crate) partitions: Vec<usize>,
}

impl PlannedBroker<'_> {
    /// Whether the broker may receive new replicas.
    pub(crate) fn is_eligible(&self) -> bool {
        self.broker.takes_replicas() && self.broker.disk == DiskState::HasSpace
    }

    /// The bytes that are still available for copies, or `None` if the broker has not reported its disk.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        self.disk.map(DiskUse::available)
    }

    /// Whether a copy of this size fits on the disk. It is assumed to fit if the broker has not reported its disk.
    pub(crate) fn has_space_for(&self, bytes: f64) -> bool {
        self.available_bytes()
            .is_none_or(|available| available as f64 >= bytes)
    }

    /// Whether the disk would be fuller than [`MAX_DISK_USE`] after adding `extra_bytes`.
    pub(crate) fn is_too_full(&self, extra_bytes: f64) -> bool {
        self.disk_use(extra_bytes)
            .is_some_and(|fraction| fraction > MAX_DISK_USE)
    }

    /// The fraction of the disk that would be used after adding `extra_bytes`, or `None` if that is unknown.
    pub(crate) fn disk_use(&self, extra_bytes: f64) -> Option<f64> {
        let disk = self.disk?;
        let used = disk.size.saturating_sub(disk.free) as f64 - self.leaving_bytes;
        Some((used + extra_bytes) / disk.size.max(1) as f64)
    }

    fn reserve_bytes(&mut self, bytes: u64) {
        if let Some(disk) = &mut self.disk {
            disk.free = disk.free.saturating_sub(bytes);
        }
    }
}

/// A partition with the replicas that it will have once all moves have finished.
pub(crate) struct PlannedPartition<'a> {
    pub(crate) id: TopicPartition,
    pub(crate) registration: &'a Registration,
    /// The indexes of its brokers, with the preferred leader first.
    pub(crate) target: Vec<usize>,
    /// The load that the partition puts on its preferred leader. The other replicas get the same load without the reads.
    pub(crate) amounts: Amounts,
    /// Whether this run has already planned a change for the partition.
    pub(crate) is_changed: bool,
}

impl PlannedPartition<'_> {
    /// The load that the partition puts on the broker at `position` in its target.
    pub(crate) fn amounts_at(&self, position: usize) -> Amounts {
        let mut amounts = self.amounts;
        if position > 0 {
            amounts[READS] = 0.0;
        }
        amounts
    }
}

/// The planned assignment of all replicas.
pub(crate) struct Layout<'a> {
    pub(crate) brokers: Vec<PlannedBroker<'a>>,
    pub(crate) broker_indexes: BTreeMap<NodeId, usize>,
    pub(crate) partitions: Vec<PlannedPartition<'a>>,
    /// The changes that this run has planned so far.
    pub(crate) changes: Vec<ReplicaChange>,
    /// The mean load of the brokers that accept replicas.
    means: Amounts,
}

impl<'a> Layout<'a> {
    pub(crate) fn new(image: &'a MetadataImage, loads: &Loads) -> Self {
        let brokers = image.brokers().values().map(|broker| PlannedBroker {
            broker,
            amounts: [0.0; 4],
            disk: loads.of(broker.node).and_then(|load| load.disk),
            leaving_bytes: 0.0,
            incoming: 0,
            manual_incoming: 0,
            partitions: Vec::new(),
        });
        let mut layout = Self {
            brokers: brokers.collect(),
            broker_indexes: image.brokers().keys().copied().zip(0..).collect(),
            partitions: Vec::with_capacity(image.partitions().len()),
            changes: Vec::new(),
            means: [0.0; 4],
        };

        for (id, registration) in image.partitions() {
            let nodes: Vec<_> = if is_injected(Bug::ForgetMoves) {
                registration.nodes_before().collect()
            } else {
                registration.target().collect()
            };
            layout.add_partition(*id, registration, &nodes, loads);
        }

        for planned in &mut layout.brokers {
            let node = planned.broker.node;
            let logs = loads.of(node).into_iter().flat_map(|load| &load.replicas);
            let stays = |id| {
                image
                    .partition(id)
                    .is_some_and(|registration| registration.target().any(|member| member == node))
            };
            let leaving = logs.filter(|(id, _)| !stays(id));
            planned.leaving_bytes = leaving.map(|(_, replica)| replica.bytes as f64).sum();
        }

        let brokers = || {
            layout
                .brokers
                .iter()
                .filter(|planned| planned.broker.takes_replicas())
        };
        let count = brokers().count().max(1) as f64;
        let mean = |dimension: usize| {
            brokers()
                .map(|planned| planned.amounts[dimension])
                .sum::<f64>()
                / count
        };
        layout.means = std::array::from_fn(mean);
        layout
    }

    fn add_partition(
        &mut self,
        id: TopicPartition,
        registration: &'a Registration,
        nodes: &[NodeId],
        loads: &Loads,
    ) {
        let bytes = loads.size(&id, registration);
        let [write_rate, read_rate] = loads.traffic(&id);
        let partition_index = self.partitions.len();
        self.partitions.push(PlannedPartition {
            id,
            registration,
            target: self.indexes_of(nodes.iter().copied()),
            amounts: [1.0, bytes as f64, write_rate, read_rate],
            is_changed: false,
        });
        self.add_load(partition_index, 1.0);

        for member in &self.partitions[partition_index].target {
            let planned = &mut self.brokers[*member];
            let node = planned.broker.node;
            planned.partitions.push(partition_index);
            if registration.is_added_copy(node) && registration.leader.is_some() {
                planned.incoming += 1;
                planned.manual_incoming += usize::from(registration.has_asked_move());
            }
            let existing_bytes = loads
                .of_replica(node, &id)
                .map_or(0, |replica| replica.bytes);
            planned.reserve_bytes(bytes.saturating_sub(existing_bytes));
        }
    }

    pub(crate) fn indexes_of(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<usize> {
        nodes
            .filter_map(|node| self.broker_indexes.get(&node).copied())
            .collect()
    }

    /// Adds a partition's load to the brokers of its target, or subtracts it if `sign` is -1.
    fn add_load(&mut self, partition_index: usize, sign: f64) {
        let partition = &self.partitions[partition_index];
        for (position, member) in partition.target.iter().enumerate() {
            let sums = self.brokers[*member].amounts.iter_mut();
            for (sum, amount) in sums.zip(partition.amounts_at(position)) {
                *sum += sign * amount;
            }
        }
    }

    /// Plans a new target for a partition, and updates the loads and disks of the affected brokers.
    pub(crate) fn set_target(
        &mut self,
        partition_index: usize,
        target: Vec<usize>,
        reason: MoveReason,
    ) {
        self.add_load(partition_index, -1.0);

        let partition = &mut self.partitions[partition_index];
        let bytes = partition.amounts[BYTES];
        for member in partition
            .target
            .iter()
            .filter(|member| !target.contains(member))
        {
            self.brokers[*member].leaving_bytes += bytes;
        }
        for member in &target {
            let planned = &mut self.brokers[*member];
            if !partition.registration.has_replica(planned.broker.node) {
                planned.incoming += 1;
                planned.reserve_bytes(bytes as u64);
            }
        }

        let nodes = target
            .iter()
            .map(|member| self.brokers[*member].broker.node);
        let epoch = partition.registration.partition_epoch;
        self.changes.push(ReplicaChange {
            reason,
            partition_epoch: (reason != MoveReason::Requested).then_some(epoch),
            ..ReplicaChange::asked(partition.id, Some(nodes.collect()))
        });

        partition.target = target;
        partition.is_changed = true;
        self.add_load(partition_index, 1.0);
    }

    /// Plans to move the replica at `position` in a partition's target to the broker `to`.
    pub(crate) fn replace(
        &mut self,
        partition_index: usize,
        position: usize,
        to: usize,
        reason: MoveReason,
    ) {
        let mut target = self.partitions[partition_index].target.clone();
        target[position] = to;
        self.set_target(partition_index, target, reason);
    }

    /// Converts amounts to fractions of the mean load.
    pub(crate) fn relative_to_mean(&self, amounts: Amounts) -> Amounts {
        std::array::from_fn(|dimension| {
            amounts[dimension] / self.means[dimension].max(MIN_MEANS[dimension])
        })
    }

    /// The differences between a broker's load and the mean, as fractions of the mean.
    pub(crate) fn deviations(&self, broker: usize) -> Amounts {
        let amounts = self.brokers[broker].amounts;
        self.relative_to_mean(std::array::from_fn(|dimension| {
            amounts[dimension] - self.means[dimension]
        }))
    }

    /// Whether one of `others`, apart from `broker` itself, is in the same rack as `broker`.
    pub(crate) fn shares_rack(&self, broker: usize, others: &[usize]) -> bool {
        let rack = |index: usize| self.brokers[index].broker.rack.as_deref();
        let is_in_same_rack = |other: &usize| *other != broker && rack(*other) == rack(broker);
        rack(broker).is_some() && others.iter().any(is_in_same_rack)
    }

    /// Chooses a broker outside a partition's target for a new replica, given that its other replicas are on `others`.
    ///
    /// In order of importance, it prefers a broker that is in another rack, already has the log, would not get too full,
    /// and has the lowest load.
    pub(crate) fn best_broker(&self, partition_index: usize, others: &[usize]) -> Option<usize> {
        let partition = &self.partitions[partition_index];
        let bytes = partition.amounts[BYTES];
        let weights = self.relative_to_mean(partition.amounts);

        let candidates = self
            .brokers
            .iter()
            .enumerate()
            .filter_map(|(index, planned)| {
                let needs_copy = !partition.registration.has_replica(planned.broker.node);
                let fits = !needs_copy || planned.has_space_for(bytes);
                let is_member = others.contains(&index) || partition.target.contains(&index);
                if !planned.is_eligible() || !fits || is_member {
                    return None;
                }

                let rank = (
                    self.shares_rack(index, others),
                    needs_copy,
                    planned.is_too_full(bytes),
                );
                let load = dot(self.deviations(index), weights);
                Some((rank, load, index))
            });

        let best = candidates.min_by(|(rank_a, load_a, _), (rank_b, load_b, _)| {
            rank_a.cmp(rank_b).then(load_a.total_cmp(load_b))
        });
        best.map(|(.., index)| index)
    }

    /// Returns a finding for each disk that will still be too full after the planned moves.
    pub(crate) fn full_disks(&self) -> Vec<Finding> {
        let destinations: Vec<_> = self
            .brokers
            .iter()
            .enumerate()
            .filter(|(_, planned)| planned.is_eligible() && !planned.is_too_full(0.0))
            .collect();
        let has_destination = |partition_index: &usize| {
            let partition = &self.partitions[*partition_index];
            destinations.iter().any(|(index, planned)| {
                !partition.target.contains(index) && !planned.is_too_full(partition.amounts[BYTES])
            })
        };

        self.brokers
            .iter()
            .filter(|planned| planned.is_too_full(0.0))
            .map(|planned| Finding::DiskTooFull {
                node: planned.broker.node,
                percent: (planned.disk_use(0.0).unwrap_or(1.0) * 100.0).round() as u32,
                has_destination: planned.partitions.is_empty()
                    || planned.partitions.iter().any(has_destination),
            })
            .collect()
    }

    pub(crate) fn shares(&self) -> Vec<BrokerShare> {
        self.brokers
            .iter()
            .enumerate()
            .map(|(index, planned)| BrokerShare {
                node: planned.broker.node,
                amounts: planned.amounts,
                deviations: planned
                    .broker
                    .takes_replicas()
                    .then(|| self.deviations(index)),
            })
            .collect()
    }
}

/// The dot product. With a broker's deviations and a partition's relative load, it measures how loaded the broker is in the
/// dimensions that matter for that partition.
pub(crate) fn dot(left: Amounts, right: Amounts) -> f64 {
    left.iter().zip(right).map(|(a, b)| a * b).sum()
}

/// Returns `target` without the broker at `position`.
pub(crate) fn without(target: &[usize], position: usize) -> Vec<usize> {
    [&target[..position], &target[position + 1..]].concat()
}
