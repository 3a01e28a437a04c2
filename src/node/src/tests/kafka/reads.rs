//! Reads of Kafka's consumers in logs with markers and compacted batches, their lag, and details of the responses.

mod sessions;

use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{DeleteRecordsRequest, ListOffsetsRequest};
use quorate_client::OffsetToCommit;
use quorate_insight::{lags, led_logs};
use quorate_record::{Batch, BatchBuilder, Compression};
use quorate_types::{ErrorCode, Offset, PartitionId, Timestamp};
use uuid::Uuid;

use crate::tests::kafka::old_versions::first_message;
use crate::tests::kafka::produce::{Transactor, configure, idempotent, native_client, write};
use crate::tests::kafka::{KafkaClient, batch, fetch, listener, name, start_kafka};
use crate::tests::{Running, create_of, eventually, plan, reserve_port, start_with, stop};

async fn wait_for_high_watermark(node: &Running, offset: u64) {
    eventually("the markers are committed", async || {
        let high_watermark = node.broker.hosted()[0].high_watermark;
        (high_watermark.get() == offset)
            .then_some(())
            .ok_or(high_watermark.to_string())
    })
    .await;
}

/// The first batch of the smallest possible fetch.
async fn first_batch(client: &mut KafkaClient, offset: i64) -> Batch {
    let request = fetch(11, Uuid::nil(), offset).with_max_bytes(1);
    let response = client.call(11, &request).await;
    Batch::parse(response.responses[0].partitions[0].records.clone().unwrap()).unwrap()
}

