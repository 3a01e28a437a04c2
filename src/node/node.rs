//! A running node: its start, its shutdown, and what makes it stop by itself.

use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::{counter, describe_counter};
use quorate_broker::{Broker, ShutdownOutcome};
use quorate_config::NodeSettings;
use quorate_console::{Metrics, Readiness};
use quorate_controller::{LivenessTiming, run_planner, run_transaction_timeouts};
use quorate_gateway::{Gateway, sweep_logins};
use quorate_insight::Insight;
use quorate_log::DataDirectory;
use quorate_metadata::{BrokerState, MetadataImage};
use quorate_quorum::{Quorum, QuorumHandle};
use quorate_rpc::{
    ClientServices, ControlLink, ControllerService, GrpcServices, Identity, LogControl,
    NodeServices, Peers, ReplicationLink, ReplicationService, TcpProber, serve_clients,
    serve_nodes,
};
use quorate_types::{DirectoryId, NodeId};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::configs::{broker_config, console, gateway_config, grpc_config, quorum_config};
use crate::error::NodeError;
use crate::gauges::Gauges;
use crate::kafka;
use crate::listen::listen;
use crate::tls::TlsKeeper;

/// How long open calls may take to end when a server stops.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Closing the metadata may take this long, even if the shutdown is late already.
const METADATA_CLOSE_TIMEOUT: Duration = Duration::from_secs(6);

/// A node that restarts under a new directory id must close its logs first. Their recovery may still be
/// running and take long.
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(3600);

/// Facilities of the process that the node uses if they are set.
#[derive(Clone, Default)]
pub struct NodeTools {
    /// Shows and changes the log level.
    pub log_level: Option<LogControl>,
    /// The recorder of the process's metrics.
    pub metrics: Option<Metrics>,
    /// Replaces the pause between confirmations of refusals (SEC-18), for a test that causes thousands of them.
    pub confirm_interval: Option<Duration>,
}

/// A running node. [`Node::run`] serves until it is told to stop.
pub struct Node {
    settings: NodeSettings,
    tools: NodeTools,
    directory: Arc<DataDirectory>,
    pub(crate) quorum: Quorum,
    pub(crate) broker: Broker,
    grpc: GrpcServices,
    client_address: SocketAddr,
    clients: ServerTask,
    kafka: ServerTask,
    internal: ServerTask,
    controller: JoinHandle<()>,
    helpers: JoinSet<()>,
    cancel: CancellationToken,
}

/// Why a node stops.
enum StopReason {
    Requested,
    /// The data directory is an older copy of itself. The quorum has admitted the node under this new
    /// directory id.
    OlderCopy(DirectoryId),
    /// The cluster has forgotten this node (OPS-43).
    Removed(String),
    Failed(NodeError),
}

/// A server's task, and how to stop it.
struct ServerTask {
    task: JoinHandle<Result<(), tonic::transport::Error>>,
    cancel: CancellationToken,
}

impl ServerTask {
    /// Spawns a server that ends when its token is cancelled.
    fn spawn<F>(serve: impl FnOnce(CancellationToken) -> F) -> Self
    where
        F: Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
    {
        let cancel = CancellationToken::new();
        let task = tokio::spawn(serve(cancel.clone()));
        Self { task, cancel }
    }

    /// Accepts no more calls. Open calls may take [`GRACE_PERIOD`], but not beyond `deadline`; then they are
    /// cut.
    async fn stop(mut self, deadline: Instant) {
        self.cancel.cancel();
        let cut_at = deadline.min(Instant::now() + GRACE_PERIOD);
        if timeout_at(cut_at, &mut self.task).await.is_err() {
            self.task.abort();
            // The port is free only when the task has ended.
            let _aborted = self.task.await;
        }
    }
}

fn computed_metrics(
    settings: &NodeSettings,
    directory: &Arc<DataDirectory>,
    broker: &Broker,
    quorum: &QuorumHandle,
    insight: &Insight,
) -> quorate_console::ComputedMetrics {
    let gauges = Gauges::new(
        settings.node_id,
        Arc::clone(directory),
        broker.clone(),
        quorum.clone(),
        insight.clone(),
    );
    Arc::new(move || gauges.render())
}

