//! Eight writers increment one counter by read and conditional append, while the partition's leaders are killed. Half of
//! them use gRPC, and the others HTTP.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster_tests::hostile::Refusal;
use cluster_tests::http::{HttpConnection, HttpRequest};
use cluster_tests::queues::restart_node;
use cluster_tests::{Cluster, by_tier, eventually, record_duration};
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_proto::v1::partition_start::Start;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::Endpoint;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::setup::{binary, create_topic, produce_request, record, records};

const TOPIC: &str = "counter";
const WRITERS: usize = 8;
/// The increments before each kill, and again before the killed node restarts.
const INCREMENTS: u64 = 10;
const BACKOFF: Duration = Duration::from_millis(20);
/// A writer changes to another node if a read and its write take longer than this.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;

enum Link {
    Grpc(Channel),
    Http(HttpConnection),
}

/// The part of the log that a reader has seen.
#[derive(Default)]
struct LogCopy {
    /// The key and the value of each record. A key is unique to one attempt to write.
    entries: Vec<(String, u64)>,
    next_offset: i64,
}

/// The attempts of a writer.
#[derive(Default)]
struct Attempts {
    count: usize,
    /// Keys with their values.
    acknowledged: Vec<(String, u64)>,
    refused: Vec<String>,
}

impl Link {
    async fn open(node: &Endpoint, is_grpc: bool) -> Result<Self, Failure> {
        if is_grpc {
            let address = Channel::from_shared(format!("http://{node}"))?;
            Ok(Self::Grpc(address.connect().await?))
        } else {
            Ok(Self::Http(HttpConnection::open(node).await?))
        }
    }

    /// Reads the records that are new since the last read.
    async fn read(&mut self, log: &mut LogCopy) -> Result<(), Failure> {
        match self {
            Self::Grpc(channel) => read_grpc(channel.clone(), log).await,
            Self::Http(connection) => read_http(connection, log).await,
        }
    }

    /// Returns `false` if the log does not end at `end_offset`.
    async fn append(&mut self, key: &str, value: u64, end_offset: i64) -> Result<bool, Failure> {
        match self {
            Self::Grpc(channel) => {
                let request = v1::ProduceRequest {
                    expected_end_offset: Some(end_offset),
                    ..produce_request(TOPIC, vec![record(key, &value.to_string())])
                };
                let response = ProducerClient::new(channel.clone()).produce(request).await;
                match response.map_err(Refusal::from) {
                    Ok(_) => Ok(true),
                    Err(refusal) if refusal.reason == "UNEXPECTED_END_OFFSET" => Ok(false),
                    Err(refusal) => Err(refusal.message.into()),
                }
            }
            Self::Http(connection) => {
                let query = format!("key={key}");
                let request = HttpRequest::write(TOPIC, &query, "text/plain", value.to_string());
                let response = connection.send(&request.if_match(end_offset)).await?;
                match response.status {
                    200 => Ok(true),
                    412 => Ok(false),
                    status => {
                        let problem = response.problem(status);
                        assert_eq!(problem["retry_safe"], true, "{problem}");
                        Err(response.body.into())
                    }
                }
            }
        }
    }
}

async fn read_grpc(channel: Channel, log: &mut LogCopy) -> Result<(), Failure> {
    let start = v1::PartitionStart {
        start: Some(Start::Offset(log.next_offset)),
        ..v1::PartitionStart::default()
    };
    let request = v1::ConsumeRequest {
        topic: TOPIC.to_owned(),
        partitions: vec![start],
        until_end: true,
        ..v1::ConsumeRequest::default()
    };
    let mut consumer = ConsumerClient::new(channel);
    let mut responses = consumer.consume(request).await?.into_inner();

    while let Some(response) = responses.message().await? {
        for record in &response.records {
            let key = str::from_utf8(record.key()).unwrap();
            let value = str::from_utf8(record.value()).unwrap();
            log.entries.push((key.to_owned(), value.parse().unwrap()));
        }
        log.next_offset = response.next_offset;
    }
    Ok(())
}

async fn read_http(connection: &mut HttpConnection, log: &mut LogCopy) -> Result<(), Failure> {
    let query = format!("offset={}&limit=10000", log.next_offset);
    let response = connection.send(&HttpRequest::read(TOPIC, &query)).await?;
    if response.status != 200 {
        // A position that the writer has read stays valid across a failover.
        let problem = response.problem(response.status);
        assert_eq!(problem["retriable"], true, "{problem}");
        return Err(response.body.into());
    }

    for record in records(&response.ok()) {
        let key = record["key"].as_str().unwrap();
        let value = record["value"].as_str().unwrap();
        log.entries.push((key.to_owned(), value.parse().unwrap()));
    }
    log.next_offset = response.etag().unwrap();
    Ok(())
}

struct CounterWriter {
    number: usize,
    log: LogCopy,
    attempts: Attempts,
    /// The increments of all writers that use the same protocol.
    increments: Arc<AtomicU64>,
    /// The same for the other protocol.
    other_increments: Arc<AtomicU64>,
}

