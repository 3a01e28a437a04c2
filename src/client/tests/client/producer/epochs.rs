//! Sequence numbers, and when they restart under a new producer epoch or id.

use quorate_client::ClientError;
use quorate_types::ErrorCode;

use super::*;
use crate::fake::EPOCH;

#[tokio::test]
async fn a_batch_that_may_be_in_the_log_keeps_its_sequence_numbers() {
    // The first two batches are never answered, those of the next epoch are.
    let script: Script = Box::new(|_, received| (received.epoch > 0).then_some(Ok(9)));
    let (fake, client) = serve(script).await;
    let producer = client.producer(options(Duration::from_secs(2)));
    let (a, b) = (send(&producer, "a").await, send(&producer, "b").await);
    assert!(matches!(a.wait().await, Err(ClientError::TimedOut(_))));
    assert!(matches!(b.wait().await, Err(ClientError::TimedOut(_))));
    let c = send(&producer, "c").await;
    assert_eq!(c.wait().await.unwrap().offset, Some(9));
    let received = fake.received.lock().clone();
    let sequences: Vec<_> = received
        .iter()
        .map(|batch| (batch.epoch, batch.sequence, &batch.value))
        .collect();
    // They may have been sent again, but always with the same sequence numbers.
    assert!(sequences.contains(&(0, 0, &"a".into())) && sequences.contains(&(0, 1, &"b".into())));
    for (epoch, sequence, value) in sequences {
        let expected = match value.as_str() {
            "a" => (0, 0),
            "b" => (0, 1),
            _ => (1, 0),
        };
        assert_eq!((epoch, sequence), expected, "{value}");
    }
    assert!(
        received
            .iter()
            .all(|batch| batch.leader_epoch == Some(EPOCH))
    );
}

#[tokio::test]
async fn a_retry_stays_among_the_last_five_batches_although_later_ones_were_acknowledged() {
    // Only the response to the first attempt of the first batch is lost.
    let script: Script = Box::new(|number, _| (number > 0).then_some(Ok(9)));
    let (fake, client) = serve(script).await;
    let producer = client.producer(ProducerOptions {
        request_timeout: Duration::from_millis(50),
        ..options(Duration::from_secs(20))
    });

    let mut deliveries = Vec::new();
    for value in ["a", "b", "c", "d", "e", "f", "g"] {
        deliveries.push(send(&producer, value).await);
    }
    for delivery in deliveries {
        delivery.wait().await.unwrap();
    }

    let received = fake.received.lock().clone();
    let sequences: Vec<_> = received.iter().map(|batch| batch.sequence).collect();
    let retry = sequences
        .iter()
        .rposition(|sequence| *sequence == 0)
        .unwrap();
    assert!(retry > 0, "{sequences:?}");
    let newest = sequences[..retry].iter().max();
    assert!(newest <= Some(&4), "{sequences:?}");
}

#[tokio::test]
async fn a_producer_that_the_leader_has_forgotten_starts_a_new_epoch() {
    let script: Script = Box::new(|_, received| {
        Some(match (received.epoch, received.sequence) {
            (0, 1) => Err("UNKNOWN_PRODUCER_ID"),
            _ => Ok(5),
        })
    });
    let (fake, client) = serve(script).await;
    let producer = client.producer(options(Duration::from_secs(20)));
    for value in ["a", "b", "c"] {
        send(&producer, value).await.wait().await.unwrap();
    }
    let expected = [
        batch(42, 0, 0, "a"),
        batch(42, 0, 1, "b"),
        batch(42, 1, 0, "b"),
        batch(42, 1, 1, "c"),
    ];
    assert_eq!(received_batches(&fake), expected);
}

#[tokio::test]
async fn a_batch_that_may_be_in_the_log_fails_if_the_leader_has_forgotten_its_producer() {
    // The first attempt for "b" is not answered: it may have been appended.
    let script: Script = Box::new(
        |number, received| match (received.epoch, received.sequence) {
            (0, 1) if number == 1 => None,
            (0, 1) => Some(Err("UNKNOWN_PRODUCER_ID")),
            _ => Some(Ok(5)),
        },
    );
    let (fake, client) = serve(script).await;
    let producer = client.producer(ProducerOptions {
        request_timeout: Duration::from_millis(50),
        ..options(Duration::from_secs(20))
    });
    send(&producer, "a").await.wait().await.unwrap();
    let tried = send(&producer, "b").await.wait().await.unwrap_err();
    let told = tried.to_string();
    assert!(matches!(tried, ClientError::TimedOut(_)), "{told}");
    assert!(told.contains("UNKNOWN_PRODUCER_ID"), "{told}");
    send(&producer, "c").await.wait().await.unwrap();
    let expected = [
        batch(42, 0, 0, "a"),
        batch(42, 0, 1, "b"),
        batch(42, 0, 1, "b"),
        batch(42, 1, 0, "c"),
    ];
    assert_eq!(received_batches(&fake), expected);
}

