//! Recorded requests of real Kafka clients: their responses stay the same byte for byte, and no damaged request
//! disturbs the node.
//!
//! After a change that clients are meant to see, `.ci/kafka record` records them again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::time::Duration;

use cluster_tests::{Cluster, by_tier, eventually, resident, seed};
use quorate::NodePlan;
use quorate_types::Endpoint;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::BINARY;

const RECORDED: &str = include_str!("../../golden/kafka-frames.txt");
const TOPIC: &str = "exchange";
const CONSUMER_GROUP_HEARTBEAT: u8 = 68;
/// How long a response may take: fetches wait for records.
const SOON: Duration = Duration::from_secs(60);
/// How long a client of damaged requests waits for responses.
const PATIENCE: Duration = Duration::from_millis(100);
/// The most that resident memory may grow because of them.
const GROWTH: u64 = 64 << 20;

/// A recorded request. Its response is complete, with the length in front.
struct Exchange {
    client: &'static str,
    connection: u32,
    request: Vec<u8>,
    response: Vec<u8>,
}

pub(crate) fn from_hex(text: &str) -> Vec<u8> {
    let digits = text.as_bytes().chunks(2);
    let byte = |digits| u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap();
    digits.map(byte).collect()
}

fn recorded() -> Vec<Exchange> {
    let exchange = |line: &'static str| {
        let words: Vec<&str> = line.split(' ').collect();
        Exchange {
            client: words[0],
            connection: words[1].parse().unwrap(),
            request: from_hex(words[2]),
            response: from_hex(words[3]),
        }
    };
    RECORDED.lines().map(exchange).collect()
}

pub(crate) fn replace(bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = bytes.to_vec();
    let mut at = 0;
    while at + from.len() <= replaced.len() {
        if replaced[at..].starts_with(from) {
            replaced[at..at + from.len()].copy_from_slice(to);
            at += from.len();
        } else {
            at += 1;
        }
    }
    replaced
}

/// Gives a ConsumerGroupHeartbeat response the recorded interval. The interval is short until the coordinator has the outcome
/// of its last proposal (G3), which a replayed request can overtake.
fn copy_heartbeat_interval(recorded: &[u8], response: &mut [u8]) {
    // The member ID's length is followed by the ID, the member epoch and the interval.
    const MEMBER_ID_AT: usize = 16;
    let start = MEMBER_ID_AT + usize::from(recorded[MEMBER_ID_AT]) + 4;
    if let Some(interval) = response.get_mut(start..start + 4) {
        interval.copy_from_slice(&recorded[start..start + 4]);
    }
}