/// The two sides that every frontend uses: one serves clients, the other explains the cluster to people.
fn gateway_and_insight(
    settings: &NodeSettings,
    broker: &Broker,
    quorum: &QuorumHandle,
    tls: &TlsKeeper,
    tools: &NodeTools,
) -> (Gateway, Insight, Arc<Peers>) {
    let me = settings.node_id;
    let mut config = gateway_config(settings, &tls.tls);
    if let Some(interval) = tools.confirm_interval {
        config.confirm_interval = interval;
    }

    let peers = Arc::new(Peers::new(quorum.clone(), &tls.tls));
    let gateway = Gateway::new(me, broker.clone(), quorum.clone(), peers.clone(), config);
    let sources = (tls.clone(), gateway.clone(), quorum.clone());
    let security = move || sources.0.report(&sources.1, &sources.2.image());
    let insight = Insight::new(
        me,
        broker.clone(),
        quorum.clone(),
        peers.clone(),
        settings.given.clone(),
        security,
    );
    (gateway, insight, peers)
}

impl Node {
    /// Starts a node. It registers as soon as the metadata quorum has a leader.
    ///
    /// # Errors
    /// [`NodeError`], with the setting or directory that cannot be used.
    pub fn start(
        requested: NodeSettings,
        tools: NodeTools,
    ) -> BoxFuture<'static, Result<Self, NodeError>> {
        // In a box: otherwise each crate that waits for it compiles the whole node again.
        Box::pin(Self::assemble(requested, tools))
    }

    async fn assemble(requested: NodeSettings, tools: NodeTools) -> Result<Self, NodeError> {
        if tools.metrics.is_some() {
            describe_metrics();
        }
        // The listeners come first: if a port is taken, the start fails without touching the directory.
        let listener = listen("--listen", &requested.listen).await?;
        let nodes = listen("--internal-listen", &requested.internal_listen).await?;
        let (settings, kafka) = kafka::listen_for_clients(requested).await?;
        let directory = Arc::new(open_directory(&settings).await?);
        let client_address = address_of(&listener, &settings)?;
        let keeper = TlsKeeper::start(&settings).await;
        let (tls, cancel) = (&keeper.tls, CancellationToken::new());
        let config = quorum_config(&settings, &directory, tls);
        let quorum = Quorum::start(config, cancel.child_token()).await?;
        let handle = quorum.handle.clone();
        keeper.apply(&handle.image());
        let timing = LivenessTiming::new(settings.broker_session_timeout);
        let prober = Arc::new(TcpProber::new(tls));
        let (controller, controller_task) =
            quorate_controller::start(handle.clone(), prober, timing, cancel.child_token());
        let me = Identity {
            node: settings.node_id,
            incarnation: directory.incarnation(),
        };
        let broker = Broker::start(
            broker_config(&settings),
            Arc::clone(&directory),
            handle.clone(),
            Arc::new(ReplicationLink::new(me, handle.clone(), tls)),
            Arc::new(ControlLink::new(handle.clone(), tls)),
        )?;
        tls.set_clock(broker.cluster_clock());
        let (gateway, insight, peers) =
            gateway_and_insight(&settings, &broker, &handle, &keeper, &tools);
        let limits = grpc_config(&settings, tools.log_level.clone());
        let grpc = GrpcServices::new(gateway.clone(), insight.clone(), peers.clone(), limits);
        let services = NodeServices {
            quorum: handle.clone(),
            raft: quorum.service.clone(),
            controller: ControllerService::new(controller),
            replication: ReplicationService::new(me, broker.clone(), handle.clone()),
            grpc: grpc.clone(),
        };
        let internal = ServerTask::spawn(|cancel| {
            serve_nodes(nodes, settings.clone(), services, cancel).map(Ok)
        });
        let readiness = readiness_of(broker.clone());
        let mut helpers = JoinSet::new();
        let planner = run_planner(handle.clone(), peers, grpc.last_plan().clone());
        spawn_until_cancelled(&mut helpers, &cancel, planner);
        let timeouts = run_transaction_timeouts(handle.clone());
        spawn_until_cancelled(&mut helpers, &cancel, timeouts);
        let metrics = tools.metrics.clone().map(|metrics| {
            spawn_until_cancelled(&mut helpers, &cancel, metrics.clone().upkeep());
            spawn_until_cancelled(&mut helpers, &cancel, count_events(handle.clone()));
            (
                metrics,
                computed_metrics(&settings, &directory, &broker, &handle, &insight),
            )
        });
        let endpoints = quorate_console::router(gateway.clone(), readiness.clone(), metrics);
        let console = endpoints.merge(console(&gateway, insight.clone(), &settings));
        spawn_until_cancelled(&mut helpers, &cancel, insight.record_history());
        let renewals = keeper.clone().run(handle.clone(), gateway.clone());
        spawn_until_cancelled(&mut helpers, &cancel, renewals);
        spawn_until_cancelled(&mut helpers, &cancel, sweep_logins(gateway.clone()));
        let process = (settings.node_id, broker.clone(), handle.clone());
        let registered = kafka::registered(process, !kafka.is_empty()).boxed();
        let (server, of_kafka) = kafka::server(gateway, &settings, kafka);
        let services = ClientServices {
            grpc: grpc.clone(),
            console,
            kafka: of_kafka,
            is_ready: Box::new(move || readiness().is_ok()),
        };
        let clients =
            ServerTask::spawn(|cancel| serve_clients(listener, settings.clone(), services, cancel));
        let kafka = ServerTask::spawn(|cancel| server.serve(registered, cancel).map(Ok));
        let console = quorate_net::web_address(&settings.advertise, tls.has_certificate()) + "/";
        info!(node = %settings.node_id, clients = %client_address, console, "node started");
        let warnings = warn_of_shared_addresses(handle.clone(), settings.node_id);
        spawn_until_cancelled(&mut helpers, &cancel, warnings);
        let keeping = keep_cluster_id(handle, directory.clone(), cancel.child_token());
        helpers.spawn(keeping);
        Ok(Self {
            settings,
            tools,
            directory,
            quorum,
            broker,
            grpc,
            client_address,
            clients,
            kafka,
            internal,
            controller: controller_task,
            helpers,
            cancel,
        })
    }

    /// The address on which this node listens for clients.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Whether this node serves as a member of the cluster.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn ready(&self) -> Result<(), String> {
        self.broker.ready()
    }

    /// Runs until `stop`, then shuts down in order. Returns early, with an error, if a part of the node
    /// fails.
    ///
    /// # Errors
    /// [`NodeError::Died`]; [`NodeError::NotClosed`] if something hangs during the shutdown; any other if the
    /// node had to restart under a new directory id and could not.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, Result<(), NodeError>> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(mut self, stop: CancellationToken) -> Result<(), NodeError> {
        loop {
            let mut successor = self.quorum.handle.new_directory_id();
            let mut removal = self.quorum.handle.removal();
            let reason = tokio::select! {
                () = stop.cancelled() => StopReason::Requested,
                Ok(why) = removal.wait_for(Option::is_some) => StopReason::Removed(why.clone().unwrap_or_default()),
                next = successor.wait_for(Option::is_some) => match next.ok().and_then(|id| *id) {
                    Some(id) => StopReason::OlderCopy(id),
                    None => StopReason::Requested,
                },
                error = self.wait_for_failure() => StopReason::Failed(error),
            };
            match reason {
                StopReason::Requested => return self.shut_down().await,
                StopReason::OlderCopy(id) => {
                    self = tokio::select! {
                        restarted = self.restart_as(id) => restarted?,
                        () = stop.cancelled() => {
                            let part = "the data directory, which was getting a new id,";
                            let reason = "the node was stopped in the meantime".to_owned();
                            return Err(NodeError::NotClosed { part, reason });
                        }
                    }
                }
                // It has no replicas to hand over. This is no failure, so that a supervisor does not start it again.
                StopReason::Removed(why) => {
                    warn!("{why}");
                    return Ok(());
                }
                // No orderly shutdown: the broken part might hang. The next start recovers the logs.
                StopReason::Failed(error) => {
                    error!(%error, "the node is stopping");
                    return Err(error);
                }
            }
        }
    }

    /// Restarts the node under a new directory id, like a new disk that already has records (R9).
    async fn restart_as(self, directory: DirectoryId) -> Result<Self, NodeError> {
        warn!(%directory, "the data directory is an older copy of itself; restarting with a new directory id");
        let (settings, tools) = (self.settings.clone(), self.tools.clone());
        let closed = Arc::clone(&self.directory);
        self.close(Instant::now() + MAX_RECOVERY_TIME).await?;
        closed.change_id(directory)?;
        // Clients may keep connections open, and those keep the directory locked.
        closed.release();
        Self::start(settings, tools).await
    }

    /// Returns when an essential part has ended unexpectedly.
    async fn wait_for_failure(&mut self) -> NodeError {
        let mut failure = self.quorum.handle.failure();
        let died = |part, reason: String| NodeError::Died { part, reason };
        let why = |result: Result<Result<(), tonic::transport::Error>, tokio::task::JoinError>| {
            match result {
                Ok(Ok(())) => "it exited unexpectedly".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(panicked) => panicked.to_string(),
            }
        };
        tokio::select! {
            changed = failure.wait_for(Option::is_some) => {
                let reason = changed.ok().and_then(|failed| failed.clone());
                died("the metadata quorum", reason.unwrap_or_default())
            }
            reason = self.broker.wait_for_failure() => died("the partition service", reason),
            result = &mut self.clients.task => died("the server for clients", why(result)),
            result = &mut self.kafka.task => died("the server for Kafka clients", why(result)),
            result = &mut self.internal.task => died("the server for nodes", why(result)),
            result = &mut self.controller => {
                died("the controller", result.err().map_or_else(String::new, |e| e.to_string()))
            }
        }
    }

    async fn shut_down(self) -> Result<(), NodeError> {
        // A node that is not registered leads nothing and has appended nothing.
        let registered = self.broker.wait_registered(GRACE_PERIOD).await;
        let shutdown_timeout = if registered {
            self.settings.shutdown_timeout
        } else {
            Duration::ZERO
        };
        // One deadline for all waits on other nodes: without a quorum, every one of them would time out.
        let deadline = Instant::now() + shutdown_timeout + GRACE_PERIOD;
        info!(
            "shutting down; waiting for the controller to move partition leadership to other nodes"
        );
        match self.broker.controlled_shutdown(shutdown_timeout).await {
            ShutdownOutcome::Released => {}
            ShutdownOutcome::TimedOut => warn!(
                ?shutdown_timeout,
                "the controller did not move all partition leadership in time; stopping anyway"
            ),
            ShutdownOutcome::NoController => {
                warn!(
                    "no controller is responding, so partition leadership cannot be moved; stopping anyway"
                );
            }
        }
        if timeout_at(deadline, self.quorum.handle.transfer_leadership())
            .await
            .is_err()
        {
            warn!("no other node took over the metadata leadership in time");
        }
        let members_deadline = deadline.min(Instant::now() + GRACE_PERIOD);
        if timeout_at(members_deadline, self.grpc.end_subscriptions())
            .await
            .is_err()
        {
            warn!("some group members connected to this node could not leave their groups in time");
        }
        self.close(deadline).await?;
        info!("stopped");
        Ok(())
    }

    /// Stops all parts in order. None of them may take longer than until `deadline`.
    async fn close(self, deadline: Instant) -> Result<(), NodeError> {
        tokio::join!(self.clients.stop(deadline), self.kafka.stop(deadline));
        let time_left = deadline.saturating_duration_since(Instant::now());
        let not_closed = |part, reason| NodeError::NotClosed { part, reason };
        let closed = self.broker.stop(time_left).await;
        let clean = closed.map_err(|why| not_closed("the partitions' logs", why))?;
        let directory = self.directory;
        let mark = tokio::task::spawn_blocking(move || {
            // This comes after the last flush, so the next start finds every record on the disk.
            if let Some(epoch) = clean
                && let Err(error) = directory.write_clean(epoch)
            {
                error!(%error, "could not write the clean-shutdown marker, so the logs will be checked at the next start");
            }
        });
        self.cancel.cancel();
        let metadata = async {
            let _died = mark.await;
            let _ended = self.helpers.join_all().await;
            self.quorum.shutdown().await;
        };
        let extended = deadline.max(Instant::now() + METADATA_CLOSE_TIMEOUT);
        timeout_at(extended, metadata).await.map_err(|_elapsed| {
            let reason = "closing it timed out; check whether the disk is hanging";
            not_closed("the metadata log", reason.to_owned())
        })?;
        self.internal.stop(extended).await;
        Ok(())
    }
}

