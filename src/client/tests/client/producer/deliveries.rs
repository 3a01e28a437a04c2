//! How deliveries end, and what the client reports while they are delayed.

use quorate_client::ClientError;
use quorate_types::ErrorCode;

use super::*;
use crate::fake::{DEADLINE, FOREVER};

#[tokio::test]
async fn a_leader_that_does_not_answer_is_asked_again_long_before_the_record_expires() {
    let script: Script = Box::new(|number, _| (number > 0).then_some(Ok(5)));
    let (fake, client) = serve(script).await;
    let producer = client.producer(ProducerOptions {
        request_timeout: Duration::from_millis(50),
        ..options(Duration::from_secs(60))
    });
    let sent = send(&producer, "a").await;
    let acked = tokio::time::timeout(Duration::from_secs(30), sent.wait()).await;
    assert_eq!(acked.unwrap().unwrap().offset, Some(5));
    assert_eq!(
        received_batches(&fake),
        [batch(42, 0, 0, "a"), batch(42, 0, 0, "a")]
    );
}

#[tokio::test]
async fn a_record_that_could_not_be_delivered_reports_the_last_refusal() {
    let (_fake, client) = serve(Box::new(|_, _| Some(Err("NOT_ENOUGH_REPLICAS")))).await;
    let producer = client.producer(options(Duration::from_secs(2)));
    let delivery = send(&producer, "a").await;
    let failed = delivery.wait().await.unwrap_err().to_string();
    assert!(failed.contains("NOT_ENOUGH_REPLICAS"), "{failed}");
    let why = client.wait_reason().unwrap();
    assert!(why.contains("NOT_ENOUGH_REPLICAS"), "{why}");
}

#[tokio::test]
async fn a_record_whose_producer_got_no_id_was_not_sent() {
    let (fake, client) = serve(Box::new(|_, _| Some(Ok(0)))).await;
    *fake.next_id.lock() = (-1, 0);
    let producer = client.producer(options(Duration::from_millis(300)));
    let failed = send(&producer, "a").await.wait().await.unwrap_err();
    let told = failed.to_string();
    assert!(told.ends_with("; the record was not sent"), "{told}");
    assert!(received_batches(&fake).is_empty());
}

#[tokio::test]
async fn a_record_for_a_partition_that_no_longer_exists_fails_at_once() {
    let script: Script = Box::new(|_, _| Some(Err("UNKNOWN_TOPIC_OR_PARTITION")));
    let (_fake, client, metadata) = serve_partitions(script, Duration::ZERO, 2).await;
    client.topic("t").await.unwrap();
    // The topic is deleted and created again with one partition.
    metadata.partitions.store(1, Ordering::Relaxed);
    let producer = client.producer(options(Duration::from_secs(600)));
    let sent = send_to(&producer, 1, "a").await;
    let refused = tokio::time::timeout(Duration::from_secs(30), sent.wait()).await;
    let code = refused.unwrap().unwrap_err().code();
    assert_eq!(code, Some(ErrorCode::UnknownTopicOrPartition));
}

#[tokio::test]
async fn a_record_that_waits_for_its_leader_is_reported() {
    let (_fake, client) = serve(Box::new(|_, _| None)).await;
    let producer = client.producer(options(Duration::from_secs(60)));
    let _delivery = send(&producer, "a").await;
    let explained = async {
        loop {
            if let Some(why) = client.wait_reason() {
                return why;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let answer = tokio::time::timeout(Duration::from_secs(30), explained).await;
    let why = answer.unwrap();
    assert!(why.contains("t-0 has not acknowledged"), "{why}");
}

#[tokio::test]
async fn a_delivery_ends_when_its_producer_is_dropped() {
    let (_fake, client) = serve(Box::new(|_, _| None)).await;
    let producer = client.producer(options(Duration::from_secs(60)));
    let delivery = send(&producer, "a").await;
    drop(producer);
    let ended = tokio::time::timeout(Duration::from_secs(10), delivery.wait()).await;
    assert!(matches!(ended, Ok(Err(ClientError::Closed))));
}

#[tokio::test]
async fn successive_producers_begin_at_different_partitions() {
    let script: Script = Box::new(|_, _| Some(Ok(0)));
    let (fake, client, _known) = serve_partitions(script, Duration::ZERO, 6).await;
    for _ in 0..3 {
        let producer = client.producer(ProducerOptions::default());
        send(&producer, "a").await;
        producer.flush().await;
    }
    let received = fake.received.lock();
    let partitions: Vec<i32> = received.iter().map(|it| it.partition).collect();
    assert_eq!(partitions, [0, 3, 1]);
}

#[tokio::test]
async fn a_record_that_a_silent_leader_has_goes_to_its_successor() {
    let script: Script = Box::new(|_, received| (received.leader_epoch? > EPOCH).then_some(Ok(5)));
    let (_leader, client, cluster) = serve_partitions(script, Duration::ZERO, 1).await;
    let producer = client.producer(ProducerOptions {
        request_timeout: FOREVER,
        ..options(FOREVER)
    });
    let sent = send(&producer, "a").await;
    cluster.leader_epoch.store(EPOCH + 1, Ordering::Relaxed);
    let acked = tokio::time::timeout(DEADLINE, sent.wait()).await;
    assert_eq!(acked.unwrap().unwrap().offset, Some(5));
}
