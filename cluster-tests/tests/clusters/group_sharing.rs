//! Members of a group, each in its own process, share six partitions. A third member joins, one is killed,
//! all restart. The nodes of the coordinator, of the active controller and of a leader are killed between
//! these steps in one round, and during them in the next.
//! Prints how long partitions paused.
//!
//! In the end every record was processed in order by one member at a time, and again only if a killed
//! member had not committed it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use cluster_tests::{
    Cluster, MemberAction, MemberProcess, MemberReport, acknowledged_after, by_tier, eventually,
    monotonic, record_duration,
};
use quorate_types::NodeId;
use quorate_workload::{StoredRecord, Writer, WriterOptions, check, read_all};
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "shared";
const GROUP: &str = "sharing";
const PARTITIONS: u32 = 6;

/// The members' session timeout. It must outlast a failover of the coordinator, which takes many seconds in a debug build
/// on a busy machine.
fn session() -> Duration {
    Duration::from_secs(by_tier(15, 6, 6))
}

/// The role of a node to kill.
#[derive(Debug, Clone, Copy)]
enum Which {
    Coordinator,
    Controller,
    Leader,
}

/// How a member was killed.
struct Killed {
    /// The member did nothing after this time.
    at: Duration,
    /// The group's committed offsets at that time, by partition.
    committed: BTreeMap<u32, u64>,
}

struct Member {
    process: MemberProcess,
    killed: Option<Killed>,
}

struct Test {
    cluster: Cluster,
    writer: Writer,
    /// All members so far, by name.
    members: BTreeMap<String, Member>,
}

impl Test {
    /// Starts a cluster, a writer, and the members `a0` and `b0`.
    async fn start() -> Self {
        // The partitions of a killed member would never move if the node ignored the member's own session timeout.
        let flags = ["--group-session-timeout", "10m"];
        let cluster = Cluster::start_with(Path::new(BINARY), &flags).await;
        let created = cluster
            .client
            .create_topic(TOPIC, PARTITIONS, 3, BTreeMap::new())
            .await;
        created.unwrap();
        let options = WriterOptions {
            topic: TOPIC.to_owned(),
            partitions: PARTITIONS,
            keys: 60,
            records: by_tier(6, 2, 2),
            interval: Duration::from_millis(by_tier(25, 2, 2)),
        };
        let writer = Writer::start(&cluster.client, options);
        acknowledged_after(&writer, Instant::now(), "every partition to be written").await;

        let mut test = Self {
            cluster,
            writer,
            members: BTreeMap::new(),
        };
        test.join("a0");
        test.join("b0");
        test.shares(&[3, 3]).await;
        test.goes_on("two have joined").await;
        test
    }

    fn join(&mut self, name: &str) {
        let binary = Path::new(env!("CARGO_BIN_EXE_group-member"));
        let nodes = self.cluster.processes.addresses();
        let process = MemberProcess::start(binary, &nodes, (GROUP, TOPIC), session());
        let member = Member {
            process,
            killed: None,
        };
        let before = self.members.insert(name.to_owned(), member);
        assert!(before.is_none(), "there was a member {name}");
    }

    async fn kill_member(&mut self, name: &str) {
        let member = self.members.get_mut(name).unwrap();
        member.process.kill().await;
        let at = monotonic();
        let offsets = self.cluster.client.committed_offsets(GROUP).await.unwrap();
        let committed = offsets
            .iter()
            .map(|offset| {
                (
                    offset.partition.unsigned_abs(),
                    offset.offset.unsigned_abs(),
                )
            })
            .collect();
        member.killed = Some(Killed { at, committed });
    }

    /// The partitions of every running member.
    fn assigned(&self) -> BTreeMap<String, BTreeSet<u32>> {
        let members = self.members.iter();
        let alive = members.filter(|(_, member)| member.killed.is_none());
        let has = alive.map(|(name, member)| (name.clone(), member.process.assigned()));
        has.filter(|(_, partitions)| !partitions.is_empty())
            .collect()
    }

    async fn shares(&self, wanted: &[usize]) {
        eventually(&format!("{wanted:?} partitions a member"), || async {
            let has = self.assigned();
            let shares: Vec<usize> = has.values().map(BTreeSet::len).collect();
            (shares == wanted).then_some(()).ok_or(format!("{has:?}"))
        })
        .await;
    }

