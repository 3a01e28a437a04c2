//! How long offset commits wait after a group coordinator is killed, on the active controller's node or on
//! another. Members of several groups commit all the time, and must keep their partitions. For the longest gap of
//! each kind, the test prints the logs of the surviving nodes (`LOG_LEVEL` sets their levels).
//!
//! Meanwhile the test fetches committed offsets through all nodes: each fetch has every commit that was
//! acknowledged before it, and none returns less than the one before.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster_tests::{Cluster, GapStats, MachineLock, SurvivorLogs, by_tier, eventually};
use parking_lot::Mutex;
use quorate_client::{Client, GroupEvent, GroupOptions, OffsetToCommit, StartPosition};
use quorate_types::{NodeId, Offset, PartitionId};
use quorate_workload::longest_gap;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, timeout};

use crate::steady::{self, LOST_NODES, binary};

pub const TOPIC: &str = "committed";
const PARTITIONS: u32 = 6;
const GROUPS: usize = 9;
/// A member commits at this interval, but waits for the answer to its last commit.
const EVERY: Duration = Duration::from_millis(3);
/// A failover is over after this time without a gap.
const OVER: Duration = Duration::from_millis(1_500);

/// The acknowledged commits of a group's member.
#[derive(Debug, Default)]
struct Acks {
    times: Vec<Instant>,
    /// The offset that it has committed for every partition.
    last: u64,
}

impl Acks {
    fn add(&mut self, number: u64) {
        self.times.push(Instant::now());
        self.last = number;
    }
}

/// Members of groups on every coordinator, which commit offsets of [`TOPIC`].
pub struct Committers {
    groups: BTreeMap<String, Arc<Mutex<Acks>>>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Committers {
    pub fn start(client: &Client, every: Duration) -> Self {
        let names = (0..GROUPS).map(|number| (format!("group-{number}"), Arc::default()));
        let groups: BTreeMap<String, Arc<Mutex<Acks>>> = names.collect();
        let stop = Arc::<AtomicBool>::default();
        let mut tasks = Vec::new();
        for (group, acks) in &groups {
            let commits = commit(
                client.clone(),
                group.clone(),
                every,
                Arc::clone(acks),
                Arc::clone(&stop),
            );
            tasks.push(tokio::spawn(commits));
        }
        let read = read(client.clone(), groups.clone(), Arc::clone(&stop));
        tasks.push(tokio::spawn(read));
        Self {
            groups,
            stop,
            tasks,
        }
    }

    pub async fn acknowledged_after(&self, at: Instant) {
        eventually("every group to commit", || async {
            let mut groups = self.groups.iter();
            let late = groups.find(|(_, acks)| acks.lock().times.last() <= Some(&at));
            late.map_or(Ok(()), |(group, _)| Err(format!("{group} has not")))
        })
        .await;
    }

    /// The longest gap of each group from `since` until now.
    pub fn gaps(&self, since: Instant) -> BTreeMap<String, Duration> {
        let now = Instant::now();
        let groups = self.groups.iter();
        groups
            .map(|(group, acks)| {
                let gap = longest_gap(&acks.lock().times, since, now);
                (group.clone(), gap)
            })
            .collect()
    }

    pub async fn finish(self) -> BTreeMap<String, u64> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        let last = self.groups.into_iter();
        last.map(|(group, acks)| (group, acks.lock().last))
            .collect()
    }
}

async fn commit(
    client: Client,
    group: String,
    every: Duration,
    acks: Arc<Mutex<Acks>>,
    stop: Arc<AtomicBool>,
) {
    let mut member = client
        .group(GroupOptions {
            start: StartPosition::Earliest,
            auto_commit: None,
            ..GroupOptions::new(group, [TOPIC])
        })
        .unwrap();
    let mut has = BTreeSet::new();
    while has.len() < PARTITIONS as usize {
        if let GroupEvent::Assigned(new) = member.poll().await.unwrap() {
            has.extend(new.iter().map(|start| start.partition));
        }
    }
    for number in 1.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let each: Vec<_> = has
            .iter()
            .map(|partition| OffsetToCommit::new(TOPIC, *partition, Offset::new(number)))
            .collect();
        member.commit_offsets(&each).await.unwrap();
        acks.lock().add(number);
        // There are no records, and the member keeps its partitions through every failover.
        if let Ok(event) = timeout(every, member.poll()).await {
            assert!(matches!(event.unwrap(), GroupEvent::Records(_)));
        }
    }
    member.close().await.unwrap();
}

/// The committed offset of every partition that has one.
async fn committed(client: &Client, group: &str) -> BTreeMap<PartitionId, u64> {
    let offsets = client.committed_offsets(group).await.unwrap();
    let each = offsets.into_iter().map(|offset| {
        let partition = PartitionId::new(offset.partition.unsigned_abs());
        (partition, offset.offset.unsigned_abs())
    });
    each.collect()
}

