//! Listeners and the servers behind them.

use std::time::Duration;

use axum::Router;
use quorate_config::{INTERNAL_CONNECTIONS, NodeSettings, OTHER_REQUEST_BYTES};
use quorate_net::{
    Accepted, ConnectionLimits, Handshakes, MESSAGE_BYTES, accept, serve_http2, tune_server,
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
use quorate_rpc::{
    AdmissionLimits, ControllerService, Edge, ReplicationService, with_access_control,
    with_admission_control, with_cluster_check,
};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::{Health, HealthServer};

use crate::error::NodeError;

/// A connection is closed after this long without a byte from the client. HTTP/2 clients answer pings, so a
/// live one sends something every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new connection may take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a listener.
pub(crate) async fn listen(setting: &'static str, address: &str) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address)
        .await
        .map_err(|source| NodeError::Listen {
            setting,
            address: address.to_owned(),
            source,
        })
}

/// The limits of a port, and its name in metrics and logs.
#[derive(Clone, Copy)]
pub(crate) struct Port {
    name: &'static str,
    connections: ConnectionLimits,
    admission: AdmissionLimits,
    streams_per_connection: u32,
}

impl Port {
    pub(crate) fn new(name: &'static str, settings: &NodeSettings) -> Self {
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
}

impl Port {
    /// The port for nodes. A node forwards the requests of many clients over one connection, so a connection
    /// may have as many streams as the node takes requests.
    pub(crate) fn internal(settings: &NodeSettings) -> Self {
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
    with_admission_control(
        with_access_control(routes.prepare().into_axum_router(), edge.gateway().clone()),
        port.name,
        port.admission,
    )
}

/// Adds the health service outside the limits: it must answer under any load.
fn with_health<H: Health>(router: Router, health: HealthServer<H>) -> Router {
    let path = format!("/{}/{{*method}}", HealthServer::<H>::NAME);
    router.route_service(&path, health)
}

/// Serves clients until `cancel`. Connections of Kafka clients go to `kafka`.
pub(crate) async fn serve_clients<H: Health>(
    listener: TcpListener,
    kafka: mpsc::Sender<Accepted>,
    port: Port,
    edge: Edge,
    health: HealthServer<H>,
    console: Router,
    cancel: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    let router = with_health(client_services(&edge, &port), health).merge(console);
    let server = tune_server(Server::builder()).accept_http1(true);
    let handshakes = Handshakes::with_clients(edge.gateway().config().tls.clone());
    let incoming = accept(
        listener,
        port.name,
        port.connections,
        handshakes,
        Some(kafka),
    );
    server
        .max_concurrent_streams(port.streams_per_connection)
        .add_routes(Routes::from(router))
        .serve_with_incoming_shutdown(incoming, cancel.cancelled())
        .await
}

/// The services that nodes offer to each other.
pub(crate) struct NodeServices {
    pub(crate) quorum: QuorumHandle,
    pub(crate) raft: RaftService,
    pub(crate) controller: ControllerService,
    pub(crate) replication: ReplicationService,
    pub(crate) edge: Edge,
}

/// Serves nodes until `cancel`. The limits apply to forwarded requests only. Raft, sessions and replication
/// keep the cluster together and must work under any load.
pub(crate) async fn serve_nodes(
    listener: TcpListener,
    port: Port,
    services: NodeServices,
    cancel: CancellationToken,
) {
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