    /// The times at which records of each partition were processed, in order.
    fn times(&self) -> BTreeMap<u32, Vec<Duration>> {
        let mut times = BTreeMap::<u32, Vec<Duration>>::new();
        for member in self.members.values() {
            for report in member.process.reports() {
                if let MemberAction::Processed { partition, .. } = report.what {
                    times.entry(partition).or_default().push(report.at);
                }
            }
        }
        times.values_mut().for_each(|each| each.sort_unstable());
        times
    }

    /// Waits until every partition is written and processed again.
    async fn goes_on(&self, after: &str) {
        let what = format!("every partition to be written after {after}");
        acknowledged_after(&self.writer, Instant::now(), &what).await;
        let from = monotonic();
        let what = format!("every partition to be processed after {after}");
        eventually(&what, || async {
            let times = self.times();
            let late = (0..PARTITIONS).find(|partition| {
                let last = times.get(partition).and_then(|own| own.last());
                last.is_none_or(|time| *time <= from)
            });
            late.map_or(Ok(()), |partition| {
                Err(format!("{partition} is not: {:?}", self.assigned()))
            })
        })
        .await;
    }

    /// The longest pause of each partition since that time.
    fn pauses(&self, since: Duration) -> BTreeMap<u32, Duration> {
        let now = monotonic();
        let pause = |times: Vec<Duration>| {
            let later = times.into_iter().filter(|at| *at > since).chain([now]);
            let (longest, _) = later.fold((Duration::ZERO, since), |(longest, last), at| {
                (longest.max(at.saturating_sub(last)), at)
            });
            longest
        };
        let times = self.times().into_iter();
        times
            .map(|(partition, own)| (partition, pause(own)))
            .collect()
    }

    async fn kill_node(&mut self, which: Which) -> NodeId {
        let controller = self.cluster.controller().await;
        let described = self.cluster.client.describe_group(GROUP).await.unwrap();
        let node = described.group.and_then(|group| group.coordinator);
        let coordinator = NodeId::new(node.unwrap());
        let leader = self.cluster.leader(TOPIC, 0).await;
        let node = match which {
            Which::Coordinator => coordinator,
            Which::Controller => controller,
            Which::Leader => leader,
        };
        self.cluster.processes.kill(node).unwrap();
        println!(
            "killed {which:?}, node {node} (the coordinator is {coordinator}, the active controller \
             {controller}, partition 0's leader {leader})"
        );
        node
    }

    async fn start_node(&mut self, node: NodeId) {
        self.cluster.processes.start_node(node).unwrap();
        self.cluster.all_active().await;
        self.cluster.all_in_sync(TOPIC).await;
    }

    /// Kills and restarts a node; all members must keep their partitions.
    async fn nothing_moves(&mut self, which: Which) {
        let (before, since) = (self.assigned(), monotonic());
        let node = self.kill_node(which).await;
        self.goes_on("the kill of a node").await;
        println!("  longest pause {} ms", longest(self.pauses(since)));
        self.start_node(node).await;
        self.goes_on("a node's return").await;
        assert_eq!(self.assigned(), before);
    }

    /// Kills a node, if there is one to kill, during the current step.
    async fn meanwhile(&mut self, which: Option<Which>) -> Option<NodeId> {
        match which {
            Some(role) => Some(self.kill_node(role).await),
            None => None,
        }
    }

    async fn is_over(&mut self, killed: Option<NodeId>, what: &str) {
        self.goes_on(what).await;
        if let Some(node) = killed {
            self.start_node(node).await;
            self.goes_on("a node's return").await;
        }
    }

    async fn third_joins(&mut self, name: &str, kill: Option<Which>) {
        let (before, since) = (self.assigned(), monotonic());
        self.join(name);
        let killed = self.meanwhile(kill).await;
        self.shares(&[2, 2, 2]).await;
        self.goes_on("the third has joined").await;
        let (after, pauses) = (self.assigned(), self.pauses(since));
        let has_kept = |partition: &u32| {
            let mut members = before.iter();
            members.any(|(name, has)| has.contains(partition) && after[name].contains(partition))
        };
        let (stayed, moved): (BTreeMap<_, _>, BTreeMap<_, _>) = pauses
            .into_iter()
            .partition(|(partition, _)| has_kept(partition));
        println!(
            "{name} joined: {} stayed, longest pause {} ms; {} moved, longest pause {} ms",
            stayed.len(),
            longest(stayed.clone()),
            moved.len(),
            longest(moved.clone()),
        );
        assert_eq!(stayed.len(), 4, "{before:?}, then {after:?}");
        let figure = format!("longest pause of a partition that stayed when {name} joined");
        record_duration(&figure, *stayed.values().max().unwrap());

        // A partition that stays with its member is never revoked, not even for a moment.
        for (name, member) in &self.members {
            for report in member.process.reports() {
                if let MemberAction::GivenUp { partition } | MemberAction::Lost { partition } =
                    report.what
                {
                    let is_interrupted = report.at > since && stayed.contains_key(&partition);
                    assert!(!is_interrupted, "{name}: {report:?}");
                }
            }
        }
        self.is_over(killed, "the third has joined").await;
    }

