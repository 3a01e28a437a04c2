//! Where the replicas will be once all moves have ended, and what that means for each broker. Planning changes it step by step.

use std::collections::BTreeMap;

use quorate_metadata::{Broker, DiskState, MetadataImage, MoveReason, Registration, ReplicaChange};
use quorate_types::{Bug, NodeId, TopicPartition, is_injected};

use crate::finding::Finding;
use crate::loads::{DiskUse, Loads};

/// Replicas, bytes, bytes written a second, and bytes read a second from leaders.
pub(crate) type Amounts = [f64; 4];
pub(crate) const BYTES: usize = 1;
pub(crate) const READS: usize = 3;

/// Deviations are relative to the mean, or to these if the mean is lower. Nobody wants moves because of a few bytes.
const SMALLEST_MEANS: Amounts = [10.0, 1e9, 1e6, 1e6];

/// Balancing leaves a disk at most this full, and empties one that is fuller (OPS-15).
const MAX_DISK_USE: f64 = 0.85;

/// A broker's share of the load once all moves have ended.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BrokerShare {
    /// The broker.
    pub node: NodeId,
    /// Replicas, bytes, bytes written a second, and bytes read a second.
    pub amounts: [f64; 4],
    /// How far each is from the mean: 0.2 is 20 % above. `None` if the broker takes no replicas.
    pub deviations: Option<[f64; 4]>,
}

pub(crate) struct PlannedBroker<'a> {
    pub(crate) broker: &'a Broker,
    amounts: Amounts,
    /// What moves will still copy to it is not free.
    disk: Option<DiskUse>,
    /// Bytes of the logs that will leave it.
    leaving_bytes: f64,
    /// Copies to it that have not ended, without those that have no leader to copy from.
    pub(crate) incoming: usize,
    /// Those of them that a person has asked for.
    pub(crate) asked: usize,
    /// Its places in [`Layout::partitions`] before planning.
    pub(crate) partitions: Vec<usize>,
}

impl PlannedBroker<'_> {
    /// Whether it may get new replicas.
    pub(crate) fn is_open(&self) -> bool {
        self.broker.takes_replicas() && self.broker.disk == DiskState::HasSpace
    }

    /// The bytes that copies may still take. `None` if that is unknown.
    pub(crate) fn room(&self) -> Option<u64> {
        self.disk.map(DiskUse::room)
    }

    /// Whether its disk would be fuller than [`MAX_DISK_USE`] with this many more bytes.
    pub(crate) fn is_too_full(&self, more: f64) -> bool {
        self.disk_use(more).is_some_and(|part| part > MAX_DISK_USE)
    }

    /// The part of its disk that would be used with this many more bytes, from 0 to 1. `None` if that is unknown.
    pub(crate) fn disk_use(&self, more: f64) -> Option<f64> {
        let disk = self.disk?;
        let used = disk.size.saturating_sub(disk.free) as f64 - self.leaving_bytes;
        Some((used + more) / disk.size.max(1) as f64)
    }

    fn reserve_bytes(&mut self, bytes: u64) {
        if let Some(disk) = &mut self.disk {
            disk.free = disk.free.saturating_sub(bytes);
        }
    }
}

pub(crate) struct PlannedPartition<'a> {
    pub(crate) id: TopicPartition,
    pub(crate) registration: &'a Registration,
    /// Places in [`Layout::brokers`], the preferred leader first.
    pub(crate) target: Vec<usize>,
    /// What it adds to its preferred leader. The other replicas get no reads.
    pub(crate) amounts: Amounts,
    pub(crate) is_changed: bool,
}

impl PlannedPartition<'_> {
    /// What it adds to the broker at this place of its target.
    pub(crate) fn amounts_at(&self, place: usize) -> Amounts {
        let mut amounts = self.amounts;
        if place > 0 {
            amounts[READS] = 0.0;
        }
        amounts
    }
}

