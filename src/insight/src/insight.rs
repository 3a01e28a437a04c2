//! [`Insight`], the crate's entry point, and the state that its methods in the other modules share.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_auth::SecurityReport;
use quorate_balance::Loads;
use quorate_broker::{Broker, PartitionTransaction};
use quorate_config::SettingValue;
use quorate_controller::LoadSource;
use quorate_link::{LinkDescription, NodeStatus};
use quorate_metadata::MetadataImage;
use quorate_queue::{QueueProblem, QueueStatus};
use quorate_quorum::QuorumHandle;
use quorate_types::{Endpoint, GroupId, LinkName, NodeId, RequestError, Timestamp, TopicPartition};

use crate::counts::catch_ups::CatchUps;
use crate::counts::{ClusterCounts, CountsCache};
use crate::disk_trend::DiskTrend;
use crate::history::{History, HistoryPart};
use crate::history_query::{CachedHistories, HistoryQuery};
use crate::incidents::Incidents;
use crate::reports::{CachedReports, NodeReport};

/// Queries other nodes at their internal addresses.
#[async_trait]
pub trait OtherNodes: LoadSource {
    /// Fetches a node's report about itself.
    async fn describe_node(&self, node: NodeId, at: &Endpoint) -> Result<NodeReport, RequestError>;

    /// Fetches the open transactions of the partitions that a node leads.
    async fn open_transactions(&self, at: &Endpoint) -> Option<Vec<PartitionTransaction>>;

    /// Fetches a node's own history.
    async fn read_history(
        &self,
        node: NodeId,
        at: &Endpoint,
        query: &HistoryQuery,
    ) -> Result<HistoryPart, RequestError>;
}

/// Describes the links to other clusters.
#[async_trait]
pub trait LinkStatuses: Send + Sync {
    /// This node's part in each link.
    fn own_statuses(&self) -> Vec<(LinkName, NodeStatus)>;

    /// Describes all links, with the statuses of the nodes that respond within a few seconds.
    async fn describe(&self) -> Vec<LinkDescription>;
}

/// Describes the queues (share groups) in the partitions that this node leads. No method may block.
pub trait LocalQueues: Send + Sync {
    /// The status of each queue in each partition.
    fn statuses(&self) -> Vec<(GroupId, TopicPartition, QueueStatus)>;

    /// The problems that need an operator's attention.
    fn problems(&self) -> Vec<QueueProblem>;
}

/// Observes this node and the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Insight {
    pub(crate) state: Arc<InsightState>,
}

pub(crate) struct InsightState {
    pub(crate) me: NodeId,
    pub(crate) broker: Broker,
    pub(crate) quorum: QuorumHandle,
    pub(crate) others: Arc<dyn OtherNodes>,
    pub(crate) queues: Box<dyn LocalQueues>,
    pub(crate) links: Box<dyn LinkStatuses>,
    /// The latest descriptions of the links, and when they arrived. Held while they are fetched, so that concurrent
    /// requests share one fetch.
    pub(crate) link_descriptions:
        tokio::sync::Mutex<Option<(tokio::time::Instant, Arc<[LinkDescription]>)>>,
    /// The settings that were set explicitly for this node.
    pub(crate) settings: BTreeMap<String, SettingValue>,
    pub(crate) security: Box<dyn Fn() -> SecurityReport + Send + Sync>,
    pub(crate) address_problems: Mutex<Vec<String>>,
    pub(crate) started: Timestamp,
    pub(crate) reports: Mutex<CachedReports>,
    pub(crate) disk_trend: Mutex<DiskTrend>,
    pub(crate) catch_ups: Mutex<CatchUps>,
    /// The same without the copies of moves, of which a healthy node can have a constant number for hours.
    pub(crate) rejoins: Mutex<CatchUps>,
    pub(crate) history: Mutex<History>,
    pub(crate) histories: Mutex<CachedHistories>,
    /// The latest loads (disk use and replica sizes) of the brokers that take part in moves, and when they were fetched.
    pub(crate) loads: parking_lot::Mutex<Option<(tokio::time::Instant, Arc<Loads>)>>,
    /// Held while the loads are fetched, so that concurrent requests share one fetch.
    pub(crate) loads_refresh: tokio::sync::Mutex<()>,
    counts: CountsCache,
    incidents: Arc<Mutex<Incidents>>,
}

impl Insight {
    /// Starts observing the cluster. `settings` are those set explicitly for this node, and `security` reports on its
    /// certificate and its callers.
    pub fn new(
        me: NodeId,
        broker: Broker,
        quorum: QuorumHandle,
        others: Arc<dyn OtherNodes>,
        gateway: impl LocalQueues + LinkStatuses + Clone + 'static,
        settings: BTreeMap<String, SettingValue>,
        security: impl Fn() -> SecurityReport + Send + Sync + 'static,
    ) -> Self {
        let incidents = Arc::<Mutex<Incidents>>::default();
        let listener_incidents = Arc::clone(&incidents);
        quorum.listen_to_events(move |event| listener_incidents.lock().add(event));

        Self {
            state: Arc::new(InsightState {
                me,
                broker,
                quorum,
                others,
                queues: Box::new(gateway.clone()),
                links: Box::new(gateway),
                link_descriptions: tokio::sync::Mutex::default(),
                settings,
                security: Box::new(security),
                address_problems: Mutex::default(),
                started: Timestamp::now(),
                reports: Mutex::default(),
                disk_trend: Mutex::default(),
                catch_ups: Mutex::default(),
                rejoins: Mutex::default(),
                history: Mutex::default(),
                histories: Mutex::default(),
                loads: parking_lot::Mutex::default(),
                loads_refresh: tokio::sync::Mutex::default(),
                counts: CountsCache::default(),
                incidents,
            }),
        }
    }

    /// When this node started.
    pub fn started(&self) -> Timestamp {
        self.state.started
    }

    /// Replaces the [`NodeReport::address_problems`] of this node.
    pub fn set_address_problems(&self, problems: Vec<String>) {
        *self.state.address_problems.lock() = problems;
    }

    /// When this node's certificate expires, if it has one.
    pub fn certificate_expiry(&self) -> Option<Timestamp> {
        Some((self.state.security)().certificate?.expires_at)
    }

    /// The queues in the partitions that this node leads.
    pub fn local_queues(&self) -> &dyn LocalQueues {
        &*self.state.queues
    }

    /// This node's part in each link.
    pub fn own_link_statuses(&self) -> Vec<(LinkName, NodeStatus)> {
        self.state.links.own_statuses()
    }

    /// The state of all nodes and partitions in an image.
    pub fn counts(&self, image: &MetadataImage) -> Arc<ClusterCounts> {
        let silent = self.state.quorum.outage().unwrap_or_default().silent;
        self.state.counts.of(image, silent)
    }

    /// The incidents that this node has observed. Hold the lock only briefly.
    pub fn incidents(&self) -> &Mutex<Incidents> {
        &self.state.incidents
    }
}
