//! The cluster and the sizes that the tests share.

use cluster_tests::by_tier;
use cluster_tests::store::{RECORD_BYTES, TieredCluster};

use crate::steady::{FLAGS, binary};

pub const MEGABYTE: u64 = 1_000_000;
pub const TOPIC: &str = "history";

/// Starts three nodes with an empty topic whose replicas keep [`local_bytes`].
pub async fn start_cluster(partitions: u32) -> TieredCluster {
    let cluster = TieredCluster::start(&binary(), 3, &FLAGS).await;
    cluster.set("store-interval", "2s").await;

    let local_bytes = local_bytes().to_string();
    cluster
        .create_topic(
            TOPIC,
            partitions,
            3,
            &[("local.retention.bytes", &local_bytes)],
        )
        .await;
    cluster
}

pub fn total_bytes() -> u64 {
    by_tier(400, 400, 4_000) * MEGABYTE
}

/// The topic's `local.retention.bytes`. A smaller run needs a smaller limit, or none of its reads would reach the store.
pub fn local_bytes() -> u64 {
    (64 * MEGABYTE).min(total_bytes() / 60)
}

/// The number of records in each partition that add up to [`total_bytes`].
pub fn records_per_partition(partitions: u32) -> u64 {
    total_bytes() / RECORD_BYTES / u64::from(partitions)
}

pub fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / MEGABYTE as f64
}
