//! Batches that the leader refuses as too large are split; only single records fail.

use quorate_types::ErrorCode;

use super::*;

/// Sends records that are accumulated into one batch.
async fn send_as_one_batch(client: &Client, values: &[&str]) -> Vec<Delivery> {
    let producer = client.producer(ProducerOptions::default());
    let mut sent = Vec::new();
    for value in values {
        sent.push(send(&producer, value).await);
    }
    producer.flush().await;
    sent
}

/// A leader that checks sequence numbers and accepts at most two records per batch, and never
/// "large" ones.
fn two_records_a_batch() -> Script {
    let next = Mutex::new((0, 0));
    Box::new(move |_, received| {
        let mut expected = next.lock();
        if received.records > 2 || received.large {
            return Some(Err("MESSAGE_TOO_LARGE"));
        }
        if received.epoch > expected.0 {
            *expected = (received.epoch, 0);
        }
        match (received.epoch, received.sequence) {
            at if at == *expected => expected.1 += u32::try_from(received.records).unwrap(),
            (epoch, sequence) if epoch == expected.0 && sequence < expected.1 => {}
            _ => return Some(Err("OUT_OF_ORDER_SEQUENCE_NUMBER")),
        }
        Some(Ok(i64::from(received.sequence)))
    })
}

#[tokio::test]
async fn a_batch_that_is_refused_for_good_does_not_fail_the_next_one() {
    let script: Script = Box::new(|_, received| {
        Some(
            match (received.value.as_str(), received.epoch, received.sequence) {
                ("large", ..) => Err("MESSAGE_TOO_LARGE"),
                (_, 0, 1) => Err("OUT_OF_ORDER_SEQUENCE_NUMBER"),
                _ => Ok(3),
            },
        )
    });
    let (_fake, client) = serve(script).await;
    let producer = client.producer(options(Duration::from_secs(20)));
    let (large, next) = (
        send(&producer, "large").await,
        send(&producer, "next").await,
    );
    let code = large.wait().await.unwrap_err().code().unwrap();
    assert_eq!(code.name(), "MESSAGE_TOO_LARGE");
    assert_eq!(next.wait().await.unwrap().offset, Some(3));
}

#[tokio::test]
async fn a_batch_that_is_too_large_is_split_until_it_fits() {
    let script: Script = Box::new(|_, received| {
        Some(match received.records {
            3.. => Err("MESSAGE_TOO_LARGE"),
            _ => Ok(100 + i64::from(received.sequence)),
        })
    });
    let (fake, client) = serve(script).await;
    let sent = send_as_one_batch(&client, &["a", "b", "c", "d", "e", "f", "g"]).await;
    for (offset, delivery) in (100..).zip(&sent) {
        assert_eq!(delivery.wait().await.unwrap().offset, Some(offset));
    }
    // No batch was given up, so the epoch is still the first.
    assert!(
        fake.received
            .lock()
            .iter()
            .all(|received| received.epoch == 0)
    );
}

#[tokio::test]
async fn a_batch_that_is_too_large_is_also_split_after_a_failover() {
    let script: Script = Box::new(|number, received| {
        Some(match (number, received.records) {
            (0, _) => Err("NOT_LEADER_OR_FOLLOWER"),
            (_, 3..) => Err("MESSAGE_TOO_LARGE"),
            _ => Ok(i64::from(received.sequence)),
        })
    });
    let (_fake, client) = serve(script).await;
    let sent = send_as_one_batch(&client, &["a", "b", "c", "d"]).await;
    for (offset, delivery) in (0..).zip(&sent) {
        assert_eq!(delivery.wait().await.unwrap().offset, Some(offset));
    }
}

#[tokio::test]
async fn a_batch_grows_while_it_waits_and_is_sent_without_linger() {
    for compression in [
        quorate_record::Compression::None,
        quorate_record::Compression::Lz4,
    ] {
        let script: Script = Box::new(|_, received| Some(Ok(i64::from(received.sequence))));
        let (fake, client) = serve(script).await;
        let producer = client.producer(ProducerOptions {
            linger: Duration::from_secs(3_600),
            compression,
            ..ProducerOptions::default()
        });
        // The sender shares the test's only thread, so it takes no batch meanwhile.
        let (value, mut sent) = ("v".repeat(99_000), Vec::new());
        for _ in 0..13 {
            sent.push(send(&producer, &value).await);
        }
        for (offset, delivery) in (0..).zip(&sent) {
            assert_eq!(delivery.wait().await.unwrap().offset, Some(offset));
        }
        let sizes: Vec<_> = fake.received.lock().iter().map(|it| it.records).collect();
        assert_eq!(sizes, [10, 3]);
    }
}

#[tokio::test]
async fn only_the_record_that_is_too_large_fails() {
    let script: Script = Box::new(|_, received| {
        Some(match (received.records, received.value.as_str()) {
            (2.., _) | (_, "large") => Err("MESSAGE_TOO_LARGE"),
            _ => Ok(0),
        })
    });
    let (_fake, client) = serve(script).await;
    let sent = send_as_one_batch(&client, &["a", "b", "large", "c", "d"]).await;
    for (number, delivery) in sent.iter().enumerate() {
        let code = delivery.wait().await.err().and_then(|error| error.code());
        let expected = (number == 2).then_some(ErrorCode::MessageTooLarge);
        assert_eq!(code, expected, "record {number}");
    }
}

#[tokio::test]
async fn a_record_that_is_too_large_does_not_fail_other_batches_in_flight() {
    let (fake, client) = serve_with_delay(two_records_a_batch(), Duration::from_millis(10)).await;
    let producer = client.producer(ProducerOptions {
        linger: Duration::ZERO,
        batch_bytes: 600,
        ..ProducerOptions::default()
    });
    let mut sent = Vec::new();
    for number in 0..300 {
        let value = if number % 100 == 7 { "large" } else { "small" };
        sent.push(send(&producer, value).await);
    }
    producer.flush().await;
    for (number, delivery) in sent.iter().enumerate() {
        let code = delivery.wait().await.map_err(|error| error.code());
        let expected = (number % 100 == 7).then_some(Some(ErrorCode::MessageTooLarge));
        assert_eq!(code.err(), expected, "record {number}");
    }
    let epochs = fake
        .received
        .lock()
        .iter()
        .map(|received| received.epoch)
        .max();
    assert_eq!(epochs, Some(3), "one for each failed record");
}
