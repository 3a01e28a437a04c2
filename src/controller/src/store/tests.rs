//! The steps of the duties, with a directory as the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::{
    Command, CreateTopic, Envelope, LogId, MetadataImage, Origin, RegisterBroker, Tenant, Writers,
};
use quorate_quorum::Backup;
use quorate_store::{ObjectStore, Store};
use quorate_types::{
    ClusterId, DirectoryId, Incarnation, NodeId, RaftIndex, Term, Timestamp, TopicId, TopicName,
};
use tempfile::TempDir;

use crate::store::{backups, purge};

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
async fn the_three_newest_backups_are_kept_and_those_of_another_cluster_stay() {
    let (_directory, store) = new_store();
    let earlier = Writers::default().with_new(1);
    let own = earlier.with_new(2);
    let other = earlier.with_new(3);
    let path =
        |writers: &Writers, index| Backup::path(CLUSTER, writers.current(), RaftIndex::new(index));

    // The last one comes from a controller that has been replaced.
    let backups = [
        (&earlier, 500),
        (&other, 1),
        (&own, 9),
        (&own, 10),
        (&own, 100),
        (&own, 7),
    ];
    for (writers, index) in backups {
        store
            .put(&path(writers, index), vec!["x".into()])
            .await
            .unwrap();
        backups::delete_old_backups(&store, CLUSTER, |writer| own.contains(writer))
            .await
            .unwrap();
    }

    let expected = [
        path(&other, 1),
        path(&own, 9),
        path(&own, 10),
        path(&own, 100),
    ];
    assert_eq!(store.list("", None, 100).await.unwrap(), expected);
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
    let count = purge::empty_folders(&store, folders, |_| async { Ok(()) });
    assert_eq!(count.await.unwrap(), 2);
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
    let result = purge::empty_folders(&store, folders, |_| async { Ok(()) });
    result.await.unwrap_err();
    assert!(!directory.path().join("b/x").exists());
}
