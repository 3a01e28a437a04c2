//! The cluster of `docker-compose.yml`, with clients on the host and in its network, while containers are
//! killed, frozen and cut off. `.ci/containers` sets up Docker and runs this.

use std::time::Duration;

use cluster_tests::{
    Containers, MachineLock, acknowledged_after, by_tier, eventually, record_duration,
};
use quorate_types::NodeId;
use quorate_workload::{SentRecord, Writer, check, read_all};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval};

const HOST_TOPIC: &str = "from-the-host";
const INNER_TOPIC: &str = "from-a-container";
/// A failover is over after this time without a gap.
const OVER: Duration = Duration::from_millis(1_500);
/// Longer than a silent node's session.
const SILENCE: Duration = Duration::from_secs(8);

/// `quorate produce` in a container, which is given a numbered line every few milliseconds.
struct InnerWriter {
    stop: watch::Sender<bool>,
    feeder: JoinHandle<Vec<SentRecord>>,
    command: Child,
}

impl InnerWriter {
    fn start(cluster: &Containers) -> Self {
        let arguments = ["produce", INNER_TOPIC, "--key-separator", ":"];
        let mut command = cluster.start_cli(&arguments);
        let stdin = command.stdin.take().unwrap();
        let (stop, stopped) = watch::channel(false);
        let feeder = tokio::spawn(feed(stdin, stopped));
        Self {
            stop,
            feeder,
            command,
        }
    }

    /// Ends the input; the command succeeds only if every record was acknowledged.
    async fn finish(self) -> Vec<SentRecord> {
        self.stop.send_replace(true);
        let sent = self.feeder.await.unwrap();
        let output = self.command.wait_with_output().await.unwrap();
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}{errors}");
        println!("from a container: {}", said.trim());
        sent
    }
}

async fn feed(mut stdin: ChildStdin, stopped: watch::Receiver<bool>) -> Vec<SentRecord> {
    let mut sent = Vec::new();
    let mut pace = interval(Duration::from_millis(5));
    while !*stopped.borrow() {
        pace.tick().await;
        let number = sent.len() as u64 + 1;
        let key = format!("inner-{}", number % 60);
        let line = format!("{key}:{number}\n");
        stdin.write_all(line.as_bytes()).await.unwrap();
        // The command says how many were acknowledged, not where.
        let acknowledged = None;
        sent.push(SentRecord {
            key,
            number,
            acknowledged,
        });
    }
    sent
}

/// Waits until every partition has acknowledged a record `over` after `at`; returns the longest gap.
async fn gap(writer: &Writer, at: Instant, over: Duration, what: &str) -> Duration {
    acknowledged_after(writer, at + over, &format!("writes after {what}")).await;
    writer.gaps(at).into_values().max().unwrap_or_default()
}

async fn restored(cluster: &Containers) {
    cluster.healthy().await;
    cluster.view.all_active().await;
    cluster.view.all_in_sync(HOST_TOPIC).await;
}

/// A node that leads something, and is the active controller or is not.
async fn victim(cluster: &Containers, controller: bool) -> NodeId {
    eventually("a leader to choose", || async {
        let active = cluster.view.controller().await;
        let answer = cluster.view.client.describe_topic(HOST_TOPIC).await;
        let described = answer.map_err(|error| error.to_string())?;
        let leads = |node: &NodeId| {
            let mut partitions = described.partitions.iter();
            partitions.any(|partition| partition.leader == Some(node.get()))
        };
        let mut nodes = cluster.node_ids().into_iter();
        nodes
            .find(|node| (*node == active) == controller && leads(node))
            .ok_or_else(|| format!("the controller is {active}"))
    })
    .await
}

