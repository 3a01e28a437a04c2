//! Nodes with different numbers of replica loops form one cluster, and change their numbers across restarts (R24).

use std::path::Path;

use cluster_tests::{Cluster, acknowledged_after, metrics_page};
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "orders";

/// The number of loops that each node reports.
async fn loop_counts(cluster: &Cluster) -> Vec<usize> {
    let mut counts = Vec::new();
    for address in cluster.processes.addresses() {
        let page = metrics_page(&address).await.unwrap();
        counts.push(
            page.matches("quorate_replica_loop_busy_seconds_total{loop=")
                .count(),
        );
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_change_their_numbers_of_loops_under_load() {
    let binary = Path::new(BINARY);
    let mut cluster = Cluster::start(binary).await;
    let writer = cluster.write_to(TOPIC).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    assert_eq!(loop_counts(&cluster).await, [2, 4, 1]);

    for (node, loops) in cluster
        .processes
        .node_ids()
        .into_iter()
        .zip(["8", "1", "2"])
    {
        cluster.processes.terminate(node).unwrap();
        cluster.stopped_cleanly(node).await;
        let flags = ["--replica-loops", loops];
        cluster
            .processes
            .start_node_with(node, binary, &flags)
            .unwrap();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
        acknowledged_after(&writer, Instant::now(), "writes after a restart").await;
    }

    assert_eq!(loop_counts(&cluster).await, [8, 1, 2]);
    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
}
