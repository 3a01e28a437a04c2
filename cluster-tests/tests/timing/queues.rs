//! How soon queues deliver records again, and what idle workers cost. `clusters/queues` runs the same scenarios at a small
//! size.

use std::time::Duration;

use cluster_tests::queues::{Queue, Workers, timed};
use cluster_tests::{
    Cluster, GapStats, MachineLock, by_tier, eventually, record_duration, record_figure,
};

use crate::resources::measure_cpu;
use crate::steady::{FLAGS, binary};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it only measures a scenario of clusters/queues"]
async fn records_are_delivered_again_after_failures() {
    let _machine = MachineLock::exclusive();
    let kills = by_tier(2, 5, 20);
    let lock_duration = Duration::from_secs(by_tier(2, 2, 30));
    let mut cluster = Cluster::start_with(&binary(), &FLAGS).await;

    let delay = timed::freeze_worker(&cluster, lock_duration).await;
    record_duration("from the end of a lock to the next delivery", delay);
    let delays = timed::kill_workers(&cluster, kills).await;
    GapStats::from_iter(delays).record("from the kill of a worker to the next delivery");
    let delays = timed::kill_leaders(&mut cluster, kills).await;
    GapStats::from_iter(delays).record("from the kill of the leader to the next delivery");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it only measures a scenario of clusters/queues"]
async fn delays_survive_a_restart_of_all_nodes() {
    let _machine = MachineLock::exclusive();
    let delay = Duration::from_secs(by_tier(6, 6, 20));
    let mut cluster = Cluster::start_with(&binary(), &FLAGS).await;

    let [backoff, release, header] = timed::restart_during_delays(&mut cluster, delay).await;
    record_duration("lateness after a backoff", backoff);
    record_duration("lateness after a worker's delay", release);
    record_duration("lateness after deliver-at", header);
}

async fn last_log_index(cluster: &Cluster) -> i64 {
    let description = cluster.client.describe_cluster().await.unwrap();
    description.quorum.unwrap().last_log_index
}

/// The CPU time of all nodes as a percentage of one core, and the number of new entries in the metadata log.
async fn measure(cluster: &Cluster, window: Duration) -> (f64, i64) {
    let index_before = last_log_index(cluster).await;
    let cpu = measure_cpu(cluster, window).await;
    (cpu, last_log_index(cluster).await - index_before)
}

/// Waits until the work that follows a change is over.
async fn come_to_rest(cluster: &Cluster) {
    eventually("a quiet metadata log", || async {
        match measure(cluster, Duration::from_secs(5)).await {
            (_, 0) => Ok(()),
            (_, entries) => Err(format!("{entries} new entries")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_workers_write_no_metadata() {
    let _machine = MachineLock::exclusive();
    let partitions = by_tier(100, 300, 3_000);
    let window = Duration::from_secs(by_tier(2, 6, 30));
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;
    let queue = Queue::create(&cluster, "idle", partitions).await;
    come_to_rest(&cluster).await;
    let (cpu_without, _) = measure(&cluster, window).await;

    let mut workers = Workers::accepting(&queue, 10, 1).await;
    queue.finished().await;
    come_to_rest(&cluster).await;
    let (cpu_with, entries) = measure(&cluster, window).await;
    record_figure("CPU without workers", cpu_without, "% of a core");
    record_figure("CPU with idle workers", cpu_with, "% of a core");

    // The workers were waiting, and not gone.
    queue.produce(0..100).await;
    workers.settle(100).await;
    // With or without workers, each node records once a minute how far it has seen the log (R9).
    let nodes = cluster.processes.node_ids().len() as u64;
    assert!(entries as u64 <= nodes * (window.as_secs() / 60 + 1));
}
