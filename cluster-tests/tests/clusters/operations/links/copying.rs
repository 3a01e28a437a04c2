//! A migration from the first check to the deletion of the link (LK-5, LK-7, LK-12 to LK-15).

use cluster_tests::Cluster;
use quorate_client::{ClientError, ProducerRecord};
use quorate_types::{ErrorCode, Offset, PartitionId};

use super::setup::{
    Ending, assert_committed, assert_fails, assert_same, commit, create_link, create_topic,
    describe, joined, quorate, start, sync, wait_for_output, write,
};

async fn produce(cluster: &Cluster, topic: &str) -> Result<Option<i64>, ClientError> {
    let record = ProducerRecord {
        value: Some(b"plain"),
        partition: Some(PartitionId::ZERO),
        ..ProducerRecord::default()
    };
    Ok(cluster
        .client
        .produce_record(topic, None, &record)
        .await?
        .base_offset)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirrors_follow_the_source_and_refuse_changes() {
    let (source, standby) = tokio::join!(start(1), start(3));
    create_topic(&source, "orders", 2, &[("retention.ms", "86400000")]).await;
    for topic in ["orders-tmp", "orders-taken", "other"] {
        create_topic(&source, topic, 1, &[]).await;
    }
    create_topic(&standby, "orders-taken", 1, &[]).await;

    // The log starts inside a batch, and ends with an aborted transaction.
    write(&source.client, "orders", 0..10, Ending::Commit).await;
    write(&source.client, "orders", 10..20, Ending::Abort).await;
    produce(&source, "orders").await.unwrap();
    write(&source.client, "orders", 20..30, Ending::Abort).await;
    let delete_before = |offset| {
        source
            .client
            .delete_records("orders", PartitionId::ZERO, Some(Offset::new(offset)))
    };
    delete_before(4).await.unwrap();
    commit(&source, "billing", "orders", 7).await;
    commit(&source, "unrelated", "orders", 7).await;

    let flags = "--topics orders.* --exclude .*-tmp --groups bill.*";
    let brokers = joined(&source.processes.kafka_addresses());
    assert_fails(
        &standby,
        &format!("link check --source {brokers} {flags}"),
        "orders-taken",
    )
    .await;
    assert_fails(
        &source,
        &format!("link create loop --source {brokers}"),
        "this cluster",
    )
    .await;
    create_link(&standby, &source, flags).await;

    quorate(&standby, "link sync dr --group billing")
        .await
        .success();
    assert_eq!(assert_same(&source, &standby, "orders").await, 7);
    assert_committed(&standby, "billing", 7).await;
    assert_fails(&standby, "link sync dr --group unrelated", "does not match").await;
    let link = describe(&standby).await;
    assert_eq!(link["mirrors"].as_array().unwrap().len(), 1, "{link}");
    assert_eq!(link["skipped_topics"][0]["name"], "orders-taken", "{link}");
    assert_fails(&standby, "link sync dr", "orders-taken").await;
    quorate(&standby, "link alter dr --exclude .*-tmp|.*-taken")
        .await
        .success();
    wait_for_output(&standby, "link list", "copying 1 0").await;

    let error = produce(&standby, "orders").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::PolicyViolation), "{error}");
    assert_fails(&standby, "topic add-partitions orders 5", "link dr").await;
    assert_fails(
        &standby,
        "topic alter orders --config retention.ms=2d",
        "link dr",
    )
    .await;
    assert_fails(&standby, "link delete dr", "orders is copying").await;

    // Later changes arrive too, except the offsets of a group that has moved.
    quorate(&source, "topic alter orders --config retention.ms=3d")
        .await
        .success();
    quorate(&source, "topic add-partitions orders 3")
        .await
        .success();
    write(&source.client, "orders", 30..40, Ending::Commit).await;
    delete_before(15).await.unwrap();
    commit(&standby, "billing", "orders", 23).await;
    commit(&source, "billing", "orders", 20).await;
    quorate(&standby, "link alter dr --topics orders.*|other")
        .await
        .success();
    sync(&standby).await;

    assert_eq!(assert_same(&source, &standby, "orders").await, 11);
    assert_eq!(assert_same(&source, &standby, "other").await, 0);
    let mirror = standby.client.describe_topic("orders").await.unwrap();
    assert_eq!(mirror.config["retention.ms"], "259200000");
    assert_eq!(mirror.mirror_of_link.as_deref(), Some("dr"));
    assert_committed(&standby, "billing", 23).await;
    assert_fails(&standby, "link sync dr --group billing", "not ready").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_planned_promotion_continues_at_the_end_of_the_source() {
    let (source, standby) = tokio::join!(start(1), start(1));
    create_topic(&source, "orders", 1, &[]).await;
    create_link(&standby, &source, "").await;

    assert_fails(
        &standby,
        "link promote dr payments",
        "there is no topic payments",
    )
    .await;
    assert_fails(&standby, "link promote dr --timeout 100ms", "timed out").await;
    write(&source.client, "orders", 0..10, Ending::Commit).await;
    commit(&source, "billing", "orders", 11).await;
    create_topic(&source, "young", 1, &[]).await;
    let output = quorate(&standby, "link promote dr").await.success();
    assert!(
        output.starts_with("promoted topics orders and young\n"),
        "{output}"
    );

    assert_eq!(assert_same(&source, &standby, "orders").await, 10);
    assert_committed(&standby, "billing", 11).await;
    assert_eq!(produce(&standby, "orders").await.unwrap(), Some(11));
    quorate(&standby, "link promote dr").await.success();

    // A producer that was forgotten at the source is reported.
    produce(&source, "orders").await.unwrap();
    sync(&standby).await;
    wait_for_output(
        &standby,
        "link describe dr",
        "and not copied: orders-0: offset 11",
    )
    .await;

    let deletion = quorate(&standby, "link delete dr").await;
    assert!(
        deletion.stderr.contains("orders-0: offset 11"),
        "{deletion:?}"
    );
    deletion.success();
    assert_eq!(produce(&standby, "orders").await.unwrap(), Some(12));
}
