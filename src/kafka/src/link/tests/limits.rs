//! Sources that are malformed, too large, too slow or throttled. The clock is paused, so no test waits.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::{self as kafka, MetadataRequest};
use kafka_protocol::protocol::Encodable;
use quorate_link::{
    Connection, FetchRequest, FetchResponse, SourceError, SourceErrorKind, SourceResult,
};
use quorate_net::SharedLimit;
use quorate_record::BatchError;
use quorate_types::{LinkName, Offset};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep};
use tokio::{join, select};

use super::fake::{Age, FakeBroker, connect, connect_with, empty_cluster, link, partition};
use crate::link::connection::BrokerConnection;

/// The correlation ID of the first request after ApiVersions.
const SECOND: i32 = 2;

/// Answers a Metadata request with these numbers, and keeps the connection open.
async fn error_after(numbers: &[i32]) -> (SourceError, Duration) {
    let (mut connection, mut broker) = connect(Age::Old).await;
    let bytes: Vec<u8> = numbers
        .iter()
        .flat_map(|number| number.to_be_bytes())
        .collect();
    broker.stream.write_all(&bytes).await.unwrap();

    let start = Instant::now();
    (
        connection.metadata(None).await.unwrap_err(),
        start.elapsed(),
    )
}

fn fetch_request() -> FetchRequest {
    FetchRequest {
        partitions: vec![(partition("a", 0), Offset::ZERO)],
        max_bytes: 1,
        max_wait: Duration::ZERO,
    }
}

fn records(size: usize) -> kafka::FetchResponse {
    let data = PartitionData::default()
        .with_log_start_offset(0)
        .with_last_stable_offset(0);
    let topic = FetchableTopicResponse::default().with_topic(kafka::TopicName("a".into()));
    let topic = topic.with_partitions(vec![data.with_records(Some(Bytes::from(vec![7; size])))]);
    kafka::FetchResponse::default().with_responses(vec![topic])
}

async fn fetch(
    connection: &mut BrokerConnection,
    broker: &mut FakeBroker,
    size: usize,
) -> SourceResult<FetchResponse> {
    let request = fetch_request();
    let script = async {
        broker.serve::<kafka::FetchRequest>(records(size)).await;
        std::future::pending().await
    };
    select! {
        result = connection.fetch(&request) => result,
        never = script => never,
    }
}

