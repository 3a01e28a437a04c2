//! Two of three nodes are down: no record is acknowledged, each request gets an answer within its
//! timeout, and the cluster recovers by itself once a second node is back.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::{Cluster, acknowledged_after, eventually, metric, produce_raw, raw_key, ready};
use quorate_proto::v1::Acks;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use quorate_workload::SentRecord;
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "no-quorum";
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// Below the default of `shutdown-timeout`.
const TO_STOP: Duration = Duration::from_secs(8);

/// The client learns why nothing is written, and what to do.
async fn is_told_why(cluster: &Cluster) {
    let outage = eventually("the client is told why nothing is written", || async {
        let answer = cluster.client.refresh().await;
        let metadata = answer.map_err(|error| error.to_string())?;
        let outage = metadata.outage.clone();
        outage.ok_or_else(|| "no outage".to_owned())
    });
    let expected = "2 of 3 nodes are down. Start one of them";
    assert_eq!(outage.await, expected);
    // A change of a topic fails soon, and for this reason.
    let asked = Instant::now();
    let change = ("retention.ms".to_owned(), "3600000".to_owned());
    let altered = cluster
        .client
        .alter_topic(TOPIC, [change].into(), Vec::new());
    let why = altered.await.unwrap_err().to_string();
    assert!(why.contains(expected), "{why}");
    assert!(
        asked.elapsed() < Duration::from_secs(8),
        "{:?}",
        asked.elapsed()
    );
}

/// The metrics and the readiness of the last node agree with `cluster status`.
async fn monitoring_shows_the_outage(survivor: &Endpoint) {
    let status = eventually("the status to show two missing nodes", || async {
        let output = Command::new(BINARY)
            .args(["cluster", "status", "--output", "json", "--bootstrap"])
            .arg(survivor.to_string())
            .output()
            .unwrap();
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let is_reported = output.status.code() == Some(1) && status["active_brokers"] == 1;
        is_reported
            .then(|| status.clone())
            .ok_or(status.to_string())
    })
    .await;

    let offline = status["offline_partitions"].as_u64().unwrap();
    let refusing = status["under_min_isr_partitions"].as_u64().unwrap();
    assert!(offline > 0 && refusing > 0, "{status}");
    for (name, expected) in [
        ("quorate_partitions_offline", offline),
        ("quorate_partitions_under_min_isr", refusing),
        ("quorate_partitions_under_replicated", refusing),
        ("quorate_raft_leader_known", 0),
        ("quorate_controller_active", 0),
        ("quorate_ready", 0),
    ] {
        assert_eq!(metric(survivor, name).await.unwrap(), expected, "{name}");
    }
    assert!(!ready(survivor).await.unwrap());
}

/// `cluster quorum` names no leader, even on the node that led last.
fn assert_no_quorum_is_shown(survivor: &Endpoint) {
    let show = |format: &str| {
        let output = Command::new(BINARY)
            .args(["cluster", "quorum", "--output", format, "--bootstrap"])
            .arg(survivor.to_string())
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    };

    let text = show("text");
    assert!(text.contains("cannot see a quorum"), "{text}");
    assert!(!text.contains("leader"), "{text}");

    let quorum: serde_json::Value = serde_json::from_str(&show("json")).unwrap();
    assert!(quorum["leader"].is_null(), "{quorum}");
}

