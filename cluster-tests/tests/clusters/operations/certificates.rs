//! Changes to the certificates of running nodes (SEC-10, SEC-11).

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use cluster_tests::{Cluster, eventually};
use quorate::NodePlan;
use quorate_types::NodeId;
use tokio::process::Command;
use tokio::time::sleep;

use crate::BINARY;

/// Starts nodes without certificates. Also returns the directory that contains their data directories.
async fn start(plans: Vec<NodePlan>) -> (Cluster, PathBuf) {
    let mut root = PathBuf::new();
    let note_root = |directory: &Path| directory.clone_into(&mut root);
    let cluster = Cluster::start_at_in(Path::new(BINARY), &[], plans, note_root).await;
    (cluster, root)
}

/// Runs a command in `root` as a super user, against one node.
async fn run(cluster: &Cluster, root: &Path, node: NodeId, arguments: &[&str]) -> Output {
    let mut command = Command::new(BINARY);
    command.current_dir(root).args(arguments);
    command.args(["--tls-dir", "certs/root"]);
    command.args(["--bootstrap", &cluster.address_of(node).to_string()]);
    command.output().await.unwrap()
}

/// Gives each node its own certificate, and turns security on once all nodes reach each other over TLS.
async fn secure(cluster: &Cluster, root: &Path) {
    let mut create = Command::new(BINARY);
    create.current_dir(root);
    create.args(["cert", "create", "certs", "--admin", "root"]);
    for node in cluster.processes.node_ids() {
        let host = cluster.address_of(node).host;
        create.args(["--node", &format!("node{node},{host}")]);
    }
    let output = create.output().await.unwrap();
    assert!(output.status.success(), "{output:?}");

    for node in cluster.processes.node_ids() {
        let credentials = root.join(format!("certs/node{node}"));
        fs::rename(credentials, root.join(format!("node-{node}/tls"))).unwrap();
    }

    eventually("security to be on", || async {
        let arguments = ["security", "on", "--force"];
        let output = run(cluster, root, NodeId::new(1), &arguments).await;
        if output.status.success() {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: waits until the replicas are idle"]
async fn idle_replicas_stay_in_sync_while_the_nodes_reconnect_with_tls() {
    let (cluster, root) = start(NodePlan::on_free_ports(3).unwrap()).await;
    cluster.create_in_sync("idle", 6).await;

    // After `replica-lag-time-max` without records, only beats show that the followers are caught up (R5).
    sleep(Duration::from_secs(11)).await;
    let count_proposals = || -> usize {
        let nodes = cluster.processes.node_ids().into_iter();
        let logs = nodes.map(|node| cluster.log_of(node));
        logs.map(|log| log.matches("proposing a new ISR").count())
            .sum()
    };
    let earlier_proposals = count_proposals();

    secure(&cluster, &root).await;
    assert_eq!(count_proposals(), earlier_proposals);
}

#[tokio::test]
async fn a_node_with_a_revoked_certificate_says_that_it_is_rejected() {
    let mut plans = NodePlan::on_free_ports(4).unwrap();
    let new_plan = plans.pop().unwrap();
    let controllers = format!("1@{}", plans[0].internal);
    let (cluster, root) = start(plans).await;
    secure(&cluster, &root).await;

    let revoke = ["cert", "revoke", "node-3/tls", "--force"];
    let output = run(&cluster, &root, NodeId::new(1), &revoke).await;
    assert!(output.status.success(), "{output:?}");

    eventually("the member to report the rejection", || async {
        let output = run(&cluster, &root, NodeId::new(3), &["cluster", "status"]).await;
        let status = String::from_utf8_lossy(&output.stdout);
        if status.contains("rejected by nodes 1 and 2 because it is revoked") {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    })
    .await;

    let output = run(&cluster, &root, NodeId::new(3), &["cluster", "quorum"]).await;
    let quorum = String::from_utf8_lossy(&output.stdout);
    assert!(quorum.contains("node 3 cannot see a quorum"), "{output:?}");

    let log_path = root.join("new-node.log");
    let _new_node = Command::new(BINARY)
        .current_dir(&root)
        .args(["server", "--node-id", "4", "--controllers", &controllers])
        .args(["--data-dir", "node-4", "--tls-dir", "node-3/tls"])
        .args(["--listen", &new_plan.client.to_string()])
        .args(["--internal-listen", &new_plan.internal.to_string()])
        .args(["--kafka-listen", "none"])
        .stderr(File::create(&log_path).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    eventually("the new node to report the rejection", || async {
        let log = fs::read_to_string(&log_path).unwrap();
        if log.contains("rejected by node 1 because it is revoked") {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
}
