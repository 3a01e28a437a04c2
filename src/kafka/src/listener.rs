//! Accepts the connections of Kafka clients, and starts a task for each.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::future::join_all;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use quorate_gateway::{Gateway, Logins, client_span};
use quorate_macros::boxed;
use quorate_net::{Accepted, ConnectionQuota, Handshakes, Incoming, LogLimit, SharedLimit};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::all_topics::AllTopicsCache;
use crate::connection;
use crate::conversion::Conversions;
use crate::frames::{Frames, ReceiveBudget};
use crate::redirects::RedirectHistory;
use crate::session::fetches::{FetchState, SessionIds};
use crate::session::layout::LayoutTracker;
use crate::session::members::MEMBER_MEMORY_BYTES;
use crate::session::software::ClientSoftware;
use crate::session::{BrokerSetting, CLIENT_PORT, SaslState, Session, Shared};

/// The port's name in metrics and logs.
const PORT: &str = "kafka";
/// The idle time before the first TCP keepalive probe.
const KEEPALIVE_TIME: Duration = Duration::from_secs(60);
/// The interval between TCP keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after `accept` fails, which can mean that the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long connections wait for the registration of a node that needs no other one for it.
const REGISTRATION_WAIT: Duration = Duration::from_secs(5);

/// A listener for Kafka clients.
pub struct Listener {
    /// The listener's name. Responses give each broker's address for the listener of the same name.
    pub name: String,
    /// The bound socket.
    pub socket: TcpListener,
}

/// Limits and settings of the Kafka frontend.
#[derive(Debug, Clone)]
pub struct KafkaConfig {
    /// Maximum number of open connections, for all listeners together.
    pub max_connections: usize,
    /// The memory for requests that are being received, in bytes.
    pub request_bytes: usize,
    /// The time within which a request must arrive completely. Also the longest time for which a client may read
    /// nothing of a response.
    pub receive_timeout: Duration,
    /// A connection without a request for this long is closed, unless its worker has locks (Q16).
    pub idle_timeout: Duration,
    /// Whether this node is configured as the only controller, so that it can register at once.
    pub is_only_controller: bool,
    /// Whether a Metadata request for a topic that does not exist may create it.
    pub auto_create_topics: bool,
    /// The settings that `DescribeConfigs` reports for this node.
    pub broker_settings: Vec<BrokerSetting>,
}

/// Serves Kafka clients.
pub struct KafkaServer {
    gateway: Gateway,
    shared: Arc<Shared>,
    config: KafkaConfig,
    listeners: Vec<Listener>,
    from_client_port: mpsc::Receiver<Accepted>,
}

impl KafkaServer {
    /// Creates a server on top of this node's gateway. `from_client_port` delivers the Kafka connections that arrive
    /// on the client port, which is shared with gRPC and the console.
    pub fn new(
        gateway: Gateway,
        config: KafkaConfig,
        listeners: Vec<Listener>,
        from_client_port: mpsc::Receiver<Accepted>,
    ) -> Self {
        Self {
            gateway,
            shared: Arc::new(Shared {
                auto_create_topics: config.auto_create_topics,
                broker_settings: config.broker_settings.clone(),
                all_topics: AllTopicsCache::default(),
                log_limit: LogLimit::default(),
                members: Mutex::default(),
                share_sessions: Mutex::default(),
                member_memory: SharedLimit::new(MEMBER_MEMORY_BYTES),
                conversions: Conversions::default(),
                layout: LayoutTracker::default(),
                fetch_session_ids: SessionIds::default(),
            }),
            config,
            listeners,
            from_client_port,
        }
    }

    /// Serves until `cancel` fires, and then answers the requests that have already started. Until the node is
    /// `registered` in the cluster, every connection is closed, so that clients try their next bootstrap address. The only
    /// controller lets them wait instead, because the Java client fails its requests while it backs off from a closed one.
    #[boxed]
    pub async fn serve(self, registered: BoxFuture<'static, ()>, cancel: CancellationToken) {
        let Self {
            gateway,
            shared,
            config,
            listeners,
            mut from_client_port,
        } = self;

        let rejecting = async {
            if config.is_only_controller {
                tokio::time::sleep(REGISTRATION_WAIT).await;
            }
            reject_connections(&listeners, &mut from_client_port).await
        };
        tokio::select! {
            () = registered => {}
            never = rejecting => match never {},
            () = cancel.cancelled() => return,
        }

        let connections = Arc::new(Connections {
            handshakes: Handshakes::with_clients(gateway.config().tls.clone()),
            gateway,
            shared,
            budget: ReceiveBudget::new(config.request_bytes),
            quota: ConnectionQuota::new(PORT, config.max_connections),
            config,
            cancel: cancel.clone(),
        });

        let mut accepting = JoinSet::new();
        for listener in listeners {
            let incoming = Incoming::new(listener.socket, Arc::clone(&connections.quota));
            let port = (incoming, connections.handshakes.clone());
            let accepted = stream::unfold(port, async |(mut incoming, handshakes)| {
                let next = incoming.next(|| handshakes.needs_login()).await;
                Some((next, (incoming, handshakes)))
            });
            accepting.spawn(Arc::clone(&connections).accept(listener.name, accepted.boxed()));
        }

        let sharing_port = stream::unfold(from_client_port, async |mut receiver| {
            let accepted = receiver.recv().await?;
            Some((accepted, receiver))
        });
        accepting.spawn(connections.accept(CLIENT_PORT.to_owned(), sharing_port.boxed()));
        let _ended = accepting.join_all().await;
    }
}

