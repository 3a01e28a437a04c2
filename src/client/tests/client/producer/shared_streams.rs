//! All partitions of a leader share one stream, and are independent of each other on it.

use std::collections::BTreeMap;

use tokio::time::timeout;

use super::*;
use crate::fake::DEADLINE;

/// The logs of a leader's partitions: the values in order.
type Logs = Arc<Mutex<BTreeMap<i32, Vec<String>>>>;

/// A leader that appends each batch once, in the order of its sequence numbers.
fn idempotent(logs: &Logs) -> Script {
    let shared = Arc::clone(logs);
    Box::new(move |_, received| {
        let mut by_partition = shared.lock();
        let log = by_partition.entry(received.partition).or_default();
        assert_eq!((received.epoch, received.records), (0, 1), "{received:?}");
        let sequence = received.sequence as usize;
        if sequence > log.len() {
            return Some(Err("OUT_OF_ORDER_SEQUENCE_NUMBER"));
        }
        if sequence == log.len() {
            log.push(received.value.clone());
        }
        Some(Ok(i64::from(received.sequence)))
    })
}

#[tokio::test]
async fn five_thousand_partitions_share_one_stream() {
    let script: Script = Box::new(|_, received| Some(Ok(received.partition.into())));
    let (fake, client, _cluster) = serve_partitions(script, Duration::ZERO, 5_000).await;
    let producer = client.producer(options(Duration::from_secs(60)));
    let mut sent = Vec::new();
    for partition in 0..5_000 {
        sent.push(send_to(&producer, partition, "a").await);
    }
    for (partition, sent) in (0..).zip(sent) {
        let acked = timeout(DEADLINE, sent.wait()).await;
        assert_eq!(acked.unwrap().unwrap().offset, Some(partition));
    }
    assert_eq!(fake.streams.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_broken_stream_loses_and_duplicates_nothing_on_any_partition() {
    const PARTITIONS: u32 = 50;
    let logs = Logs::default();
    let script = idempotent(&logs);
    let (fake, client, _cluster) = serve_partitions(script, Duration::ZERO, 50).await;
    fake.broken_at.lock().extend([0, 100, 101, 500]);
    let producer = client.producer(options(Duration::from_secs(60)));
    let values: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    let mut sent = Vec::new();
    for value in &values {
        for partition in 0..PARTITIONS {
            sent.push(send_to(&producer, partition, value).await);
        }
    }
    for sent in sent {
        timeout(DEADLINE, sent.wait()).await.unwrap().unwrap();
    }
    let stored = logs.lock();
    assert_eq!(stored.len(), PARTITIONS as usize);
    for (partition, log) in stored.iter() {
        assert_eq!(log, &values, "partition {partition}");
    }
    assert!(fake.broken_at.lock().is_empty());
    assert_eq!(fake.streams.load(Ordering::Relaxed), 5);
}

#[tokio::test]
async fn partitions_that_are_refused_or_not_answered_do_not_stop_the_others() {
    let script: Script = Box::new(|_, received| match received.partition {
        0 => None,
        1 => Some(Err("NOT_ENOUGH_REPLICAS")),
        _ => Some(Ok(i64::from(received.sequence))),
    });
    let (fake, client, _cluster) = serve_partitions(script, Duration::ZERO, 3).await;
    let producer = client.producer(options(Duration::from_secs(60)));
    let mut stuck = Vec::new();
    for _ in 0..10 {
        stuck.push(send_to(&producer, 0, "a").await);
        stuck.push(send_to(&producer, 1, "a").await);
    }
    for offset in 0..100 {
        let sent = send_to(&producer, 2, "a").await;
        let acked = timeout(DEADLINE, sent.wait()).await;
        assert_eq!(acked.unwrap().unwrap().offset, Some(offset));
    }
    assert_eq!(fake.streams.load(Ordering::Relaxed), 1);
}
