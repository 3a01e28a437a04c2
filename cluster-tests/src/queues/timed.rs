//! Scenarios in which a record must be delivered at a certain time. They assert that it is delivered, and not too early.
//! They return how late it was, which the timing tests record.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_client::RecordHeader;
use quorate_types::DELIVER_AT_HEADER;
use tokio::time::Instant;

use super::history::{WorkAction, WorkHistory};
use super::queue::{Queue, restart_node};
use super::workers::Workers;
use crate::harness::Cluster;
use crate::view::eventually;

const LOCK_DURATION: &str = "share.record.lock.duration.ms";
/// A lock duration in milliseconds that no test reaches.
const ONE_HOUR: &str = "3600000";

/// Starts a worker on each node. They keep the records until the policy changes.
async fn keeping_workers(queue: &Queue) -> Workers {
    Workers::start(queue, 3, 1, |_, _| (WorkAction::Keep, Duration::ZERO)).await
}

/// Lets the workers accept the records up to `number`, and waits until the queue is empty.
async fn accept_up_to(queue: &Queue, workers: &mut Workers, number: u64) {
    workers.set_policy(move |record, _| {
        let action = if record <= number {
            WorkAction::Accept
        } else {
            WorkAction::Keep
        };
        (action, Duration::ZERO)
    });
    workers.settle(number + 1).await;
    assert_eq!(queue.finished().await, 0);
}

async fn leader_epoch(cluster: &Cluster, topic: &str) -> i32 {
    let topic = eventually("the topic", || cluster.client.describe_topic(topic)).await;
    topic.partitions[0].leader_epoch
}

/// Kills the partition's leader while a worker has a record. Returns the time until the record is delivered again, for
/// each kill.
pub async fn kill_leaders(cluster: &mut Cluster, kills: u64) -> Vec<Duration> {
    let queue = Queue::create(cluster, "killed-leaders", 1).await;
    queue.configure(&[(LOCK_DURATION, ONE_HOUR)]).await;
    let mut workers = keeping_workers(&queue).await;

    let mut gaps = Vec::new();
    for number in 0..kills {
        queue.produce(number..number + 1).await;
        workers.attempt(number, 1).await;
        let leader = cluster.leader(&queue.name, 0).await;

        let killed = Instant::now();
        cluster.processes.kill(leader).expect("the leader runs");
        let attempt = workers.attempt(number, 2).await;
        gaps.push(attempt.received.saturating_duration_since(killed));

        accept_up_to(&queue, &mut workers, number).await;
        restart_node(cluster, leader, &queue.name).await;
    }
    workers.stop().await.assert_accepted(0..kills);
    gaps
}

/// Kills a worker that has a record. Returns the time until the record is delivered again, for each kill.
pub async fn kill_workers(cluster: &Cluster, kills: u64) -> Vec<Duration> {
    let queue = Queue::create(cluster, "killed-workers", 1).await;
    queue.configure(&[(LOCK_DURATION, ONE_HOUR)]).await;
    let mut workers = keeping_workers(&queue).await;

    let mut gaps = Vec::new();
    for number in 0..kills {
        let epoch = leader_epoch(cluster, &queue.name).await;
        queue.produce(number..number + 1).await;
        let first = workers.attempt(number, 1).await;

        let killed = Instant::now();
        workers.kill(first.worker);
        let second = workers.attempt(number, 2).await;
        gaps.push(second.received.saturating_duration_since(killed));

        // A busy machine can cause a change of leaders, which ends all locks and counts no delivery.
        if leader_epoch(cluster, &queue.name).await == epoch {
            assert_eq!([first.count, second.count], [1, 2]);
        }
        accept_up_to(&queue, &mut workers, number).await;
    }
    workers.stop().await.assert_accepted(0..kills);
    gaps
}

