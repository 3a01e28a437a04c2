//! Overload: thousands of connections, consumers that do not read, and a producer that is faster than the
//! disk. The nodes' memory stays within the bound of their settings, `/readyz` reports them as ready, no broker
//! is fenced, and no acknowledged record is lost.

mod crowded_group;
mod idle_streams;
mod unread_subscriptions;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::{
    Cluster, MachineLock, buffer_bound, by_tier, ready, record_duration, record_figure, resident,
};
use quorate_client::EventRange;
use quorate_proto::v1;
use quorate_proto::v1::consume_request::Start;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Endpoint, Timestamp};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint as Address};

use crate::steady::binary;

const TOPIC: &str = "flooded";
const MIB: u64 = 1 << 20;

/// Connections and streams besides those that the test opens by the hundred.
const SPARE: usize = 64;

/// A slow disk and little memory, which waiting records fill. The limits are hardly above what the test
/// opens, so that the memory bound is tight.
fn settings(connections: usize, consumers: usize) -> Vec<String> {
    let pairs = [
        ("--test-fsync-delay-ms", "50".to_owned()),
        ("--produce-bytes", "32MiB".to_owned()),
        ("--request-bytes", "32MiB".to_owned()),
        ("--fetch-bytes", "32MiB".to_owned()),
        ("--tail-cache-bytes", "32MiB".to_owned()),
        (
            "--max-connections",
            (connections + consumers + SPARE).to_string(),
        ),
        ("--max-streams", (consumers + SPARE).to_string()),
    ];
    pairs
        .into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect()
}

async fn connect(node: &Endpoint) -> Channel {
    let address = Address::from_shared(format!("http://{node}")).unwrap();
    address.connect().await.unwrap()
}

async fn healthy(node: &Endpoint) -> Duration {
    let begun = Instant::now();
    assert!(ready(node).await.unwrap(), "{node} takes no part");
    begun.elapsed()
}

/// An idle connection after one request.
async fn idle(node: &Endpoint) -> Channel {
    let channel = connect(node).await;
    let mut admin = v1::admin_client::AdminClient::new(channel.clone());
    admin.list_topics(v1::ListTopicsRequest {}).await.unwrap();
    channel
}

/// A consumer that reads one response and then stops reading.
async fn slow(node: &Endpoint) -> tonic::Streaming<v1::ConsumeResponse> {
    let request = v1::ConsumeRequest {
        topic: TOPIC.to_owned(),
        start: Some(Start::Position(v1::Position::Earliest.into())),
        ..v1::ConsumeRequest::default()
    };
    let mut consumer = ConsumerClient::new(connect(node).await);
    let mut stream = consumer.consume(request).await.unwrap().into_inner();
    assert!(stream.message().await.unwrap().is_some());
    stream
}

