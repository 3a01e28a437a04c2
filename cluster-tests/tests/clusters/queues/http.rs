//! Workers that use the HTTP API (Q18), their reasons (Q19), and retries of dead letters (Q20).

use std::collections::BTreeMap;

use cluster_tests::http::{HttpRequest, HttpResponse};
use cluster_tests::queues::Queue;
use cluster_tests::{Cluster, CommandResult, eventually};
use futures::future::join_all;
use quorate_types::{Endpoint, NodeId};
use serde_json::{Value, json};

use crate::queues::setup::{KEY_ORDER, LONG_LOCKS, binary, calm_cluster, small_cluster};

/// Sends each request to the next node, so that no receipt returns to the node that has issued it.
struct HttpWorker {
    nodes: Vec<Endpoint>,
    queue: String,
    topic: String,
}

impl HttpWorker {
    fn new(cluster: &Cluster, queue: &str, topic: &str) -> Self {
        Self {
            nodes: cluster.processes.addresses(),
            queue: queue.to_owned(),
            topic: topic.to_owned(),
        }
    }

    async fn send(&mut self, request: HttpRequest) -> HttpResponse {
        self.nodes.rotate_left(1);
        request.send(&self.nodes[0]).await
    }

    async fn receive(&mut self, query: &str) -> Vec<Value> {
        let query = format!("topic={}&from=earliest&{query}", self.topic);
        let response = self.send(HttpRequest::receive(&self.queue, &query)).await;
        response.ok()["records"].as_array().unwrap().clone()
    }

    async fn next(&mut self) -> Value {
        let records = self.receive("wait_ms=30000").await;
        assert_eq!(records.len(), 1, "{}: {records:?}", self.queue);
        records[0].clone()
    }

    async fn report(&mut self, action: &str, record: &Value, mut body: Value) -> HttpResponse {
        body["receipts"] = json!([record["receipt"]]);
        self.send(HttpRequest::acknowledge(&self.queue, action, &body))
            .await
    }

    async fn finish(&mut self, action: &str, record: &Value, body: Value) {
        let response = self.report(action, record, body).await;
        assert_eq!(response.status, 204, "{response:?}");
    }

    async fn assert_stale(&mut self, record: &Value) {
        let problem = self.report("accept", record, json!({})).await.problem(409);
        assert_eq!(problem["code"], "INVALID_RECORD_STATE");
        assert_eq!(problem["receipts"], json!([record["receipt"]]));
    }
}

async fn run(cluster: &Cluster, command: &str) -> String {
    let node = &cluster.processes.addresses()[0];
    let result = CommandResult::of(&binary(), &format!("{command} --bootstrap {node}")).await;
    assert_eq!(result.code, Some(0), "{command}: {result:?}");
    result.stdout
}

/// Waits for exactly `count` dead letters, and returns the headers of each.
async fn letter_headers(topic: &Queue, count: usize) -> Vec<BTreeMap<String, String>> {
    let letters = eventually("the dead letters", || async {
        let letters = topic.read().await;
        if letters.len() == count {
            Ok(letters)
        } else {
            Err(letters.len())
        }
    });
    let letters = letters.await.into_iter().map(|(_, letter)| {
        let headers = letter.headers.into_iter();
        headers
            .map(|header| {
                (
                    header.key,
                    String::from_utf8(header.value.unwrap().to_vec()).unwrap(),
                )
            })
            .collect()
    });
    letters.collect()
}

async fn outcomes_go_through_any_node(cluster: &Cluster) {
    let queue = Queue::create(cluster, "outcomes", 3).await;
    queue.configure(&[LONG_LOCKS, KEY_ORDER]).await;
    let mut worker = HttpWorker::new(cluster, "outcomes", "outcomes");
    assert!(worker.receive("").await.is_empty());
    queue
        .produce_with(0..12, |number| Some((number % 3).to_string()), &[])
        .await;

    let mut heads = Vec::new();
    for _ in 0..3 {
        heads.push(worker.next().await);
    }
    assert!(
        worker.receive("").await.is_empty(),
        "each key has a record in progress"
    );
    for record in &heads {
        worker.finish("release", record, json!({})).await;
    }

    // The other records are released once too.
    let mut next_offsets = [0; 3];
    for _ in 0..21 {
        let record = worker.next().await;
        let next_offset = &mut next_offsets[record["partition"].as_u64().unwrap() as usize];
        assert_eq!(record["offset"], *next_offset, "{record}");
        worker.finish("renew", &record, json!({})).await;
        if record["delivery_count"] == 1 {
            worker
                .finish("release", &record, json!({"delay_ms": 1}))
                .await;
        } else {
            worker.finish("accept", &record, json!({})).await;
            *next_offset += 1;
        }
        worker.assert_stale(&record).await;
    }
    assert_eq!(queue.finished().await, 0);

    let members = cluster
        .client
        .describe_group("outcomes")
        .await
        .unwrap()
        .members;
    assert!(
        members.len() <= 6,
        "a node uses its worker again: {members:?}"
    );
}

