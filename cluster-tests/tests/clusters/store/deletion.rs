//! Objects are deleted with their records or their topic, and a deleted topic can be restored (TS-21 to TS-25).

use cluster_tests::eventually;
use cluster_tests::queues::restart_node;
use cluster_tests::store::{
    RECORD_BYTES, TieredCluster, check_records, to_map, wait_until_uploaded, write_records,
};
use quorate_client::{Client, ClientOptions, TopicPartition};
use quorate_types::{Offset, PartitionId};

use crate::store::setup::{ROUND, SMALL_TAIL, fill, start_cluster};

const TOPIC: &str = "orders";
const PARTITION: PartitionId = PartitionId::new(0);

async fn alter(cluster: &TieredCluster, topic: &str, setting: (&str, &str)) {
    let change = || {
        cluster
            .client
            .alter_topic(topic, to_map(&[setting]), Vec::new())
    };
    eventually("a change of the topic", change).await;
}

async fn wait_for_start(cluster: &TieredCluster, topic: &str, expected: u64) {
    let partition = TopicPartition::new(topic, PARTITION);
    eventually(&format!("{topic} to start at {expected}"), || async {
        match cluster.client.start_offset(&partition).await {
            Ok(start) if start.get() == expected => Ok(()),
            result => Err(format!("{result:?}")),
        }
    })
    .await;
}

/// Waits until at most `rounds` rounds of records are left in a topic's objects.
async fn wait_for_objects(cluster: &TieredCluster, topic: &str, rounds: u64) {
    eventually("the deletion of objects", || async {
        let paths = cluster.store.objects_of(topic).await;
        let mut size = 0;
        for path in &paths {
            size += cluster.store.size_of(path).await;
        }
        // Headers and indexes add a few percent.
        (size <= rounds * ROUND * RECORD_BYTES * 11 / 10)
            .then_some(())
            .ok_or(format!("{size} bytes in {paths:?}"))
    })
    .await;
}

async fn kill_and_restart(cluster: &mut TieredCluster, topic: &str) {
    let leader = cluster.leader(topic, 0).await;
    cluster.processes.kill(leader).unwrap();
    restart_node(cluster, leader, topic).await;
}

#[tokio::test]
#[ignore = "slow: waits for retention while nodes are killed"]
async fn after_retention_kills_and_deletion_no_object_with_records_remains() {
    const EXPIRING: &str = "expiring";
    let mut cluster = start_cluster(3).await;
    cluster.set("store-grace", "0").await;
    for topic in [TOPIC, EXPIRING] {
        cluster.create_topic(topic, 1, 3, &SMALL_TAIL).await;
    }
    tokio::join!(fill(&cluster, TOPIC, 1, 3), fill(&cluster, EXPIRING, 1, 2));

    // The last two rounds are just above the limit, so exactly the objects of the first one expire.
    alter(
        &cluster,
        TOPIC,
        ("retention.bytes", &(2 * ROUND * RECORD_BYTES).to_string()),
    )
    .await;
    alter(&cluster, EXPIRING, ("retention.ms", "500")).await;
    wait_for_start(&cluster, TOPIC, ROUND).await;
    kill_and_restart(&mut cluster, TOPIC).await;
    wait_for_objects(&cluster, TOPIC, 2).await;
    check_records(&cluster.client, TOPIC, 0, ROUND..3 * ROUND).await;
    wait_for_start(&cluster, EXPIRING, 2 * ROUND).await;
    wait_for_objects(&cluster, EXPIRING, 0).await;

    // The new start lies inside an object.
    let start = 2 * ROUND + 7;
    let deletion = || {
        cluster
            .client
            .delete_records(TOPIC, PARTITION, Some(Offset::new(start)))
    };
    assert_eq!(
        eventually("the deletion of records", deletion).await,
        start as i64
    );
    wait_for_start(&cluster, TOPIC, start).await;
    wait_for_objects(&cluster, TOPIC, 1).await;
    check_records(&cluster.client, TOPIC, 0, start..3 * ROUND).await;

    // The active controller deletes the objects of a deleted topic.
    cluster.client.delete_topic(TOPIC).await.unwrap();
    let controller = cluster.controller().await;
    cluster.processes.kill(controller).unwrap();
    eventually("an empty store", || async {
        let mut paths = cluster.store.objects().await;
        paths.retain(|path| {
            !["/marker-", "/claims/", "/images/"]
                .iter()
                .any(|part| path.contains(part))
        });
        paths.is_empty().then_some(()).ok_or(format!("{paths:?}"))
    })
    .await;

    let paths = cluster.store.objects().await;
    assert!(
        paths.iter().any(|path| path.contains("/marker-")),
        "{paths:?}"
    );
    let restore = cluster.quorate(&format!("topic restore {TOPIC}")).await;
    assert_ne!(restore.code, Some(0), "{restore:?}");
}

#[tokio::test]
async fn a_deleted_topic_is_restored_with_the_same_offsets() {
    const PARTITIONS: u32 = 2;
    const NEW_NAME: &str = "recovered";
    let cluster = start_cluster(1).await;
    let client = &cluster.client;
    cluster
        .create_topic(TOPIC, PARTITIONS, 1, &SMALL_TAIL)
        .await;
    fill(&cluster, TOPIC, PARTITIONS, 1).await;

    client.delete_topic(TOPIC).await.unwrap();
    cluster
        .quorate(&format!("topic restore {TOPIC} --as {NEW_NAME}"))
        .await
        .success();
    write_records(client, NEW_NAME, PARTITIONS, ROUND..2 * ROUND, None).await;
    wait_until_uploaded(client, NEW_NAME, PARTITIONS, 2 * ROUND).await;

    // Now the topic has objects under both names.
    client.delete_topic(NEW_NAME).await.unwrap();
    cluster
        .quorate(&format!("topic restore {NEW_NAME}"))
        .await
        .success();
    // The topic has a new ID, and the first client still knows the previous one.
    let client = Client::new(cluster.processes.addresses(), ClientOptions::default()).unwrap();
    for partition in 0..PARTITIONS {
        check_records(&client, NEW_NAME, partition, 0..2 * ROUND).await;
    }
}
