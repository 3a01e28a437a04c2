//! The clusters and topics that the tests of tiered storage share.

use std::path::PathBuf;

use cluster_tests::binary_under_test;
use cluster_tests::store::{TieredCluster, wait_until_uploaded, write_records};

use crate::BINARY;

/// Topic settings with which a replica keeps only its newest segment of 100 kB, once the others are uploaded.
pub const SMALL_TAIL: [(&str, &str); 2] = [
    ("local.retention.bytes", "0"),
    ("internal.segment.bytes", "100000"),
];
/// The number of records that are written to a partition at a time. They fill several segments.
pub const ROUND: u64 = 500;

pub fn binary() -> PathBuf {
    binary_under_test(BINARY)
}

pub async fn start_cluster(nodes: u32) -> TieredCluster {
    TieredCluster::start(&binary(), nodes, &[]).await
}

/// Writes `rounds` times to an empty topic with [`SMALL_TAIL`], so that no object has records of two rounds. When this
/// returns, all records are uploaded, and only those of the last round are also on the leader's disk.
pub async fn fill(cluster: &TieredCluster, topic: &str, partitions: u32, rounds: u64) {
    for round in 0..rounds {
        let end = (round + 1) * ROUND;
        write_records(&cluster.client, topic, partitions, round * ROUND..end, None).await;
        wait_until_uploaded(&cluster.client, topic, partitions, end).await;
    }
    for partition in 0..partitions {
        cluster
            .wait_until_only_remote(topic, partition, (rounds - 1) * ROUND + 1)
            .await;
    }
}
