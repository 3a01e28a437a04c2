//! Checks the startup of `quorate dev`: that its ports are free, that none of its nodes exits, and that its own cluster
//! (not another one at the same addresses) accepts records.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, ClientError, ClientOptions, Credentials};
use quorate_metadata::MAX_LEVEL;
use quorate_proto::v1::BrokerState;
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use tokio::time::{interval, timeout};

use crate::commands::broker::status::ask_why_not_ready;
use crate::dev::args::DevTopic;
use crate::dev::control;
use crate::dev::local_cluster::LocalCluster;
use crate::dev::local_node::NodeState;
use crate::dev::node_plan::NodePlan;
use crate::failure::{Failure, Outcome};
use crate::output;

/// The topic that `quorate dev` always creates.
const TOPIC: &str = "demo";
const PARTITIONS: u32 = 6;
/// The maximum time until the cluster accepts records.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum time for the other nodes of a new cluster to join, once its quorum has formed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Each attempt to finish an upgrade is an entry of the metadata log.
const UPGRADE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which a slow startup reports what the nodes are doing.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) const NOT_STARTED: &str = "the cluster did not start";

/// Checks that no node exits before the cluster is ready, except those that the user kills.
pub(crate) struct StartupCheck {
    plans: Vec<NodePlan>,
    /// Nodes that the user has not killed.
    nodes: BTreeSet<NodeId>,
}

fn in_use(address: &Endpoint) -> Failure {
    let reason = format!(
        "port {} is in use, possibly by another `quorate dev` cluster",
        address.port
    );
    Failure::new(NOT_STARTED, reason)
        .hint("stop the other process, or choose other ports with --base-port")
}

impl StartupCheck {
    /// Checks that the ports are free. Call this before any node starts.
    ///
    /// # Errors
    /// If a port is in use.
    pub(crate) fn new(plans: &[NodePlan]) -> Result<Self, Failure> {
        match plans.iter().find_map(NodePlan::address_in_use) {
            Some(address) => Err(in_use(address)),
            None => Ok(Self {
                plans: plans.to_vec(),
                nodes: plans.iter().map(|plan| plan.node).collect(),
            }),
        }
    }

    /// Stops watching a node that the user kills, so that its exit does not count as a failed start.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Fails if a node has exited by itself, with the reason if it is known.
    pub(crate) fn check(&self, cluster: &mut LocalCluster) -> Outcome {
        for plan in &self.plans {
            let state = cluster.state(plan.node);
            if !self.nodes.contains(&plan.node) || state.is_ok_and(|state| state != NodeState::Down)
            {
                continue;
            }

            if let Some(address) = plan.address_in_use() {
                return Err(in_use(address));
            }
            let reason = match cluster.last_exit(plan.node) {
                Ok(Some(status)) => format!("node {} exited unexpectedly ({status})", plan.node),
                _ => format!("node {} exited unexpectedly", plan.node),
            };
            return Err(
                Failure::new(NOT_STARTED, reason).hint("check the node's last log lines above")
            );
        }
        Ok(())
    }
}

/// Creates the demo topic and `topics`, and waits until each of their partitions accepts records. The responding cluster
/// must be the one whose data is in `directory`.
pub(crate) async fn make_ready(
    addresses: Vec<Endpoint>,
    directory: PathBuf,
    nodes: u32,
    topics: Vec<DevTopic>,
    credentials: Credentials,
) -> Result<Client, Failure> {
    let what = "the cluster is not accepting records";
    let client = Client::with_credentials(
        addresses.clone(),
        ClientOptions::default(),
        credentials.clone(),
    )
    .map_err(|error| Failure::new(what, error))?;

    let mut last_error = None;
    let attempts = async {
        let mut ticker = interval(RETRY_INTERVAL);
        while !is_own_cluster(&client, &directory, nodes).await {
            ticker.tick().await;
        }
        // A node that the user kills during the start never joins, so this wait may end without it.
        let _ = timeout(JOIN_TIMEOUT, wait_for_all_nodes(&client, nodes)).await;
        if timeout(JOIN_TIMEOUT, finish_upgrade(&client))
            .await
            .is_err()
        {
            output::notice(
                "warning: not all nodes are up; if the data is from an earlier version, run \
                 `quorate cluster upgrade finish` when they are",
            );
        }

        // The demo topic comes last, so that --topic can choose its number of partitions.
        let requested = topics
            .iter()
            .map(|topic| (topic.name.as_str(), topic.partitions));
        for (index, (name, partitions)) in requested.chain([(TOPIC, PARTITIONS)]).enumerate() {
            let actual = loop {
                match prepare_topic(&client, name, partitions, nodes.min(3)).await {
                    Ok(actual) => break actual,
                    Err(error) if is_final(&error) => {
                        return Err(Failure::new(format!("cannot create topic {name}"), error));
                    }
                    Err(error) => last_error = Some(error),
                }
                ticker.tick().await;
            };
            if index < topics.len() && actual != partitions {
                output::notice(format!(
                    "warning: topic {name} already exists with {}, so --topic {name}:{partitions} has no effect",
                    output::counted(actual.into(), "partition", "partitions")
                ));
            }
        }
        Ok(())
    };

    let result = tokio::select! {
        result = timeout(READY_TIMEOUT, attempts) => result,
        never = report_progress(addresses, credentials) => match never {},
    };
    match result {
        Ok(outcome) => outcome.map(|()| client),
        Err(_) => {
            let cause = last_error.map(|error| format!(": {error}"));
            let reason = format!(
                "it was not ready within {} s{}",
                READY_TIMEOUT.as_secs(),
                cause.unwrap_or_default()
            );
            Err(Failure::new(what, reason))
        }
    }
}