impl CounterWriter {
    /// Increments the counter until `stop`, and changes to the next node after each failure.
    async fn run(mut self, nodes: Vec<Endpoint>, stop: CancellationToken) -> Attempts {
        for node in nodes.iter().cycle().skip(self.number) {
            if self.write_through(node, &stop).await.is_ok() || stop.is_cancelled() {
                break;
            }
            sleep(BACKOFF).await;
        }
        self.attempts
    }

    async fn write_through(
        &mut self,
        node: &Endpoint,
        stop: &CancellationToken,
    ) -> Result<(), Failure> {
        let mut link = Link::open(node, self.number.is_multiple_of(2)).await?;
        while !stop.is_cancelled() {
            // Otherwise the faster protocol could win every race.
            let allowed = self.other_increments.load(Ordering::Relaxed) + INCREMENTS;
            if self.increments.load(Ordering::Relaxed) < allowed {
                timeout(ATTEMPT_TIMEOUT, self.increment(&mut link)).await??;
            }
            sleep(BACKOFF.mul_f64(rand::random())).await;
        }
        Ok(())
    }

    async fn increment(&mut self, link: &mut Link) -> Result<(), Failure> {
        link.read(&mut self.log).await?;
        let value = self.log.entries.last().map_or(1, |(_, value)| value + 1);

        self.attempts.count += 1;
        let key = format!("{}-{}", self.number, self.attempts.count);
        if link.append(&key, value, self.log.next_offset).await? {
            self.attempts.acknowledged.push((key, value));
            self.increments.fetch_add(1, Ordering::Relaxed);
        } else {
            self.attempts.refused.push(key);
        }
        Ok(())
    }
}

/// Waits for further increments, of which each protocol makes half.
async fn await_increments(by_protocol: &[Arc<AtomicU64>]) {
    let goals: Vec<u64> = by_protocol
        .iter()
        .map(|increments| increments.load(Ordering::Relaxed) + INCREMENTS / 2)
        .collect();

    for (increments, goal) in by_protocol.iter().zip(goals) {
        eventually("increments", || async {
            let count = increments.load(Ordering::Relaxed);
            let has_arrived = count >= goal;
            has_arrived
                .then_some(())
                .ok_or(format!("{count} of {goal}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eight_writers_increment_one_counter_during_kills() {
    let kills = by_tier(2, 10, 30);
    let mut cluster = Cluster::start(&binary()).await;
    create_topic(&cluster, TOPIC, 1).await;
    let nodes = cluster.processes.addresses();

    let stop = CancellationToken::new();
    let by_protocol: [Arc<AtomicU64>; 2] = Default::default();
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        let writer = CounterWriter {
            number,
            log: LogCopy::default(),
            attempts: Attempts::default(),
            increments: Arc::clone(&by_protocol[number % 2]),
            other_increments: Arc::clone(&by_protocol[1 - number % 2]),
        };
        writers.spawn(writer.run(nodes.clone(), stop.clone()));
    }

    let mut longest_wait = Duration::ZERO;
    for _ in 0..kills {
        await_increments(&by_protocol).await;
        let leader = cluster.leader(TOPIC, 0).await;
        cluster.processes.kill(leader).unwrap();

        let killed_at = Instant::now();
        await_increments(&by_protocol).await;
        longest_wait = longest_wait.max(killed_at.elapsed());
        restart_node(&mut cluster, leader, TOPIC).await;
    }
    stop.cancel();
    let attempts = writers.join_all().await;

    let log = eventually("the whole log", || async {
        let mut log = LogCopy::default();
        Link::open(&nodes[0], true).await?.read(&mut log).await?;
        Ok::<_, Failure>(log)
    })
    .await;
    check(&log, &attempts);

    let [grpc, http] = by_protocol.map(|increments| increments.load(Ordering::Relaxed));
    let refused: usize = attempts.iter().map(|writer| writer.refused.len()).sum();
    let total: usize = attempts.iter().map(|writer| writer.count).sum();
    let failed = total - refused - (grpc + http) as usize;
    println!(
        "{kills} kills: the counter is {}; {grpc} writes were acknowledged over gRPC and {http} over HTTP, \
         {refused} were refused, and {failed} failed",
        log.entries.len()
    );
    record_duration("longest wait for increments after a kill", longest_wait);
    assert!(refused > 0, "the writers never competed");
}

fn check(log: &LogCopy, attempts: &[Attempts]) {
    for (expected, (key, value)) in (1..).zip(&log.entries) {
        assert_eq!(*value, expected, "{key} is a gap or a duplicate");
    }

    let keys: BTreeSet<&String> = log.entries.iter().map(|(key, _)| key).collect();
    for writer in attempts {
        for entry in &writer.acknowledged {
            let stored = log.entries.get(entry.1 as usize - 1);
            assert_eq!(stored, Some(entry), "an acknowledged write was lost");
        }
        for key in &writer.refused {
            assert!(!keys.contains(key), "{key} was refused, but written");
        }
    }
}
