//! Event streams, which resume on any node without a gap or a duplicate.

use std::time::Duration;

use cluster_tests::http::{EventStream, HttpConnection, HttpRequest};
use cluster_tests::{Cluster, eventually};
use quorate_client::LockoutCheck;
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::Endpoint;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::applications::setup::{binary, calm_cluster, column, create_topic};

/// A topic in which the value of each record is its offset, and a reader that checks that.
struct Feed {
    topic: &'static str,
    /// The end of each partition.
    written: Vec<i64>,
    /// The offset that the reader expects next in each partition.
    received: Vec<i64>,
}

impl Feed {
    async fn create(cluster: &Cluster, topic: &'static str, partitions: usize) -> Self {
        create_topic(cluster, topic, partitions as u32).await;
        Self {
            topic,
            written: vec![0; partitions],
            received: vec![0; partitions],
        }
    }

    /// Appends one batch to each partition. The condition makes it safe to retry during a failover.
    async fn write(&mut self, node: &Endpoint, count: i64) {
        for (partition, end) in self.written.iter_mut().enumerate() {
            let records: Value = (*end..*end + count)
                .map(|offset| json!({"partition": partition, "value": offset.to_string()}))
                .collect();
            let write = HttpRequest::write(self.topic, "", "application/json", records.to_string());
            let write = write.if_match(*end);

            *end += count;
            eventually("a write", || async {
                let response = write.send(node).await;
                let is_written = response.etag() == Some(*end);
                is_written.then_some(()).ok_or(response.body)
            })
            .await;
        }
    }

    /// Reconnects as a browser does, with the original query and the last ID.
    async fn resume(&self, node: &Endpoint, stream: &EventStream) -> EventStream {
        let read = HttpRequest::read(self.topic, "from=latest");
        let read = read.header("last-event-id", stream.last_id.clone().unwrap());
        eventually("a stream", || EventStream::start(node, read.clone())).await
    }

    fn check(&mut self, record: &Value) {
        let partition = record["partition"].as_u64().unwrap() as usize;
        let offset = self.received[partition];
        assert_eq!(record["offset"], offset, "{record}");
        assert_eq!(record["value"], offset.to_string(), "{record}");
        self.received[partition] += 1;
    }

    async fn receive_all(&mut self, stream: &mut EventStream) {
        while self.received != self.written {
            self.check(&stream.record().await);
        }
    }

    /// Like `receive_all`, but reconnects after a retriable problem, which a failover may cause.
    async fn follow(&mut self, node: &Endpoint, stream: &mut EventStream) {
        let all = async {
            while self.received != self.written {
                let event = stream.next().await.unwrap().unwrap();
                match event.data {
                    Some(problem) if event.name.is_some() => {
                        assert_eq!(problem["retriable"], true, "{problem}");
                        *stream = self.resume(node, stream).await;
                    }
                    Some(record) => self.check(&record),
                    None => {}
                }
            }
        };
        timeout(Duration::from_secs(60), all).await.unwrap();
    }

    /// Adds a partition, and waits until every node knows it.
    async fn add_partition(&mut self, cluster: &Cluster) {
        self.written.push(0);
        self.received.push(0);
        let count = self.written.len();
        let added = cluster.client.add_partitions(self.topic, count as u32);
        added.await.unwrap();

        let describe = HttpRequest::get(format!("/v1/topics/{}", self.topic));
        for node in cluster.processes.addresses() {
            eventually("the new partition", || async {
                let topic = describe.send(&node).await.ok();
                (topic["partition_count"] == count)
                    .then_some(())
                    .ok_or(topic)
            })
            .await;
        }
    }
}

