//! A node that restarts with an empty disk has forgotten its votes and records. It joins the quorum as a
//! new member with its old number, copies its replicas and returns to the ISRs by itself. While another
//! voter is down there is no quorum; the nodes say so, and recover when that voter is back.
//!
//! `src/quorum/src/fault_tests/mutants.rs` shows why the node must not vote under its old identity.

use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, acknowledged_after, eventually, vote_of};
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::{Endpoint, NodeId};
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "wiped";

/// Kills a node and deletes its data.
fn wipe(cluster: &mut Cluster, node: NodeId) {
    cluster.processes.kill(node).unwrap();
    let data = cluster.processes.directory().join(format!("node-{node}"));
    std::fs::remove_dir_all(data).unwrap();
}

/// The cluster as this node sees it.
async fn seen_by(node: &Endpoint) -> Result<v1::DescribeClusterResponse, String> {
    let connected = ClusterClient::connect(format!("http://{node}")).await;
    let mut client = connected.map_err(|error| error.to_string())?;
    let request = v1::DescribeClusterRequest::default();
    let described = client.describe(request).await.map_err(|s| s.to_string())?;
    Ok(described.into_inner())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_disk_is_a_voter_and_in_sync_again_by_itself() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let writer = cluster.write_to(TOPIC).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    cluster.all_in_sync(TOPIC).await;
    let controller = cluster.controller().await;
    let nodes = cluster.processes.node_ids();
    let other = nodes.iter().copied().find(|n| *n != controller).unwrap();
    for (node, role) in [(other, "a follower"), (controller, "the controller")] {
        let before = cluster.vote(node).await;
        wipe(&mut cluster, node);
        let started = Instant::now();
        cluster.processes.start_node(node).unwrap();
        cluster.vote_moved(node, &[before]).await;
        let voted = started.elapsed().as_millis();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
        let synced = started.elapsed().as_millis();
        println!("wiped {role}: a voter after {voted} ms, in every ISR after {synced} ms");
        // Its vote counts: with the third node gone the two of them are the quorum.
        let found = nodes
            .iter()
            .copied()
            .find(|n| *n != other && *n != controller);
        let third = found.unwrap();
        cluster.processes.kill(third).unwrap();
        let killed = Instant::now();
        acknowledged_after(&writer, killed, "the wiped node to count").await;
        cluster.processes.start_node(third).unwrap();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
    }
    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for an outage of the quorum"]
async fn one_wiped_and_one_down_is_no_quorum_until_that_one_is_back() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let writer = cluster.write_to(TOPIC).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    cluster.all_in_sync(TOPIC).await;
    let nodes = cluster.processes.node_ids();
    let addresses = cluster.processes.addresses();
    let [survivor, down, wiped] = nodes[..] else {
        panic!("three nodes: {nodes:?}")
    };
    cluster.processes.kill(down).unwrap();
    wipe(&mut cluster, wiped);
    cluster.processes.start_node(wiped).unwrap();
    let expected = [
        format!("node {down} at "),
        "is not responding".to_owned(),
        format!("node {wiped} came back with a different data directory"),
        format!("Start node {down} again"),
    ];
    eventually("the survivor to say what is wrong", || async {
        let reported = seen_by(&addresses[0]).await?.quorum.unwrap().outage;
        let outage = reported.unwrap_or_default();
        let all = expected.iter().all(|part| outage.contains(part));
        all.then_some(()).ok_or(outage)
    })
    .await;
    // The command line and the log have the same.
    let output = Command::new(BINARY)
        .args([
            "cluster",
            "status",
            "--bootstrap",
            &addresses[0].to_string(),
        ])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let status = String::from_utf8(output.stdout).unwrap();
    println!("{status}");
    let path = cluster.processes.log_path(survivor).unwrap();
    let log = std::fs::read_to_string(path).unwrap();
    for part in &expected {
        assert!(status.contains(part), "{part}: {status}");
        assert!(log.contains(part), "{part}");
    }
    eventually("the wiped node to say that it waits", || async {
        let reported = seen_by(&addresses[2]).await?.quorum.unwrap().outage;
        let outage = reported.unwrap_or_default();
        // If the survivor was the leader, it may have added the node as an observer before it noticed the outage.
        let waits = outage.contains("not a member of the metadata quorum yet")
            || outage.contains("cannot vote until a leader readmits it");
        waits.then_some(()).ok_or(outage)
    })
    .await;

    let back = Instant::now();
    cluster.processes.start_node(down).unwrap();
    acknowledged_after(&writer, back, "two voters to continue").await;
    let went_on = back.elapsed().as_millis();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    let synced = back.elapsed().as_millis();
    eventually("three voters again", || async {
        let described = seen_by(&addresses[0]).await?;
        let reported = described.quorum.clone().unwrap_or_default().outage;
        if let Some(outage) = reported {
            return Err(outage);
        }
        vote_of(&described, wiped).map(drop)
    })
    .await;
    println!(
        "once the one that was down was started: writes after {went_on} ms, every ISR whole after \
         {synced} ms, three voters after {} ms",
        back.elapsed().as_millis()
    );
    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
}