/// A consumer can start to read where the leader is up, and the description names no dead leader.
async fn can_be_read(cluster: &Cluster, survivor: NodeId) {
    let described = cluster.client.describe_topic(TOPIC).await.unwrap();
    let each = described
        .partitions
        .iter()
        .map(|partition| partition.leader);
    let leaders: BTreeSet<_> = each.collect();
    assert_eq!(leaders, BTreeSet::from([None, Some(survivor.get())]));
    let found = described
        .partitions
        .iter()
        .find(|partition| partition.leader.is_some());
    let led = PartitionId::from_signed(found.unwrap().partition).unwrap();
    for position in [Position::Earliest(Earliest {}), Position::Latest(Latest {})] {
        let offset = cluster.client.list_offset(TOPIC, led, position).await;
        assert!(offset.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_nothing_is_acknowledged_and_with_one_it_goes_on() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let writer = cluster.write_to(TOPIC).await;
    let begun = Instant::now();
    acknowledged_after(&writer, begun, "every partition to be written").await;
    let described = cluster.client.describe_topic(TOPIC).await.unwrap();
    let controller = cluster.controller().await;
    let nodes = cluster.processes.node_ids();
    let addresses = cluster.processes.addresses();
    let survivor = nodes.iter().position(|node| *node != controller).unwrap();
    let (node, address) = (nodes[survivor], addresses[survivor].clone());
    let dead: Vec<_> = nodes.into_iter().filter(|other| *other != node).collect();
    for other in &dead {
        cluster.processes.kill(*other).unwrap();
    }
    let killed = Instant::now();
    let mut calls = Vec::new();
    for (at, partition) in described.partitions.iter().enumerate() {
        let number = 1_000_000_000 + at as u64;
        let id = partition.partition.unsigned_abs();
        let leads = partition.leader == Some(node.get());
        let asked = Instant::now();
        let answer = produce_raw(&address, (TOPIC, id), number, Acks::All, TIMEOUT).await;
        let took = asked.elapsed();
        let code = answer.as_ref().unwrap_err().code();
        println!(
            "led by the survivor {leads}: {code:?} after {} ms",
            took.as_millis()
        );
        // Once the leader notices that it is cut off, it no longer claims to lead (R18).
        let is_cut_off = format!("{answer:?}").contains("the leader has lost contact");
        let expected: &[ErrorCode] = if leads && !is_cut_off {
            &[ErrorCode::RequestTimedOut, ErrorCode::NotEnoughReplicas]
        } else {
            &[ErrorCode::NotLeaderOrFollower]
        };
        assert!(expected.contains(&code.unwrap()), "{answer:?}");
        assert!(took < TIMEOUT + Duration::from_secs(2), "{took:?}");
        calls.push(SentRecord {
            key: raw_key(number),
            number,
            acknowledged: None,
        });
    }
    assert!(!writer.all_acknowledged_after(killed + Duration::from_millis(100)));
    is_told_why(&cluster).await;
    monitoring_shows_the_outage(&address).await;
    can_be_read(&cluster, node).await;
    let back = Instant::now();
    cluster.processes.start_node(dead[0]).unwrap();
    acknowledged_after(&writer, back, "every partition to continue with two nodes").await;
    println!(
        "continued {} ms after a second node was started",
        back.elapsed().as_millis()
    );
    cluster.processes.start_node(dead[1]).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    let mut history = writer.finish().await.unwrap();
    history.extend(calls);
    cluster.has_all_of(&history, TOPIC).await;

    // The last node stops without waiting, as no other can take over its partitions.
    for other in dead {
        cluster.processes.kill(other).unwrap();
    }
    let told = Instant::now();
    cluster.processes.terminate(node).unwrap();
    let ended = cluster.processes.wait_down(node, TO_STOP).await.unwrap();
    assert!(ended.is_some_and(|status| status.success()), "{ended:?}");
    println!("the last node stopped in {} ms", told.elapsed().as_millis());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_controller_whose_followers_are_frozen_reports_the_outage() {
    let mut cluster = Cluster::start(Path::new(BINARY)).await;
    let writer = cluster.write_to(TOPIC).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    writer.finish().await.unwrap();
    let controller = cluster.controller().await;
    let nodes = cluster.processes.node_ids();
    let position = nodes.iter().position(|node| *node == controller).unwrap();
    let address = cluster.processes.addresses()[position].clone();

    // At once: otherwise the controller could fence the first one with the vote of the second.
    for node in nodes.into_iter().filter(|node| *node != controller) {
        cluster.processes.pause(node).unwrap();
    }
    monitoring_shows_the_outage(&address).await;
    assert_no_quorum_is_shown(&address);
}