async fn bad_requests_change_nothing(cluster: &Cluster) {
    let queue = Queue::create(cluster, "bad", 1).await;
    queue.configure(&[LONG_LOCKS]).await;
    queue.produce(0..3).await;
    let mut worker = HttpWorker::new(cluster, "bad", "bad");
    let first = worker.next().await;
    let batch = worker
        .receive("limit=100&wait_ms=30000&encoding=json")
        .await;
    assert_eq!(
        batch
            .iter()
            .map(|record| &record["value_json"])
            .collect::<Vec<_>>(),
        [1, 2]
    );

    let receipts = json!([first["receipt"]]);
    for body in [
        json!({}),
        json!({"receipts": []}),
        json!({"receipts": ["x"]}),
        json!({"receipts": [first["receipt"], batch[0]["receipt"]]}),
        json!({"receipts": receipts, "reason": "x"}),
        json!({"receipts": receipts, "delay_ms": 1}),
    ] {
        worker
            .send(HttpRequest::acknowledge("bad", "accept", &body))
            .await
            .problem(400);
    }
    for query in [
        "",
        "topic=bad&limit=101",
        "topic=no%20name",
        "topic=bad&max=1",
    ] {
        worker
            .send(HttpRequest::receive("bad", query))
            .await
            .problem(400);
    }
    worker
        .send(HttpRequest::receive("bad", "topic=misspelled"))
        .await
        .problem(404);
    worker
        .send(HttpRequest::get("/v1/queues/bad/receive?topic=bad"))
        .await
        .problem(405);
    HttpWorker::new(cluster, "other", "bad")
        .assert_stale(&first)
        .await;

    worker.finish("accept", &first, json!({})).await;
    worker.finish("accept", &batch[0], json!({})).await;
    let both = json!({"receipts": [batch[0]["receipt"], batch[1]["receipt"]]});
    let response = worker
        .send(HttpRequest::acknowledge("bad", "accept", &both))
        .await;
    assert_eq!(
        response.problem(409)["receipts"],
        json!([batch[0]["receipt"]])
    );
    assert_eq!(queue.finished().await, 0);
}

/// Q14: a record's last attempts need a worker that has no other record.
async fn an_abandoned_record_is_given_up(cluster: &Cluster) {
    let queue = Queue::create(cluster, "abandoned", 3).await;
    queue
        .configure(&[
            ("share.record.lock.duration.ms", "500"),
            ("share.delivery.count.limit", "2"),
        ])
        .await;
    queue.produce(0..1).await;

    let mut worker = HttpWorker::new(cluster, "abandoned", "abandoned");
    let first = worker.next().await;
    let second = worker.next().await;
    assert_eq!(second["delivery_count"], 2);
    worker.assert_stale(&first).await;
    assert_eq!(queue.finished().await, 1);
}

