//! What many partitions and large logs cost: at rest, in a failover, at a restart and in a repair.

mod busy_partition;
mod catch_up;
mod compaction;
mod measurement;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::{
    Cluster, GapStats, MachineLock, acknowledged_after, by_tier, eventually, metric,
    record_duration, record_figure,
};
use quorate_client::{Client, ProducerOptions, ProducerRecord};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_types::{Endpoint, NodeId, PartitionId};
use quorate_workload::{
    Monitor, Plan, ProduceOptions, Report, Writer, WriterOptions, check, produce, read_all,
};
use tokio::time::{Instant, sleep};

use crate::promises::{self, START_TIME};
use crate::resources::{measure_cpu, mebibytes, memory, process_figure};
use crate::steady::{self, FLAGS, binary};

/// The most partitions of one topic.
const A_TOPIC: u32 = 10_000;
/// The most bytes that a node reads before it registers after a clean stop. This must not depend on the size of its logs,
/// which are at least 15 times as large in every tier.
const MAX_READ_AT_START: u64 = 20 << 20;
/// After a kill, a node reads at most what it wrote in this time.
const UNSAVED: Duration = Duration::from_secs(10);
const STOP: Duration = Duration::from_secs(60);
/// The size of the records of [`fill`] in bytes.
const RECORD: usize = 10_000;

async fn start(flags: &[&str]) -> Cluster {
    Cluster::start_with(&binary(), &[&FLAGS, flags].concat()).await
}

fn list(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
}

/// The directories of a topic's partitions on a node.
fn partition_directories(cluster: &Cluster, node: NodeId, topic: &str) -> Vec<PathBuf> {
    let logs = cluster
        .processes
        .directory()
        .join(format!("node-{node}/logs"));
    let prefix = format!("/{topic}-");
    list(logs)
        .filter(|directory| directory.to_str().unwrap().contains(&prefix))
        .collect()
}

/// The paths of a topic's segments on a node.
fn segment_files(cluster: &Cluster, node: NodeId, topic: &str) -> Vec<PathBuf> {
    partition_directories(cluster, node, topic)
        .into_iter()
        .flat_map(list)
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect()
}

/// Creates a topic with three replicas of each partition. Waits until all are in sync.
async fn create(cluster: &Cluster, topic: &str, partitions: u32) {
    assert!(partitions <= A_TOPIC, "{partitions} partitions");
    let begun = Instant::now();
    cluster.create_in_sync(topic, partitions).await;
    println!(
        "{topic}: {partitions} partitions are in sync after {:.1} s",
        begun.elapsed().as_secs_f64()
    );
}

/// Waits until the metadata log has not grown for a second: the creation of a topic is over.
async fn metadata_at_rest(cluster: &Cluster) {
    let last = Cell::new((0, Instant::now()));
    eventually("the metadata to come to rest", || async {
        let answer = cluster.client.describe_cluster().await;
        let described = answer.map_err(|error| error.to_string())?;
        let index = described.quorum.map_or(0, |quorum| quorum.last_log_index);
        if index != last.get().0 {
            last.set((index, Instant::now()));
        }
        let rests = last.get().1.elapsed() >= Duration::from_secs(1);
        rests.then_some(()).ok_or(format!("entry {index} is new"))
    })
    .await;
}