async fn open_directory(settings: &NodeSettings) -> Result<DataDirectory, NodeError> {
    let (root, node, delay) = (
        settings.data_dir.clone(),
        settings.node_id,
        Duration::from_millis(settings.test_fsync_delay_ms),
    );
    let opening = tokio::task::spawn_blocking(move || DataDirectory::open(&root, node, delay));
    let directory = opening.await.map_err(|panicked| NodeError::Died {
        part: "opening the data directory",
        reason: panicked.to_string(),
    })??;
    // The metadata has the keys of users (SEC-29). A volume may belong to somebody else, who decides then.
    let _not_ours = std::fs::set_permissions(&settings.data_dir, Permissions::from_mode(0o700));
    directory.space().set_reserve(settings.disk_reserve);
    directory.remove_deleted_after(settings.delete_grace);
    Ok(directory)
}

fn spawn_until_cancelled(
    tasks: &mut JoinSet<()>,
    cancel: &CancellationToken,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let until = cancel.child_token();
    tasks.spawn(async move {
        until.run_until_cancelled(task).await;
    });
}

fn readiness_of(broker: Broker) -> Readiness {
    Arc::new(move || broker.ready())
}

/// Registers the help texts and units of the metrics.
fn describe_metrics() {
    quorate_net::describe_metrics();
    quorate_gateway::describe_metrics();
    quorate_rpc::describe_metrics();
    quorate_kafka::describe_metrics();
    quorate_broker::describe_metrics();
    quorate_log::describe_metrics();
    describe_counter!(
        "quorate_cluster_events_total",
        "Cluster events that this node has applied, such as elections, ISR changes and fencings, by kind"
    );
}

