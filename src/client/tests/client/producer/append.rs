//! Conditional appends: retries, conflicts, and whether a failed append may have been written.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_client::{
    AppendError, AppendOptions, Appended, Client, ClientError, ErrorCode, Offset, PartitionId,
    ProducerRecord, TopicPartition,
};
use tokio::time::timeout;

use crate::fake::{DEADLINE, EPOCH};
use crate::producer::{ReceivedBatch, batch, received_batches, serve, serve_partitions};

fn record(value: &str) -> ProducerRecord<'_> {
    ProducerRecord {
        value: Some(value.as_bytes()),
        ..ProducerRecord::default()
    }
}

async fn append(client: &Client, expected: u64, value: &str) -> Result<Appended, AppendError> {
    append_within(client, expected, value, DEADLINE).await
}

async fn append_within(
    client: &Client,
    expected: u64,
    value: &str,
    timeout: Duration,
) -> Result<Appended, AppendError> {
    let partition = TopicPartition::new("t", PartitionId::ZERO);
    let records = [record(value), record("second")];
    let options = AppendOptions {
        timeout,
        ..AppendOptions::default()
    };
    client
        .append_with(&partition, Offset::new(expected), &records, options)
        .await
}

#[tokio::test]
async fn a_retry_repeats_the_batch_and_the_next_append_has_a_new_epoch() {
    let (fake, client) = serve(Box::new(|number, batch| match number {
        1 => Some(Err("NOT_LEADER_OR_FOLLOWER")),
        _ => batch.expected_end.map(Ok),
    }))
    .await;
    fake.broken_at.lock().insert(0);

    let first = append(&client, 5, "a").await.unwrap();
    assert_eq!((first.offset.get(), first.next.get()), (5, 7));
    append(&client, 7, "b").await.unwrap();

    let retried = batch(42, 0, 0, "a");
    let expected = [
        retried.clone(),
        retried.clone(),
        retried,
        batch(42, 1, 0, "b"),
    ];
    assert_eq!(received_batches(&fake), expected);
}

#[tokio::test]
async fn a_conflict_has_the_actual_end() {
    let (fake, client) = serve(Box::new(|_, _| Some(Ok(9)))).await;
    fake.broken_at.lock().extend([0, 3]);

    for expected in [5, 12] {
        let error = append(&client, expected, "a").await.unwrap_err();
        assert!(
            matches!(error, AppendError::Conflict { end, .. } if end.get() == 9),
            "{error:?}"
        );
    }

    // The lost attempt could still arrive when the log has grown to the expected offset.
    let error = append(&client, 12, "a").await.unwrap_err();
    assert!(matches!(error, AppendError::OutcomeUnknown(_)), "{error:?}");
}

#[tokio::test]
async fn an_error_says_whether_the_records_may_have_been_written() {
    let (fake, client) = serve(Box::new(|_, batch| match batch.value.as_str() {
        "large" => Some(Err("MESSAGE_TOO_LARGE")),
        "slow" => Some(Err("REQUEST_TIMED_OUT")),
        _ => None,
    }))
    .await;

    let error = append(&client, 0, "large").await.unwrap_err();
    let AppendError::NotWritten(cause) = error else {
        panic!("{error:?}");
    };
    assert_eq!(cause.code(), Some(ErrorCode::MessageTooLarge));

    for value in ["slow", "silent"] {
        let result = append_within(&client, 0, value, Duration::from_secs(1)).await;
        assert!(
            matches!(result, Err(AppendError::OutcomeUnknown(_))),
            "{value}: {result:?}"
        );
    }

    // A refusal says nothing about an earlier attempt whose response was lost.
    let next = fake.received.lock().len();
    fake.broken_at.lock().insert(next);
    let error = append(&client, 0, "large").await.unwrap_err();
    assert!(matches!(error, AppendError::OutcomeUnknown(_)), "{error:?}");
}

#[tokio::test]
async fn a_silent_leader_is_left_when_it_is_replaced() {
    let script = |_, batch: &ReceivedBatch| match batch.leader_epoch {
        Some(EPOCH) => None,
        _ => Some(Ok(0)),
    };
    let (_fake, client, metadata) = serve_partitions(Box::new(script), Duration::ZERO, 1).await;
    client.topic("t").await.unwrap();
    metadata.leader_epoch.store(EPOCH + 1, Ordering::Relaxed);

    let before_attempt_timeout = Duration::from_secs(8);
    let result = timeout(before_attempt_timeout, append(&client, 0, "a")).await;
    result.expect("the client follows the election").unwrap();
}

#[tokio::test]
async fn concurrent_appends_do_not_share_a_producer_id() {
    let (fake, client) = serve(Box::new(|_, batch| batch.expected_end.map(Ok))).await;
    append(&client, 0, "a").await.unwrap();

    let (first, second) = tokio::join!(append(&client, 2, "b"), append(&client, 4, "c"));
    first.unwrap();
    second.unwrap();
    let batches = received_batches(&fake);
    assert_ne!(batches[1].0, batches[2].0);
}

#[tokio::test]
async fn invalid_appends_are_not_sent() {
    let (fake, client) = serve(Box::new(|_, _| Some(Ok(0)))).await;
    let elsewhere = ProducerRecord {
        partition: Some(PartitionId::new(1)),
        ..record("a")
    };

    for (number, records) in [(0, &[][..]), (0, &[elsewhere]), (1, &[record("a")])] {
        let partition = TopicPartition::new("t", PartitionId::new(number));
        let result = client.append(&partition, Offset::ZERO, records).await;
        assert!(
            matches!(
                result,
                Err(AppendError::NotWritten(ClientError::Invalid(_)))
            ),
            "{result:?}"
        );
    }
    assert!(fake.received.lock().is_empty());
}
