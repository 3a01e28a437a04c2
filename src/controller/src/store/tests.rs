//! The steps of the duties, with a directory as the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::{
    Command, CreateTopic, Envelope, LogId, MetadataImage, Origin, RegisterBroker, Tenant,
};
use quorate_store::{ObjectStore, Store};
use quorate_types::{
    ClusterId, DirectoryId, Incarnation, NodeId, RaftIndex, Term, Timestamp, TopicId, TopicName,
};
use tempfile::TempDir;

use crate::store::{backups, marker, purge};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
const ORIGIN: Origin = Origin {
    node: NodeId::new(1),
    directory: DirectoryId::from_bytes([1; 16]),
    incarnation: Incarnation {
        start: 1,
        random: 1,
    },
};

fn new_store() -> (TempDir, Store) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::new(directory.path().to_str().unwrap()).unwrap();
    (directory, store)
}

/// The paths of the cluster's objects, without the cluster's ID.
async fn objects(store: &Store) -> Vec<String> {
    let paths = store.list(&CLUSTER.to_string(), None, 100).await.unwrap();
    paths
        .iter()
        .map(|path| path.split_once('/').unwrap().1.to_owned())
        .collect()
}

fn after(image: &MetadataImage, command: Command) -> MetadataImage {
    let index = image.applied().index.get() + 1;
    let envelope = Envelope {
        origin: ORIGIN,
        sequence: index,
        required_term: None,
        time: Timestamp::from_millis(0),
        commands: vec![command],
    };
    let at = LogId {
        term: Term::new(1),
        index: RaftIndex::new(index),
    };

    let mut image = image.clone();
    image.apply(&envelope, at);
    image
}

#[tokio::test]
async fn a_controller_deletes_only_the_markers_before_its_own() {
    let (_directory, store) = new_store();
    for number in [9, 10, 11] {
        marker::write_marker(&store, CLUSTER, number).await.unwrap();
    }

    marker::delete_earlier_markers(&store, CLUSTER, 10)
        .await
        .unwrap();
    assert_eq!(objects(&store).await, ["marker-10", "marker-11"]);
}

#[tokio::test]
async fn the_backups_with_the_three_highest_indexes_are_kept() {
    let (_directory, store) = new_store();
    // The last one comes from a controller that has been replaced.
    for index in [8, 9, 10, 100, 7] {
        let index = RaftIndex::new(index);
        backups::write_backup(&store, CLUSTER, index, vec![1])
            .await
            .unwrap();
        backups::delete_old_backups(&store, CLUSTER).await.unwrap();
    }

    let expected = [9, 10, 100].map(|index| format!("images/{index:020}"));
    assert_eq!(objects(&store).await, expected);
}

#[test]
fn a_new_topic_is_backed_up_sooner_than_other_changes() {
    let node = ORIGIN.node;
    let address = "localhost:7070".parse().unwrap();
    let broker = RegisterBroker::new(node, ORIGIN.directory, ORIGIN.incarnation, address);
    let old = after(&MetadataImage::new(), Command::RegisterBroker(broker));
    let is_due = |new, seconds| backups::is_due(&old, new, Duration::from_secs(seconds));
    assert!(!is_due(&old, 3_600));

    let epoch = old.broker(node).unwrap().epoch;
    let unfenced = after(&old, Command::UnfenceBroker { node, epoch });
    assert!(!is_due(&unfenced, 599));
    assert!(is_due(&unfenced, 600));

    let create = CreateTopic {
        name: TopicName::new("orders").unwrap(),
        topic_id: TopicId::from_bytes([2; 16]),
        partitions: 1,
        replication_factor: 1,
        seed: 0,
        config: BTreeMap::new(),
        assignment: Vec::new(),
        tenant: Tenant::Privileged,
    };
    let with_topic = after(&unfenced, Command::CreateTopic(create));
    assert!(!is_due(&with_topic, 4));
    assert!(is_due(&with_topic, 5));
}

#[tokio::test]
async fn emptying_a_folder_spares_those_whose_names_start_alike() {
    let (_directory, store) = new_store();
    for path in [
        "orders.5/0/a",
        "orders.5/1/b",
        "orders.5.6/0/c",
        "orders.51/0/d",
    ] {
        store
            .put(&format!("{CLUSTER}/{path}"), vec!["x".into()])
            .await
            .unwrap();
    }

    let folders = BTreeSet::from(["orders.5", "empty.1"].map(|name| format!("{CLUSTER}/{name}")));
    assert_eq!(purge::empty_folders(&store, folders).await.unwrap(), 2);
    assert_eq!(objects(&store).await, ["orders.5.6/0/c", "orders.51/0/d"]);
}

#[tokio::test]
async fn a_folder_that_cannot_be_listed_spares_no_other() {
    let (directory, store) = new_store();
    store.put("b/x", vec!["x".into()]).await.unwrap();
    // Unlike a missing permission, a loop of links also stops the super user.
    std::fs::create_dir(directory.path().join("a")).unwrap();
    std::os::unix::fs::symlink(".", directory.path().join("a/loop")).unwrap();

    let folders = BTreeSet::from(["a", "b"].map(str::to_owned));
    purge::empty_folders(&store, folders).await.unwrap_err();
    assert!(!directory.path().join("b/x").exists());
}