/// Counts the cluster's events by kind.
async fn count_events(quorum: QuorumHandle) {
    let mut events = quorum.subscribe_events();
    loop {
        match events.recv().await {
            Ok(event) => {
                let kind = event.kind.name();
                counter!("quorate_cluster_events_total", "kind" => kind).increment(1);
            }
            Err(RecvError::Lagged(missed)) => {
                counter!("quorate_cluster_events_total", "kind" => "missed").increment(missed);
            }
            Err(RecvError::Closed) => return,
        }
    }
}

/// Warns once this node is active if it shares an address for clients with another one.
async fn warn_of_shared_addresses(quorum: QuorumHandle, me: NodeId) {
    let mut images = quorum.images();
    let is_active = |image: &Arc<MetadataImage>| {
        image
            .broker(me)
            .is_some_and(|broker| broker.state == BrokerState::Active)
    };
    let Ok(image) = images.wait_for(is_active).await else {
        return;
    };
    for shared in image.shared_addresses() {
        if shared.nodes.contains(&me) {
            warn!("{shared}");
        }
    }
}

/// Writes the cluster's id into the data directory once the metadata has it.
async fn keep_cluster_id(
    quorum: QuorumHandle,
    directory: Arc<DataDirectory>,
    cancel: CancellationToken,
) {
    let mut images = quorum.images();
    let cluster_id = async {
        let image = images.wait_for(|image| image.cluster_id().is_some()).await;
        image.ok().and_then(|known| known.cluster_id())
    };
    let Some(Some(id)) = cancel.run_until_cancelled(cluster_id).await else {
        return;
    };
    let written = tokio::task::spawn_blocking(move || directory.set_cluster_id(id)).await;
    match written {
        Ok(Ok(())) => info!(cluster = %id, "member of the cluster"),
        Ok(Err(error)) => error!(%error, "could not write the cluster's id to the data directory"),
        Err(error) => error!(%error, "writing the cluster's id to the data directory panicked"),
    }
}

/// The address at which clients are served, with the port that the system has chosen if the setting has 0.
fn address_of(
    listener: &tokio::net::TcpListener,
    settings: &NodeSettings,
) -> Result<SocketAddr, NodeError> {
    listener.local_addr().map_err(|source| NodeError::Listen {
        setting: "--listen",
        address: settings.listen.clone(),
        source,
    })
}
