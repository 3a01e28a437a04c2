//! The cost of groups. Groups of four members first send only heartbeats, and then commit offsets at a high rate. The test
//! records the nodes' CPU time and the growth of the metadata log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster_tests::{
    Cluster, MachineLock, by_tier, eventually, metric, record_duration, record_figure,
};
use parking_lot::Mutex;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tonic::Code;
use tonic::transport::{Channel, Endpoint as Address};

use crate::resources::{cpu_seconds, measure_cpu};
use crate::steady::{FLAGS, binary};

const TOPIC: &str = "many";
const PARTITIONS: u32 = 40;
const MEMBERS: usize = 4;
/// Connections to each node.
const CONNECTIONS: usize = 4;
/// Time between the joins of two members.
const JOINS_APART: Duration = Duration::from_millis(2);
/// The coordinator's default interval between the heartbeats of a member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The offsets that all members together try to commit in a second.
const COMMIT_RATE: f64 = 24_000.0;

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
async fn no_heartbeat_fails_and_commits_share_entries() {
    let _machine = MachineLock::exclusive();
    let groups: usize = by_tier(50, 200, 1_000);
    let window = Duration::from_secs(by_tier(6, 6, 30));
    let cluster = Cluster::start_with(&binary(), &FLAGS).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;
    let idle_cpu = measure_cpu(&cluster, window).await;
    record_figure("CPU without groups", idle_cpu, "% of a core");

    let channels = connect(&cluster).await;
    let any: Vec<&Channel> = channels.values().flatten().collect();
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
    record_duration("time until all groups are stable", begun.elapsed());
    for (number, member) in members.iter().enumerate() {
        let straight = &channels[&coordinators[&member.group]];
        *member.way.lock() = straight[number % straight.len()].clone();
    }
    // Heartbeats in flight may still go through another node.
    sleep(HEARTBEAT_INTERVAL).await;
    let refused = failed.load(Ordering::Relaxed);
    let beats_before = counted(&cluster, "quorate_group_heartbeats_total").await;
    let heartbeat_cpu = measure_cpu(&cluster, window).await;
    let beats = counted(&cluster, "quorate_group_heartbeats_total").await - beats_before;
    println!("{beats} heartbeats in {window:?}");
    record_figure("CPU with idle groups", heartbeat_cpu, "% of a core");
    assert_eq!(failed.load(Ordering::Relaxed), refused, "heartbeats failed");

    let owned = groups * PARTITIONS as usize;
    let every = Duration::from_secs_f64(owned as f64 / COMMIT_RATE);
    let taken_count = Arc::<AtomicU64>::default();
    let items_before = counted(&cluster, "quorate_group_commit_items_total").await;
    let proposals_before = counted(&cluster, "quorate_group_commit_proposals_total").await;
    let entry = last_entry(&cluster).await;
    let cpu_before = cpu_seconds(&cluster);
    let begun = Instant::now();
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
    let used = (cpu_seconds(&cluster) - cpu_before) / took;
    let items = counted(&cluster, "quorate_group_commit_items_total").await - items_before;
    let proposals =
        counted(&cluster, "quorate_group_commit_proposals_total").await - proposals_before;
    let taken = taken_count.load(Ordering::Relaxed);
    let retries = failed.load(Ordering::Relaxed) - refused;
    println!("{taken} offsets were committed in {proposals} proposals and {entries} entries");
    record_figure("commit rate", taken as f64 / took, "offsets/s");
    record_figure("size of an entry", taken as f64 / entries as f64, "offsets");
    record_figure("CPU with commits", used * 100.0, "% of a core");
    record_figure("calls to retry", retries as f64, "calls");

    assert!(items >= taken, "{items} counted, {taken} acknowledged");
    assert!(entries < taken as i64, "commits share no entries");
}
