//! Queues on topics whose older records are only in the object store.

use std::time::Duration;

use cluster_tests::eventually;
use cluster_tests::queues::{Queue, WorkAction, Workers, restart_node};
use cluster_tests::store::TieredCluster;
use quorate_types::NodeId;

use crate::queues::log_contents::wait_for_sole_replica;
use crate::queues::setup::{LONG_LOCKS, binary};

/// Topic settings with which records leave the disks soon after their upload.
const NO_TAIL: [(&str, &str); 2] = [("local.retention.ms", "1000"), ("segment.ms", "1000")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for records to leave the disks"]
async fn records_that_have_replaced_lost_ones_are_delivered_from_the_store() {
    let mut cluster = TieredCluster::start(&binary(), 3, &[]).await;
    cluster.set("store-interval", "1h").await;
    let queue = Queue::new(&cluster, "unclean");
    let settings = [
        ("min.insync.replicas", "1"),
        ("unclean.leader.election.enable", "true"),
    ];
    let settings = [settings, NO_TAIL].concat();
    cluster.create_topic(&queue.name, 1, 2, &settings).await;
    let topic = cluster.client.describe_topic(&queue.name).await.unwrap();
    let ahead = NodeId::new(topic.partitions[0].replicas[0]);
    let behind = NodeId::new(topic.partitions[0].replicas[1]);

    queue.produce(0..20).await;
    cluster.processes.kill(behind).unwrap();
    wait_for_sole_replica(&cluster, &queue.name, ahead).await;
    queue.produce(20..50).await;
    let workers = Workers::accepting(&queue, 1, 50).await;
    queue.finished().await;
    workers.stop().await;

    cluster.processes.kill(ahead).unwrap();
    cluster.processes.start_node(behind).unwrap();
    wait_for_sole_replica(&cluster, &queue.name, behind).await;
    restart_node(&mut cluster, ahead, &queue.name).await;
    // These get the offsets 20 to 59.
    queue.produce(50..90).await;
    cluster.set("store-interval", "1s").await;
    cluster.wait_until_only_remote(&queue.name, 0, 60).await;

    queue
        .wait_for_status("40 waiting records", |status| status.waiting == 40)
        .await;
    let mut workers = Workers::accepting(&queue, 1, 50).await;
    workers.settle(40).await;
    assert_eq!(workers.stop().await.delivered(), Vec::from_iter(50..90));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for records to leave the disk, and for a finding"]
async fn an_unreadable_record_is_set_aside_and_reported() {
    let mut cluster = TieredCluster::start(&binary(), 1, &[]).await;
    let queue = Queue::new(&cluster, "unreadable");
    cluster.create_topic(&queue.name, 1, 1, &NO_TAIL).await;
    queue.configure(&[LONG_LOCKS]).await;
    let keep_first = |number, _| match number {
        0 => (WorkAction::Keep, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    let mut workers = Workers::start(&queue, 1, 5, keep_first).await;
    queue.produce(0..5).await;
    workers.settle(4).await;
    workers.stop().await;
    cluster.wait_until_only_remote(&queue.name, 0, 5).await;

    // The restart empties the caches.
    cluster.set("store-interval", "1h").await;
    let node = cluster.leader(&queue.name, 0).await;
    cluster.processes.kill(node).unwrap();
    let path = cluster.store.objects_of(&queue.name).await.remove(0);
    let content = cluster.store.read(&path).await;
    cluster.store.remove(&path).await;
    restart_node(&mut cluster, node, &queue.name).await;

    queue.produce(5..10).await;
    let mut workers = Workers::accepting(&queue, 1, 1).await;
    workers.settle(5).await;
    let texts = ["cannot read some of its records", "offset 0 cannot be read"];
    cluster.wait_for_status(&texts).await;

    cluster.store.write(&path, content).await;
    assert_eq!(
        workers.attempt(0, 1).await.count,
        2,
        "only the first worker has had it"
    );
    assert_eq!(queue.finished().await, 0);
    eventually("the end of the finding", || async {
        let status = cluster.status().await;
        (!status.contains(texts[0])).then_some(()).ok_or(status)
    })
    .await;
}
