//! Changes of the voters: by command, with a voter killed meanwhile, and by the planner (OPS-21 to OPS-23).
//!
//! `timing/voters.rs` measures how a change affects producers.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use cluster_tests::{Cluster, acknowledged_after, by_tier, eventually, record_duration, seed};
use quorate::NodePlan;
use quorate_client::{Client, ClientError, ClientOptions};
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_types::NodeId;
use quorate_types::words::node_list;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use crate::BINARY;

const TOPIC: &str = "votes";

type Nodes = BTreeSet<NodeId>;

fn nodes(ids: &[u32]) -> Nodes {
    ids.iter().copied().map(NodeId::new).collect()
}

fn ids(members: &[v1::QuorumMember]) -> Nodes {
    members.iter().map(|it| NodeId::new(it.node_id)).collect()
}

async fn start(count: u32) -> Cluster {
    let plans = NodePlan::on_free_ports(count).unwrap();
    Cluster::start_at(Path::new(BINARY), &[], plans).await
}

async fn quorate(cluster: &Cluster, arguments: &[&str]) -> Output {
    let addresses = cluster.processes.addresses();
    let bootstrap: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let mut command = Command::new(BINARY);
    command.env("QUORATE_BOOTSTRAP", bootstrap.join(","));
    command.args(arguments).output().await.unwrap()
}

/// Runs a command that must succeed, and returns its standard output.
async fn succeeds(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = quorate(cluster, arguments).await;
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Asks the active controller directly. A client may never choose it, for example because it was fenced when the client
/// last read the metadata.
async fn describe_at_controller(client: &Client) -> Result<v1::DescribeClusterResponse, String> {
    let cluster = client.describe_nodes().await;
    let cluster = cluster.map_err(|error| error.to_string())?;
    let mut brokers = cluster.brokers.iter();
    let controller = brokers.find(|broker| Some(broker.node_id) == cluster.controller);
    let v1::Endpoint { host, port } = controller
        .and_then(|broker| broker.endpoint.as_ref())
        .ok_or("there is no active controller")?;

    let describe = async {
        let mut connection = ClusterClient::connect(format!("http://{host}:{port}")).await?;
        let request = v1::DescribeClusterRequest::default();
        Ok::<_, Box<dyn Error>>(connection.describe(request).await?.into_inner())
    };
    // The node that is named may be frozen.
    match timeout(Duration::from_millis(500), describe).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("{host}:{port} does not respond")),
    }
}

/// Waits until the active controller is a voter and its view of the quorum satisfies `is_wanted`. Returns the voters.
async fn wait_for_quorum(
    client: &Client,
    what: &str,
    is_wanted: impl Fn(&Nodes, &Nodes) -> bool,
) -> Nodes {
    eventually(what, || async {
        let response = describe_at_controller(client).await?;
        let quorum = response.quorum.unwrap_or_default();
        let voters = ids(&quorum.voters);

        let is_leader = response.controller == Some(response.node_id)
            && voters.contains(&NodeId::new(response.node_id));
        if is_leader && is_wanted(&voters, &ids(&quorum.observers)) {
            Ok(voters)
        } else {
            Err(format!("node {} sees {quorum:?}", response.node_id))
        }
    })
    .await
}

