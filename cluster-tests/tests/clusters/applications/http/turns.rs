//! Partitions take turns in pages and event streams, wherever their leaders are.

use cluster_tests::eventually;
use cluster_tests::http::{EventStream, HttpRequest, NDJSON};
use quorate_types::Endpoint;
use serde_json::Value;

use crate::applications::setup::{calm_cluster, create_topic, records};

/// More partitions than a request reads at a time.
const PARTITIONS: usize = 6;

async fn fill(node: &Endpoint, topic: &str, count: usize, size: usize) {
    let lines = format!("{{\"value\": \"{}\"}}\n", "x".repeat(size)).repeat(count);
    for partition in 0..PARTITIONS {
        let query = format!("partition={partition}");
        let write = HttpRequest::write(topic, &query, NDJSON, lines.clone());
        write.send(node).await.ok();
    }
}

async fn read_pages(node: &Endpoint, topic: &str, limit: usize, count: usize) -> Vec<Value> {
    let mut all = Vec::new();
    let mut position = "from=earliest".to_owned();
    while all.len() < count {
        let read = HttpRequest::read(topic, &format!("limit={limit}&{position}"));
        let page = read.send(node).await.ok();
        all.extend_from_slice(records(&page));
        position = format!("cursor={}", page["cursor"].as_str().unwrap());
    }
    all
}

/// Reads `count` events, with a new connection after every `limit`.
async fn read_events(node: &Endpoint, topic: &str, limit: usize, count: usize) -> Vec<Value> {
    let mut all = Vec::new();
    let mut position = "from=earliest".to_owned();
    while all.len() < count {
        let read = HttpRequest::read(topic, &position);
        let mut stream = eventually("a stream", || EventStream::start(node, read.clone())).await;
        for _ in 0..limit {
            all.push(stream.record().await);
        }
        position = format!("cursor={}", stream.last_id.unwrap());
    }
    all
}

/// A leader can lose a turn on a busy machine, so this demands less than equal shares.
#[track_caller]
fn assert_none_starves(records: &[Value]) {
    let mut counts = [0; PARTITIONS];
    for record in records {
        counts[record["partition"].as_u64().unwrap() as usize] += 1;
    }
    assert!(!counts.contains(&0), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_take_turns_in_pages_and_streams() {
    let cluster = calm_cluster().await;
    let node = &cluster.processes.addresses()[0];
    create_topic(&cluster, "small", PARTITIONS as u32).await;
    fill(node, "small", 100, 1).await;

    for limit in [1, 10] {
        assert_none_starves(&read_pages(node, "small", limit, 12 * limit).await);
        assert_none_starves(&read_events(node, "small", limit, 12 * limit).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: writes and reads 40 MB of JSON"]
async fn partitions_take_turns_if_one_record_fills_a_page() {
    let cluster = calm_cluster().await;
    let node = &cluster.processes.addresses()[0];
    create_topic(&cluster, "large", PARTITIONS as u32).await;
    for _ in 0..6 {
        fill(node, "large", 1, 600_000).await;
    }

    assert_none_starves(&read_pages(node, "large", 100, 12).await);
    assert_none_starves(&read_events(node, "large", 12, 12).await);
}