pub(crate) struct Layout<'a> {
    pub(crate) brokers: Vec<PlannedBroker<'a>>,
    pub(crate) places: BTreeMap<NodeId, usize>,
    pub(crate) partitions: Vec<PlannedPartition<'a>>,
    pub(crate) changes: Vec<ReplicaChange>,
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
            asked: 0,
            partitions: Vec::new(),
        });
        let mut layout = Self {
            brokers: brokers.collect(),
            places: image.brokers().keys().copied().zip(0..).collect(),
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
                    .is_some_and(|it| it.target().any(|n| n == node))
            };
            let leaving = logs.filter(|(id, _)| !stays(id));
            planned.leaving_bytes = leaving.map(|(_, replica)| replica.bytes as f64).sum();
        }
        let open = || {
            layout
                .brokers
                .iter()
                .filter(|it| it.broker.takes_replicas())
        };
        let count = open().count().max(1) as f64;
        let mean = |at: usize| open().map(|it| it.amounts[at]).sum::<f64>() / count;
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
        let (bytes, [written, read]) = (loads.size(&id, registration), loads.traffic(&id));
        let number = self.partitions.len();
        self.partitions.push(PlannedPartition {
            id,
            registration,
            target: self.places_of(nodes.iter().copied()),
            amounts: [1.0, bytes as f64, written, read],
            is_changed: false,
        });
        self.count(number, 1.0);
        for at in &self.partitions[number].target {
            let planned = &mut self.brokers[*at];
            let node = planned.broker.node;
            planned.partitions.push(number);
            if registration.is_added_copy(node) && registration.leader.is_some() {
                planned.incoming += 1;
                planned.asked += usize::from(registration.has_asked_move());
            }
            let there = loads.of_replica(node, &id).map_or(0, |it| it.bytes);
            planned.reserve_bytes(bytes.saturating_sub(there));
        }
    }

    pub(crate) fn places_of(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<usize> {
        let places = nodes.filter_map(|node| self.places.get(&node));
        places.copied().collect()
    }

    /// Adds a partition's amounts to the brokers of its target, or takes them away with a `sign` of -1.
    fn count(&mut self, number: usize, sign: f64) {
        let partition = &self.partitions[number];
        for (place, at) in partition.target.iter().enumerate() {
            let sums = self.brokers[*at].amounts.iter_mut();
            sums.zip(partition.amounts_at(place))
                .for_each(|(sum, amount)| *sum += sign * amount);
        }
    }

    /// Plans a new target for a partition.
    pub(crate) fn set_target(&mut self, number: usize, target: Vec<usize>, reason: MoveReason) {
        self.count(number, -1.0);
        let partition = &mut self.partitions[number];
        let bytes = partition.amounts[BYTES];
        for at in partition.target.iter().filter(|at| !target.contains(at)) {
            self.brokers[*at].leaving_bytes += bytes;
        }
        for at in &target {
            let planned = &mut self.brokers[*at];
            if !partition.registration.has_replica(planned.broker.node) {
                planned.incoming += 1;
                planned.reserve_bytes(bytes as u64);
            }
        }
        let nodes = target.iter().map(|at| self.brokers[*at].broker.node);
        let epoch = partition.registration.partition_epoch;
        self.changes.push(ReplicaChange {
            reason,
            partition_epoch: (reason != MoveReason::Asked).then_some(epoch),
            ..ReplicaChange::asked(partition.id, Some(nodes.collect()))
        });
        (partition.target, partition.is_changed) = (target, true);
        self.count(number, 1.0);
    }

    /// Plans that another broker takes one place of a partition's target.
    pub(crate) fn replace(&mut self, number: usize, place: usize, by: usize, reason: MoveReason) {
        let mut target = self.partitions[number].target.clone();
        target[place] = by;
        self.set_target(number, target, reason);
    }

    /// These amounts as parts of the means.
    pub(crate) fn relative(&self, amounts: Amounts) -> Amounts {
        std::array::from_fn(|at| amounts[at] / self.means[at].max(SMALLEST_MEANS[at]))
    }

    pub(crate) fn deviations(&self, broker: usize) -> Amounts {
        let amounts = self.brokers[broker].amounts;
        self.relative(std::array::from_fn(|at| amounts[at] - self.means[at]))
    }

    /// Whether one of `others` is in the same rack as this broker.
    pub(crate) fn shares_rack(&self, broker: usize, others: &[usize]) -> bool {
        let rack = |at: usize| self.brokers[at].broker.rack.as_deref();
        let is_near = |other: &usize| *other != broker && rack(*other) == rack(broker);
        rack(broker).is_some() && others.iter().any(is_near)
    }

    /// The best broker outside a partition's target for a replica beside `others`. It prefers another rack, a log that is there
    /// already, a disk that does not get too full, and the lowest load, in this order.
    pub(crate) fn best_broker(&self, number: usize, others: &[usize]) -> Option<usize> {
        let partition = &self.partitions[number];
        let (bytes, weights) = (partition.amounts[BYTES], self.relative(partition.amounts));
        let ranked = self.brokers.iter().enumerate().filter_map(|(at, planned)| {
            let is_new = !partition.registration.has_replica(planned.broker.node);
            let fits = !is_new || planned.room().is_none_or(|room| room as f64 >= bytes);
            let is_member = others.contains(&at) || partition.target.contains(&at);
            (planned.is_open() && fits && !is_member).then(|| {
                let shares_rack = self.shares_rack(at, others);
                let rank = (shares_rack, is_new, planned.is_too_full(bytes));
                (rank, dot(self.deviations(at), weights), at)
            })
        });
        let best = ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        best.map(|(.., at)| at)
    }

    /// A finding for each disk that the planned moves leave too full.
    pub(crate) fn full_disks(&self) -> Vec<Finding> {
        let with_room = self.brokers.iter().enumerate();
        let with_room: Vec<_> = with_room
            .filter(|(_, planned)| planned.is_open() && !planned.is_too_full(0.0))
            .collect();
        let has_destination = |number: &usize| {
            let partition = &self.partitions[*number];
            with_room.iter().any(|(at, planned)| {
                !partition.target.contains(at) && !planned.is_too_full(partition.amounts[BYTES])
            })
        };

        let full = self.brokers.iter().filter(|it| it.is_too_full(0.0));
        full.map(|planned| Finding::DiskTooFull {
            node: planned.broker.node,
            percent: (planned.disk_use(0.0).unwrap_or(1.0) * 100.0).round() as u32,
            has_destination: planned.partitions.is_empty()
                || planned.partitions.iter().any(has_destination),
        })
        .collect()
    }

    pub(crate) fn shares(&self) -> Vec<BrokerShare> {
        let each = self.brokers.iter().enumerate();
        each.map(|(at, planned)| BrokerShare {
            node: planned.broker.node,
            amounts: planned.amounts,
            deviations: planned.broker.takes_replicas().then(|| self.deviations(at)),
        })
        .collect()
    }
}

pub(crate) fn dot(one: Amounts, other: Amounts) -> f64 {
    one.iter().zip(other).map(|(a, b)| a * b).sum()
}

/// A target without one of its places.
pub(crate) fn without(target: &[usize], place: usize) -> Vec<usize> {
    [&target[..place], &target[place + 1..]].concat()
}
