//! The data directory and the object store of a single node of 1.0.0-rc.2 that has stopped cleanly. Later builds must open
//! the directory, and restore the cluster from the store alone (OPS-28). The archive holds:
//!
//! - `node-1`, the data directory;
//! - `store`, with the marker (TS-2), the objects of one topic (TS-4) and the backups of the metadata (TS-26);
//! - `expected.txt`, what clients saw when it was recorded;
//! - `expected-from-store.txt`, the same without the topic that has no remote storage.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::store::{TestStore, wait_until_uploaded};
use cluster_tests::{Cluster, CommandResult, DevCluster, eventually};
use quorate::{NodePlan, controllers};
use quorate_client::{
    Client, Compression, OffsetToCommit, ProducerOptions, ProducerRecord, TransactionOptions,
};
use quorate_metadata::MAX_LEVEL;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::{NodeId, Offset, PartitionId};

use crate::BINARY;
use crate::operations::recorded_cluster::archive::extract;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/data/1.0.0-rc.2.tar.gz");
const EXPECTED: &str = "expected.txt";
const EXPECTED_FROM_STORE: &str = "expected-from-store.txt";
const STORE: &str = "store";
const GROUP: &str = "readers";
const NODE: NodeId = NodeId::new(1);
/// The topic with remote storage.
const EVENTS: &str = "events";
/// The compacted topic.
const STATE: &str = "state";
/// Each topic has one partition.
const TOPICS: [&str; 2] = [EVENTS, STATE];

/// Extracts the archive into `root`, and moves its objects to `store`, which must be an empty directory.
fn unpack(root: &Path, store: &TestStore) {
    extract(Path::new(ARCHIVE), root);
    fs::rename(root.join(STORE), store.location()).unwrap();
}

/// Replaces the data directory in `root` with one that is restored from the store.
fn restore(root: &Path, store: &TestStore, nodes: &[NodePlan]) {
    let data_dir = root.join("node-1");
    fs::remove_dir_all(&data_dir).unwrap();
    let cluster_folder = fs::read_dir(store.location()).unwrap().next().unwrap();

    let mut command = Command::new(BINARY);
    command
        .args(["recover", "--new-quorum", "--from-store"])
        .arg(cluster_folder.unwrap().file_name())
        .args(["--store", store.location(), "--node-id", "1"])
        .args(["--controllers", &controllers(nodes)])
        .args(["--internal-listen", &nodes[0].internal.to_string()])
        .arg("--data-dir")
        .arg(data_dir);
    assert!(command.status().unwrap().success(), "{command:?}");
}

async fn stop_and_verify(cluster: &mut Cluster) {
    cluster.processes.terminate(NODE).unwrap();
    cluster.stopped_cleanly(NODE).await;
    let data_dir = cluster.processes.directory().join("node-1");
    let verify = format!("log verify {}", data_dir.display());
    CommandResult::of(Path::new(BINARY), &verify)
        .await
        .success();
}

/// Lists the topics' settings and records, and the committed offsets.
async fn contents(cluster: &Cluster, topics: &[&str]) -> String {
    let mut lines = Vec::new();
    for name in topics {
        cluster.all_in_sync(name).await;
        let topic = cluster.client.describe_topic(name).await.unwrap();
        let policy = topic
            .settings
            .iter()
            .find(|setting| setting.name == "cleanup.policy");
        lines.push(format!("topic {name}: {}", policy.unwrap().value));

        for isolation in ["committed", "uncommitted"] {
            let arguments = format!(
                "consume {name} --from beginning --exit-at-end --isolation {isolation} \
                 --format {{offset}}/{{timestamp_ms}}/{{key}}={{value}} --bootstrap {}",
                cluster.address_of(NODE)
            );
            let records = CommandResult::of(Path::new(BINARY), &arguments)
                .await
                .success();
            lines.extend(
                records
                    .lines()
                    .map(|record| format!("{isolation} {record}")),
            );
        }
    }

    for offset in eventually("the offsets", || cluster.client.committed_offsets(GROUP)).await {
        lines.push(format!(
            "{GROUP} {}-{}: {}",
            offset.topic, offset.partition, offset.offset
        ));
    }
    lines.join("\n")
}