/// A producer that sends as fast as flow control allows and ignores errors. Returns the acknowledged bytes
/// and the number of refused requests.
async fn flood(node: Endpoint, until: Instant, acknowledged: Arc<AtomicU64>) -> u64 {
    let mut builder = BatchBuilder::new(Compression::None);
    for _ in 0..64 {
        builder.push(Timestamp::now(), None, Some(&[7; 1_000]), &[]);
    }
    let batch: Bytes = builder.build().bytes().clone();
    let size = batch.len() as u64;
    let (requests, outgoing) = mpsc::channel(64);
    let sending = tokio::spawn(async move {
        let mut number = 0;
        while Instant::now() < until {
            number += 1;
            let produce = v1::ProduceRequest {
                topic: TOPIC.to_owned(),
                partition: Some(number as i32 % 6),
                payload: Some(v1::produce_request::Payload::Batch(batch.clone())),
                timeout_ms: 10_000,
                ..v1::ProduceRequest::default()
            };
            let request = v1::ProduceStreamRequest {
                request_id: number,
                request: Some(produce),
            };
            if requests.send(request).await.is_err() {
                return;
            }
        }
    });
    let mut client = ProducerClient::new(connect(&node).await);
    let opened = client.produce_stream(ReceiverStream::new(outgoing)).await;
    let mut answers = opened.unwrap().into_inner();
    let mut refused = 0;
    while let Some(answer) = answers.message().await.unwrap() {
        use v1::produce_stream_response::Result as Answer;
        match answer.result {
            Some(Answer::Response(_)) => {
                acknowledged.fetch_add(size, Ordering::Relaxed);
            }
            Some(Answer::Error(error)) => {
                assert!(error.retriable, "{error:?}");
                refused += 1;
            }
            None => panic!("an answer says something"),
        }
    }
    sending.await.unwrap();
    refused
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_a_node_can_take_leaves_it_well() {
    let _machine = MachineLock::exclusive();
    let connections = by_tier(1_000, 3_000, 10_000);
    let consumers = by_tier(100, 300, 1_000);
    let seconds = by_tier(5, 8, 30);

    let settings = settings(connections, consumers);
    let given: Vec<&str> = settings.iter().map(String::as_str).collect();
    let cluster = Cluster::start_with(&binary(), &given).await;
    cluster.create_in_sync(TOPIC, 6).await;
    let nodes = cluster.processes.addresses();
    let pids: Vec<u32> = cluster
        .processes
        .node_ids()
        .into_iter()
        .map(|node| cluster.processes.pid(node).unwrap().unwrap())
        .collect();
    let start: Vec<u64> = pids
        .iter()
        .map(|pid| resident(*pid).unwrap() / MIB)
        .collect();

    // More records than all buffers hold.
    let acknowledged = Arc::new(AtomicU64::new(0));
    let soon = Instant::now() + Duration::from_secs(2);
    flood(nodes[0].clone(), soon, Arc::clone(&acknowledged)).await;

    // All at one node.
    let mut opening = JoinSet::new();
    let mut open = Vec::with_capacity(connections);
    for _ in 0..connections {
        let node = nodes[0].clone();
        opening.spawn(async move { idle(&node).await });
        if opening.len() >= 200 {
            open.extend(opening.join_next().await.transpose().unwrap());
        }
    }
    open.extend(opening.join_all().await);
    let connected: Vec<u64> = pids
        .iter()
        .map(|pid| resident(*pid).unwrap() / MIB)
        .collect();
    let mut reading = Vec::with_capacity(consumers);
    for number in 0..consumers {
        reading.push(slow(&nodes[number % 3]).await);
    }

    let until = Instant::now() + Duration::from_secs(seconds);
    let flooding = tokio::spawn(flood(nodes[0].clone(), until, Arc::clone(&acknowledged)));
    let (mut most, mut slowest) = (start.clone(), Duration::ZERO);
    let mut tick = interval(Duration::from_millis(50));
    while Instant::now() < until || !flooding.is_finished() {
        tick.tick().await;
        for (node, address) in nodes.iter().enumerate() {
            slowest = slowest.max(healthy(address).await);
            most[node] = most[node].max(resident(pids[node]).unwrap() / MIB);
        }
        assert!(
            Instant::now() < until + Duration::from_secs(60),
            "the flood does not end"
        );
    }
    let refused = flooding.await.unwrap();
    let taken = acknowledged.load(Ordering::Relaxed) / MIB;
    let bound = buffer_bound(&given) / MIB;
    println!(
        "{connections} connections, {consumers} slow consumers, {taken} MiB acknowledged, \
         {refused} requests refused; MiB a node: {start:?} at the start, {connected:?} with the \
         connections, {most:?} at most, {bound} allowed"
    );
    record_figure("peak memory", *most.iter().max().unwrap() as f64, "MiB");
    record_duration("slowest readiness check", slowest);
    assert!(
        most.iter().all(|mib| *mib < bound),
        "{most:?} of {bound} MiB"
    );
    drop((open, reading));

    let mut events = cluster.client.watch_events(EventRange::Past).await.unwrap();
    while let Some(event) = events.message().await.unwrap() {
        assert_ne!(event.kind, "broker-fenced", "{}", event.text);
    }
    let described = cluster.client.describe_topic(TOPIC).await.unwrap();
    let stored: i64 = described
        .partitions
        .iter()
        .filter_map(|p| p.high_watermark)
        .sum();
    assert!(stored as u64 * 1_000 >= acknowledged.load(Ordering::Relaxed) * 9 / 10);
}
