//! Whether leaders serve their followers from memory beside many idle partitions (S10).

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, by_tier, metric, record_figure};
use quorate_client::ProducerOptions;
use quorate_workload::{Monitor, Plan, ProduceOptions, produce};

use crate::resources::{cpu_seconds, io_bytes};
use crate::steady::{FLAGS, binary};

/// The followers keep up with this many bytes a second.
const RATE: f64 = 20e6;
/// The default of `tail-cache-bytes`, divided by 10,000 partitions. Both sizes of batches exceed it.
const CACHE_BYTES_PER_PARTITION: u32 = 13_400;

/// Writes batches of one record, and returns how many bytes the nodes have read from files for each byte.
async fn write(cluster: &Cluster, record_bytes: usize) -> f64 {
    let options = ProduceOptions {
        topic: "written".to_owned(),
        plan: Plan {
            warm_up: Duration::ZERO,
            duration: Duration::from_secs(by_tier(5, 10, 20)),
            records: None,
            rate: Some(RATE / record_bytes as f64),
        },
        record_bytes,
        max_in_flight: 1_000,
        producer: ProducerOptions {
            batch_bytes: record_bytes + 1_000,
            ..ProducerOptions::default()
        },
        one_per_request: false,
    };
    let initial_reads = io_bytes(cluster, "rchar");
    let initial_cpu = cpu_seconds(cluster);

    let clients = slice::from_ref(&cluster.client);
    let report = produce(clients, &options, &Arc::<Monitor>::default())
        .await
        .unwrap();
    assert_eq!((report.failed, &report.first_error), (0, &None));

    let bytes = report.records as f64 * record_bytes as f64;
    let reads = (io_bytes(cluster, "rchar") - initial_reads) as f64 / bytes;
    let cpu = (cpu_seconds(cluster) - initial_cpu) / (bytes / 1e9);
    let name = format!("batches of {} kB", record_bytes / 1_000);
    record_figure(
        &format!("{name}, read from files"),
        reads,
        "times the written bytes",
    );
    record_figure(&format!("{name}, CPU of all nodes"), cpu, "s/GB");
    reads
}

async fn read_for_followers(cluster: &Cluster) -> u64 {
    let mut bytes = 0;
    for address in cluster.processes.addresses() {
        let name = "quorate_replication_read_bytes_total";
        bytes += metric(&address, name).await.unwrap();
    }
    bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_are_served_from_memory_beside_idle_partitions() {
    let _machine = MachineLock::exclusive();
    let partitions = by_tier(1_000, 3_000, 10_000);
    let cache = (partitions * CACHE_BYTES_PER_PARTITION).to_string();
    let flags = [FLAGS, ["--tail-cache-bytes", &cache]].concat();
    let cluster = Cluster::start_with(&binary(), &flags).await;
    cluster.create_in_sync("idle", partitions).await;
    cluster.create_in_sync("written", 6).await;

    let reads = [
        write(&cluster, 16_000).await,
        write(&cluster, 900_000).await,
    ];

    let counted_bytes = read_for_followers(&cluster).await;
    record_figure(
        "reads for followers, by the metric",
        counted_bytes as f64 / 1e6,
        "MB",
    );
    // Without the cache, each byte is read twice. The kernel's count also includes reads that are not for followers.
    assert!(reads.iter().all(|reads| *reads < 0.1), "{reads:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_for_followers_are_counted_if_the_cache_is_too_small() {
    let _machine = MachineLock::exclusive();
    let flags = [FLAGS, ["--tail-cache-bytes", "100000"]].concat();
    let cluster = Cluster::start_with(&binary(), &flags).await;
    cluster.create_in_sync("written", 6).await;

    assert!(write(&cluster, 900_000).await > 1.0);
    assert!(read_for_followers(&cluster).await as f64 > RATE);
}
