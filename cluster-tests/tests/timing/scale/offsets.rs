//! What 1,000 commits a second cost while the image has a million offsets: disk writes, CPU time and memory (M13, M25).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use cluster_tests::{
    Cluster, GapStats, MachineLock, by_tier, eventually, metric, record_duration, record_figure,
};
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::NodeId;
use rustix::fs::{major, minor};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};
use tonic::transport::Channel;

use crate::resources::{measure_cpu, mebibytes, memory, process_figure};
use crate::steady::{self, FLAGS, binary};

const TOPIC: &str = "read";
/// Each group commits one offset a second.
const GROUPS: u32 = 1_000;
const SECOND: Duration = Duration::from_secs(1);
/// After this time without commits, a snapshot has ended and the allocator has returned its memory.
const REST: Duration = Duration::from_secs(10);
const PACING_INTERVAL: Duration = Duration::from_millis(10);
/// Each of three coordinators starts a proposal in every pacing interval. The rest is for the cluster's other entries.
const MAX_ENTRIES_PER_SECOND: f64 = 310.0;

/// A client that commits from outside its group.
#[derive(Clone)]
struct Committer {
    group: String,
    client: GroupsClient<Channel>,
}

impl Committer {
    async fn commit(&mut self, partitions: Range<u32>, offset: i64) -> Duration {
        let offsets = partitions.map(|partition| v1::OffsetToCommit {
            topic: TOPIC.to_owned(),
            partition: partition as i32,
            offset: Some(offset),
            ..v1::OffsetToCommit::default()
        });
        let request = v1::CommitOffsetsRequest {
            group: self.group.clone(),
            offsets: offsets.collect(),
            ..v1::CommitOffsetsRequest::default()
        };

        let sent_at = Instant::now();
        let response = self.client.commit_offsets(request).await.unwrap();
        assert_eq!(response.into_inner().refused, []);
        sent_at.elapsed()
    }

    /// Commits to one partition after another, once a second. Returns the latencies.
    async fn commit_steadily(mut self, partitions: u32, time: Range<Instant>) -> Vec<Duration> {
        let mut ticks = interval_at(time.start, SECOND);
        let mut latencies = Vec::new();
        while ticks.tick().await < time.end {
            let number = latencies.len() as u32;
            let partition = number % partitions;
            latencies.push(self.commit(partition..partition + 1, number.into()).await);
        }
        latencies
    }
}

