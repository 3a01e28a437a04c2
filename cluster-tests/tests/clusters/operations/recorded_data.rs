//! Each release records the data directory of a small one-node cluster, and later builds must open it (OPS-28).
//!
//! The archives are in `golden/data`. An archive holds the directory `node-1`, and `expected.txt`: what clients saw
//! when it was recorded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::{Cluster, CommandResult, eventually};
use quorate_client::{
    Client, Compression, OffsetToCommit, ProducerOptions, ProducerRecord, TransactionOptions,
};
use quorate_types::{NodeId, Offset, PartitionId};

use crate::BINARY;

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/data");
const EXPECTED: &str = "expected.txt";
const GROUP: &str = "readers";
const NODE: NodeId = NodeId::new(1);
/// Each topic has one partition and this cleanup policy.
const TOPICS: [(&str, &str); 2] = [("events", "delete"), ("state", "compact")];

fn tar(action: &str, archive: &Path, directory: &Path, names: &[&str]) {
    let mut command = Command::new("tar");
    command.args([
        action,
        "--gzip",
        "--sparse",
        "--no-same-owner",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
    ]);
    command
        .arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(directory)
        .args(names);
    assert!(command.status().unwrap().success(), "{command:?}");
}

async fn stop(cluster: &mut Cluster) {
    cluster.processes.terminate(NODE).unwrap();
    cluster.stopped_cleanly(NODE).await;
}

/// Lists the topics' settings and records, and the committed offsets.
async fn contents(cluster: &Cluster) -> String {
    let mut lines = Vec::new();
    for (name, _) in TOPICS {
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
    for (topic, _) in TOPICS {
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
        .send("events", record(round, "aborted"))
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    transaction.abort().await.unwrap();
    let mut transaction = producer.begin().await.unwrap();
    transaction
        .send("events", record(round, "committed"))
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let offset = OffsetToCommit::new("events", PartitionId::new(0), Offset::new(2));
    client.alter_offsets(GROUP, &[offset]).await.unwrap();
}

/// Waits until readers see the last transaction of [`write`], and returns the [`contents`].
async fn contents_after(cluster: &Cluster, round: &str) -> String {
    let last_record = format!("/{round}=committed");
    eventually("the transaction's marker", || async {
        let text = contents(cluster).await;
        let is_complete = text.matches(&last_record).count() == 2;
        if is_complete { Ok(text) } else { Err(text) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_recorded_data_directories_are_read_and_written() {
    let entries = fs::read_dir(ARCHIVES).unwrap();
    let archives: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!archives.is_empty());

    for archive in archives {
        println!(
            "{}; CONTRIBUTING.md says when to record it again",
            archive.display()
        );
        let unpack = |root: &Path| tar("--extract", &archive, root, &[]);
        let mut cluster = Cluster::start_one_in(Path::new(BINARY), &[], unpack).await;
        let root = cluster.processes.directory().to_owned();
        let expected = fs::read_to_string(root.join(EXPECTED)).unwrap();
        assert_eq!(contents(&cluster).await, expected);

        write(&cluster.client, "later").await;
        contents_after(&cluster, "later").await;
        stop(&mut cluster).await;
        let verify = format!("log verify {}", root.join("node-1").display());
        CommandResult::of(Path::new(BINARY), &verify)
            .await
            .success();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "overwrites the golden file of this version"]
async fn record_a_data_directory() {
    // The directory gets both a snapshot of the metadata and entries after it.
    let flags = ["--snapshot-every-entries", "10"];
    let mut cluster = Cluster::start_one_in(Path::new(BINARY), &flags, |_| {}).await;
    for (name, policy) in TOPICS {
        let config = [("cleanup.policy", policy), ("retention.ms", "-1")];
        let config = config.map(|(key, value)| (key.to_owned(), value.to_owned()));
        cluster
            .client
            .create_topic(name, 1, 1, config.into())
            .await
            .unwrap();
    }
    write(&cluster.client, "first").await;
    stop(&mut cluster).await;

    cluster.processes.start_node(NODE).unwrap();
    cluster.all_active().await;
    write(&cluster.client, "second").await;
    let expected = contents_after(&cluster, "second").await;
    println!("{expected}");
    stop(&mut cluster).await;

    let root = cluster.processes.directory();
    fs::write(root.join(EXPECTED), expected).unwrap();
    fs::create_dir_all(ARCHIVES).unwrap();
    let archive = format!("{ARCHIVES}/{}.tar.gz", env!("CARGO_PKG_VERSION"));
    tar("--create", Path::new(&archive), root, &["node-1", EXPECTED]);
}
