//! A cluster whose nodes can each run the old or the new build.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::store::TestStore;
use cluster_tests::{Cluster, CommandResult, describe_raw};
use quorate_client::{Client, ClientOptions};
use quorate_metadata::MAX_LEVEL;
use quorate_proto::v1;
use quorate_types::NodeId;
use serde_json::Value;

use crate::BINARY;
use crate::operations::recovery::machines::files_in;

pub const OLD_LEVEL: u32 = MAX_LEVEL - 1;
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const FIRST_NODE: NodeId = NodeId::new(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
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
pub struct Upgrade {
    pub cluster: Cluster,
    builds: BTreeMap<NodeId, Build>,
    /// Runs the old build with no higher level than [`OLD_LEVEL`].
    old_launcher: PathBuf,
    _store: TestStore,
}

impl Upgrade {
    pub async fn begin(flags: &[&str]) -> Self {
        let store = TestStore::directory();
        let mut old_launcher = Build::Old.binary();
        // The first release has only level 1, and not this setting.
        let probe = CommandResult::of(&old_launcher, "server --test-max-level 1 --help").await;
        if probe.code == Some(0) {
            let limit = ("QUORATE_TEST_MAX_LEVEL", &*OLD_LEVEL.to_string());
            old_launcher = store.launcher(&old_launcher, &[limit]);
        }

        let flags = [flags, &["--store", store.location()]].concat();
        let cluster = Cluster::start_with(&old_launcher, &flags).await;

        let nodes = cluster.processes.node_ids().into_iter();
        Self {
            builds: nodes.map(|node| (node, Build::Old)).collect(),
            cluster,
            old_launcher,
            _store: store,
        }
    }

    pub async fn describe(&self, node: NodeId) -> v1::DescribeClusterResponse {
        let client = Client::new(
            vec![self.cluster.address_of(node)],
            ClientOptions::default(),
        );
        client.unwrap().describe_nodes().await.unwrap()
    }

    /// The `retention.ms` of a topic in the image of a node.
    pub async fn retention_of(&self, node: NodeId, topic: &str) -> String {
        let topic = describe_raw(&self.cluster.address_of(node), topic).await;
        let mut settings = topic.unwrap().settings.into_iter();
        let setting = settings.find(|setting| setting.name == "retention.ms");
        setting.unwrap().value
    }

    /// Runs a command of the new build against a node.
    pub async fn command(&self, node: NodeId, arguments: &str) -> CommandResult {
        let arguments = format!("{arguments} --bootstrap {}", self.cluster.address_of(node));
        CommandResult::of(&Build::New.binary(), &arguments).await
    }

    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        let root = self.cluster.processes.directory();
        root.join(format!("node-{node}"))
    }

    /// The version in the `meta.properties` of each node.
    pub fn directory_formats(&self) -> Vec<u32> {
        let format_of = |node| {
            let text = fs::read_to_string(self.data_dir(node).join("meta.properties")).unwrap();
            let version = text.lines().find_map(|line| line.strip_prefix("version="));
            version.unwrap().parse().unwrap()
        };
        self.builds.keys().copied().map(format_of).collect()
    }

    pub fn start_with(&mut self, node: NodeId, build: Build, flags: &[&str]) {
        let binary = match build {
            Build::Old => self.old_launcher.clone(),
            Build::New => build.binary(),
        };
        let processes = &mut self.cluster.processes;
        processes.start_node_with(node, &binary, flags).unwrap();
        self.builds.insert(node, build);
    }

    pub async fn wait_until_ready(&self, node: NodeId) {
        self.command(node, "healthcheck --wait --timeout 60s")
            .await
            .success();
    }

    pub async fn start_until_ready(&mut self, node: NodeId, build: Build) {
        self.start_with(node, build, &[]);
        self.wait_until_ready(node).await;
    }

    pub async fn stop(&mut self, node: NodeId) {
        self.cluster.processes.terminate(node).unwrap();
        self.cluster.stopped_cleanly(node).await;
    }

    pub async fn restart(&mut self, node: NodeId, build: Build) {
        self.stop(node).await;
        self.start_until_ready(node, build).await;
    }

    pub async fn kill_and_restart(&mut self, node: NodeId) {
        self.cluster.processes.kill(node).unwrap();
        self.start_until_ready(node, self.builds[&node]).await;
    }

    /// Finishes the upgrade, and asserts that every node has the new level when the command returns.
    pub async fn finish(&self) {
        let result = self.command(FIRST_NODE, "cluster upgrade finish").await;
        assert_eq!(result.stderr, "");
        let output = result.success();
        assert!(output.contains("the upgrade is finished"), "{output}");

        for node in self.builds.keys() {
            assert_eq!(self.describe(*node).await.feature_level, MAX_LEVEL);
        }
    }

    /// Asserts that `finish` is refused with `reason`, and that the level stays.
    pub async fn assert_finish_is_refused(&self, reason: &str) {
        let result = self.command(FIRST_NODE, "cluster upgrade finish").await;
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
        assert_eq!(self.describe(FIRST_NODE).await.feature_level, OLD_LEVEL);
    }

    /// Asserts that a node exits with the old build, and that its last words name the newer level or format.
    pub async fn assert_old_build_exits(&mut self, node: NodeId) {
        let logged_before = self.cluster.log_of(node).len();
        self.start_with(node, Build::Old, &[]);
        let exit = self.cluster.processes.wait_down(node, EXIT_TIMEOUT).await;
        assert!(!exit.unwrap().unwrap().success());

        let log = self.cluster.log_of(node).split_off(logged_before);
        let (_, message) = log.rsplit_once("error: ").unwrap();
        println!("{}", message.trim());
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        let reasons = [
            &format!("the cluster is at feature level {MAX_LEVEL}"),
            "this version of Quorate does not support",
            "is newer than this version of Quorate",
        ];
        assert!(reasons.iter().any(|text| message.contains(text)), "{log}");
    }

    /// Like [`Self::assert_old_build_exits`], and a real old build must change no file. One that is only limited to the old
    /// level knows the directory's format, so it opens the files before it stops.
    pub async fn assert_old_build_refuses_directory(&mut self, node: NodeId) {
        let files = files_in(&self.data_dir(node));
        self.assert_old_build_exits(node).await;

        if Build::Old.binary() != Build::New.binary() {
            assert!(files_in(&self.data_dir(node)) == files);
            println!("the old build has changed none of {} files", files.len());
        }
    }

    /// Stops all nodes, and checks their files with the new build.
    pub async fn stop_and_verify(&mut self) {
        assert_eq!(self.cluster.processes.stop(EXIT_TIMEOUT).await.unwrap(), []);
        for node in self.builds.keys() {
            let directory = self.data_dir(*node);
            let arguments = format!("log verify {} --output json", directory.display());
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
