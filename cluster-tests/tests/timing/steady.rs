//! What the tests of failover times share: a cluster under a steady load, and the gaps that they record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::{
    Cluster, GapStats, acknowledged_after, binary_under_test, by_tier, eventually, record_duration,
};
use quorate_client::EventRange;
use quorate_proto::v1;
use quorate_types::{Endpoint, NodeId, PartitionId};
use quorate_workload::{SentRecord, Violation, Writer, WriterOptions, check, read_all};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

pub const TOPIC: &str = "steady";
pub const PARTITIONS: u32 = 6;
/// As many snapshots as by default: other tests take them more often.
pub const FLAGS: [&str; 2] = ["--snapshot-every-entries", "10000"];
/// The kinds of lost nodes.
pub const OTHER_NODE: &str = "another node";
pub const CONTROLLER: &str = "active controller";
pub const LOST_NODES: [&str; 2] = [OTHER_NODE, CONTROLLER];
/// A broker is no witness for a session after it was unfenced (M28).
const UNTIL_WITNESS: Duration = Duration::from_secs(4);
/// Followers have fetched a record after this time, even on a busy machine.
const REPLICATED: Duration = Duration::from_millis(200);

pub fn binary() -> PathBuf {
    binary_under_test(env!("CARGO_BIN_EXE_quorate-under-test"))
}

/// The quick tier gets twice the session, and so twice the limit for silence: a debug build and a busy machine add to
/// every stall.
pub fn patience() -> &'static [&'static str] {
    by_tier(&["--broker-session-timeout", "6s"], &[], &[])
}

/// The `broker-session-timeout` of a cluster with [`patience`].
pub fn session() -> Duration {
    Duration::from_secs(by_tier(6, 3, 3))
}

/// Asserts that the failover after a kill did not wait for the node's session to expire (M17). A median would hide a single
/// such failover. The session counts from the last heartbeat, which is up to a sixth of it before the kill (M15).
#[track_caller]
pub fn assert_within_session(gap: Duration, session: Duration) {
    assert!(
        gap < session - session / 6,
        "a gap of {gap:?} is as long as a wait for the session of {session:?}"
    );
}

pub fn joined(addresses: &[Endpoint]) -> String {
    let each: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    each.join(",")
}

/// Creates [`TOPIC`], and writes 250 records a second to each of its partitions with `acks=all`.
pub async fn write(cluster: &Cluster) -> Writer {
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let options = WriterOptions {
        topic: TOPIC.to_owned(),
        partitions: PARTITIONS,
        keys: 600,
        records: PARTITIONS,
        interval: Duration::from_millis(4),
    };
    Writer::start(&cluster.client, options)
}

/// Keeps writing for `time`, and after that until every partition has acknowledged a record.
pub async fn write_for(writer: &Writer, time: Duration) {
    let until = Instant::now() + time;
    tokio::time::sleep_until(until).await;
    acknowledged_after(writer, until, "every partition to be written").await;
}

/// Stops the writer, and compares the topic with its records and with `others`.
pub async fn violations(
    cluster: &Cluster,
    writer: Writer,
    others: &[SentRecord],
) -> Vec<Violation> {
    let mut history = writer.finish().await.unwrap();
    history.extend_from_slice(others);
    let client = &cluster.client;
    let stored = eventually("everything can be read", || read_all(client, TOPIC)).await;
    check(&history, &stored)
}

/// The partitions of a topic that a node leads.
pub async fn led(cluster: &Cluster, topic: &str, node: NodeId) -> BTreeSet<PartitionId> {
    let described = eventually("a description", || cluster.client.describe_topic(topic)).await;
    let partitions = described.partitions.iter();
    partitions
        .filter(|partition| partition.leader == Some(node.get()))
        .map(|partition| PartitionId::new(partition.partition.unsigned_abs()))
        .collect()
}

/// The active controller's node, then the other two.
pub async fn controller_first(cluster: &Cluster) -> Vec<NodeId> {
    let controller = cluster.controller().await;
    let mut nodes = cluster.processes.node_ids();
    nodes.sort_by_key(|node| *node != controller);
    nodes
}

/// The events that the cluster remembers: the last 10,000.
pub async fn events(cluster: &Cluster) -> Vec<v1::ClusterEvent> {
    let mut stream = cluster.client.watch_events(EventRange::Past).await.unwrap();
    let mut events = Vec::new();
    while let Some(event) = stream.message().await.unwrap() {
        events.push(event);
    }
    events
}

/// How often a node was fenced.
pub async fn fencings(cluster: &Cluster, node: NodeId) -> usize {
    let all = events(cluster).await.into_iter();
    all.filter(|event| event.kind == "broker-fenced" && event.node_id == Some(node.get()))
        .count()
}

