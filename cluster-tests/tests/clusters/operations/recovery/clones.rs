//! Two clusters with the same ID that share an object store (TS-29, TS-31). `.ci/store` repeats these tests with a bucket.

use quorate_auth::Mode;
use std::collections::BTreeMap;
use std::fs;

use cluster_tests::eventually;
use cluster_tests::store::TestStore;

use super::from_store::{
    copy_directory, create_orders, objects_of_cluster, wait_for_backup, wait_for_status,
    wait_for_uploads, wait_until_orders_are_purged,
};
use super::machines::Machines;
use super::{create_topic, read_numbers, wait_for_isr, write_numbers};

const SAME_ID: &str = "Another cluster with the same ID has used the object store";

async fn prepare_node(store: &TestStore) -> Machines {
    let mut machines = Machines::prepare(1, &[1], Mode::Off).await;
    machines.use_store(store);
    machines
}

/// Starts a node, and waits until the numbers 1 to 10 in `orders` are uploaded.
async fn start_original(store: &TestStore) -> Machines {
    let mut original = prepare_node(store).await;
    original.start_nodes(&[1]).await;
    create_orders(&original, 1).await;
    let client = original.client(&[1]);
    write_numbers(&client, "orders", 1..=10).await;
    wait_for_uploads(&client, 2, 10).await;
    wait_for_backup(&original, store, 1).await;
    original
}

/// Stops the original, and gives a copy of its data directory to a node with other addresses.
async fn stop_and_clone(original: &mut Machines, store: &TestStore) -> Machines {
    original.kill(1).await;
    let clone = prepare_node(store).await;
    copy_directory(&original.data_dir(1), &clone.data_dir(1));
    clone
}

/// Until its quorum has the new address, a clone stops as a duplicate if it finds the original at the old one (M32).
async fn wait_for_own_address(clone: &Machines) {
    let address = clone.internal_address(1).to_string();
    eventually("the clone's quorum to have its address", || async {
        let result = clone.client(&[1]).describe_nodes().await;
        let quorum = result
            .map_err(|error| error.to_string())?
            .quorum
            .unwrap_or_default();
        let has_moved = quorum.voters.iter().any(|voter| voter.address == address);
        has_moved.then_some(()).ok_or(format!("{quorum:?}"))
    })
    .await;
}

async fn assert_unchanged(store: &TestStore, objects: &BTreeMap<String, Vec<u8>>) {
    for (path, content) in objects {
        assert!(store.read(path).await == *content, "{path} has changed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_changes_nothing_in_the_store_and_its_recovery_is_a_copy() {
    let store = TestStore::from_env();
    let mut original = start_original(&store).await;
    let id = original.cluster_id(1).await;
    let mut clone = stop_and_clone(&mut original, &store).await;

    // The clone starts first, and has records before the original does.
    clone.start_nodes(&[1]).await;
    wait_for_own_address(&clone).await;
    original.start_nodes(&[1]).await;
    let clone_client = clone.client(&[1]);
    write_numbers(&clone_client, "orders", 101..=120).await;
    create_topic(&clone_client, "staging", 1, 1).await;
    wait_for_status(&clone, SAME_ID).await;

    let client = original.client(&[1]);
    write_numbers(&client, "orders", 11..=30).await;
    wait_for_uploads(&client, 2, 30).await;
    let objects = objects_of_cluster(&store, &id).await;
    let status = original.quorate(1, "cluster status").await.success();
    assert!(!status.contains("conditional writes"), "{status}");

    // No backup has the clone's second topic, and the running original cannot be taken over.
    clone.kill(1).await;
    wait_for_backup(&clone, &store, 1).await;
    let recover = format!("--new-quorum --store {}", store.location());
    let refusal = clone.recover(1, &format!("{recover} --take-over")).await;
    assert!(refusal.text.contains("still running"), "{refusal:?}");

    let report = clone.recover(1, &recover).await.success();
    assert!(report.contains("is a copy of"), "{report}");
    clone.start_nodes(&[1]).await;
    let clone_client = clone.client(&[1]);
    wait_for_isr(&clone_client, "orders", 1).await;
    wait_for_uploads(&clone_client, 2, 30).await;
    assert_eq!(
        read_numbers(&clone_client, "orders").await,
        Vec::from_iter((1..=10).chain(101..=120))
    );

    clone_client.delete_topic("orders").await.unwrap();
    wait_until_orders_are_purged(&store, &clone.cluster_id(1).await).await;
    assert_unchanged(&store, &objects).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits 25 s for a claim to the store to expire"]
async fn an_original_gets_the_store_back_from_a_clone_that_ran_while_it_was_stopped() {
    let store = TestStore::from_env();
    let mut original = start_original(&store).await;
    let id = original.cluster_id(1).await;
    let mut clone = stop_and_clone(&mut original, &store).await;
    let objects = objects_of_cluster(&store, &id).await;

    // Nothing tells the clone from a cluster that has moved, so it uploads. It does not delete anything yet.
    clone.start_nodes(&[1]).await;
    let clone_client = clone.client(&[1]);
    write_numbers(&clone_client, "orders", 101..=120).await;
    wait_for_uploads(&clone_client, 2, 30).await;
    clone_client.delete_topic("orders").await.unwrap();
    wait_for_status(&clone, "no objects are deleted").await;

    original.start_nodes(&[1]).await;
    let client = original.client(&[1]);
    write_numbers(&client, "orders", 11..=30).await;
    wait_for_status(&original, SAME_ID).await;
    eventually("a backup without the deleted topic", || async {
        let list = format!("--from-store --store {} --output json", store.location());
        let text = clone.recover(1, &list).await.text;
        text.contains("\"topics\": 0").then_some(()).ok_or(text)
    })
    .await;

    clone.kill(1).await;
    for path in store.objects().await {
        if path.contains("/claims/") {
            store.remove(&path).await;
        }
    }
    wait_for_uploads(&client, 2, 30).await;
    assert_unchanged(&store, &objects).await;

    // The store has objects and backups of both now, and a restore picks those of the original.
    original.kill(1).await;
    fs::remove_dir_all(original.data_dir(1)).unwrap();
    let restore = format!(
        "--new-quorum --store {} --from-store {id}",
        store.location()
    );
    original.recover(1, &restore).await.success();
    original.start_nodes(&[1]).await;
    assert_eq!(
        read_numbers(&original.client(&[1]), "orders").await,
        Vec::from_iter(1..=30)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits 25 s for a claim to the store to expire"]
async fn a_replaced_cluster_that_returns_deletes_nothing() {
    let store = TestStore::from_env();
    let mut old = start_original(&store).await;
    let id = old.cluster_id(1).await;
    old.kill(1).await;
    let objects = objects_of_cluster(&store, &id).await;

    let mut new = prepare_node(&store).await;
    let location = store.location();
    let restore = format!("--new-quorum --take-over --store {location} --from-store {id}");
    new.recover(1, &restore).await.success();

    old.start_nodes(&[1]).await;
    old.client(&[1]).delete_topic("orders").await.unwrap();
    wait_for_status(&old, "has taken over this cluster's objects").await;

    new.start_nodes(&[1]).await;
    let client = new.client(&[1]);
    write_numbers(&client, "orders", 11..=20).await;
    wait_for_uploads(&client, 2, 20).await;
    assert_eq!(
        read_numbers(&client, "orders").await,
        Vec::from_iter(1..=20)
    );
    assert_unchanged(&store, &objects).await;
}
