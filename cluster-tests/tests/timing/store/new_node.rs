//! A new node gets its share of the replicas quickly, because it copies only their tails (TS-17, TS-19).

use std::time::Duration;

use cluster_tests::store::{
    RECORD_BYTES, TieredCluster, TransactionLoad, check_records, wait_until_uploaded, write_records,
};
use cluster_tests::{MachineLock, by_tier, metric, record_duration, record_figure};
use tokio::time::{Instant, sleep, sleep_until};

use crate::promises::{self, NEW_NODE_TIME};
use crate::store::setup::{MEGABYTE, TOPIC, megabytes, records_per_partition, start_cluster};

const PARTITIONS: u32 = 24;
const TRANSACTIONS: &str = "transactions";
const TRANSACTION_PARTITIONS: u32 = 4;
const NEW_NODE: u32 = 4;
/// The rates at which the topic is filled, and at which writes continue during the moves.
const FILL_RATE: u64 = 60 * MEGABYTE;
const RATE: u64 = 2 * MEGABYTE;
/// A new cluster moves nothing until its brokers have reported their load twice (OPS-17). The reports are 30 s apart, and
/// the planner runs every 10 s.
const UNTIL_BALANCING: Duration = Duration::from_secs(42);
const PATIENCE: Duration = Duration::from_secs(120);

/// Waits until the new node has its share of in-sync replicas and no move is left, and returns their number. The planner
/// stops when each node is within 10% of the mean.
async fn wait_for_share(cluster: &TieredCluster) -> u32 {
    let mean = f64::from(3 * (PARTITIONS + TRANSACTION_PARTITIONS)) / 4.0;
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut partitions = Vec::new();
        for topic in [TOPIC, TRANSACTIONS] {
            partitions.extend(
                cluster
                    .client
                    .describe_topic(topic)
                    .await
                    .unwrap()
                    .partitions,
            );
        }

        let count = partitions
            .iter()
            .filter(|partition| partition.isr.contains(&NEW_NODE))
            .count() as u32;
        let is_settled = partitions
            .iter()
            .all(|partition| partition.replicas.len() == 3);
        if is_settled && f64::from(count) >= 0.9 * mean {
            return count;
        }
        if Instant::now() > deadline {
            panic!(
                "the new node has {count} replicas: {:?}",
                cluster.quorate("cluster balance").await
            );
        }
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an S3 server: .ci/store timing"]
async fn a_fourth_node_has_its_share_within_seconds() {
    let _machine_lock = MachineLock::exclusive();
    let cluster = start_cluster(PARTITIONS).await;
    let balances_from = Instant::now() + UNTIL_BALANCING;
    let client = &cluster.client;
    cluster
        .create_topic(TRANSACTIONS, TRANSACTION_PARTITIONS, 3, &[])
        .await;
    let transactions = TransactionLoad::start(client, TRANSACTIONS, TRANSACTION_PARTITIONS);
    let filled = records_per_partition(PARTITIONS);
    write_records(client, TOPIC, PARTITIONS, 0..filled, Some(FILL_RATE)).await;
    wait_until_uploaded(client, TOPIC, PARTITIONS, filled).await;
    sleep_until(balances_from).await;

    // The number of records that each partition gets during the moves. 1,000 take 12 s.
    let later_records = by_tier(1_000, 1_000, 2_500);
    let end = filled + later_records;
    let started = Instant::now();
    let new_node = cluster.add_node();
    let measure = async {
        let count = wait_for_share(&cluster).await;
        println!("the new node has {count} replicas");
        started.elapsed()
    };
    let write = write_records(client, TOPIC, PARTITIONS, filled..end, Some(RATE));
    let (duration, ()) = tokio::join!(measure, write);

    let copied = metric(&new_node.addresses()[0], "quorate_moved_bytes_total")
        .await
        .unwrap();
    record_duration("time until the new node has its share", duration);
    record_figure("copied by the new node", megabytes(copied), "MB");
    // All earlier records were in the store when the node started.
    let later_bytes = later_records * u64::from(PARTITIONS) * RECORD_BYTES;
    assert!(copied <= later_bytes, "it copied {copied} bytes");

    println!(
        "no write and none of {} transactions has failed",
        transactions.finish().await
    );
    for partition in 0..PARTITIONS {
        check_records(
            client,
            TOPIC,
            partition,
            filled.saturating_sub(later_records)..end,
        )
        .await;
    }

    cluster.store.clear().await;
    promises::assert_time(
        "time until the new node has its share",
        duration,
        NEW_NODE_TIME,
    );
}
