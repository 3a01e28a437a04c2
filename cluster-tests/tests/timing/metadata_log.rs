//! The metadata log under load: groups commit 20,000 offsets a second, 100 in each commit. The log must not grow without
//! bound. The test records how much snapshots delay the commits.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::{Cluster, GapStats, MachineLock, by_tier, eventually, record_figure};
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::Endpoint;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep};

use crate::resources::mebibytes;
use crate::steady::binary;

const TOPIC: &str = "many";
const OFFSETS: i32 = 100;
const GROUPS: u32 = 20;
/// Time between two commits of a group.
const EVERY: Duration = Duration::from_millis(100);
/// A commit is near a snapshot if it ends at most this long before or after the snapshot's file appears.
const NEAR: Duration = Duration::from_secs(1);
/// Three times the default of `snapshot-every-bytes`: the entries until the next snapshot, those before the last one whose
/// space has not been reused yet, and the snapshots.
const MAX_DIRECTORY_BYTES: u64 = 3 * (64 << 20);

/// Returns when each commit ended, and how long it took.
async fn commit(node: Endpoint, group: u32, until: Instant) -> Vec<(Instant, Duration)> {
    let connected = GroupsClient::connect(format!("http://{node}")).await;
    let mut client = connected.unwrap();
    let mut pace = interval_at(Instant::now() + EVERY * group / GROUPS, EVERY);
    let mut commits = Vec::new();
    while pace.tick().await < until {
        let offsets = (0..OFFSETS).map(|partition| v1::OffsetToCommit {
            topic: TOPIC.to_owned(),
            partition,
            offset: Some(commits.len() as i64),
            ..v1::OffsetToCommit::default()
        });
        let request = v1::CommitOffsetsRequest {
            group: format!("group-{group}"),
            offsets: offsets.collect(),
            ..v1::CommitOffsetsRequest::default()
        };
        let sent = Instant::now();
        let answer = client.commit_offsets(request).await.unwrap();
        assert_eq!(answer.into_inner().refused, []);
        commits.push((Instant::now(), sent.elapsed()));
    }
    commits
}

/// Files that the node deletes meanwhile do not count.
fn bytes_under(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| bytes_under(&it.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

fn snapshots_in(directories: &[PathBuf]) -> BTreeSet<(usize, OsString)> {
    let each = directories
        .iter()
        .enumerate()
        .flat_map(|(node, directory)| {
            let files = fs::read_dir(directory.join("snapshots")).unwrap();
            files.flatten().map(move |file| (node, file.file_name()))
        });
    each.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_bound_the_log() {
    let _machine = MachineLock::exclusive();
    let snapshot_entries: i64 = by_tier(300, 300, 10_000);
    let flags = ["--snapshot-every-entries", &snapshot_entries.to_string()];
    let cluster = Cluster::start_with(&binary(), &flags).await;
    let client = &cluster.client;
    let created = client.create_topic(TOPIC, OFFSETS as u32, 3, BTreeMap::new());
    created.await.unwrap();
    cluster.all_in_sync(TOPIC).await;
    let until = Instant::now() + Duration::from_secs(by_tier(10, 10, 300));
    let nodes = cluster.processes.addresses().into_iter().cycle();
    let groups = nodes.zip(0..GROUPS);
    let commits: JoinSet<_> = groups.map(|(at, group)| commit(at, group, until)).collect();

    let root = cluster.processes.directory();
    let directories = [1, 2, 3].map(|node| root.join(format!("node-{node}/metadata")));
    let (mut known, mut snapshots, mut largest) = (snapshots_in(&directories), Vec::new(), 0);
    while Instant::now() < until {
        sleep(EVERY).await;
        let sizes = directories.iter().map(|directory| bytes_under(directory));
        largest = sizes.fold(largest, u64::max);
        let found = snapshots_in(&directories);
        if !found.is_subset(&known) {
            snapshots.push(Instant::now());
        }
        known = found;
    }

    let (mut near, mut others) = (GapStats::default(), GapStats::default());
    for (ended, took) in commits.join_all().await.concat() {
        let is_near = snapshots
            .iter()
            .any(|at| (*at - NEAR..*at + NEAR).contains(&ended));
        if is_near { &mut near } else { &mut others }.add(took);
    }
    near.record("commits near a snapshot");
    others.record("other commits");
    record_figure("largest metadata directory", mebibytes(largest), "MiB");

    assert!(!snapshots.is_empty(), "no node took a snapshot");
    assert!(largest <= MAX_DIRECTORY_BYTES, "{largest} bytes");
    eventually("the old entries to be purged", || async {
        let description = client.describe_cluster().await;
        let quorum = description
            .map_err(|error| error.to_string())?
            .quorum
            .unwrap();
        let entries = quorum.last_log_index - quorum.purged_index;
        if entries > 2 * snapshot_entries {
            return Err(format!("the log has {entries} entries"));
        }
        Ok(())
    })
    .await;
}