/// A node that does not run the active controller.
async fn not_controller(cluster: &Cluster) -> NodeId {
    let controller = cluster.controller().await;
    let mut nodes = cluster.processes.node_ids().into_iter();
    nodes.find(|node| *node != controller).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_of_a_new_cluster() {
    let _machine = MachineLock::exclusive();
    let mut times = GapStats::default();
    for _ in 0..by_tier(1, 5, 20) {
        let begun = Instant::now();
        let _cluster = start(&[]).await;
        times.add(begun.elapsed());
    }

    times.record("time until all nodes are active");
    promises::assert_time("start", times.percentile(50), START_TIME);
}

/// Records the cost of partitions that nobody writes to. Returns the median memory of the nodes in MiB.
async fn measure_idle(partitions: u32, window: Duration) -> f64 {
    let cluster = start(&[]).await;
    create(&cluster, "idle", partitions).await;
    metadata_at_rest(&cluster).await;

    let cpu = measure_cpu(&cluster, window).await;
    let mut sizes = memory(&cluster);
    sizes.sort_unstable();
    let median = mebibytes(sizes[sizes.len() / 2]);
    record_figure("CPU of all nodes", cpu, "% of a core");
    record_figure("memory of a node", median, "MiB");
    median
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_with_6_partitions() {
    let _machine = MachineLock::exclusive();
    let mebibytes = measure_idle(6, Duration::from_secs(by_tier(2, 5, 60))).await;
    promises::assert_idle_memory(mebibytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it only measures"]
async fn idle_with_10000_partitions() {
    let _machine = MachineLock::exclusive();
    measure_idle(10_000, Duration::from_secs(by_tier(2, 5, 30))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leaders_fail_over() {
    let _machine = MachineLock::exclusive();
    kill_many_leaders(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a variant of many_leaders_fail_over"]
async fn many_leaders_fail_over_with_slow_disks() {
    let _machine = MachineLock::exclusive();
    kill_many_leaders(&["--test-fsync-delay-ms", "5"]).await;
}

/// Kills a node of a cluster with many partitions, some of which are written to.
async fn kill_many_leaders(flags: &[&str]) {
    const TOPIC: &str = "written";
    /// Far longer than the failover of this many partitions. A refused connection reveals the kill, so the session does
    /// not affect the measurement.
    const SESSION: Duration = Duration::from_secs(12);
    let partitions = by_tier(600, 3_000, 10_000);
    let written = by_tier(60, 300, 300);
    let session = format!("{}s", SESSION.as_secs());
    let mut cluster = start(&[flags, &["--broker-session-timeout", &session]].concat()).await;
    create(&cluster, "quiet", partitions - written).await;
    create(&cluster, TOPIC, written).await;
    let options = WriterOptions {
        topic: TOPIC.to_owned(),
        partitions: written,
        keys: u64::from(written) * 10,
        records: written,
        interval: Duration::from_millis(20),
    };
    let writer = Writer::start(&cluster.client, options);
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    let killed = not_controller(&cluster).await;
    let at = Instant::now();
    cluster.processes.kill(killed).unwrap();
    eventually("a leader of every partition", || async {
        let answer = cluster.client.describe_cluster().await;
        let described = answer.map_err(|error| error.to_string())?;
        let brokers = described.brokers.iter();
        let others = brokers.filter(|broker| broker.node_id != killed.get());
        let led: u32 = others.map(|broker| broker.leaders).sum();
        (led == partitions)
            .then_some(())
            .ok_or(format!("{led} have one"))
    })
    .await;
    let leaders = at.elapsed();
    acknowledged_after(
        &writer,
        at + Duration::from_secs(2),
        "every partition to continue",
    )
    .await;
    let gaps = writer.gaps(at);
    let longest = gaps.values().max().copied().unwrap_or_default();
    record_duration("time until every partition has a leader", leaders);
    record_duration("longest gap", longest);

    let history = writer.finish().await.unwrap();
    let client = &cluster.client;
    let stored = eventually("everything can be read", || read_all(client, TOPIC)).await;
    assert_eq!(check(&history, &stored), []);
    steady::assert_within_session(longest.max(leaders), SESSION);
}

async fn last_metadata_entry(cluster: &Cluster) -> i64 {
    let described = cluster.client.describe_cluster().await.unwrap();
    described.quorum.unwrap().last_log_index
}

/// Writes one record to each partition, several times.
async fn write_each(client: &Client, topic: &str, partitions: u32) {
    let producer = client.producer(ProducerOptions::default());
    for _ in 0..3 {
        let begun = Instant::now();
        let mut deliveries = Vec::new();
        for partition in (0..partitions).map(PartitionId::new) {
            let record = ProducerRecord {
                value: Some(b"a value"),
                partition: Some(partition),
                ..ProducerRecord::default()
            };
            deliveries.push(producer.send(topic, record).await.unwrap());
        }
        for delivery in deliveries {
            delivery.wait().await.unwrap();
        }
        let rate = f64::from(partitions) / begun.elapsed().as_secs_f64();
        println!("one record to each partition: {rate:.0} a second");
    }
    producer.close().await;
}

/// A node with many changed partitions stops cleanly and returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_and_return() {
    let _machine = MachineLock::exclusive();
    const TOPIC: &str = "written";
    let partitions = by_tier(600, 1_000, 3_000);
    let mut cluster = start(&[]).await;
    create(&cluster, TOPIC, partitions).await;
    write_each(&cluster.client, TOPIC, partitions).await;
    let node = not_controller(&cluster).await;
    let begun = Instant::now();
    cluster.processes.terminate(node).unwrap();
    cluster.stopped_cleanly(node).await;
    record_duration("stop", begun.elapsed());
    metadata_at_rest(&cluster).await;

    let before = last_metadata_entry(&cluster).await;
    let begun = Instant::now();
    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    let entries = last_metadata_entry(&cluster).await - before;
    record_duration(
        "from the start until all replicas are in sync",
        begun.elapsed(),
    );
    record_figure("metadata for the return", entries as f64, "entries");
    // Leaders that have seen many replicas catch up at once tell it together.
    assert!(entries <= i64::from(partitions) / 4, "{entries}");
}

/// Writes about this many bytes at full speed, or for some time.
async fn fill(client: Client, bytes: u64, duration: Duration) -> u64 {
    fill_monitored(client, bytes, duration, Arc::default()).await
}

/// Like [`fill`], and reports its progress to `monitor`.
async fn fill_monitored(
    client: Client,
    bytes: u64,
    duration: Duration,
    monitor: Arc<Monitor>,
) -> u64 {
    let options = ProduceOptions {
        topic: "large".to_owned(),
        plan: Plan {
            warm_up: Duration::ZERO,
            duration,
            records: Some(bytes / RECORD as u64),
            rate: None,
        },
        record_bytes: RECORD,
        max_in_flight: 1_000,
        producer: ProducerOptions::default(),
        one_per_request: false,
    };
    let report = produce(&[client], &options, &monitor).await;
    report.unwrap().records * RECORD as u64
}

/// Starts a node that is down. Returns the time until it has registered, and how many bytes it has read by then.
async fn registers(cluster: &mut Cluster, node: NodeId, old: i64) -> (Duration, u64) {
    let begun = Instant::now();
    cluster.processes.start_node(node).unwrap();
    eventually("the node to register", || async {
        let epoch = epoch(&cluster.client, node).await?;
        (epoch != old).then_some(()).ok_or("it has not".to_owned())
    })
    .await;
    let took = begun.elapsed();
    (took, process_figure(cluster, node, "io", "rchar"))
}

async fn epoch(client: &Client, node: NodeId) -> Result<i64, String> {
    let answer = client.describe_cluster().await;
    let cluster = answer.map_err(|error| error.to_string())?;
    let mut brokers = cluster.brokers.iter();
    let broker = brokers.find(|broker| broker.node_id == node.get());
    broker
        .map(|found| found.broker_epoch)
        .ok_or("there is no such broker".to_owned())
}

/// How long a node with large logs takes to register after a clean stop and after a kill, and how much it reads before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_size() {
    let _machine = MachineLock::exclusive();
    let bytes = by_tier(300, 300, 5_000) << 20;
    let mut cluster = start(&[]).await;
    create(&cluster, "quiet", 300).await;
    create(&cluster, "large", 6).await;
    fill(cluster.client.clone(), bytes, STOP * 10).await;
    cluster.all_in_sync("large").await;
    let node = not_controller(&cluster).await;
    let old = epoch(&cluster.client, node).await.unwrap();
    cluster.processes.terminate(node).unwrap();
    cluster.processes.wait_down(node, STOP).await.unwrap();
    let (clean, read) = registers(&mut cluster, node, old).await;
    record_duration("registration after a clean stop", clean);
    record_figure("read after a clean stop", mebibytes(read), "MiB");
    assert!(read <= MAX_READ_AT_START, "{read}");
    cluster.all_active().await;
    cluster.all_in_sync("large").await;

    let old = epoch(&cluster.client, node).await.unwrap();
    let monitor = Arc::<Monitor>::default();
    let load = fill_monitored(
        cluster.client.clone(),
        bytes,
        UNSAVED * 2,
        Arc::clone(&monitor),
    );
    let load = tokio::spawn(load);
    // The load ends at its size or at its duration. The kill comes well before either.
    let begun = Instant::now();
    while monitor.done() * (RECORD as u64) < bytes / 3 && begun.elapsed() < UNSAVED / 2 {
        sleep(Duration::from_millis(5)).await;
    }
    assert!(!load.is_finished(), "the load has ended before the kill");
    cluster.processes.kill(node).unwrap();
    let (killed, read) = registers(&mut cluster, node, old).await;
    let written = load.await.unwrap();
    record_duration("registration after a kill", killed);
    record_figure("read after a kill", mebibytes(read), "MiB");
    assert!(read <= MAX_READ_AT_START + written, "{read}");
    cluster.all_in_sync("large").await;

    promises::assert_time("start after a clean stop", clean, START_TIME);
}

/// Reads a partition again and again. Returns how many times it has read everything.
async fn read_repeatedly(node: Endpoint, until: Arc<AtomicBool>) -> u32 {
    let mut consumer = ConsumerClient::connect(format!("http://{node}"))
        .await
        .unwrap()
        .max_decoding_message_size(16 << 20);
    let mut rounds = 0;
    let mut offset = 0;
    while !until.load(Ordering::Relaxed) {
        let request = v1::FetchRequest {
            topic: "large".to_owned(),
            offset,
            max_bytes: 8 << 20,
            ..v1::FetchRequest::default()
        };
        let fetched = consumer.fetch(request).await.unwrap().into_inner();
        offset = fetched.next_offset;
        if offset >= fetched.high_watermark {
            (rounds, offset) = (rounds + 1, 0);
        }
    }
    rounds
}

/// Bits flip in the files of a leader, and are repaired while a client keeps reading all records.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair() {
    let _machine = MachineLock::exclusive();
    const FLIPS: usize = 20;
    let bytes: u64 = by_tier(200, 200, 2_000) << 20;
    let scrub = [
        "--scrub-interval",
        "1s",
        "--scrub-bytes-per-second",
        "64MiB",
    ];
    let cluster = start(&scrub).await;
    let segments = ("segment.bytes".to_owned(), (bytes / 50).to_string());
    let created = cluster
        .client
        .create_topic("large", 1, 3, BTreeMap::from([segments]));
    created.await.unwrap();
    fill(cluster.client.clone(), bytes, STOP * 10).await;
    cluster.all_in_sync("large").await;
    let before = cluster.client.describe_topic("large").await.unwrap();
    let leader = cluster.leader("large", 0).await;
    let logs = cluster
        .processes
        .directory()
        .join(format!("node-{leader}/logs"));
    let entries = |folder: &Path| {
        fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let folder = entries(&logs).find(|path| path.to_str().unwrap().contains("/large-0."));
    let mut files: Vec<_> = entries(&folder.unwrap())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    files.sort();
    files.pop();
    assert!(files.len() > FLIPS, "{files:?}");

    let address = cluster.processes.addresses()[leader.get() as usize - 1].clone();
    let is_done = Arc::<AtomicBool>::default();
    let reader = tokio::spawn(read_repeatedly(address.clone(), Arc::clone(&is_done)));
    let begun = Instant::now();
    for (number, path) in files.iter().take(FLIPS).enumerate() {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let at = file.metadata().unwrap().len() * number as u64 / FLIPS as u64;
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 1 << (number % 8)], at)
            .unwrap();
    }
    eventually("all repairs", || async {
        let answer = metric(&address, "quorate_repaired_segments_total").await;
        let repaired = answer.map_err(|error| error.to_string())? as usize;
        (repaired >= FLIPS)
            .then_some(())
            .ok_or(format!("{repaired} segments"))
    })
    .await;
    let took = begun.elapsed();
    is_done.store(true, Ordering::Relaxed);
    let rounds = reader.await.unwrap();
    println!("a client has read everything {rounds} times meanwhile");
    record_duration("time until all bits are repaired", took);

    let after = cluster.client.describe_topic("large").await.unwrap();
    assert_eq!(
        after.partitions[0].leader_epoch,
        before.partitions[0].leader_epoch
    );
    assert_eq!(after.partitions[0].isr.len(), 3);
    let status = cluster.client.describe_cluster().await.unwrap();
    let broker = status
        .brokers
        .iter()
        .find(|broker| broker.node_id == leader.get());
    assert!(broker.unwrap().repairs as usize >= FLIPS);
}

/// Writes 1,000 records a second, for `duration` or until the monitor stops the load.
async fn write_steadily(client: Client, duration: Duration, monitor: Arc<Monitor>) -> Report {
    let options = ProduceOptions {
        topic: "steady".to_owned(),
        plan: Plan {
            warm_up: Duration::ZERO,
            duration,
            records: None,
            rate: Some(1_000.0),
        },
        record_bytes: 1_000,
        max_in_flight: 10_000,
        producer: ProducerOptions::default(),
        one_per_request: false,
    };
    let report = produce(&[client], &options, &monitor).await.unwrap();
    assert_eq!((report.failed, &report.first_error), (0, &None));
    report
}
