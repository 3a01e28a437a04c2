//! The cluster that both measurements use.

use cluster_tests::Cluster;

use crate::steady::{FLAGS, binary};

pub const TOPIC: &str = "measured";
pub const PARTITIONS: u32 = 6;

/// Starts three nodes with default settings, and creates the topic.
pub async fn start() -> Cluster {
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    cluster
}
