//! A store that fails, a node that lacks it, restarts, and disks that fill up (TS-2, TS-7, TS-10, TS-30).

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster_tests::queues::restart_node;
use cluster_tests::store::{
    RECORD_BYTES, TestStore, TieredCluster, check_records, to_map, wait_until_uploaded,
    write_records,
};
use cluster_tests::{Cluster, eventually, metric, ready};
use quorate_client::Detail;
use quorate_proto::v1;
use quorate_types::NodeId;

use crate::store::setup::{ROUND, binary, start_cluster};

const TOPIC: &str = "events";

/// Makes a directory unavailable until the result is moved back.
fn move_away(store: &TestStore) -> PathBuf {
    let elsewhere = Path::new(store.location()).with_extension("away");
    std::fs::rename(store.location(), &elsewhere).unwrap();
    elsewhere
}

async fn wait_for_findings(cluster: &Cluster, is_expected: impl Fn(&str) -> bool) {
    eventually("other findings", || async {
        let description = cluster.client.describe_state(Detail::Summary).await;
        let findings = description.map_err(|error| error.to_string())?.findings;
        let findings = format!("{findings:?}");
        is_expected(&findings).then_some(()).ok_or(findings)
    })
    .await;
}

async fn wait_for_remote_log(
    cluster: &Cluster,
    what: &str,
    is_expected: impl Fn(&v1::RemoteLogDescription) -> bool,
) {
    eventually(what, || async {
        let description = cluster.client.describe_topic(TOPIC).await;
        let description = description.map_err(|error| error.to_string())?;
        let log = description.partitions[0].log.as_ref();
        match log.and_then(|log| log.remote.as_ref()) {
            Some(remote) if is_expected(remote) => Ok(()),
            remote => Err(format!("{remote:?}")),
        }
    })
    .await;
}

#[tokio::test]
async fn almost_full_disks_upload_early_and_give_up_their_active_segments() {
    // A disk is almost full if one to two reserves are free.
    let disk = quorate_os::capacity(&std::fs::File::open(std::env::temp_dir()).unwrap()).unwrap();
    let reserve = disk.free / 10 * 7;
    let flag = format!("--disk-reserve={reserve}");
    let cluster = TieredCluster::start(&binary(), 3, &[&flag]).await;
    cluster.set("store-interval", "1h").await;
    cluster.create_topic(TOPIC, 2, 3, &[]).await;

    write_records(&cluster.client, TOPIC, 2, 0..ROUND, None).await;
    eventually("empty replicas", || async {
        let size = cluster.largest_replica(TOPIC);
        let is_empty = size < ROUND * RECORD_BYTES / 10;
        is_empty
            .then_some(())
            .ok_or(format!("one has {size} bytes"))
    })
    .await;
    check_records(&cluster.client, TOPIC, 0, 0..ROUND).await;

    move_away(&cluster.store);
    write_records(&cluster.client, TOPIC, 2, ROUND..2 * ROUND, None).await;
    let texts = [
        "is almost full",
        "leave the disk as soon as they are uploaded",
    ];
    cluster.wait_for_status(&texts).await;
}

#[tokio::test]
async fn the_waiting_records_have_their_exact_size_and_keep_their_lag_across_a_restart() {
    let mut cluster = start_cluster(1).await;
    cluster.create_topic(TOPIC, 1, 1, &[]).await;
    write_records(&cluster.client, TOPIC, 1, 0..ROUND, None).await;
    wait_until_uploaded(&cluster.client, TOPIC, 1, ROUND).await;

    cluster.set("store-interval", "1h").await;
    write_records(&cluster.client, TOPIC, 1, ROUND..ROUND + 10, None).await;
    wait_for_remote_log(&cluster, "a lag", |remote| remote.upload_lag_ms > 3_000).await;

    // The leader notes the wait after 2 s. If it has not managed that, the next one notes it at once.
    let node = NodeId::new(1);
    let mut is_continued = false;
    for _ in 0..3 {
        let killed_at = Instant::now();
        cluster.processes.kill(node).unwrap();
        restart_node(&mut cluster, node, TOPIC).await;
        wait_for_remote_log(&cluster, "a lag", |remote| remote.upload_lag_ms > 1_000).await;

        let description = cluster.client.describe_topic(TOPIC).await.unwrap();
        let log = description.partitions[0].log.as_ref().unwrap();
        let lag = Duration::from_millis(log.remote.as_ref().unwrap().upload_lag_ms);
        is_continued = lag > killed_at.elapsed();
        if is_continued {
            break;
        }
    }
    assert!(is_continued, "each restart has reset the lag");

    let sizes = 10 * RECORD_BYTES..11 * RECORD_BYTES;
    wait_for_remote_log(&cluster, "the size", |remote| {
        sizes.contains(&remote.pending_bytes)
    })
    .await;
}

