//! Records the archive of a release. `.ci/upgrade --record` runs this with the release's binary.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cluster_tests::http::HttpRequest;
use cluster_tests::power::PowerCluster;
use cluster_tests::store::{TestStore, local_start, wait_until_uploaded};
use cluster_tests::{Cluster, CommandResult, eventually, produce_raw, seed};
use quorate::NodePlan;
use quorate_client::{OffsetToCommit, ProducerRecord, TransactionOptions};
use quorate_proto::v1;
use quorate_types::{Endpoint, NodeId, Offset, PartitionId};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::admin::{Admin, PASSWORD, create_certificates, schemas, values_in};
use super::archive::{self, EXPECTED, Expected};

/// The nodes call their recorded addresses when they start again, so these are ports that no other test gets.
const BASE_PORT: u16 = 4_100;
const SOURCE_PORT: u16 = 4_200;
/// The power fails when the load has had this many acknowledgments.
const LOAD_RECORDS: usize = 150;
/// The first day of the year 3000.
const FAR_FUTURE_MS: &str = "32503680000000";

/// The topics whose records never change after they are opened, and their numbers of partitions.
const STABLE_TOPICS: [(&str, u32); 8] = [
    ("orders", 3),
    ("state", 1),
    ("history", 1),
    ("avro", 1),
    ("protobuf", 1),
    ("json", 1),
    ("mirrored", 1),
    ("mailers-dead-letters", 1),
];

async fn produce(admin: &Admin, root: &Path, arguments: &str, lines: &str) {
    let file = root.join("input");
    fs::write(&file, lines).unwrap();
    let command = format!("produce {arguments} --file {}", file.display());
    admin.run(&command).await;
}

async fn fill_topics(admin: &Admin, cluster: &Cluster) {
    let root = cluster.processes.directory();
    admin.run("topic create orders --partitions 2").await;
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let arguments = format!("orders --key-separator : --header a=b --compression {codec}");
        let lines = format!("alice:{codec}-1\nbob:{codec}-2\ndave:{codec}-3\n");
        produce(admin, root, &arguments, &lines).await;
    }
    admin.run("topic add-partitions orders 3").await;
    produce(admin, root, "orders --partition 2", "added\n").await;
    let mut offset = OffsetToCommit::new("orders", PartitionId::new(0), Offset::new(2));
    offset.metadata = "a note".to_owned();
    cluster
        .client
        .alter_offsets("billing", &[offset])
        .await
        .unwrap();
    admin
        .run("group alter billing --config consumer.session.timeout.ms=20000")
        .await;

    // The cluster refuses this until all nodes have found the store.
    let tiered =
        "--config remote.storage.enable=true --config local.retention.ms=1 --config segment.ms=100";
    admin
        .run_eventually(&format!("topic create history {tiered}"))
        .await;
    for (end, value) in (1..).zip(["first", "second"]) {
        admin.write("history", json!([{"value": value}])).await;
        wait_until_uploaded(&cluster.client, "history", 1, end).await;
    }

    eventually("records that only the store has", || async {
        let start = local_start(&cluster.client, "history", 0).await;
        (start > 0).then_some(()).ok_or(start)
    })
    .await;
}

/// Leaves a compacted topic with a tombstone, from which no later compaction removes anything.
async fn fill_compacted_topic(admin: &Admin) {
    let settings = format!(
        "--config cleanup.policy=compact --config segment.ms=100 --config delete.retention.ms={FAR_FUTURE_MS}"
    );
    admin.run(&format!("topic create state {settings}")).await;
    let records = json!([
        {"key": "a", "value": "replaced"}, {"key": "b", "value": "deleted"},
        {"key": "a", "value": "kept"}, {"key": "b", "value": null},
    ]);
    admin.write("state", records).await;

    // A record that arrives after `segment.ms` closes the segment.
    tokio::time::sleep(Duration::from_millis(200)).await;
    let record = json!([{"key": "c", "value": "last"}]);
    admin.write("state", record).await;
    admin.wait_for_values("state", &["kept", "", "last"]).await;
}

/// Leaves a finished job, a dead letter, a delayed job, one that has failed once, and one that waits for that one.
async fn fill_queue(admin: &Admin) {
    admin.run("topic create jobs").await;
    admin
        .run("queue create mailers --topic jobs --key-order")
        .await;
    let delay = json!([{"key": "quorate.deliver-at", "value": FAR_FUTURE_MS}]);
    let jobs = json!([
        {"key": "a", "value": "done"}, {"key": "b", "value": "dead"},
        {"key": "c", "value": "delayed", "headers": delay},
        {"key": "d", "value": "open"}, {"key": "d", "value": "held back"},
    ]);
    admin.write("jobs", jobs).await;

    admin.work(1, "done", "accept").await;
    admin.work(1, "dead", "reject").await;
    admin.work(1, "open", "release").await;
    admin
        .wait_for_values("mailers-dead-letters", &["dead"])
        .await;
}