/// Waits until `cluster status` does or does not print `text`.
async fn wait_for_status(cluster: &Cluster, text: &str, is_printed: bool) {
    eventually(&format!("{text:?} to be {is_printed}"), || async {
        let output = quorate(cluster, &["cluster", "status"]).await;
        let status = String::from_utf8(output.stdout).unwrap();
        let is_wanted = output.status.success() && status.contains(text) == is_printed;
        is_wanted.then_some(()).ok_or(status)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_voters_are_refused_by_name_and_a_weak_quorum_is_reported() {
    let mut cluster = start(5).await;
    let changed = succeeds(&cluster, &["cluster", "voters", "3,1,2"]).await;
    assert!(changed.starts_with("voters 1,2,3, of which 1"), "{changed}");
    wait_for_status(&cluster, "cannot survive", false).await;

    succeeds(&cluster, &["broker", "drain", "4"]).await;
    cluster.processes.kill(NodeId::new(5)).unwrap();
    wait_for_status(&cluster, "Node 5 is", true).await;
    for (list, reason) in [
        ("1,2,9", "node 9 is not in the cluster"),
        ("1,2,5", "node 5 is down"),
        ("1,2,4", "node 4 is being drained or removed"),
        ("1,2", "nodes 1 and 2 would be 2 voters"),
        ("1,2,3,4", "nodes 1, 2, 3 and 4 would be 4 voters"),
        ("1,1,2", "node 1 is listed twice"),
    ] {
        let output = quorate(&cluster, &["cluster", "voters", list]).await;
        let error = String::from_utf8(output.stderr).unwrap();
        print!("voters {list}: {error}");
        assert_eq!(output.status.code(), Some(1));
        assert!(error.contains("the voters were not changed"), "{error}");
        assert!(error.contains(reason), "{error}");
    }
    let voters = wait_for_quorum(&cluster.client, "a controller", |_, _| true).await;
    assert_eq!(voters, nodes(&[1, 2, 3]));

    // Nodes 4 and 5 cannot take over a vote, so a voter cannot leave.
    let removal = quorate(&cluster, &["broker", "remove", "3", "--yes", "--wait"]).await;
    let error = String::from_utf8(removal.stderr).unwrap();
    assert!(error.contains("no other node can take over"), "{error}");
    succeeds(&cluster, &["broker", "undrain", "3"]).await;

    cluster.processes.kill(NodeId::new(3)).unwrap();
    wait_for_status(&cluster, "quorum cannot survive another failure", true).await;
    succeeds(&cluster, &["broker", "undrain", "4"]).await;
    wait_for_status(&cluster, "`quorate cluster voters 1,2,4`", true).await;
    succeeds(&cluster, &["cluster", "voters", "1,2,4"]).await;
    wait_for_status(&cluster, "cannot survive", false).await;

    succeeds(&cluster, &["cluster", "voters", "4"]).await;
    wait_for_status(&cluster, "The only controller is node 4", true).await;
    let shown = succeeds(&cluster, &["cluster", "voters"]).await;
    let address = &cluster.processes.internal_addresses()[3];
    assert!(
        shown.contains(&format!("--controllers 4@{address}\n")),
        "{shown}"
    );
}

/// `SEED` chooses the changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_is_killed_during_a_change_leaves_a_quorum_of_the_old_or_the_new_voters() {
    let kills = by_tier(2, 10, 50);
    let mut rng = StdRng::seed_from_u64(seed());
    let mut cluster = start(5).await;
    let writer = cluster.write_to(TOPIC).await;
    let all = cluster.processes.node_ids();

    let mut old: Nodes = all.iter().copied().collect();
    let mut completed = 0;
    for _ in 0..kills {
        let new = loop {
            let count = [1, 3, 3, 5][rng.random_range(0..4)];
            let voters: Nodes = all.sample(&mut rng, count).copied().collect();
            if voters != old {
                break voters;
            }
        };
        let candidates: Vec<NodeId> = old.union(&new).copied().collect();
        let victim = *candidates.choose(&mut rng).unwrap();

        let client = cluster.client.clone();
        let list: Vec<NodeId> = new.iter().copied().collect();
        let change = tokio::spawn(async move { client.set_voters(&list).await });
        // A change waits up to 100 ms for Raft's next heartbeat, and then takes a few milliseconds.
        sleep(Duration::from_millis(rng.random_range(0..120))).await;
        cluster.processes.kill(victim).unwrap();

        // Without its only voter there can be no quorum. In all other cases, the survivors must have one.
        let alone = Nodes::from([victim]);
        let is_needed = old == alone || new == alone;
        if is_needed {
            cluster.processes.start_node(victim).unwrap();
        }
        let result = change.await.unwrap();
        let commit = || commit_an_entry(&cluster);
        eventually("the quorum to commit an entry", commit).await;
        let is_old_or_new = |voters: &Nodes, _: &Nodes| *voters == old || *voters == new;
        wait_for_quorum(&cluster.client, "the old or the new voters", is_old_or_new).await;

        if !is_needed {
            cluster.processes.start_node(victim).unwrap();
        }
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
        acknowledged_after(&writer, Instant::now(), "writes after the change").await;

        // A joint membership of nested sets looks like the larger set, but cannot have lasted until now.
        let voters = wait_for_quorum(&cluster.client, "all five members", |voters, observers| {
            is_old_or_new(voters, observers) && voters.len() + observers.len() == all.len()
        })
        .await;
        let [from, to, outcome] = [&old, &new, &voters].map(node_list);
        println!("{from} to {to}, node {victim} killed: {outcome}");
        assert!(result.is_err() || voters == new, "a change was undone");
        completed += u32::from(voters == new);
        old = voters;
    }

    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
    println!(
        "{kills} kills: a quorum of the new voters {completed} times and of the old ones {} times; none of {} \
         records lost",
        kills - completed,
        history.len()
    );
}

/// Commits an entry that changes nothing.
async fn commit_an_entry(cluster: &Cluster) -> Result<(), ClientError> {
    let request = v1::ClusterSettingsRequest {
        unset: vec!["balance".to_owned()],
        ..v1::ClusterSettingsRequest::default()
    };
    cluster.client.cluster_settings(&request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until the voter is replaced"]
async fn an_observer_replaces_a_dead_voter_which_returns_as_an_observer() {
    let replace_after = Duration::from_secs(by_tier(2, 2, 10));
    let mut cluster = start(4).await;
    let setting = format!("replace-after={}s", replace_after.as_secs());
    succeeds(&cluster, &["cluster", "set", &setting]).await;
    let writer = cluster.write_to(TOPIC).await;

    // A frozen process refuses no connections, like a machine that is gone.
    let dead = cluster.controller().await;
    let mut living = nodes(&[1, 2, 3, 4]);
    living.remove(&dead);
    // This client never waits for the frozen node, which would distort the measurement.
    let mut addresses = cluster.processes.addresses();
    addresses.remove(dead.get() as usize - 1);
    let client = Client::new(addresses, ClientOptions::default()).unwrap();

    let gone_at = Instant::now();
    cluster.processes.pause(dead).unwrap();
    wait_for_quorum(&client, "three living voters", |voters, _| {
        *voters == living
    })
    .await;
    let elapsed = gone_at.elapsed();
    assert!(elapsed >= replace_after, "the vote moved too early");
    record_duration("delay beyond replace-after", elapsed - replace_after);

    cluster.processes.kill(dead).unwrap();
    cluster.processes.start_node(dead).unwrap();
    cluster.all_active().await;
    wait_for_quorum(&cluster.client, "an observer", |voters, observers| {
        *voters == living && *observers == Nodes::from([dead])
    })
    .await;

    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_can_be_removed_through_its_own_address() {
    let mut cluster = start(4).await;
    let address = cluster.processes.addresses()[0].to_string();
    let remove = ["broker", "remove", "1", "--wait", "--bootstrap", &address];
    assert_eq!(succeeds(&cluster, &remove).await, "node 1 was removed\n");
    cluster.stopped_cleanly(NodeId::new(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until the voter has noticed its removal"]
async fn a_voter_that_was_removed_while_it_was_down_stops_when_it_returns() {
    let mut cluster = start(4).await;
    let removed = NodeId::new(2);
    cluster.processes.kill(removed).unwrap();
    let output = succeeds(&cluster, &["broker", "remove", "2", "--yes", "--wait"]).await;
    assert_eq!(output, "node 2 was removed\n");

    // Once the leader has dropped it, it receives no more entries, and its own log says that it is a voter.
    wait_for_quorum(
        &cluster.client,
        "node 2 to be dropped",
        |voters, observers| *voters == nodes(&[1, 3, 4]) && observers.is_empty(),
    )
    .await;
    cluster.processes.start_node(removed).unwrap();
    let stop = cluster
        .processes
        .wait_down(removed, Duration::from_secs(60));
    assert!(stop.await.unwrap().unwrap().success());
    let log = std::fs::read_to_string(cluster.processes.log_path(removed).unwrap()).unwrap();
    assert!(log.contains("node 2 was removed from the cluster"), "{log}");
}
