//! Nodes in one process that meet a second process with their id (M32), or a node of another cluster (M33).

mod addresses;

use quorate_metadata::BrokerState;
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_quorum::ConflictKind;
use quorate_types::{Endpoint, NodeId};
use tokio::time::timeout;

use crate::NodeError;
use crate::tests::{
    DEADLINE, Running, create_of, eventually, finish, plan, produce, read, start_some, stop, url,
};

async fn describe(at: &Endpoint) -> v1::DescribeClusterResponse {
    let mut client = ClusterClient::connect(url(at)).await.unwrap();
    let request = v1::DescribeClusterRequest {
        state: true,
        ..Default::default()
    };
    client.describe(request).await.unwrap().into_inner()
}

async fn wait_until_ready(nodes: &[Running]) {
    for node in nodes {
        eventually("a node is ready", async || node.ready()).await;
    }
}

async fn wait_for_conflict(node: &Running, kind: ConflictKind) {
    eventually("a conflict is reported", async || {
        let conflicts = node.quorum.conflicts();
        let is_reported = conflicts.iter().any(|conflict| conflict.kind == kind);
        is_reported.then_some(()).ok_or(format!("{conflicts:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_processes_of_the_only_controller_and_of_a_broker_stop() {
    let root = tempfile::tempdir().unwrap();
    let nodes = plan(2);
    let controllers = &nodes[..1];
    let running = start_some(controllers, &nodes, root.path(), |_| {}).await;
    wait_until_ready(&running).await;
    // A broker may apply its activation before the controller does.
    let brokers = eventually("the controller shows both as active", async || {
        let brokers = running[0].quorum.image().brokers().clone();
        let active = brokers
            .values()
            .filter(|it| it.state == BrokerState::Active);
        match active.count() {
            2 => Ok(brokers),
            count => Err(format!("{count} are")),
        }
    })
    .await;

    let other_root = tempfile::tempdir().unwrap();
    for duplicate in start_some(controllers, &plan(2), other_root.path(), |_| {}).await {
        let ended = timeout(DEADLINE, duplicate.task).await.unwrap().unwrap();
        let Err(NodeError::Duplicate(why)) = ended else {
            panic!("{ended:?}");
        };
        assert!(why.contains("duplicate node id"), "{why}");
    }

    assert_eq!(*running[0].quorum.image().brokers(), brokers);
    for (node, client, _) in &nodes {
        let cluster = describe(client).await;
        let expected = format!("A second process with the id of node {node} was refused");
        let finding = cluster.findings.iter().find(|it| it.summary == expected);
        assert!(finding.is_some_and(|it| !it.critical), "{cluster:?}");
        assert_eq!(cluster.outage, None);
    }
    wait_until_ready(&running).await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_sole_controller_is_refused_and_both_sides_report_it() {
    let root = tempfile::tempdir().unwrap();
    let nodes = plan(2);
    let controllers = &nodes[..1];
    let [(_, controller_address, _), (_, broker_address, _)] = &nodes[..] else {
        unreachable!()
    };
    let mut running = start_some(controllers, &nodes, root.path(), |_| {}).await;
    wait_until_ready(&running).await;
    eventually("a topic is created", || create_of(broker_address, 2, 1)).await;
    for partition in 0..2 {
        eventually("a record is written", || {
            produce(broker_address, partition, "a")
        })
        .await;
    }

    stop(vec![running.remove(0)]).await;
    let other_root = tempfile::tempdir().unwrap();
    let wiped = start_some(controllers, controllers, other_root.path(), |_| {}).await;
    wait_for_conflict(&wiped[0], ConflictKind::SecondCluster).await;
    wait_for_conflict(&running[0], ConflictKind::ForeignMember).await;
    eventually("the broker knows that it has no controller", async || {
        let outage = describe(broker_address).await.outage.unwrap_or_default();
        outage
            .contains("Another cluster")
            .then_some(())
            .ok_or(outage)
    })
    .await;

    for (node, address) in [
        (&wiped[0], controller_address),
        (&running[0], broker_address),
    ] {
        let why = node.ready().unwrap_err();
        assert!(why.contains("another cluster"), "{why}");
        let cluster = describe(address).await;
        assert!(cluster.outage.is_some());
        let worst = &cluster.findings[0];
        assert!(
            worst.critical && worst.summary.contains("another cluster"),
            "{worst:?}"
        );
    }

    // Clients that still know node 1 as their leader must not conclude that the topic was deleted.
    let refusal = read(controller_address, 0).await.unwrap_err();
    assert!(refusal.contains("another cluster"), "{refusal}");

    // What it acknowledged would be lost when the original directory returns.
    let refusal = create_of(controller_address, 1, 1).await.unwrap_err();
    assert!(refusal.contains("another cluster"), "{refusal}");

    // The broker forwards nothing to the second cluster, which would answer in the name of node 1.
    let mut client = ClusterClient::connect(url(broker_address)).await.unwrap();
    let request = v1::DescribeNodeRequest { node_id: Some(1) };
    let refusal = client.describe_node(request).await.unwrap_err();
    assert!(refusal.message().contains("another cluster"), "{refusal}");
    assert!(wiped[0].quorum.image().broker(NodeId::new(2)).is_none());

    // With the original directory, the cluster recovers by itself.
    stop(wiped).await;
    running.extend(start_some(controllers, controllers, root.path(), |_| {}).await);
    wait_until_ready(&running).await;
    for partition in 0..2 {
        let values = eventually("a record is read", || read(broker_address, partition)).await;
        assert_eq!(values[0], "a");
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_the_volume_of_an_earlier_cluster_leaves_the_others_ready() {
    let nodes = plan(3);
    let roots = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    for root in &roots {
        let running = start_some(&nodes, &nodes, root.path(), |_| {}).await;
        wait_until_ready(&running).await;
        eventually("a topic is created", || create_of(&nodes[0].1, 1, 3)).await;
        stop(running).await;
    }

    let stray = start_some(&nodes, &nodes[2..], roots[0].path(), |_| {}).await;
    let running = start_some(&nodes, &nodes[..2], roots[1].path(), |_| {}).await;
    eventually("the stray node has asked for its voters", async || {
        let outage = stray[0].quorum.outage().unwrap_or_default().why;
        let has_asked = outage.contains("nother cluster");
        has_asked.then_some(()).ok_or(outage)
    })
    .await;

    for node in &running {
        assert!(node.quorum.second_cluster().is_none());
    }
    wait_until_ready(&running).await;
    finish(stray).await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_wiped_controllers_count_as_unavailable() {
    let root = tempfile::tempdir().unwrap();
    let nodes = plan(3);
    let mut running = start_some(&nodes, &nodes, root.path(), |_| {}).await;
    wait_until_ready(&running).await;
    eventually("a topic is created", || create_of(&nodes[0].1, 3, 3)).await;

    stop(running.split_off(1)).await;
    let empty_root = tempfile::tempdir().unwrap();
    running.extend(start_some(&nodes, &nodes[1..], empty_root.path(), |_| {}).await);
    eventually("the survivor reports that no write works", async || {
        let findings = describe(&nodes[0].1).await.findings;
        let is_reported = findings.iter().any(|finding| {
            finding.summary.starts_with("No writes")
                && finding.summary.contains("missing on nodes 2 and 3")
        });
        is_reported.then_some(()).ok_or(format!("{findings:?}"))
    })
    .await;
    finish(running).await;
}