async fn a_stream_starts_at_the_end_and_says_so(cluster: &Cluster) {
    let mut feed = Feed::create(cluster, "latest", 2).await;
    let nodes = cluster.processes.addresses();
    feed.write(&nodes[0], 2).await;
    feed.received.clone_from(&feed.written);

    let read = HttpRequest::read(feed.topic, "");
    let mut stream = EventStream::open(&nodes[0], read).await.unwrap();
    let mut retry = None;
    while stream.last_id.is_none() {
        let event = stream.next().await.unwrap().unwrap();
        assert_eq!(event.data, None);
        retry = retry.or(event.retry);
    }
    assert_eq!(retry, Some(250));

    // A browser that loses its connection before the first record misses nothing.
    feed.write(&nodes[0], 2).await;
    let mut stream = feed.resume(&nodes[1], &stream).await;
    feed.receive_all(&mut stream).await;
}

async fn every_id_resumes_on_any_node(cluster: &Cluster) {
    let mut feed = Feed::create(cluster, "resume", 6).await;
    let nodes = cluster.processes.addresses();
    feed.write(&nodes[0], 3).await;

    // Most of these IDs point into the middle of a batch.
    let read = HttpRequest::read(feed.topic, "from=earliest");
    let mut stream = EventStream::start(&nodes[0], read).await.unwrap();
    for node in nodes.iter().cycle().skip(1).take(18) {
        feed.check(&stream.record().await);
        stream = feed.resume(node, &stream).await;
    }
    assert_eq!(feed.received, feed.written);

    // An ID is also a cursor for a read.
    feed.write(&nodes[1], 1).await;
    let query = format!("cursor={}&limit=1", stream.last_id.as_ref().unwrap());
    let page = HttpRequest::read(feed.topic, &query).send(&nodes[2]).await;
    assert_eq!(column(&page.ok(), "offset"), json!([3]));
    feed.receive_all(&mut stream).await;
}

async fn a_stream_can_have_one_partition_and_a_limit(cluster: &Cluster) {
    let mut feed = Feed::create(cluster, "limit", 2).await;
    let node = &cluster.processes.addresses()[0];
    feed.write(node, 5).await;

    let read = HttpRequest::read(feed.topic, "partition=1&offset=1&limit=2");
    let mut stream = EventStream::start(node, read).await.unwrap();
    feed.received[1] = 1;
    feed.check(&stream.record().await);
    feed.check(&stream.record().await);
    assert_eq!(feed.received, [0, 3]);

    let end = async {
        while let Some(event) = stream.next().await.unwrap() {
            assert_eq!(event.data, None);
        }
    };
    timeout(Duration::from_secs(30), end).await.unwrap();
}

async fn new_partitions_are_read_from_their_beginning(cluster: &Cluster) {
    let mut feed = Feed::create(cluster, "growing", 1).await;
    let nodes = cluster.processes.addresses();
    let read = HttpRequest::read(feed.topic, "");
    let stream = EventStream::start(&nodes[0], read).await.unwrap();

    feed.add_partition(cluster).await;
    feed.write(&nodes[1], 2).await;
    let mut stream = feed.resume(&nodes[2], &stream).await;
    feed.receive_all(&mut stream).await;
}