/// Lets a worker keep a record without a word. Returns the time from the end of its lock to the next delivery.
pub async fn freeze_worker(cluster: &Cluster, lock_duration: Duration) -> Duration {
    let queue = Queue::create(cluster, "frozen-worker", 1).await;
    let millis = lock_duration.as_millis().to_string();
    queue.configure(&[(LOCK_DURATION, &millis)]).await;
    let mut workers = keeping_workers(&queue).await;
    let epoch = leader_epoch(cluster, &queue.name).await;

    // The lock begins between these two times.
    let produced = Instant::now();
    queue.produce(0..1).await;
    let first = workers.attempt(0, 1).await;

    let second = workers.attempt(0, 2).await;
    assert_ne!(first.worker, second.worker);
    if leader_epoch(cluster, &queue.name).await == epoch {
        assert_eq!([first.count, second.count], [1, 2]);
        let elapsed = second.received - produced;
        assert!(elapsed >= lock_duration, "the lock ended after {elapsed:?}");
    }
    second
        .received
        .saturating_duration_since(first.received + lock_duration)
}

/// Delays three records by `delay`, and then kills and restarts all nodes. Returns how late each is delivered: one with
/// the queue's backoff, one that was released with a delay of its own, and one with a `quorate.deliver-at` header.
pub async fn restart_during_delays(cluster: &mut Cluster, delay: Duration) -> [Duration; 3] {
    let backoff = Queue::create(cluster, "backoff", 1).await;
    let millis = delay.as_millis().to_string();
    let settings = [
        ("share.release.backoff.mode", "fixed"),
        ("share.release.backoff.ms", &millis),
    ];
    backoff.configure(&settings).await;
    let mut backoff_workers = releasing_workers(&backoff, WorkAction::Release).await;
    let delays = Queue::create(cluster, "delays", 1).await;
    let mut delay_workers = releasing_workers(&delays, WorkAction::ReleaseFor(delay)).await;

    let header_due = Instant::now() + delay;
    let since_epoch = (SystemTime::now() + delay).duration_since(UNIX_EPOCH);
    let due_millis = since_epoch.expect("the clock is set").as_millis() + 1;
    let header = RecordHeader {
        key: DELIVER_AT_HEADER.to_owned(),
        value: Some(due_millis.to_string().into()),
    };
    delays.produce_with(1..2, |_| None, &[header]).await;
    delays.produce(0..1).await;
    backoff.produce(0..1).await;
    for workers in [&mut backoff_workers, &mut delay_workers] {
        let is_released = |history: &WorkHistory| confirmed_release(history).is_some();
        workers.wait_until("the release", is_released).await;
    }

    let nodes = cluster.processes.node_ids();
    for node in &nodes {
        cluster.processes.kill(*node).expect("the node runs");
    }
    for node in &nodes {
        let started = cluster.processes.start_node(*node);
        started.expect("the node can be started");
    }

    backoff_workers.settle(1).await;
    delay_workers.settle(2).await;
    let backoff_history = backoff_workers.stop().await;
    let delay_history = delay_workers.stop().await;
    let deliveries = [
        after_release(&backoff_history, delay),
        after_release(&delay_history, delay),
        (header_due, delay_history.attempts(1)[0].received),
    ];
    deliveries.map(|(due, received)| {
        assert!(
            received >= due,
            "a record came {:?} early: {deliveries:?}",
            due - received
        );
        received.saturating_duration_since(due)
    })
}

/// Starts a worker that releases the first delivery of record 0, and accepts everything else.
async fn releasing_workers(queue: &Queue, release: WorkAction) -> Workers {
    let policy = move |number, count| match (number, count) {
        (0, 1) => (release, Duration::ZERO),
        _ => (WorkAction::Accept, Duration::ZERO),
    };
    Workers::start(queue, 1, 2, policy).await
}

/// The index of the delivery of record 0 whose release was stored, and the time at which the release was sent.
fn confirmed_release(history: &WorkHistory) -> Option<(usize, Instant)> {
    let mut attempts = history.attempts(0).iter().enumerate();
    attempts.find_map(|(index, attempt)| {
        let outcome = attempt.outcome?;
        let is_release = outcome.action != WorkAction::Accept;
        (is_release && outcome.confirmed.is_some()).then_some((index, outcome.sent))
    })
}

/// When the released record was due, and when it came again.
fn after_release(history: &WorkHistory, delay: Duration) -> (Instant, Instant) {
    let (index, sent) = confirmed_release(history).expect("the record was released");
    let next = &history.attempts(0)[index + 1];
    assert_eq!(next.count, 2, "the delivery count survives the restart");
    (sent + delay, next.received)
}