#[tokio::test(start_paused = true)]
async fn a_malformed_or_oversized_response_fails_at_once() {
    let cases: [(&[i32], &str); 7] = [
        (&[(80 << 20) + 1], "the limit is 83886080"),
        (&[-1], "the limit is 83886080"),
        (&[3], "response of 3 bytes"),
        (&[4, SECOND + 1], "a request that was not sent"),
        (&[4, SECOND], "ends in the middle of a field"),
        (&[12, SECOND, 0, i32::MAX], "too many array items"),
        (&[12, SECOND, 0, 400_000], "ends in the middle of a field"),
    ];
    for (numbers, text) in cases {
        let (error, time) = error_after(numbers).await;
        assert_eq!(
            (error.kind, time),
            (SourceErrorKind::Malformed, Duration::ZERO)
        );
        assert!(
            error.message.contains("kafka:9092") && error.message.contains(text),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_oversized_fetch_fails_only_the_partition_with_the_oversized_batch() {
    for batch_size in [90_u32 << 20, 1 << 20] {
        let mut bytes = Vec::new();
        records(0).encode(&mut bytes, 11).unwrap();
        bytes.truncate(bytes.len() - 4);
        bytes.put_u32(90 << 20);
        bytes.put_u64(0);
        bytes.put_u32(batch_size);
        bytes.put_slice(&[0, 0, 0, 0, 2]);
        bytes.resize(8 << 20, 0);

        let (mut connection, mut broker) = connect(Age::Old).await;
        let script = async {
            broker.stream.write_u32(91 << 20).await.unwrap();
            broker.stream.write_i32(SECOND).await.unwrap();
            broker.stream.write_all(&bytes).await.unwrap();
        };
        let request = fetch_request();
        match join!(connection.fetch(&request), script).0 {
            Ok(mut response) => {
                let records = response.partitions.remove(0).unwrap().records;
                let error = records.convert(Offset::ZERO, 64 << 20).unwrap_err();
                assert!(
                    matches!(error.cause, BatchError::TooLarge { .. }),
                    "{error}"
                );
            }
            Err(error) => assert!(
                batch_size == 1 << 20 && error.message.contains("limit of 80 MiB"),
                "{error}"
            ),
        }

        let error = connection.metadata(None).await.unwrap_err();
        assert!(error.message.contains("too large"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn silence_ends_a_call_after_thirty_seconds() {
    for numbers in [&[][..], &[100], &[80 << 20, SECOND, 0]] {
        let (error, time) = error_after(numbers).await;
        assert_eq!(
            (error.kind, time.as_secs()),
            (SourceErrorKind::Unreachable, 30)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_trickle_cannot_keep_a_call_open() {
    let (mut connection, mut broker) = connect(Age::Old).await;
    let trickle = async {
        broker.stream.write_i32(1 << 20).await.unwrap();
        broker.stream.write_i32(SECOND).await.unwrap();
        for _ in 0..3 {
            sleep(Duration::from_secs(20)).await;
            broker.stream.write_u8(0).await.unwrap();
        }
    };

    select! {
        result = connection.metadata(None) => assert_eq!(result.unwrap_err().kind, SourceErrorKind::Unreachable),
        () = trickle => panic!("the call is still open after a minute"),
    }
}

#[tokio::test(start_paused = true)]
async fn records_hold_their_links_share_of_memory_until_they_are_dropped() {
    let budget = SharedLimit::new(1 << 20);
    let (mut first, mut first_broker) = connect_with(Age::Old, link(), budget.clone()).await;
    let held = fetch(&mut first, &mut first_broker, 600_000).await.unwrap();
    assert_eq!(
        held.partitions[0].as_ref().unwrap().records.bytes,
        vec![7; 600_000]
    );

    let error = fetch(&mut first, &mut first_broker, 200_000)
        .await
        .unwrap_err();
    assert!(error.message.contains("no memory"), "{error}");

    let other_link = LinkName::new("other").unwrap();
    let (mut other, mut other_broker) = connect_with(Age::Old, other_link, budget.clone()).await;
    fetch(&mut other, &mut other_broker, 200_000).await.unwrap();

    drop(held);
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_throttle_time_delays_the_next_request_for_at_most_thirty_seconds() {
    let (mut connection, mut broker) = connect(Age::Current).await;
    let start = Instant::now();

    for (millis, seconds) in [(2_000, 0), (i32::MAX, 2), (-1, 32), (0, 32)] {
        let response = empty_cluster().with_throttle_time_ms(millis);
        let (result, _) = join!(
            connection.metadata(None),
            broker.serve::<MetadataRequest>(response)
        );
        result.unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_fetch_that_a_quota_has_emptied_is_repeated() {
    let (mut connection, mut broker) = connect(Age::Old).await;
    let script = async {
        broker
            .serve::<kafka::FetchRequest>(
                kafka::FetchResponse::default().with_throttle_time_ms(100),
            )
            .await;
        broker
            .serve::<kafka::FetchRequest>(records(1).with_throttle_time_ms(100))
            .await;
    };

    let request = fetch_request();
    let response = join!(connection.fetch(&request), script).0.unwrap();
    assert!(response.is_throttled && response.partitions[0].is_ok());
}

#[tokio::test]
async fn text_from_the_source_is_short_and_cannot_control_a_terminal() {
    let (mut connection, mut broker) = connect(Age::Current).await;
    let message = "\x1b[2J\n\u{202e}".repeat(1_000);
    let response = kafka::DescribeAclsResponse::default()
        .with_error_code(-1)
        .with_error_message(Some(message.into()));

    let error = join!(
        connection.acls(),
        broker.serve::<kafka::DescribeAclsRequest>(response)
    )
    .0
    .unwrap_err();
    assert_eq!(error.kind, SourceErrorKind::Rejected);
    assert!(
        error.message.chars().count() < 500 && !error.message.contains(['\x1b', '\n', '\u{202e}']),
        "{error}"
    );
}
