//! Determines what keeps replicas on brokers that are dead or draining. This needs none of the planner's state, so any node
//! can explain it to a user.
//!
//! A broker is *gone* if it is fenced and not about to come back, and *dead* if it has been gone for `replace-after`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{Broker, DiskState, MetadataImage, Registration};
use quorate_types::words::{counted, nodes};
use quorate_types::{NodeId, TopicPartition};

use crate::loads::Loads;

/// A failure of so many brokers that re-replicating their data would make things worse (OPS-13).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // Fields are named after what they hold.
pub enum Outage {
    /// More than a third of the brokers are gone.
    #[error("{} are down, which is more than a third of the {all} nodes", nodes(gone.iter().copied(), "and"))]
    Brokers { gone: Vec<NodeId>, all: usize },
    /// All brokers of a rack are gone, and there are at least two of them.
    #[error("all nodes in rack {0} are down")]
    Rack(String),
}

impl Outage {
    /// Returns the current outage, if any. It ignores the brokers that an operator has marked to be drained or removed,
    /// and the brokers that are gone and have no replicas left.
    pub fn of(image: &MetadataImage) -> Option<Self> {
        let unmarked = || {
            image
                .brokers()
                .values()
                .filter(|broker| broker.mark.stays())
        };
        if unmarked().filter(|broker| broker.is_gone()).count() < 2 {
            return None;
        }

        let is_gone = |node: &NodeId| image.broker(*node).is_some_and(Broker::is_gone);
        let mut gone_with_replicas = BTreeSet::new();
        for registration in image.partitions().values() {
            gone_with_replicas.extend(registration.nodes().filter(is_gone));
        }
        let brokers = || {
            unmarked()
                .filter(|broker| !broker.is_gone() || gone_with_replicas.contains(&broker.node))
        };

        let gone: Vec<_> = brokers()
            .filter(|broker| broker.is_gone())
            .map(|broker| broker.node)
            .collect();
        let all = brokers().count();
        if gone.len() > 1 && gone.len() * 3 > all {
            return Some(Self::Brokers { gone, all });
        }

        let mut racks: BTreeMap<&String, Vec<&Broker>> = BTreeMap::new();
        for broker in brokers() {
            if let Some(rack) = &broker.rack {
                racks.entry(rack).or_default().push(broker);
            }
        }
        racks.retain(|_, members| {
            members.len() > 1 && members.iter().all(|broker| broker.is_gone())
        });
        racks.pop_first().map(|(rack, _)| Self::Rack(rack.clone()))
    }
}

/// The reason why a replica cannot leave its broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[allow(missing_docs)] // Fields are named after what they hold.
pub enum Obstacle {
    /// Every remaining broker already has a replica of the partition.
    #[error(
        "{} do not fit on {}; add a node, or use `quorate topic alter --replication-factor`",
        counted(*replicas as u64, "replica", "replicas"),
        counted(*brokers as u64, "node", "nodes")
    )]
    TooFewBrokers { replicas: usize, brokers: usize },
    /// The brokers that have no replica of the partition cannot accept one at the moment.
    #[error("the other nodes are down or do not have enough disk space")]
    NoEligibleBroker,
    /// The partition has a manual move, whose target the planner does not change.
    #[error("a manually requested move must finish first")]
    ManualMove,
    /// There is no log to copy from.
    #[error("there is no leader to copy from")]
    NoLeader,
}

/// Returns the replicas that currently cannot leave the broker `node`, with the reasons. A broker that has not reported its
/// load is assumed to have enough disk space.
pub fn obstacles(
    image: &MetadataImage,
    loads: &Loads,
    node: NodeId,
) -> Vec<(TopicPartition, Obstacle)> {
    let other_brokers: Vec<_> = image
        .brokers()
        .values()
        .filter(|broker| broker.mark.stays() && broker.node != node)
        .collect();

    let obstacle = |id: &TopicPartition, registration: &Registration| {
        let size = loads.size(id, registration);
        let replicas = registration.replication_factor();
        let brokers = other_brokers.len();
        let can_take = |broker: &&Broker| {
            let disk = loads.of(broker.node).and_then(|load| load.disk);
            broker.takes_replicas()
                && disk.is_none_or(|disk| disk.available() >= size)
                && broker.disk == DiskState::HasSpace
                && registration.target().all(|member| member != broker.node)
        };

        if registration.leader.is_none() {
            Some(Obstacle::NoLeader)
        } else if registration.removing.contains(&node) {
            None
        } else if registration.has_asked_move() && image.is_active(node) {
            Some(Obstacle::ManualMove)
        } else if other_brokers.iter().any(can_take) {
            None
        } else if replicas > brokers {
            Some(Obstacle::TooFewBrokers { replicas, brokers })
        } else {
            Some(Obstacle::NoEligibleBroker)
        }
    };

    image
        .partitions()
        .iter()
        .filter(|(_, registration)| registration.has_replica(node))
        .filter_map(|(id, registration)| Some((*id, obstacle(id, registration)?)))
        .collect()
}
