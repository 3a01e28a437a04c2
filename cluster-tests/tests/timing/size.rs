//! What many partitions and large logs cost. The variables set the size; the defaults are a small form for the normal
//! run. A release build must keep the promises in the constants. Each test prints its figures.
//! - `idle`: `PARTITIONS` that nobody writes to, for `SECONDS`: CPU time and memory of each node.
//! - `many_leaders`: `PARTITIONS`, of which `WRITTEN` are written to, and a node is killed: the gaps.
//!   `FSYNC_DELAY_MS` makes every sync slower.
//! - `stop_and_return`: `PARTITIONS` with records, and a node stops cleanly and returns: how long it takes to stop, and
//!   how many entries of the metadata log it takes to have all its replicas in sync again.
//! - `restart_size`: `MEGABYTES` and `PARTITIONS` without records a node, then a clean stop, then a kill at full load:
//!   how long the node takes to register, and how much it reads before.
//! - `repair`: a topic of `MEGABYTES`, and bits flip in the files of its leader: how long until they are repaired, while a
//!   client reads everything.
//! - `compaction_size`: `RECORDS` updates of `KEYS` keys: how large the log is in the end, and what compaction costs.
//! - `catch_up`: a node misses `MEGABYTES` and returns: how fast it gets them, and what producers notice.
//! - `busy_partition`: a replica catches up while producers write faster than the throttle for old records.

mod busy_partition;
mod catch_up;
mod compaction;
mod measurement;
pub mod probe;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, acknowledged_after, eventually, metric, resident};
use nix::unistd::syncfs;
use quorate_client::{Client, ProducerOptions, ProducerRecord};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_types::{Endpoint, NodeId, PartitionId};
use quorate_workload::{
    Monitor, Plan, ProduceOptions, Report, Writer, WriterOptions, check, produce, read_all,
};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::steady::{FLAGS, binary};

