//! The cost of groups: `LOAD_GROUPS` groups (default 50) of four members each send only heartbeats for
//! `SECONDS` (default 6), then commit more than 20,000 offsets a second in all. Prints the nodes' CPU time
//! and the growth of the metadata log. A release build must stay within the promised cost.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, eventually, metric};
use parking_lot::Mutex;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep, sleep_until};
use tonic::Code;
use tonic::transport::{Channel, Endpoint as Address};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::BINARY;
use crate::steady::variable;

const TOPIC: &str = "many";
const PARTITIONS: u32 = 40;
const MEMBERS: usize = 4;
/// Connections to each node.
const CONNECTIONS: usize = 4;
/// Time between the joins of two members.
const JOINS_APART: Duration = Duration::from_millis(2);
/// The coordinator's default interval between the heartbeats of a member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The coordinator answers heartbeats in this many bursts per interval.
const BURSTS: usize = 32;
/// The most CPU time that idle groups may take on all nodes together, as a share of one core. Unlike the ratio below, it
/// also limits the cost that all calls have in common.
const MAX_CPU: f64 = 0.2;
/// With fewer groups, the CPU time is a few clock ticks, which is too little for a ratio.
const MIN_GROUPS_FOR_RATIO: usize = 1_000;
/// The promised CPU time of idle groups, as a multiple of that of one health check for each heartbeat. Most of a heartbeat's
/// cost is that of any small call, which depends on the machine and its neighbors.
const PROMISED_CPU_RATIO: f64 = 3.5;
/// The promised number of committed offsets a second. The members try `TRIED` times as many.
const PROMISED_COMMITS: f64 = 20_000.0;
const TRIED: f64 = 1.2;

/// A member's identity and assignment.
#[derive(Default)]
struct State {
    epoch: u32,
    owned: Vec<v1::TopicPartitions>,
}

struct Member {
    group: String,
    id: String,
    /// The connection to the coordinator, once that is known.
    way: Mutex<Channel>,
    state: Mutex<State>,
    /// Calls that the member must retry.
    failed: Arc<AtomicU64>,
}

impl Member {
    fn groups(&self) -> GroupsClient<Channel> {
        GroupsClient::new(self.way.lock().clone())
    }

