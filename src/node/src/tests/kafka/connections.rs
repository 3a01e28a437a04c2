//! Connections of the Kafka port: the order of their responses, and what a client that breaks the protocol gets.

use kafka_protocol::messages::{ApiVersionsRequest, MetadataRequest, ProduceRequest};
use quorate_config::NodeSettings;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::tests::kafka::{KafkaClient, batch, produce, start_kafka, start_kafka_with};
use crate::tests::{DEADLINE, stop};

/// Clients match responses to requests by their order alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_come_in_the_order_of_the_requests() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    for _ in 0..100 {
        // The first waits for a disk, and the others could be answered at once.
        client.send(9, &produce(9, id, batch(&[b"a"]))).await;
        client.send(1, &MetadataRequest::default()).await;
        let mut unacknowledged = produce(9, id, batch(&[b"b"]));
        unacknowledged.acks = 0;
        client.send(9, &unacknowledged).await;
    }
    for round in 0..100 {
        let correlation = 3 * round + 1;
        let produced = client.receive::<ProduceRequest>(9, correlation).await;
        let partition = &produced.responses[0].partition_responses[0];
        let answer = (partition.error_code, partition.base_offset);
        assert_eq!(answer, (0, i64::from(2 * round)));
        client.receive::<MetadataRequest>(1, correlation + 1).await;
    }
    stop(running).await;
}

/// The server closes such a connection, and other clients notice nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_breaks_the_protocol_is_closed() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut witness = KafkaClient::connect(&at).await;
    let fetch_of_two_billion_topics = [
        &[0, 0, 0, 35][..],
        &[0, 1, 0, 4, 0, 0, 0, 1, 255, 255],
        &[255; 4],
        &[0; 13],
        &[127, 255, 255, 255, 0, 0, 0, 0],
    ]
    .concat();
    let broken: [(&str, &[u8]); 6] = [
        ("TLS", &[0x16, 0x03, 0x01, 0x02, 0x00, 0x01]),
        ("HTTP", b"GET / HTTP/1.1\r\n\r\n"),
        ("a negative length", &[255, 255, 255, 255]),
        ("a length of 2 GiB", &[127, 255, 255, 255]),
        (
            "an unknown API",
            &[0, 0, 0, 10, 9, 9, 0, 0, 0, 0, 0, 1, 255, 255],
        ),
        (
            "an array longer than the request",
            &fetch_of_two_billion_topics,
        ),
    ];
    for (what, bytes) in broken {
        let mut client = KafkaClient::connect(&at).await;
        client.stream.write_all(bytes).await.unwrap();
        let mut answer = Vec::new();
        let read = timeout(DEADLINE, client.stream.read_to_end(&mut answer)).await;
        let _reset = read.unwrap_or_else(|_| panic!("{what}: the connection stays open"));
        assert!(answer.is_empty(), "{what}: {answer:?}");
        witness.call(0, &ApiVersionsRequest::default()).await;
    }
    // Half a request holds nobody up.
    let mut half = KafkaClient::connect(&at).await;
    half.stream.write_all(&[0, 0, 1, 0, 0, 3]).await.unwrap();
    witness.call(0, &ApiVersionsRequest::default()).await;
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_kafka_tolerates_are_answered() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;

    let latin1_client_id = [0, 0, 0, 11, 0, 18, 0, 0, 0, 0, 0, 1, 0, 1, 0xe9];
    client.stream.write_all(&latin1_client_id).await.unwrap();
    assert_eq!(
        client.receive::<ApiVersionsRequest>(0, 1).await.error_code,
        0
    );

    let header = [0, 0, 0, 23, 0, 0, 0, 3, 0, 0, 0, 2, 255, 255];
    let produce_without_topics = [255, 255, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];
    let with_trailing_byte = [&header[..], &produce_without_topics, &[0]].concat();
    client.stream.write_all(&with_trailing_byte).await.unwrap();
    client.receive::<ProduceRequest>(3, 2).await;
    stop(running).await;
}

/// It learns the addresses of this port only, which it can reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kafka_client_may_use_the_port_of_all_other_clients() {
    let root = tempfile::tempdir().unwrap();
    let (running, _, id) = start_kafka(root.path()).await;
    let image = running[0].quorum.image();
    let at = &image.broker(running[0].id).unwrap().client;
    let mut client = KafkaClient::connect(at).await;
    let request = MetadataRequest::default().with_topics(None);
    let described = client.call(12, &request).await;
    let broker = &described.brokers[0];
    assert_eq!(
        (&*broker.host, broker.port),
        (&*at.host, i32::from(at.port))
    );
    let produced = client.call(9, &produce(9, id, batch(&[b"a"]))).await;
    let partition = &produced.responses[0].partition_responses[0];
    assert_eq!((partition.error_code, partition.base_offset), (0, 0));
    stop(running).await;
}

/// Port scanners, broken clients and forgotten shells must not lock out those that have something to say.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_without_a_whole_request_make_room() {
    let root = tempfile::tempdir().unwrap();
    let few = |settings: &mut NodeSettings| settings.max_connections = 3;
    let (running, at, _) = start_kafka_with(root.path(), few).await;
    let mut witness = KafkaClient::connect(&at).await;
    witness.call(0, &ApiVersionsRequest::default()).await;
    for sent in [&b""[..], &[0, 0, 1, 0, 0, 3]] {
        let mut silent = Vec::new();
        for _ in 0..6 {
            let mut client = KafkaClient::connect(&at).await;
            client.stream.write_all(sent).await.unwrap();
            silent.push(client);
        }
        let mut new = KafkaClient::connect(&at).await;
        new.call(0, &ApiVersionsRequest::default()).await;
        witness.call(0, &ApiVersionsRequest::default()).await;
    }
    stop(running).await;
}
