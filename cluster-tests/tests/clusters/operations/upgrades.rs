//! Upgrades (OPS-24, OPS-28). `.ci/upgrade` runs these tests with two builds, `OLD_BINARY` and `NEW_BINARY`. Both default
//! to this build. If the new one has no higher feature level than the old one, its nodes claim one.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::{Cluster, CommandResult, acknowledged_after, by_tier, eventually, seed};
use quorate_client::{Client, ClientOptions, OffsetToCommit};
use quorate_proto::v1;
use quorate_types::{NodeId, Offset, PartitionId};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::BINARY;

const TOPIC: &str = "upgraded";
const GROUP: &str = "readers";
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const NODE_1: NodeId = NodeId::new(1);
const NODE_2: NodeId = NodeId::new(2);
const NODE_3: NodeId = NodeId::new(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Build {
    Old,
    New,
}

impl Build {
    fn binary(self) -> PathBuf {
        let name = match self {
            Self::Old => "OLD_BINARY",
            Self::New => "NEW_BINARY",
        };
        std::env::var_os(name).map_or(BINARY.into(), PathBuf::from)
    }
}

/// A cluster that the old build has created, and the build that each node runs.
struct Upgrade {
    cluster: Cluster,
    builds: BTreeMap<NodeId, Build>,
    old_level: u32,
    /// Whether the new build needs `test-next-level` to support a higher level than the old one.
    claims_level: bool,
}

impl Upgrade {
    async fn begin(flags: &[&str]) -> Self {
        let cluster = Cluster::start_with(&Build::Old.binary(), flags).await;
        let old_level = cluster.client.describe_nodes().await.unwrap().feature_level;
        let nodes = cluster.processes.node_ids().into_iter();
        let mut upgrade = Self {
            builds: nodes.map(|node| (node, Build::Old)).collect(),
            cluster,
            old_level,
            claims_level: true,
        };

        // Only a running node tells which levels another binary supports.
        if Build::New.binary() != Build::Old.binary() {
            upgrade.claims_level = false;
            upgrade.restart(NODE_1, Build::New).await;
            let brokers = upgrade.describe(NODE_1).await.brokers;
            upgrade.claims_level = brokers[0].max_feature_level == old_level;
            upgrade.restart(NODE_1, Build::Old).await;
        }
        upgrade
    }

    async fn describe(&self, node: NodeId) -> v1::DescribeClusterResponse {
        let client = Client::new(
            vec![self.cluster.address_of(node)],
            ClientOptions::default(),
        );
        client.unwrap().describe_nodes().await.unwrap()
    }

    /// Runs a command of the new build against a node.
    async fn command(&self, node: NodeId, arguments: &str) -> CommandResult {
        let arguments = format!("{arguments} --bootstrap {}", self.cluster.address_of(node));
        CommandResult::of(&Build::New.binary(), &arguments).await
    }

    fn start(&mut self, node: NodeId, build: Build) {
        let flags: &[&str] = if build == Build::New && self.claims_level {
            &["--test-next-level", "true"]
        } else {
            &[]
        };
        self.cluster
            .processes
            .start_node_with(node, &build.binary(), flags)
            .unwrap();
        self.builds.insert(node, build);
    }

    async fn start_until_ready(&mut self, node: NodeId, build: Build) {
        self.start(node, build);
        self.command(node, "healthcheck --wait --timeout 60s")
            .await
            .success();
    }

    async fn stop(&mut self, node: NodeId) {
        self.cluster.processes.terminate(node).unwrap();
        self.cluster.stopped_cleanly(node).await;
    }

    async fn restart(&mut self, node: NodeId, build: Build) {
        self.stop(node).await;
        self.start_until_ready(node, build).await;
    }

    async fn kill_and_restart(&mut self, node: NodeId) {
        self.cluster.processes.kill(node).unwrap();
        self.start_until_ready(node, self.builds[&node]).await;
    }

    async fn wait_for_level(&self, node: NodeId, level: u32) {
        eventually("the feature level", || async {
            let current = self.describe(node).await.feature_level;
            (current == level).then_some(()).ok_or(current)
        })
        .await;
    }

    /// Asserts that `finish` is refused with `reason`, and that the level stays.
    async fn assert_finish_is_refused(&self, reason: &str) {
        let result = self.command(NODE_1, "cluster upgrade finish").await;
        print!("{}", result.stderr);
        assert_eq!(result.code, Some(1), "{result:?}");
        for text in [
            "the upgrade was not finished",
            reason,
            "quorate broker remove",
        ] {
            assert!(
                result.stderr.contains(text),
                "{text:?} is not in {result:?}"
            );
        }
        assert_eq!(self.describe(NODE_1).await.feature_level, self.old_level);
    }

    /// Asserts that a node exits with the old build, and that its last words name the cluster's level.
    async fn assert_old_build_exits(&mut self, node: NodeId) {
        let logged_before = self.cluster.log_of(node).len();
        self.start(node, Build::Old);
        let exit = self.cluster.processes.wait_down(node, EXIT_TIMEOUT).await;
        assert_eq!(exit.unwrap().unwrap().code(), Some(1));

        let log = self.cluster.log_of(node).split_off(logged_before);
        let (_, message) = log.rsplit_once(&format!("node {node} failed")).unwrap();
        println!("{}", message.trim());
        let level = format!("the cluster is at feature level {}", self.old_level + 1);
        assert!(message.contains(&level), "{log}");
    }

    /// Stops all nodes, and checks their files with the new build.
    async fn stop_and_verify(&mut self) {
        assert_eq!(self.cluster.processes.stop(EXIT_TIMEOUT).await.unwrap(), []);
        let flag = if self.claims_level {
            "--test-next-level"
        } else {
            ""
        };
        for node in self.cluster.processes.node_ids() {
            let directory = self
                .cluster
                .processes
                .directory()
                .join(format!("node-{node}"));
            let arguments = format!("log verify {} --output json {flag}", directory.display());
            let output = CommandResult::of(&Build::New.binary(), &arguments)
                .await
                .success();
            let report: Value = serde_json::from_str(&output).unwrap();
            assert_eq!(report["clean"], true, "{report:#}");
            println!(
                "node {node}: `log verify` found no damage in {} records",
                report["records"]
            );
        }
    }
}

/// Nodes are killed in each of the four phases. `SEED` chooses the nodes and the times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts nodes at least 13 times under load"]
async fn up_back_up_and_finish_under_load_and_kills_loses_nothing() {
    let kills = by_tier(1, 3, 10);
    let mut rng = StdRng::seed_from_u64(seed());

    // With frequent snapshots, each build also reads and receives those of the other.
    let mut upgrade = Upgrade::begin(&["--snapshot-every-entries", "20"]).await;
    let nodes = upgrade.cluster.processes.node_ids();
    let writer = upgrade.cluster.write_to(TOPIC).await;
    let mut committed = 0;
    for build in [Build::New, Build::Old, Build::New] {
        let kill_steps: Vec<NodeId> = (0..kills)
            .map(|_| *nodes.choose(&mut rng).unwrap())
            .collect();
        for node in &nodes {
            upgrade.restart(*node, build).await;
            committed += 1;
            let offset = OffsetToCommit::new(TOPIC, PartitionId::new(0), Offset::new(committed));
            upgrade
                .cluster
                .client
                .alter_offsets(GROUP, &[offset])
                .await
                .unwrap();

            for _ in kill_steps.iter().filter(|step| *step == node) {
                sleep(Duration::from_millis(rng.random_range(0..300))).await;
                upgrade
                    .kill_and_restart(*nodes.choose(&mut rng).unwrap())
                    .await;
            }
        }
        acknowledged_after(&writer, Instant::now(), "writes after a rolling restart").await;
        assert_eq!(
            upgrade.describe(NODE_1).await.feature_level,
            upgrade.old_level
        );
    }

    upgrade.cluster.all_active().await;
    upgrade
        .command(NODE_3, "cluster upgrade finish")
        .await
        .success();
    for _ in 0..kills {
        upgrade
            .kill_and_restart(*nodes.choose(&mut rng).unwrap())
            .await;
    }
    for node in nodes {
        upgrade.wait_for_level(node, upgrade.old_level + 1).await;
    }
    acknowledged_after(&writer, Instant::now(), "writes at the new level").await;

    let history = writer.finish().await.unwrap();
    let stored = upgrade.cluster.has_all_of(&history, TOPIC).await;
    let failed = history
        .iter()
        .filter(|record| record.acknowledged.is_none())
        .count();
    println!(
        "9 restarts and {} kills: {} records stored, {failed} failed, 0 lost",
        4 * kills,
        stored.len()
    );
    assert_eq!(failed, 0);
    let offsets = upgrade
        .cluster
        .client
        .committed_offsets(GROUP)
        .await
        .unwrap();
    assert_eq!(offsets[0].offset, committed as i64);
    upgrade.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_needs_every_node_and_then_locks_the_old_build_out() {
    let mut upgrade = Upgrade::begin(&[]).await;
    let old_level = upgrade.old_level;
    let overview = upgrade.command(NODE_1, "cluster upgrade").await.success();
    assert!(overview.contains("No upgrade is in progress"), "{overview}");
    let finish = upgrade
        .command(NODE_1, "cluster upgrade finish")
        .await
        .success();
    assert!(finish.contains("there is no upgrade to finish"), "{finish}");

    upgrade.restart(NODE_2, Build::New).await;
    upgrade.restart(NODE_1, Build::New).await;
    let overview = upgrade.command(NODE_1, "cluster upgrade").await.success();
    print!("{overview}");
    assert!(
        overview.contains("Restart node 3 with the new version"),
        "{overview}"
    );
    upgrade.assert_finish_is_refused("node 3 supports").await;

    upgrade.restart(NODE_3, Build::New).await;
    upgrade.stop(NODE_3).await;
    upgrade.assert_finish_is_refused("node 3 is down").await;
    let overview = upgrade
        .command(NODE_1, "cluster upgrade --output json")
        .await
        .success();
    let overview: Value = serde_json::from_str(&overview).unwrap();
    let has_version = |index: usize| overview["nodes"][index]["version"].is_string();
    assert_eq!(
        [0, 1, 2].map(has_version),
        [true, true, false],
        "{overview:#}"
    );
    assert!(
        overview["next_step"]
            .as_str()
            .unwrap()
            .starts_with("Start node 3"),
        "{overview:#}"
    );

    upgrade.start_until_ready(NODE_3, Build::New).await;
    let finish = upgrade
        .command(NODE_3, "cluster upgrade finish")
        .await
        .success();
    assert!(finish.contains("the upgrade is finished"), "{finish}");
    upgrade.wait_for_level(NODE_3, old_level + 1).await;

    // The old build finds the level in its own metadata, or else in what it receives from the others.
    upgrade.stop(NODE_3).await;
    upgrade.assert_old_build_exits(NODE_3).await;
    upgrade.start_until_ready(NODE_3, Build::New).await;
    upgrade.stop(NODE_3).await;
    fs::remove_dir_all(upgrade.cluster.processes.directory().join("node-3")).unwrap();
    upgrade.assert_old_build_exits(NODE_3).await;
    upgrade.start_until_ready(NODE_3, Build::New).await;
}