/// Sends Kafka's ElectLeaders for all partitions. The controller itself would wait longer after each failover.
async fn elect_preferred_leaders(node: &Endpoint) -> io::Result<()> {
    // API key 43, version 0, correlation id 0, no client id, no list of topics, a timeout of 4,096 ms.
    const REQUEST: &[u8] = b"\0\x2b\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\0\0\x10\0";
    let mut stream = TcpStream::connect((node.host.as_str(), node.port)).await?;
    stream.write_u32(REQUEST.len() as u32).await?;
    stream.write_all(REQUEST).await?;
    timeout(Duration::from_secs(10), stream.read_u32()).await??;
    Ok(())
}

/// Waits until all nodes are active and in sync, and gives every partition of every topic to its preferred leader.
pub async fn rebalance(cluster: &Cluster, writer: &Writer) {
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    // The election must not cost a record that was written with `acks=1`.
    write_for(writer, REPLICATED).await;
    let kafka = cluster.processes.kafka_addresses();
    eventually("preferred leaders with all replicas in sync", || async {
        let answer = cluster.client.describe_cluster().await;
        let topics = answer.map_err(|error| error.to_string())?.topics;
        let mut partitions = topics.iter().flat_map(|topic| &topic.partitions);
        if let Some(behind) = partitions.clone().find(|it| it.isr.len() < 3) {
            return Err(format!("{behind:?}"));
        }
        let Some(moved) = partitions.find(|it| it.leader != it.replicas.first().copied()) else {
            return Ok(());
        };
        let elected = elect_preferred_leaders(&kafka[0]).await;
        Err(format!("{moved:?}, election: {elected:?}"))
    })
    .await;
}

/// Like [`rebalance`], and waits until every node can be a witness.
pub async fn settle(cluster: &Cluster, writer: &Writer) {
    cluster.all_active().await;
    let active = Instant::now();
    rebalance(cluster, writer).await;
    let left = UNTIL_WITNESS.saturating_sub(active.elapsed());
    write_for(writer, left.max(REPLICATED)).await;
}

/// The longest gap among the partitions for which `counts` holds.
pub fn longest(
    gaps: &BTreeMap<PartitionId, Duration>,
    counts: impl Fn(&PartitionId) -> bool,
) -> Duration {
    let counted = gaps.iter().filter(|(partition, _)| counts(partition));
    counted.map(|(_, gap)| *gap).max().unwrap_or_default()
}

/// The gaps of a test's rounds, by their kind.
#[derive(Default)]
pub struct Figures(BTreeMap<String, GapStats>);

impl Figures {
    /// Also prints the gap, so that a run that fails later keeps its figures.
    pub fn add(&mut self, kind: &str, gap: Duration) {
        println!("  {kind}: {} ms", gap.as_millis());
        self.0.entry(kind.to_owned()).or_default().add(gap);
    }

    /// Panics if there is no gap of this kind.
    pub fn median(&mut self, kind: &str) -> Duration {
        self.0.get_mut(kind).unwrap().percentile(50)
    }

    pub fn record(&mut self) {
        for (kind, gaps) in &mut self.0 {
            gaps.record(kind);
        }
    }
}

/// The steady load on a cluster in which nothing may fail over.
pub struct Watched {
    pub writer: Writer,
    since: Instant,
    term: i64,
    leader_epochs: Vec<i32>,
}

async fn term(cluster: &Cluster) -> i64 {
    let described = eventually("the quorum", || cluster.client.describe_cluster()).await;
    described.quorum.unwrap().term
}

async fn leader_epochs(cluster: &Cluster) -> Vec<i32> {
    let described = cluster.client.describe_topic(TOPIC).await.unwrap();
    let partitions = described.partitions.iter();
    partitions.map(|partition| partition.leader_epoch).collect()
}

impl Watched {
    pub async fn begin(cluster: &Cluster) -> Self {
        let writer = write(cluster).await;
        settle(cluster, &writer).await;
        Self {
            writer,
            since: Instant::now(),
            term: term(cluster).await,
            leader_epochs: leader_epochs(cluster).await,
        }
    }

    /// Prints what has changed, asserts that no node was fenced, and returns the number of the quorum's elections.
    /// Every node leads a partition, so the leader epochs show a fencing even if its event is forgotten.
    pub async fn assert_no_fencing(self, cluster: &Cluster) -> i64 {
        write_for(&self.writer, REPLICATED).await;
        let gap = longest(&self.writer.gaps(self.since), |_| true);
        let elections = term(cluster).await - self.term;
        let epochs = leader_epochs(cluster).await;
        let mut fenced = events(cluster).await;
        fenced.retain(|event| event.kind == "broker-fenced");
        for event in &fenced {
            println!("{}: {}", event.text, event.cause);
        }
        println!(
            "in {} s: {} fencings, {elections} elections, leader epochs from {:?} to {epochs:?}",
            self.since.elapsed().as_secs(),
            fenced.len(),
            self.leader_epochs,
        );
        record_duration("longest gap", gap);
        assert_eq!(violations(cluster, self.writer, &[]).await, []);
        assert_eq!((fenced.len(), epochs), (0, self.leader_epochs));
        elections
    }

    pub async fn assert_no_alarm(self, cluster: &Cluster) {
        assert_eq!(self.assert_no_fencing(cluster).await, 0, "elections");
    }
}
