//! Three nodes in one process. The disk of one is replaced by an older backup of itself (R9).

use std::path::Path;
use std::time::Duration;

use quorate_metadata::Command as MetadataCommand;
use quorate_proto::v1::consumer_client::ConsumerClient;

use crate::tests::{
    create, create_of, eventually, plan, produce, read, start, start_some, stop, url,
};

/// Copies a directory. A child process such as `cp` would inherit the listeners and locks of the other tests.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// The line with the directory id in `meta.properties`.
fn directory_id(data: &Path) -> String {
    let meta = std::fs::read_to_string(data.join("meta.properties")).unwrap();
    let line = meta.lines().find(|line| line.starts_with("directory.id="));
    line.unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_restored_disk_rejoins_by_itself_and_no_record_is_lost() {
    let root = tempfile::tempdir().unwrap();
    let (data, backup) = (root.path().join("2"), root.path().join("backup"));
    let plan = plan(3);
    let mut running = start(&plan, root.path()).await;
    let client = &plan[0].1;
    eventually("a topic is created", || create(client)).await;
    for partition in 0..6 {
        eventually("a record is acknowledged", || {
            produce(client, partition, "0")
        })
        .await;
    }
    stop(vec![running.remove(1)]).await;
    copy(&data, &backup);
    running.extend(start_some(&plan, &plan[1..2], root.path(), |_| {}).await);
    let on_all_three = async |partition: i32, value: &'static str| {
        eventually("a record is on three disks", || async {
            let answer = produce(client, partition, value).await?;
            (answer.replicas == 3)
                .then_some(())
                .ok_or(format!("{answer:?}"))
        })
        .await;
    };
    for partition in 0..6 {
        on_all_three(partition, "1").await;
    }
    let mut before = Vec::new();
    for partition in 0..6 {
        before.push(read(client, partition).await.unwrap());
    }
    stop(running).await;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    let id = directory_id(&data);

    // Node 2 starts first: no other node can have warned it before it could vote.
    let mut running = start_some(&plan, &plan[1..2], root.path(), |_| {}).await;
    // A client stays connected while node 2 restarts under its new directory id.
    let _connected = ConsumerClient::connect(url(&plan[1].1)).await.unwrap();
    running.extend(start_some(&plan, &plan[..1], root.path(), |_| {}).await);
    running.extend(start_some(&plan, &plan[2..], root.path(), |_| {}).await);
    for partition in 0..6 {
        on_all_three(partition, "2").await;
        let now = eventually("records are read", || read(client, partition)).await;
        let earlier = &before[partition as usize];
        assert_eq!(now[..earlier.len()], earlier[..]);
    }
    assert_ne!(directory_id(&data), id, "it counts as another disk");
    stop(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_controller_on_a_restored_disk_decides_nothing() {
    let root = tempfile::tempdir().unwrap();
    let backup_root = tempfile::tempdir().unwrap();
    let nodes = plan(2);
    let controllers = &nodes[..1];
    let broker_address = &nodes[1].1;
    let mut running = start_some(controllers, &nodes, root.path(), |_| {}).await;
    eventually("a topic is created", || create_of(broker_address, 1, 2)).await;
    stop(vec![running.remove(0)]).await;
    copy(&root.path().join("1"), &backup_root.path().join("1"));

    // Registering again records that the directory has seen more than its backup.
    let seen = || {
        running[0]
            .quorum
            .image()
            .broker(nodes[0].0)
            .unwrap()
            .seen_index
    };
    for _ in 0..2 {
        let seen_before = seen();
        let original = start_some(controllers, controllers, root.path(), |_| {}).await;
        eventually("the controller has registered", async || {
            original[0].ready()?;
            (seen() > seen_before)
                .then_some(())
                .ok_or(format!("seen {}", seen()))
        })
        .await;
        stop(original).await;
    }

    let restored = start_some(controllers, controllers, backup_root.path(), |_| {}).await;
    for node in [&restored[0], &running[0]] {
        eventually("the older copy is reported", async || {
            let why = node.ready().err().unwrap_or_default();
            why.contains("older copy").then_some(()).ok_or(why)
        })
        .await;

        let timeout = Duration::from_millis(300);
        let change = MetadataCommand::RequestedBy {
            client: "test".into(),
        };
        assert!(node.quorum.propose(vec![change], timeout).await.is_err());
        assert!(node.quorum.read_index_within(timeout).await.is_err());
    }
    stop(restored).await;

    running.extend(start_some(controllers, controllers, root.path(), |_| {}).await);
    eventually("a record is written", || produce(broker_address, 0, "a")).await;
    stop(running).await;
}
