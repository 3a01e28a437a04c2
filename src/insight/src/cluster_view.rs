//! This node's view of the quorum, the brokers and the partitions.
//!
//! While the quorum has no leader, dead nodes cannot be removed from the metadata, which still shows them as active,
//! leading and in sync. The methods here correct for that.

use std::sync::Arc;

use quorate_broker::NotReady;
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

    /// The nodes that are not responding during an outage of the quorum.
    pub fn silent_nodes(&self) -> Vec<NodeId> {
        self.state.quorum.outage().unwrap_or_default().silent
    }

    /// Whether this node takes part in the cluster and has caught up (OPS-26).
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn ready(&self) -> Result<(), NotReady> {
        self.state.broker.ready()
    }

    /// The events that this node has retained, oldest first.
    pub fn events(&self) -> Vec<ClusterEvent> {
        self.state.quorum.events()
    }

    /// Subscribes to future events.
    pub fn subscribe_events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.state.quorum.subscribe_events()
    }

    /// The nodes whose absence prevents the election of a controller, once they have been down for a few seconds.
    pub fn missing_nodes(&self) -> Option<MissingNodes> {
        self.state.quorum.missing_nodes()
    }

    /// One sentence if this node cannot serve clients properly: too many controllers are missing, or this node's cluster
    /// ID conflicts with that of the other configured controllers (M33).
    pub fn outage_headline(&self) -> Option<String> {
        self.state.quorum.outage_headline()
    }

    /// Like [`Self::outage_headline`], but without the effect on writes. Clients add it to their errors.
    pub fn outage_reason(&self) -> Option<String> {
        self.state.quorum.outage_reason()
    }

    /// The state of a broker. During an outage of the quorum, an unresponsive broker counts as fenced.
    pub fn state_of(&self, broker: &Broker) -> BrokerState {
        let outage = self.state.quorum.outage();
        if outage.is_some_and(|outage| outage.silent.contains(&broker.node)) {
            BrokerState::Fenced
        } else {
            broker.state
        }
    }

    /// Whether a node is up and eligible for any role.
    pub fn is_up(&self, image: &MetadataImage, node: NodeId) -> bool {
        let broker = image.broker(node);
        broker.is_some_and(|broker| self.state_of(broker) == BrokerState::Active)
    }

    /// A partition's leader and ISR (its registration), without the nodes that are unresponsive during a quorum outage.
    pub fn effective_registration(&self, registration: &Arc<Registration>) -> Arc<Registration> {
        let down = self.state.quorum.outage().unwrap_or_default().silent;
        if down.is_empty() {
            return Arc::clone(registration);
        }

        let mut effective = Registration::clone(registration);
        effective.leader = leader_of(registration, &down);
        if effective.leader.is_none() {
            effective.last_known_leader = registration.leader.or(effective.last_known_leader);
        }
        effective.isr.retain(|node| !down.contains(node));
        Arc::new(effective)
    }
}
