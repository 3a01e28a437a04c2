//! Gaps in the log, large batches and lost records do not stop a queue.

use std::time::Duration;

use cluster_tests::hostile::batch;
use cluster_tests::queues::{Queue, WorkAction, Workers, number_of};
use cluster_tests::{Cluster, by_tier, describe_raw, eventually};
use quorate_client::{Compression, ProducerRecord, TransactionOptions};
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{NodeId, Offset, PartitionId, Timestamp};
use tokio::time::Instant;

use crate::queues::setup::{LONG_LOCKS, calm_cluster, small_cluster};

/// Transactions of ten records alternate between commit and abort, and the log ends with an aborted one.
async fn aborted_records(cluster: &Cluster) {
    let queue = Queue::create(cluster, "aborted", 1).await;
    let workers = Workers::accepting(&queue, 2, 3).await;
    let is_committed = |number: &u64| (number / 10).is_multiple_of(2);

    let options = TransactionOptions::default();
    let mut producer = cluster.client.transactional_producer("aborter", options);
    for first in (0..60).step_by(10) {
        let mut transaction = producer.begin().await.unwrap();
        for number in first..first + 10 {
            let value = number.to_string();
            let record = ProducerRecord {
                value: Some(value.as_bytes()),
                ..ProducerRecord::default()
            };
            transaction.send(&queue.name, record).await.unwrap();
        }
        transaction.flush().await.unwrap();

        if is_committed(&first) {
            transaction.commit().await.unwrap();
        } else {
            transaction.abort().await.unwrap();
        }
    }

    let committed: Vec<u64> = (0..60).filter(is_committed).collect();
    finish_exactly(&queue, workers, &committed).await;
}

async fn finish_exactly(queue: &Queue, mut workers: Workers, numbers: &[u64]) {
    workers.settle(numbers.len() as u64).await;
    assert_eq!(queue.finished().await, 0);

    let history = workers.stop().await;
    assert_eq!(history.delivered(), numbers);
    history.assert_accepted(numbers.iter().copied());
}

/// Starts a worker that keeps the first five records, so that they are unfinished when they vanish from the log.
async fn keep_first_records(queue: &Queue) -> Workers {
    queue.configure(&[LONG_LOCKS]).await;
    let mut keeper = Workers::start(queue, 1, 5, |_, _| (WorkAction::Keep, Duration::ZERO)).await;
    keeper.attempt(4, 1).await;
    keeper
}

