//! How long producers wait after a node is killed, the active controller's or another: for the partitions
//! that it led and for those that it followed. `KILLS` sets the number of kills (default 4), `PARTITIONS` that of
//! further partitions, which are idle (default 0). Prints the gaps, and for the longest of each kind the logs of the
//! surviving nodes. `LOG_LEVEL` sets their levels: `info,openraft=info` shows each vote.

use std::time::Duration;

use cluster_tests::{Cluster, GapStats, MachineLock, SurvivorLogs, produce_raw, raw_key};
use futures::future::join_all;
use quorate_client::ClientError;
use quorate_proto::v1::Acks;
use quorate_types::ErrorCode;
use quorate_workload::SentRecord;
use tokio::time::Instant;

use crate::steady::{self, FLAGS, TOPIC, allowed, binary, variable};

/// The promised gaps: if another node is killed, and if the active controller's is.
const PROMISED: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(1)];
/// The promised p99 of each kill's longest gap, and the fewest kills for which it is checked.
const PROMISED_P99: Duration = Duration::from_millis(100);
const KILLS_FOR_P99: usize = 50;
/// This many idle partitions may add one median gap of a cluster without them to the p99. The bound is a ratio because
/// their cost is CPU time: the kernel frees the memory of the killed process before it closes its sockets, and every
/// survivor then removes the node from the ISR of each partition. For 10,000 partitions, these two steps alone take more
/// than 100 ms at 2 GHz.
const PARTITIONS_PER_BASELINE: u32 = 1_000;
const BASELINE_KILLS: usize = 20;
/// A failover is over after this time, and so is the return of the leaderships.
const OVER: Duration = Duration::from_millis(700);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gap_after_a_kill_is_short() {
    let _machine = MachineLock::exclusive();
    let (kills, idle) = (variable("KILLS", 4), variable("PARTITIONS", 0));
    let p99 = measure_gaps(kills, idle).await.percentile(99);
    if kills < KILLS_FOR_P99 {
        return;
    }

    let mut limit = allowed(PROMISED_P99);
    if idle > 0 {
        println!("the baseline, without idle partitions:");
        let baseline = measure_gaps(BASELINE_KILLS, 0).await.percentile(50);
        limit += baseline * idle / PARTITIONS_PER_BASELINE;
    }
    println!("the p99 is {p99:.0?}, and its limit is {limit:.0?}");
    assert!(p99 <= limit);
}

/// Kills nodes of a new cluster that has `idle` further partitions, and returns the longest gap of each kill. Asserts that
/// no record is lost, and that no gap exceeds [`PROMISED`].
async fn measure_gaps(kills: usize, idle: u32) -> GapStats {
    let levels = std::env::var("LOG_LEVEL").unwrap_or_else(|_| "info".to_owned());
    let flags = [FLAGS, ["--log-level", &levels]].concat();
    let mut cluster = Cluster::start_with(&binary(), &flags).await;
    if idle > 0 {
        cluster.create_in_sync("idle", idle).await;
    }
    let writer = steady::write(&cluster).await;
    let mut each_kill = GapStats::default();
    let mut figures: [GapStats; 4] = Default::default();
    let mut slowest: [(Duration, Vec<String>); 2] = Default::default();
    for kill in 0..kills {
        steady::rebalance(&cluster, &writer).await;
        steady::write_for(&writer, OVER).await;
        let with_controller = kill % 2 == 0;
        let nodes = steady::controller_first(&cluster).await;
        let node = nodes[if with_controller { 0 } else { 1 + kill / 2 % 2 }];
        let led = steady::led(&cluster, TOPIC, node).await;
        let survivors = SurvivorLogs::begin(&cluster, node);
        let at = Instant::now();
        cluster.processes.kill(node).unwrap();
        steady::write_for(&writer, OVER).await;
        let gaps = writer.gaps(at);
        let longest = gaps.values().max().copied().unwrap_or_default();
        println!(
            "kill of node {node}, controller {with_controller}: {} ms",
            longest.as_millis()
        );
        each_kill.add(longest);
        let slowest_kill = &mut slowest[usize::from(with_controller)];
        if longest > slowest_kill.0 {
            *slowest_kill = (longest, survivors.lines_until(longest));
        }
        for (partition, gap) in gaps {
            let kind = usize::from(with_controller) * 2 + usize::from(led.contains(&partition));
            figures[kind].add(gap);
        }
        cluster.processes.start_node(node).unwrap();
    }
    let kinds = [
        "another node, followed",
        "another node, led",
        "active controller, followed",
        "active controller, led",
    ];
    for (figures, kind) in figures.iter_mut().zip(kinds) {
        figures.print(kind);
    }
    for ((gap, lines), kind) in slowest.iter().zip(["another node", "active controller"]) {
        println!("the longest, {kind}, {} ms:", gap.as_millis());
        lines.iter().for_each(|line| println!("  {line}"));
    }
    each_kill.print("the longest gap of each kill");
    cluster.all_active().await;
    assert_eq!(steady::violations(&cluster, writer, &[]).await, []);
    for (longest, promised) in slowest.iter().map(|(gap, _)| gap).zip(PROMISED) {
        assert!(*longest <= allowed(promised), "{longest:?}");
    }
    each_kill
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