fn record<'a>(key: &'a str, value: &'a str) -> ProducerRecord<'a> {
    ProducerRecord {
        key: Some(key.as_bytes()),
        value: Some(value.as_bytes()),
        ..ProducerRecord::default()
    }
}

/// Writes plain and compressed batches, a committed and an aborted transaction, and offsets. Keys are unique for each
/// `round`, so compaction removes nothing.
async fn write(client: &Client, round: &str) {
    for topic in TOPICS {
        for compression in [Compression::None, Compression::Zstd] {
            let producer = client.producer(ProducerOptions {
                compression,
                ..ProducerOptions::default()
            });
            let key = format!("{round}-{compression:?}");
            let delivery = producer.send(topic, record(&key, "plain")).await.unwrap();
            delivery.wait().await.unwrap();
        }
    }

    let mut producer = client.transactional_producer("writer", TransactionOptions::default());
    let mut transaction = producer.begin().await.unwrap();
    transaction
        .send(EVENTS, record(round, "aborted"))
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    transaction.abort().await.unwrap();
    let mut transaction = producer.begin().await.unwrap();
    transaction
        .send(EVENTS, record(round, "committed"))
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let offset = OffsetToCommit::new(EVENTS, PartitionId::new(0), Offset::new(2));
    client.alter_offsets(GROUP, &[offset]).await.unwrap();
}

/// Waits until readers see the last transaction of [`write`], and returns the [`contents`].
async fn contents_after(cluster: &Cluster, round: &str) -> String {
    let last_record = format!("/{round}=committed");
    eventually("the transaction's marker", || async {
        let text = contents(cluster, &TOPICS).await;
        let is_complete = text.matches(&last_record).count() == 2;
        if is_complete { Ok(text) } else { Err(text) }
    })
    .await
}

/// Waits until the store has all committed records of [`EVENTS`].
async fn wait_for_uploads(client: &Client) {
    let lookup = || client.list_offset(EVENTS, PartitionId::new(0), Position::Latest(Latest {}));
    let end = eventually("the end of the log", lookup).await.unwrap();
    wait_until_uploaded(client, EVENTS, 1, end.unsigned_abs()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recorded_data_directory_is_read_and_written() {
    let store = TestStore::directory();
    let flags = ["--store", store.location()];
    let prepare = |root: &Path| unpack(root, &store);
    let mut cluster = Cluster::start_one_in(Path::new(BINARY), &flags, prepare).await;
    let root = cluster.processes.directory().to_owned();
    let expected = fs::read_to_string(root.join(EXPECTED)).unwrap();
    assert_eq!(contents(&cluster, &TOPICS).await, expected);

    write(&cluster.client, "later").await;
    contents_after(&cluster, "later").await;
    stop_and_verify(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits 25 s for a claim to the store to expire"]
async fn the_recorded_data_directory_continues_its_uploads() {
    let store = TestStore::directory();
    let flags = ["--store", store.location()];
    let prepare = |root: &Path| unpack(root, &store);
    let mut cluster = Cluster::start_one_in(Path::new(BINARY), &flags, prepare).await;

    write(&cluster.client, "later").await;
    contents_after(&cluster, "later").await;
    // The node uploads only if it finds the recorded marker, which nothing writes again.
    wait_for_uploads(&cluster.client).await;
    stop_and_verify(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recorded_store_is_restored_and_read() {
    let store = TestStore::directory();
    let flags = ["--store", store.location()];
    let nodes = NodePlan::on_free_ports(1).unwrap();
    let prepare = |root: &Path| {
        unpack(root, &store);
        restore(root, &store, &nodes);
    };
    let cluster = Cluster::start_at_in(Path::new(BINARY), &flags, nodes.clone(), prepare).await;

    let root = cluster.processes.directory();
    let expected = fs::read_to_string(root.join(EXPECTED_FROM_STORE)).unwrap();
    assert_eq!(contents(&cluster, &[EVENTS]).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_finishes_the_upgrade_of_the_recorded_data_directory() {
    let prepare = |root: &Path| extract(Path::new(ARCHIVE), root);
    let cluster = DevCluster::start_in(BINARY, 1, prepare).await;

    let description = cluster.client().describe_nodes().await.unwrap();
    assert_eq!(description.feature_level, MAX_LEVEL);
    let offsets = cluster.client().committed_offsets(GROUP).await.unwrap();
    assert_eq!(offsets[0].offset, 2);
}