#[tokio::test]
async fn a_node_without_the_store_is_not_ready_but_an_outage_stops_nothing() {
    let store = TestStore::directory();
    let launcher = store.launcher(&binary(), &[("QUORATE_STORE", store.location())]);
    let mut cluster = Cluster::start(&launcher).await;
    let client = cluster.client.clone();
    let create =
        |name| client.create_topic(name, 3, 3, to_map(&[("remote.storage.enable", "true")]));
    eventually("a topic with remote storage", || create(TOPIC)).await;
    cluster.all_in_sync(TOPIC).await;
    let node = NodeId::new(3);
    let address = cluster.address_of(node);

    let elsewhere = move_away(&store);
    cluster.processes.kill(node).unwrap();
    restart_node(&mut cluster, node, TOPIC).await;
    let outage = "Nodes 1, 2 and 3 cannot reach the object store";
    wait_for_findings(&cluster, |findings| findings.contains(outage)).await;
    eventually("readiness during the outage", || async {
        let is_ready = ready(&address).await.unwrap();
        is_ready.then_some(()).ok_or("the node is not ready")
    })
    .await;
    create("second").await.unwrap();

    std::fs::rename(elsewhere, store.location()).unwrap();
    wait_for_findings(&cluster, |findings| !findings.contains("object store")).await;

    let unshared = TestStore::directory();
    cluster.processes.kill(node).unwrap();
    let flags = ["--store", unshared.location()];
    cluster
        .processes
        .start_node_with(node, &binary(), &flags)
        .unwrap();
    wait_for_findings(&cluster, |findings| {
        findings.contains("Node 3 cannot find the")
    })
    .await;
    cluster.all_in_sync(TOPIC).await;
    assert!(!ready(&address).await.unwrap());
    create("third").await.unwrap_err();
}

#[tokio::test]
#[ignore = "slow: a request counts as failing after 20 s"]
async fn a_deletion_that_keeps_failing_is_reported_with_its_size() {
    let cluster = start_cluster(1).await;
    cluster.create_topic(TOPIC, 1, 1, &[]).await;
    write_records(&cluster.client, TOPIC, 1, 0..ROUND, None).await;
    wait_until_uploaded(&cluster.client, TOPIC, 1, ROUND).await;

    // Unlike a missing permission, a loop of links also keeps the super user from listing a folder.
    let object =
        Path::new(cluster.store.location()).join(&cluster.store.objects_of(TOPIC).await[0]);
    let link = object.with_file_name("loop");
    std::os::unix::fs::symlink(".", &link).unwrap();
    let command = format!("topic delete-records {TOPIC} --partition 0 --before {ROUND}");
    cluster.quorate(&command).await.success();

    let texts = [
        "Listings of the object store keep failing",
        "kB to be deleted",
    ];
    cluster.wait_for_status(&texts).await;
    let address = cluster.address_of(NodeId::new(1));
    let undeleted = || metric(&address, "quorate_remote_undeleted_bytes");
    assert!(undeleted().await.unwrap() >= ROUND * RECORD_BYTES);

    // A change of the settings ends the pause between retries.
    std::fs::remove_file(link).unwrap();
    cluster.set("store-interval", "2s").await;
    eventually("the deletion", || async {
        let bytes = undeleted().await.unwrap();
        (bytes == 0)
            .then_some(())
            .ok_or(format!("{bytes} bytes remain"))
    })
    .await;
    assert!(!object.exists());
}
