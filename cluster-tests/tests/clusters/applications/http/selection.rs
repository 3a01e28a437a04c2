//! Plain JSON, the encodings of values, and reads by key, by filter and from the last records.

use cluster_tests::http::{EventStream, HttpRequest, avro_record, with_schema_id};
use cluster_tests::{Cluster, eventually};
use quorate_record::partition_for_key;
use quorate_types::Endpoint;
use serde_json::{Value, json};

use crate::applications::setup::{
    calm_cluster, column, create_topic, create_topic_with, open_transaction, records,
    restart_producer,
};

const JSON: &str = "application/json";
const BINARY: &str = "application/octet-stream";
const EVENTS: &str = "events";
const KEYS: u64 = 12;
/// Record N has the key `k(N % KEYS)`, the value `{"n": N}` and the timestamp N.
const RECORDS: u64 = 240;

async fn write(
    node: &Endpoint,
    topic: &str,
    query: &str,
    media_type: &str,
    body: impl Into<Vec<u8>>,
) -> Value {
    let request = HttpRequest::write(topic, query, media_type, body.into());
    request.send(node).await.ok()
}

/// Follows the cursor to the end. Returns the last page, with the records of all pages.
async fn read_all(node: &Endpoint, topic: &str, query: &str) -> Value {
    let mut all = Vec::new();
    let mut request = HttpRequest::read(topic, query);
    for _ in 0..1_000 {
        let mut page = request.send(node).await.ok();
        all.extend_from_slice(records(&page));
        if page["at_end"] == true {
            page["records"] = all.into();
            return page;
        }
        let cursor = page["cursor"].as_str().unwrap();
        request = HttpRequest::read(topic, &format!("{query}&cursor={cursor}"));
    }
    panic!("the read with {query} never reached the end");
}

