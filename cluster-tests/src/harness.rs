//! A cluster of real processes for a test. The processes end with the test, even if it fails.

use std::collections::BTreeMap;
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use quorate::{LocalCluster, LocalClusterOptions, NodePlan, NodeState};
use quorate_client::{Client, ClientError, ClientOptions};
use quorate_config::{Layers, NodeSettings, SettingDefinition};
use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_types::{Endpoint, NodeId};
use quorate_workload::{SentRecord, StoredRecord, check, read_all};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::interval;

use crate::machine::MachineLock;
use crate::network::Network;
use crate::view::{View, eventually, out_of_sync};

/// A running cluster, of three nodes unless a test asks for more.
pub struct Cluster {
    /// The processes.
    pub processes: LocalCluster,
    view: View,
    _directory: TempDir,
    _machine_lock: MachineLock,
}

/// Default flags: frequent snapshots of the metadata.
const SNAPSHOTS: [&str; 4] = [
    "--snapshot-every-entries",
    "100",
    "--snapshot-keep-entries",
    "10",
];

/// Lines of each node's log that a failed test prints.
const LINES: usize = 200;

/// A failed test prints the end of its nodes' logs.
impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for node in self.processes.node_ids() {
            let read = self
                .processes
                .log_path(node)
                .and_then(std::fs::read_to_string);
            let log = read.unwrap_or_else(|error| error.to_string());
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LINES)..];
            eprintln!("node {node} logged at the end:\n{}", last.join("\n"));
        }
    }
}

impl Cluster {
    /// Starts three nodes of `binary` and waits until all of them are active.
    pub async fn start(binary: &Path) -> Self {
        Self::start_cluster(binary, &[], None, |_| {}).await
    }

    /// Like [`start`](Self::start), with flags of `quorate server`.
    pub async fn start_with(binary: &Path, flags: &[&str]) -> Self {
        Self::start_cluster(binary, flags, None, |_| {}).await
    }

    /// Starts nodes with a [`Network`] between them that the test can slow down and cut. Traffic between
    /// nodes takes `one_way` from the start; clients are not affected.
    pub async fn start_apart(
        binary: &Path,
        flags: &[&str],
        nodes: u32,
        one_way: Duration,
    ) -> (Self, Network) {
        let mut plans = NodePlan::on_free_ports(nodes).expect("loopback has free ports");
        let network = Network::between(&mut plans).expect("loopback has free ports");
        network.delay(one_way);
        (Self::start_at(binary, flags, plans).await, network)
    }

    /// Starts these nodes; the client uses their advertised addresses.
    pub async fn start_at(binary: &Path, flags: &[&str], nodes: Vec<NodePlan>) -> Self {
        Self::start_cluster(binary, flags, Some(nodes), |_| {}).await
    }

    /// Like [`start_with`](Self::start_with), but first passes the cluster's directory to `prepare`. Node N
    /// keeps its data in `node-N` there.
    pub async fn start_in(binary: &Path, flags: &[&str], prepare: impl FnOnce(&Path)) -> Self {
        Self::start_cluster(binary, flags, None, prepare).await
    }

    /// Like [`start_in`](Self::start_in), for a cluster of one node.
    pub async fn start_one_in(binary: &Path, flags: &[&str], prepare: impl FnOnce(&Path)) -> Self {
        let plans = NodePlan::on_free_ports(1).expect("loopback has free ports");
        Self::start_cluster(binary, flags, Some(plans), prepare).await
    }

    /// Like [`start_in`](Self::start_in), for these nodes.
    pub async fn start_at_in(
        binary: &Path,
        flags: &[&str],
        nodes: Vec<NodePlan>,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        Self::start_cluster(binary, flags, Some(nodes), prepare).await
    }

