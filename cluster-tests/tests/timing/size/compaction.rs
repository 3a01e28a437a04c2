//! What compaction costs, and what it leaves. Random keys are updated while a node is killed.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::{
    Cluster, MachineLock, Tier, by_tier, eventually, metric, record_duration, record_figure,
    resident,
};
use quorate_client::{Client, ProducerOptions, ProducerRecord};
use quorate_types::{NodeId, PartitionId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::measurement::record_latency;
use super::{create, not_controller, segment_files, start};
use crate::resources::mebibytes;

const TOPIC: &str = "compacted";
const PARTITIONS: u32 = 3;
const VALUE: [u8; 100] = [b'v'; 100];
/// Lengths, time and offset of a record in a batch, in bytes.
const OVERHEAD: usize = 9;
/// The log counts as compacted at this multiple of the last records of all keys, which leaves space for batch headers.
const COMPACTED_SIZE: f64 = 1.2;
/// A node's budget for compaction in bytes (`COMPACTION_KEYS` in `src/config/src/node.rs`).
const MEMORY_BUDGET: u64 = 144 << 20;
/// Compaction may take this many times as long as the writes did, because it reads each record twice and runs for only a
/// fifth of the time. It always gets `MIN_TIMEOUT`.
const TIMEOUT_FACTOR: f64 = 10.0;
const MIN_TIMEOUT: Duration = Duration::from_secs(300);

/// The result of [`update`].
struct Updates {
    records: u64,
    took: Duration,
    /// The size of the last records of all keys in bytes.
    live: u64,
}

/// Updates random keys at full speed: `min_records` times, and after that for as long as `must_continue` is set.
async fn update(
    client: Client,
    topic: &'static str,
    min_records: u64,
    keys: u64,
    must_continue: Arc<AtomicBool>,
) -> Updates {
    const IN_FLIGHT: usize = 100_000;
    let begun = Instant::now();
    let producer = client.producer(ProducerOptions::default());
    let mut random = StdRng::seed_from_u64(1);
    let mut is_live = vec![false; keys as usize];
    let mut deliveries = VecDeque::new();
    let mut records = 0;
    while records < min_records || must_continue.load(Ordering::Relaxed) {
        records += 1;
        let number = random.random_range(0..keys);
        is_live[number as usize] = true;
        let key = number.to_string();
        let record = ProducerRecord {
            key: Some(key.as_bytes()),
            value: Some(&VALUE),
            ..ProducerRecord::default()
        };
        deliveries.push_back(producer.send(topic, record).await.unwrap());
        if deliveries.len() > IN_FLIGHT
            && let Some(oldest) = deliveries.pop_front()
        {
            oldest.wait().await.unwrap();
        }
    }
    for delivery in deliveries {
        delivery.wait().await.unwrap();
    }
    let took = begun.elapsed();
    producer.close().await;

    let live = (0..keys).filter(|number| is_live[*number as usize]);
    let sizes = live.map(|number| number.to_string().len() + VALUE.len() + OVERHEAD);
    Updates {
        records,
        took,
        live: sizes.sum::<usize>() as u64,
    }
}

/// The size of the topic's segments on a node in bytes.
fn stored(cluster: &Cluster, node: NodeId) -> u64 {
    // A pass of compaction may remove a file now.
    let files = segment_files(cluster, node, TOPIC).into_iter();
    files
        .filter_map(|path| Some(fs::metadata(path).ok()?.len()))
        .sum()
}

fn most_memory(cluster: &Cluster) -> u64 {
    let nodes = cluster.processes.node_ids().into_iter();
    let pids = nodes.filter_map(|node| cluster.processes.pid(node).unwrap());
    pids.filter_map(|pid| resident(pid).ok()).max().unwrap()
}

/// Waits for a load. Returns its result, and the most memory that a node has used meanwhile.
async fn watch(load: JoinHandle<Updates>, cluster: &Cluster) -> (Updates, u64) {
    let mut peak = 0;
    while !load.is_finished() {
        peak = peak.max(most_memory(cluster));
        sleep(Duration::from_millis(100)).await;
    }
    (load.await.unwrap(), peak)
}

/// Closes the last segments with another record each, if they are older than a second.
async fn close_segments(client: &Client) {
    let producer = client.producer(ProducerOptions::default());
    for partition in 0..PARTITIONS {
        let record = ProducerRecord {
            key: Some(b"end"),
            partition: Some(PartitionId::new(partition)),
            ..ProducerRecord::default()
        };
        let delivery = producer.send(TOPIC, record).await.unwrap();
        delivery.wait().await.unwrap();
    }
    producer.close().await;
}

/// Creates the topic, with segments that this many records fill sixty times.
async fn create_compacted(cluster: &Cluster, records: u64) {
    let segments = (records * VALUE.len() as u64 / 60).max(1 << 20);
    let settings = [
        ("cleanup.policy", "compact".to_owned()),
        ("segment.bytes", segments.to_string()),
    ];
    let config = settings.map(|(name, value)| (name.to_owned(), value));
    let created = cluster
        .client
        .create_topic(TOPIC, PARTITIONS, 3, BTreeMap::from(config));
    created.await.unwrap();
    cluster.all_in_sync(TOPIC).await;
}

/// Waits until no node has much more than the last records, which have `live` bytes. Returns how many times as much the
/// largest log has, and the most memory that a node has used meanwhile.
async fn compacted(cluster: &Cluster, live: u64, timeout: Duration) -> (f64, u64) {
    let begun = Instant::now();
    let nodes = cluster.processes.node_ids();
    let mut peak = 0;
    loop {
        peak = peak.max(most_memory(cluster));
        let sizes = nodes.iter().map(|node| stored(cluster, *node));
        let size = sizes.max().unwrap() as f64 / live as f64;
        if size <= COMPACTED_SIZE {
            return (size, peak);
        }
        let took = begun.elapsed();
        assert!(took < timeout, "{size:.2} times the last records");
        sleep(Duration::from_millis(1_100)).await;
        close_segments(&cluster.client).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_size() {
    let _machine = MachineLock::exclusive();
    // The nightly topic has over twice the `MEMORY_BUDGET`, so a node that kept it in memory would exceed that.
    let records = by_tier(300_000, 3_000_000, 20_000_000);
    let keys = by_tier(30_000, 300_000, 3_000_000);
    let window = Duration::from_secs(by_tier(2, 4, 46));
    let mut cluster = start(&[]).await;
    create(&cluster, "steady", 6).await;
    create(&cluster, "plain", PARTITIONS).await;
    create_compacted(&cluster, records).await;

    let client = cluster.client.clone();
    // The same load without compaction.
    let load = tokio::spawn(update(
        client.clone(),
        "plain",
        records,
        keys,
        Arc::default(),
    ));
    let (_, highest) = watch(load, &cluster).await;
    // The newest records of each log are in memory. These do not fill a segment, so nothing is compacted yet.
    update(client.clone(), TOPIC, records / 70, keys, Arc::default()).await;
    record_latency(&cluster, "produce without compaction", sleep(window)).await;
    // Its newest records are in memory, too.
    let memory = highest.max(most_memory(&cluster));

    let must_continue = Arc::new(AtomicBool::new(true));
    let load = update(
        client.clone(),
        TOPIC,
        records,
        keys,
        Arc::clone(&must_continue),
    );
    let load = tokio::spawn(load);
    let addresses = cluster.processes.addresses();
    eventually("the first pass of compaction", || async {
        let answer = metric(&addresses[0], "quorate_compacted_bytes_total").await;
        let removed = answer.map_err(|error| error.to_string())?;
        (removed > 0)
            .then_some(())
            .ok_or("nothing is removed")
            .map_err(str::to_owned)
    })
    .await;
    let killed = not_controller(&cluster).await;
    cluster.processes.kill(killed).unwrap();
    // So much does it miss.
    sleep(Duration::from_secs(1)).await;
    assert!(!load.is_finished(), "the load has ended too early");
    must_continue.store(false, Ordering::Relaxed);
    cluster.processes.start_node(killed).unwrap();
    let (updates, highest) = watch(load, &cluster).await;
    let took = updates.took.as_secs_f64();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    let full = stored(&cluster, killed);

    let settings = [("segment.ms", "1000"), ("min.cleanable.dirty.ratio", "0")];
    let config = settings.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let altered = client.alter_topic(TOPIC, BTreeMap::from(config), Vec::new());
    altered.await.unwrap();
    let begun = Instant::now();
    close_segments(&client).await;
    record_latency(&cluster, "produce with compaction", sleep(window)).await;
    let timeout = Duration::from_secs_f64(took * TIMEOUT_FACTOR).max(MIN_TIMEOUT);
    let (size, last) = compacted(&cluster, updates.live, timeout).await;
    let growth = highest.max(last).saturating_sub(memory);
    record_figure("write rate", updates.records as f64 / took, "records/s");
    record_figure("log after the writes", mebibytes(full), "MiB");
    record_duration("time until the log is compacted", begun.elapsed());
    record_figure("compacted log", size, "times the last records");
    record_figure("growth of a node's memory", mebibytes(growth), "MiB");

    // A debug build falls behind the writes, so its other buffers fill too.
    assert!(
        growth <= MEMORY_BUDGET || Tier::current() == Tier::Quick,
        "a node grew by {growth} bytes"
    );
}
