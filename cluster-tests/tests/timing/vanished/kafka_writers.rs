//! Kafka's producers, each a process that prints the partition of every acknowledged record. librdkafka writes if
//! `KAFKA_PYTHON` names a Python that has it, Java's producer if `KAFKA_JARS` names a folder with its archives.
//! `.ci/kafka vanished` sets both. A producer that still waits when the node returns has a gap of the whole absence.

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

use crate::steady::{self, Figures, PARTITIONS, longest};

const TOPIC: &str = "kafka-clients";
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/kafka");
/// The settings that `deploy/failover.md` recommends (M31).
const LIBRDKAFKA_SETTING: &str = "socket.timeout.ms=2000";
const JAVA_SETTINGS: [&str; 2] = [
    "request.timeout.ms=2000",
    "socket.connection.setup.timeout.ms=1000",
];
const LIBRDKAFKA_DEFAULTS: &str = "librdkafka, default settings";
/// librdkafka asks a random broker for metadata, which is the vanished one in a third of the attempts, and it retries with
/// a backoff of up to 1 s. About one gap in 250 therefore exceeds this bound, however fast the cluster is.
const LIBRDKAFKA_P90: Duration = Duration::from_secs(3);

struct KafkaWriter {
    name: &'static str,
    /// The promised gaps in seconds: for the partitions that the node led, and for the others.
    promised: [Option<u64>; 2],
    /// It writes to the first partitions of the topic.
    partitions: u32,
    acks: Arc<Mutex<BTreeMap<PartitionId, Vec<Instant>>>>,
    _process: Child,
}

impl KafkaWriter {
    fn start(
        name: &'static str,
        promised: [Option<u64>; 2],
        partitions: u32,
        command: &mut Command,
    ) -> Self {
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
            promised,
            partitions,
            acks,
            _process: process,
        }
    }
}

pub struct KafkaWriters(Vec<KafkaWriter>);

impl KafkaWriters {
    pub async fn start(cluster: &Cluster) -> Self {
        cluster.create_in_sync(TOPIC, PARTITIONS).await;
        let bootstrap = steady::joined(&cluster.processes.kafka_addresses());
        let mut writers = Vec::new();
        if let Some(python) = env::var_os("KAFKA_PYTHON") {
            for (name, promised, partitions, setting) in [
                (LIBRDKAFKA_DEFAULTS, Some(10), PARTITIONS, None),
                (
                    "librdkafka, one partition",
                    None,
                    1,
                    Some(LIBRDKAFKA_SETTING),
                ),
            ] {
                let mut command = Command::new(&python);
                command.arg(format!("{CLIENTS}/acks.py"));
                command
                    .args([&bootstrap, TOPIC, &partitions.to_string()])
                    .args(setting);
                writers.push(KafkaWriter::start(
                    name,
                    [promised, None],
                    partitions,
                    &mut command,
                ));
            }
        }
        if let Ok(jars) = env::var("KAFKA_JARS") {
            let mut command = Command::new("java");
            // The optimising compiler would take the processor from the nodes.
            command.args(["-XX:TieredStopAtLevel=1", "-cp", &format!("{jars}/*")]);
            command.arg(format!("{CLIENTS}/Acks.java"));
            command.args([&bootstrap, TOPIC]).args(JAVA_SETTINGS);
            let name = "Java, short timeouts";
            writers.push(KafkaWriter::start(
                name,
                [Some(4), Some(1)],
                PARTITIONS,
                &mut command,
            ));
        }
        Self(writers)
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

    /// Checks the promises that concern all rounds together.
    pub fn check_percentiles(&self, figures: &mut Figures) {
        if self
            .0
            .iter()
            .any(|writer| writer.name == LIBRDKAFKA_DEFAULTS)
        {
            figures.check_p90(&format!("{LIBRDKAFKA_DEFAULTS}: leader"), LIBRDKAFKA_P90);
        }
    }

    /// Adds the gaps from `since` until now: in the partitions that the lost node `led`, and in the others.
    pub fn add_gaps(&self, since: Instant, led: &BTreeSet<PartitionId>, figures: &mut Figures) {
        for writer in &self.0 {
            let now = Instant::now();
            let gaps: BTreeMap<_, _> = (writer.acks.lock().iter())
                .map(|(partition, times)| (*partition, longest_gap(times, since, now)))
                .collect();
            let roles = [("leader", true), ("follower", false)];
            for ((role, is_led), seconds) in roles.into_iter().zip(writer.promised) {
                let has_role = |partition: &PartitionId| led.contains(partition) == is_led;
                if !gaps.keys().any(has_role) {
                    continue;
                }
                let gap = longest(&gaps, has_role);
                let promised = seconds.map(Duration::from_secs);
                figures.add(&format!("{}: {role}", writer.name), gap, promised);
            }
        }
    }
}
