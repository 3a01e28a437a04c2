//! A log line about a request names its client and its partition, whichever frontend serves it.

use cluster_tests::eventually;
use cluster_tests::http::HttpRequest;
use quorate_proto::v1;
use quorate_proto::v1::consumer_client::ConsumerClient;
use quorate_types::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::applications::setup::{create_topic, single_node};

const TOPIC: &str = "orders";
const BEYOND_END: i64 = 99;

/// A Fetch request of version 0 for partition 0, without its length.
fn kafka_fetch(client_id: &str) -> Vec<u8> {
    let string = |text: &str| [&(text.len() as i16).to_be_bytes(), text.as_bytes()].concat();
    let numbers = |numbers: &[i32]| numbers.iter().flat_map(|n| n.to_be_bytes()).collect();
    let fields: [Vec<u8>; 7] = [
        // The API key with the version, and the correlation ID.
        numbers(&[1 << 16, 0]),
        string(client_id),
        // The replica ID, the maximum wait, the minimum size and the number of topics.
        numbers(&[-1, 0, 0, 1]),
        string(TOPIC),
        // The number of partitions, the partition, its offset and its maximum size.
        numbers(&[1, 0]),
        BEYOND_END.to_be_bytes().to_vec(),
        numbers(&[1_024]),
    ];
    fields.concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_fetch_is_logged_with_its_client_and_partition() {
    let cluster = single_node(&["--log-level", "warn,quorate_gateway=debug"]).await;
    create_topic(&cluster, TOPIC, 1).await;
    let node = &cluster.processes.addresses()[0];

    let read = HttpRequest::read(TOPIC, &format!("offset={BEYOND_END}"));
    read.header("client-id", "http-app")
        .send(node)
        .await
        .problem(400);

    let mut fetch = tonic::Request::new(v1::FetchRequest {
        topic: TOPIC.to_owned(),
        offset: BEYOND_END,
        ..v1::FetchRequest::default()
    });
    fetch
        .metadata_mut()
        .insert("client-id", "grpc-app".parse().unwrap());
    let consumer = ConsumerClient::connect(format!("http://{node}")).await;
    consumer.unwrap().fetch(fetch).await.unwrap_err();

    let fetch = kafka_fetch("kafka-app");
    let mut connection = TcpStream::connect(node.to_string()).await.unwrap();
    let frame = [&(fetch.len() as u32).to_be_bytes(), &fetch[..]].concat();
    connection.write_all(&frame).await.unwrap();
    connection.read_u32().await.unwrap();

    for protocol in ["http", "grpc", "kafka"] {
        let parts = [
            format!("client{{protocol=\"{protocol}\""),
            format!("host=127.0.0.1 client_id=\"{protocol}-app\""),
            format!("partition={TOPIC}-0 code=\"OFFSET_OUT_OF_RANGE\""),
        ];
        eventually(&format!("a line with {parts:?}"), || async {
            let log = cluster.log_of(NodeId::new(1));
            let has_line = log
                .lines()
                .any(|line| parts.iter().all(|part| line.contains(part)));
            if has_line { Ok(()) } else { Err(log) }
        })
        .await;
    }
}
