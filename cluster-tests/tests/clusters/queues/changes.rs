//! Topics, offsets and settings change around a queue.

use std::time::Duration;

use cluster_tests::queues::{Queue, WorkAction, Workers};
use cluster_tests::{Cluster, eventually};
use quorate_client::OffsetToCommit;
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId};
use tokio::time::sleep;

use crate::queues::setup::{KEY_ORDER, calm_cluster};

/// Partitions that are newer than the workers are read from their beginning, even if the queue starts at the end.
async fn topic_is_created_extended_and_recreated(cluster: &Cluster) {
    let mut queue = Queue::new(cluster, "changing");
    queue.start = v1::Position::Latest;
    let mut workers = Workers::accepting(&queue, 3, 5).await;

    queue.create_topic(1, 3, &[]).await;
    queue.produce(0..30).await;
    workers.settle(30).await;

    cluster.client.add_partitions(&queue.name, 6).await.unwrap();
    queue.produce(30..90).await;
    workers.settle(90).await;
    assert_eq!(queue.finished().await, 0);

    cluster.client.delete_topic(&queue.name).await.unwrap();
    queue.create_topic(2, 3, &[]).await;
    queue.produce(90..120).await;
    workers.settle(120).await;
    assert_eq!(queue.finished().await, 0);
    workers.stop().await.assert_accepted(0..120);
}

async fn queue_starts_at_the_end(cluster: &Cluster) {
    let mut queue = Queue::create(cluster, "latest", 3).await;
    queue.start = v1::Position::Latest;
    queue.produce(0..30).await;

    let mut workers = Workers::accepting(&queue, 1, 5).await;
    queue.produce(30..60).await;
    workers.settle(30).await;
    assert_eq!(queue.finished().await, 0);
    assert_eq!(workers.stop().await.delivered(), Vec::from_iter(30..60));
}

/// Sets the group's offset as soon as it has no members.
async fn reset(cluster: &Cluster, queue: &Queue, offset: u64) {
    let offsets = [OffsetToCommit::new(
        &queue.name,
        PartitionId::ZERO,
        Offset::new(offset),
    )];
    eventually("the reset", || {
        cluster.client.alter_offsets(&queue.name, &offsets)
    })
    .await;
}

async fn consumer_group_becomes_a_queue_and_is_reset(cluster: &Cluster) {
    let queue = Queue::create(cluster, "converted", 1).await;
    queue.produce(0..50).await;
    reset(cluster, &queue, 30).await;

    // Record 35 stays unfinished, and the reset must discard that state.
    let delay_one = |number, _| match number {
        35 => (
            WorkAction::ReleaseFor(Duration::from_secs(3_600)),
            Duration::ZERO,
        ),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    let mut workers = Workers::start(&queue, 2, 5, delay_one).await;
    workers.settle(19).await;
    let only_one_remains = |status: &v1::QueueStatus| {
        [status.delayed, status.waiting, status.in_progress] == [1, 0, 0]
    };
    queue
        .wait_for_status("one delayed record", only_one_remains)
        .await;
    let description = cluster.client.describe_group(&queue.name).await.unwrap();
    assert!(description.group.unwrap().is_queue);
    assert_eq!(workers.stop().await.delivered(), Vec::from_iter(30..50));

    reset(cluster, &queue, 10).await;
    let mut workers = Workers::accepting(&queue, 2, 5).await;
    workers.settle(40).await;
    assert_eq!(queue.finished().await, 0);
    let history = workers.stop().await;
    assert_eq!(history.delivered(), Vec::from_iter(10..50));
    assert_eq!(history.attempts(35)[0].count, 1);
}

async fn key_order_is_switched_on_and_off(cluster: &Cluster) {
    let queue = Queue::create(cluster, "switched", 1).await;
    let key_of = |number| Some(format!("key-{}", number % 10));
    let keep = |kept: u64| {
        move |number, _| {
            let action = if number == kept {
                WorkAction::Keep
            } else {
                WorkAction::Accept
            };
            (action, Duration::from_millis(rand::random_range(0..5)))
        }
    };

    // Without the setting, an unfinished record holds back nothing.
    let mut workers = Workers::start(&queue, 4, 5, keep(0)).await;
    queue.produce_with(0..100, key_of, &[]).await;
    workers.settle(99).await;

    queue.configure(&[KEY_ORDER]).await;
    workers.set_policy(keep(150));
    queue.produce_with(100..200, key_of, &[]).await;
    workers.settle(195).await;
    queue
        .wait_for_status("four held records", |status| status.held_back == 4)
        .await;

    queue.configure(&[("share.key.order", "false")]).await;
    queue.produce_with(200..300, key_of, &[]).await;
    workers.settle(295).await;
    queue
        .wait_for_status("the same held records", |status| status.held_back == 4)
        .await;
    workers.set_policy(keep(u64::MAX));
    workers.settle(300).await;
    assert_eq!(queue.finished().await, 0);

    let history = workers.stop().await;
    history.assert_accepted(0..300);
    history.assert_key_order(100..200);
}

async fn idle_workers_write_no_metadata(cluster: &Cluster) {
    let queue = Queue::create(cluster, "idle", 30).await;
    let mut workers = Workers::accepting(&queue, 10, 1).await;
    queue.finished().await;

    let last_log_index = async || {
        let description = cluster.client.describe_cluster().await.unwrap();
        description.quorum.unwrap().last_log_index
    };
    eventually("a quiet metadata log", || async {
        let before = last_log_index().await;
        sleep(Duration::from_secs(2)).await;
        match last_log_index().await - before {
            0 => Ok(()),
            entries => Err(format!("{entries} new entries")),
        }
    })
    .await;

    queue.produce(0..30).await;
    workers.settle(30).await;
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: watches an idle queue"]
async fn a_queue_follows_changes_and_then_rests() {
    let cluster = calm_cluster().await;
    tokio::join!(
        topic_is_created_extended_and_recreated(&cluster),
        queue_starts_at_the_end(&cluster),
        consumer_group_becomes_a_queue_and_is_reset(&cluster),
        key_order_is_switched_on_and_off(&cluster)
    );
    idle_workers_write_no_metadata(&cluster).await;
}
