//! How fast a returning node gets the records that it has missed, and how much that delays producers (S9).

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_tests::{Cluster, MachineLock, by_tier, record_figure};
use tokio::time::sleep;

use super::measurement::record_latency;
use super::{STOP, create, fill, not_controller, segment_files, start};

/// Waits until all replicas of the large topic are in sync, and returns how long that took.
async fn catch_up(cluster: &Cluster) -> Duration {
    let start = Instant::now();
    // `all_in_sync` alone would add load with 50 new connections a second, and give up before a slow run has its figures.
    while start.elapsed() < STOP * 5 {
        let topic = cluster.client.describe_topic("large").await.unwrap();
        if topic.partitions.iter().all(|state| state.isr.len() == 3) {
            break;
        }
        sleep(Duration::from_millis(100)).await;
    }
    cluster.all_in_sync("large").await;
    start.elapsed()
}

/// Removes files from the page cache, so that they are read from the disk whatever the machine's memory is.
fn evict(paths: &[PathBuf]) {
    for path in paths {
        let file = File::open(path).unwrap();
        // Dirty pages would stay.
        file.sync_data().unwrap();
        quorate_os::forget_cached(&file, file.metadata().unwrap().len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_copies_what_it_has_missed() {
    let _machine = MachineLock::exclusive();
    let bytes = by_tier(300, 300, 4_000) << 20;
    let mut cluster = start(&[]).await;
    create(&cluster, "large", 6).await;
    create(&cluster, "steady", 6).await;

    let node = not_controller(&cluster).await;
    cluster.processes.terminate(node).unwrap();
    cluster.processes.wait_down(node, STOP).await.unwrap();
    let missed = fill(cluster.client.clone(), bytes, STOP * 10).await;
    let mut sources = Vec::new();
    for other in cluster.processes.node_ids() {
        sources.extend(segment_files(&cluster, other, "large"));
    }
    evict(&sources);
    let baseline = sleep(Duration::from_secs(4));
    record_latency(&cluster, "produce without the node", baseline).await;

    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    let duration =
        record_latency(&cluster, "produce during the catch-up", catch_up(&cluster)).await;
    let rate = missed as f64 / duration.as_secs_f64();
    record_figure("catch-up rate", rate / 1e6, "MB/s");
}
