//! Why replicas stay on brokers that are dead or drain. It needs no planner, so any node can explain it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_metadata::{Broker, DiskState, MetadataImage, Registration};
use quorate_types::words::{counted, nodes};
use quorate_types::{NodeId, TopicPartition};

use crate::loads::Loads;

/// A loss of so many brokers that copying would make things worse (OPS-13).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // Fields are named after what they hold.
pub enum Outage {
    /// More than a third of the brokers are gone.
    #[error("{} are down, which is more than a third of the {all} nodes", nodes(gone.iter().copied(), "and"))]
    Brokers { gone: Vec<NodeId>, all: usize },
    /// All brokers of a rack with several are gone.
    #[error("all nodes in rack {0} are down")]
    Rack(String),
}

impl Outage {
    /// The present outage. A gone broker does not count if a person has marked it, or if it has no replicas left.
    pub fn of(image: &MetadataImage) -> Option<Self> {
        let unmarked = || image.brokers().values().filter(|it| it.mark.stays());
        let mut gone = BTreeSet::new();
        if unmarked().filter(|broker| broker.is_gone()).count() < 2 {
            return None;
        }
        let is_gone = |node: &NodeId| image.broker(*node).is_some_and(Broker::is_gone);
        for registration in image.partitions().values() {
            gone.extend(registration.nodes().filter(is_gone));
        }
        let counting = || unmarked().filter(|it| !it.is_gone() || gone.contains(&it.node));
        let down = counting().filter(|broker| broker.is_gone());
        let (missing, all): (Vec<_>, _) = (down.map(|it| it.node).collect(), counting().count());
        if missing.len() > 1 && missing.len() * 3 > all {
            return Some(Self::Brokers { gone: missing, all });
        }
        let mut racks: BTreeMap<&String, Vec<&Broker>> = BTreeMap::new();
        for broker in counting() {
            if let Some(rack) = &broker.rack {
                racks.entry(rack).or_default().push(broker);
            }
        }
        racks.retain(|_, members| members.len() > 1 && members.iter().all(|it| it.is_gone()));
        racks.pop_first().map(|(rack, _)| Self::Rack(rack.clone()))
    }
}

/// Why a replica cannot leave its broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[allow(missing_docs)] // Fields are named after what they hold.
pub enum Obstacle {
    /// Every broker that stays has a replica already.
    #[error(
        "{} do not fit on {}; add a node, or use `quorate topic alter --replication-factor`",
        counted(*replicas as u64, "replica", "replicas"),
        counted(*brokers as u64, "node", "nodes")
    )]
    TooFewBrokers { replicas: usize, brokers: usize },
    /// The brokers without a replica cannot take one now.
    #[error("the other nodes are down or do not have enough disk space")]
    NoOpenBroker,
    /// The planner leaves the target of a person's move alone.
    #[error("a manually requested move must finish first")]
    AskedMove,
    /// There is no log to copy from.
    #[error("there is no leader to copy from")]
    NoLeader,
}

/// The replicas that cannot leave a broker at present. A broker without a report counts as having room.
pub fn obstacles(
    image: &MetadataImage,
    loads: &Loads,
    node: NodeId,
) -> Vec<(TopicPartition, Obstacle)> {
    let brokers = image.brokers().values();
    let staying: Vec<_> = brokers
        .filter(|it| it.mark.stays() && it.node != node)
        .collect();
    let obstacle = |id: &TopicPartition, registration: &Registration| {
        let size = loads.size(id, registration);
        let (replicas, brokers) = (registration.replication_factor(), staying.len());
        let can_take = |broker: &&Broker| {
            let disk = loads.of(broker.node).and_then(|load| load.disk);
            broker.takes_replicas()
                && disk.is_none_or(|it| it.room() >= size)
                && broker.disk == DiskState::HasSpace
                && registration.target().all(|member| member != broker.node)
        };
        if registration.leader.is_none() {
            Some(Obstacle::NoLeader)
        } else if registration.removing.contains(&node) {
            None
        } else if registration.has_asked_move() && image.is_active(node) {
            Some(Obstacle::AskedMove)
        } else if staying.iter().any(can_take) {
            None
        } else if replicas > brokers {
            Some(Obstacle::TooFewBrokers { replicas, brokers })
        } else {
            Some(Obstacle::NoOpenBroker)
        }
    };
    let here = image.partitions().iter();
    here.filter(|(_, registration)| registration.has_replica(node))
        .filter_map(|(id, registration)| Some((*id, obstacle(id, registration)?)))
        .collect()
}
