//! Nodes that are busy, slow or far apart: none is fenced, the quorum elects nobody, and no
//! leader changes. `full_load.rs` has the same for full load, `false_alarms/stops.rs` what a false alarm costs.

mod stops;

use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, StoppedThread, by_tier, record_duration};
use quorate_types::NodeId;
use tokio::time::{Instant, sleep};

use crate::commit_gaps::{self, Committers};
use crate::full_load::{self, A_TOPIC, Load};
use crate::steady::{self, FLAGS, PARTITIONS, Watched, binary, longest, patience};

/// The nightly tier finds a limit that is simply too short. A false alarm that needs bad luck takes minutes to show.
fn duration() -> Duration {
    Duration::from_secs(by_tier(2, 12, 600))
}

/// The start of a round every `period`, for the [`duration`] of the test.
struct Rounds {
    begin: Instant,
    period: Duration,
    started: u32,
}

impl Rounds {
    fn every(period: Duration) -> Self {
        Self {
            begin: Instant::now(),
            period,
            started: 0,
        }
    }

    /// Waits for the next round and returns its number, or waits for the end of the test.
    async fn next(&mut self) -> Option<usize> {
        let (round, due) = (self.started, self.period * self.started);
        self.started += 1;
        tokio::time::sleep_until(self.begin + due.min(duration())).await;
        (due < duration()).then_some(round as usize)
    }
}

async fn freeze(cluster: &mut Cluster, nodes: &[NodeId], time: Duration) {
    for node in nodes {
        cluster.processes.pause(*node).unwrap();
    }
    sleep(time).await;
    for node in nodes {
        cluster.processes.resume(*node).unwrap();
    }
}

/// A topic with many partitions is created and deleted again and again, under half of the full load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_partitions_come_and_go() {
    let _machine = MachineLock::exclusive();
    let partitions = by_tier(300, 5_000, 5_000);
    let cluster = full_load::start(patience()).await;
    let watched = Watched::begin(&cluster).await;
    let mut load = Load::new(&cluster);
    let full_rate = load.run(A_TOPIC.min(duration() / 2), None).await;
    let until = Instant::now() + duration();
    let churn = async {
        let mut topics = 0;
        while Instant::now() < until {
            topics += 1;
            let topic = format!("many-{topics}");
            cluster.create_in_sync(&topic, partitions).await;
            cluster.client.delete_topic(&topic).await.unwrap();
        }
        println!("{partitions} partitions were created and deleted {topics} times");
    };
    tokio::join!(load.run(duration(), Some(full_rate / 2.0)), churn);
    watched.assert_no_alarm(&cluster).await;
}

/// The disk stalls on all nodes at once, then on each in turn. Offset commits keep the metadata log busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metadata_log_stalls_for_400_ms() {
    let _machine = MachineLock::exclusive();
    let cluster = full_load::start(patience()).await;
    cluster.create_in_sync(commit_gaps::TOPIC, PARTITIONS).await;
    let committers = Committers::start(&cluster.client, Duration::from_millis(100));
    let watched = Watched::begin(&cluster).await;
    let nodes = cluster.processes.node_ids();
    let choices = [&nodes[..], &nodes[..1], &nodes[1..2], &nodes[2..]];
    let mut rounds = Rounds::every(Duration::from_secs(by_tier(3, 3, 5)));
    while let Some(round) = rounds.next().await {
        let stop = |node: &NodeId| {
            let process = cluster.processes.pid(*node).unwrap().unwrap();
            StoppedThread::stop(process, "raft-log-writer").unwrap()
        };
        let _stopped: Vec<_> = choices[round % choices.len()].iter().map(stop).collect();
        sleep(Duration::from_millis(400)).await;
    }
    watched.assert_no_alarm(&cluster).await;
    committers.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_stops_for_300_ms() {
    let _machine = MachineLock::exclusive();
    let mut cluster = full_load::start(patience()).await;
    let watched = Watched::begin(&cluster).await;
    let nodes = steady::controller_first(&cluster).await;
    let mut rounds = Rounds::every(Duration::from_secs(by_tier(4, 4, 10)));
    while let Some(round) = rounds.next().await {
        let node = nodes[round % nodes.len()];
        freeze(&mut cluster, &[node], Duration::from_millis(300)).await;
    }
    watched.assert_no_alarm(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn round_trips_take_100_ms() {
    let _machine = MachineLock::exclusive();
    let flags = [&FLAGS, patience()].concat();
    let one_way = Duration::from_millis(50);
    let (cluster, _network) = Cluster::start_apart(&binary(), &flags, 3, one_way).await;
    let watched = Watched::begin(&cluster).await;
    steady::write_for(&watched.writer, duration()).await;
    watched.assert_no_alarm(&cluster).await;
}

/// All nodes stand still for longer than a session. The quorum may hold an election afterward.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_laptop_sleeps() {
    let _machine = MachineLock::exclusive();
    let asleep = Duration::from_secs(by_tier(4, 4, 60));
    let mut cluster = full_load::start(&[]).await;
    let watched = Watched::begin(&cluster).await;
    let nodes = cluster.processes.node_ids();
    freeze(&mut cluster, &nodes, asleep).await;
    let awake = Instant::now();
    // A wrong fencing may take a session to come.
    steady::write_for(&watched.writer, Duration::from_millis(3_500)).await;
    let gap = longest(&watched.writer.gaps(awake), |_| true);
    record_duration("longest gap after the sleep", gap);
    watched.assert_no_fencing(&cluster).await;
}