/// Closes every incoming connection, so that clients try their next bootstrap address instead of waiting for a
/// response.
async fn reject_connections(
    listeners: &[Listener],
    from_client_port: &mut mpsc::Receiver<Accepted>,
) -> Infallible {
    let accept_loops = listeners.iter().map(|listener| async {
        loop {
            if listener.socket.accept().await.is_err() {
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    });
    let drain = async { while from_client_port.recv().await.is_some() {} };
    let _: (Vec<()>, ()) = tokio::join!(join_all(accept_loops), drain);
    std::future::pending().await
}

/// The state that the connections of all listeners share.
struct Connections {
    gateway: Gateway,
    shared: Arc<Shared>,
    config: KafkaConfig,
    handshakes: Handshakes,
    budget: ReceiveBudget,
    quota: Arc<ConnectionQuota>,
    cancel: CancellationToken,
}

impl Connections {
    /// Serves the connections of a listener until the server stops.
    async fn accept(self: Arc<Self>, listener: String, mut incoming: BoxStream<'static, Accepted>) {
        let name: Arc<str> = listener.into();
        let mut tasks = JoinSet::new();

        loop {
            let next = tokio::select! {
                () = self.cancel.cancelled() => break,
                accepted = incoming.next() => accepted,
            };
            let Some(accepted) = next else { break };

            let task = Arc::clone(&self).serve(Arc::clone(&name), accepted);
            tasks.spawn(task);
            while tasks.try_join_next().is_some() {}
        }

        drop(incoming);
        let _ended = tasks.join_all().await;
    }

    async fn serve(self: Arc<Self>, listener: Arc<str>, accepted: Accepted) {
        accepted
            .stream
            .keep_alive(KEEPALIVE_TIME, KEEPALIVE_INTERVAL);

        let idle_timeout = self.config.idle_timeout;
        let accepted = match &*listener {
            CLIENT_PORT => Some(accepted),
            // Boxed, so that the connection's task does not reserve memory for the handshake after it is complete.
            _ => {
                let handshake = Box::pin(self.handshakes.complete(accepted, idle_timeout));
                self.cancel.run_until_cancelled(handshake).await.flatten()
            }
        };
        let Some(accepted) = accepted else { return };

        let logins = Logins::new(&self.gateway, &accepted.peer);
        let caller = self.gateway.caller(logins.by_connection());
        let mut session = Session {
            fetches: FetchState::default(),
            fetch_set: caller.logs().partition_set(),
            redirects: RedirectHistory::default(),
            connection: caller.transactions().open_connection(),
            shared: Arc::clone(&self.shared),
            span: client_span(&caller, "kafka", None),
            caller,
            listener,
            peer: accepted.peer,
            tenant: None,
            logins,
            sasl: SaslState::Idle,
            has_bare_sasl: false,
            last_reported: None,
            has_served_request: false,
            login_requests: 0,
            refresh: None,
            batch_order: Arc::default(),
            software: ClientSoftware::Other,
            software_name: String::new(),
            last_request_at: Instant::now(),
            open: accepted.open,
        };

        // Charge the connection to its principal now only if the client has a certificate or needs no login. A client
        // that is about to authenticate with SASL must not be charged to ANONYMOUS, because anyone can exhaust that
        // principal's share of connections.
        if session.peer.certificate.is_some() || !session.peer.is_pending() {
            session.claim_connection();
        }

        let timeout = self.config.receive_timeout;
        let (reader, writer) = tokio::io::split(accepted.stream);
        let frames = Frames::new(reader, timeout, idle_timeout, self.budget.clone());
        let stop = self.cancel.cancelled();
        tokio::select! {
            () = connection::serve(frames, writer, session, timeout, &self.shared.log_limit, stop) => {}
            _ = accepted.displaced => {}
        }
    }
}
