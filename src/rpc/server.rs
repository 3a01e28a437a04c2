//! The two gRPC servers of a node: one on the port for clients, and one on the port for other nodes.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use futures::future::{try_join, try_join_all};
use futures::{Stream, StreamExt};
use quorate_auth::{Mode, Tenant};
use quorate_config::{INTERNAL_CONNECTIONS, NodeSettings, OTHER_REQUEST_BYTES};
use quorate_gateway::{Gateway, Logins};
use quorate_macros::boxed;
use quorate_net::{
    Accepted, Connection, ConnectionLimits, Handshakes, MESSAGE_BYTES, Peer, accept, serve_http2,
    tune_server,
};
use quorate_proto::internal::controller_server::ControllerServer;
use quorate_proto::v1::FILE_DESCRIPTOR_SET;
use quorate_proto::v1::admin_server::AdminServer;
use quorate_proto::v1::cluster_server::ClusterServer;
use quorate_proto::v1::consumer_server::ConsumerServer;
use quorate_proto::v1::groups_server::GroupsServer;
use quorate_proto::v1::producer_server::ProducerServer;
use quorate_proto::v1::replicas_server::ReplicasServer;
use quorate_proto::v1::security_server::SecurityServer;
use quorate_proto::v1::transactions_server::TransactionsServer;
use quorate_quorum::{QuorumHandle, RaftService};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

use crate::access::with_access_control;
use crate::admission::{Admission, AdmissionLimits, with_limit_before_login};
use crate::calls::with_call_metrics;
use crate::cluster_check::with_cluster_check;
use crate::control::ControllerService;
use crate::edge::Edge;
use crate::replication::ReplicationService;
use crate::windows::{WINDOWS, WindowBudget, stream_window};

/// A connection is closed after this long without a byte from the client. HTTP/2 clients answer pings, so a
/// live one sends something every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new connection may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the status in `grpc.health.v1` is updated.
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);

/// The limits of a port, and its name in metrics and logs.
struct Port {
    name: &'static str,
    connections: ConnectionLimits,
    admission: AdmissionLimits,
    streams_per_connection: u32,
}

impl Port {
    fn new(name: &'static str, settings: &NodeSettings) -> Self {
        Self {
            name,
            connections: ConnectionLimits {
                connections: settings.max_connections,
                idle: IDLE_TIMEOUT,
                first_byte: FIRST_BYTE_TIMEOUT,
            },
            admission: AdmissionLimits {
                requests: settings.max_requests,
                streams: settings.max_streams,
                request_bytes: settings.request_bytes,
                other_bytes: OTHER_REQUEST_BYTES,
                receive_timeout: settings.receive_timeout,
            },
            streams_per_connection: settings.max_streams_per_connection,
        }
    }

    /// The port for nodes. A node forwards the requests of many clients over one connection, so a connection
    /// may have as many streams as the node takes requests.
    fn internal(settings: &NodeSettings) -> Self {
        let port = Self::new("internal", settings);
        let streams = u32::try_from(settings.max_requests).unwrap_or(u32::MAX);
        Self {
            connections: ConnectionLimits {
                connections: INTERNAL_CONNECTIONS,
                ..port.connections
            },
            streams_per_connection: port.streams_per_connection.max(streams),
            ..port
        }
    }
}

/// The services for clients, behind the port's limits. Nodes forward requests to the same services.
fn client_services(edge: &Edge, port: &Port) -> Router {
    let mut builder = Routes::builder();
    builder
        .add_service(
            ProducerServer::new(edge.clone())
                .max_decoding_message_size(MESSAGE_BYTES)
                .max_encoding_message_size(MESSAGE_BYTES),
        )
        .add_service(ConsumerServer::new(edge.clone()).max_encoding_message_size(MESSAGE_BYTES))
        .add_service(AdminServer::new(edge.clone()))
        .add_service(GroupsServer::new(edge.clone()).max_encoding_message_size(MESSAGE_BYTES))
        .add_service(
            TransactionsServer::new(edge.clone())
                .max_decoding_message_size(MESSAGE_BYTES)
                .max_encoding_message_size(MESSAGE_BYTES),
        )
        .add_service(ClusterServer::new(edge.clone()))
        .add_service(ReplicasServer::new(edge.clone()))
        .add_service(SecurityServer::new(edge.clone()).max_encoding_message_size(MESSAGE_BYTES));
    let set = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    const GOOD: &str = "the descriptors were encoded by the build";
    let routes = builder
        .routes()
        .add_service(set().build_v1().expect(GOOD))
        .add_service(set().build_v1alpha().expect(GOOD));

    let services = routes.prepare().into_axum_router();
    let admission = Admission::new(port.name, port.admission);
    let services = with_access_control(services, edge.gateway().clone(), admission);
    with_call_metrics(services, port.name)
}

/// Adds the health service outside the limits: it must answer under any load.
fn with_health<H: Health>(router: Router, health: HealthServer<H>) -> Router {
    let path = format!("/{}/{{*method}}", HealthServer::<H>::NAME);
    router.route_service(&path, health)
}

/// Keeps `grpc.health.v1` up to date with the node's readiness: for the node as a whole, and for the
/// services that need a ready node.
async fn update_health(reporter: HealthReporter, is_ready: impl Fn() -> bool) -> Infallible {
    let mut reported = None;
    let mut tick = quorate_net::aligned_interval(HEALTH_INTERVAL);
    loop {
        tick.tick().await;
        let status = if is_ready() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        if reported == Some(status) {
            continue;
        }
        reported = Some(status);
        for service in [
            "",
            ProducerServer::<Edge>::NAME,
            ConsumerServer::<Edge>::NAME,
            GroupsServer::<Edge>::NAME,
        ] {
            reporter.set_service_status(service, status).await;
        }
    }
}

