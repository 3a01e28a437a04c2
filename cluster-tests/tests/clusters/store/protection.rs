//! `quorate cluster upload` and `quorate cluster status --protection` (TS-33).

use std::path::Path;

use cluster_tests::store::{TieredCluster, remote_end, to_map, write_records};
use cluster_tests::{CommandResult, DevCluster, eventually};
use quorate_client::{ProducerRecord, TransactionOptions};
use quorate_quorum::Backup;
use serde_json::{Value, json};

use crate::BINARY;
use crate::console::answer_to_form;
use crate::store::setup::start_cluster;

const RECORDS: u64 = 20;

/// Starts a cluster that uploads only on request, and has records in a topic of each kind.
async fn start_with_topics(nodes: u32) -> TieredCluster {
    let cluster = start_cluster(nodes).await;
    cluster.set("store-interval", "1h").await;
    cluster.create_topic("history", nodes, 1, &[]).await;
    for (name, policy) in [("local", "delete"), ("state", "compact")] {
        let config = to_map(&[("cleanup.policy", policy)]);
        cluster
            .client
            .create_topic(name, 1, 1, config)
            .await
            .unwrap();
    }

    write_records(&cluster.client, "history", nodes, 0..RECORDS, None).await;
    write_records(&cluster.client, "local", 1, 0..RECORDS, None).await;
    cluster
}

/// The entry of a topic in the output of `cluster status --protection`.
async fn protection_of(cluster: &TieredCluster, topic: &str) -> Value {
    let result = cluster
        .quorate("cluster status --protection --output json")
        .await;
    let status: Value = serde_json::from_str(&result.stdout).unwrap();
    let mut entries = status["protection"].as_array().unwrap().iter();
    entries
        .find(|entry| entry["topic"] == topic)
        .unwrap()
        .clone()
}

#[tokio::test]
async fn upload_stores_everything_and_names_what_it_cannot() {
    let mut cluster = start_with_topics(3).await;
    assert!(protection_of(&cluster, "history").await["pending_bytes"].as_u64() > Some(0));

    let output = cluster
        .quorate("cluster upload --output json")
        .await
        .success();
    let report: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(report["uploaded_partitions"], 3, "{report}");
    assert_eq!(report["compacted_topics"], json!(["state"]));
    assert_eq!(report["topics_without_remote_storage"], json!(["local"]));
    assert_eq!(remote_end(&cluster.client, "history", 2).await, RECORDS);

    let file = cluster
        .store
        .read(report["metadata_backup"].as_str().unwrap())
        .await;
    let image = Backup::decode(&file).unwrap().image;
    let ends: Vec<_> = image
        .store()
        .logs
        .values()
        .map(|log| log.end().get())
        .collect();
    assert_eq!(ends, [RECORDS; 3]);

    let mut producer = cluster
        .client
        .transactional_producer("open", TransactionOptions::default());
    let mut transaction = producer.begin().await.unwrap();
    transaction
        .send("history", ProducerRecord::default())
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    let result = cluster.quorate("cluster upload --timeout 100ms").await;
    assert_eq!(result.code, Some(1), "{result:?}");
    let reason = format!("a transaction is open at offset {RECORDS}");
    assert!(result.stdout.contains(&reason), "{result:?}");

    let first = image.store().logs.keys().next().unwrap();
    let leader = image.partition(first).unwrap().leader.unwrap();
    cluster.processes.kill(leader).unwrap();
    let result = cluster.quorate("cluster upload --timeout 100ms").await;
    assert_eq!(result.code, Some(1), "{result:?}");
    assert!(
        result
            .stdout
            .contains("history-0: it has no leader that responds"),
        "{result:?}"
    );
}

#[tokio::test]
async fn a_source_recognizes_its_standby_and_the_standby_shows_its_link() {
    let (source, standby) = tokio::join!(start_with_topics(1), DevCluster::start(BINARY, 1));
    // A new cluster cannot upload until it has confirmed its first claim (TS-31), and says so.
    eventually("the first claim on the store", || async {
        let entry = protection_of(&source, "history").await;
        (entry["protected"] == "yes").then_some(()).ok_or(entry)
    })
    .await;
    assert_eq!(protection_of(&source, "local").await["protected"], "no");

    let node = &standby.addresses[0];
    let address = &source.processes.kafka_addresses()[0];
    let create = format!("link create east --source {address} --topics local --bootstrap {node}");
    CommandResult::of(Path::new(BINARY), &create)
        .await
        .success();

    let entry = eventually("a standby that has caught up", || async {
        let entry = protection_of(&source, "local").await;
        if entry["standbys"][0]["lag"] == 0 {
            Ok(entry)
        } else {
            Err(entry)
        }
    })
    .await;
    assert_eq!(entry["protected"], "yes");
    assert_eq!(entry["standbys"][0]["link"], "east");
    let status = source
        .quorate("cluster status --protection")
        .await
        .success();
    assert!(
        status.contains("1 of 3 topics has neither a standby nor a copy"),
        "{status}"
    );

    for (path, text) in [
        (
            "/metrics",
            format!("quorate_link_copied_records_total{{link=\"east\"}} {RECORDS}"),
        ),
        (
            "/metrics",
            "quorate_link_partitions{link=\"east\",state=\"copying\"} 1".to_owned(),
        ),
        ("/links", "href=\"/links/east\"".to_owned()),
        ("/links/east", "Ready for a promotion".to_owned()),
        ("/topics/local", "read-only mirror of link".to_owned()),
    ] {
        eventually(&format!("{text} in {path}"), || async {
            let page = answer_to_form(node, &format!("GET {path}\nHost: {node}"), "").await;
            if page.contains(&text) {
                Ok(())
            } else {
                Err(page)
            }
        })
        .await;
    }
}
