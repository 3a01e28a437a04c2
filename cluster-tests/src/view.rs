//! A running cluster as its clients see it, whether its nodes are processes or containers; and waiting
//! for its state.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::v1;
use quorate_types::NodeId;
use quorate_workload::{Writer, WriterOptions};
use tokio::time::{Instant, sleep_until};

use crate::tier::by_tier;

/// The longest wait for any condition.
const DEADLINE: Duration = Duration::from_secs(60);

/// The bounds of the time between the starts of two attempts of [`eventually`].
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Partitions of a topic under load.
const PARTITIONS: u32 = 6;

/// What a client sees of a running cluster.
pub struct View {
    /// A client that knows every node's address.
    pub client: Client,
    pub(crate) nodes: usize,
}

/// Waits until an attempt succeeds. After [`DEADLINE`] it panics with `what` and the last error.
///
/// An attempt may be as expensive as starting a process, so attempts become rarer during a long wait. This adds at most
/// 20 ms or a tenth to the wait.
pub async fn eventually<T, E, F>(what: &str, mut attempt: impl FnMut() -> F) -> T
where
    E: Display,
    F: Future<Output = Result<T, E>>,
{
    let start = Instant::now();
    loop {
        let attempt_start = Instant::now();
        match attempt().await {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < DEADLINE, "waited for {what}: {error}"),
        }

        let interval = ((attempt_start - start) / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        sleep_until(attempt_start + interval).await;
    }
}

/// A partition that has no leader or a replica that is out of sync.
pub(crate) fn out_of_sync(topic: &v1::TopicDescription) -> Option<String> {
    let mut partitions = topic.partitions.iter();
    let missing = partitions.find(|p| p.leader.is_none() || p.isr.len() != p.replicas.len());
    missing.map(|partition| format!("{partition:?}"))
}

/// The directory id under which a node votes, if the quorum has three voters and no observers, and the
/// node is in it once.
pub fn vote_of(cluster: &v1::DescribeClusterResponse, node: NodeId) -> Result<String, String> {
    let quorum = cluster.quorum.clone().unwrap_or_default();
    let voters = quorum.voters.iter().filter(|v| v.node_id == node.get());
    let votes: Vec<String> = voters.map(|voter| voter.directory_id.clone()).collect();
    match &votes[..] {
        [vote] if quorum.voters.len() == 3 && quorum.observers.is_empty() => Ok(vote.clone()),
        _ => Err(format!("{quorum:?}")),
    }
}

impl View {
    /// The directory id under which a node votes in the metadata quorum.
    pub async fn vote(&self, node: NodeId) -> String {
        eventually("a vote for every node", || async {
            let cluster = self.client.describe_cluster().await;
            vote_of(&cluster.map_err(|e| e.to_string())?, node)
        })
        .await
    }

    /// Waits until a node that lost its disk votes under a new directory id, and returns that. It is in sync up to a second
    /// earlier, when the quorum does not survive the loss of another node. `former` are all of its earlier ids: a node that has
    /// just started may answer with any of them.
    pub async fn vote_moved(&self, node: NodeId, former: &[String]) -> String {
        eventually("a vote for the new disk", || async {
            let cluster = self.client.describe_cluster().await;
            let vote = vote_of(&cluster.map_err(|e| e.to_string())?, node)?;
            if former.contains(&vote) {
                return Err(format!("still {vote}"));
            }
            Ok(vote)
        })
        .await
    }

    /// Waits until all brokers are active.
    pub async fn all_active(&self) {
        eventually("every broker to be active", || async {
            let cluster = self
                .client
                .describe_cluster()
                .await
                .map_err(|e| e.to_string())?;
            let states: Vec<i32> = cluster.brokers.iter().map(|broker| broker.state).collect();
            if states == vec![1; self.nodes] {
                Ok(())
            } else {
                Err(format!("states {states:?}"))
            }
        })
        .await;
    }

    /// Waits until every replica of the topic is in sync, and every partition has a leader.
    pub async fn all_in_sync(&self, topic: &str) {
        eventually("every replica in sync", || async {
            let described = self
                .client
                .describe_topic(topic)
                .await
                .map_err(|e| e.to_string())?;
            out_of_sync(&described).map_or(Ok(()), Err)
        })
        .await;
    }

    /// The node that leads a partition.
    pub async fn leader(&self, topic: &str, partition: usize) -> NodeId {
        eventually("a leader", || async {
            let described = self
                .client
                .describe_topic(topic)
                .await
                .map_err(|e| e.to_string())?;
            let leader = described
                .partitions
                .get(partition)
                .and_then(|state| state.leader);
            leader.map(NodeId::new).ok_or_else(|| "none".to_owned())
        })
        .await
    }

    /// The node that runs the active controller.
    pub async fn controller(&self) -> NodeId {
        eventually("an active controller", || async {
            let cluster = self
                .client
                .describe_cluster()
                .await
                .map_err(|e| e.to_string())?;
            cluster
                .controller
                .map(NodeId::new)
                .ok_or_else(|| "none".to_owned())
        })
        .await
    }

    /// Creates a topic of six partitions with three replicas each, and starts to write to all of them: eight records
    /// every 2 ms. The quick tier runs many clusters at once, so it writes only every 25 ms.
    pub async fn write_to(&self, topic: &str) -> Writer {
        let interval = Duration::from_millis(by_tier(25, 2, 2));
        self.write_every(topic, interval).await
    }

    /// Like [`write_to`](Self::write_to), with this time between two writes in every tier.
    pub async fn write_every(&self, topic: &str, interval: Duration) -> Writer {
        let config = BTreeMap::new();
        let created = self.client.create_topic(topic, PARTITIONS, 3, config).await;
        created.expect("a topic can be made");
        let options = WriterOptions {
            topic: topic.to_owned(),
            partitions: PARTITIONS,
            keys: 60,
            records: 8,
            interval,
        };
        Writer::start(&self.client, options)
    }
}

/// Waits until every partition has acknowledged a record after `at`.
pub async fn acknowledged_after(writer: &Writer, at: Instant, what: &str) {
    eventually(what, || async {
        let all = writer.all_acknowledged_after(at);
        let so_far = writer.acknowledged();
        all.then_some(()).ok_or(format!("{so_far} acknowledged"))
    })
    .await;
}