#[tokio::test]
async fn a_producer_starts_a_new_epoch_after_half_an_hour_of_silence() {
    let (fake, client) = serve(Box::new(|_, _| Some(Ok(5)))).await;
    let producer = client.producer(options(Duration::from_secs(20)));
    for (value, minutes) in [("a", 0), ("b", 29), ("c", 31), ("d", 0)] {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(minutes * 60)).await;
        tokio::time::resume();
        send(&producer, value).await.wait().await.unwrap();
    }
    let expected = [
        batch(42, 0, 0, "a"),
        batch(42, 0, 1, "b"),
        batch(42, 1, 0, "c"),
        batch(42, 1, 1, "d"),
    ];
    // Its stream may have broken meanwhile; then a batch was sent again unchanged.
    let mut received_batches = received_batches(&fake);
    received_batches.dedup();
    assert_eq!(received_batches, expected);
}

#[tokio::test]
async fn after_its_last_epoch_a_producer_continues_under_another_id() {
    let script: Script = Box::new(|_, received| {
        Some(if received.large {
            Err("MESSAGE_TOO_LARGE")
        } else {
            Ok(i64::from(received.sequence))
        })
    });
    let (fake, client) = serve(script).await;
    *fake.next_id.lock() = (42, 32_766);
    let producer = client.producer(options(Duration::from_secs(20)));
    for value in ["large", "a", "large", "b"] {
        let sent = send(&producer, value).await.wait().await;
        assert_eq!(sent.is_ok(), value != "large", "{value}: {sent:?}");
    }
    let expected = [
        batch(42, 32_766, 0, "large"),
        batch(42, 32_767, 0, "a"),
        batch(42, 32_767, 1, "large"),
        batch(43, 0, 0, "b"),
    ];
    assert_eq!(received_batches(&fake), expected);
}

#[tokio::test]
async fn batches_in_flight_when_the_epochs_end_keep_their_order_under_the_next_id() {
    // Batches are accepted in sequence, from 0 for each producer and epoch; "large" ones never.
    let next = Mutex::new(std::collections::BTreeMap::new());
    let script: Script = Box::new(move |_, received| {
        if received.large {
            return Some(Err("MESSAGE_TOO_LARGE"));
        }
        let mut sequences = next.lock();
        let expected = sequences.entry((received.id, received.epoch)).or_insert(0);
        if received.sequence > *expected {
            return Some(Err("OUT_OF_ORDER_SEQUENCE_NUMBER"));
        }
        *expected = (*expected).max(received.sequence + 1);
        Some(Ok(0))
    });
    let (fake, client) = serve(script).await;
    *fake.next_id.lock() = (42, 32_767);
    let producer = client.producer(options(Duration::from_secs(20)));
    let mut sent = Vec::new();
    for value in ["a", "large", "b", "c", "d", "e", "f"] {
        sent.push((value, send(&producer, value).await));
    }
    producer.flush().await;
    for (value, sent) in sent {
        assert_eq!(sent.wait().await.is_ok(), value != "large", "{value}");
    }
    let received_batches = received_batches(&fake);
    let under = |id| {
        let theirs = received_batches.iter().filter(move |batch| batch.0 == id);
        theirs.map(|batch| batch.3.as_str()).collect::<Vec<_>>()
    };
    // They may have been sent again, but never after a later one.
    let mut after = under(43);
    after.dedup();
    assert_eq!(after, ["b", "c", "d", "e", "f"]);
    assert!(
        under(42).starts_with(&["a", "large"]),
        "{received_batches:?}"
    );
}

#[tokio::test]
async fn a_producer_whose_id_was_taken_over_never_takes_the_next_epoch() {
    let script: Script = Box::new(|_, received| {
        Some(match received.sequence {
            0 => Ok(0),
            _ => Err("INVALID_PRODUCER_EPOCH"),
        })
    });
    let (fake, client) = serve(script).await;
    let producer = client.producer(options(Duration::from_secs(20)));
    send(&producer, "a").await.wait().await.unwrap();
    let mut sent = Vec::new();
    for value in ["b", "c", "d"] {
        sent.push(send(&producer, value).await);
    }
    for sent in sent {
        let code = sent.wait().await.unwrap_err().code();
        assert_eq!(code, Some(ErrorCode::InvalidProducerEpoch));
    }
    let received_batches = received_batches(&fake);
    let same = received_batches
        .iter()
        .all(|batch| (batch.0, batch.1) == (42, 0));
    assert!(same, "{received_batches:?}");
}