    async fn third_is_killed(&mut self, name: &str, kill: Option<Which>) {
        let had = self.assigned().remove(name).unwrap();
        self.kill_member(name).await;
        let killed = self.meanwhile(kill).await;
        self.shares(&[3, 3]).await;
        self.goes_on("a member was killed").await;
        let at = self.members[name].killed.as_ref().unwrap().at;
        let members = self.members.values();
        let reports = members.flat_map(|member| member.process.reports());
        let delays = reports.filter_map(|report| match report.what {
            MemberAction::Assigned { partition, .. }
                if report.at > at && had.contains(&partition) =>
            {
                Some(report.at - at)
            }
            _ => None,
        });
        let moved: Vec<Duration> = delays.collect();
        println!("{name} was killed, and what it had moved {moved:?} later");
        assert_eq!(moved.len(), had.len());
        // Its last heartbeat was at most a third of its session before the kill.
        let too_early = moved.iter().find(|after| **after < session() / 2);
        assert_eq!(too_early, None, "the session is {:?}", session());
        self.is_over(killed, "a member was killed").await;
    }

    /// Lets one member leave and kills the other, then starts both again.
    async fn all_restart(&mut self, round: u32, kill: Option<Which>) {
        let (left, killed) = (format!("a{round}"), format!("b{round}"));
        self.members.get_mut(&left).unwrap().process.leave().await;
        self.kill_member(&killed).await;
        let node = self.meanwhile(kill).await;
        self.join(&format!("a{}", round + 1));
        self.join(&format!("b{}", round + 1));
        self.shares(&[3, 3]).await;
        self.is_over(node, "all have restarted").await;
    }
}

fn longest(pauses: BTreeMap<u32, Duration>) -> u128 {
    pauses
        .values()
        .max()
        .copied()
        .unwrap_or_default()
        .as_millis()
}

/// How a member's time with a partition ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    GivenUp,
    /// Killed, with the group's committed offset at that time.
    Killed(u64),
}

/// A member's time with a partition.
#[derive(Debug)]
struct Owned {
    by: String,
    from: Duration,
    until: Duration,
    end: End,
    start: u64,
    /// The numbers of the processed records, from offset `start` on.
    numbers: Vec<u64>,
}

impl Owned {
    fn next(&self) -> u64 {
        self.start + self.numbers.len() as u64
    }
}

/// The members that owned each partition, in order.
fn owned(members: &BTreeMap<String, Member>) -> BTreeMap<u32, Vec<Owned>> {
    let mut all = BTreeMap::<u32, Vec<Owned>>::new();
    for (name, member) in members {
        let mut has = BTreeMap::<u32, Owned>::new();
        for MemberReport { at, what } in member.process.reports() {
            match what {
                MemberAction::Assigned { partition, offset } => {
                    let owned = Owned {
                        by: name.clone(),
                        from: at,
                        until: at,
                        end: End::GivenUp,
                        start: offset,
                        numbers: Vec::new(),
                    };
                    let before = has.insert(partition, owned);
                    assert!(before.is_none(), "{name} was given {partition} twice");
                }
                MemberAction::Processed {
                    partition,
                    offset,
                    number,
                } => {
                    let found = has.get_mut(&partition);
                    let owned = found.unwrap_or_else(|| panic!("{name} has no {partition}"));
                    assert_eq!(offset, owned.next(), "{name} in {partition}");
                    owned.numbers.push(number);
                }
                MemberAction::GivenUp { partition } => {
                    let mut owned = has.remove(&partition).unwrap();
                    owned.until = at;
                    all.entry(partition).or_default().push(owned);
                }
                MemberAction::Lost { partition } => {
                    panic!("{name} lived, and lost {partition} all the same")
                }
            }
        }
        for (partition, mut owned) in has {
            let found = member.killed.as_ref();
            let killed = found.unwrap_or_else(|| panic!("{name} left and has {partition}"));
            let committed = killed.committed.get(&partition).copied();
            owned.until = killed.at;
            owned.end = End::Killed(committed.unwrap_or_default());
            all.entry(partition).or_default().push(owned);
        }
    }
    all.values_mut()
        .for_each(|own| own.sort_by_key(|owned| owned.from));
    all
}

