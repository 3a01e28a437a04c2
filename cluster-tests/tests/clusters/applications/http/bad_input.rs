//! Bad input gets a clear error, writes nothing, and affects no other client.

use std::time::{Duration, Instant};

use cluster_tests::http::{EventStream, HttpRequest, NDJSON};
use cluster_tests::{Cluster, eventually};
use quorate_types::{Endpoint, Offset, PartitionId};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{interval, timeout};

use crate::applications::setup::{
    calm_cluster, column, create_topic, create_topic_with, read_partition, single_node,
};

const TOPIC: &str = "bad-input";
const JSON: &str = "application/json";
const VALID: &str = r#"{"value": "valid"}"#;
const MAX_BODY: usize = 16 << 20;

/// Asserts that the request fails for good, with an error that contains `says`.
async fn refused(node: &Endpoint, request: HttpRequest, status: u16, says: &str) -> Value {
    let problem = request.send(node).await.problem(status);
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains(says), "{says} is missing in {problem}");
    assert_eq!(problem["retry_safe"], true, "{problem}");
    if status != 404 {
        assert_eq!(problem["retriable"], false, "{problem}");
    }
    problem
}

/// Asserts that a read and an event stream both fail with this status, and returns the problem of the read.
async fn read_refused(node: &Endpoint, read: HttpRequest, status: u16, says: &str) -> Value {
    let problem = match EventStream::start(node, read.clone()).await {
        Ok(mut stream) => stream.problem().await,
        Err(problem) => problem,
    };
    assert_eq!(problem["status"], status, "{problem}");
    refused(node, read, status, says).await
}

