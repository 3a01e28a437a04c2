//! What each release has stored opens in this build, whatever the date (OPS-28). [`archive`] describes the archives.
//!
//! Never record a released archive again, and never check less of it. If a test fails, fix the build.

mod admin;
pub(super) mod archive;
mod recording;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::http::HttpRequest;
use cluster_tests::store::TestStore;
use cluster_tests::{Cluster, CommandResult};
use quorate::{NodePlan, controllers};
use quorate_client::{ProducerRecord, TransactionOptions};
use quorate_workload::read_all;
use serde_json::{Value, json};

use self::admin::{Admin, PASSWORD, create_certificates, schemas, values_in};
use self::archive::{Expected, extract, released_archives};
use crate::BINARY;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);

fn binary() -> &'static Path {
    Path::new(BINARY)
}

/// Whether `actual` has everything in `expected`. A later build may add fields to an object, and settings to their list.
fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => expected
            .iter()
            .all(|(key, part)| actual.get(key).is_some_and(|value| contains(value, part))),
        (Value::Array(actual), Value::Array(expected)) => {
            let mut items = actual.clone();
            items.retain(|item| item["is_set"] != false);
            let mut pairs = items.iter().zip(expected);
            items.len() == expected.len() && pairs.all(|(item, part)| contains(item, part))
        }
        _ => actual == expected,
    }
}

/// Checks the recorded responses to the requests that `is_selected` accepts.
async fn check_responses(admin: &Admin, expected: &Expected, is_selected: impl Fn(&str) -> bool) {
    let mut responses = expected.responses.clone();
    responses.retain(|request, _| is_selected(request));
    assert!(!responses.is_empty());

    for (request, parts) in responses {
        let response = admin.json(&request).await;
        for (pointer, part) in parts {
            let actual = response.pointer(&pointer).unwrap_or(&Value::Null);
            assert!(
                contains(actual, &part),
                "{request}: {response}\nhas lost {pointer}: {part}"
            );
        }
    }
}

async fn inspect(arguments: &str, data_dir: &Path) -> Vec<Value> {
    let command = format!("log {arguments} {} --output json", data_dir.display());
    let output = CommandResult::of(binary(), &command).await.success();
    let values = serde_json::Deserializer::from_str(&output).into_iter();
    values.map(Result::unwrap).collect()
}

/// Checks that opening a node has to replay the journal, and a Raft log beyond its snapshot.
async fn check_needs_recovery(data_dir: &Path) {
    let report = inspect("verify", data_dir).await.remove(0);
    assert!(report.to_string().contains("in the journal"), "{report}");

    let lines = inspect("dump", data_dir).await;
    let metadata = lines.iter().find(|line| line["kind"] == "metadata");
    let index_at = |pointer| metadata.unwrap().pointer(pointer).unwrap().as_u64();
    assert!(index_at("/last/index") > index_at("/snapshot/last/index"));
}

async fn check_load(cluster: &Cluster, expected: &Expected) {
    let stored = read_all(&cluster.client, "load").await.unwrap();
    let stored: BTreeSet<_> = stored
        .iter()
        .map(|record| (record.partition, record.offset, record.number))
        .collect();
    let acknowledged = BTreeSet::from_iter(expected.acknowledged.iter().copied());
    assert_eq!(&acknowledged - &stored, BTreeSet::new());
}

async fn check_cursor(admin: &Admin, expected: &Expected) {
    let (cursor, mut values) = expected.cursor.clone();
    admin.write("orders", json!([{"value": "zzz"}])).await;
    values.push("zzz".to_owned());

    let page = format!("/v1/topics/orders/records?cursor={cursor}");
    assert_eq!(values_in(&admin.json(&page).await), values);
}

