//! Kafka's producers, each a process that prints the partition of every acknowledged record. `KAFKA_PYTHON` names a Python
//! with librdkafka, and `KAFKA_JARS` a folder with the archives of Java's producer. `.ci/vanished` sets both.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, eventually};
use parking_lot::Mutex;
use quorate_types::{NodeId, PartitionId};
use quorate_workload::longest_gap;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use crate::steady::{self, Figures, LOST_NODES, PARTITIONS, longest};

const TOPIC: &str = "kafka-clients";
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/kafka");
/// The settings that `deploy/manual/failover.md` recommends (M31).
const LIBRDKAFKA_SETTING: &str = "socket.timeout.ms=2000";
const JAVA_SETTINGS: [&str; 2] = [
    "request.timeout.ms=2000",
    "socket.connection.setup.timeout.ms=1000",
];
/// With their default settings, Kafka's producers wait at least this long for a silent broker. A shorter gap shows that the
/// recommended settings work, or that the other brokers have made librdkafka refresh its metadata (M31).
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

struct KafkaWriter {
    name: &'static str,
    /// It writes to the first partitions of the topic.
    partitions: u32,
    acks: Arc<Mutex<BTreeMap<PartitionId, Vec<Instant>>>>,
    _process: Child,
}

impl KafkaWriter {
    fn librdkafka(
        cluster: &Cluster,
        name: &'static str,
        partitions: u32,
        settings: &[&str],
    ) -> Self {
        let python = env::var_os("KAFKA_PYTHON").expect("run this test with .ci/vanished");
        let bootstrap = steady::joined(&cluster.processes.kafka_addresses());

        let mut command = Command::new(python);
        command.arg(format!("{CLIENTS}/acks.py"));
        command.args([&bootstrap, TOPIC, &partitions.to_string()]);
        Self::start(name, partitions, command.args(settings))
    }

    fn java(cluster: &Cluster, name: &'static str, settings: &[&str]) -> Self {
        let jars = env::var("KAFKA_JARS").expect("run this test with .ci/vanished");
        let bootstrap = steady::joined(&cluster.processes.kafka_addresses());

        let mut command = Command::new("java");
        // The optimizing compiler would take the processor from the nodes.
        command.args(["-XX:TieredStopAtLevel=1", "-cp", &format!("{jars}/*")]);
        command.arg(format!("{CLIENTS}/Acks.java"));
        command.args([&bootstrap, TOPIC]);
        Self::start(name, PARTITIONS, command.args(settings))
    }

    fn start(name: &'static str, partitions: u32, command: &mut Command) -> Self {
        let spawned = command.stdout(Stdio::piped()).kill_on_drop(true).spawn();
        let mut process = spawned.unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let acks = Arc::<Mutex<BTreeMap<_, Vec<_>>>>::default();
        let times = Arc::clone(&acks);
        tokio::spawn(async move {
            while let Some(line) = lines.next_line().await.unwrap() {
                let partition = PartitionId::new(line.parse().unwrap());
                times
                    .lock()
                    .entry(partition)
                    .or_default()
                    .push(Instant::now());
            }
        });
        Self {
            name,
            partitions,
            acks,
            _process: process,
        }
    }

    /// The kind of this writer's gaps in the partitions in which a `lost` node of this kind had this role.
    fn kind(&self, lost: &str, role: &str) -> String {
        format!("{}, {lost} as {role}", self.name)
    }
}

pub struct KafkaWriters(Vec<KafkaWriter>);

impl KafkaWriters {
    /// Only creates the topic.
    pub async fn none(cluster: &Cluster) -> Self {
        cluster.create_in_sync(TOPIC, PARTITIONS).await;
        Self(Vec::new())
    }

    pub async fn with_default_settings(cluster: &Cluster) -> Self {
        cluster.create_in_sync(TOPIC, PARTITIONS).await;
        Self(vec![
            KafkaWriter::librdkafka(cluster, "librdkafka with defaults", PARTITIONS, &[]),
            KafkaWriter::java(cluster, "Java with defaults", &[]),
        ])
    }

    /// The producers that do not need their [default timeout](DEFAULT_REQUEST_TIMEOUT) to leave an unreachable machine.
    pub async fn for_unreachable_machines(cluster: &Cluster) -> Self {
        cluster.create_in_sync(TOPIC, PARTITIONS).await;
        Self(vec![
            KafkaWriter::librdkafka(cluster, "librdkafka with defaults", PARTITIONS, &[]),
            KafkaWriter::librdkafka(
                cluster,
                "librdkafka with one partition",
                1,
                &[LIBRDKAFKA_SETTING],
            ),
            KafkaWriter::java(cluster, "Java with short timeouts", &JAVA_SETTINGS),
        ])
    }

    /// The kinds of the writers' gaps in the partitions that the lost node led.
    pub fn leader_kinds(&self) -> Vec<String> {
        let writers = self.0.iter();
        writers
            .flat_map(|writer| LOST_NODES.map(|lost| writer.kind(lost, "leader")))
            .collect()
    }

    pub async fn led(&self, cluster: &Cluster, node: NodeId) -> BTreeSet<PartitionId> {
        steady::led(cluster, TOPIC, node).await
    }

    /// Waits until every producer has an acknowledgement from every partition after `at`.
    pub async fn acknowledged_after(&self, at: Instant) {
        for writer in &self.0 {
            eventually(writer.name, || async {
                let acks = writer.acks.lock();
                let written = acks.values().filter(|times| times.last() > Some(&at));
                let late = writer.partitions as usize - written.count();
                (late == 0)
                    .then_some(())
                    .ok_or(format!("{late} partitions are late"))
            })
            .await;
        }
    }

    /// Adds the gaps from `since` until now: in the partitions that the lost node `led`, and in the others. Asserts that
    /// none of them is a [`DEFAULT_REQUEST_TIMEOUT`].
    pub fn add_gaps(
        &self,
        since: Instant,
        lost: &str,
        led: &BTreeSet<PartitionId>,
        figures: &mut Figures,
    ) {
        for writer in &self.0 {
            let now = Instant::now();
            let gaps: BTreeMap<_, _> = (writer.acks.lock().iter())
                .map(|(partition, times)| (*partition, longest_gap(times, since, now)))
                .collect();
            for (role, is_led) in [("leader", true), ("follower", false)] {
                let has_role = |partition: &PartitionId| led.contains(partition) == is_led;
                if !gaps.keys().any(has_role) {
                    continue;
                }
                let gap = longest(&gaps, has_role);
                figures.add(&writer.kind(lost, role), gap);
                assert!(gap < DEFAULT_REQUEST_TIMEOUT, "{}: {gap:?}", writer.name);
            }
        }
    }
}