    async fn start_cluster(
        binary: &Path,
        flags: &[&str],
        planned: Option<Vec<NodePlan>>,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let machine_lock = MachineLock::shared();
        let directory = TempDir::new().expect("a temporary directory can be made");
        prepare(directory.path());
        let nodes = planned
            .map_or_else(|| NodePlan::on_free_ports(3), Ok)
            .expect("loopback has free ports");
        let count = nodes.len();
        let addresses = nodes.iter().map(|plan| plan.advertised.clone()).collect();
        let mut arguments = flags.to_vec();
        for pair in SNAPSHOTS.chunks(2).filter(|pair| !flags.contains(&pair[0])) {
            arguments.extend(pair);
        }
        let processes = LocalCluster::start(LocalClusterOptions {
            binary: binary.to_owned(),
            nodes,
            directory: directory.path().to_owned(),
            server_arguments: arguments.into_iter().map(str::to_owned).collect(),
            // Measurements describe the default.
            varies_replica_loops: !MachineLock::is_measuring(),
        })
        .expect("the processes can be started");
        let client = Client::new(addresses, ClientOptions::default()).expect("there are addresses");
        let mut cluster = Self {
            processes,
            view: View {
                client,
                nodes: count,
            },
            _directory: directory,
            _machine_lock: machine_lock,
        };
        tokio::select! {
            () = cluster.view.all_active() => {}
            why = ended(&mut cluster.processes) => panic!("a node did not start: {why}"),
        }
        cluster
    }
}

/// These methods ask every node, as one that has just started may still show an old state.
impl Cluster {
    /// Waits until every node serves clients, and all are active. Their replicas may still be catching up.
    pub async fn all_active(&self) {
        for node in self.processes.addresses() {
            eventually("every node to be ready", || async {
                match get(&node, "/readyz").await {
                    Ok(response) if response.starts_with("HTTP/1.1 200") => Ok(()),
                    Ok(response) if response.contains("catching up") => Ok(()),
                    Ok(_) => Err(format!("{node} is not")),
                    Err(error) => Err(format!("{node}: {error}")),
                }
            })
            .await;
        }
        self.view.all_active().await;
    }

    /// Waits until every node sees a leader of every partition and all replicas in sync. Call it when all
    /// nodes are [active](Self::all_active).
    pub async fn all_in_sync(&self, topic: &str) {
        for node in self.processes.addresses() {
            eventually("every replica in sync", || async {
                let answer = describe_raw(&node, topic).await;
                let described = answer.map_err(|error| error.to_string())?;
                out_of_sync(&described).map_or(Ok(()), |why| Err(format!("{node}: {why}")))
            })
            .await;
        }
    }

    /// Creates a topic with three replicas of each partition, and waits until [all are in sync](Self::all_in_sync).
    pub async fn create_in_sync(&self, topic: &str, partitions: u32) {
        self.client
            .create_topic(topic, partitions, 3, BTreeMap::new())
            .await
            .expect("the topic can be created");
        self.all_in_sync(topic).await;
    }

    /// The client address of a node.
    pub fn address_of(&self, node: NodeId) -> Endpoint {
        let ids = self.processes.node_ids();
        let position = ids.iter().position(|id| *id == node);
        self.processes.addresses()[position.expect("the node is known")].clone()
    }

    /// Everything that the processes of a node have logged.
    pub fn log_of(&self, node: NodeId) -> String {
        let path = self.processes.log_path(node).expect("the node is known");
        let bytes = std::fs::read(path).expect("the node has a log");
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits up to 90 s until a node that got SIGTERM has exited, and asserts that it has succeeded.
    pub async fn stopped_cleanly(&mut self, node: NodeId) {
        let exit = self
            .processes
            .wait_down(node, Duration::from_secs(90))
            .await;
        let status = exit.expect("the node stops");
        assert!(
            status.is_some_and(|status| status.success()),
            "node {node} exited with {status:?}"
        );
    }

    /// CPU seconds of a running node since its start.
    ///
    /// # Panics
    /// If the node does not run.
    pub fn cpu(&self, node: NodeId) -> f64 {
        let pid = self.processes.pid(node).expect("the node is known");
        let usage = pid.and_then(quorate_os::process_usage);
        usage.expect("the node runs").cpu_time.as_secs_f64()
    }

    /// Reads the whole topic, and asserts that it has every acknowledged record of `history` once and in
    /// order.
    pub async fn has_all_of(&self, history: &[SentRecord], topic: &str) -> Vec<StoredRecord> {
        let read = read_all(&self.view.client, topic).await;
        let stored = read.expect("the topic can be read");
        assert_eq!(check(history, &stored), []);
        stored
    }
}

/// Waits until a node has ended by itself; returns the end of its log.
async fn ended(processes: &mut LocalCluster) -> String {
    let mut again = interval(Duration::from_millis(50));
    loop {
        again.tick().await;
        for node in processes.node_ids() {
            if processes
                .state(node)
                .is_ok_and(|state| state == NodeState::Down)
            {
                let read = processes.log_path(node).and_then(std::fs::read_to_string);
                let log = read.unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let last = &lines[lines.len().saturating_sub(5)..];
                return format!("node {node} has ended:\n{}", last.join("\n"));
            }
        }
    }
}

impl Deref for Cluster {
    type Target = View;