async fn fill_schemas(admin: &Admin, root: &Path) {
    for (subject, body) in schemas() {
        let path = format!("/subjects/{subject}/versions");
        admin
            .send(HttpRequest::registry("POST", path, &body))
            .await
            .schema_id();
    }
    admin.run("schema delete deleted --yes").await;
    admin
        .run("schema alter avro-value --compatibility full_transitive")
        .await;

    let validation = "--config confluent.value.schema.validation=true";
    admin
        .run(&format!("topic create avro protobuf json {validation}"))
        .await;
    for (topic, line) in [
        ("avro", r#"{"total": 5, "item": {"sku": "pen"}}"#),
        ("protobuf", r#"{"total": 6, "counts": {"pen": 2}}"#),
        ("json", r#"{"total": 7}"#),
    ] {
        produce(admin, root, &format!("{topic} --value-schema"), line).await;
    }
}

/// Copies a topic and a group from a second cluster, and saves that cluster's directory as `source`.
async fn fill_link(admin: &Admin, binary: &Path, root: &Path) {
    let plans = NodePlan::at_base_port(1, SOURCE_PORT).unwrap();
    let mut source = Cluster::start_at(binary, &[], plans).await;
    let source_admin = Admin::anonymous(binary, &source);
    source_admin
        .run("topic create mirrored --config retention.ms=-1")
        .await;
    source_admin
        .write("mirrored", json!([{"value": "copied"}]))
        .await;
    source_admin
        .run("group reset-offsets readers --topic mirrored --to-latest")
        .await;

    let address = source.processes.kafka_addresses().remove(0);
    admin
        .run(&format!("link create dr --source {address}"))
        .await;
    admin.run("link sync dr").await;

    source.processes.terminate(NodeId::new(1)).unwrap();
    source.stopped_cleanly(NodeId::new(1)).await;
    let data_dir = source.processes.directory().join("node-1");
    fs::rename(data_dir, root.join("source")).unwrap();
}

/// Security stays on trial, so that the other items can be checked without credentials.
async fn fill_security(admin: &Admin, root: &Path) {
    let password = root.join("password");
    fs::write(&password, PASSWORD).unwrap();
    let create = format!("user create alice --password-file {}", password.display());
    admin.run_eventually(&create).await;
    admin
        .run("acl allow alice --read --topic orders --group billing")
        .await;
    admin
        .run("quota set --user alice --producer-byte-rate 10MiB")
        .await;
    admin.run_eventually("security trial").await;
}

/// Commits one transaction, aborts one, and leaves one open with a record behind it.
async fn fill_transactions(admin: &Admin, cluster: &Cluster) {
    admin.run("topic create transfers").await;
    let options = TransactionOptions {
        timeout: Duration::from_secs(600),
        ..TransactionOptions::default()
    };
    let mut producer = cluster.client.transactional_producer("writer", options);
    for value in ["committed", "aborted", "open"] {
        let mut transaction = producer.begin().await.unwrap();
        let record = ProducerRecord {
            value: Some(value.as_bytes()),
            ..ProducerRecord::default()
        };
        transaction.send("transfers", record).await.unwrap();
        transaction.flush().await.unwrap();
        match value {
            "committed" => transaction.commit().await.unwrap(),
            "aborted" => transaction.abort().await.unwrap(),
            _ => std::mem::forget(transaction),
        }
    }
    std::mem::forget(producer);

    admin.write("transfers", json!([{"value": "behind"}])).await;
    admin.wait_for_values("transfers", &["committed"]).await;
}

/// The requests whose responses must stay the same, with the pointers to their stable parts.
fn stable_responses() -> Vec<(String, Vec<&'static str>)> {
    let offset = vec![
        "/offsets/0/topic",
        "/offsets/0/committed",
        "/offsets/0/metadata",
    ];
    let fixed = [
        ("user list", vec![""]),
        ("acl list", vec![""]),
        ("quota list", vec![""]),
        ("security", vec!["/mode"]),
        ("cluster set", vec!["/retention.ms", "/store-interval"]),
        ("group describe billing", offset.clone()),
        ("group describe readers", offset),
        ("group settings billing", vec!["/settings"]),
        ("group settings mailers", vec!["/settings"]),
        (
            "link describe dr",
            vec!["/settings", "/mirrors/0/source_topic_id"],
        ),
        ("/subjects?deleted=true", vec![""]),
        ("/subjects", vec![""]),
        ("/config/avro-value", vec![""]),
    ];

    let mut requests = Vec::from(fixed.map(|(request, pointers)| (request.to_owned(), pointers)));
    for (subject, _) in schemas() {
        let path = format!("/subjects/{subject}/versions/1?deleted=true");
        requests.push((path, vec![""]));
    }
    for (topic, partitions) in STABLE_TOPICS {
        let pointers = vec!["/config", "/topic_id", "/mirror_of_link"];
        requests.push((format!("topic describe {topic}"), pointers));
        for partition in 0..partitions {
            let path = format!("/v1/topics/{topic}/records?partition={partition}");
            requests.push((path, vec!["/records"]));
        }
    }
    requests
}

async fn record_responses(admin: &Admin) -> BTreeMap<String, BTreeMap<String, Value>> {
    let mut responses = BTreeMap::new();
    for (request, pointers) in stable_responses() {
        let response = admin.json(&request).await;
        let mut parts = BTreeMap::new();
        for pointer in pointers {
            let mut part = response.pointer(pointer).cloned().expect(&request);
            // The list of settings grows with each release, and their defaults may change.
            if let Some(settings) = part.as_array_mut() {
                settings.retain(|setting| setting["is_set"] != false);
                assert!(!settings.is_empty(), "{request}");
            }
            parts.insert(pointer.to_owned(), part);
        }
        responses.insert(request, parts);
    }
    responses
}

async fn record_cursor(admin: &Admin) -> (String, Vec<String>) {
    let page = admin.json("/v1/topics/orders/records?limit=7").await;
    let cursor = page["cursor"].as_str().unwrap();
    let rest = format!("/v1/topics/orders/records?cursor={cursor}");
    (cursor.to_owned(), values_in(&admin.json(&rest).await))
}

/// Waits until the store has a backup with all changes of the metadata so far.
async fn wait_for_backup(cluster: &Cluster, store: &TestStore) {
    let description = cluster.client.describe_nodes().await.unwrap();
    let is_current = |path: &String| {
        let index = path
            .split_once("/images/")
            .and_then(|(_, name)| name.split('-').nth(1))
            .map(str::parse::<i64>);
        matches!(index, Some(Ok(index)) if index >= description.applied_index)
    };
    eventually("a backup in the store", || async {
        let paths = store.objects().await;
        paths
            .iter()
            .any(is_current)
            .then_some(())
            .ok_or(paths.join(","))
    })
    .await;
}

/// Writes to one partition of `load` until a write fails.
async fn write_load(
    node: Endpoint,
    partition: u32,
    acknowledgments: mpsc::UnboundedSender<(u32, i64, u64)>,
) {
    let timeout = Duration::from_secs(5);
    for number in 0.. {
        match produce_raw(&node, ("load", partition), number, v1::Acks::All, timeout).await {
            Ok(Some(offset)) => acknowledgments.send((partition, offset, number)).unwrap(),
            _ => return,
        }
    }
}

/// Cuts the power of all nodes in the middle of writes, and returns those that were acknowledged.
async fn lose_power_under_load(
    cluster: &mut PowerCluster,
    rng: &mut StdRng,
) -> Vec<(u32, i64, u64)> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    for (partition, node) in (0..).zip(cluster.processes.addresses()) {
        tokio::spawn(write_load(node, partition, sender.clone()));
    }
    drop(sender);

    let mut acknowledged = Vec::new();
    while let Some(acknowledgment) = receiver.recv().await {
        acknowledged.push(acknowledgment);
        if acknowledged.len() == LOAD_RECORDS {
            cluster.lose_power(false, rng);
        }
    }
    assert!(acknowledged.len() >= LOAD_RECORDS);
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "records the archive of the release whose binary is OLD_BINARY, as root"]
async fn record_a_cluster() {
    let binary = PathBuf::from(std::env::var_os("OLD_BINARY").expect("OLD_BINARY is set"));
    let version = CommandResult::of(&binary, "--version").await.success();
    let archive = archive::archive_of(version.split_whitespace().nth(1).unwrap());
    assert!(!archive.exists(), "a released archive never changes");

    let mut rng = StdRng::seed_from_u64(seed());
    let store = TestStore::directory();
    let flags = [
        "--store",
        store.location(),
        "--snapshot-every-entries",
        "60",
    ];
    let plans = NodePlan::at_base_port(3, BASE_PORT).unwrap();
    let mut cluster = PowerCluster::start_at(&binary, &flags, plans.clone(), &mut rng).await;
    let root = cluster.processes.directory().to_owned();
    create_certificates(&binary, &root, &plans);
    let admin = Admin::root(&binary, &cluster);
    fill_security(&admin, &root).await;

    admin
        .run("cluster set retention.ms=-1 store-interval=1s")
        .await;
    fill_topics(&admin, &cluster).await;
    fill_compacted_topic(&admin).await;
    fill_queue(&admin).await;
    fill_schemas(&admin, &root).await;
    fill_link(&admin, &binary, &root).await;
    admin
        .run(&format!("cluster backup {}/backup", root.display()))
        .await;
    wait_for_backup(&cluster, &store).await;

    let responses = record_responses(&admin).await;
    let cursor = record_cursor(&admin).await;
    fill_transactions(&admin, &cluster).await;
    admin.run("topic create payments").await;
    admin.write_payment().await;
    cluster.create_in_sync("load", 3).await;
    let expected = Expected {
        responses,
        cursor,
        acknowledged: lose_power_under_load(&mut cluster, &mut rng).await,
    };

    cluster.mount_disks();
    fs::write(
        root.join(EXPECTED),
        serde_json::to_vec_pretty(&expected).unwrap(),
    )
    .unwrap();
    let mut copy = Command::new("cp");
    let status = copy.arg("-r").arg(store.location()).arg(&root).status();
    assert!(status.unwrap().success());
    archive::create(&archive, &root);
}