/// Stops the writer and checks that every acknowledged record is in the log.
async fn nothing_is_lost(cluster: &Containers, writer: Writer) {
    let history = writer.finish().await.unwrap();
    let stored = read_all(&cluster.view.client, HOST_TOPIC).await.unwrap();
    let answered = history.iter().filter(|sent| sent.acknowledged.is_some());
    let acknowledged = answered.count();
    println!(
        "from the host: {acknowledged} acknowledged, {} stored",
        stored.len()
    );
    assert!(acknowledged > 0);
    let violations = check(&history, &stored);
    assert!(
        violations.is_empty(),
        "{:?}",
        &violations[..violations.len().min(10)]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a container engine"]
async fn clients_on_the_host_and_in_the_network_outlive_kill_pause_and_disconnect() {
    let _machine = MachineLock::exclusive();
    let cluster = Containers::start().await;
    cluster
        .cli(&["topic", "create", INNER_TOPIC, "--partitions", "6"])
        .await;
    let writer = cluster.view.write_to(HOST_TOPIC).await;
    let inner = InnerWriter::start(&cluster);
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    eventually("records from the container", || async {
        let answer = cluster.view.client.describe_topic(INNER_TOPIC).await;
        let described = answer.map_err(|error| error.to_string())?;
        let written = |p: &quorate_proto::v1::PartitionDescription| p.high_watermark > Some(0);
        let empty = described.partitions.iter().find(|p| !written(p));
        empty.map_or(Ok(()), |partition| Err(format!("{partition:?}")))
    })
    .await;

    let node = cluster.view.leader(HOST_TOPIC, 0).await;
    let at = Instant::now();
    cluster.kill(node).await;
    let killed = gap(&writer, at, OVER, "the kill of a leader").await;
    // Both clients reach all partitions while one node is down: those lead that are left.
    let status = cluster.cli(&["topic", "describe", INNER_TOPIC]).await;
    let first_words = status
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    let partitions = first_words.filter(|word| word.parse::<u32>().is_ok());
    assert_eq!(partitions.count(), 6, "{status}");
    cluster.start_node(node).await;
    restored(&cluster).await;

    let node = victim(&cluster, false).await;
    let at = Instant::now();
    cluster.pause(node).await;
    let paused = gap(&writer, at, SILENCE, "the freeze of a leader").await;
    cluster.unpause(node).await;
    restored(&cluster).await;

    for (role, controller) in [("leader", false), ("controller", true)] {
        let node = victim(&cluster, controller).await;
        let at = Instant::now();
        cluster.disconnect(node).await;
        let cut_off = gap(&writer, at, SILENCE, "a leader was cut off").await;
        record_duration(&format!("gap after cutting off a {role}"), cut_off);
        cluster.connect(node).await;
        restored(&cluster).await;
    }

    let node = victim(&cluster, true).await;
    let at = Instant::now();
    assert_eq!(
        cluster.stop(node).await,
        0,
        "SIGTERM is heard and ends a node cleanly"
    );
    let stopped = gap(&writer, at, OVER, "a clean stop").await;
    cluster.start_node(node).await;
    restored(&cluster).await;

    record_duration("gap after a kill", killed);
    record_duration("gap after a pause", paused);
    record_duration("gap after a clean stop", stopped);

    let sent = inner.finish().await;
    let stored = read_all(&cluster.view.client, INNER_TOPIC).await.unwrap();
    assert_eq!(check(&sent, &stored), []);
    assert_eq!(stored.len(), sent.len(), "every record was acknowledged");
    let consume = [
        "consume",
        INNER_TOPIC,
        "--from",
        "beginning",
        "--exit-at-end",
    ];
    let printed = cluster.cli(&consume).await;
    let mut read: Vec<u64> = printed.lines().map(|line| line.parse().unwrap()).collect();
    read.sort_unstable();
    assert!(
        read.into_iter().eq(1..=sent.len() as u64),
        "read in a container"
    );
    nothing_is_lost(&cluster, writer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a container engine"]
async fn the_gap_after_the_kill_of_a_leaders_container_is_measured_and_nothing_is_lost() {
    let _machine = MachineLock::exclusive();
    let kills = by_tier(2, 2, 10);
    let cluster = Containers::start().await;
    let writer = cluster.view.write_to(HOST_TOPIC).await;
    let mut table = vec!["kill  node  controller  gap (ms)".to_owned()];
    let mut longest = Duration::ZERO;
    for kill in 1..=kills {
        acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
        let controller = kill % 2 == 0;
        let node = victim(&cluster, controller).await;
        let at = Instant::now();
        cluster.kill(node).await;
        let gap = gap(&writer, at, OVER, "the kill of a leader").await;
        longest = longest.max(gap);
        let with = if controller { "yes" } else { "no" };
        table.push(format!(
            "{kill:4}  {node:>4}  {with:>10}  {:8}",
            gap.as_millis()
        ));
        cluster.start_node(node).await;
        restored(&cluster).await;
    }
    println!("{}", table.join("\n"));
    nothing_is_lost(&cluster, writer).await;
    record_duration("longest gap", longest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a container engine"]
async fn the_secure_cluster_serves_the_host_and_the_network() {
    let _machine = MachineLock::exclusive();
    let directory = tempfile::tempdir().unwrap();
    let cluster = Containers::start_secure(directory.path()).await;
    assert!(cluster.cli(&["security"]).await.contains("security     on"));
    let writer = cluster.view.write_to(HOST_TOPIC).await;
    cluster.kill(NodeId::new(2)).await;
    acknowledged_after(&writer, Instant::now(), "writes after the kill").await;
    let history = writer.finish().await.unwrap();
    let read = [
        "consume",
        HOST_TOPIC,
        "--from",
        "beginning",
        "--exit-at-end",
    ];
    assert_eq!(cluster.cli(&read).await.lines().count(), history.len());
}
