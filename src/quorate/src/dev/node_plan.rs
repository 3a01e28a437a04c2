//! The addresses of a local cluster's nodes.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use quorate_types::{Endpoint, NodeId};
use tokio::net::TcpSocket;

/// The ID and addresses of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePlan {
    /// The node's ID.
    pub node: NodeId,
    /// The address on which it listens for clients.
    pub client: Endpoint,
    /// The address that it advertises to clients: its own, or that of a proxy.
    pub advertised: Endpoint,
    /// The address on which it listens for other nodes.
    pub internal: Endpoint,
    /// The address that it advertises to other nodes: its own, or that of a proxy.
    pub internal_advertised: Endpoint,
    /// The address on which it listens for Kafka clients. `None` if it does not.
    pub kafka: Option<Endpoint>,
}

/// The first gRPC port of `quorate dev`, unless --base-port is set.
pub(crate) const BASE_PORT: u16 = 7070;
/// The first Kafka port of `quorate dev` with the default base port.
const KAFKA_PORT: u32 = 9092;

/// Ports that the kernel has chosen, and that it gives to no other process until this value is dropped.
///
/// Each port has a socket that is bound but does not listen. The kernel skips such ports when it picks one for port 0 or
/// for an outgoing connection, also while the node is down. The node can still listen on its port, because both sockets
/// have `SO_REUSEADDR`.
///
/// On macOS, which cannot reserve ports, they come from a range that the kernel does not use.
#[derive(Default)]
pub(crate) struct ReservedPorts(Vec<TcpSocket>);

impl ReservedPorts {
    fn reserve(&mut self) -> io::Result<Endpoint> {
        if !quorate_os::CAN_RESERVE_PORTS {
            let host = Ipv4Addr::LOCALHOST.to_string();
            let port = quorate_net::free_ports(&host, 1)?;
            return Ok(Endpoint { host, port });
        }

        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        // If this were set before `bind`, some kernels could choose a port that another cluster has reserved.
        socket.set_reuseaddr(true)?;

        let address = socket.local_addr()?;
        self.0.push(socket);
        Ok(Endpoint {
            host: address.ip().to_string(),
            port: address.port(),
        })
    }

    /// Plans nodes 1 to `count` on 127.0.0.1, and reserves their ports.
    ///
    /// # Errors
    /// If there is no free port.
    pub(crate) fn plan_nodes(&mut self, count: u32) -> io::Result<Vec<NodePlan>> {
        (1..=count)
            .map(|number| {
                let client = self.reserve()?;
                let internal = self.reserve()?;
                let kafka = self.reserve()?;
                Ok(NodePlan::direct(number, client, internal, kafka))
            })
            .collect()
    }
}

impl NodePlan {
    /// Plans a node without a proxy, which advertises the addresses on which it listens.
    fn direct(number: u32, client: Endpoint, internal: Endpoint, kafka: Endpoint) -> Self {
        Self {
            node: NodeId::new(number),
            advertised: client.clone(),
            client,
            internal_advertised: internal.clone(),
            internal,
            kafka: Some(kafka),
        }
    }

    /// Plans nodes 1 to `count` on 127.0.0.1. Node i listens for clients on port `base` + 10·(i−1), for other nodes on
    /// the next port, and for Kafka clients on the one after that. With the default base, the Kafka port is 9092 +
    /// (i−1) instead.
    ///
    /// # Errors
    /// If a port would be above 65535.
    pub fn at_base_port(count: u32, base: u16) -> io::Result<Vec<Self>> {
        (1..=count)
            .map(|number| {
                let port = u32::from(base) + 10 * (number - 1);
                let endpoint = |port_number: u32| {
                    let port = u16::try_from(port_number).map_err(|_| {
                        io::Error::other(format!("port {port_number} is above 65535"))
                    })?;
                    Ok::<_, io::Error>(Endpoint {
                        host: "127.0.0.1".to_owned(),
                        port,
                    })
                };

                let client = endpoint(port)?;
                let internal = endpoint(port + 1)?;
                let kafka = match base {
                    BASE_PORT => endpoint(KAFKA_PORT + number - 1)?,
                    _ => endpoint(port + 2)?,
                };
                Ok(Self::direct(number, client, internal, kafka))
            })
            .collect()
    }

