//! `quorate topic restore`, and what the active controller writes to and deletes from the store of `quorate dev`.

use std::path::{Path, PathBuf};

use cluster_tests::{CommandResult, DevCluster, eventually};
use quorate_client::ProducerRecord;

use crate::BINARY;

async fn run(dev: &DevCluster, command: &str) -> CommandResult {
    let arguments = format!("{command} --bootstrap {}", dev.addresses[0]);
    CommandResult::of(Path::new(BINARY), &arguments).await
}

async fn refusal_of(dev: &DevCluster, command: &str) -> String {
    let result = run(dev, command).await;
    assert_eq!(result.code, Some(1), "{result:?}");
    result.stderr
}

/// All files below a directory. One that is being deleted counts as empty.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    entries
        .flat_map(|entry| match entry.path() {
            path if path.is_dir() => files_in(&path),
            path => vec![path],
        })
        .collect()
}

/// The number of objects whose path in the store contains `text`.
fn count_objects(dev: &DevCluster, text: &str) -> usize {
    let files = files_in(&dev.notes().join("data/store"));
    files
        .iter()
        .filter(|path| path.to_string_lossy().contains(text))
        .count()
}

/// Writes a record to the topic's only partition, and waits until it is in the store.
async fn write_and_upload(dev: &DevCluster, topic: &str, value: &str) {
    let client = dev.client();
    let record = ProducerRecord {
        key: None,
        value: Some(value.as_bytes()),
        headers: &[],
        partition: None,
        timestamp: None,
    };
    let response = eventually("the write", || client.produce_record(topic, None, &record)).await;

    eventually("the upload", || async {
        let description = client
            .describe_topic(topic)
            .await
            .map_err(|error| error.to_string())?;
        let remote = description.partitions[0].log.and_then(|log| log.remote);
        match remote.map(|remote| remote.end_offset) {
            end if end > response.base_offset => Ok(()),
            end => Err(format!("the remote log ends at {end:?}")),
        }
    })
    .await;
}

async fn consume(dev: &DevCluster, topic: &str) -> String {
    run(
        dev,
        &format!("consume {topic} --from beginning --exit-at-end"),
    )
    .await
    .success()
}

#[tokio::test]
async fn a_deleted_topic_is_restored_within_the_grace_period_and_purged_without_one() {
    let dev = DevCluster::start(BINARY, 1).await;
    run(&dev, "cluster set store-interval=1s").await.success();
    let create = "topic create events --config remote.storage.enable=true";
    eventually("the node to find its store", || async {
        let result = run(&dev, create).await;
        if result.code == Some(0) {
            Ok(())
        } else {
            Err(result.stderr)
        }
    })
    .await;
    write_and_upload(&dev, "events", "first").await;
    let records = consume(&dev, "events").await;

    let deleted = run(&dev, "topic delete events").await.success();
    assert!(
        deleted.contains("for 1 d, `quorate topic restore events`"),
        "{deleted}"
    );
    let listed = run(&dev, "topic list --deleted").await.success();
    assert!(listed.contains("events"), "{listed}");
    let misspelled = refusal_of(&dev, "topic restore event").await;
    assert!(
        misspelled.contains("can be restored: events"),
        "{misspelled}"
    );
    let taken = refusal_of(&dev, "topic restore events --as demo").await;
    assert!(taken.contains("topic demo already exists"), "{taken}");

    run(&dev, "topic restore events --as old").await.success();
    write_and_upload(&dev, "old", "second").await;
    let restored = consume(&dev, "old").await;
    assert!(
        restored.starts_with(&format!("{records}second\n")),
        "{restored}"
    );
    let repeated = refusal_of(&dev, "topic restore events").await;
    assert!(repeated.contains("No topic can be restored"), "{repeated}");

    run(&dev, "cluster set store-grace=0").await.success();
    assert_eq!(
        run(&dev, "topic delete old").await.success(),
        "deleted topic old\n"
    );
    eventually("only the marker and the backups to remain", || async {
        match ["/events.", "/old.", "/marker-", "/images/"].map(|text| count_objects(&dev, text)) {
            [0, 0, markers, 1..=3] if markers > 0 => Ok(()),
            counts => Err(format!("{counts:?}")),
        }
    })
    .await;
}