/// The most partitions of one topic.
const A_TOPIC: u32 = 10_000;
/// The promised CPU time of a node at rest, as a share of one core, and its memory in bytes.
const PROMISED_CPU: f64 = 0.05;
const PROMISED_MEMORY: u64 = 200 << 20;
/// The promised longest gap after a kill, and the time until every partition has a leader.
const PROMISED_GAP: Duration = Duration::from_secs(1);
const PROMISED_LEADERS: Duration = Duration::from_secs(2);
/// The promised time in which a node stops, unless the file system is too slow for that.
const PROMISED_STOP: Duration = Duration::from_secs(2);
/// On such a file system, the promised time as a multiple of the time that `copy_logs` takes.
///
/// A node writes three small files for each partition that has changed, and the speed of that differs widely between
/// machines. The copy writes these and the segment. Unlike the node, it does not hand over leaderships or sync a second
/// time. With 3,000 partitions and three nodes on two cores, seven runs had ratios from 1.1 to 2.5.
const PROMISED_STOP_RATIO: u32 = 3;
/// The promised time until a node has registered after a clean stop and after a kill, and the bytes that it reads
/// before.
const PROMISED_START: Duration = Duration::from_secs(1);
const PROMISED_READ: u64 = 20 << 20;
const PROMISED_RECOVERY: Duration = Duration::from_secs(2);
/// The promised time in which flipped bits are found and repaired.
const PROMISED_REPAIR: Duration = Duration::from_secs(60);
/// After a kill, a node reads at most what it wrote in this time.
const UNSAVED: Duration = Duration::from_secs(10);
/// Test builds may take this many times as long: a busy machine is no failure.
const BUSY: u32 = if cfg!(debug_assertions) { 10 } else { 1 };
const STOP: Duration = Duration::from_secs(60);

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |given| given.parse().unwrap())
}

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
async fn idle() {
    let _machine = MachineLock::exclusive();
    let partitions = variable("PARTITIONS", 1_000) as u32;
    let window = Duration::from_secs(variable("SECONDS", 5));
    let cluster = start(&[]).await;
    create(&cluster, "idle", partitions).await;
    metadata_at_rest(&cluster).await;
    let nodes = cluster.processes.node_ids();
    let before: Vec<f64> = nodes.iter().map(|node| cluster.cpu(*node)).collect();
    let begun = Instant::now();
    sleep(window).await;
    let took = begun.elapsed().as_secs_f64();
    let used = nodes.iter().zip(before);
    let shares: Vec<f64> = used
        .map(|(node, earlier)| (cluster.cpu(*node) - earlier) / took)
        .collect();
    let sum: f64 = shares.iter().sum();
    println!("all nodes: {:.2} % of one core", sum * 100.0);
    for (node, share) in nodes.into_iter().zip(shares) {
        let pid = cluster.processes.pid(node).unwrap().unwrap();
        let memory = resident(pid).unwrap();
        println!(
            "node {node}: {:.1} % of one core, {} MB",
            share * 100.0,
            memory >> 20
        );
        assert!(
            share <= PROMISED_CPU * f64::from(BUSY),
            "node {node}: {share}"
        );
        assert!(
            memory <= PROMISED_MEMORY * u64::from(BUSY),
            "node {node}: {memory}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_leaders() {
    let _machine = MachineLock::exclusive();
    const TOPIC: &str = "written";
    let partitions = variable("PARTITIONS", 600) as u32;
    let written = variable("WRITTEN", 60) as u32;
    let delay = variable("FSYNC_DELAY_MS", 0).to_string();
    let mut cluster = start(&["--test-fsync-delay-ms", &delay]).await;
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
        at + PROMISED_GAP * 2,
        "every partition to continue",
    )
    .await;
    let gaps = writer.gaps(at);
    let longest = gaps.values().max().copied().unwrap_or_default();
    println!(
        "after the kill, every partition had a leader in {} ms; the longest gap was {} ms",
        leaders.as_millis(),
        longest.as_millis()
    );
    let history = writer.finish().await.unwrap();
    let client = &cluster.client;
    let stored = eventually("everything can be read", || read_all(client, TOPIC)).await;
    assert_eq!(check(&history, &stored), []);
    assert!(leaders <= PROMISED_LEADERS * BUSY, "{leaders:?}");
    assert!(longest <= PROMISED_GAP * BUSY, "{longest:?}");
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

/// Copies the files of the partitions to the same file system, and syncs it once. Returns how long that took.
fn copy_logs(partitions: Vec<PathBuf>, target: &Path) -> Duration {
    // The node's directories exist before it stops, so creating those of the copies is not measured.
    let mut copies = Vec::new();
    for partition in partitions {
        let directory = target.join(partition.file_name().unwrap());
        fs::create_dir_all(&directory).unwrap();
        // The limit must not grow if a node starts to write more files, or larger ones.
        let files: Vec<PathBuf> = list(partition).collect();
        assert!(files.len() <= 4, "{files:?}");
        for file in files {
            let bytes = fs::read(&file).unwrap();
            assert!(bytes.len() <= 4096, "{file:?} has {} bytes", bytes.len());
            copies.push((directory.join(file.file_name().unwrap()), bytes));
        }
    }
    let file_system = File::open(target).unwrap();
    syncfs(&file_system).unwrap();

    let begun = Instant::now();
    for (path, bytes) in copies {
        let temporary = path.with_extension("tmp");
        fs::write(&temporary, bytes).unwrap();
        fs::rename(temporary, path).unwrap();
    }
    syncfs(&file_system).unwrap();
    begun.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_and_return() {
    let _machine = MachineLock::exclusive();
    const TOPIC: &str = "written";
    let partitions = variable("PARTITIONS", 600) as u32;
    let mut cluster = start(&[]).await;
    create(&cluster, TOPIC, partitions).await;
    write_each(&cluster.client, TOPIC, partitions).await;
    let node = not_controller(&cluster).await;
    let begun = Instant::now();
    cluster.processes.terminate(node).unwrap();
    cluster.stopped_cleanly(node).await;
    let stopped = begun.elapsed();
    metadata_at_rest(&cluster).await;

    let logs = partition_directories(&cluster, node, TOPIC);
    let target = cluster.processes.directory().join("copied-logs");
    let copy = spawn_blocking(move || copy_logs(logs, &target));
    let copied = copy.await.unwrap();
    println!(
        "a plain copy of the logs takes {} ms, and the stop {:.2} times as long",
        copied.as_millis(),
        stopped.div_duration_f64(copied)
    );

    let before = last_metadata_entry(&cluster).await;
    let begun = Instant::now();
    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    let entries = last_metadata_entry(&cluster).await - before;
    println!(
        "the node stops in {} ms; after its start, all replicas are in sync after {} ms and {entries} entries",
        stopped.as_millis(),
        begun.elapsed().as_millis()
    );
    let limit = (PROMISED_STOP * BUSY).max(copied * PROMISED_STOP_RATIO);
    assert!(stopped <= limit, "{stopped:?}, and the limit is {limit:?}");
    // Leaders that have seen many replicas catch up at once tell it together.
    assert!(entries <= i64::from(partitions) / 4, "{entries}");
}

/// Writes about this many bytes at full speed, or for some time.
async fn fill(client: Client, bytes: u64, duration: Duration) -> u64 {
    const RECORD: usize = 10_000;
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
    let report = produce(&[client], &options, &Arc::new(Monitor::default())).await;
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
    let pid = cluster.processes.pid(node).unwrap().unwrap();
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap();
    let read = io.lines().find_map(|line| line.strip_prefix("rchar: "));
    (took, read.unwrap().parse().unwrap())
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_size() {
    let _machine = MachineLock::exclusive();
    let bytes = variable("MEGABYTES", 300) << 20;
    let mut cluster = start(&[]).await;
    create(&cluster, "quiet", variable("PARTITIONS", 300) as u32).await;
    create(&cluster, "large", 6).await;
    let written = fill(cluster.client.clone(), bytes, STOP * 10).await;
    cluster.all_in_sync("large").await;
    let node = not_controller(&cluster).await;
    let old = epoch(&cluster.client, node).await.unwrap();
    cluster.processes.terminate(node).unwrap();
    cluster.processes.wait_down(node, STOP).await.unwrap();
    let (clean, read) = registers(&mut cluster, node, old).await;
    println!(
        "{} MB written; after a clean stop the node registers in {} ms and reads {} kB",
        written >> 20,
        clean.as_millis(),
        read >> 10
    );
    assert!(clean <= PROMISED_START * BUSY, "{clean:?}");
    assert!(read <= PROMISED_READ, "{read}");
    cluster.all_active().await;
    cluster.all_in_sync("large").await;

    let load = tokio::spawn(fill(cluster.client.clone(), bytes, UNSAVED * 2));
    sleep(UNSAVED / 2).await;
    let old = epoch(&cluster.client, node).await.unwrap();
    cluster.processes.kill(node).unwrap();
    let (killed, read) = registers(&mut cluster, node, old).await;
    let written = load.await.unwrap();
    println!(
        "{} MB written meanwhile; after a kill the node registers in {} ms and reads {} kB",
        written >> 20,
        killed.as_millis(),
        read >> 10
    );
    assert!(killed <= PROMISED_RECOVERY * BUSY, "{killed:?}");
    assert!(read <= PROMISED_READ + written, "{read}");
    cluster.all_in_sync("large").await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair() {
    let _machine = MachineLock::exclusive();
    const FLIPS: usize = 20;
    let bytes = variable("MEGABYTES", 200) << 20;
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
    println!(
        "{FLIPS} flipped bits in {} MB are repaired after {:.1} s; a client has read everything {rounds} times meanwhile",
        bytes >> 20,
        took.as_secs_f64()
    );
    assert!(took <= PROMISED_REPAIR * BUSY, "{took:?}");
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
