//! Reads from every kind of position, long polls, and the descriptions of topics.

use std::time::{Duration, Instant};

use cluster_tests::http::{HttpRequest, OPENAPI};
use cluster_tests::{Cluster, eventually};
use quorate_types::Endpoint;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::applications::setup::{
    calm_cluster, column, create_topic, create_topic_with, open_transaction, records,
};

const TOPIC: &str = "reads";
const PARTITIONS: usize = 3;
/// The records in each partition. The one at offset N has the timestamp N × 1,000.
const RECORDS: usize = 50;

async fn fill(cluster: &Cluster) {
    let keep = ("retention.ms", "-1");
    create_topic_with(cluster, TOPIC, PARTITIONS as u32, &[keep]).await;

    let records: Value = (0..PARTITIONS * RECORDS)
        .map(|number| {
            let timestamp = number / PARTITIONS * 1_000;
            json!({"partition": number % PARTITIONS, "timestamp_ms": timestamp, "value": ""})
        })
        .collect();
    let write = HttpRequest::write(TOPIC, "", "application/json", records.to_string());
    write.send(&cluster.processes.addresses()[0]).await.ok();
}

fn cursor_of(page: &Value) -> &str {
    page["cursor"].as_str().unwrap()
}

async fn one_partition_is_read_from_any_position(node: &Endpoint) {
    for (query, offsets) in [
        ("", 0..50),
        ("from=earliest&limit=2", 0..2),
        ("from=latest", 50..50),
        ("offset=47", 47..50),
        ("offset=7&limit=3", 7..10),
        ("offset=50", 50..50),
        ("timestamp_ms=48000", 48..50),
        ("timestamp_ms=47001&limit=1", 48..49),
        ("timestamp_ms=49001", 50..50),
    ] {
        let read = HttpRequest::read(TOPIC, &format!("partition=1&{query}"));
        let response = read.send(node).await;
        let page = response.ok();

        let position = json!({"partition": 1, "next_offset": offsets.end, "high_watermark": 50});
        assert_eq!(page["partitions"], json!([position]), "{query}");
        assert_eq!(response.etag(), Some(offsets.end), "{query}");
        assert_eq!(
            column(&page, "offset"),
            Value::from_iter(offsets),
            "{query}"
        );
    }
}

/// Reads each page from another node, until all partitions have reached their end. Returns the offsets by partition.
async fn read_pages(nodes: &[Endpoint], start: &str, limit: usize) -> Vec<Vec<usize>> {
    let mut offsets = vec![Vec::new(); PARTITIONS];
    let mut query = format!("{start}&limit={limit}");
    for node in nodes.iter().cycle().take(1_000) {
        let response = HttpRequest::read(TOPIC, &query).send(node).await;
        let page = response.ok();
        assert_eq!(response.etag(), None, "there are several partitions");
        assert!(records(&page).len() <= limit);

        for record in records(&page) {
            let partition = record["partition"].as_u64().unwrap() as usize;
            offsets[partition].push(record["offset"].as_u64().unwrap() as usize);
        }
        let positions = page["partitions"].as_array().unwrap();
        assert_eq!(positions.len(), PARTITIONS);
        if positions.iter().all(|it| it["next_offset"] == RECORDS) {
            return offsets;
        }

        // The cursor takes precedence over the original start.
        query = format!("{start}&limit={limit}&cursor={}", cursor_of(&page));
    }
    panic!("the pages do not reach the end: {offsets:?}");
}

async fn a_cursor_continues_on_any_node(nodes: &[Endpoint]) {
    for (start, first) in [
        ("from=earliest", 0),
        ("timestamp_ms=40000", 40),
        ("from=latest", RECORDS),
    ] {
        let expected = vec![Vec::from_iter(first..RECORDS); PARTITIONS];
        assert_eq!(read_pages(nodes, start, 17).await, expected, "{start}");
    }

    let page = HttpRequest::read(TOPIC, "").send(&nodes[0]).await.ok();
    assert!((1..=100).contains(&records(&page).len()));
}

