//! Checks the start of `quorate dev`: its ports are free, none of its nodes ends, and its own cluster (not
//! another one at the same addresses) accepts records.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use quorate_client::{Client, ClientError, ClientOptions, Credentials};
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use tokio::time::{Instant, interval, timeout};

use crate::broker_status::ask_why_not_ready;
use crate::dev_control;
use crate::failure::{Failure, Outcome};
use crate::local_cluster::LocalCluster;
use crate::local_node::NodeState;
use crate::node_plan::NodePlan;
use crate::output;

/// The topic that `quorate dev` creates.
const TOPIC: &str = "demo";
const PARTITIONS: u32 = 6;
/// How long the cluster may take until it accepts records, and the pause between attempts.
const READY: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(20);
/// How often a start that takes long says what the nodes are doing.
const TOLD: Duration = Duration::from_secs(1);

pub(crate) const NOT_STARTED: &str = "the cluster did not start";

/// Watches the nodes until the cluster is ready: meanwhile none may end, except those that the user kills.
pub(crate) struct StartupCheck {
    plans: Vec<NodePlan>,
    /// Nodes that the user has not killed.
    nodes: BTreeSet<NodeId>,
}

fn in_use(at: &Endpoint) -> Failure {
    let why = format!(
        "port {} is in use, possibly by another `quorate dev` cluster",
        at.port
    );
    Failure::new(NOT_STARTED, why)
        .hint("stop the other process, or choose other ports with --base-port")
}

impl StartupCheck {
    /// Call it before any node starts.
    ///
    /// # Errors
    /// If a port is in use.
    pub(crate) fn new(plans: &[NodePlan]) -> Result<Self, Failure> {
        match plans.iter().find_map(NodePlan::address_in_use) {
            Some(at) => Err(in_use(at)),
            None => Ok(Self {
                plans: plans.to_vec(),
                nodes: plans.iter().map(|plan| plan.node).collect(),
            }),
        }
    }

    /// The user kills this node: its end is not a failed start.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// # Errors
    /// If a node has ended by itself; names the reason if it is known.
    pub(crate) fn check(&self, cluster: &mut LocalCluster) -> Outcome {
        for plan in &self.plans {
            let state = cluster.state(plan.node);
            if !self.nodes.contains(&plan.node) || state.is_ok_and(|now| now != NodeState::Down) {
                continue;
            }
            if let Some(at) = plan.address_in_use() {
                return Err(in_use(at));
            }
            let why = match cluster.last_exit(plan.node) {
                Ok(Some(status)) => format!("node {} exited unexpectedly ({status})", plan.node),
                _ => format!("node {} exited unexpectedly", plan.node),
            };
            return Err(
                Failure::new(NOT_STARTED, why).hint("check the node's last log lines above")
            );
        }
        Ok(())
    }
}

/// Creates the topic, and waits until every partition accepts records. The cluster that answers must be the
/// one in `directory`.
pub(crate) async fn make_ready(
    addresses: Vec<Endpoint>,
    directory: PathBuf,
    nodes: u32,
    credentials: Credentials,
) -> Result<Client, Failure> {
    let what = "the cluster is not accepting records";
    let client = Client::with_credentials(
        addresses.clone(),
        ClientOptions::default(),
        credentials.clone(),
    )
    .map_err(|error| Failure::new(what, error))?;
    let attempts = async {
        let mut again = interval(RETRY);
        let deadline = Instant::now() + READY;
        while !is_own_cluster(&client, &directory, nodes).await {
            again.tick().await;
        }
        loop {
            again.tick().await;
            let made = client
                .create_topic(TOPIC, PARTITIONS, nodes.min(3), Default::default())
                .await;
            match made {
                Ok(_) => return Ok(()),
                Err(error) if error.code() == Some(ErrorCode::TopicAlreadyExists) => return Ok(()),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_not_yet) => {}
            }
        }
    };
    let limited = timeout(READY, attempts);
    let ready = tokio::select! {
        made = limited => made,
        never = tell_progress(addresses, credentials) => match never {},
    };
    ready
        .map_err(|_| {
            Failure::new(
                what,
                format!("it was not ready within {} s", READY.as_secs()),
            )
        })?
        .map_err(|error| Failure::new(what, error))?;
    probe(&client)
        .await
        .map_err(|error| Failure::new(what, error))?;
    Ok(client)
}

/// Says why nodes are not ready, such as how many logs they have recovered, and says it again when it changes.
async fn tell_progress(nodes: Vec<Endpoint>, credentials: Credentials) -> Infallible {
    let mut again = interval(TOLD);
    again.tick().await;
    let mut told = BTreeMap::new();
    loop {
        again.tick().await;
        let asked = nodes
            .iter()
            .map(|node| ask_why_not_ready(node.clone(), credentials.clone()));
        for (node, why) in join_all(asked).await.into_iter().flatten() {
            if told.get(&node) != Some(&why) {
                output::notice(format!("still waiting for node {node}: {why}"));
                told.insert(node, why);
            }
        }
    }
}

/// Whether the cluster that answers has its data in `directory`.
async fn is_own_cluster(client: &Client, directory: &Path, nodes: u32) -> bool {
    let Ok(cluster) = client.describe_cluster().await else {
        return false;
    };
    (1..=nodes)
        .any(|node| dev_control::cluster_id(directory, node).as_ref() == Some(&cluster.cluster_id))
}

/// Asks each partition's leader for its high watermark. An answer means that it leads and that its epoch
/// has begun.
async fn probe(client: &Client) -> Result<(), ClientError> {
    use quorate_proto::v1::list_offsets_request::{Latest, Position};
    for partition in (0..PARTITIONS).map(PartitionId::new) {
        client
            .list_offset(TOPIC, partition, Position::Latest(Latest {}))
            .await?;
    }
    Ok(())
}
