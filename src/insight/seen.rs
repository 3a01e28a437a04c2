//! The nodes and partitions as they are while the metadata quorum has no leader. Nobody can then take dead nodes out of the
//! metadata, which still has them as active, leading and in sync.

use std::sync::Arc;

use quorate_metadata::{Broker, BrokerState, ClusterEvent, MetadataImage, Registration};
use quorate_quorum::{MissingNodes, QuorumDescription};
use quorate_types::NodeId;
use tokio::sync::broadcast;

use crate::counts::leader_of;
use crate::insight::Insight;

impl Insight {
    /// The active controller, as far as this node knows; none during an election.
    pub fn controller(&self) -> Option<NodeId> {
        self.state.quorum.controller()
    }

    /// The metadata quorum as this node sees it. Only its leader knows the progress of the members.
    pub fn quorum(&self) -> QuorumDescription {
        self.state.quorum.describe()
    }

    /// The nodes that do not answer during an outage of the quorum.
    pub fn silent_nodes(&self) -> Vec<NodeId> {
        self.state.quorum.outage().unwrap_or_default().silent
    }

    /// Whether this node takes part in the cluster.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn ready(&self) -> Result<(), String> {
        self.state.broker.ready()
    }

    /// The events that this node still has, the oldest first.
    pub fn events(&self) -> Vec<ClusterEvent> {
        self.state.quorum.events()
    }

    /// Follows the events from now on.
    pub fn subscribe_events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.state.quorum.subscribe_events()
    }

    /// The nodes without which no controller can be elected, if they have been down for some seconds.
    pub fn missing_nodes(&self) -> Option<MissingNodes> {
        self.state.quorum.missing_nodes()
    }

    /// One sentence if this node cannot serve clients properly: too many controllers are missing, or it belongs to a
    /// second cluster (M33).
    pub fn outage_headline(&self) -> Option<String> {
        self.state.quorum.outage_headline()
    }

    /// The state of a broker. During an outage of the quorum, the metadata has dead ones as active.
    pub fn state_of(&self, broker: &Broker) -> BrokerState {
        let outage = self.state.quorum.outage();
        if outage.is_some_and(|known| known.silent.contains(&broker.node)) {
            BrokerState::Fenced
        } else {
            broker.state
        }
    }

    /// Whether a node is up and may have any role.
    pub fn is_up(&self, image: &MetadataImage, node: NodeId) -> bool {
        let broker = image.broker(node);
        broker.is_some_and(|known| self.state_of(known) == BrokerState::Active)
    }

    /// A partition as it is now. During an outage of the quorum, nobody can take dead nodes out of its registration.
    pub fn as_seen(&self, registration: &Arc<Registration>) -> Arc<Registration> {
        let down = self.state.quorum.outage().unwrap_or_default().silent;
        if down.is_empty() {
            return Arc::clone(registration);
        }
        let mut seen = Registration::clone(registration);
        seen.leader = leader_of(registration, &down);
        if seen.leader.is_none() {
            seen.last_known_leader = registration.leader.or(seen.last_known_leader);
        }
        seen.isr.retain(|node| !down.contains(node));
        Arc::new(seen)
    }
}
