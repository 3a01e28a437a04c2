//! A gRPC channel that keeps a connection only while the intended node responds on it (M3).
//!
//! A name can lead to another process for a while, for example when pods take each other's IP addresses. A connection
//! from that time stays healthy after the name has been corrected, so nothing else would ever replace it.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_types::{ClusterId, Endpoint, NodeId};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{ConnectError, Status};
use tower::util::BoxService;
use tower::{Service, ServiceExt};

use crate::conn::Conn;
use crate::connector::dial::DialHistory;
use crate::connector::identity::{MISDIRECTED, NodeIdentity, RECEIVER, RESPONDER};
use crate::transport::Transport;

/// Even a wrong connection is kept for this long, which bounds the rate of lookups and handshakes.
const MIN_CONNECTION_AGE: Duration = Duration::from_millis(200);

/// The cluster that a [`Connector`](crate::Connector)'s calls are meant for.
pub trait ExpectedCluster: fmt::Debug + Send + Sync {
    /// The cluster's ID, or `None` while it is unknown.
    fn id(&self) -> Option<ClusterId>;

    /// Called for each response from a node that may be the intended one, with that node's cluster.
    fn on_response(&self, _cluster: ClusterId) {}

    /// Called for each response at the address of `node` that came from another process. `why` is a sentence without
    /// a period.
    fn on_wrong_address(&self, _node: NodeId, _why: String) {}
}

/// Opens the connections to one endpoint.
#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) to: Endpoint,
    pub(crate) settings: tonic::transport::Endpoint,
    pub(crate) transport: Transport,
    pub(crate) connect_timeout: Duration,
    pub(crate) history: DialHistory,
}

/// The address that a connection leads to. It changes when tonic reconnects.
type PeerAddress = Arc<Mutex<Option<SocketAddr>>>;

impl Dialer {
    pub(crate) fn opener(
        self: &Arc<Self>,
        peer: &PeerAddress,
    ) -> BoxService<http::Uri, TokioIo<Conn>, io::Error> {
        let dialer = Arc::clone(self);
        let peer = Arc::clone(peer);

        BoxService::new(tower::service_fn(move |_uri| {
            let dialer = Arc::clone(&dialer);
            let peer = Arc::clone(&peer);
            async move {
                // If a call is dropped while the channel connects, the channel passes the result of that attempt to the
                // next call, however much later that call comes. A refusal may therefore be outdated because the node
                // has restarted since, so retry it once.
                let conn = match dialer.open().await {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                        dialer.open().await?
                    }
                    result => result?,
                };
                *peer.lock() = conn.peer_address().ok();
                Ok(TokioIo::new(conn))
            }
        }))
    }

    async fn open(&self) -> io::Result<Conn> {
        let limit = self.connect_timeout;
        self.transport.open(&self.to, &self.history, limit).await
    }
}

#[derive(Debug)]
struct PeerConnection {
    channel: tonic::transport::Channel,
    peer: PeerAddress,
    created: Instant,
    /// Whether the last response came from an unintended process.
    is_wrong: AtomicBool,
}

impl PeerConnection {
    fn new(channel: tonic::transport::Channel, peer: PeerAddress) -> Arc<Self> {
        Arc::new(Self {
            channel,
            peer,
            created: Instant::now(),
            is_wrong: AtomicBool::new(false),
        })
    }

    fn lazy(dialer: &Arc<Dialer>) -> Arc<Self> {
        let peer = PeerAddress::default();
        let opener = dialer.opener(&peer);
        Self::new(dialer.settings.connect_with_connector_lazy(opener), peer)
    }
}

/// The current connection to an endpoint.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) dialer: Arc<Dialer>,
    connection: Mutex<Arc<PeerConnection>>,
}

impl Link {
    /// Creates a link that connects on the first call.
    pub(crate) fn lazy(dialer: Arc<Dialer>) -> Self {
        let connection = Mutex::new(PeerConnection::lazy(&dialer));
        Self { dialer, connection }
    }

    pub(crate) async fn connect(dialer: Arc<Dialer>) -> Result<Self, tonic::transport::Error> {
        let peer = PeerAddress::default();
        let opener = dialer.opener(&peer);
        let channel = dialer.settings.connect_with_connector(opener).await?;
        let connection = Mutex::new(PeerConnection::new(channel, peer));
        Ok(Self { dialer, connection })
    }