/// Whether the creation of a topic would fail in the same way after all nodes have started.
fn is_final(error: &ClientError) -> bool {
    matches!(
        error.code(),
        Some(ErrorCode::InvalidTopic | ErrorCode::InvalidPartitions | ErrorCode::PolicyViolation)
    )
}

/// Prints why each node is not ready, such as its progress in log recovery, whenever the reason changes.
async fn report_progress(nodes: Vec<Endpoint>, credentials: Credentials) -> Infallible {
    let mut ticker = interval(PROGRESS_INTERVAL);
    ticker.tick().await;
    let mut last_reasons = BTreeMap::new();
    loop {
        ticker.tick().await;
        let requests = nodes
            .iter()
            .map(|node| ask_why_not_ready(node.clone(), credentials.clone()));
        for (node, reason) in join_all(requests).await.into_iter().flatten() {
            if last_reasons.get(&node) != Some(&reason) {
                output::notice(format!("still waiting for node {node}: {reason}"));
                last_reasons.insert(node, reason);
            }
        }
    }
}

/// Returns whether the responding cluster is the one whose data is in `directory`.
async fn is_own_cluster(client: &Client, directory: &Path, nodes: u32) -> bool {
    let Ok(cluster) = client.describe_cluster().await else {
        return false;
    };
    (1..=nodes)
        .any(|node| control::cluster_id(directory, node).as_ref() == Some(&cluster.cluster_id))
}

/// Waits until all nodes of a new cluster are active, so that each gets replicas of the first topics.
async fn wait_for_all_nodes(client: &Client, nodes: u32) {
    let mut ticker = interval(RETRY_INTERVAL);
    loop {
        ticker.tick().await;
        let Ok(cluster) = client.describe_cluster().await else {
            continue;
        };

        // A cluster that has topics formed in an earlier run, and the user may have removed nodes since.
        let brokers = cluster.brokers.iter();
        let active_brokers = brokers.filter(|broker| broker.state() == BrokerState::Active);
        if active_brokers.count() >= nodes as usize || !cluster.topics.is_empty() {
            return;
        }
    }
}

/// Raises the feature level of a cluster that an earlier version has created. The quorum refuses that until every node has
/// registered with this version.
async fn finish_upgrade(client: &Client) {
    let mut ticker = interval(UPGRADE_RETRY_INTERVAL);
    loop {
        ticker.tick().await;
        let Ok(cluster) = client.describe_nodes().await else {
            continue;
        };
        let level = cluster.feature_level;
        if level >= MAX_LEVEL {
            return;
        }

        if client.set_feature(MAX_LEVEL).await.is_ok() {
            return output::notice(format!(
                "upgraded the data from feature level {level} to {MAX_LEVEL}; earlier versions can no longer open it"
            ));
        }
    }
}

/// Creates a topic unless it exists, and checks that the leader of each partition serves clients. Returns the number of
/// partitions that the topic has.
async fn prepare_topic(
    client: &Client,
    name: &str,
    partitions: u32,
    replicas: u32,
) -> Result<u32, ClientError> {
    use quorate_proto::v1::list_offsets_request::{Latest, Position};

    let result = client
        .create_topic(name, partitions, replicas, BTreeMap::new())
        .await;
    let partitions = match result {
        Ok(_) => partitions,
        Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => {
            let count = client.describe_topic(name).await?.partitions.len();
            u32::try_from(count).unwrap_or(u32::MAX)
        }
        Err(error) => return Err(error),
    };

    for partition in (0..partitions).map(PartitionId::new) {
        client
            .list_offset(name, partition, Position::Latest(Latest {}))
            .await?;
    }
    Ok(partitions)
}