/// Gives each group an offset in every partition. Returns clients that are connected to their groups' coordinators.
async fn fill(cluster: &Cluster, partitions: u32) -> Vec<Committer> {
    let mut clients = BTreeMap::new();
    for node in cluster.processes.node_ids() {
        let address = format!("http://{}", cluster.address_of(node));
        clients.insert(node, GroupsClient::connect(address).await.unwrap());
    }

    for (number, client) in (0..GROUPS).zip(clients.values().cycle()) {
        let mut committer = Committer {
            group: format!("group-{number}"),
            client: client.clone(),
        };
        committer.commit(0..partitions, 123_456_789).await;
    }

    let groups = eventually("all groups to be listed", || async {
        match cluster.client.list_groups().await {
            Ok(groups) if groups.len() == GROUPS as usize => Ok(groups),
            Ok(groups) => Err(format!("there are {}", groups.len())),
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
    let committers = groups.into_iter().map(|group| Committer {
        client: clients[&NodeId::new(group.coordinator.unwrap())].clone(),
        group: group.group,
    });
    committers.collect()
}

/// Makes `VmHWM` of every node start over from its current memory.
fn reset_memory_peaks(cluster: &Cluster) {
    for node in cluster.processes.node_ids() {
        let pid = cluster.processes.pid(node).unwrap().unwrap();
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    }
}

/// Records the memory of the node whose peak is highest compared with its memory at rest, and returns that ratio.
///
/// The memory at rest is higher after the load than before it, because rewriting offsets fragments the heap.
async fn record_memory(cluster: &Cluster, initial: Vec<u64>) -> f64 {
    sleep(REST).await;

    let nodes = cluster.processes.node_ids().into_iter();
    let peaks = nodes.map(|node| process_figure(cluster, node, "status", "VmHWM") << 10);
    let highest = peaks
        .zip(memory(cluster))
        .zip(initial)
        .max_by_key(|((peak, at_rest), _)| 1_000 * peak / at_rest);

    let ((peak, at_rest), initial) = highest.unwrap();
    record_figure("memory before the load", mebibytes(initial), "MiB");
    record_figure("memory at rest", mebibytes(at_rest), "MiB");
    record_figure("memory peak", mebibytes(peak), "MiB");
    let ratio = peak as f64 / at_rest as f64;
    record_figure("peak to rest", ratio, "times");
    ratio
}

/// The bytes that the disk with the nodes' data has received, or `None` if its file system has no single device. The count of a
/// process is several times too high, because the kernel charges it a whole folio of the page cache for each small write.
fn disk_writes(cluster: &Cluster) -> Option<u64> {
    const SECTOR_BYTES: u64 = 512;
    let device = rustix::fs::stat(cluster.processes.directory()).ok()?.st_dev;
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let statistics = std::fs::read_to_string(path).ok()?;
    let sectors: u64 = statistics.split_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * SECTOR_BYTES)
}

/// Records how long a node takes to load its snapshot, replay the entries after it, and become active.
async fn record_restart(cluster: &mut Cluster) {
    let node = steady::controller_first(cluster).await[1];
    cluster.processes.terminate(node).unwrap();
    cluster.stopped_cleanly(node).await;

    let started_at = Instant::now();
    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    record_duration("restart", started_at.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_share_entries_beside_many_stored_offsets() {
    let _machine = MachineLock::exclusive();
    let partitions = by_tier(10, 100, 1_000);
    // With a million offsets, snapshots are almost four minutes apart.
    let window = Duration::from_secs(by_tier(5, 45, 480));
    let is_full_size = by_tier(false, false, true);
    let mut cluster = Cluster::start_with(&binary(), &FLAGS).await;
    let creation = cluster
        .client
        .create_topic(TOPIC, partitions, 1, BTreeMap::new());
    creation.await.unwrap();
    cluster.all_in_sync(TOPIC).await;
    let committers = fill(&cluster, partitions).await;

    // A lone client that waits for each commit must not be paced.
    let mut lone_committer = committers[0].clone();
    let mut lone_latencies = GapStats::default();
    for offset in 0..200 {
        lone_latencies.add(lone_committer.commit(0..1, offset).await);
    }
    lone_latencies.record("commits of a lone client");

    sleep(REST).await;
    let initial_memory = memory(&cluster);
    reset_memory_peaks(&cluster);
    let address = cluster.address_of(cluster.controller().await);
    let index = async |name| metric(&address, name).await.unwrap();
    let first_entry = index("quorate_raft_applied_index").await;
    let initial_writes = disk_writes(&cluster);

    let start = Instant::now();
    let mut load = JoinSet::new();
    for (number, committer) in (0..).zip(committers) {
        let time = start + SECOND * number / GROUPS..start + window;
        load.spawn(committer.commit_steadily(partitions, time));
    }
    let cpu = measure_cpu(&cluster, window).await;
    let latencies = load.join_all().await.concat();
    let entries = index("quorate_raft_applied_index").await - first_entry;
    let took_snapshot = index("quorate_raft_snapshot_index").await > first_entry;
    let final_writes = disk_writes(&cluster);
    let seconds = start.elapsed().as_secs_f64();

    let entry_rate = entries as f64 / seconds;
    record_figure("commits", latencies.len() as f64 / seconds, "per second");
    record_figure("entries", entry_rate, "per second");
    record_figure("CPU of all nodes", cpu, "% of a core");
    if let Some((before, after)) = initial_writes.zip(final_writes) {
        record_figure(
            "writes to the disk",
            (after - before) as f64 / seconds / 1e6,
            "MB/s",
        );
    }
    GapStats::from_iter(latencies).record("commits of many clients");
    let memory_ratio = record_memory(&cluster, initial_memory).await;
    record_restart(&mut cluster).await;

    assert!(lone_latencies.percentile(50) < PACING_INTERVAL);
    if is_full_size {
        assert!(took_snapshot, "the figures include no snapshot");
        assert!(
            memory_ratio <= 1.5,
            "{memory_ratio:.2} times the memory at rest"
        );
    }
    assert!(
        entry_rate <= MAX_ENTRIES_PER_SECOND,
        "{entry_rate:.0} entries a second"
    );
}
