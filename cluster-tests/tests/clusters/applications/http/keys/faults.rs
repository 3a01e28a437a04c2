//! Writers that retry every failure through the next node, while leaders are killed and frozen.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster_tests::http::{HttpConnection, HttpRequest, HttpResponse};
use cluster_tests::queues::restart_node;
use cluster_tests::{Cluster, by_tier, eventually};
use quorate_types::Endpoint;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{values, write_once, write_since};
use crate::applications::setup::{binary, column, create_topic, records};

/// The pause between requests. It keeps eight writers below the limit on idempotency keys.
const PAUSE: Duration = Duration::from_millis(20);
/// A writer gives up an attempt after this time, as it must if its node is frozen.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Counts {
    writes: AtomicU64,
    conflicts: AtomicU64,
    retries: AtomicU64,
}

#[derive(Clone)]
struct Writers {
    nodes: Vec<Endpoint>,
    counts: Arc<Counts>,
    stop: CancellationToken,
}

impl Writers {
    fn new(cluster: &Cluster) -> Self {
        Self {
            nodes: cluster.processes.addresses(),
            counts: Arc::default(),
            stop: CancellationToken::new(),
        }
    }

    /// Repeats a request until it gets a final response.
    async fn send(&self, request: &HttpRequest) -> HttpResponse {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let node = &self.nodes[rand::random_range(0..self.nodes.len())];
            let attempt = async { HttpConnection::open(node).await?.send(request).await };
            let result = timeout(ATTEMPT_TIMEOUT, attempt).await;
            assert!(Instant::now() < deadline, "{result:?}");
            if let Ok(Ok(response)) = result {
                if response.status < 500 {
                    return response;
                }
                assert_eq!(response.problem(response.status)["retry_safe"], true);
            }
            self.counts.retries.fetch_add(1, Ordering::Relaxed);
            sleep(PAUSE).await;
        }
    }

    /// Writes unique values until it is stopped, and returns them.
    async fn write_unique_values(self, topic: &'static str, writer: usize) -> Vec<String> {
        let mut values = Vec::new();
        while !self.stop.is_cancelled() {
            let id = format!("{writer}-{}", values.len());
            let pair = [format!("{id}a"), format!("{id}b")];
            let records = if writer.is_multiple_of(2) {
                pair.clone().map(|value| json!({"value": value}))
            } else {
                pair.clone()
                    .map(|value| json!({"key": value, "value": value}))
            };
            self.send(&write_once(topic, &id, &json!(records)))
                .await
                .ok();

            values.extend(pair);
            self.counts.writes.fetch_add(1, Ordering::Relaxed);
            sleep(PAUSE).await;
        }
        values
    }

    /// Reads the counter in `key` and writes its next value, until it is stopped or has made `commands` attempts.
    async fn increment(self, topic: &str, key: String, writer: usize, commands: usize) {
        let mut next_offset = 0;
        let mut counter = 0;
        for command in (0..commands).take_while(|_| !self.stop.is_cancelled()) {
            let read = HttpRequest::read(topic, &format!("key={key}&offset={next_offset}"));
            let page = self.send(&read).await.ok();
            counter += records(&page).len();
            next_offset = page["partitions"][0]["next_offset"].as_u64().unwrap();

            let write = write_since(topic, &key, next_offset, &(counter + 1).to_string());
            let write = write.header("idempotency-key", format!("{writer}-{command}"));
            let response = self.send(&write).await;
            if response.status == 412 {
                assert_eq!(response.problem(412)["code"], "KEY_CHANGED");
                self.counts.conflicts.fetch_add(1, Ordering::Relaxed);
                sleep(5 * PAUSE.mul_f64(rand::random())).await;
            } else {
                response.ok();
                self.counts.writes.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn await_writes(&self) {
        let goal = self.counts.writes.load(Ordering::Relaxed) + 10;
        eventually("writes", || async {
            let count = self.counts.writes.load(Ordering::Relaxed);
            let has_arrived = count >= goal;
            has_arrived
                .then_some(())
                .ok_or(format!("{count} of {goal}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twelve_writers_of_twelve_keys_have_no_conflict() {
    const TOPIC: &str = "accounts";
    let cluster = Cluster::start(&binary()).await;
    create_topic(&cluster, TOPIC, 3).await;

    // Writes without a condition compete for the same partitions.
    let others = Writers::new(&cluster);
    let other_tasks: JoinSet<_> = (0..4)
        .map(|writer| others.clone().write_unique_values(TOPIC, 100 + writer))
        .collect();

    let writers = Writers::new(&cluster);
    let mut tasks = JoinSet::new();
    for writer in 0..12 {
        let key = format!("account-{writer}");
        tasks.spawn(writers.clone().increment(TOPIC, key, writer, 20));
    }
    tasks.join_all().await;
    others.stop.cancel();
    other_tasks.join_all().await;

    assert_eq!(writers.counts.conflicts.load(Ordering::Relaxed), 0);
    for writer in 0..12 {
        let read = HttpRequest::read(TOPIC, &format!("key=account-{writer}"));
        let expected: Vec<String> = (1..=20).map(|value| value.to_string()).collect();
        assert_eq!(
            column(&writers.send(&read).await.ok(), "value"),
            json!(expected)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_record_is_written_once_and_a_counter_has_no_gap_during_kills_and_freezes() {
    const UNIQUE: &str = "unique";
    const COUNTER: &str = "counter";
    let kills = by_tier(1, 30, 90);
    let freezes = by_tier(0, 10, 30);
    let mut cluster = Cluster::start(&binary()).await;
    create_topic(&cluster, UNIQUE, 3).await;
    create_topic(&cluster, COUNTER, 1).await;

    let unique = Writers::new(&cluster);
    let mut unique_tasks = JoinSet::new();
    for writer in 0..8 {
        unique_tasks.spawn(unique.clone().write_unique_values(UNIQUE, writer));
    }
    let counter = Writers::new(&cluster);
    let mut counter_tasks = JoinSet::new();
    for writer in 0..12 {
        let key = "counter".to_owned();
        counter_tasks.spawn(counter.clone().increment(COUNTER, key, writer, usize::MAX));
    }
    let await_writes = async || {
        unique.await_writes().await;
        counter.await_writes().await;
    };

    for fault in 0..kills + freezes {
        await_writes().await;
        let topic = [COUNTER, UNIQUE][fault % 2];
        let leader = cluster.leader(topic, 0).await;
        if fault < kills {
            cluster.processes.kill(leader).unwrap();
            await_writes().await;
            restart_node(&mut cluster, leader, UNIQUE).await;
        } else {
            cluster.processes.pause(leader).unwrap();
            await_writes().await;
            cluster.processes.resume(leader).unwrap();
        }
        cluster.all_in_sync(UNIQUE).await;
        cluster.all_in_sync(COUNTER).await;
    }
    await_writes().await;
    unique.stop.cancel();
    counter.stop.cancel();

    let mut acknowledged = unique_tasks.join_all().await.concat();
    let mut stored = values(&cluster, UNIQUE, 3).await;
    acknowledged.sort();
    stored.sort();
    assert_eq!(stored.len(), acknowledged.len());
    assert!(stored == acknowledged, "the log has other records");

    // Each success is reported to its writer, so the counter equals their number.
    counter_tasks.join_all().await;
    let increments = counter.counts.writes.load(Ordering::Relaxed);
    let expected: Vec<String> = (1..=increments).map(|value| value.to_string()).collect();
    assert_eq!(values(&cluster, COUNTER, 1).await, expected);

    let retries = unique.counts.retries.load(Ordering::Relaxed);
    let conflicts = counter.counts.conflicts.load(Ordering::Relaxed);
    println!(
        "{kills} kills and {freezes} freezes: {} records after {retries} retries; the counter is {increments} after \
         {conflicts} conflicts",
        stored.len()
    );
    assert!(retries > 0 && conflicts > 0, "the test was too easy");
}
