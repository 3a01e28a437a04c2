//! The clusters and settings that the tests of queues share.

use std::path::PathBuf;

use cluster_tests::queues::{Queue, restart_node};
use cluster_tests::{Cluster, binary_under_test, by_tier, eventually};

use crate::BINARY;

/// For tests in which no record may be given up, however often its delivery fails.
pub const NO_DELIVERY_LIMIT: (&str, &str) = ("share.delivery.count.limit", "10000");
/// For tests in which no lock may expire.
pub const LONG_LOCKS: (&str, &str) = ("share.record.lock.duration.ms", "3600000");
pub const KEY_ORDER: (&str, &str) = ("share.key.order", "true");
/// The topic setting that allows dead letters.
pub const ALLOWS_DEAD_LETTERS: (&str, &str) = ("errors.deadletterqueue.group.enable", "true");
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// As many snapshots as by default. Other tests take them so often that they would dominate the figures.
pub const FLAGS: [&str; 2] = ["--snapshot-every-entries", "10000"];

pub fn binary() -> PathBuf {
    binary_under_test(BINARY)
}

/// Starts three nodes that take frequent snapshots of the metadata, so that restarts load queues from them.
pub async fn small_cluster() -> Cluster {
    Cluster::start(&binary()).await
}

/// Starts three nodes for a test that grows with the tier. The quick tier gets a [`small_cluster`].
pub async fn cluster_for_tier() -> Cluster {
    let flags = by_tier(&[][..], &FLAGS, &FLAGS);
    Cluster::start_with(&binary(), flags).await
}

/// Starts three nodes that keep their leaders even on a busy machine, because a change of leaders ends all locks.
pub async fn calm_cluster() -> Cluster {
    Cluster::start_with(&binary(), &["--broker-session-timeout", "60s"]).await
}

/// Kills the leader of the first partition, waits for its successor, and starts it again.
pub async fn kill_leader(cluster: &mut Cluster, queue: &Queue) {
    let leader = cluster.leader(&queue.name, 0).await;
    cluster.processes.kill(leader).unwrap();

    eventually("another leader", || async {
        if cluster.leader(&queue.name, 0).await == leader {
            return Err(format!("node {leader} still leads"));
        }
        Ok(())
    })
    .await;
    restart_node(cluster, leader, &queue.name).await;
}