/// Streams at the same position share a long poll, but not their quotas.
async fn a_throttled_stream_does_not_delay_another(cluster: &Cluster) {
    const RECORDS: usize = 4;
    let quota = Change::SetQuota(v1::Quota {
        client_id: Some("slow".to_owned()),
        name: "consumer_byte_rate".to_owned(),
        value: Some(400.0),
        ..v1::Quota::default()
    });
    cluster
        .client
        .alter_security([quota], LockoutCheck::Enforce)
        .await
        .unwrap();
    // A node that knows the topic also knows the quota.
    let topic = "throttled";
    create_topic(cluster, topic, 1).await;

    let mut slow_streams = Vec::new();
    let mut fast_streams = Vec::new();
    let nodes = cluster.processes.addresses();
    for node in &nodes {
        let read = HttpRequest::read(topic, "");
        let slow_read = read.clone().header("client-id", "slow");
        slow_streams.push(EventStream::start(node, slow_read).await.unwrap());
        fast_streams.push(EventStream::start(node, read).await.unwrap());
    }

    // Each record takes 45 s of the quota, so a stream that shares the delay cannot meet the deadline of 40 s.
    let write = HttpRequest::write(topic, "", "text/plain", "x".repeat(18_000));
    let fast = async {
        for offset in 0..RECORDS {
            write.send(&nodes[0]).await.ok();
            for stream in &mut fast_streams {
                assert_eq!(stream.record().await["offset"], offset);
            }
        }
    };
    timeout(Duration::from_secs(40), fast).await.unwrap();

    let slow = async {
        for _ in 0..RECORDS {
            slow_streams[0].record().await;
        }
    };
    let result = timeout(Duration::from_millis(200), slow).await;
    assert!(result.is_err(), "the quota does not apply to a stream");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_stream_resumes_on_any_node() {
    let cluster = calm_cluster().await;
    a_stream_starts_at_the_end_and_says_so(&cluster).await;
    every_id_resumes_on_any_node(&cluster).await;
    a_stream_can_have_one_partition_and_a_limit(&cluster).await;
    new_partitions_are_read_from_their_beginning(&cluster).await;
    a_throttled_stream_does_not_delay_another(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_stream_survives_a_kill_and_ends_with_a_shutdown() {
    let mut cluster = Cluster::start(&binary()).await;
    let mut feed = Feed::create(&cluster, "failover", 6).await;
    let ids = cluster.processes.node_ids();
    let nodes = cluster.processes.addresses();

    let read = HttpRequest::read(feed.topic, "from=earliest");
    let mut stream = eventually("a stream", || EventStream::start(&nodes[0], read.clone())).await;
    feed.write(&nodes[0], 3).await;
    feed.follow(&nodes[0], &mut stream).await;

    // Another node leads some of the partitions.
    cluster.processes.kill(ids[1]).unwrap();
    feed.write(&nodes[0], 3).await;
    feed.follow(&nodes[0], &mut stream).await;
    cluster.processes.start_node(ids[1]).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(feed.topic).await;

    // Neither a stream nor a long poll delays the shutdown of its node, and both end with a complete response.
    let query = format!("wait_ms=30000&cursor={}", stream.last_id.as_ref().unwrap());
    let read = HttpRequest::read(feed.topic, &query);
    let mut connection = HttpConnection::open(&nodes[0]).await.unwrap();
    let first = HttpRequest::get("/v1/topics");
    connection.send(&first).await.unwrap();
    let poll = tokio::spawn(async move { connection.send(&read).await });
    let second = first.send(&nodes[0]).await;
    assert_eq!(second.status, 200);
    cluster.processes.terminate(ids[0]).unwrap();

    let end = async {
        while let Some(event) = stream.next().await.unwrap() {
            if let Some(problem) = event.data {
                assert_eq!(problem["retriable"], true, "{problem}");
            }
        }
        // The poll fails only if the node closed the connection before it had read the request.
        if let Ok(response) = poll.await.unwrap() {
            assert!(matches!(response.status, 200 | 503), "{response:?}");
        }
        cluster.stopped_cleanly(ids[0]).await;
    };
    // The poll would end by itself after its `wait_ms`.
    timeout(Duration::from_secs(28), end).await.unwrap();

    feed.write(&nodes[2], 3).await;
    let mut stream = feed.resume(&nodes[1], &stream).await;
    feed.follow(&nodes[1], &mut stream).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a stream looks for new partitions every 15 s"]
async fn an_open_stream_finds_new_partitions() {
    let cluster = calm_cluster().await;
    let mut feed = Feed::create(&cluster, "growing", 1).await;
    let nodes = cluster.processes.addresses();
    let read = HttpRequest::read(feed.topic, "");
    let mut stream = EventStream::start(&nodes[0], read).await.unwrap();

    feed.add_partition(&cluster).await;
    feed.write(&nodes[1], 2).await;
    feed.receive_all(&mut stream).await;
}