    /// The connection for a new call. One that is replaced stays open until its calls have ended.
    fn connection(&self) -> Arc<PeerConnection> {
        let mut connection = self.connection.lock();
        if connection.is_wrong.load(Ordering::Relaxed)
            && connection.created.elapsed() >= MIN_CONNECTION_AGE
        {
            *connection = PeerConnection::lazy(&self.dialer);
        }
        Arc::clone(&connection)
    }
}

/// Sends gRPC calls to a node. Cheap to clone.
///
/// Each call says which node and cluster it is meant for. If another process responds, later calls resolve the name
/// again and use a new connection. A call that the wrong node has refused fails like one that could not connect.
#[derive(Debug, Clone)]
pub struct Channel {
    pub(crate) link: Arc<Link>,
    pub(crate) node: Option<NodeId>,
    /// `None` if the calls do not say whom they are meant for, and any process may respond.
    pub(crate) cluster: Option<Arc<dyn ExpectedCluster>>,
}

impl Channel {
    async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let expected = NodeIdentity {
            node: self.node,
            cluster: self.cluster.as_ref().and_then(|cluster| cluster.id()),
        };
        if self.cluster.is_some() {
            request.headers_mut().insert(RECEIVER, expected.to_header());
        }

        let connection = self.link.connection();
        let response = connection.channel.clone().oneshot(request).await;
        let response = response.map_err(|error| Status::from_error(error.into()))?;
        let Some(cluster) = &self.cluster else {
            return Ok(response);
        };

        let responder = NodeIdentity::from_header(response.headers(), RESPONDER);
        let mismatch = find_mismatch(&response, responder, expected);
        let is_wrong = mismatch.is_some();
        connection.is_wrong.store(is_wrong, Ordering::Relaxed);
        let dialer = &self.link.dialer;
        match *connection.peer.lock() {
            Some(peer) if is_wrong => dialer.history.demote(peer),
            Some(peer) => dialer.history.confirm(peer),
            None => {}
        }

        let Some(why) = mismatch else {
            if let Some(id) = responder.and_then(|responder| responder.cluster) {
                cluster.on_response(id);
            }
            return Ok(response);
        };
        if let Some(node) = self.node {
            cluster.on_wrong_address(node, format!("At {}, {why}", dialer.to));
        }
        if response.headers().contains_key(MISDIRECTED) {
            return Err(Status::from_error(Box::new(ConnectError(why.into()))));
        }
        Ok(response)
    }
}

/// If a response shows that the connection leads to an unintended process, says why.
fn find_mismatch(
    response: &Response<Body>,
    responder: Option<NodeIdentity>,
    expected: NodeIdentity,
) -> Option<String> {
    let headers = response.headers();
    if headers.contains_key(MISDIRECTED) {
        let status = Status::from_header_map(headers)?;
        return Some(status.message().to_owned());
    }

    match responder {
        Some(responder) if responder.contradicts(expected) => {
            Some(format!("{responder} responds instead of {expected}"))
        }
        Some(_) => None,
        // Other servers do not know the method, and respond with an error.
        None => {
            let is_grpc = headers
                .get(http::header::CONTENT_TYPE)
                .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
            let has_failed = response.status() != StatusCode::OK
                || !is_grpc
                || headers.contains_key(Status::GRPC_STATUS);
            has_failed.then(|| "a server responds that is not a Quorate node".to_owned())
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().send(request).boxed()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::Empty;
    use hyper::server::conn::http2::Builder;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioExecutor;
    use tokio::net::TcpListener;
    use tokio::time::{interval, timeout};

    use super::*;
    use crate::Connector;

    #[derive(Debug)]
    struct AnyCluster;

    impl ExpectedCluster for AnyCluster {
        fn id(&self) -> Option<ClusterId> {
            None
        }
    }

    #[tokio::test]
    async fn a_healthy_connection_to_a_web_server_is_replaced() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let limit = Duration::from_secs(20);
        let connector = Connector::new(Transport::Plaintext, limit).expecting(Arc::new(AnyCluster));
        let channel = connector.channel(&address, None).unwrap();
        tokio::spawn(async move {
            let mut ticks = interval(Duration::from_millis(10));
            loop {
                ticks.tick().await;
                let _response = channel.clone().oneshot(Request::new(Body::empty())).await;
            }
        });

        let (first, _) = listener.accept().await.unwrap();
        let page = service_fn(async |_| Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())));
        let server = Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(first), page));
        assert!(timeout(limit, listener.accept()).await.is_ok());
    }
}