fn keyed(keys: &[&[u8]]) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    for key in keys {
        builder.push(Timestamp::now(), Some(key), Some(b"v"), &[]);
    }
    builder.build().bytes().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_client_reads_past_markers() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    let mut producers = Vec::new();
    for name in ["a", "b", "c"] {
        let producer = Transactor::init(&mut client, name).await;
        assert_eq!(producer.write(&mut client, 9, 0).await, 0);
        producers.push(producer);
    }
    for producer in producers {
        producer.end(&mut client, true).await;
    }
    wait_for_high_watermark(&running[0], 6).await;

    // With nothing but markers left, the fetch waits like any other at the end of the log.
    let mut stream = KafkaClient::connect(&at).await.stream;
    let started = Instant::now();
    assert_eq!(first_message(&mut stream, 3, 100).await, None);
    assert!(started.elapsed() >= Duration::from_millis(100));

    write(&mut client, batch(&[b"v"])).await;
    for offset in [3, 5, 4] {
        assert_eq!(first_message(&mut stream, offset, 0).await, Some(6));
    }
    assert_eq!(first_message(&mut stream, 2, 0).await, Some(2));
    assert!(
        first_batch(&mut client, 3).await.header().is_control,
        "new clients get markers"
    );
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_read_past_batches_whose_records_were_compacted() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    write(&mut client, idempotent(keyed(&[b"a", b"b"]), 7, 0)).await;
    write(&mut client, idempotent(keyed(&[b"c"]), 7, 2)).await;
    write(&mut client, keyed(&[b"b", b"c"])).await;
    let settings = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "2000"),
        ("min.cleanable.dirty.ratio", "0.1"),
    ];
    configure(&running[0], &settings).await;
    eventually("the log is compacted", async || {
        // Only closed segments are compacted.
        write(&mut client, keyed(&[&[0; 500]])).await;
        let count = first_batch(&mut client, 0).await.header().record_count;
        (count == 1).then_some(()).ok_or(format!("{count} records"))
    })
    .await;

    assert_eq!(
        first_batch(&mut client, 2).await.base_offset(),
        Offset::new(3)
    );
    let mut stream = client.stream;
    for (offset, expected) in [(0, 0), (1, 3), (2, 3)] {
        assert_eq!(first_message(&mut stream, offset, 0).await, Some(expected));
    }

    let mut client = KafkaClient::connect(&at).await;
    let topic = DeleteRecordsTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![DeleteRecordsPartition::default().with_offset(1)]);
    let response = client
        .call(2, &DeleteRecordsRequest::default().with_topics(vec![topic]))
        .await;
    assert_eq!(
        response.topics[0].partitions[0].error_code,
        ErrorCode::PolicyViolation.number()
    );
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn markers_and_aborted_records_at_the_end_are_no_lag() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let node = &running[0];
    let mut client = KafkaClient::connect(&at).await;
    let producer = Transactor::init(&mut client, "x").await;
    for (sequence, commits) in [(0, true), (1, false)] {
        assert_eq!(producer.write(&mut client, 9, sequence).await, 0);
        producer.end(&mut client, commits).await;
    }
    wait_for_high_watermark(node, 4).await;

    let native = native_client(node);
    for (committed, expected) in [(0, 1), (1, 0), (3, 0)] {
        let commit = OffsetToCommit::new("t", PartitionId::ZERO, Offset::new(committed));
        native.alter_offsets("g", &[commit]).await.unwrap();

        let offsets = native.describe_group("g").await.unwrap().offsets;
        assert_eq!(
            (offsets[0].lag, offsets[0].high_watermark),
            (Some(expected), Some(4))
        );
        let image = node.quorum.image();
        let logs = led_logs(&node.broker);
        let metric: Vec<_> = lags(&image, &logs).map(|row| row.lag).collect();
        assert_eq!(metric, [expected.unsigned_abs()]);
    }
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_have_the_epochs_and_watermarks_that_kafka_sends() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let start = || {
        start_with(&plan, root.path(), |settings| {
            settings.kafka_listeners = vec![listener(&at)]
        })
    };
    let write_record = || {
        eventually("a record is written", async || {
            let response = write(&mut KafkaClient::connect(&at).await, batch(&[b"v"])).await;
            (response.error_code == 0)
                .then_some(())
                .ok_or(format!("{response:?}"))
        })
    };

    // The restart begins a new leader epoch.
    let running = start().await;
    let topic = eventually("a topic", || create_of(&plan[0].1, 1, 1)).await;
    let id = Uuid::from_slice(&topic.topic_id).unwrap();
    write_record().await;
    stop(running).await;
    let running = start().await;
    eventually("the node is ready", async || running[0].ready()).await;
    write_record().await;

    let mut client = KafkaClient::connect(&at).await;
    let old_epoch = first_batch(&mut client, 0).await.leader_epoch().to_signed();
    let new_epoch = first_batch(&mut client, 1).await.leader_epoch().to_signed();
    assert!(old_epoch < new_epoch);
    let unsupported = ErrorCode::UnsupportedVersion.number();
    let lookups = [
        (7, -2, (0, old_epoch)),
        (7, 0, (0, old_epoch)),
        (7, -1, (0, new_epoch)),
        (7, -9, (unsupported, -1)),
        // The earliest local, the latest tiered and the earliest pending offset exist from versions 8, 9 and 11 on.
        (7, -4, (unsupported, -1)),
        (8, -4, (0, old_epoch)),
        (8, -5, (unsupported, -1)),
        (9, -5, (0, -1)),
        (10, -6, (unsupported, -1)),
    ];
    for (version, time, expected) in lookups {
        let topic = ListOffsetsTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![ListOffsetsPartition::default().with_timestamp(time)]);
        let response = client
            .call(
                version,
                &ListOffsetsRequest::default().with_topics(vec![topic]),
            )
            .await;
        let partition = &response.topics[0].partitions[0];
        assert_eq!(
            (partition.error_code, partition.leader_epoch),
            expected,
            "version {version}, time {time}"
        );
    }

    let mut fenced = fetch(16, id, 0);
    fenced.topics[0].partitions[0].current_leader_epoch = old_epoch;
    let response = client.call(16, &fenced).await;
    let partition = &response.responses[0].partitions[0];
    assert_eq!(partition.error_code, ErrorCode::FencedLeaderEpoch.number());
    assert_eq!(partition.current_leader.leader_epoch, new_epoch);

    // A full fetch that ends an unknown session, and names its partition twice.
    let mut twice = fetch(12, id, 0).with_session_id(5);
    twice.topics.push(twice.topics[0].clone());
    let response = client.call(12, &twice).await;
    let topics = response.responses.iter();
    let watermarks: Vec<_> = topics
        .map(|topic| topic.partitions[0].high_watermark)
        .collect();
    assert_eq!(watermarks, [2, 2]);
    stop(running).await;
}
