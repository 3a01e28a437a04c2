//! With `share.key.order`, a record is delivered only after the earlier ones of its key are finished.

use std::time::Duration;

use cluster_tests::by_tier;
use cluster_tests::queues::{Queue, WorkAction, Workers};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::queues::setup::{
    KEY_ORDER, LONG_LOCKS, NO_DELIVERY_LIMIT, cluster_for_tier, kill_leader,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_stays_in_order() {
    let keys = by_tier(30, 1_000, 1_000);
    let worker_count = by_tier(8, 50, 50);
    let records_per_kill = by_tier(400, 10_000, 10_000);
    let kills = by_tier(2, 3, 10);

    let mut cluster = cluster_for_tier().await;
    let queue = Queue::create(&cluster, "ordered", 1).await;
    queue.configure(&[KEY_ORDER, NO_DELIVERY_LIMIT]).await;
    let release_one_in_ten = |_, _| {
        let action = if rand::random_ratio(1, 10) {
            WorkAction::Release
        } else {
            WorkAction::Accept
        };
        (action, Duration::from_millis(rand::random_range(0..10)))
    };
    let mut workers = Workers::start(&queue, worker_count, 5, release_one_in_ten).await;
    let started = Instant::now();

    let random_key = |_| Some(format!("key-{}", rand::random_range(0..keys)));
    for kill in 0..kills {
        let first = kill * records_per_kill;
        queue
            .produce_with(first..first + records_per_kill, random_key, &[])
            .await;
        workers.settle(first + records_per_kill / 4).await;
        kill_leader(&mut cluster, &queue).await;
    }

    let records = kills * records_per_kill;
    workers.settle(records).await;
    assert_eq!(queue.finished().await, 0);
    let history = workers.stop().await;
    history.assert_accepted(0..records);
    history.assert_key_order(0..records);
    println!(
        "{kills} kills in {:.1?}: {}",
        started.elapsed(),
        history.summary()
    );
}

/// Every tenth record has the hot key, and a worker keeps the first of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: writes many records behind the stuck one"]
async fn a_stuck_key_holds_up_no_other() {
    let other_records: u64 = by_tier(900, 50_000, 500_000);
    // More records are held back than may be locked.
    let max_locks = by_tier("50", "2000", "2000");
    let hot_records = other_records.div_ceil(9);
    let records = 10 * hot_records;
    let is_hot = |number: u64| number.is_multiple_of(10);
    let key_of = |number: u64| {
        if is_hot(number) {
            Some("hot".to_owned())
        } else {
            Some(format!("key-{}", number % 5_000))
        }
    };

    let mut cluster = cluster_for_tier().await;
    let queue = Queue::create(&cluster, "hot-key", 1).await;
    let max_locks = ("share.partition.max.record.locks", max_locks);
    queue
        .configure(&[KEY_ORDER, NO_DELIVERY_LIMIT, LONG_LOCKS, max_locks])
        .await;
    queue.produce_with(0..records / 2, key_of, &[]).await;
    let keep_first = |number, _| match number {
        0 => (WorkAction::Keep, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    let started = Instant::now();
    let mut workers = Workers::start(&queue, 10, 100, keep_first).await;

    workers.settle(records * 4 / 10).await;
    kill_leader(&mut cluster, &queue).await;
    queue.produce_with(records / 2..records, key_of, &[]).await;
    workers.settle(records - hot_records).await;
    let only_hot_key_remains = |status: &v1::QueueStatus| {
        let counts = [status.waiting, status.in_progress, status.held_back];
        counts == [0, 1, hot_records - 1] && status.oldest_offset == Some(0)
    };
    queue
        .wait_for_status("only the hot key to remain", only_hot_key_remains)
        .await;
    let others = records - hot_records;
    println!(
        "{others} other records were done in {:.1?}, with a kill",
        started.elapsed()
    );

    let resumed = Instant::now();
    workers.set_policy(|_, _| (WorkAction::Accept, Duration::ZERO));
    workers.settle(records).await;
    assert_eq!(queue.finished().await, 0);
    println!(
        "the {hot_records} records of the hot key followed in {:.1?}",
        resumed.elapsed()
    );

    let history = workers.stop().await;
    history.assert_accepted(0..records);
    history.assert_key_order(0..records);
}