async fn malformed_records_are_named_by_line(node: &Endpoint) {
    for (record, says) in [
        (r#"{"value": oops}"#, ""),
        (r#""text""#, ""),
        (r#"{"key": "k"}"#, "value"),
        (r#"{"key": 1, "value": ""}"#, "string"),
        (r#"{"value": "\ud800"}"#, "Unicode"),
        (r#"{"value": 21.5, "sensor": "a"}"#, "sensor is not a field"),
        (r#"{"value": "", "color": "red"}"#, "color"),
        (r#"{"value": "", "value_base64": ""}"#, "value_base64"),
        (r#"{"value_base64": "not base64!"}"#, "value_base64"),
        (r#"{"value": "", "key_base64": "A"}"#, "key_base64"),
        (r#"{"value": "", "headers": [{"value": ""}]}"#, "key"),
        (r#"{"value": "", "partition": -1}"#, ""),
    ] {
        let lines = format!("{VALID}\n{VALID}\n{record}\n{VALID}\n");
        let array = format!("[\n{VALID},\n{record},\n{VALID}\n]");
        for (media_type, body) in [(NDJSON, lines), (JSON, array)] {
            let write = HttpRequest::write(TOPIC, "", media_type, body);
            let problem = refused(node, write, 400, says).await;
            assert_eq!(problem["line"], 3, "{record}: {problem}");
        }
    }

    let nested = format!("[{}", "[".repeat(10_000));
    let bodies: [(&str, Vec<u8>); 7] = [
        (JSON, Vec::new()),
        (JSON, "[]".into()),
        (JSON, format!("[{VALID}").into()),
        (JSON, format!("[{VALID}] and more").into()),
        (JSON, nested.into()),
        (NDJSON, Vec::new()),
        (NDJSON, b"{\"value\": \"\xff\"}".into()),
    ];
    for (media_type, body) in bodies {
        let write = HttpRequest::write(TOPIC, "", media_type, body);
        refused(node, write, 400, "").await;
    }

    let envelope = format!(r#"{{"records": [{VALID}]}}"#);
    let write = HttpRequest::write(TOPIC, "", "application/vnd.kafka.json.v2+json", envelope);
    refused(node, write, 415, "REST Proxy").await;
}

async fn invalid_parameters_are_named(node: &Endpoint) {
    let write = |query| HttpRequest::write(TOPIC, query, "text/plain", "value");
    for (query, says) in [
        ("partition=first", "partition"),
        ("key_base64=%21%21", "key_base64"),
        ("key=a&key_base64=YQ%3D%3D", "key_base64"),
        ("key=%FF", "UTF-8"),
        ("header=no-colon", "header"),
        ("timestamp_ms=today", "timestamp_ms"),
    ] {
        refused(node, write(query), 400, says).await;
    }
    let request = write("partition=0").header("if-none-match", "*");
    refused(node, request, 400, "If-None-Match").await;
    for value in ["\"-1\"", "\"a\"", "\"99999999999999999999\""] {
        let request = write("partition=0").header("if-match", value);
        refused(node, request, 400, "If-Match").await;
    }

    for (query, says) in [
        ("offset=0", "partition"),
        ("partition=0&offset=-1", "offset"),
        ("partition=0&offset=0&from=latest", "offset"),
        ("from=yesterday", "from"),
        ("limit=0", "limit"),
        ("limit=10001", "limit"),
        ("wait_ms=30001", "wait_ms"),
        ("isolation=none", "isolation"),
        ("encoding=hex", "json or text or base64"),
        ("last=0", "last"),
        ("where=(a", "not a valid filter"),
    ] {
        read_refused(node, HttpRequest::read(TOPIC, query), 400, says).await;
    }
}

async fn unknown_topics_and_partitions_are_named(node: &Endpoint) {
    let to_unknown_partition = format!("{VALID}\n{}", json!({"value": "", "partition": 2}));
    let hint = "quorate topic create absent";
    let requests = [
        (HttpRequest::get("/v1/topics/absent"), hint),
        (HttpRequest::write("absent", "", NDJSON, VALID), hint),
        (HttpRequest::write(TOPIC, "partition=2", NDJSON, VALID), "2"),
        (
            HttpRequest::write(TOPIC, "", NDJSON, to_unknown_partition),
            "2",
        ),
    ];
    for (request, says) in requests {
        let problem = refused(node, request, 404, says).await;
        assert_eq!(problem["code"], "UNKNOWN_TOPIC_OR_PARTITION");
    }

    read_refused(node, HttpRequest::read("absent", ""), 404, hint).await;
    read_refused(node, HttpRequest::read(TOPIC, "partition=2"), 404, "2").await;
    read_refused(node, HttpRequest::read("a%20b", ""), 400, "").await;
    refused(node, HttpRequest::get("/v1/groups"), 404, "").await;
}

/// Starts a write, but never ends its body. The node thus has no unread bytes, which would reset the connection.
async fn send_unfinished(node: &Endpoint, header: &str, body: &[u8]) -> String {
    let mut socket = TcpStream::connect(node.to_string()).await.unwrap();
    let head =
        format!("POST /v1/topics/{TOPIC}/records HTTP/1.1\r\nHost: {node}\r\n{header}\r\n\r\n");
    socket.write_all(head.as_bytes()).await.unwrap();
    socket.write_all(body).await.unwrap();

    let mut response = Vec::new();
    while !response.contains(&b'}') {
        let read = timeout(Duration::from_secs(60), socket.read_buf(&mut response)).await;
        assert!(read.unwrap().unwrap() > 0, "the response is incomplete");
    }
    let response = String::from_utf8(response).unwrap();
    assert!(response.contains("application/problem+json"), "{response}");
    response
}

async fn oversized_bodies_are_refused(node: &Endpoint) {
    let size = MAX_BODY + 1;
    let announced = send_unfinished(node, &format!("Content-Length: {size}"), b"").await;
    let chunk = format!("{size:x}\r\n{}", "x".repeat(size));
    let chunked = send_unfinished(node, "Transfer-Encoding: chunked", chunk.as_bytes()).await;
    for response in [announced, chunked] {
        assert!(response.starts_with("HTTP/1.1 413"), "{response}");
    }

    let write = HttpRequest::write(TOPIC, "", "text/plain", "x".repeat(2 << 20));
    refused(node, write, 413, "max.message.bytes").await;

    // The node foresees this failure, so it does not write the other partition either.
    let records =
        json!([{"partition": 0, "value": ""}, {"partition": 1, "value": "x".repeat(2 << 20)}]);
    let write = HttpRequest::write(TOPIC, "", JSON, records.to_string());
    refused(node, write, 413, "max.message.bytes").await;

    let lines = format!("{VALID}\n").repeat(10_001);
    let response = HttpRequest::write(TOPIC, "", NDJSON, lines)
        .send(node)
        .await;
    assert!(matches!(response.status, 400 | 413), "{response:?}");
    response.problem(response.status);
}

fn resume(topic: &str, id: &str) -> HttpRequest {
    HttpRequest::read(topic, "").header("last-event-id", id)
}

/// Writes three records to a topic, and returns the cursor after the first one.
async fn cursor_after_first(node: &Endpoint, topic: &str) -> String {
    let write = HttpRequest::write(topic, "", NDJSON, format!("{VALID}\n").repeat(3));
    write.send(node).await.ok();

    let page = HttpRequest::read(topic, "limit=1").send(node).await.ok();
    page["cursor"].as_str().unwrap().to_owned()
}

async fn forged_and_outdated_ids_are_refused(cluster: &Cluster) {
    let topic = "outdated";
    create_topic(cluster, topic, 1).await;
    let node = &cluster.processes.addresses()[0];
    let id = cursor_after_first(node, topic).await;

    for forged in ["forged", "0", &id[..id.len() / 2], &format!("{id}!")] {
        read_refused(node, resume(topic, forged), 400, "").await;
        let read = HttpRequest::read(topic, &format!("cursor={forged}"));
        read_refused(node, read, 400, "cursor").await;
    }
    // An ID is not signed, so a changed one may be valid. It must not cause a server error.
    for index in 0..id.len() {
        let mut forged = id.clone();
        forged.replace_range(index..=index, "9");
        let response = resume(topic, &forged).send(node).await;
        assert!(response.status < 500, "{forged}: {response:?}");
    }
    read_refused(node, resume(TOPIC, &id), 410, "").await;

    let mut stream = EventStream::start(node, HttpRequest::read(topic, ""))
        .await
        .unwrap();
    cluster.client.delete_topic(topic).await.unwrap();
    let problem = stream.problem().await;
    let status = problem["status"].as_u64().unwrap();
    assert!(matches!(status, 404 | 410), "{problem}");

    create_topic(cluster, topic, 1).await;
    cursor_after_first(node, topic).await;
    read_refused(node, resume(topic, &id), 410, "").await;
}

async fn deleted_offsets_are_gone(cluster: &Cluster) {
    let topic = "deleted";
    create_topic(cluster, topic, 1).await;
    let nodes = cluster.processes.addresses();
    let id = cursor_after_first(&nodes[0], topic).await;

    // This moves the start of the log, as retention does.
    let client = &cluster.client;
    let deletion = client.delete_records(topic, PartitionId::ZERO, Some(Offset::new(2)));
    deletion.await.unwrap();

    for node in &nodes {
        for read in [HttpRequest::read(topic, "offset=1"), resume(topic, &id)] {
            let problem = read_refused(node, read, 410, "").await;
            assert_eq!(problem["code"], "OFFSET_OUT_OF_RANGE");
            assert_eq!(problem["log_start"], 2, "{problem}");
        }
        let page = HttpRequest::read(topic, "").send(node).await.ok();
        assert_eq!(column(&page, "offset"), json!([2]));

        let response = HttpRequest::read(topic, "offset=4").send(node).await;
        assert!((400..500).contains(&response.status), "{response:?}");
        assert_eq!(response.problem(response.status)["log_end"], 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_gets_a_clear_error_and_affects_nobody_else() {
    let cluster = calm_cluster().await;
    create_topic(&cluster, TOPIC, 2).await;
    let node = &cluster.processes.addresses()[0];
    let read = HttpRequest::read(TOPIC, "from=earliest");
    let mut bystander = EventStream::start(node, read).await.unwrap();

    malformed_records_are_named_by_line(node).await;
    invalid_parameters_are_named(node).await;
    unknown_topics_and_partitions_are_named(node).await;
    oversized_bodies_are_refused(node).await;
    forged_and_outdated_ids_are_refused(&cluster).await;
    deleted_offsets_are_gone(&cluster).await;

    for partition in 0..2 {
        assert!(read_partition(node, TOPIC, partition).await.is_empty());
    }
    let write = HttpRequest::write(TOPIC, "", "text/plain", "first");
    write.send(node).await.ok();
    assert_eq!(bystander.record().await["value"], "first");
}

/// Opens idle streams until the node refuses one.
async fn use_all_streams(node: &Endpoint) -> Vec<EventStream> {
    let mut streams = Vec::new();
    let problem = loop {
        match EventStream::start(node, HttpRequest::read(TOPIC, "")).await {
            Ok(stream) => streams.push(stream),
            Err(problem) => break problem,
        }
        assert!(streams.len() < 16, "max-streams does not apply");
    };
    assert_eq!(problem["status"], 429, "{problem}");
    assert_eq!(problem["retriable"], true, "{problem}");

    let poll = HttpRequest::read(TOPIC, "wait_ms=100");
    poll.send(node).await.problem(429);
    streams
}

/// The number of records that a stalled reader has missed.
const UNREAD_RECORDS: i64 = 32;

/// Fills the buffers of a stream that is not read, and checks that the other streams of the node still get records.
/// Returns the stalled stream, and the others, which use up `max-streams`.
async fn stall_a_stream(cluster: &Cluster) -> (EventStream, Vec<EventStream>) {
    let node = &cluster.processes.addresses()[0];
    create_topic(cluster, TOPIC, 1).await;
    create_topic_with(cluster, "unread", 1, &[("durability", "page-cache")]).await;

    let read = HttpRequest::read("unread", "");
    let stalled = EventStream::start(node, read).await.unwrap();
    let mut bystanders = use_all_streams(node).await;

    // JSON needs six bytes for each of these, so the events exceed the buffers of the sockets.
    let write = HttpRequest::write("unread", "", "text/plain", vec![1; 64 << 10]);
    for _ in 0..UNREAD_RECORDS {
        write.send(node).await.ok();
    }
    let write = HttpRequest::write(TOPIC, "", "text/plain", "meanwhile");
    write.send(node).await.ok();
    for stream in &mut bystanders {
        assert_eq!(stream.record().await["value"], "meanwhile");
    }
    (stalled, bystanders)
}

/// Reads a stalled stream again, and resumes it if the node has ended it. No record may be missing. Returns the
/// last problem that the node has reported.
async fn catch_up(node: &Endpoint, mut stream: EventStream) -> Option<Value> {
    let mut last_problem = None;
    let mut offset = 0;
    while offset < UNREAD_RECORDS {
        let Ok(Some(event)) = stream.next().await else {
            let read = resume("unread", stream.last_id.as_ref().unwrap());
            stream = eventually("a stream", || EventStream::start(node, read.clone())).await;
            continue;
        };
        match event.data {
            Some(problem) if event.name.is_some() => {
                assert_eq!(problem["retriable"], true, "{problem}");
                last_problem = Some(problem);
            }
            Some(record) => {
                assert_eq!(record["offset"], offset);
                offset += 1;
            }
            None => {}
        }
    }
    last_problem
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_stops_reading_or_sending_gets_a_timeout() {
    // The test cannot see the stream's timeout without reading. On a busy machine, it may resume reading too early.
    for _ in 0..5 {
        let cluster = single_node(&["--receive-timeout", "1s", "--max-streams", "16"]).await;
        let node = &cluster.processes.addresses()[0];
        let (stalled, _bystanders) = stall_a_stream(&cluster).await;

        for body in ["", "the beginning"] {
            let response = send_unfinished(node, "Content-Length: 100", body.as_bytes()).await;
            assert!(response.starts_with("HTTP/1.1 408"), "{response}");
        }
        assert_eq!(read_partition(node, TOPIC, 0).await.len(), 1);

        if let Some(problem) = catch_up(node, stalled).await {
            assert_eq!(problem["code"], "REQUEST_TIMED_OUT", "{problem}");
            return;
        }
    }
    panic!("the stalled stream never got an error");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: the node closes an idle connection after a minute"]
async fn a_reader_that_stops_is_disconnected() {
    let cluster = single_node(&["--max-streams", "16"]).await;
    let node = &cluster.processes.addresses()[0];
    let (stalled, _bystanders) = stall_a_stream(&cluster).await;

    let start = Instant::now();
    let read = HttpRequest::read(TOPIC, "");
    let mut ticks = interval(Duration::from_secs(1));
    while let Err(problem) = EventStream::start(node, read.clone()).await {
        assert!(start.elapsed() < Duration::from_secs(180), "{problem}");
        ticks.tick().await;
    }
    println!(
        "the stalled stream freed its place after {:.0?}",
        start.elapsed()
    );

    catch_up(node, stalled).await;
}
