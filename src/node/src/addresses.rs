//! Checks the addresses that this node advertises to clients (OPS-50).
//!
//! A node does not see the network as its clients do: behind NAT, a load balancer or a container's port mapping, a correct
//! address often fails from the inside. This module must therefore report only the failures that those cannot explain.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use quorate_config::NodeSettings;
use quorate_insight::Insight;
use quorate_metadata::{Broker, MetadataImage};
use quorate_net::{Conn, Reached};
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, NodeId};
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::tls::TlsManager;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a name may fail to resolve. That of a new pod appears late, and resolvers cache its absence.
const NAME_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// An address that this node advertises to clients.
struct AdvertisedAddress {
    /// The name of its Kafka listener, or `None` for the gRPC port.
    listener: Option<String>,
    listen: String,
    advertise: Endpoint,
    /// When the name last resolved, or else when the node started.
    resolved_at: Instant,
}

impl AdvertisedAddress {
    /// Returns why the address does not work, or `None` if it works or this node cannot tell.
    async fn check(&mut self, image: &MetadataImage, me: NodeId) -> Option<String> {
        let setting = match self.listener {
            Some(_) => "kafka-listen",
            None => "advertise",
        };
        let advertise = &self.advertise;

        let targets = resolve(&advertise.to_string()).await;
        if targets.is_empty() {
            let is_wrong = self.resolved_at.elapsed() >= NAME_GRACE_PERIOD
                && self.resolves_for_another_node(image, me).await;
            return is_wrong.then(|| {
                format!("the setting `{setting}` advertises {advertise}, but that name does not resolve, unlike those of other nodes")
            });
        }
        self.resolved_at = Instant::now();

        let listen = *resolve(&self.listen).await.first()?;
        let is_wrong = needs_local_proxy(listen, &targets, is_local)
            && Conn::probe(advertise, PROBE_TIMEOUT).await == Reached::Refused;
        is_wrong.then(|| {
            format!("the setting `{setting}` advertises {advertise}, which refuses connections; the node listens on {listen}")
        })
    }

    /// Whether this machine can resolve the name that another node advertises for the same listener. If it cannot, the names
    /// may exist only in the clients' network.
    async fn resolves_for_another_node(&self, image: &MetadataImage, me: NodeId) -> bool {
        let counterpart = |broker: &Broker| match &self.listener {
            Some(name) => broker.listeners.get(name).cloned(),
            None => Some(broker.client.clone()),
        };
        let names: Vec<Endpoint> = image
            .brokers()
            .values()
            .filter(|broker| broker.node != me)
            .filter_map(counterpart)
            .filter(|endpoint| endpoint.host.parse::<IpAddr>().is_err())
            .collect();

        for name in names {
            if !resolve(&name.to_string()).await.is_empty() {
                return true;
            }
        }
        false
    }
}

async fn resolve(address: &str) -> Vec<SocketAddr> {
    lookup_host(address).await.into_iter().flatten().collect()
}

/// Whether an IP address belongs to this machine, or to this container.
fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Whether clients that connect to `targets` can reach `listen` only through another process on this machine.
fn needs_local_proxy(
    listen: SocketAddr,
    targets: &[SocketAddr],
    is_local: impl Fn(IpAddr) -> bool,
) -> bool {
    targets.iter().all(|target| {
        let is_listener = target.port() == listen.port()
            && (target.ip() == listen.ip() || listen.ip().is_unspecified());
        // The loopback address of a container's host is not that of the container.
        let may_be_mapped = target.ip().is_loopback() && !listen.ip().is_loopback();
        !is_listener && !may_be_mapped && is_local(target.ip())
    })
}

/// Keeps the problems of this node's addresses up to date. Never returns.
pub(crate) async fn check_addresses(
    settings: NodeSettings,
    quorum: QuorumHandle,
    insight: Insight,
    tls: TlsManager,
) {
    let mut addresses = vec![AdvertisedAddress {
        listener: None,
        listen: settings.listen,
        advertise: settings.advertise,
        resolved_at: Instant::now(),
    }];
    addresses.extend(
        settings
            .kafka_listeners
            .into_iter()
            .map(|listener| AdvertisedAddress {
                listener: Some(listener.name),
                listen: listener.listen.to_string(),
                advertise: listener.advertise,
                resolved_at: Instant::now(),
            }),
    );

    let mut previous_problems = Vec::new();
    loop {
        let mut problems = Vec::new();
        let mut plausible_hosts = Vec::new();
        for address in &mut addresses {
            if let Some(problem) = address.check(&quorum.image(), settings.node_id).await {
                if !previous_problems.contains(&problem) {
                    warn!("{problem}");
                }
                problems.push(problem);
            } else {
                plausible_hosts.push(address.advertise.host.clone());
            }
        }

        tls.set_advertised_hosts(plausible_hosts);
        insight.set_address_problems(problems.clone());
        previous_problems = problems;
        sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_no_port_mapping_explains_is_probed() {
        let is_local = |ip: IpAddr| ip.is_loopback() || ip == IpAddr::from([10, 0, 0, 1]);
        for (listen, targets, is_probed) in [
            ("127.0.0.1:9092", "127.0.0.1:9099", true),
            ("0.0.0.0:9092", "10.0.0.1:9099", true),
            ("127.0.0.1:9092", "10.0.0.1:9092", true),
            ("0.0.0.0:9092", "10.0.0.1:9092", false),
            ("127.0.0.1:9092", "[::1]:9092 127.0.0.1:9092", false),
            // A container whose port is published on its host.
            ("0.0.0.0:9092", "127.0.0.1:32768", false),
            // NAT or a load balancer.
            ("0.0.0.0:9092", "203.0.113.7:19092", false),
        ] {
            let addresses: Vec<SocketAddr> = targets
                .split(' ')
                .map(|text| text.parse().unwrap())
                .collect();
            let result = needs_local_proxy(listen.parse().unwrap(), &addresses, is_local);
            assert_eq!(result, is_probed, "{listen} as {targets}");
        }
    }
}
