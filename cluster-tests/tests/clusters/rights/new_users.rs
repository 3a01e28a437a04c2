//! A user that was created on one node logs in at another at once, and has its rights there (SEC-18). Some users are created
//! while the node that they log in at is behind.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cluster_tests::{Cluster, by_tier, eventually};
use quorate_auth::{Mode, Operation, Policy, ResourceType};
use quorate_client::{Client, ClientOptions, Credentials, LockoutCheck};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::NodeId;
use rand::seq::SliceRandom;
use tokio::process::Command;

use super::{PASSWORD, grant, new_user};
use crate::BINARY;

/// Other nodes learn of a commit this much later than the active controller's node answers.
const HELD_BACK: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: delays the network between nodes"
)]
async fn a_new_user_logs_in_at_any_node_at_once() {
    let flags = ["--broker-session-timeout", "12s"];
    let (cluster, network) =
        Cluster::start_apart(Path::new(BINARY), &flags, 3, Duration::ZERO).await;
    let addresses = cluster.processes.addresses();
    let hosts: Vec<&str> = addresses.iter().map(|it| it.host.as_str()).collect();
    let log = cluster.processes.log_path(NodeId::new(1)).unwrap();
    let root = log.parent().unwrap();
    let script = "\"$0\" cert create . --node all,$1 --admin root && for node in node-?; do cp -r all $node/tls; done";
    let mut shell = Command::new("sh");
    shell
        .current_dir(root)
        .args(["-c", script])
        .arg(BINARY)
        .arg(hosts.join(","));
    assert!(shell.output().await.unwrap().status.success());
    let client = |folder: &str| {
        let credentials = Credentials::from_folder(&root.join(folder)).unwrap();
        Client::with_credentials(addresses.clone(), ClientOptions::default(), credentials).unwrap()
    };
    let (admin, on) = (
        client("root"),
        quorate_wire::policy_to_proto(Policy::new(Mode::On)),
    );
    let controller = cluster.controller().await;
    eventually("security to be on", || {
        admin.alter_security([Change::SetPolicy(on)], LockoutCheck::Skip)
    })
    .await;
    fs::create_dir(root.join("user")).unwrap();
    fs::copy(root.join("root/ca.crt"), root.join("user/ca.crt")).unwrap();

    let times = by_tier(30, 100, 1_000);
    let mut nodes = cluster.processes.node_ids();
    for number in 0..times + times / 10 {
        if number < times {
            nodes.shuffle(&mut rand::rng());
        } else if number == times {
            nodes.sort_by_key(|node| *node != controller);
            network.delay(HELD_BACK);
        }
        let [creating, asked] = [0, 1].map(|place| &addresses[nodes[place].get() as usize - 1]);
        let name = format!("user-{number}");
        fs::write(root.join("user/login"), format!("{name}:{PASSWORD}")).unwrap();
        let user = client("user").connect(asked, PATIENCE).await.unwrap();
        let both = [
            new_user(&name, PASSWORD),
            grant(&name, (ResourceType::Cluster, Operation::Describe)),
        ];
        let changes = both
            .map(|it| v1::SecurityChange { change: Some(it) })
            .into();
        let mut security = v1::security_client::SecurityClient::new(
            admin.connect(creating, PATIENCE).await.unwrap(),
        );
        security
            .alter(v1::AlterSecurityRequest {
                changes,
                force: false,
            })
            .await
            .unwrap();
        let request = v1::ListIncidentsRequest {};
        v1::cluster_client::ClusterClient::new(user)
            .list_incidents(request)
            .await
            .expect(&name);
    }
    println!(
        "{times} users logged in at once, and {} at a node that was behind",
        times / 10
    );
}