/// A client certificate is a login, even if the client makes no call for a while. Returns the tenant that the connection
/// counts toward.
fn log_in_by_certificate(gateway: &Gateway, peer: &Peer) -> Option<Tenant> {
    peer.certificate.as_ref()?;

    let caller = gateway.caller(Logins::new(gateway, peer).by_connection(), false);
    // If the certificate's share is used up, each call gets that error, unless it has another login.
    caller.on(peer).claim().ok().flatten()
}

/// Passes each new connection to the server for its HTTP/2 window. `servers` has one entry for each of [`WINDOWS`].
async fn dispatch_connections(
    incoming: impl Stream<Item = io::Result<Connection>>,
    gateway: Gateway,
    budget: WindowBudget,
    servers: Vec<mpsc::Sender<Connection>>,
) {
    let mut incoming = pin!(incoming);
    while let Some(Ok(mut connection)) = incoming.next().await {
        let peer = connection.connect_info();
        let tenant = log_in_by_certificate(&gateway, &peer);

        let (_, mode) = gateway.security();
        let (tier, permit) = match mode {
            Mode::On => budget.choose(tenant, peer.address.ip()),
            Mode::Off | Mode::Trial => (0, None),
        };
        if let Some(permit) = permit {
            connection.hold_window(permit);
        }

        if servers[tier].send(connection).await.is_err() {
            return;
        }
    }
}

/// The services on the port for clients.
pub struct ClientServices {
    /// The gRPC services.
    pub edge: Edge,
    /// The console and the other HTTP endpoints.
    pub console: Router,
    /// Receives the connections on which a client speaks Kafka's protocol.
    pub kafka: mpsc::Sender<Accepted>,
    /// Whether the node is ready, for the gRPC health service.
    pub is_ready: Box<dyn Fn() -> bool + Send>,
}

/// Serves clients until `cancel`, and then until their open calls have ended.
///
/// # Errors
/// If the server fails.
#[boxed]
pub async fn serve_clients(
    listener: TcpListener,
    settings: NodeSettings,
    services: ClientServices,
    cancel: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let port = Port::new("clients", &settings);
    let (reporter, health) = health_reporter();
    let others = with_limit_before_login(with_health(services.console, health));
    let router = client_services(&services.edge, &port).merge(others);

    let gateway = services.edge.gateway().clone();
    let handshakes = Handshakes::with_clients(gateway.config().tls.clone());
    let incoming = accept(
        listener,
        port.name,
        port.connections,
        handshakes,
        Some(services.kafka),
    );

    // All connections of a server have the same window, so there is one server for each size. They share the port's limits.
    let mut senders = Vec::new();
    let mut servers = Vec::new();
    for window in WINDOWS {
        let (sender, receiver) = mpsc::channel(1);
        let connections = ReceiverStream::new(receiver).map(Ok::<Connection, io::Error>);
        let server = tune_server(Server::builder(), window)
            .initial_stream_window_size(stream_window(window))
            .accept_http1(true)
            .max_concurrent_streams(port.streams_per_connection)
            .add_routes(Routes::from(router.clone()))
            .serve_with_incoming_shutdown(connections, cancel.cancelled());
        senders.push(sender);
        servers.push(server);
    }

    let budget = WindowBudget::new(settings.request_bytes);
    let dispatching = async {
        let dispatch = dispatch_connections(incoming, gateway, budget, senders);
        cancel.run_until_cancelled(dispatch).await;
        Ok(())
    };

    tokio::select! {
        result = try_join(dispatching, try_join_all(servers)) => result.map(drop),
        never = update_health(reporter, services.is_ready) => match never {},
    }
}

/// The services that nodes offer to each other.
pub struct NodeServices {
    /// Supplies the cluster id, which every caller must share.
    pub quorum: QuorumHandle,
    /// Raft's messages.
    pub raft: RaftService,
    /// Sessions with the active controller.
    pub controller: ControllerService,
    /// Streams between leaders and followers.
    pub replication: ReplicationService,
    /// Client requests that another node has forwarded.
    pub edge: Edge,
}

/// Serves nodes until `cancel`. The limits apply to forwarded requests only. Raft, sessions and replication
/// keep the cluster together and must work under any load.
#[boxed]
pub async fn serve_nodes(
    listener: TcpListener,
    settings: NodeSettings,
    services: NodeServices,
    cancel: CancellationToken,
) {
    let port = Port::internal(&settings);
    let forwarded = client_services(&services.edge, &port);
    let runtime_choice = services.replication.runtime_choice();
    let own = Routes::new(services.raft.into_server())
        .add_service(ControllerServer::new(services.controller))
        .prepare()
        .into_axum_router()
        .reset_fallback();
    let router = with_cluster_check(forwarded.merge(own), services.quorum);
    let router = router.merge(services.replication.router());
    let handshakes = Handshakes::with_nodes(services.edge.gateway().config().tls.clone());
    let incoming = accept(listener, port.name, port.connections, handshakes, None);
    let streams = port.streams_per_connection;
    serve_http2(
        incoming,
        router.with_state(()),
        streams,
        runtime_choice,
        cancel,
    )
    .await;
}
