//! Finds brokers that advertise the same address to clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use quorate_types::{Endpoint, NodeId};

use crate::broker::BrokerState;
use crate::image::MetadataImage;

/// An address for clients that several active brokers advertise. A client that connects there may reach
/// another broker than it wants.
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
    /// The addresses for clients that several active brokers advertise.
    pub fn shared_addresses(&self) -> Vec<SharedAddress> {
        let mut advertised = BTreeMap::<_, BTreeSet<_>>::new();
        for broker in self.brokers().values() {
            // A fenced broker may have been replaced by the one that has its address now.
            if broker.state == BrokerState::Active {
                for address in broker.listeners.values().chain([&broker.client]) {
                    advertised.entry(address).or_default().insert(broker.node);
                }
            }
        }
        let shared = advertised
            .into_iter()
            .filter(|(_, nodes)| nodes.len() > 1)
            .map(|(address, nodes)| SharedAddress {
                address: address.clone(),
                nodes,
            });
        shared.collect()
    }
}