/// Checks a partition; returns how many records of which member were processed again.
fn check_partition(partition: u32, owned: &[Owned], numbers: &[u64]) -> Vec<(String, u64)> {
    let mut twice = Vec::new();
    // Nobody had it, and nothing was done.
    let (mut until, mut next, mut end) = (Duration::ZERO, 0, End::GivenUp);
    let mut before = String::new();
    for owned in owned {
        let by = &owned.by;
        assert!(
            until <= owned.from,
            "partition {partition} was {by}'s before another had done with it"
        );
        match end {
            End::GivenUp => assert_eq!(owned.start, next, "{by} in partition {partition}"),
            End::Killed(committed) => {
                let expected = committed..=next;
                let start = owned.start;
                assert!(expected.contains(&start), "{by}: {start} of {expected:?}");
                twice.push((before, next - start));
            }
        }
        let (from, to) = (owned.start as usize, owned.next() as usize);
        assert!(to <= numbers.len(), "{by} in partition {partition}: {to}");
        assert_eq!(owned.numbers, numbers[from..to], "{by} in {partition}");
        (until, next, end) = (owned.until, owned.next(), owned.end);
        before = by.clone();
    }
    assert_eq!(next as usize, numbers.len(), "partition {partition}");
    twice
}

fn of_partition(stored: &[StoredRecord], partition: u32) -> Vec<u64> {
    let own = stored.iter().filter(|record| record.partition == partition);
    own.map(|record| record.number).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_keep_their_partitions_while_nodes_are_killed() {
    let mut test = Test::start().await;
    test.third_joins("c0", None).await;
    for which in [Which::Coordinator, Which::Controller, Which::Leader] {
        test.nothing_moves(which).await;
    }
    finish(test, &["a0", "b0", "c0"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for the sessions of four killed members"]
async fn members_share_partitions_whoever_is_killed() {
    let rounds = by_tier(2, 2, 6);
    let mut test = Test::start().await;
    for round in 0..rounds {
        let third = format!("c{round}");
        let meanwhile = |which| (round % 2 == 1).then_some(which);
        test.third_joins(&third, meanwhile(Which::Coordinator))
            .await;
        if round % 2 == 0 {
            for which in [Which::Coordinator, Which::Controller, Which::Leader] {
                test.nothing_moves(which).await;
            }
        }
        test.third_is_killed(&third, meanwhile(Which::Controller))
            .await;
        test.all_restart(round, meanwhile(Which::Leader)).await;
    }
    finish(test, &[&format!("a{rounds}"), &format!("b{rounds}")]).await;
}

/// Lets the running members process all records and leave, and checks what every member has reported.
async fn finish(test: Test, running_members: &[&str]) {
    let Test {
        cluster,
        writer,
        mut members,
    } = test;
    let history = writer.finish().await.unwrap();
    let client = &cluster.client;
    let stored = eventually("everything can be read", || read_all(client, TOPIC)).await;
    assert_eq!(check(&history, &stored)[..], []);
    eventually("everything to be processed", || async {
        let numbers: BTreeSet<u64> = stored.iter().map(|record| record.number).collect();
        let mut left = numbers;
        for report in members.values().flat_map(|member| member.process.reports()) {
            if let MemberAction::Processed { number, .. } = report.what {
                left.remove(&number);
            }
        }
        left.is_empty().then_some(()).ok_or(format!("{left:?}"))
    })
    .await;
    for name in running_members {
        members.get_mut(*name).unwrap().process.leave().await;
    }
    let owners = owned(&members);
    let mut twice = BTreeMap::<String, u64>::new();
    for partition in 0..PARTITIONS {
        let numbers = of_partition(&stored, partition);
        let owned = owners.get(&partition).map_or(&[][..], Vec::as_slice);
        for (whose, again) in check_partition(partition, owned, &numbers) {
            *twice.entry(whose).or_default() += again;
        }
    }
    let times: usize = owners.values().map(Vec::len).sum();
    println!(
        "{} records, partitions had by a member {times} times, processed twice: {twice:?}",
        stored.len()
    );
    let committed = client.committed_offsets(GROUP).await.unwrap();
    for offset in committed {
        let numbers = of_partition(&stored, offset.partition.unsigned_abs());
        assert_eq!(offset.offset.unsigned_abs() as usize, numbers.len());
    }
}
