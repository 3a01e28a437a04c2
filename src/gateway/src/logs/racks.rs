//! Chooses the replica from which a consumer in a given rack should read (OPS-44, KIP-392).

use std::sync::Arc;

use quorate_broker::{FetchPosition, Fetched};
use quorate_metadata::{Broker, BrokerState, MetadataImage};
use quorate_types::NodeId;

use crate::caller::Logs;
use crate::calls::PartitionMetadata;
use crate::gateway::Gateway;

/// The cluster as seen from a consumer's rack, for the duration of one request.
pub struct RackView<'a> {
    gateway: &'a Gateway,
    rack: &'a str,
    image: Arc<MetadataImage>,
    /// The nodes whose pulses this node misses (M27). They show a failure before the ISR does, and also while the ISR
    /// cannot shrink because the quorum is unavailable.
    silent_nodes: Vec<NodeId>,
}

impl<'a> Logs<'a> {
    /// The view of a consumer that names this rack.
    pub fn rack_view(self, rack: &'a str) -> RackView<'a> {
        let silent_nodes = self
            .gateway
            .quorum()
            .with_pulses(|pulses, now| pulses.silent(now).map(|(node, _)| node).collect());
        RackView {
            gateway: self.gateway,
            rack,
            image: self.gateway.image(),
            silent_nodes,
        }
    }
}

impl RackView<'_> {
    /// Whether this node is in the consumer's rack.
    pub(super) fn is_local(&self) -> bool {
        let broker = self.image.broker(self.gateway.me());
        broker.is_some_and(|broker| self.contains(broker))
    }

    /// The nodes whose pulses this node misses. Apart from these, the view depends only on the rack and the metadata.
    pub fn silent_nodes(&self) -> &[NodeId] {
        &self.silent_nodes
    }

    fn contains(&self, broker: &Broker) -> bool {
        broker.rack.as_deref() == Some(self.rack)
    }

    /// Whether this node leads the partition, according to its metadata.
    pub fn leads(&self, partition: &PartitionMetadata) -> bool {
        partition.registration.leader == Some(self.gateway.me())
    }

    /// Whether the partition has a leader whose pulses this node does not miss.
    pub fn has_live_leader(&self, partition: &PartitionMetadata) -> bool {
        let leader = partition.registration.leader;
        leader.is_some_and(|node| self.live_broker(node).is_some())
    }

    fn live_broker(&self, node: NodeId) -> Option<&Broker> {
        if self.silent_nodes.contains(&node) {
            return None;
        }
        self.image.broker(node)
    }

    /// Chooses an in-sync follower in the consumer's rack for which `is_reachable` holds, and returns it with the
    /// partition's watermarks. Returns `None` if this node should respond itself: it is in that rack, it does not lead
    /// the partition, there is no such follower, or only a leader can serve the position.
    pub fn preferred_follower(
        &self,
        partition: &PartitionMetadata,
        position: &FetchPosition,
        is_reachable: impl Fn(&Broker) -> bool,
    ) -> Option<(NodeId, Fetched)> {
        if self.is_local() {
            return None;
        }

        let members = partition.registration.isr.iter();
        let followers: Vec<_> = members
            .filter_map(|node| self.live_broker(*node))
            .filter(|broker| broker.state == BrokerState::Active)
            .filter(|broker| self.contains(broker) && is_reachable(broker))
            .collect();
        // Spread a topic's partitions over the followers, but send all consumers of one partition to the same one, so that
        // they share its page cache.
        let index = (partition.id.partition.get() as usize).checked_rem(followers.len())?;

        let broker = self.gateway.broker();
        let watermarks = broker.watermarks_for_redirect(&partition.id, position)?;
        Some((followers[index].node, watermarks))
    }
}
