//! Nodes and partitions by their state, counted once per change of the metadata rather than once per request.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use parking_lot::Mutex;
use quorate_metadata::{Broker, BrokerState, MetadataImage, Registration, Topic};
use quorate_types::{NodeId, TopicId, TopicPartition};

/// The replicas of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeCounts {
    /// Partitions that it leads.
    pub leads: u32,
    /// All its replicas.
    pub replicas: u32,
    /// Replicas that are not in sync.
    pub out_of_sync: u32,
    /// The partitions that it leads, by their state.
    pub led: PartitionCounts,
}

/// Partitions by their state. One partition may count several times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PartitionCounts {
    /// All partitions.
    pub partitions: u32,
    /// Those without a leader.
    pub offline: u32,
    /// Those with a leader that refuse `acks=all`, because too few replicas are in sync.
    pub below_min_isr: u32,
    /// Those with a replica that is not in sync.
    pub under_replicated: u32,
}

/// Partitions without a leader that wait for the same nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OfflinePartitions {
    /// One of them.
    pub example: TopicPartition,
    /// How many there are.
    pub count: u32,
}

/// The state of all nodes and partitions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterCounts {
    /// Each node with replicas.
    pub nodes: BTreeMap<NodeId, NodeCounts>,
    /// Each topic.
    pub topics: BTreeMap<TopicId, PartitionCounts>,
    /// All topics together.
    pub all: PartitionCounts,
    /// The partitions without a leader, by the nodes whose replicas may lead them without a loss.
    pub offline: BTreeMap<Vec<NodeId>, OfflinePartitions>,
}

/// The leader, unless it is down.
pub(crate) fn leader_of(registration: &Registration, down: &[NodeId]) -> Option<NodeId> {
    registration.leader.filter(|leader| !down.contains(leader))
}

impl PartitionCounts {
    /// Adds a partition. No controller can take `down` nodes out of it: without such a leader it is offline, and it
    /// cannot take writes without such a replica.
    fn add(&mut self, registration: &Registration, min_isr: usize, down: &[NodeId]) {
        let nodes = registration.isr.iter();
        let isr = nodes.filter(|node| !down.contains(node)).count();
        let is_offline = leader_of(registration, down).is_none();
        let is_stuck = isr < registration.isr.len();
        self.partitions += 1;
        self.offline += u32::from(is_offline);
        self.below_min_isr += u32::from(!is_offline && (isr < min_isr || is_stuck));
        self.under_replicated += u32::from(is_stuck || registration.out_of_sync().next().is_some());
    }
}

impl ClusterCounts {
    /// Counts everything in an image, which may still have some nodes that are `down` as active.
    fn of(image: &MetadataImage, down: &[NodeId]) -> Self {
        let mut counts = Self::default();
        for (id, registration) in image.partitions() {
            let topic = image.topic(id.topic_id);
            let min_isr = topic.map_or(0, |found| registration.effective_min_isr(&found.settings));
            let of_topic = counts.topics.entry(id.topic_id).or_default();
            of_topic.add(registration, min_isr, down);
            counts.all.add(registration, min_isr, down);
            if let Some(leader) = leader_of(registration, down) {
                let of_leader = counts.nodes.entry(leader).or_default();
                of_leader.led.add(registration, min_isr, down);
            }
            for replica in &registration.replicas {
                let of_node = counts.nodes.entry(replica.node).or_default();
                of_node.replicas += 1;
                let is_down = down.contains(&replica.node);
                let is_in_sync = registration.isr.contains(&replica.node) && !is_down;
                of_node.leads += u32::from(leader_of(registration, down) == Some(replica.node));
                of_node.out_of_sync +=
                    u32::from(!is_in_sync && !registration.is_added_copy(replica.node));
            }
            if registration.leader.is_none() {
                let each = registration.isr.iter().chain(&registration.elr);
                let mut candidates: Vec<NodeId> = each.copied().collect();
                candidates.sort_unstable();
                candidates.dedup();
                let (example, count) = (*id, 0);
                let waiting = counts.offline.entry(candidates);
                waiting
                    .or_insert(OfflinePartitions { example, count })
                    .count += 1;
            }
        }
        counts
    }

    /// The replicas of a node.
    pub fn node(&self, node: NodeId) -> NodeCounts {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// The partitions of a topic.
    pub fn topic(&self, topic: TopicId) -> PartitionCounts {
        self.topics.get(&topic).copied().unwrap_or_default()
    }
}

/// The last counts, with what they were made from. Most changes of the metadata are committed offsets, which
/// leave the maps as they are.
struct KnownCounts {
    partitions: OrdMap<TopicPartition, Arc<Registration>>,
    topics: OrdMap<TopicId, Topic>,
    down: Vec<NodeId>,
    counts: Arc<ClusterCounts>,
}

/// Counts only when a partition or a topic has changed.
#[derive(Default)]
pub(crate) struct CountsCache(Mutex<Option<KnownCounts>>);

impl CountsCache {
    pub(crate) fn of(&self, image: &MetadataImage, down: Vec<NodeId>) -> Arc<ClusterCounts> {
        let mut cached = self.0.lock();
        if let Some(known) = &*cached
            && known.partitions.ptr_eq(image.partitions())
            && known.topics.ptr_eq(image.topics())
            && known.down == down
        {
            return Arc::clone(&known.counts);
        }
        let counts = Arc::new(ClusterCounts::of(image, &down));
        *cached = Some(KnownCounts {
            partitions: image.partitions().clone(),
            topics: image.topics().clone(),
            down,
            counts: Arc::clone(&counts),
        });
        counts
    }
}

/// Whether the metadata has a node as up, so that it may have any role.
pub(crate) fn is_up(broker: Option<&Broker>) -> bool {
    broker.is_some_and(|known| known.state == BrokerState::Active)
}
