//! Assignments, seeks and pauses take effect at once, even if older records are already buffered.

use quorate_client::{
    Consumer, ConsumerOptions, ConsumerRecords, TopicPartition, TopicPartitionOffset,
};
use quorate_types::{Offset, PartitionId};
use tokio::time::timeout;
use tokio_stream::wrappers::TcpListenerStream;

use crate::fake::log::FakeLog;
use crate::fake::{DEADLINE, FOREVER, FakeCluster, LEADER, client_of};

fn topic_partition(partition: u32) -> TopicPartition {
    TopicPartition::new("t", PartitionId::new(partition))
}

fn assignment(partition: u32, offset: u64) -> TopicPartitionOffset {
    TopicPartitionOffset {
        topic: "t".into(),
        partition: PartitionId::new(partition),
        offset: Offset::new(offset),
    }
}

/// A consumer of `assigned`, and a topic with `partitions` partitions of 1,000 records each.
async fn consumer(partitions: usize, assigned: Vec<TopicPartitionOffset>) -> (FakeLog, Consumer) {
    let log = FakeLog::new();
    for partition in 0..partitions {
        log.append(partition as i32, 1_000);
    }
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let cluster = FakeCluster::new(LEADER, port, partitions);
    let server = tonic::transport::Server::builder()
        .add_service(cluster.service())
        .add_service(log.service())
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    let options = ConsumerOptions {
        buffered: 4,
        max_wait: FOREVER,
        ..ConsumerOptions::default()
    };
    (log, client_of(port).consumer(assigned, options))
}

async fn poll(consumer: &mut Consumer) -> ConsumerRecords {
    let polled = timeout(DEADLINE, consumer.poll()).await;
    polled.expect("something is read").unwrap().unwrap()
}

/// Polls once, then waits until further fetches have filled the buffer.
async fn poll_with_full_buffer(log: &FakeLog, consumer: &mut Consumer) -> ConsumerRecords {
    let fetches = log.fetches();
    let first = poll(consumer).await;
    log.wait_for_fetches(fetches + 4).await;
    first
}

#[tokio::test]
async fn a_seek_drops_buffered_records() {
    let (log, mut consumer) = consumer(1, vec![assignment(0, 0)]).await;
    poll_with_full_buffer(&log, &mut consumer).await;
    for to in [550, 3, 700] {
        consumer.seek(&topic_partition(0), Offset::new(to)).unwrap();
        assert_eq!(
            consumer.position(&topic_partition(0)),
            Some(Offset::new(to))
        );
        let read = poll_with_full_buffer(&log, &mut consumer).await;
        assert_eq!(read.records[0].offset, Offset::new(to));
        assert_eq!(consumer.position(&topic_partition(0)), Some(read.next));
    }
    assert!(consumer.seek(&topic_partition(1), Offset::ZERO).is_err());
}

#[tokio::test]
async fn a_resumed_partition_continues_after_the_last_returned_record() {
    let (log, mut consumer) = consumer(2, vec![assignment(0, 0), assignment(1, 0)]).await;
    let mut ends = [0, 0];
    let last = poll_with_full_buffer(&log, &mut consumer).await;
    let (paused, end) = (last.partition, last.next);
    let other = 1 - paused.get();
    consumer.pause(&topic_partition(paused.get())).unwrap();
    while ends[other as usize] < 1_000 {
        let read = poll(&mut consumer).await;
        assert_eq!(read.partition.get(), other);
        ends[other as usize] = read.next.get();
    }
    consumer.resume(&topic_partition(paused.get())).unwrap();
    loop {
        let read = poll(&mut consumer).await;
        if read.partition == paused {
            assert_eq!(read.records[0].offset, end);
            break;
        }
    }
    assert!(consumer.pause(&topic_partition(7)).is_err());
}

#[tokio::test]
async fn partitions_can_be_assigned_and_removed_while_others_are_read() {
    let (log, mut consumer) = consumer(2, vec![assignment(0, 0)]).await;
    poll_with_full_buffer(&log, &mut consumer).await;
    consumer.assign([assignment(1, 90)]);
    assert!(consumer.unassign(&topic_partition(0)));
    assert!(!consumer.unassign(&topic_partition(0)));
    let read = poll(&mut consumer).await;
    assert_eq!(read.partition.get(), 1);
    assert_eq!(read.records[0].offset, Offset::new(90));
    // Assigned again, it starts at the new offset.
    consumer.assign([assignment(1, 10)]);
    assert_eq!(poll(&mut consumer).await.records[0].offset, Offset::new(10));
    consumer.unassign(&topic_partition(1));
    assert!(consumer.poll().await.is_none());
}

#[tokio::test]
async fn five_thousand_partitions_share_one_stream() {
    const PARTITIONS: u32 = 5_000;
    let assigned = (0..PARTITIONS).map(|partition| assignment(partition, 990));
    let (log, mut consumer) = consumer(PARTITIONS as usize, assigned.collect()).await;
    let mut read = vec![0; PARTITIONS as usize];
    while read.contains(&0) {
        let polled = poll(&mut consumer).await;
        read[polled.partition.get() as usize] += polled.records.len();
    }
    assert!(read.iter().all(|records| *records == 10));
    // All wait for records now. A new one ends the wait.
    log.append(4_711, 1);
    while poll(&mut consumer).await.records.is_empty() {}
    assert_eq!(log.streams(), 1);
}

#[tokio::test]
async fn a_quiet_partition_is_read_beside_a_busy_one() {
    let (log, mut consumer) = consumer(2, vec![assignment(0, 0), assignment(1, 1_000)]).await;
    log.append(0, 1_000_000);
    poll_with_full_buffer(&log, &mut consumer).await;
    log.append(1, 1);
    let mut polls = 0;
    while poll(&mut consumer).await.partition.get() != 1 {
        polls += 1;
    }
    assert!(polls < 100, "{polls}");
}
