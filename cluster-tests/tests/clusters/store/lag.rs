//! The lag of groups when the leader changes, also to a replica whose local log is empty (TX-7, TS-18, TS-30).

use cluster_tests::store::{TieredCluster, TransactionLoad, wait_until_uploaded, write_records};
use cluster_tests::{eventually, metric};
use quorate_client::{OffsetToCommit, ProducerRecord};
use quorate_types::{Offset, PartitionId, Timestamp};
use serde_json::Value;

use crate::store::moves::move_replica;
use crate::store::setup::start_cluster;

/// Commits an offset for the group that has the name of the topic.
async fn commit(cluster: &TieredCluster, topic: &str, offset: u64) {
    let offsets = [OffsetToCommit::new(
        topic,
        PartitionId::ZERO,
        Offset::new(offset),
    )];
    eventually("a commit", || cluster.client.alter_offsets(topic, &offsets)).await;
}

/// The first value of a field of `quorate group list` that is not unknown.
async fn listed(cluster: &TieredCluster, group: &str, field: &str) -> u64 {
    eventually(&format!("the {field} of {group}"), || async {
        let list = cluster.quorate("group list --output json").await.stdout;
        let rows: Vec<Value> = serde_json::from_str(&list).unwrap_or_default();
        let row = rows.iter().find(|row| row["group"] == group);
        row.and_then(|row| row[field].as_u64()).ok_or(list)
    })
    .await
}

async fn described_lag(cluster: &TieredCluster, group: &str) -> i64 {
    eventually(&format!("the lag of {group}"), || async {
        let description = cluster.client.describe_group(group).await;
        let lag = description
            .as_ref()
            .ok()
            .and_then(|group| group.offsets[0].lag);
        lag.ok_or(format!("{description:?}"))
    })
    .await
}

async fn move_with_backlog(cluster: &TieredCluster) {
    const TOPIC: &str = "backlog";
    cluster.create_topic(TOPIC, 1, 1, &[]).await;
    // Each record gets an object of its own.
    for (end, age_ms) in [(1, 7_200_000), (2, 3_600_000), (3, 0)] {
        let record = ProducerRecord {
            timestamp: Some(Timestamp::from_millis(Timestamp::now().millis() - age_ms)),
            ..ProducerRecord::default()
        };
        eventually("a record", || {
            cluster.client.produce_record(TOPIC, None, &record)
        })
        .await;
        wait_until_uploaded(&cluster.client, TOPIC, 1, end).await;
    }

    move_replica(cluster, TOPIC).await;
    commit(cluster, TOPIC, 1).await;
    assert_eq!(described_lag(cluster, TOPIC).await, 2);
    assert_eq!(listed(cluster, TOPIC, "lag").await, 2);
    let behind = listed(cluster, TOPIC, "behind_seconds").await;
    assert!((3_599..7_200).contains(&behind), "{behind}");
}

async fn move_with_trailing_marker(cluster: &TieredCluster) {
    const TOPIC: &str = "markers";
    cluster.create_topic(TOPIC, 1, 1, &[]).await;
    let end = 2 * TransactionLoad::start(&cluster.client, TOPIC, 1)
        .finish()
        .await;
    wait_until_uploaded(&cluster.client, TOPIC, 1, end).await;

    move_replica(cluster, TOPIC).await;
    for (committed, lag) in [(end - 2, 1), (end - 1, 0)] {
        commit(cluster, TOPIC, committed).await;
        assert_eq!(described_lag(cluster, TOPIC).await, lag);
    }
}

#[tokio::test]
#[ignore = "slow: waits for uploads and local retention"]
async fn a_leader_with_an_empty_local_log_knows_the_lag() {
    let cluster = start_cluster(3).await;
    cluster.set("balance", "off").await;
    tokio::join!(
        move_with_backlog(&cluster),
        move_with_trailing_marker(&cluster)
    );
}

/// M26.
#[tokio::test]
async fn records_that_expire_in_the_store_before_their_segment_does_are_counted() {
    const TOPIC: &str = "orders";
    let cluster = start_cluster(1).await;
    cluster
        .create_topic(TOPIC, 1, 1, &[("retention.bytes", "1")])
        .await;
    commit(&cluster, TOPIC, 0).await;
    write_records(&cluster.client, TOPIC, 1, 0..1, None).await;
    wait_until_uploaded(&cluster.client, TOPIC, 1, 1).await;
    write_records(&cluster.client, TOPIC, 1, 1..2, None).await;

    cluster
        .wait_for_status(&["expired unread in group orders", "deleted 1 record of"])
        .await;
}

#[tokio::test]
#[ignore = "slow: waits for uploads and a failover"]
async fn the_lag_is_never_0_during_a_failover_and_measuring_it_is_not_a_read() {
    const TOPIC: &str = "orders";
    let mut cluster = start_cluster(3).await;
    cluster.create_topic(TOPIC, 1, 3, &[]).await;
    write_records(&cluster.client, TOPIC, 1, 0..10, None).await;
    commit(&cluster, TOPIC, 1).await;
    eventually("a sample of the time lag", || async {
        let behind = listed(&cluster, TOPIC, "behind_seconds").await;
        (behind > 0).then_some(()).ok_or("it is 0")
    })
    .await;

    let leader = cluster.leader(TOPIC, 0).await;
    let fetched = metric(&cluster.address_of(leader), "quorate_fetched_bytes_total").await;
    assert_eq!(fetched.unwrap(), 0);

    cluster.processes.kill(leader).unwrap();
    assert_eq!(listed(&cluster, TOPIC, "lag").await, 9);
}
