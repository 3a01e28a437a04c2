//! A replica joins the ISR although producers write faster than the throttle of S9 lets a leader read old records, and
//! although it acknowledges each record later than the other replicas (R2).
//!
//! The node that has to catch up gets slow syncs. They delay its acknowledgments as a long distance would, and lower the
//! throttled rate.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, Tier, eventually, record_duration, record_figure};
use quorate_client::ProducerOptions;
use quorate_proto::v1;
use quorate_types::NodeId;
use quorate_workload::{Monitor, Plan, ProduceOptions, produce};
use tokio::time::{Instant, sleep};

use super::{STOP, create, start, write_steadily};
use crate::steady::binary;

const TOPIC: &str = "busy";
const SLOW_SYNCS: [&str; 2] = ["--test-fsync-delay-ms", "100"];
const RECORD_BYTES: usize = 10_000;
/// 14 MB/s.
const RECORDS_PER_SECOND: f64 = 1_400.0;
/// Producers write for this long before the replica starts, which is many times what the leader keeps in memory.
const HEAD_START: Duration = Duration::from_secs(4);

/// Starts a cluster with the busy topic. Returns it with the topic's leader, and another node that is stopped.
async fn start_with_stopped_node(replicas: u32) -> (Cluster, NodeId, NodeId) {
    let mut cluster = start(&[]).await;
    // Each of these partitions needs reads too, but only small ones.
    create(&cluster, "steady", 100).await;
    let client = &cluster.client;
    let created = client.create_topic(TOPIC, 1, replicas, BTreeMap::new());
    created.await.unwrap();
    cluster.all_in_sync(TOPIC).await;

    let leader = cluster.leader(TOPIC, 0).await;
    let mut nodes = cluster.processes.node_ids().into_iter();
    let other = nodes.find(|node| *node != leader).unwrap();
    cluster.processes.terminate(other).unwrap();
    cluster.stopped_cleanly(other).await;
    (cluster, leader, other)
}

async fn start_with_slow_syncs(cluster: &mut Cluster, node: NodeId) {
    let processes = &mut cluster.processes;
    let started = processes.start_node_with(node, &binary(), &SLOW_SYNCS);
    started.unwrap();
    cluster.all_active().await;
}

/// Runs `add_replica` while producers write, and asserts that `node` joins the ISR without their help.
async fn assert_joins_isr(
    cluster: &mut Cluster,
    node: NodeId,
    add_replica: impl AsyncFnOnce(&mut Cluster),
) {
    let options = ProduceOptions {
        topic: TOPIC.to_owned(),
        plan: Plan {
            warm_up: Duration::ZERO,
            duration: STOP * 2,
            records: None,
            rate: Some(RECORDS_PER_SECOND),
        },
        record_bytes: RECORD_BYTES,
        max_in_flight: 1_000,
        producer: ProducerOptions::default(),
        one_per_request: false,
    };
    let clients = [cluster.client.clone()];
    let busy = Arc::<Monitor>::default();
    let steady = Arc::<Monitor>::default();
    let steady_writer = write_steadily(cluster.client.clone(), STOP * 2, Arc::clone(&steady));

    let join = async {
        // The producers also stop after a panic.
        let _stop_guards = [&busy, &steady].map(|monitor| monitor.stop.clone().drop_guard());
        sleep(HEAD_START).await;
        add_replica(cluster).await;

        let started = Instant::now();
        eventually("the replica to join the ISR", || async {
            let answer = cluster.client.describe_topic(TOPIC).await;
            let topic = answer.map_err(|error| error.to_string())?;
            let isr = &topic.partitions[0].isr;
            let has_joined = isr.contains(&node.get());
            has_joined.then_some(()).ok_or(format!("it is {isr:?}"))
        })
        .await;
        started.elapsed()
    };
    let (report, steady_report, duration) =
        tokio::join!(produce(&clients, &options, &busy), steady_writer, join);

    let report = report.unwrap();
    let slowest = steady_report.latency.max_ms.unwrap();
    record_duration("time until the replica is in sync", duration);
    record_figure("write rate", report.mb_per_second, "MB/s");
    record_figure("slowest write to the other partitions", slowest, "ms");

    assert_eq!(report.first_error, None);
    // A replica that catches up only because the producers were held back proves nothing.
    let has_kept_pace = report.records_per_second >= 0.9 * RECORDS_PER_SECOND;
    assert!(
        has_kept_pace || Tier::current() == Tier::Quick,
        "{report:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_follower_catches_up() {
    let _machine = MachineLock::exclusive();
    let (mut cluster, _, node) = start_with_stopped_node(3).await;

    assert_joins_isr(&mut cluster, node, async |cluster| {
        start_with_slow_syncs(cluster, node).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_catches_up() {
    let _machine = MachineLock::exclusive();
    let (mut cluster, leader, node) = start_with_stopped_node(1).await;
    start_with_slow_syncs(&mut cluster, node).await;

    let request = v1::ReassignRequest {
        targets: vec![v1::PartitionTarget {
            topic: TOPIC.to_owned(),
            replicas: vec![leader.get(), node.get()],
            ..Default::default()
        }],
        ..Default::default()
    };
    assert_joins_isr(&mut cluster, node, async |cluster| {
        let response = cluster.client.reassign(&request).await.unwrap();
        assert_eq!(response.results[0].error, None);
    })
    .await;
}
