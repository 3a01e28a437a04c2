//! A cluster with an object store, and waiting for its uploads.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use quorate::{LocalCluster, LocalClusterOptions, NodePlan, controllers};
use quorate_client::Client;
use quorate_proto::v1;
use quorate_proto::v1::list_offsets_request::{EarliestLocal, LatestRemote, Position};
use quorate_types::{ErrorCode, NodeId, PartitionId};

use crate::command::CommandResult;
use crate::harness::Cluster;
use crate::machine::MachineLock;
use crate::store::test_store::TestStore;
use crate::view::eventually;

/// Converts settings to the form that the client takes. Later ones override earlier ones.
pub fn to_map(settings: &[(&str, &str)]) -> BTreeMap<String, String> {
    let settings = settings.iter();
    settings
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

async fn look_up(client: &Client, topic: &str, partition: u32, position: Position) -> Option<u64> {
    let lookup = || client.list_offset(topic, PartitionId::new(partition), position);
    eventually("an offset", lookup).await.map(i64::unsigned_abs)
}

/// The offset after the last record in the store, or 0.
pub async fn remote_end(client: &Client, topic: &str, partition: u32) -> u64 {
    let last = look_up(
        client,
        topic,
        partition,
        Position::LatestRemote(LatestRemote {}),
    )
    .await;
    last.map_or(0, |last| last + 1)
}

/// The first offset that the leader has on its disk.
pub async fn local_start(client: &Client, topic: &str, partition: u32) -> u64 {
    let first = look_up(
        client,
        topic,
        partition,
        Position::EarliestLocal(EarliestLocal {}),
    )
    .await;
    first.expect("a log has a start")
}

/// Waits until the records below `end` are in the store, in each of the first `partitions` partitions.
pub async fn wait_until_uploaded(client: &Client, topic: &str, partitions: u32, end: u64) {
    for partition in 0..partitions {
        eventually(&format!("uploads up to offset {end}"), || async {
            let remote_end = remote_end(client, topic, partition).await;
            let problem = format!("{topic}-{partition} is uploaded up to {remote_end}");
            (remote_end >= end).then_some(()).ok_or(problem)
        })
        .await;
    }
}

/// A cluster whose nodes share a [`TestStore`], and upload every second.
pub struct TieredCluster {
    cluster: Cluster,
    /// The store.
    pub store: TestStore,
    launcher: PathBuf,
    /// The flags of a node that joins later.
    join_flags: Vec<String>,
}

impl Deref for TieredCluster {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for TieredCluster {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl TieredCluster {
    /// Starts nodes of `binary` with these flags of `quorate server`, and the store of [`TestStore::from_env`].
    pub async fn start(binary: &Path, nodes: u32, flags: &[&str]) -> Self {
        let store = TestStore::from_env();
        let launcher = store.launcher(binary, &[]);
        let flags = [flags, &["--store", store.location()]].concat();
        let plans = NodePlan::on_free_ports(nodes).expect("loopback has free ports");

        let mut join_flags: Vec<String> = flags.iter().map(ToString::to_string).collect();
        join_flags.extend(["--controllers".to_owned(), controllers(&plans)]);
        let cluster = Self {
            cluster: Cluster::start_at(&launcher, &flags, plans).await,
            store,
            launcher,
            join_flags,
        };
        cluster.set("store-interval", "1s").await;
        cluster
    }

    /// Starts one more node, which ends when the result is dropped.
    pub fn add_node(&self) -> LocalCluster {
        let count = self.processes.node_ids().len();
        let mut plans = NodePlan::on_free_ports(count as u32 + 1).expect("loopback has free ports");
        let processes = LocalCluster::start(LocalClusterOptions {
            binary: self.launcher.clone(),
            nodes: plans.split_off(count),
            directory: self.processes.directory().to_owned(),
            server_arguments: self.join_flags.clone(),
            varies_replica_loops: !MachineLock::is_measuring(),
        });
        processes.expect("the process can be started")
    }

    /// Changes a cluster setting.
    pub async fn set(&self, name: &str, value: &str) {
        let request = v1::ClusterSettingsRequest {
            set: [(name.to_owned(), value.to_owned())].into(),
            unset: Vec::new(),
        };
        eventually("a change of settings", || {
            self.client.cluster_settings(&request)
        })
        .await;
    }

    /// Runs a `quorate` command against the cluster.
    pub async fn quorate(&self, arguments: &str) -> CommandResult {
        let nodes: Vec<String> = self
            .processes
            .addresses()
            .iter()
            .map(ToString::to_string)
            .collect();
        CommandResult::of(
            &self.launcher,
            &format!("{arguments} --bootstrap {}", nodes.join(",")),
        )
        .await
    }

    /// Creates a topic that uploads its records and keeps them forever, unless `settings` say otherwise. The cluster refuses
    /// that until all nodes have found the store, so this retries.
    pub async fn create_topic(
        &self,
        name: &str,
        partitions: u32,
        replicas: u32,
        settings: &[(&str, &str)],
    ) {
        let defaults = [("remote.storage.enable", "true"), ("retention.ms", "-1")];
        let config = to_map(&[&defaults, settings].concat());
        eventually("a topic with remote storage", || async {
            match self
                .client
                .create_topic(name, partitions, replicas, config.clone())
                .await
            {
                Err(error) if error.code() != Some(ErrorCode::TopicAlreadyExists) => Err(error),
                _ => Ok(()),
            }
        })
        .await;
        self.all_in_sync(name).await;
    }

    /// Waits until reads below `offset` need the store.
    pub async fn wait_until_only_remote(&self, topic: &str, partition: u32, offset: u64) {
        eventually(&format!("local deletion up to offset {offset}"), || async {
            let start = local_start(&self.client, topic, partition).await;
            let problem = format!("the local log of {topic}-{partition} starts at {start}");
            (start >= offset).then_some(()).ok_or(problem)
        })
        .await;
    }

    /// The size of the files of a topic's largest replica, in bytes.
    pub fn largest_replica(&self, topic: &str) -> u64 {
        // Files may be deleted at any moment.
        let entries =
            |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten();
        let logs_of = |node: NodeId| self.processes.directory().join(format!("node-{node}/logs"));

        let replicas = self
            .processes
            .node_ids()
            .into_iter()
            .map(logs_of)
            .flat_map(entries);
        let sizes = replicas
            .filter(|replica| {
                replica
                    .file_name()
                    .to_string_lossy()
                    .starts_with(&format!("{topic}-"))
            })
            .map(|replica| {
                let files = entries(replica.path()).flat_map(|file| file.metadata());
                files.map(|file| file.len()).sum()
            });
        sizes.max().expect("the topic has replicas")
    }

    /// Waits until `quorate cluster status` prints all of these texts, and returns its output with single spaces between words.
    pub async fn wait_for_status(&self, texts: &[&str]) -> String {
        eventually(&format!("{texts:?} in the status"), || async {
            let status = self.status().await;
            if texts.iter().all(|text| status.contains(text)) {
                Ok(status)
            } else {
                Err(status)
            }
        })
        .await
    }

    /// The output of `quorate cluster status`, with single spaces between words.
    pub async fn status(&self) -> String {
        let output = self.quorate("cluster status").await.stdout;
        output.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}
