//! Findings about mistakes in a cluster's setup, and about a node that stalls (OPS-49 to OPS-51).

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::{Cluster, CommandResult, eventually};
use quorate::NodePlan;
use quorate_types::{Endpoint, NodeId};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::sleep;

use crate::BINARY;

async fn run(node: &Endpoint, arguments: &str) -> CommandResult {
    CommandResult::of(
        Path::new(BINARY),
        &format!("{arguments} --bootstrap {node}"),
    )
    .await
}

/// Repeats a command until its output has all of the `present` texts and none of the `absent` ones.
async fn wait_for(node: &Endpoint, arguments: &str, present: &[&str], absent: &[&str]) {
    eventually(&format!("{present:?} without {absent:?}"), || async {
        let result = run(node, arguments).await;
        let output = result.stdout + &result.stderr;
        let is_in_output = |text: &&str| output.contains(*text);
        let is_expected = result.code == Some(0)
            && present.iter().all(is_in_output)
            && !absent.iter().any(is_in_output);
        if is_expected { Ok(()) } else { Err(output) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_in_the_setup_are_reported_until_they_are_fixed() {
    const ADDRESS: &str = "Node 4 advertises an address that does not work";
    const RACK: &str = "Most controllers are in the same rack";
    const REPLICA: &str = "only one replica";

    let cluster = Cluster::start_with(Path::new(BINARY), &["--rack", "a"]).await;
    let node = &cluster.address_of(NodeId::new(1));
    wait_for(node, "cluster status", &[], &["advertises", RACK, REPLICA]).await;

    let plans = NodePlan::on_free_ports(3).unwrap();
    let unused_address = &plans[2].client.to_string();
    let wrong_listener = format!("{}@{unused_address}", plans[0].kafka.as_ref().unwrap());
    let controllers = format!("1@{}", cluster.processes.internal_addresses()[0]);
    let directory = TempDir::new().unwrap();
    let start_node = |id: &str, rack: &str, plan: &NodePlan, kafka_listen: &str| {
        Command::new(BINARY)
            .args(["server", "--node-id", id, "--rack", rack])
            .args(["--controllers", &controllers])
            .args(["--listen", &plan.client.to_string()])
            .args(["--internal-listen", &plan.internal.to_string()])
            .args(["--kafka-listen", kafka_listen])
            .arg("--data-dir")
            .arg(directory.path().join(id))
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    };

    // With two racks, no choice of voters survives the loss of either.
    let _fourth_node = start_node("4", "b", &plans[0], &wrong_listener);
    wait_for(node, "cluster status", &[ADDRESS, "4 of 4 active"], &[RACK]).await;
    let _fifth_node = start_node("5", "c", &plans[1], "none");
    for topic in ["orders", "scratch"] {
        let create = format!("topic create {topic} --replication-factor 1");
        run(node, &create).await.success();
    }

    let findings = [
        ADDRESS,
        unused_address,
        RACK,
        "`quorate cluster voters 1,4,5`",
        "2 topics have only one replica",
        "`quorate topic alter orders --replication-factor 3`",
    ];
    wait_for(node, "cluster status", &findings, &[]).await;
    wait_for(node, "broker list", &[unused_address, " b "], &[]).await;
    wait_for(
        node,
        "cluster voters",
        &["warning: the metadata quorum stops if rack a fails"],
        &[],
    )
    .await;

    wait_for(node, "cluster voters 1,4,5", &[], &["if rack"]).await;
    run(node, "topic alter orders --replication-factor 3")
        .await
        .success();
    run(node, "topic alter scratch --config min.insync.replicas=1")
        .await
        .success();
    wait_for(node, "cluster status", &[ADDRESS], &[RACK, REPLICA]).await;
    wait_for(
        node,
        "cluster events --all",
        &["the voters are now 1,4,5 (on request)"],
        &[],
    )
    .await;

    // Node 3 is now an observer, so it cannot be the leader.
    let observer = &cluster.address_of(NodeId::new(3));
    eventually("the progress of all members", || async {
        let output = run(observer, "cluster quorum --output json")
            .await
            .success();
        let quorum: Value = serde_json::from_str(&output).unwrap();
        let mut members = quorum["members"].as_array().unwrap().iter();
        let is_complete = members.all(|member| member["matched_index"].is_u64());
        is_complete.then_some(()).ok_or(output)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a node must stall for several seconds"]
async fn every_node_names_the_one_that_stalls() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let nodes = cluster.processes.addresses();

    let victim = NodeId::new(2);
    let stall = async {
        loop {
            cluster.processes.pause(victim).unwrap();
            sleep(Duration::from_millis(200)).await;
            cluster.processes.resume(victim).unwrap();
            sleep(Duration::from_millis(50)).await;
        }
    };
    let check = async {
        for node in &nodes {
            let others = ["Node 1 keeps stalling", "Node 3 keeps stalling"];
            wait_for(node, "cluster status", &["Node 2 keeps stalling"], &others).await;
        }
    };
    tokio::select! {
        () = check => {}
        () = stall => {}
    }
}