/// One node with the recorded topic.
struct Node {
    cluster: Cluster,
    kafka: Endpoint,
    /// Values of this run with those of the recording.
    fixed: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Node {
    async fn start() -> Self {
        let nodes = NodePlan::on_free_ports(1).unwrap();
        let kafka = nodes[0].kafka.clone().unwrap();
        let binary = Path::new(BINARY);
        let cluster = Cluster::start_at(binary, &[], nodes).await;
        let topic = cluster.client.create_topic(TOPIC, 1, 1, BTreeMap::new());
        let topic_id = topic.await.unwrap().topic_id.to_vec();
        let cluster_id = cluster.client.describe_cluster().await.unwrap().cluster_id;
        let address =
            |host: &str, port: u16| [host.as_bytes(), &u32::from(port).to_be_bytes()].concat();
        let fixed = vec![
            (cluster_id.into_bytes(), vec![b'c'; 32]),
            (topic_id, vec![b't'; 16]),
            (address(&kafka.host, kafka.port), address("127.0.0.1", 9092)),
        ];
        let node = Self {
            cluster,
            kafka,
            fixed,
        };
        // The port closes connections until the node takes part in the cluster.
        eventually("the Kafka port answers", || async {
            let mut connection = node.connect().await;
            let first = &recorded()[0].request;
            connection.write_all(first).await?;
            connection.read_u32().await
        })
        .await;
        node
    }

    async fn connect(&self) -> TcpStream {
        let connected = TcpStream::connect((&*self.kafka.host, self.kafka.port)).await;
        connected.unwrap()
    }

    /// Sends a request, and compares the response with the recorded one.
    async fn replay(&self, exchange: &Exchange, connection: &mut TcpStream) {
        let fixed = self.fixed.iter();
        let request = fixed
            .clone()
            .fold(exchange.request.clone(), |request, (now, then)| {
                replace(&request, then, now)
            });
        connection.write_all(&request).await.unwrap();
        let mut received = connection.read_u32().await.unwrap().to_be_bytes().to_vec();
        let size = u32::from_be_bytes(received[..].try_into().unwrap());
        received.resize(4 + size as usize, 0);
        connection.read_exact(&mut received[4..]).await.unwrap();
        let mut response = fixed.fold(received, |bytes, (now, then)| replace(&bytes, now, then));
        if exchange.request[5] == CONSUMER_GROUP_HEARTBEAT {
            copy_heartbeat_interval(&exchange.response, &mut response);
        }
        let differs = response
            .iter()
            .zip(&exchange.response)
            .position(|(a, b)| a != b);
        assert!(
            response == exchange.response,
            "{}: API {}, version {}: the response differs from byte {differs:?} on:\n{response:02x?}\n{:02x?}",
            exchange.client,
            exchange.request[5],
            exchange.request[7],
            exchange.response
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorded_clients_get_the_same_responses() {
    let node = Node::start().await;
    let exchanges = recorded();
    assert!(exchanges.len() > 50, "{} were recorded", exchanges.len());
    let mut connections = BTreeMap::new();
    for exchange in &exchanges {
        let connection = match connections.entry(exchange.connection) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(new) => new.insert(node.connect().await),
        };
        let replayed = timeout(SOON, node.replay(exchange, connection)).await;
        let api = exchange.request[5];
        replayed.unwrap_or_else(|_| panic!("{}: API {api} gets no response", exchange.client));
    }
}

/// Changes a request in a few places: flips, numbers at the ends of their ranges, cuts. Keeps its length in front true
/// more often than not, since the server closes the connection otherwise.
fn damage(random: &mut StdRng, request: &[u8]) -> Vec<u8> {
    let mut bytes = request[4..].to_vec();
    for _ in 0..random.random_range(1..4) {
        let at = random.random_range(0..bytes.len());
        match random.random_range(0..4) {
            0 => bytes[at] ^= 1 << random.random_range(0..8),
            1 => bytes[at] = random.random(),
            2 => {
                let ends = [i32::MAX, i32::MIN, -1, 0];
                let end = ends.choose(random).unwrap().to_be_bytes();
                let width = end.len().min(bytes.len() - at);
                bytes[at..at + width].copy_from_slice(&end[..width]);
            }
            _ => bytes.truncate(at.max(1)),
        }
    }
    let length = match random.random_range(0..10) {
        0 => random.next_u32(),
        _ => u32::try_from(bytes.len()).unwrap(),
    };
    [&length.to_be_bytes()[..], &bytes].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_requests_disturb_nobody() {
    let node = Node::start().await;
    let exchanges = recorded();
    let first = &exchanges[0];
    let mut witness = node.connect().await;
    node.replay(first, &mut witness).await;
    let id = node.cluster.processes.node_ids()[0];
    let pid = node.cluster.processes.pid(id).unwrap().unwrap();
    let before = resident(pid).unwrap();
    let mut random = StdRng::seed_from_u64(seed());
    let mut sent = 0;
    for _ in 0..by_tier(500, 5_000, 5_000) {
        let request = &exchanges.choose(&mut random).unwrap().request;
        let mut connection = node.connect().await;
        for _ in 0..random.random_range(1..5) {
            // The node may have closed the connection already.
            let _closed = connection.write_all(&damage(&mut random, request)).await;
            sent += 1;
        }
        let _closed = connection.shutdown().await;
        // A fetch may ask the node to wait for a minute. Then the client is gone before the response.
        let mut responses = Vec::new();
        let _late = timeout(PATIENCE, connection.read_to_end(&mut responses)).await;
    }
    println!("{sent} requests");
    node.replay(first, &mut witness).await;
    let after = resident(pid).unwrap();
    assert!(after < before + GROWTH, "{before} bytes grew to {after}");
    let path = node.cluster.processes.log_path(id).unwrap();
    let log = std::fs::read_to_string(path).unwrap();
    assert!(!log.contains("panicked"), "{log}");
}
