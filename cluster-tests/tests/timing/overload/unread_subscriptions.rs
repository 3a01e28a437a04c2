//! `Groups.Subscribe` calls whose clients do not read. Each has its own connection and group, and asks for
//! the most credit and the largest responses. The nodes' memory stays within the bound of their settings,
//! a member that does read gets all records meanwhile, and the unread calls end with a reason and leave
//! their groups.

use std::time::Duration;

use bytes::Bytes;
use cluster_tests::{
    Cluster, MachineLock, Subscription, buffer_bound, by_tier, ready, record_duration,
    record_figure, resident,
};
use quorate_proto::v1;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::subscribe_request::Join;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Endpoint, Timestamp};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};
use tonic::{Code, Status};

use crate::steady::binary;

const TOPIC: &str = "unread";
const PARTITIONS: u32 = 6;
const MIB: u64 = 1 << 20;
/// Bytes of a value, and records of a batch.
const VALUE: usize = 16 << 10;
const RECORDS: u64 = 32;
/// 96 MiB in all.
const BATCHES: u64 = 192;
/// How long the nodes wait for a client that does not read.
const PATIENCE: Duration = Duration::from_secs(10);
/// The longest wait of this test.
const DEADLINE: Duration = Duration::from_secs(120);
/// Connections and streams besides those that the test opens by the hundred.
const SPARE: usize = 64;

/// Little memory for responses, and limits hardly above the calls that the test makes.
fn settings(calls: usize) -> Vec<String> {
    let pairs = [
        ("--fetch-bytes", "32MiB".to_owned()),
        ("--tail-cache-bytes", "32MiB".to_owned()),
        ("--produce-bytes", "32MiB".to_owned()),
        ("--request-bytes", "32MiB".to_owned()),
        ("--receive-timeout", format!("{}s", PATIENCE.as_secs())),
        ("--max-connections", (calls + SPARE).to_string()),
        ("--max-streams", (calls + SPARE).to_string()),
    ];
    pairs
        .into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect()
}

async fn fill(node: &Endpoint) {
    let mut producer = ProducerClient::connect(format!("http://{node}"))
        .await
        .unwrap();
    for number in 0..BATCHES {
        let mut builder = BatchBuilder::new(Compression::None);
        for _ in 0..RECORDS {
            builder.push(Timestamp::now(), None, Some(&[7; VALUE]), &[]);
        }
        let batch: Bytes = builder.build().bytes().clone();
        let request = v1::ProduceRequest {
            topic: TOPIC.to_owned(),
            partition: Some((number % u64::from(PARTITIONS)) as i32),
            payload: Some(v1::produce_request::Payload::Batch(batch)),
            ..v1::ProduceRequest::default()
        };
        producer.produce(request).await.unwrap();
    }
}

/// The largest credit and responses that a client may ask for.
fn greedy() -> Join {
    Join {
        credit_bytes: 64 << 20,
        max_bytes: 8 << 20,
        ..Join::default()
    }
}

/// A member that reads all records.
async fn read_all(node: Endpoint) {
    let opened = Subscription::open(&node, TOPIC, "reads", Join::default()).await;
    let mut call = opened.unwrap();
    let mut records = 0;
    while records < BATCHES * RECORDS {
        let response = call.records().await.unwrap();
        records += response.records.unwrap().records.len() as u64;
    }
    assert_eq!(records, BATCHES * RECORDS);
}

/// Reads the responses of a call until its end.
async fn why_ended(mut call: Subscription) -> Status {
    loop {
        if let Err(status) = call.next().await {
            return status;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriptions_that_nobody_reads_take_what_they_may_and_end() {
    let _machine = MachineLock::exclusive();
    let calls: usize = by_tier(150, 300, 1_000);

    let settings = settings(calls);
    let given: Vec<&str> = settings.iter().map(String::as_str).collect();
    let cluster = Cluster::start_with(&binary(), &given).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let nodes = cluster.processes.addresses();
    fill(&nodes[0]).await;
    let pids: Vec<u32> = cluster
        .processes
        .node_ids()
        .into_iter()
        .map(|node| cluster.processes.pid(node).unwrap().unwrap())
        .collect();
    let held = || -> Vec<u64> {
        let held = pids.iter().map(|pid| resident(*pid).unwrap() / MIB);
        held.collect()
    };
    let start = held();

    let begun = Instant::now();
    let mut opening = JoinSet::new();
    for number in 0..calls {
        let node = nodes[number % nodes.len()].clone();
        opening.spawn(async move {
            let group = format!("silent-{number}");
            let call = Subscription::open(&node, TOPIC, &group, greedy()).await;
            call.unwrap()
        });
    }
    let silent = timeout(DEADLINE, opening.join_all()).await.unwrap();
    let mut reading = tokio::spawn(read_all(nodes[1].clone()));
    let (mut most, mut slowest) = (start.clone(), Duration::ZERO);
    let (mut read, mut gone) = (None, None);
    let mut tick = interval(Duration::from_millis(50));
    while read.is_none() || gone.is_none() {
        tokio::select! {
            done = &mut reading, if read.is_none() => {
                done.unwrap();
                read = Some(begun.elapsed());
            }
            _ = tick.tick() => {
                for node in &nodes {
                    let asked = Instant::now();
                    assert!(ready(node).await.unwrap(), "{node} takes no part");
                    slowest = slowest.max(asked.elapsed());
                }
                for (most, now) in most.iter_mut().zip(held()) {
                    *most = now.max(*most);
                }
                let groups = cluster.client.list_groups().await.unwrap();
                let silent = groups.iter().filter(|group| group.group.starts_with("silent-"));
                let (count, members) = silent.fold((0, 0), |(count, members), group| {
                    (count + 1, members + group.members)
                });
                if gone.is_none() && count == calls && members == 0 {
                    gone = Some(begun.elapsed());
                }
            }
        }
        assert!(begun.elapsed() < DEADLINE, "{read:?}, {gone:?}");
    }
    let (read_after, gone_after) = (read.unwrap(), gone.unwrap());
    let bound = buffer_bound(&given) / MIB;
    println!(
        "{calls} calls that nobody reads, of {} MiB: MiB a node: {start:?} before, {most:?} at most, \
         {bound} allowed",
        BATCHES * RECORDS * VALUE as u64 / MIB,
    );
    record_figure("peak memory", *most.iter().max().unwrap() as f64, "MiB");
    record_duration("slowest readiness check", slowest);
    record_duration("time until the reader has all records", read_after);
    record_duration("time until the silent members have left", gone_after);

    assert!(
        read_after < gone_after,
        "who reads waits for those who do not"
    );
    assert!(
        most.iter().all(|mib| *mib < bound),
        "{most:?} of {bound} MiB"
    );
    for call in silent {
        let ended = timeout(DEADLINE, why_ended(call)).await.unwrap();
        assert_eq!(ended.code(), Code::DeadlineExceeded, "{ended}");
        assert!(
            ended.message().contains("has not read a response"),
            "{ended}"
        );
    }
    let read = read_all(nodes[2].clone());
    timeout(DEADLINE, read).await.unwrap();
}