async fn letters_are_retried_once_for_their_queue(cluster: &Cluster) {
    let topic = Queue::create(cluster, "jobs", 1).await;
    topic.produce(0..3).await;
    for name in ["jobs", "audit"] {
        let flags = "--from beginning --attempts 1 --dead-letter-topic letters";
        run(
            cluster,
            &format!("queue create {name} --topic jobs {flags}"),
        )
        .await;
        Queue::new(cluster, name).configure(&[LONG_LOCKS]).await;
    }
    assert!(run(cluster, "queue list").await.contains("audit"));
    let output = run(cluster, "queue create jobs --topic jobs").await;
    assert!(
        output.contains("1 attempt,") && output.contains("letter in letters"),
        "{output}"
    );

    let mut audit = HttpWorker::new(cluster, "audit", "jobs");
    let mut worker = HttpWorker::new(cluster, "jobs", "jobs");
    let record = audit.next().await;
    audit.finish("reject", &record, json!({})).await;
    let letters = Queue::new(cluster, "letters");
    letter_headers(&letters, 1).await;
    for (action, reason) in [
        ("reject", "no address".to_owned()),
        ("release", "€".repeat(1_000)),
    ] {
        let record = worker.next().await;
        worker
            .finish(action, &record, json!({"reason": reason}))
            .await;
    }
    let in_progress = worker.next().await;

    let headers = letter_headers(&letters, 3).await;
    let reasons = headers
        .iter()
        .map(|headers| headers.get("__dlq.errors.reason").cloned());
    let expected = [None, Some("no address".to_owned()), Some("€".repeat(341))];
    assert_eq!(reasons.collect::<Vec<_>>(), expected);

    let results = join_all((0..3).map(|_| cluster.client.retry_dead_letters("jobs"))).await;
    assert_eq!(
        results
            .iter()
            .flatten()
            .map(|result| result.retried)
            .sum::<u64>(),
        2,
        "{results:?}"
    );
    for offset in 0..2 {
        let record = worker.next().await;
        assert_eq!(record["offset"], offset);
        assert_eq!(record["delivery_count"], 1);
        worker.finish("accept", &record, json!({})).await;
    }
    worker.finish("accept", &in_progress, json!({})).await;
    assert!(
        run(cluster, "queue retry jobs")
            .await
            .contains("retried 0 dead letters")
    );
    topic.finished().await;

    assert_eq!(
        topic.read().await.len(),
        3,
        "other groups get nothing again"
    );
    assert_eq!(audit.next().await["offset"], 1);
    let record = audit.next().await;
    audit.finish("reject", &record, json!({})).await;
    letter_headers(&letters, 4).await;

    // The letters name offsets that other records have now.
    cluster.client.delete_topic("jobs").await.unwrap();
    Queue::create(cluster, "jobs", 1).await;
    let output = run(cluster, "queue retry audit").await;
    assert!(
        output.contains("retried 0") && output.contains("skipped 2"),
        "{output}"
    );
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_use_http_and_dead_letters_are_retried() {
    let cluster = calm_cluster().await;
    tokio::join!(
        outcomes_go_through_any_node(&cluster),
        bad_requests_change_nothing(&cluster),
        an_abandoned_record_is_given_up(&cluster),
        letters_are_retried_once_for_their_queue(&cluster),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly: kills a node"]
async fn a_retry_survives_a_failover_and_receipts_end_with_their_node() {
    let mut cluster = small_cluster().await;
    let topic = Queue::create(&cluster, "jobs", 1).await;
    run(&cluster, "queue create jobs --topic jobs").await;
    topic.configure(&[LONG_LOCKS]).await;
    topic.produce(0..3).await;
    cluster.all_in_sync("jobs-dead-letters").await;

    let mut worker = HttpWorker::new(&cluster, "jobs", "jobs");
    for _ in 0..2 {
        let record = worker.next().await;
        worker.finish("reject", &record, json!({})).await;
    }
    letter_headers(&Queue::new(&cluster, "jobs-dead-letters"), 2).await;

    let leader: NodeId = cluster.leader("jobs", 0).await;
    let address = cluster
        .processes
        .addresses()
        .remove(leader.get() as usize - 1);
    worker.nodes = vec![address.clone()];
    let held = worker.next().await;
    run(
        &cluster,
        "topic delete-records jobs --partition 0 --before 1 --yes",
    )
    .await;
    let result = cluster.client.retry_dead_letters("jobs").await.unwrap();
    assert_eq!([result.retried, result.skipped], [1, 1]);

    worker.nodes = cluster.processes.addresses();
    worker.nodes.retain(|node| *node != address);
    cluster.processes.kill(leader).unwrap();
    for offset in 1..3 {
        let record = worker.next().await;
        assert_eq!(record["offset"], offset);
        worker.finish("accept", &record, json!({})).await;
    }
    worker.assert_stale(&held).await;
    let result = eventually("a retry", || cluster.client.retry_dead_letters("jobs")).await;
    assert_eq!([result.retried, result.skipped], [0, 0]);
}
