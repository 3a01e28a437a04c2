//! The throughput of NDJSON writes of 1 KB records, compared with that of `Producer.Produce`.
//!
//! Both protocols send the same records over as many connections, and take turns in one cluster.

use std::time::Instant;

use bytes::Bytes;
use cluster_tests::http::{HttpConnection, HttpRequest, NDJSON};
use cluster_tests::{MachineLock, by_tier, record_figure};
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::Endpoint;
use rand::distr::{Alphanumeric, SampleString};
use serde_json::json;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::setup::{TOPIC, start};

const VALUE_BYTES: usize = 1_000;
const RECORDS_PER_REQUEST: usize = 100;
const CONNECTIONS: usize = 9;

/// A connection, and the request that it repeats.
enum Sender {
    Grpc(ProducerClient<Channel>, Box<v1::ProduceRequest>),
    Http(HttpConnection, HttpRequest),
}

impl Sender {
    async fn grpc(node: &Endpoint, values: &[String]) -> Self {
        let records = values.iter().map(|value| v1::Record {
            value: Some(Bytes::from(value.clone())),
            ..v1::Record::default()
        });
        let records = records.collect();
        let request = v1::ProduceRequest {
            topic: TOPIC.to_owned(),
            payload: Some(Payload::Records(v1::RecordList { records })),
            ..v1::ProduceRequest::default()
        };
        let client = ProducerClient::connect(format!("http://{node}")).await;
        Self::Grpc(client.unwrap(), Box::new(request))
    }

    async fn http(node: &Endpoint, values: &[String]) -> Self {
        let lines: String = values
            .iter()
            .map(|value| json!({"value": value}).to_string() + "\n")
            .collect();
        let connection = HttpConnection::open(node).await.unwrap();
        Self::Http(connection, HttpRequest::write(TOPIC, "", NDJSON, lines))
    }

    async fn send(&mut self) {
        match self {
            Self::Grpc(client, request) => {
                client.produce((**request).clone()).await.unwrap();
            }
            Self::Http(connection, request) => {
                let response = connection.send(request).await.unwrap();
                assert_eq!(response.status, 200, "{response:?}");
            }
        }
    }
}

/// Lets each sender make `requests` requests, one at a time. Returns the requests per second of all senders.
async fn measure(senders: Vec<Sender>, requests: usize) -> f64 {
    let total = senders.len() * requests;
    let start = Instant::now();

    let mut tasks = JoinSet::new();
    for mut sender in senders {
        tasks.spawn(async move {
            for _ in 0..requests {
                sender.send().await;
            }
        });
    }
    tasks.join_all().await;
    total as f64 / start.elapsed().as_secs_f64()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: it only measures"]
async fn ndjson_compared_with_grpc() {
    let _machine = MachineLock::exclusive();
    let megabytes: usize = by_tier(10, 60, 60);
    let rounds: usize = by_tier(1, 3, 5);

    let cluster = start().await;
    let nodes = cluster.processes.addresses();
    let values: Vec<String> = (0..RECORDS_PER_REQUEST)
        .map(|_| Alphanumeric.sample_string(&mut rand::rng(), VALUE_BYTES))
        .collect();
    let request_bytes = RECORDS_PER_REQUEST * VALUE_BYTES;
    let requests = (megabytes * 1_000_000).div_ceil(request_bytes * CONNECTIONS);

    // The first round only warms up the nodes.
    let mut grpc_rates = Vec::new();
    let mut http_rates = Vec::new();
    for round in 0..=rounds {
        let mut rates = [0.0; 2];
        // The protocols take turns at going first.
        for protocol in [round % 2, 1 - round % 2] {
            let mut senders = Vec::new();
            for node in nodes.iter().cycle().take(CONNECTIONS) {
                senders.push(match protocol {
                    0 => Sender::grpc(node, &values).await,
                    _ => Sender::http(node, &values).await,
                });
            }
            rates[protocol] = measure(senders, requests).await * request_bytes as f64 / 1e6;
        }

        let [grpc, http] = rates;
        if round > 0 {
            println!("round {round}: gRPC {grpc:.1} MB/s, NDJSON {http:.1} MB/s");
            grpc_rates.push(grpc);
            http_rates.push(http);
        }
    }

    for (protocol, mut rates) in [("gRPC", grpc_rates), ("NDJSON", http_rates)] {
        rates.sort_by(f64::total_cmp);
        record_figure(protocol, rates[rates.len() / 2], "MB/s");
    }
}