async fn documents_keep_their_bytes(cluster: &Cluster, node: &Endpoint) {
    const TOPIC: &str = "documents";
    const PRETTY: &str = "{\n \"z\": 12345678901234567890123, \"a\": 1.10\n}";
    const LIKE_A_RECORD: &str = r#"{"key":"k","value":"v"}"#;
    create_topic(cluster, TOPIC, 1).await;

    write(node, TOPIC, "key=first&header=a:b", JSON, PRETTY).await;
    write(node, TOPIC, "", JSON, LIKE_A_RECORD).await;
    let list = format!(
        r#" [{{"value": {PRETTY}}}, {{"value": [7]}}, {{"value": "text"}}, {{"value": null}}, {{"value_base64": "Yf8="}}]"#
    );
    write(node, TOPIC, "", JSON, list).await;
    for (query, body) in [
        ("", "{\"id\":"),
        ("", "{} {}"),
        ("", "[1]"),
        ("key=k", r#"[{"value":1}]"#),
    ] {
        let request = HttpRequest::write(TOPIC, query, JSON, body);
        request.send(node).await.problem(400);
    }

    let page = read_all(node, TOPIC, "encoding=text").await;
    assert_eq!(
        column(&page, "value"),
        json!([
            PRETTY,
            LIKE_A_RECORD,
            PRETTY,
            "[7]",
            "text",
            null,
            "a\u{fffd}"
        ])
    );
    assert_eq!(
        column(&page, "key"),
        json!(["first", null, null, null, null, null, null])
    );
    assert_eq!(page["records"][6]["value_base64"], "Yf8=");

    let page = read_all(node, TOPIC, "encoding=base64&offset=3").await;
    assert_eq!(
        column(&page, "value_base64"),
        json!(["Wzdd", "dGV4dA==", null, "Yf8="])
    );
    assert!(
        records(&page)
            .iter()
            .all(|record| record.get("value").is_none())
    );

    let page = read_all(node, TOPIC, "encoding=json&offset=3").await;
    assert_eq!(column(&page, "value_json"), json!([[7], null, null, null]));
    assert_eq!(
        column(&page, "value_base64"),
        json!([null, "dGV4dA==", null, "Yf8="])
    );

    let read = HttpRequest::read(TOPIC, "encoding=json&offset=0&limit=1");
    let body = read.send(node).await.body;
    assert!(
        body.contains(r#""value_json":{"z":12345678901234567890123,"a":1.10}"#),
        "{body}"
    );
    let mut stream = EventStream::start(node, read).await.unwrap();
    assert_eq!(stream.record().await["value_json"]["a"], 1.1);
}

fn numbers(page: &Value) -> Vec<u64> {
    let records = records(page).iter();
    let mut numbers: Vec<u64> = records
        .map(|record| record["value_json"]["n"].as_u64().unwrap())
        .collect();
    // Only the records of one partition have an order.
    if page["partitions"].as_array().unwrap().len() > 1 {
        numbers.sort_unstable();
    }
    numbers
}

async fn records_are_selected(cluster: &Cluster, nodes: &[Endpoint]) {
    create_topic_with(cluster, EVENTS, 3, &[("retention.ms", "-1")]).await;
    let event = |n| json!({"key": format!("k{}", n % KEYS), "value": {"n": n}, "timestamp_ms": n});
    let events: Value = (0..RECORDS).map(event).collect();
    let results = write(&nodes[0], EVENTS, "", JSON, events.to_string()).await;

    for (key, node) in (0..KEYS).zip(nodes.iter().cycle()) {
        let page = read_all(node, EVENTS, &format!("encoding=json&key=k{key}&limit=7")).await;
        assert_eq!(
            numbers(&page),
            Vec::from_iter((key..RECORDS).step_by(KEYS as usize))
        );
        assert_eq!(
            page["partition"],
            results["records"][key as usize]["partition"]
        );
        assert_eq!(page["next_offset"], page["partitions"][0]["high_watermark"]);
    }

    let cases: [(&str, &[u64]); 11] = [
        ("key=absent", &[]),
        ("key_base64=azE%3D&where=n<30", &[1, 13, 25]),
        ("where=n=5+or+n>237&limit=1", &[5, 238, 239]),
        ("last=1", &[239]),
        ("last=5", &[235, 236, 237, 238, 239]),
        ("last=3&key=k1", &[205, 217, 229]),
        ("last=3&key=k1&limit=2", &[205, 217, 229]),
        ("last=3&key=k1&timestamp_ms=210", &[217, 229]),
        ("last=3&where=n<100", &[97, 98, 99]),
        ("last=9&where=n<2", &[0, 1]),
        ("last=1&key=absent&wait_ms=30000", &[]),
    ];
    for ((query, expected), node) in cases.into_iter().zip(nodes.iter().cycle()) {
        let query = format!("encoding=json&{query}")
            .replace('<', "%3C")
            .replace('>', "%3E");
        assert_eq!(
            numbers(&read_all(node, EVENTS, &query).await),
            expected,
            "{query}"
        );
    }

    let read = HttpRequest::read(EVENTS, "encoding=json&key=k1&last=1");
    let mut stream = EventStream::start(&nodes[1], read.clone()).await.unwrap();
    assert_eq!(stream.record().await["value_json"]["n"], 229);
    let resumption = read.header("last-event-id", stream.last_id.clone().unwrap());

    let partition = &results["records"][1]["partition"];
    for (key, n) in [("other", 1_000), ("k1", 1_001), ("k1", 1_002)] {
        let query = format!("key={key}&partition={partition}");
        write(&nodes[0], EVENTS, &query, JSON, json!({"n": n}).to_string()).await;
    }
    let mut resumed = EventStream::start(&nodes[2], resumption).await.unwrap();
    for stream in [&mut stream, &mut resumed] {
        assert_eq!(stream.record().await["value_json"]["n"], 1_001);
    }
}

async fn a_reader_learns_that_its_key_has_moved(cluster: &Cluster, node: &Endpoint) {
    const TOPIC: &str = "growing";
    create_topic(cluster, TOPIC, 1).await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| partition_for_key(key.as_bytes(), 2).get() == 1);
    let query = format!("key={}", key.unwrap());
    let mut stream = EventStream::start(node, HttpRequest::read(TOPIC, &query))
        .await
        .unwrap();
    let page = read_all(node, TOPIC, &query).await;
    let query = format!("{query}&cursor={}", page["cursor"].as_str().unwrap());

    cluster.client.add_partitions(TOPIC, 2).await.unwrap();
    eventually("the cursor to be refused", || async {
        let response = HttpRequest::read(TOPIC, &query).send(node).await;
        (response.status == 409).then_some(()).ok_or(response.body)
    })
    .await;
    read_all(node, TOPIC, &format!("{query}&partition=0")).await;

    // An idle stream would notice it only with its next keepalive.
    write(node, TOPIC, "partition=0", BINARY, "other").await;
    assert_eq!(stream.problem().await["status"], 409);
}

async fn filters_see_decoded_records(cluster: &Cluster, node: &Endpoint) {
    const TOPIC: &str = "avro";
    create_topic(cluster, TOPIC, 1).await;
    let schema = avro_record(r#"{"name":"n","type":"long"}"#);
    let id = HttpRequest::register("avro-value", &schema)
        .send(node)
        .await
        .schema_id();
    // Avro doubles a positive number. The third record ends in the middle of one.
    for payload in [2, 4, 0x80, 6] {
        write(node, TOPIC, "", BINARY, with_schema_id(id, &[payload])).await;
    }

    for query in ["where=n=2", "where=n=2&last=1"] {
        let page = read_all(node, TOPIC, &format!("encoding=json&{query}")).await;
        assert_eq!(numbers(&page), [2]);
        assert_eq!(page["records"][0]["value_schema_id"], id);
        assert!(page["records"][0].get("value_base64").is_none(), "{page}");
    }
    let page = read_all(node, TOPIC, "offset=2&where=n=2").await;
    assert!(
        page["warning"].as_str().unwrap().contains("offset 2"),
        "{page}"
    );
}

async fn aborted_records_are_not_among_the_last(cluster: &Cluster, node: &Endpoint) {
    const TOPIC: &str = "aborted";
    create_topic(cluster, TOPIC, 1).await;
    write(node, TOPIC, "key=key", BINARY, "committed").await;
    open_transaction(node, TOPIC).await;

    let page = read_all(node, TOPIC, "key=key&last=1").await;
    assert_eq!(column(&page, "value"), json!(["committed"]));
    assert_eq!(page["next_offset"], 1);

    restart_producer(node).await;
    let page = read_all(node, TOPIC, "key=key&last=1").await;
    assert_eq!(column(&page, "value"), json!(["committed"]));
}

async fn a_scan_is_bounded(cluster: &Cluster, node: &Endpoint) {
    const TOPIC: &str = "large";
    const FILLERS: u64 = 20;
    create_topic_with(cluster, TOPIC, 1, &[("durability", "page-cache")]).await;
    write(node, TOPIC, "key=rare", BINARY, "first").await;
    for _ in 0..FILLERS {
        write(node, TOPIC, "key=common", BINARY, vec![b'x'; 1_000_000]).await;
    }
    write(node, TOPIC, "key=rare", BINARY, "second").await;

    let page = HttpRequest::read(TOPIC, "key=rare&offset=1")
        .send(node)
        .await
        .ok();
    assert!(
        records(&page).is_empty() && page["at_end"] == false,
        "{page}"
    );
    assert!(
        (2..FILLERS).contains(&page["next_offset"].as_u64().unwrap()),
        "{page}"
    );
    let query = format!("key=rare&offset={}", page["next_offset"]);
    assert_eq!(
        column(&read_all(node, TOPIC, &query).await, "value"),
        json!(["second"])
    );

    let page = read_all(node, TOPIC, "key=rare&last=1").await;
    assert_eq!(column(&page, "value"), json!(["second"]));
    // This record is 15 MB before the end, in a window that would exceed the limit if it simply doubled.
    let page = read_all(node, TOPIC, "where=offset=6&last=1").await;
    assert_eq!(column(&page, "offset"), json!([6]));
    HttpRequest::read(TOPIC, "offset=1000&last=1")
        .send(node)
        .await
        .problem(400);
    let problem = HttpRequest::read(TOPIC, "key=rare&last=2")
        .send(node)
        .await
        .problem(409);
    assert!(
        problem["detail"].as_str().unwrap().contains("16 MiB"),
        "{problem}"
    );
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_json_is_written_and_records_are_selected() {
    let cluster = calm_cluster().await;
    let nodes = cluster.processes.addresses();

    tokio::join!(
        documents_keep_their_bytes(&cluster, &nodes[0]),
        records_are_selected(&cluster, &nodes),
        a_reader_learns_that_its_key_has_moved(&cluster, &nodes[1]),
        filters_see_decoded_records(&cluster, &nodes[1]),
        aborted_records_are_not_among_the_last(&cluster, &nodes[2]),
    );
    a_scan_is_bounded(&cluster, &nodes[0]).await;
}
