//! The state that all client services share: the gateway, the limits, and the connections to other nodes.

mod admin;
mod cluster;
pub(crate) mod control;
mod links;
mod partitions;
mod protection;
mod recovery;
mod replicas;
mod security;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use quorate_controller::LastPlan;
use quorate_gateway::Gateway;
use quorate_insight::Insight;
use quorate_macros::boxed;
use quorate_net::SharedLimit;
use quorate_types::{InvalidValue, NodeId};

use crate::forwarding::peers::Peers;
use crate::producer::forwarding::{LeaderStreams, ProduceForwarder};
use crate::queues::pool::PooledWorkers;
use crate::subscribe::shutdown::Subscriptions;

/// Maximum number of fetches in progress on all `FetchStream` calls. Each takes 2 to 3 KiB.
const MAX_STREAMED_FETCHES: usize = 32_768;

/// Timeouts and limits of the services.
#[derive(Clone)]
pub struct GrpcConfig {
    /// A stream ends when its client has not read a response for this long.
    pub client_read_timeout: Duration,
    /// Maximum number of heartbeats that wait for a new assignment, on this node or at their coordinators. Further
    /// heartbeats are answered immediately.
    pub waiting_members: usize,
    /// Reads and changes the log level, if the process allows it.
    pub log_level: Option<LogControl>,
    /// Reads the latest log lines, if the process keeps them.
    pub recent_log: Option<RecentLog>,
}

/// Sets the process's log level if a value is passed. Returns the level that is now in effect.
pub type LogControl = Arc<dyn Fn(Option<&str>) -> Result<String, InvalidValue> + Send + Sync>;

/// Returns the process's latest log lines.
pub type RecentLog = Arc<dyn Fn() -> String + Send + Sync>;

impl Default for GrpcConfig {
    fn default() -> Self {
        Self {
            client_read_timeout: Duration::from_secs(30),
            waiting_members: 8_192,
            log_level: None,
            recent_log: None,
        }
    }
}

/// The implementation of all gRPC services for clients. Cheap to clone.
#[derive(Clone)]
pub struct GrpcServices {
    state: Arc<SharedState>,
}

struct SharedState {
    gateway: Gateway,
    insight: Insight,
    config: GrpcConfig,
    peers: Arc<Peers>,
    /// Heartbeats that wait for a new assignment.
    waiting_heartbeats: SharedLimit,
    streamed_fetches: SharedLimit,
    subscriptions: Subscriptions,
    pooled_workers: PooledWorkers,
    transaction_writes: ProduceForwarder,
    last_plan: LastPlan,
    /// Held while a backup is encoded and sent, because each needs as much memory as the encoded image.
    backup_turn: tokio::sync::Mutex<()>,
}

impl GrpcServices {
    /// Creates the services of one node. `peers` forwards requests to other nodes.
    pub fn new(gateway: Gateway, insight: Insight, peers: Arc<Peers>, config: GrpcConfig) -> Self {
        Self {
            state: Arc::new(SharedState {
                gateway,
                insight,
                transaction_writes: ProduceForwarder::new(&peers, LeaderStreams::PerTenant),
                peers,
                waiting_heartbeats: SharedLimit::new(config.waiting_members),
                streamed_fetches: SharedLimit::new(MAX_STREAMED_FETCHES),
                subscriptions: Subscriptions::default(),
                pooled_workers: PooledWorkers::default(),
                last_plan: LastPlan::default(),
                backup_turn: tokio::sync::Mutex::default(),
                config,
            }),
        }
    }

    pub(crate) fn me(&self) -> NodeId {
        self.gateway().me()
    }

    /// The gateway, through which every request reaches data.
    pub fn gateway(&self) -> &Gateway {
        &self.state.gateway
    }

    /// The result of the most recent run of this node's balance planner.
    pub fn last_plan(&self) -> &LastPlan {
        &self.state.last_plan
    }

    pub(crate) fn insight(&self) -> &Insight {
        &self.state.insight
    }

    pub(crate) fn peers(&self) -> &Arc<Peers> {
        &self.state.peers
    }

    /// Permits for heartbeats that wait for a new assignment.
    pub(crate) fn waiting_heartbeats(&self) -> &SharedLimit {
        &self.state.waiting_heartbeats
    }

    /// Permits for the fetches of `FetchStream` calls.
    pub(crate) fn streamed_fetches(&self) -> &SharedLimit {
        &self.state.streamed_fetches
    }

    pub(crate) fn backup_turn(&self) -> &tokio::sync::Mutex<()> {
        &self.state.backup_turn
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.state.subscriptions
    }

    pub(crate) fn pooled_workers(&self) -> &PooledWorkers {
        &self.state.pooled_workers
    }

    /// Ends all `Subscribe` and `Work` calls, and waits until their members have left their groups. Otherwise their partitions
    /// would not be read until the sessions time out.
    #[boxed]
    pub async fn end_subscriptions(&self) {
        self.state.subscriptions.end().await;
    }

    /// Forwards the writes of the transactions that this node runs on behalf of clients.
    pub(crate) fn transaction_writes(&self) -> &ProduceForwarder {
        &self.state.transaction_writes
    }

    pub(crate) fn config(&self) -> &GrpcConfig {
        &self.state.config
    }
}
