//! The registry while nodes are killed, and without a quorum (I70 to I72, SR-13).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::http::{HttpConnection, HttpRequest, HttpResponse, avro_record};
use cluster_tests::{Cluster, binary_under_test, by_tier, eventually};
use futures::future::join_all;
use quorate_types::{Endpoint, NodeId};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::BINARY;

const CLIENTS_PER_NODE: usize = 2;
/// The acknowledged registrations between two kills, and also those for each subject.
const ROUND: usize = 10;

async fn try_send(node: &Endpoint, request: &HttpRequest) -> Option<HttpResponse> {
    HttpConnection::open(node)
        .await
        .ok()?
        .send(request)
        .await
        .ok()
}

/// Schemas that differ in the type of one field. Each is compatible with a version that lacks that field, and a writer's next one
/// drops it again, so only a check against an outdated version would let two of them follow each other.
fn schema(writer: usize, attempt: usize) -> String {
    let types = [
        r#""string","default":"""#,
        r#""boolean","default":false"#,
        r#""int","default":0"#,
    ];
    let marker = format!(r#"{{"name":"m{writer}_{attempt}","type":"int","default":0}}"#);
    match attempt % 2 {
        0 => avro_record(&format!(
            r#"{marker},{{"name":"contested","type":{}}}"#,
            types[writer % types.len()]
        )),
        _ => avro_record(&marker),
    }
}

fn contested_type(version: &Value) -> Option<Value> {
    let schema: Value = serde_json::from_str(version["schema"].as_str().unwrap()).unwrap();
    schema["fields"].get(1).map(|field| field["type"].clone())
}

#[derive(Default)]
struct Progress {
    acknowledged: AtomicUsize,
    refused: AtomicUsize,
    is_done: AtomicBool,
}

/// Registers schemas through one node, and returns those that were acknowledged.
async fn register_schemas(nodes: &[Endpoint], writer: usize, progress: &Progress) -> Vec<Value> {
    let mut versions = Vec::new();
    for attempt in (0..).take_while(|_| !progress.is_done.load(Ordering::Relaxed)) {
        let subject = format!("s{}", progress.acknowledged.load(Ordering::Relaxed) / ROUND);
        let request = HttpRequest::register(&subject, &schema(writer, attempt));
        match try_send(&nodes[writer % nodes.len()], &request).await {
            Some(response) if response.status == 200 => {
                let version = response.registry_ok();
                let lookup = HttpRequest::get(format!("/schemas/ids/{}", version["id"]));
                if let Some(response) = try_send(&nodes[(writer + 1) % nodes.len()], &lookup).await
                {
                    assert_ne!(response.status, 404, "another node denies {version}");
                }
                versions.push(version);
                progress.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            Some(response) if response.status == 409 => {
                progress.refused.fetch_add(1, Ordering::Relaxed);
            }
            Some(response) => drop(response.registry_error(50002)),
            // The node is down. This only limits the rate of attempts.
            None => sleep(Duration::from_millis(20)).await,
        }
    }
    versions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conflicting_schemas_on_nodes_that_are_killed_keep_ids_unique_and_versions_compatible() {
    let mut cluster = Cluster::start(&binary_under_test(BINARY)).await;
    let nodes = cluster.processes.addresses();
    let progress = Progress::default();
    let kills: u32 = by_tier(3, 30, 300);

    let wait_for_round = async || {
        let target = progress.acknowledged.load(Ordering::Relaxed) + ROUND;
        eventually("more registrations", || async {
            let count = progress.acknowledged.load(Ordering::Relaxed);
            (count >= target).then_some(()).ok_or(count)
        })
        .await;
    };
    let kill_nodes = async {
        for kill in 0..kills {
            let node = NodeId::new(kill % 3 + 1);
            wait_for_round().await;
            cluster.processes.kill(node).unwrap();
            wait_for_round().await;
            cluster.processes.start_node(node).unwrap();
            cluster.all_active().await;
        }
        progress.is_done.store(true, Ordering::Relaxed);
    };
    let writers = (0..nodes.len() * CLIENTS_PER_NODE)
        .map(|writer| register_schemas(&nodes, writer, &progress));
    let (acknowledged, ()) = tokio::join!(join_all(writers), kill_nodes);

    for node in &nodes {
        let stored = eventually("a registry with every acknowledged version", || async {
            let stored = HttpRequest::get("/schemas").send(node).await.registry_ok();
            let stored = stored.as_array().unwrap().clone();
            let missing = acknowledged
                .iter()
                .flatten()
                .find(|version| !stored.contains(version));
            missing.map_or(Ok(stored), Err)
        })
        .await;

        let mut texts = BTreeMap::new();
        for version in &stored {
            let text = texts
                .entry(version["id"].as_u64())
                .or_insert(&version["schema"]);
            assert_eq!(**text, version["schema"], "an ID has two schemas");
        }
        for [old, new] in stored.array_windows() {
            if let (Some(old_type), Some(new_type)) = (contested_type(old), contested_type(new)) {
                assert!(
                    old["subject"] != new["subject"] || old_type == new_type,
                    "{new} follows {old}"
                );
            }
        }
    }
    println!(
        "{kills} kills, {:?} versions acknowledged, {:?} refused as incompatible",
        progress.acknowledged, progress.refused
    );
}

#[tokio::test]
async fn known_schemas_are_served_without_a_quorum() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let node = cluster.address_of(NodeId::new(1));
    let register = HttpRequest::register("orders-value", r#""string""#);
    let version = eventually("a registration", || async {
        let response = register.send(&node).await;
        (response.status == 200)
            .then(|| response.registry_ok())
            .ok_or(response.body)
    })
    .await;
    for other in [2, 3] {
        cluster.processes.kill(NodeId::new(other)).unwrap();
    }

    let requests = [
        HttpRequest::get("/schemas/ids/1"),
        HttpRequest::get("/subjects/orders-value/versions/1"),
        HttpRequest::get("/subjects/orders-value/versions/latest"),
        HttpRequest::registry(
            "POST",
            "/subjects/orders-value",
            &json!({ "schema": r#"{"type":"string"}"# }),
        ),
        register,
    ];
    let unconfirmed = [
        HttpRequest::get("/schemas/ids/2"),
        HttpRequest::get("/subjects/absent/versions"),
        HttpRequest::register("absent", r#""int""#),
    ];
    let responses = join_all(
        requests
            .iter()
            .chain(&unconfirmed)
            .map(|request| request.send(&node)),
    )
    .await;

    let (served, refused) = responses.split_at(requests.len());
    for response in served {
        assert_eq!(response.registry_ok()["guid"], version["guid"]);
    }
    for response in refused {
        response.registry_error(50002);
    }
}
