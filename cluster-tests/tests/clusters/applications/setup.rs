//! The clusters, topics and requests that these tests share.

use std::path::PathBuf;

use cluster_tests::http::HttpRequest;
use cluster_tests::{Cluster, binary_under_test, eventually};
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_proto::v1::transactions_client::TransactionsClient;
use quorate_types::Endpoint;
use serde_json::Value;
use tonic::transport::Channel;

use crate::BINARY;

/// A timestamp in the year 2286. Only a partition's leader rejects it, so other partitions of the request are written.
pub const FUTURE_MS: i64 = 10_000_000_000_000;

pub fn binary() -> PathBuf {
    binary_under_test(BINARY)
}

/// Starts three nodes that keep their leaders and in-sync replicas even on a busy machine.
pub async fn calm_cluster() -> Cluster {
    let flags = [
        "--broker-session-timeout",
        "60s",
        "--replica-lag-time-max",
        "60s",
    ];
    Cluster::start_with(&binary(), &flags).await
}

pub async fn single_node(flags: &[&str]) -> Cluster {
    Cluster::start_one_in(&binary(), flags, |_| {}).await
}

/// Creates a topic with a replica on every node, and waits until every node knows it.
pub async fn create_topic(cluster: &Cluster, topic: &str, partitions: u32) {
    create_topic_with(cluster, topic, partitions, &[]).await;
}

pub async fn create_topic_with(
    cluster: &Cluster,
    topic: &str,
    partitions: u32,
    settings: &[(&str, &str)],
) {
    let replicas = cluster.processes.node_ids().len() as u32;
    let settings = settings
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let client = &cluster.client;
    let created = client.create_topic(topic, partitions, replicas, settings.collect());
    created.await.unwrap();
    cluster.all_in_sync(topic).await;

    // A node learns that it leads a partition slightly before it can serve it.
    eventually("every leader to open its log", || async {
        let description = client.describe_topic(topic).await;
        let partitions = description.map_err(|error| error.to_string())?.partitions;
        let is_open = partitions.iter().all(|partition| partition.log.is_some());
        is_open.then_some(()).ok_or(format!("{partitions:?}"))
    })
    .await;
}

pub async fn channel(node: &Endpoint) -> Channel {
    let address = Channel::from_shared(format!("http://{node}")).unwrap();
    address.connect().await.unwrap()
}

pub fn record(key: &str, value: &str) -> v1::Record {
    v1::Record {
        key: Some(key.to_owned().into()),
        value: Some(value.to_owned().into()),
        ..v1::Record::default()
    }
}

/// A request that leaves the partitions to the node.
pub fn produce_request(topic: &str, records: Vec<v1::Record>) -> v1::ProduceRequest {
    v1::ProduceRequest {
        topic: topic.to_owned(),
        payload: Some(Payload::Records(v1::RecordList { records })),
        ..v1::ProduceRequest::default()
    }
}

/// Commits one record to each of the first two partitions of an empty topic, and waits for the marker in partition 0.
/// That log then ends at offset 2.
pub async fn commit_transaction(node: &Endpoint, topic: &str) {
    let writes = [0, 1].map(|partition| v1::ProduceRequest {
        partition: Some(partition),
        ..produce_request(topic, vec![record("key", "committed")])
    });
    let request = v1::ProduceTransactionRequest {
        writes: writes.into(),
        ..v1::ProduceTransactionRequest::default()
    };
    let mut transactions = TransactionsClient::new(channel(node).await);
    transactions.produce_transaction(request).await.unwrap();

    eventually("the transaction marker", || async {
        let response = HttpRequest::read(topic, "partition=0").send(node).await;
        let has_marker = response.etag() == Some(2);
        has_marker.then_some(()).ok_or(format!("{response:?}"))
    })
    .await;
}

/// Starts the transactional producer of these tests, which aborts its open transaction.
pub async fn restart_producer(node: &Endpoint) -> v1::InitProducerResponse {
    let producer = ProducerClient::new(channel(node).await);
    let init = v1::InitProducerRequest {
        transactional_id: Some("open".to_owned()),
        transaction_timeout_ms: 600_000,
        ..v1::InitProducerRequest::default()
    };
    let response = eventually("a producer ID", || async {
        producer.clone().init_producer(init.clone()).await
    });
    response.await.into_inner()
}

/// Writes the value `open` to partition 0, in a transaction that stays open.
pub async fn open_transaction(node: &Endpoint, topic: &str) {
    let identity = restart_producer(node).await;
    let producer = ProducerClient::new(channel(node).await);
    let request = v1::ProduceRequest {
        partition: Some(0),
        producer_id: Some(identity.producer_id),
        producer_epoch: Some(identity.producer_epoch),
        base_sequence: Some(0),
        transactional: true,
        ..produce_request(topic, vec![record("key", "open")])
    };
    eventually("a write in the transaction", || async {
        producer.clone().produce(request.clone()).await
    })
    .await;
}

/// The list `records` of a response.
pub fn records(body: &Value) -> &[Value] {
    body["records"].as_array().unwrap()
}

/// One field of every item in the list `records`, as a JSON array.
pub fn column(body: &Value, field: &str) -> Value {
    let records = records(body).iter();
    records.map(|record| record[field].clone()).collect()
}

/// Reads one partition from the beginning, page by page.
pub async fn read_partition(node: &Endpoint, topic: &str, partition: i64) -> Vec<Value> {
    let mut all = Vec::new();
    let mut query = format!("partition={partition}&limit=10000");
    loop {
        let page = HttpRequest::read(topic, &query).send(node).await.ok();
        all.extend_from_slice(records(&page));

        let position = &page["partitions"][0];
        let next_offset = &position["next_offset"];
        if *next_offset == position["high_watermark"] {
            return all;
        }
        query = format!("partition={partition}&limit=10000&offset={next_offset}");
    }
}