async fn check_queue(admin: &Admin) {
    assert_eq!(admin.work(10, "open", "accept").await["delivery_count"], 2);
    admin.work(10, "held back", "accept").await;
    admin.run("queue retry mailers").await;
    admin.work(10, "dead", "accept").await;

    let queue = admin.json("queue describe mailers").await;
    assert_eq!(queue["offsets"][0]["queue"]["delayed"], 1, "{queue}");
}

/// The open transaction is aborted by its timeout, or else by its producer's successor.
async fn check_transactions(admin: &Admin, cluster: &Cluster) {
    let values = admin.values("transfers", "--isolation uncommitted").await;
    assert_eq!(values, ["committed", "aborted", "open", "behind"]);

    let options = TransactionOptions::default();
    let mut producer = cluster.client.transactional_producer("writer", options);
    let mut transaction = producer.begin().await.unwrap();
    let record = ProducerRecord {
        value: Some(b"later"),
        ..ProducerRecord::default()
    };
    transaction.send("transfers", record).await.unwrap();
    transaction.commit().await.unwrap();
    admin
        .wait_for_values("transfers", &["committed", "behind", "later"])
        .await;
}

async fn check_schemas(admin: &Admin) {
    let schemas = schemas();
    for (id, (_, body)) in (1..).zip(&schemas) {
        let request = HttpRequest::registry("POST", format!("/subjects/copy-{id}/versions"), body);
        assert_eq!(admin.send(request).await.schema_id(), id, "{body}");
    }
    let response = admin.send(HttpRequest::register("new", r#""long""#)).await;
    assert_eq!(response.schema_id() as usize, schemas.len() + 1);

    let request = HttpRequest::write("avro", "", "text/plain", "no schema");
    assert_eq!(admin.send(request).await.status / 100, 4);
}

/// The link recognizes its source at a new address, and continues where it was.
async fn check_link(admin: &Admin, root: &Path) {
    let prepare =
        |directory: &Path| fs::rename(root.join("source"), directory.join("node-1")).unwrap();
    let source = Cluster::start_one_in(binary(), &[], prepare).await;
    let source_admin = Admin::anonymous(binary(), &source);
    source_admin
        .write("mirrored", json!([{"value": "later"}]))
        .await;

    let address = source.processes.kafka_addresses().remove(0);
    admin
        .run(&format!("link alter dr --source {address}"))
        .await;
    admin
        .wait_for_values("mirrored", &["copied", "later"])
        .await;
}

async fn check_login(admin: &Admin) {
    admin.run_eventually("security on --force").await;
    let read = |topic, password| {
        format!("consume {topic} --from beginning --exit-at-end --user alice:{password}")
    };

    admin.run(&read("orders", PASSWORD)).await;
    assert_eq!(admin.try_run(&read("orders", "wrong")).await.code, Some(1));
    assert_eq!(admin.try_run(&read("state", PASSWORD)).await.code, Some(1));
}

/// A retry within the key's lifetime is not written, and a later one is. Either way, the key must yield the same header.
async fn check_idempotency_key(data_dir: &Path) {
    let lines = inspect("dump --partition payments-0", data_dir).await;
    let headers: BTreeSet<_> = lines
        .iter()
        .filter(|line| line["kind"] == "batch")
        .map(|batch| {
            ["producer_id", "producer_epoch", "base_sequence"]
                .map(|key| batch[key].as_u64().unwrap())
        })
        .collect();
    assert_eq!(headers.len(), 1, "{lines:?}");
}

/// Extracts an archive into `root`, moves its objects to `store`, and gives the nodes certificates.
fn unpack(archive: &Path, root: &Path, store: &TestStore, plans: &[NodePlan]) {
    extract(archive, root);
    fs::rename(root.join("store"), store.location()).unwrap();
    create_certificates(binary(), root, plans);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_item_of_a_released_cluster_is_kept_through_the_upgrade() {
    for archive in released_archives() {
        let copy = tempfile::tempdir().unwrap();
        extract(&archive, copy.path());
        check_needs_recovery(&copy.path().join("node-1")).await;

        let store = TestStore::directory();
        let flags = ["--store", store.location()];
        let plans = NodePlan::on_free_ports(3).unwrap();
        let prepare = |root: &Path| unpack(&archive, root, &store, &plans);
        let mut cluster = Cluster::start_at_in(binary(), &flags, plans.clone(), prepare).await;
        let root = cluster.processes.directory().to_owned();
        let expected = Expected::read(&root);
        let admin = Admin::root(binary(), &cluster);
        cluster.all_in_sync("load").await;
        check_responses(&admin, &expected, |_| true).await;

        admin.run_eventually("cluster upgrade finish").await;
        check_responses(&admin, &expected, |_| true).await;
        check_load(&cluster, &expected).await;
        check_cursor(&admin, &expected).await;
        check_queue(&admin).await;
        check_transactions(&admin, &cluster).await;
        check_schemas(&admin).await;
        check_link(&admin, &root).await;
        admin.write_payment().await;
        check_login(&admin).await;

        assert_eq!(cluster.processes.stop(STOP_TIMEOUT).await.unwrap(), []);
        for node in cluster.processes.node_ids() {
            let data_dir = root.join(format!("node-{node}"));
            inspect("verify", &data_dir).await;
            check_idempotency_key(&data_dir).await;
        }
    }
}

/// Starts nodes with empty disks, the first of them from a backup of the archive, which `flags_of` selects.
async fn restore(
    archive: &Path,
    store: &TestStore,
    node_count: u32,
    flags_of: impl Fn(&Path) -> String,
) -> Cluster {
    let plans = NodePlan::on_free_ports(node_count).unwrap();
    let prepare = |root: &Path| {
        let lost = root.join("lost");
        extract(archive, &lost);
        fs::rename(lost.join("store"), store.location()).unwrap();
        create_certificates(binary(), root, &plans);

        let mut command = Command::new(binary());
        command
            .args(["recover", "--yes", "--node-id", "1"])
            .args(flags_of(&lost).split(' '))
            .args(["--store", store.location()])
            .args(["--controllers", &controllers(&plans)])
            .args(["--internal-listen", &plans[0].internal.to_string()])
            .arg("--data-dir")
            .arg(root.join("node-1"));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let flags = ["--store", store.location()];
    Cluster::start_at_in(binary(), &flags, plans.clone(), prepare).await
}

/// Whether a request asks only for what every backup has. Without the disks, the records of most topics are gone.
fn is_metadata(request: &str) -> bool {
    let prefixes = [
        "user ",
        "acl ",
        "quota ",
        "group settings ",
        "/subjects",
        "/config",
    ];
    prefixes.iter().any(|prefix| request.starts_with(prefix))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_of_a_released_cluster_is_restored() {
    for archive in released_archives() {
        let store = TestStore::directory();
        let flags_of = |_: &Path| {
            let folder = fs::read_dir(store.location()).unwrap().next().unwrap();
            let cluster_id = folder.unwrap().file_name();
            format!(
                "--new-quorum --nodes 1 --from-store {}",
                cluster_id.display()
            )
        };
        let cluster = restore(&archive, &store, 1, flags_of).await;

        let expected = Expected::read(&cluster.processes.directory().join("lost"));
        let admin = Admin::root(binary(), &cluster);
        admin.wait_for_values("history", &["first", "second"]).await;
        let is_restored = |request: &str| is_metadata(request) || request.contains("history");
        check_responses(&admin, &expected, is_restored).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_file_of_a_released_cluster_is_restored() {
    for archive in released_archives() {
        let store = TestStore::directory();
        let flags_of = |lost: &Path| format!("--lost 2,3 --image {}/backup", lost.display());
        let cluster = restore(&archive, &store, 3, flags_of).await;

        let expected = Expected::read(&cluster.processes.directory().join("lost"));
        check_responses(&Admin::root(binary(), &cluster), &expected, is_metadata).await;
    }
}
