//! The HTTP/2 settings of gRPC clients and servers, and the [`Connector`] that opens gRPC connections to nodes.

pub(crate) mod channel;
pub(crate) mod dial;
pub(crate) mod identity;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::{ClusterId, Endpoint, NodeId};
use tonic::transport::{Error, Server};
use tower::ServiceExt;

use crate::connector::channel::{Channel, Dialer, ExpectedCluster, Link};
use crate::connector::dial::DialHistory;
use crate::connector::identity::{NodeIdentity, RECEIVER, RESPONDER};
use crate::tls::NodeTls;
use crate::transport::Transport;

/// The largest gRPC message between clients and nodes in either direction, in bytes.
pub const MESSAGE_BYTES: usize = 72 << 20;

pub(crate) const FRAME_BYTES: u32 = 1 << 20;
pub(crate) const STREAM_WINDOW: u32 = 8 << 20;
/// The largest HTTP/2 window of a connection: the bytes that a peer may send before they are read.
pub const CONNECTION_WINDOW: u32 = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const SERVER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than any lock. [`Connection`](crate::Connection) closes a client that stops answering pings, because only it
/// knows whether that client is protected (Q16).
const CLIENT_PING_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Applies the HTTP/2 settings for a server that clients connect to. Large frames and windows halve the CPU time per
/// byte, and keepalive pings detect an unreachable peer much earlier than TCP does.
///
/// `window` is the window of each connection in bytes, at least 512 KiB. A stream gets half of it, so that one stream
/// that is not being read does not block the others.
pub fn tune_server(server: Server, window: u32) -> Server {
    server
        .max_frame_size(FRAME_BYTES.min(window / 8))
        .initial_stream_window_size(window / 2)
        .initial_connection_window_size(window)
        .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(CLIENT_PING_TIMEOUT))
}

/// The base URL of a node's HTTP server.
pub fn web_address(node: &Endpoint, is_encrypted: bool) -> String {
    let scheme = if is_encrypted { "https" } else { "http" };
    format!("{scheme}://{node}")
}

/// Opens and caches one gRPC connection per address. Traffic that must not queue behind records, such as heartbeats,
/// needs a separate connector.
#[derive(Debug)]
pub struct Connector {
    transport: Transport,
    connect_timeout: Duration,
    cluster: Option<Arc<dyn ExpectedCluster>>,
    links: Mutex<BTreeMap<Endpoint, Arc<Link>>>,
}

impl Connector {
    /// Creates a connector that gives up connecting after `connect_timeout`. A TLS handshake may take another 10 s.
    pub fn new(transport: Transport, connect_timeout: Duration) -> Self {
        Self {
            transport,
            connect_timeout,
            cluster: None,
            links: Mutex::default(),
        }
    }

    /// Creates a connector for calls from one node to another, with a connect timeout of 1 s.
    pub fn between_nodes(tls: &NodeTls) -> Self {
        Self::new(Transport::Node(tls.clone()), CONNECT_TIMEOUT)
    }

    /// Makes all calls name the node and the cluster that they are meant for. Without this, any process may respond.
    #[must_use]
    pub fn expecting(self, cluster: Arc<dyn ExpectedCluster>) -> Self {
        Self {
            cluster: Some(cluster),
            ..self
        }
    }

    /// Returns a channel on the shared connection to an address, at which `node` is expected, or any node if that is
    /// `None`. It connects on the first call, and reconnects after a failure.
    ///
    /// # Errors
    /// The host is not valid in a URI.
    pub fn channel(&self, to: &Endpoint, node: Option<NodeId>) -> Result<Channel, Error> {
        Ok(Channel {
            link: self.shared_link(to)?,
            node,
            cluster: self.cluster.clone(),
        })
    }

    /// Like [`Self::channel`], but opens a dedicated connection, which runs on the caller's runtime.
    ///
    /// # Errors
    /// The host is not valid in a URI, or the connection fails or times out.
    pub async fn connect(&self, to: &Endpoint, node: Option<NodeId>) -> Result<Channel, Error> {
        let dialer = Arc::clone(&self.shared_link(to)?.dialer);
        Ok(Channel {
            link: Arc::new(Link::connect(dialer).await?),
            node,
            cluster: self.cluster.clone(),
        })
    }

    /// Asks the node at a client address for its cluster, which needs no login. Returns `None` if no node of any cluster
    /// responds. The caller must limit the time.
    pub async fn cluster_at(&self, to: &Endpoint) -> Option<ClusterId> {
        let request = http::Request::get("/healthz")
            .header(RECEIVER, NodeIdentity::default().to_header())
            .body(tonic::body::Body::empty());
        let channel = self.connect(to, None).await.ok()?;
        let response = channel.oneshot(request.ok()?).await.ok()?;
        NodeIdentity::from_header(response.headers(), RESPONDER)?.cluster
    }

    fn shared_link(&self, to: &Endpoint) -> Result<Arc<Link>, Error> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(to) {
            return Ok(Arc::clone(link));
        }

        let link = Arc::new(Link::lazy(Arc::new(Dialer {
            to: to.clone(),
            settings: endpoint(to)?,
            transport: self.transport.clone(),
            connect_timeout: self.connect_timeout,
            history: DialHistory::default(),
        })));
        links.insert(to.clone(), Arc::clone(&link));
        Ok(link)
    }
}

fn endpoint(to: &Endpoint) -> Result<tonic::transport::Endpoint, Error> {
    // Always use the `http` scheme. With `https`, tonic would try to perform the TLS handshake itself.

    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{to}"))?;
    Ok(endpoint
        .user_agent(concat!("quorate/", env!("CARGO_PKG_VERSION")))?
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .max_frame_size(FRAME_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use futures::FutureExt;
    use tokio::net::TcpSocket;
    use tower::Service;

    use super::*;

    #[tokio::test]
    #[cfg_attr(
        not(target_os = "linux"),
        ignore = "needs Linux: expects a bound socket to refuse connections"
    )]
    async fn a_refusal_from_before_a_restart_does_not_fail_a_later_call() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let node = Endpoint {
            host: "127.0.0.1".to_owned(),
            port: socket.local_addr().unwrap().port(),
        };
        let connector = Connector::new(Transport::Plaintext, Duration::from_secs(60));

        // A channel stops polling the attempt when its call is dropped.
        let dialer = Arc::clone(&connector.shared_link(&node).unwrap().dialer);
        let mut attempt = dialer.opener(&Arc::default()).call(http::Uri::default());
        assert!((&mut attempt).now_or_never().is_none());
        let _listener = socket.listen(1).unwrap();

        assert!(attempt.await.is_ok());
    }
}