async fn compacted_records(cluster: &Cluster) {
    let queue = Queue::new(cluster, "compacted");
    let settings = [
        ("cleanup.policy", "compact"),
        ("segment.bytes", "1024"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    queue.create_topic(1, 3, &settings).await;
    // Every seventh record has a key of its own, and survives between the gaps.
    let key_of = |number: u64| match number % 7 {
        6 => Some(format!("single-{number}")),
        key => Some(format!("key-{key}")),
    };
    // No key repeats yet, so compaction cannot remove the first records before they are delivered.
    queue.produce_with(0..7, key_of, &[]).await;
    let keeper = keep_first_records(&queue).await;

    for first in (7..357).step_by(70) {
        queue.produce_with(first..first + 70, key_of, &[]).await;
    }
    eventually("compaction", || async {
        let records = queue.read().await;
        match number_of(&records[0].1) {
            0 => Err("the first record still exists"),
            _ => Ok(()),
        }
    })
    .await;
    keeper.stop().await;

    let workers = Workers::accepting(&queue, 2, 10).await;
    assert_eq!(queue.finished().await, 0);
    let remaining = queue.read().await;
    let numbers = remaining.iter().map(|(_, record)| number_of(record));
    workers.stop().await.assert_accepted(numbers);
}

async fn deleted_records(cluster: &Cluster) {
    let queue = Queue::create(cluster, "deleted", 1).await;
    queue.produce(0..100).await;
    let keeper = keep_first_records(&queue).await;

    let before = Some(Offset::new(50));
    let deleted = cluster
        .client
        .delete_records(&queue.name, PartitionId::ZERO, before);
    assert_eq!(deleted.await.unwrap(), 50);
    keeper.stop().await;

    let workers = Workers::accepting(&queue, 2, 10).await;
    finish_exactly(&queue, workers, &Vec::from_iter(50..100)).await;
}

async fn one_zstd_batch(cluster: &Cluster, records: u64) {
    let queue = Queue::create(cluster, "zstd", 1).await;
    let numbers = Vec::from_iter(0..records);
    let values: Vec<String> = numbers.iter().map(u64::to_string).collect();
    let values: Vec<&[u8]> = values.iter().map(String::as_bytes).collect();
    let batch = batch(Compression::Zstd, Timestamp::now().millis(), &values);
    let request = v1::ProduceRequest {
        topic: queue.name.clone(),
        payload: Some(Payload::Batch(batch.bytes().clone())),
        ..v1::ProduceRequest::default()
    };
    let node = &cluster.processes.addresses()[0];
    let mut producer = ProducerClient::connect(format!("http://{node}"))
        .await
        .unwrap();
    producer.produce(request).await.unwrap();

    let started = Instant::now();
    let workers = Workers::accepting(&queue, 10, 50).await;
    finish_exactly(&queue, workers, &numbers).await;
    println!(
        "a zstd batch of {records} records was done in {:.1?}",
        started.elapsed()
    );
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for a compaction and writes large batches"]
async fn gaps_and_large_batches_stop_nothing() {
    let cluster = calm_cluster().await;
    tokio::join!(
        aborted_records(&cluster),
        compacted_records(&cluster),
        deleted_records(&cluster),
        one_zstd_batch(&cluster, by_tier(5_000, 50_000, 50_000))
    );
}

/// Waits until `node` sees that the first partition has only this replica in sync, and as its leader.
pub async fn wait_for_sole_replica(cluster: &Cluster, topic: &str, node: NodeId) {
    let address = cluster.address_of(node);
    eventually("a single replica in sync", || async {
        let description = describe_raw(&address, topic).await;
        let partition = &description.map_err(|error| error.to_string())?.partitions[0];
        if partition.leader == Some(node.get()) && partition.isr == [node.get()] {
            return Ok(());
        }
        Err(format!("{partition:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_unclean_election_each_new_record_is_delivered() {
    let mut cluster = small_cluster().await;
    let queue = Queue::new(&cluster, "unclean");
    let settings = [
        ("min.insync.replicas", "1"),
        ("unclean.leader.election.enable", "true"),
    ];
    queue.create_topic(1, 2, &settings).await;
    cluster.all_in_sync(&queue.name).await;
    let topic = cluster.client.describe_topic(&queue.name).await.unwrap();
    let ahead = NodeId::new(topic.partitions[0].replicas[0]);
    let behind = NodeId::new(topic.partitions[0].replicas[1]);

    // One of the records that will be lost is unfinished, and the others are done.
    let keep_one = |number, _| match number {
        30 => (WorkAction::Keep, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    let mut workers = Workers::start(&queue, 3, 5, keep_one).await;
    queue.produce(0..20).await;
    cluster.processes.kill(behind).unwrap();
    wait_for_sole_replica(&cluster, &queue.name, ahead).await;
    queue.produce(20..50).await;
    workers.settle(49).await;
    queue
        .wait_for("a lag of 1", |offsets| {
            offsets.iter().any(|it| it.lag == Some(1))
        })
        .await;

    cluster.processes.kill(ahead).unwrap();
    cluster.processes.start_node(behind).unwrap();
    wait_for_sole_replica(&cluster, &queue.name, behind).await;

    // These get the offsets 20 to 59.
    queue.produce(50..90).await;
    workers.settle(89).await;
    assert_eq!(queue.finished().await, 0);
    assert_eq!(queue.read().await.len(), 60);
    workers
        .stop()
        .await
        .assert_accepted((0..90).filter(|number| *number != 30));
}
