//! Finds brokers that advertise the same address to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use quorate_types::{Endpoint, NodeId};

use crate::image::MetadataImage;
use crate::image::broker::BrokerState;

/// A client address that several active brokers advertise. A client that connects to it may reach the wrong broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedAddress {
    /// The address.
    pub address: Endpoint,
    /// The brokers that advertise it.
    pub nodes: BTreeSet<NodeId>,
}

impl Display for SharedAddress {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
        write!(
            f,
            "nodes {} advertise the same address to clients, {}; give each node its own address with \
             `advertise` or `kafka-listen`",
            nodes.join(" and "),
            self.address
        )
    }
}

impl MetadataImage {
    /// Finds the client addresses that are advertised by more than one active broker.
    pub fn shared_addresses(&self) -> Vec<SharedAddress> {
        let mut nodes_by_address = BTreeMap::<_, BTreeSet<_>>::new();
        for broker in self.brokers().values() {
            // A fenced broker may have been replaced by the one that has its address now.
            if broker.state == BrokerState::Active {
                for address in broker.listeners.values().chain([&broker.client]) {
                    nodes_by_address
                        .entry(address)
                        .or_default()
                        .insert(broker.node);
                }
            }
        }

        nodes_by_address
            .into_iter()
            .filter(|(_, nodes)| nodes.len() > 1)
            .map(|(address, nodes)| SharedAddress {
                address: address.clone(),
                nodes,
            })
            .collect()
    }
}
