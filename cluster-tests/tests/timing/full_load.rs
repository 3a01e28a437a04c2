//! Runs `bench produce` and `bench consume` as fast as the machine can: no running node is fenced, however busy it is, the
//! quorum elects nobody, and no record fails. Every few seconds the load moves to a new topic, so that the disk does not
//! fill up.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, by_tier, eventually, record_figure};
use quorate_client::Client;
use quorate_proto::v1::list_offsets_request::{Latest, Position};
use quorate_types::PartitionId;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::Instant;

use crate::steady::{self, FLAGS, Watched, binary};

/// The longest time that a topic is under load before it is deleted and the next one is created.
pub const A_TOPIC: Duration = Duration::from_secs(10);

/// Starts a cluster that removes the files of deleted topics at once.
pub async fn start(flags: &[&str]) -> Cluster {
    let all = [&FLAGS, &["--delete-grace", "0s"], flags].concat();
    Cluster::start_with(&binary(), &all).await
}

/// The load of the benchmarks. They are processes of their own, so that they do not delay the test's clients.
pub struct Load {
    client: Client,
    bootstrap: String,
    directory: PathBuf,
    topics: u32,
}

impl Load {
    pub fn new(cluster: &Cluster) -> Self {
        Self {
            client: cluster.client.clone(),
            bootstrap: steady::joined(&cluster.processes.addresses()),
            directory: cluster.processes.directory().to_owned(),
            topics: 0,
        }
    }

    /// Writes and reads for `time`, at full speed or at `rate` records a second. Returns the rate of the last topic.
    pub async fn run(&mut self, time: Duration, rate: Option<f64>) -> f64 {
        let (mut left, mut reached) = (time, 0.0);
        while !left.is_zero() {
            let part = left.min(A_TOPIC);
            left -= part;
            self.topics += 1;
            let topic = format!("load-{}", self.topics);
            // A call may fail while a node is frozen, and take effect all the same.
            eventually("a new topic", || async {
                let created = self
                    .client
                    .create_topic(&topic, 6, 3, BTreeMap::new())
                    .await;
                created.or(self.client.describe_topic(&topic).await)
            })
            .await;
            reached = self.write_and_read(&topic, part, rate).await;
            eventually("the topic to be deleted", || async {
                let deleted = self.client.delete_topic(&topic).await;
                is_removed(&self.directory, &topic).map_err(|why| format!("{why}: {deleted:?}"))
            })
            .await;
        }
        reached
    }

    async fn write_and_read(&self, topic: &str, time: Duration, rate: Option<f64>) -> f64 {
        let limit = rate.map_or(String::new(), |records| format!("--rate {records:.0}"));
        let millis = time.as_millis();
        let produce = format!("produce --producers 3 --warm-up 0s --duration {millis}ms {limit}");
        let until = Instant::now() + time;
        let read = async {
            let mut records = 0;
            // Each run reads from the beginning to the end that it found at its start.
            while Instant::now() < until {
                eventually("the first records", || self.has_records(topic)).await;
                let wanted = rate.map_or(u64::MAX, |limit| limit as u64);
                let second = Instant::now() + Duration::from_secs(1);
                let consume = format!("consume --duration 2s --records {wanted}");
                records += self.bench(&consume, topic).await["records"]
                    .as_u64()
                    .unwrap();
                if rate.is_some() {
                    tokio::time::sleep_until(second).await;
                }
            }
            records
        };
        let (report, records_read) = tokio::join!(self.bench(&produce, topic), read);
        let reached = report["records_per_second"].as_f64().unwrap();
        println!(
            "{topic}: {} records, {reached:.0} a second, p99 {} ms; {records_read} read",
            report["records"], report["p99_ms"]
        );
        assert!(reached > 0.0);
        reached
    }

    async fn has_records(&self, topic: &str) -> Result<(), String> {
        for partition in (0..6).map(PartitionId::new) {
            let latest = Position::Latest(Latest {});
            let end = self.client.list_offset(topic, partition, latest).await;
            if end.is_ok_and(|offset| offset > Some(0)) {
                return Ok(());
            }
        }
        Err(format!("{topic} is empty"))
    }

    async fn bench(&self, arguments: &str, topic: &str) -> Value {
        let mut command = Command::new(binary());
        command.arg("bench").args(arguments.split_whitespace());
        command.args(["--topic", topic, "--output", "json"]);
        command.args(["--bootstrap", &self.bootstrap]);
        let output = command.kill_on_drop(true).output().await.unwrap();
        assert!(output.status.success(), "bench {arguments}: {output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["failed"], 0, "{report}");
        report
    }
}

/// Whether no node has a log with `part` in its name. A deleted log is first renamed, then removed.
fn is_removed(cluster: &Path, part: &str) -> io::Result<()> {
    for node in 1..=3 {
        for entry in fs::read_dir(cluster.join(format!("node-{node}/logs")))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.contains(part) {
                return Err(io::Error::other(format!("node {node} has {name}")));
            }
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_live_node_is_fenced_at_full_load() {
    let _machine = MachineLock::exclusive();
    let cluster = start(steady::patience()).await;
    let watched = Watched::begin(&cluster).await;
    let time = Duration::from_secs(by_tier(8, 20, 600));
    let rate = Load::new(&cluster).run(time, None).await;
    record_figure("write rate", rate, "records/s");
    watched.assert_no_alarm(&cluster).await;
    eventually("the deleted logs to be removed", || async {
        is_removed(cluster.processes.directory(), ".deleted-")
    })
    .await;
}
