//! Two of three nodes are down: no record is acknowledged, each request gets an answer after its own
//! timeout, and the cluster recovers by itself once a second node is back.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_tests::{Cluster, acknowledged_after, eventually, metric, produce_raw, raw_key, ready};
use futures::future::join_all;
use quorate_proto::v1::list_offsets_request::{Earliest, Latest, Position};
use quorate_proto::v1::{Acks, PartitionDescription};
use quorate_types::{Endpoint, ErrorCode, NodeId, PartitionId};
use quorate_workload::SentRecord;
use tokio::time::{Instant, timeout};

use crate::BINARY;

const TOPIC: &str = "no-quorum";
const TIMEOUT: Duration = Duration::from_millis(1_500);
/// With these flags, a node that ignores a request's timeout or waits for the missing nodes outlasts [`PATIENCE`].
const LONG_TIMEOUTS: [&str; 4] = ["--produce-timeout", "5m", "--shutdown-timeout", "1h"];
const PATIENCE: Duration = Duration::from_secs(60);

/// Writes a record to each partition through the last node, and asserts that none is acknowledged. `partitions` are from
/// before the outage, and the records have the numbers from `first_number` on.
async fn writes_fail(
    cluster: &Cluster,
    survivor: NodeId,
    partitions: &[PartitionDescription],
    first_number: u64,
) -> Vec<SentRecord> {
    let address = cluster.address_of(survivor);
    let write = async |partition: &PartitionDescription| {
        let id = partition.partition.unsigned_abs();
        let number = first_number + u64::from(id);
        let request = produce_raw(&address, (TOPIC, id), number, Acks::All, TIMEOUT);
        let error = timeout(PATIENCE, request).await.unwrap().unwrap_err();

        // Once the leader notices that it is cut off, it no longer claims to lead (R18).
        let is_cut_off = format!("{error:?}").contains("the leader has lost contact");
        let expected: &[ErrorCode] = if partition.leader == Some(survivor.get()) && !is_cut_off {
            &[ErrorCode::RequestTimedOut, ErrorCode::NotEnoughReplicas]
        } else {
            &[ErrorCode::NotLeaderOrFollower]
        };
        assert!(expected.contains(&error.code().unwrap()), "{error:?}");

        SentRecord {
            key: raw_key(number),
            number,
            acknowledged: None,
        }
    };
    join_all(partitions.iter().map(write)).await
}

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

    let change = ("retention.ms".to_owned(), "3600000".to_owned());
    let altered = cluster
        .client
        .alter_topic(TOPIC, [change].into(), Vec::new());
    let why = altered.await.unwrap_err().to_string();
    assert!(why.contains(expected), "{why}");
    // A change that has run into the quorum's timeout has another message.
    assert!(why.contains("may still take effect later"), "{why}");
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
    let mut cluster = Cluster::start_with(Path::new(BINARY), &LONG_TIMEOUTS).await;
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
    // Freeze both first. Otherwise the controller could fence the first one with the vote of the second.
    for other in &dead {
        cluster.processes.pause(*other).unwrap();
    }
    for other in &dead {
        cluster.processes.kill(*other).unwrap();
    }

    // The first writes arrive before the node has noticed the outage, and the second ones after it.
    let mut calls = writes_fail(&cluster, node, &described.partitions, 1_000_000_000).await;
    let acknowledged = writer.acknowledged();
    is_told_why(&cluster).await;
    monitoring_shows_the_outage(&address).await;
    can_be_read(&cluster, node).await;
    calls.extend(writes_fail(&cluster, node, &described.partitions, 2_000_000_000).await);
    assert_eq!(writer.acknowledged(), acknowledged);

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
    cluster.processes.terminate(node).unwrap();
    cluster.stopped_cleanly(node).await;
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