async fn a_long_poll_returns_when_a_record_arrives(cluster: &Cluster) {
    let topic = "long-poll";
    create_topic(cluster, topic, 3).await;
    let nodes = cluster.processes.addresses();

    let start = Instant::now();
    let read = HttpRequest::read(topic, "from=latest&wait_ms=200");
    let mut page = read.send(&nodes[0]).await.ok();
    assert!(start.elapsed() >= Duration::from_millis(200));
    assert!(records(&page).is_empty());

    // The node leads one of the partitions, and polls the leaders of the others.
    for partition in 0..3 {
        let query = format!("wait_ms=30000&cursor={}", cursor_of(&page));
        let read = HttpRequest::read(topic, &query);
        let mut poll = Box::pin(read.send(&nodes[0]));
        let early = timeout(Duration::from_millis(50), &mut poll).await;
        assert!(early.is_err(), "{early:?}");

        let query = format!("partition={partition}");
        let write = HttpRequest::write(topic, &query, "text/plain", "new");
        write.send(&nodes[1]).await.ok();
        // A poll that missed the record would end after its `wait_ms`.
        page = timeout(Duration::from_secs(28), poll).await.unwrap().ok();
        assert_eq!(column(&page, "partition"), json!([partition]));
    }
}

async fn a_large_read_is_cut_into_pages(cluster: &Cluster) {
    let topic = "large";
    create_topic(cluster, topic, 1).await;
    let node = &cluster.processes.addresses()[0];
    let write = HttpRequest::write(topic, "", "text/plain", "x".repeat(600_000));
    for _ in 0..5 {
        write.send(node).await.ok();
    }

    let response = HttpRequest::read(topic, "offset=0").send(node).await;
    let count = records(&response.ok()).len() as i64;
    assert!((1..5).contains(&count), "{count} records");
    assert_eq!(response.etag(), Some(count));
}

async fn an_open_transaction_is_hidden_by_default(cluster: &Cluster) {
    let topic = "isolation";
    create_topic(cluster, topic, 1).await;
    let node = &cluster.processes.addresses()[0];

    open_transaction(node, topic).await;

    let page = HttpRequest::read(topic, "").send(node).await.ok();
    assert_eq!(column(&page, "value"), json!([]));
    let read = HttpRequest::read(topic, "isolation=read_uncommitted");
    let page = read.send(node).await.ok();
    assert_eq!(column(&page, "value"), json!(["open"]));
}

async fn topics_are_listed_and_described(cluster: &Cluster) {
    let node = &cluster.processes.addresses()[2];
    let get = async |target: &str| HttpRequest::get(target).send(node).await.ok();

    let topics = [
        json!({"name": "isolation", "partition_count": 1}),
        json!({"name": "large", "partition_count": 1}),
        json!({"name": "long-poll", "partition_count": 3}),
        json!({"name": TOPIC, "partition_count": PARTITIONS}),
    ];
    let expected = json!({"topics": topics, "next": null});
    assert_eq!(get("/v1/topics").await, expected);
    let page = get("/v1/topics?after=large").await;
    assert_eq!(page["topics"], json!(topics[2..]));

    let description = cluster.client.describe_topic(TOPIC).await.unwrap();
    let partitions = description.partitions.iter().map(|partition| {
        json!({
            "partition": partition.partition, "leader": partition.leader, "replicas": partition.replicas,
            "isr": partition.isr, "log_start_offset": 0, "high_watermark": RECORDS,
        })
    });
    let expected: Value = partitions.collect();
    // A description lacks the offsets of a leader that is slow to respond.
    eventually("the offsets of all partitions", || async {
        let topic = get("/v1/topics/reads").await;
        assert_eq!(topic["name"], TOPIC);
        assert_eq!(topic["partition_count"], PARTITIONS);
        (topic["partitions"] == expected).then_some(()).ok_or(topic)
    })
    .await;

    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    assert_eq!(get("/v1/openapi.json").await, document);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reads_from_any_position() {
    let cluster = calm_cluster().await;
    fill(&cluster).await;
    let nodes = cluster.processes.addresses();

    for node in &nodes {
        one_partition_is_read_from_any_position(node).await;
    }
    a_cursor_continues_on_any_node(&nodes).await;
    a_long_poll_returns_when_a_record_arrives(&cluster).await;
    a_large_read_is_cut_into_pages(&cluster).await;
    an_open_transaction_is_hidden_by_default(&cluster).await;
    topics_are_listed_and_described(&cluster).await;
}