    fn deref(&self) -> &View {
        &self.view
    }
}

/// Produces one numbered record in its own call and returns the acknowledged offset. Each record has its
/// own key, as concurrent calls have no order.
///
/// # Errors
/// The node's answer.
pub async fn produce_raw(
    to: &Endpoint,
    (topic, partition): (&str, u32),
    number: u64,
    acks: v1::Acks,
    timeout: Duration,
) -> Result<Option<i64>, ClientError> {
    let record = v1::Record {
        key: Some(raw_key(number).into_bytes().into()),
        value: Some(number.to_string().into_bytes().into()),
        ..v1::Record::default()
    };
    let records = vec![record];
    let request = v1::ProduceRequest {
        topic: topic.to_owned(),
        partition: i32::try_from(partition).ok(),
        acks: acks.into(),
        payload: Some(Payload::Records(v1::RecordList { records })),
        timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX),
        ..v1::ProduceRequest::default()
    };
    let connected = ProducerClient::connect(format!("http://{to}")).await;
    let mut client = connected.map_err(|error| ClientError::Connection(error.to_string()))?;
    let answer = client.produce(request).await?;
    Ok(answer.into_inner().base_offset)
}

/// Whether a node reports that it is ready (`/readyz`).
///
/// # Errors
/// If it does not answer.
pub async fn ready(node: &Endpoint) -> io::Result<bool> {
    Ok(get(node, "/readyz").await?.starts_with("HTTP/1.1 200"))
}

/// The sum of a node's metric over all labels (`/metrics`); zero if there is no such metric.
///
/// # Errors
/// If it does not answer.
pub async fn metric(node: &Endpoint, name: &str) -> io::Result<u64> {
    let answer = metrics_page(node).await?;
    let values = answer.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let named = series.split('{').next() == Some(name);
        named.then(|| value.parse::<u64>().ok()).flatten()
    });
    Ok(values.sum())
}

/// A node's response to a request for `/metrics`, including its HTTP header.
///
/// # Errors
/// If it does not answer.
pub async fn metrics_page(node: &Endpoint) -> io::Result<String> {
    get(node, "/metrics").await
}

async fn get(node: &Endpoint, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect((node.host.as_str(), node.port)).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {node}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

/// A topic as this node sees it; others may be behind.
///
/// # Errors
/// The node's answer.
pub async fn describe_raw(
    node: &Endpoint,
    topic: &str,
) -> Result<v1::TopicDescription, ClientError> {
    let connected = AdminClient::connect(format!("http://{node}")).await;
    let mut client = connected.map_err(|error| ClientError::Connection(error.to_string()))?;
    let request = v1::DescribeTopicRequest {
        name: topic.to_owned(),
    };
    let described = client.describe_topic(request).await?.into_inner();
    described
        .topic
        .ok_or_else(|| ClientError::Protocol("no topic in the answer".to_owned()))
}

/// The key of a record of [`produce_raw`].
pub fn raw_key(number: u64) -> String {
    format!("raw-{number}")
}

/// A process's resident memory in bytes.
///
/// # Errors
/// If there is no such process.
pub fn resident(pid: u32) -> io::Result<u64> {
    quorate_os::process_usage(pid)
        .map(|usage| usage.resident_memory)
        .ok_or_else(|| io::Error::other(format!("process {pid} holds no memory")))
}

/// The most memory in bytes that a node with these flags of `quorate server` may use for connections and records.
///
/// # Panics
/// If the flags are not pairs of name and value.
pub fn buffer_bound(flags: &[&str]) -> u64 {
    let required = [
        ("node-id", "1"),
        ("data-dir", "."),
        ("controllers", "1@h:1"),
    ];
    let needed = required.map(|(name, value)| (name, value.to_owned()));
    let given = flags.chunks(2).map(|pair| {
        let name = pair[0].strip_prefix("--").expect("a flag");
        let key = SettingDefinition::find(name).expect("a flag of the server");
        (key.name, pair[1].to_owned())
    });
    let minimal = Layers::default().flags(needed);
    let layers = minimal.and_then(|layers| layers.flags(given));
    let resolved = layers.expect("values of flags").resolve();
    let settings = NodeSettings::from_resolved(&resolved, "h");
    settings.expect("settings of a node").buffer_bound()
}
