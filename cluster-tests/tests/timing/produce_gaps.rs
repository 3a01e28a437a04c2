//! How long producers wait after a node is killed, the active controller's or another: for the partitions that it led and
//! for those that it followed. For the longest gap of each kind, the tests print the logs of the surviving nodes.
//! `LOG_LEVEL` sets their levels: `info,openraft=info` shows each vote.

use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, SurvivorLogs, by_tier, produce_raw, raw_key};
use futures::future::join_all;
use quorate_client::ClientError;
use quorate_proto::v1::Acks;
use quorate_types::ErrorCode;
use quorate_workload::SentRecord;
use tokio::time::Instant;

use crate::promises::{self, LONGEST_CRASH_GAP, SHORTEST_CRASH_GAP};
use crate::steady::{self, FLAGS, Figures, LOST_NODES, OTHER_NODE, TOPIC, binary, longest};

/// A failover is over after this time, and so is the return of the leaderships.
const OVER: Duration = Duration::from_millis(700);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_few_partitions() {
    let _machine = MachineLock::exclusive();
    let mut figures = measure_gaps(by_tier(4, 14, 100), 0).await;
    promises::assert_time(OTHER_NODE, figures.median(OTHER_NODE), SHORTEST_CRASH_GAP);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a size between those of the other two tests"]
async fn with_3000_idle_partitions() {
    let _machine = MachineLock::exclusive();
    measure_gaps(by_tier(2, 6, 50), 3_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_10000_idle_partitions() {
    let _machine = MachineLock::exclusive();
    measure_gaps(by_tier(2, 6, 50), 10_000).await;
}

/// Kills nodes of a new cluster that has `idle` further partitions, and returns the gaps. Asserts that no record is lost,
/// that no failover waits for a session, and that the median gaps keep [`LONGEST_CRASH_GAP`].
async fn measure_gaps(kills: usize, idle: u32) -> Figures {
    let levels = std::env::var("LOG_LEVEL").unwrap_or_else(|_| "info".to_owned());
    let flags = [&FLAGS, steady::patience(), &["--log-level", &levels]].concat();
    let mut cluster = Cluster::start_with(&binary(), &flags).await;
    if idle > 0 {
        cluster.create_in_sync("idle", idle).await;
    }
    let writer = steady::write(&cluster).await;

    let mut figures = Figures::default();
    let mut slowest: [(Duration, Vec<String>); 2] = Default::default();
    for kill in 0..kills {
        steady::rebalance(&cluster, &writer).await;
        steady::write_for(&writer, OVER).await;
        let with_controller = kill % 2 == 0;
        let nodes = steady::controller_first(&cluster).await;
        let node = nodes[if with_controller { 0 } else { 1 + kill / 2 % 2 }];
        let led = steady::led(&cluster, TOPIC, node).await;

        println!("node {node} is killed");
        let survivors = SurvivorLogs::begin(&cluster, node);
        let at = Instant::now();
        cluster.processes.kill(node).unwrap();
        steady::write_for(&writer, OVER).await;

        let gaps = writer.gaps(at);
        let as_leader = longest(&gaps, |partition| led.contains(partition));
        let as_follower = longest(&gaps, |partition| !led.contains(partition));
        let gap = as_leader.max(as_follower);
        let kind = LOST_NODES[usize::from(with_controller)];
        figures.add(kind, gap);
        figures.add(&format!("{kind} as leader"), as_leader);
        figures.add(&format!("{kind} as follower"), as_follower);
        let slowest_kill = &mut slowest[usize::from(with_controller)];
        if gap > slowest_kill.0 {
            *slowest_kill = (gap, survivors.lines_until(gap));
        }

        cluster.processes.start_node(node).unwrap();
    }

    for ((gap, lines), kind) in slowest.iter().zip(LOST_NODES) {
        println!("the longest, {kind}, {} ms:", gap.as_millis());
        lines.iter().for_each(|line| println!("  {line}"));
    }
    figures.record();

    cluster.all_active().await;
    assert_eq!(steady::violations(&cluster, writer, &[]).await, []);
    for (kind, (longest_gap, _)) in LOST_NODES.into_iter().zip(slowest) {
        steady::assert_within_session(longest_gap, steady::session());
        promises::assert_time(kind, figures.median(kind), LONGEST_CRASH_GAP);
    }
    figures
}

/// A gRPC client that knows nothing about leaders does not notice a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_produce_call_waits_for_the_new_leader() {
    let _machine = MachineLock::exclusive();
    let mut cluster = Cluster::start(&binary()).await;
    cluster.create_in_sync(TOPIC, 6).await;
    let nodes = steady::controller_first(&cluster).await;
    let (leader, survivor) = (nodes[1], &cluster.address_of(nodes[2]));
    let partitions = steady::led(&cluster, TOPIC, leader).await;
    assert!(!partitions.is_empty());

    cluster.processes.kill(leader).unwrap();
    let killed = Instant::now();
    let calls = partitions.iter().cycle().zip(0..20);
    let calls = calls.map(|(partition, number)| async move {
        let (to, timeout) = ((TOPIC, partition.get()), Duration::from_secs(10));
        let result = produce_raw(survivor, to, number, Acks::All, timeout).await;
        // A request that was sent to the dying leader has an unknown outcome. Only a slow failover excuses a refusal.
        let code = result.as_ref().err().and_then(ClientError::code);
        let is_refused = code == Some(ErrorCode::NotLeaderOrFollower);
        assert!(
            !is_refused || killed.elapsed() >= Duration::from_secs(1),
            "{result:?}"
        );
        SentRecord {
            key: raw_key(number),
            number,
            acknowledged: result.ok().flatten().map(|at| (partition.get(), at)),
        }
    });
    let history = join_all(calls).await;
    cluster.has_all_of(&history, TOPIC).await;
}