    /// Joins and sends one heartbeat after another; the coordinator holds each until there is news.
    async fn stay(self: Arc<Self>) {
        let mut request = v1::HeartbeatRequest {
            group: self.group.clone(),
            member_id: self.id.clone(),
            profile: Some(v1::MemberProfile {
                topics: vec![TOPIC.to_owned()],
                client_id: "load".to_owned(),
                ..v1::MemberProfile::default()
            }),
            ..v1::HeartbeatRequest::default()
        };
        loop {
            let sent = Instant::now();
            let answer = match self.groups().heartbeat(request.clone()).await {
                Ok(answer) => answer.into_inner(),
                Err(_refused) => {
                    self.failed.fetch_add(1, Ordering::Relaxed);
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let rests =
                answer.member_epoch == request.member_epoch && answer.assigned == request.owned;
            let every = Duration::from_millis(answer.heartbeat_interval_ms.into());
            request.profile = None;
            request.member_epoch = answer.member_epoch;
            request.owned.clone_from(&answer.assigned);
            request.max_wait_ms = answer.heartbeat_interval_ms;
            *self.state.lock() = State {
                epoch: answer.member_epoch,
                owned: answer.assigned,
            };
            // The coordinator answers in groups, a little earlier than requested.
            if rests && sent.elapsed() < every * 7 / 8 {
                sleep_until(sent + every).await;
            }
        }
    }

    /// Commits all partitions at an interval for some time; adds up the accepted offsets.
    async fn commit(self: Arc<Self>, every: Duration, until: Instant, taken: Arc<AtomicU64>) {
        let mut pace = interval(every);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for number in 1.. {
            pace.tick().await;
            if Instant::now() >= until {
                return;
            }
            let request = {
                let state = self.state.lock();
                let offsets = state.owned.iter().flat_map(|topic| {
                    topic.partitions.iter().map(|partition| v1::OffsetToCommit {
                        topic: topic.topic.clone(),
                        topic_id: Some(topic.topic_id.clone()),
                        partition: *partition,
                        offset: Some(number),
                        ..v1::OffsetToCommit::default()
                    })
                });
                v1::CommitOffsetsRequest {
                    group: self.group.clone(),
                    member_id: Some(self.id.clone()),
                    member_epoch: state.epoch,
                    commit_seq: Some(number.unsigned_abs()),
                    offsets: offsets.collect(),
                    timeout_ms: 0,
                }
            };
            let items = request.offsets.len() as u64;
            match self.groups().commit_offsets(request).await {
                Ok(answer) => {
                    assert_eq!(answer.into_inner().refused, []);
                    taken.fetch_add(items, Ordering::Relaxed);
                }
                // The next commit has the same offsets.
                Err(refused) => {
                    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
                    self.failed.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}

/// CPU seconds of all nodes since their start.
fn cpu(cluster: &Cluster) -> f64 {
    let nodes = cluster.processes.node_ids().into_iter();
    nodes.map(|node| cluster.cpu(node)).sum()
}

/// The nodes' CPU time over a window, as a share of one core.
async fn share(cluster: &Cluster, window: Duration) -> f64 {
    let (before, begun) = (cpu(cluster), Instant::now());
    sleep(window).await;
    (cpu(cluster) - before) / begun.elapsed().as_secs_f64()
}

/// Like [`share`], while each of `callers` sends a health check as often as a member sends a heartbeat.
async fn share_with_health_checks(
    cluster: &Cluster,
    channels: &[&Channel],
    callers: usize,
    window: Duration,
) -> f64 {
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for number in 0..callers {
        let mut client = HealthClient::new(channels[number % channels.len()].clone());
        let burst = number * BURSTS / callers;
        let offset = HEARTBEAT_INTERVAL.mul_f64(burst as f64 / BURSTS as f64);
        let mut ticks = interval_at(start + offset, HEARTBEAT_INTERVAL);
        tasks.spawn(async move {
            loop {
                ticks.tick().await;
                client.check(HealthCheckRequest::default()).await.unwrap();
            }
        });
    }
    let used = share(cluster, window).await;
    assert!(tasks.try_join_next().is_none(), "a health check failed");
    used
}

async fn counted(cluster: &Cluster, name: &str) -> u64 {
    let mut sum = 0;
    for node in cluster.processes.addresses() {
        sum += metric(&node, name).await.unwrap();
    }
    sum
}

/// The end of the metadata log.
async fn last_entry(cluster: &Cluster) -> i64 {
    let described = cluster.client.describe_cluster().await.unwrap();
    described.quorum.unwrap().last_log_index
}

/// Connections to every node, by its number.
async fn connect(cluster: &Cluster) -> BTreeMap<NodeId, Vec<Channel>> {
    let nodes = cluster.processes.node_ids().into_iter();
    let mut channels = BTreeMap::<NodeId, Vec<Channel>>::new();
    for (node, at) in nodes.zip(cluster.processes.addresses()) {
        for _ in 0..CONNECTIONS {
            let address = Address::from_shared(format!("http://{at}")).unwrap();
            let channel = address.tcp_nodelay(true).connect().await.unwrap();
            channels.entry(node).or_default().push(channel);
        }
    }
    channels
}

/// Waits until all groups are complete and stable; returns their coordinators.
async fn at_rest(cluster: &Cluster, groups: usize) -> BTreeMap<String, NodeId> {
    eventually("every group at rest", || async {
        let answer = cluster.client.list_groups().await;
        let listed = answer.map_err(|error| error.to_string())?;
        let rests = listed.iter().filter(|group| {
            let complete = group.members as usize == MEMBERS;
            complete && group.state() == v1::GroupState::Stable
        });
        let coordinators: BTreeMap<String, NodeId> = rests
            .filter_map(|group| Some((group.group.clone(), NodeId::new(group.coordinator?))))
            .collect();
        let found = coordinators.len();
        (found == groups)
            .then_some(coordinators)
            .ok_or(format!("{found} of {groups}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_at_rest_cost_little_and_commits_share_entries() {
    let _machine = MachineLock::exclusive();
    let groups: usize = variable("LOAD_GROUPS", 50);
    let window = Duration::from_secs(variable("SECONDS", 6));
    let binary = Path::new(BINARY);
    let cluster = Cluster::start_with(binary, &["--snapshot-every-entries", "10000"]).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let idle = share(&cluster, window).await;

    let channels = connect(&cluster).await;
    let any: Vec<&Channel> = channels.values().flatten().collect();
    let control = share_with_health_checks(&cluster, &any, groups * MEMBERS, window).await;
    let failed = Arc::<AtomicU64>::default();
    let mut members = Vec::new();
    let mut stay = JoinSet::new();
    let mut apart = interval(JOINS_APART);
    let begun = Instant::now();
    for number in 0..groups * MEMBERS {
        apart.tick().await;
        let member = Arc::new(Member {
            group: format!("group-{}", number / MEMBERS),
            id: format!("member-{number}"),
            way: Mutex::new(any[number % any.len()].clone()),
            state: Mutex::default(),
            failed: Arc::clone(&failed),
        });
        stay.spawn(Arc::clone(&member).stay());
        members.push(member);
    }
    let coordinators = at_rest(&cluster, groups).await;
    let joined = begun.elapsed();
    println!(
        "{groups} groups of {MEMBERS} are at rest {:.1} s after the first began to join",
        joined.as_secs_f64()
    );
    for (number, member) in members.iter().enumerate() {
        let straight = &channels[&coordinators[&member.group]];
        *member.way.lock() = straight[number % straight.len()].clone();
    }
    // Heartbeats in flight may still go through another node.
    sleep(HEARTBEAT_INTERVAL).await;
    let refused = failed.load(Ordering::Relaxed);
    let beats_before = counted(&cluster, "quorate_group_heartbeats_total").await;
    let at_rest = share(&cluster, window).await;
    let beats = counted(&cluster, "quorate_group_heartbeats_total").await - beats_before;
    println!(
        "{beats} heartbeats in {window:?}: the nodes take {:.1} % of one core, {:.1} % without groups, \
         and {:.1} % with health checks instead",
        at_rest * 100.0,
        idle * 100.0,
        control * 100.0
    );
    assert_eq!(failed.load(Ordering::Relaxed), refused, "heartbeats failed");

    let owned = groups * PARTITIONS as usize;
    let every = Duration::from_secs_f64(owned as f64 / (PROMISED_COMMITS * TRIED));
    let taken_count = Arc::<AtomicU64>::default();
    let items_before = counted(&cluster, "quorate_group_commit_items_total").await;
    let proposals_before = counted(&cluster, "quorate_group_commit_proposals_total").await;
    let (entry, cpu_before, begun) = (last_entry(&cluster).await, cpu(&cluster), Instant::now());
    let mut commits = JoinSet::new();
    let mut apart = interval(every / members.len() as u32);
    for member in &members {
        apart.tick().await;
        let committing = Arc::clone(member).commit(every, begun + window, Arc::clone(&taken_count));
        commits.spawn(committing);
    }
    while let Some(committed) = commits.join_next().await {
        committed.unwrap();
    }
    let took = begun.elapsed().as_secs_f64();
    let entries = last_entry(&cluster).await - entry;
    let used = (cpu(&cluster) - cpu_before) / took;
    let items = counted(&cluster, "quorate_group_commit_items_total").await - items_before;
    let proposals =
        counted(&cluster, "quorate_group_commit_proposals_total").await - proposals_before;
    let taken = taken_count.load(Ordering::Relaxed);
    let rate = taken as f64 / took;
    let again = failed.load(Ordering::Relaxed) - refused;
    println!(
        "{taken} offsets committed, {rate:.0} a second: {proposals} proposals, {entries} entries of the \
         metadata log in all ({:.1} offsets an entry); the nodes take {:.0} % of one core; {again} calls \
         were to be made again",
        taken as f64 / entries as f64,
        used * 100.0
    );
    assert!(items >= taken, "{items} counted, {taken} acknowledged");
    assert!(entries < taken as i64, "commits share no entries");
    drop(stay);
    if !cfg!(debug_assertions) {
        assert!(at_rest - idle <= MAX_CPU, "{at_rest}, {idle}");
        assert!(
            groups < MIN_GROUPS_FOR_RATIO
                || at_rest - idle <= (control - idle) * PROMISED_CPU_RATIO,
            "{at_rest} cores with heartbeats, {control} with health checks, {idle} with neither"
        );
        assert_eq!(again, 0, "calls failed");
        assert!(rate >= PROMISED_COMMITS, "{rate}");
    }
}