async fn read(client: Client, groups: BTreeMap<String, Arc<Mutex<Acks>>>, stop: Arc<AtomicBool>) {
    let mut before = BTreeMap::<(String, PartitionId), u64>::new();
    let mut reads = 0;
    let mut again = interval(Duration::from_millis(20));
    while !stop.load(Ordering::Relaxed) {
        for (group, acks) in &groups {
            again.tick().await;
            let acknowledged = acks.lock().last;
            if acknowledged == 0 {
                continue;
            }
            let found = committed(&client, group).await;
            reads += 1;
            for partition in (0..PARTITIONS).map(PartitionId::new) {
                let offset = found.get(&partition).copied().unwrap_or_default();
                let last = before.insert((group.clone(), partition), offset);
                let least = last.unwrap_or_default().max(acknowledged);
                assert!(
                    offset >= least,
                    "{group}, partition {partition}: {offset} after {least}"
                );
            }
        }
    }
    println!("{reads} reads of committed offsets, none behind");
}

/// The groups that each node coordinates.
pub async fn coordinated(cluster: &Cluster, groups: &Committers) -> BTreeMap<NodeId, Vec<String>> {
    let mut coordinated = BTreeMap::<NodeId, Vec<String>>::new();
    for group in groups.groups.keys() {
        let described = cluster.client.describe_group(group).await.unwrap();
        let coordinator = described.group.and_then(|group| group.coordinator);
        let node = NodeId::new(coordinator.unwrap());
        coordinated.entry(node).or_default().push(group.clone());
    }
    coordinated
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_continue_after_the_kill_of_a_coordinator() {
    let _machine = MachineLock::exclusive();
    let kills: usize = by_tier(2, 4, 50);
    let levels = std::env::var("LOG_LEVEL").unwrap_or_else(|_| "info".to_owned());
    // Thousands of commits go through the metadata log: snapshots at the default interval suffice.
    let flags = ["--log-level", &levels, "--snapshot-every-entries", "10000"];
    let flags = [&flags, steady::patience()].concat();
    let mut cluster = Cluster::start_with(&binary(), &flags).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let committers = Committers::start(&cluster.client, EVERY);
    let mut figures: [GapStats; 4] = Default::default();
    let mut returns = GapStats::default();
    let mut slowest: [(Duration, Vec<String>); 2] = Default::default();
    for kill in 0..kills {
        committers.acknowledged_after(Instant::now()).await;
        let controller = cluster.controller().await;
        let with_controller = kill % 2 == 0;
        let nodes = cluster.processes.node_ids();
        let others: Vec<_> = nodes.into_iter().filter(|n| *n != controller).collect();
        let node = if with_controller {
            controller
        } else {
            others[kill / 2 % others.len()]
        };
        // The assignment of coordinators is the same whenever all three nodes are active.
        let coordinated = coordinated(&cluster, &committers).await;
        let its_own = coordinated.get(&node).cloned().unwrap_or_default();
        assert!(!its_own.is_empty(), "{node} of {coordinated:?}");
        let survivors = SurvivorLogs::begin(&cluster, node);
        let at = Instant::now();
        cluster.processes.kill(node).unwrap();
        committers.acknowledged_after(at + OVER).await;
        let gaps = committers.gaps(at);
        let longest = gaps.values().max().copied().unwrap_or_default();
        for (group, gap) in gaps {
            let kind = usize::from(with_controller) * 2 + usize::from(its_own.contains(&group));
            figures[kind].add(gap);
        }
        println!(
            "kill of node {node}, coordinator of {}, controller {with_controller}: {} ms",
            its_own.len(),
            longest.as_millis()
        );
        let slowest_kill = &mut slowest[usize::from(with_controller)];
        if longest > slowest_kill.0 {
            *slowest_kill = (longest, survivors.lines_until(longest));
        }
        // The restarted node coordinates its groups again.
        let back = Instant::now();
        cluster.processes.start_node(node).unwrap();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
        committers.acknowledged_after(Instant::now()).await;
        let gaps = committers.gaps(back).into_values();
        gaps.for_each(|gap| returns.add(gap));
    }
    committers.acknowledged_after(Instant::now()).await;
    let last = committers.finish().await;
    for (group, last) in &last {
        let found = committed(&cluster.client, group).await;
        let all = found.len() == PARTITIONS as usize && found.values().all(|offset| offset == last);
        assert!(all, "{group}: {found:?}, and {last} was acknowledged");
    }
    let kinds = [
        "another node, not the coordinator",
        "another node, the coordinator",
        "active controller, not the coordinator",
        "active controller, the coordinator",
    ];
    for (figures, kind) in figures.iter_mut().zip(kinds) {
        figures.record(kind);
    }
    returns.record("while it comes back");
    for ((gap, lines), kind) in slowest.iter().zip(LOST_NODES) {
        println!("the longest, {kind}, {} ms:", gap.as_millis());
        lines.iter().for_each(|line| println!("  {line}"));
    }
    println!("{} commits", last.values().sum::<u64>());

    for (gap, _) in slowest {
        steady::assert_within_session(gap, steady::session());
    }
}
