//! The state that all services share: the way to the data, limits, and connections to other nodes.

use std::sync::Arc;
use std::time::Duration;

use quorate_controller::LastPlan;
use quorate_gateway::Gateway;
use quorate_insight::Insight;
use quorate_macros::boxed;
use quorate_net::{SharedLimit, WorkQueue};
use quorate_types::NodeId;

use crate::peers::Peers;
use crate::produce_forwarding::ProduceForwarder;
use crate::subscriptions::Subscriptions;

/// Batches that are decompressed at a time for `Consume` and `Subscribe`. Each may use 64 MiB.
const MAX_DECOMPRESSIONS: usize = 4;

/// Fetches of `FetchStream` calls in progress. Each takes 2 to 3 KiB.
const MAX_STREAMED_FETCHES: usize = 32_768;

/// Timeouts and limits of the services.
#[derive(Clone)]
pub struct EdgeConfig {
    /// A stream ends when its client has not read a response for this long.
    pub client_read_timeout: Duration,
    /// Heartbeats of group members that may wait for a new assignment at a time, here or at their coordinators.
    /// Further ones are answered at once.
    pub waiting_members: usize,
    /// Reads and changes the log level, if the process allows it.
    pub log_level: Option<LogControl>,
}

/// Changes what the process logs if a value is given. Returns the setting that holds now.
pub type LogControl = Arc<dyn Fn(Option<&str>) -> Result<String, String> + Send + Sync>;

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            client_read_timeout: Duration::from_secs(30),
            waiting_members: 8_192,
            log_level: None,
        }
    }
}

/// The services for clients, and the state that they share. Cheap to clone.
#[derive(Clone)]
pub struct Edge {
    state: Arc<EdgeState>,
}

struct EdgeState {
    gateway: Gateway,
    insight: Insight,
    config: EdgeConfig,
    peers: Arc<Peers>,
    /// Heartbeats that wait for a new assignment.
    waiting_heartbeats: SharedLimit,
    streamed_fetches: SharedLimit,
    subscriptions: Subscriptions,
    decompressions: WorkQueue,
    transaction_writes: ProduceForwarder,
    last_plan: LastPlan,
}

impl Edge {
    /// The services of one node. `peers` takes heartbeats and streams to other nodes.
    pub fn new(gateway: Gateway, insight: Insight, peers: Arc<Peers>, config: EdgeConfig) -> Self {
        Self {
            state: Arc::new(EdgeState {
                gateway,
                insight,
                peers,
                waiting_heartbeats: SharedLimit::new(config.waiting_members),
                streamed_fetches: SharedLimit::new(MAX_STREAMED_FETCHES),
                decompressions: WorkQueue::new(MAX_DECOMPRESSIONS),
                subscriptions: Subscriptions::default(),
                transaction_writes: ProduceForwarder::per_tenant(),
                last_plan: LastPlan::default(),
                config,
            }),
        }
    }

    pub(crate) fn me(&self) -> NodeId {
        self.gateway().me()
    }

    /// The way to the node's data.
    pub fn gateway(&self) -> &Gateway {
        &self.state.gateway
    }

    /// Where this node's planner leaves its last run.
    pub fn last_plan(&self) -> &LastPlan {
        &self.state.last_plan
    }

    pub(crate) fn insight(&self) -> &Insight {
        &self.state.insight
    }

    pub(crate) fn peers(&self) -> &Peers {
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

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        &self.state.subscriptions
    }

    /// Ends the `Subscribe` calls, and returns when their members have left their groups. Otherwise
    /// nobody would read their partitions until the sessions time out.
    #[boxed]
    pub async fn end_subscriptions(&self) {
        self.state.subscriptions.end().await;
    }

    /// Runs the decompression of batches.
    pub(crate) fn decompressions(&self) -> &WorkQueue {
        &self.state.decompressions
    }

    /// The streams to leaders for the transactions that this node makes.
    pub(crate) fn transaction_writes(&self) -> &ProduceForwarder {
        &self.state.transaction_writes
    }

    pub(crate) fn config(&self) -> &EdgeConfig {
        &self.state.config
    }
}