    /// The node's log file in the cluster's directory.
    pub(crate) fn log_path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("node-{}.log", self.node))
    }

    /// Returns an address of this node on which another process listens, if there is one.
    pub(crate) fn address_in_use(&self) -> Option<&Endpoint> {
        [&self.client, &self.internal]
            .into_iter()
            .find(|address| is_in_use(address))
    }

    /// The address for Kafka clients, if another process listens there.
    pub(crate) fn kafka_address_in_use(&self) -> Option<&Endpoint> {
        self.kafka.as_ref().filter(|address| is_in_use(address))
    }

    /// Plans nodes 1 to `count` on free ports, each on a loopback address of its own if the machine has one.
    ///
    /// # Errors
    /// If there is no free port.
    pub fn on_free_ports(count: u32) -> io::Result<Vec<Self>> {
        (1..=count)
            .map(|number| {
                let host = quorate_net::loopback_host(number + 1);
                let first_port = quorate_net::free_ports(&host, 3)?;
                let endpoint = |port| Endpoint {
                    host: host.clone(),
                    port,
                };
                let client = endpoint(first_port);
                let internal = endpoint(first_port + 1);
                let kafka = endpoint(first_port + 2);
                Ok(Self::direct(number, client, internal, kafka))
            })
            .collect()
    }
}

fn is_in_use(address: &Endpoint) -> bool {
    quorate_net::is_port_in_use(&address.host, address.port)
}

/// The value of `--controllers` for these nodes: the first 1, 3 or 5 of them.
pub fn controllers(nodes: &[NodePlan]) -> String {
    let count = match nodes.len() {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };
    let list: Vec<String> = nodes
        .iter()
        .take(count)
        .map(|plan| format!("{}@{}", plan.node, plan.internal_advertised))
        .collect();
    list.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_nodes_are_ten_ports_apart() {
        let plans = NodePlan::at_base_port(3, 7070).unwrap();
        let clients: Vec<String> = plans.iter().map(|plan| plan.client.to_string()).collect();
        assert_eq!(
            clients,
            ["127.0.0.1:7070", "127.0.0.1:7080", "127.0.0.1:7090"]
        );
        assert_eq!(
            controllers(&plans),
            "1@127.0.0.1:7071,2@127.0.0.1:7081,3@127.0.0.1:7091"
        );
        let kafka = |base| {
            let plans = NodePlan::at_base_port(3, base).unwrap();
            let ports = plans.iter().map(|plan| plan.kafka.as_ref().unwrap().port);
            ports.collect::<Vec<_>>()
        };
        assert_eq!(kafka(7070), [9092, 9093, 9094]);
        assert_eq!(kafka(8070), [8072, 8082, 8092]);
        assert!(NodePlan::at_base_port(3, 65_530).is_err());
    }

    #[test]
    fn the_number_of_controllers_is_odd() {
        for (nodes, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (9, 5)] {
            let plans = NodePlan::at_base_port(nodes, 7070).unwrap();
            assert_eq!(controllers(&plans).split(',').count(), voters);
        }
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: reserves a port")]
    fn a_reserved_port_accepts_a_node_and_stays_reserved_without_it() {
        let mut ports = ReservedPorts::default();
        let port = ports.reserve().unwrap().port;
        drop(std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap());

        let socket = TcpSocket::new_v4().unwrap();
        let error = socket.bind((Ipv4Addr::LOCALHOST, port).into()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn free_ports_differ() {
        let plans = NodePlan::on_free_ports(3).unwrap();
        let mut all: Vec<String> = plans
            .iter()
            .flat_map(|plan| [plan.client.to_string(), plan.internal.to_string()])
            .collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 6);
    }
}
