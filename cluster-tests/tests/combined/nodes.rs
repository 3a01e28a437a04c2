//! Five secure nodes, each on a machine of its own with a disk that can fill up and lose power, and a clock that can be wrong.
//! A standby cluster of one node has the same certificates, so TLS does not keep the two clusters apart.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::power::{Machine, PowerDisk};
use cluster_tests::{Clocks, CommandResult, Network, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::{LocalCluster, LocalClusterOptions, NodePlan, NodeState};
use quorate_client::{Client, ClientOptions, Credentials, Detail};
use quorate_metadata::MAX_LEVEL;
use quorate_proto::v1;
use quorate_types::{Endpoint, NodeId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

pub const NODES: u32 = 5;
/// With the ID of a node whose address leads to it, the standby would take itself for a second cluster and refuse writes (M33).
const STANDBY: NodeId = NodeId::new(NODES + 1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The errors of a wrong clock. The first exceeds the topics' retention. The second stays within the hour by which
/// certificates are backdated, because a link checks those of its source with the node's own clock.
const CLOCK_OFFSETS: [&str; 2] = ["+30d", "-30m"];

pub fn binary() -> PathBuf {
    let binary = std::env::var_os("BINARY_UNDER_TEST");
    binary.expect("run this test with .ci/combined").into()
}

fn joined(addresses: &[Endpoint]) -> String {
    let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    addresses.join(",")
}

/// The addresses of a cluster, and a super user's access to it.
#[derive(Clone)]
pub struct Admin {
    pub client: Client,
    pub kafka_bootstrap: String,
    pub addresses: Vec<Endpoint>,
    certificates: PathBuf,
}

impl Admin {
    fn new(processes: &LocalCluster, certificates: &Path) -> Self {
        Self {
            client: client_with(&processes.addresses(), &certificates.join("root")),
            kafka_bootstrap: joined(&processes.kafka_addresses()),
            addresses: processes.addresses(),
            certificates: certificates.to_owned(),
        }
    }

    /// The credentials directory of a user.
    pub fn credentials_of(&self, user: &str) -> PathBuf {
        self.certificates.join(user)
    }

    pub fn client_of(&self, user: &str) -> Client {
        client_with(&self.addresses, &self.credentials_of(user))
    }

    /// Runs a command, and returns its output or its error. After an error, it may still take effect.
    pub async fn try_run(&self, arguments: &str) -> Result<String, String> {
        let arguments = format!(
            "{arguments} --bootstrap {} --tls-dir {}",
            joined(&self.addresses),
            self.credentials_of("root").display()
        );
        match timeout(COMMAND_TIMEOUT, CommandResult::of(&binary(), &arguments)).await {
            Ok(result) if result.code == Some(0) => Ok(result.stdout),
            Ok(result) => {
                let lines: Vec<&str> = result.stderr.lines().take(2).collect();
                Err(lines.concat())
            }
            Err(_) => Err(format!("no result within {COMMAND_TIMEOUT:?}")),
        }
    }

    pub async fn controller(&self) -> Option<NodeId> {
        let cluster = self.client.describe_nodes().await.ok()?;
        cluster.controller.map(NodeId::new)
    }

    /// The cluster as this node sees it, or `None` if the node does not answer.
    async fn describe_from(&self, node: NodeId) -> Option<v1::DescribeClusterResponse> {
        let address = self.addresses[node.get() as usize - 1].clone();
        let client = client_with(&[address], &self.credentials_of("root"));
        let result = timeout(DESCRIBE_TIMEOUT, client.describe_nodes()).await;
        let cluster = result.ok()?.ok()?;
        (cluster.node_id == node.get()).then_some(cluster)
    }
}

fn client_with(addresses: &[Endpoint], credentials: &Path) -> Client {
    let credentials = Credentials::from_folder(credentials).unwrap();
    Client::with_credentials(addresses.to_vec(), ClientOptions::default(), credentials).unwrap()
}

struct Host {
    machine: Machine,
    disk: PowerDisk,
    has_power: bool,
    /// Whether the node runs the new build. Until then, it supports one feature level less.
    is_upgraded: bool,
}

pub struct Nodes {
    // The processes must end before their disks are unmounted, and the disks before their directory is removed.
    pub processes: LocalCluster,
    pub network: Network,
    pub admin: Admin,
    pub standby_processes: LocalCluster,
    pub standby: Admin,
    hosts: BTreeMap<NodeId, Host>,
    clocks: Clocks,
    /// The nodes that have had a wrong clock, in that order. The last one still has it.
    wrong_clocks: Vec<NodeId>,
    /// The nodes that a fault has ended. Any other node that is down has crashed.
    stopped: BTreeSet<NodeId>,
    /// The nodes whose processes may still exit because of an exhausted disk, even if that fault has ended.
    exhausted: BTreeSet<NodeId>,
    is_upgrade_finished: bool,
    directory: TempDir,
}

impl Nodes {
    pub async fn start(rng: &mut StdRng) -> Self {
        let directory = TempDir::new().unwrap();
        let mut plans = NodePlan::on_free_ports(NODES).unwrap();
        let network = Network::between(&mut plans).unwrap();

        let certificates = directory.path().join("certs");
        let names: Vec<&str> = plans.iter().map(|plan| plan.client.host.as_str()).collect();
        let create = format!(
            "cert create {} --node {} --admin root",
            certificates.display(),
            names.join(",")
        );
        CommandResult::of(&binary(), &create).await.success();
        let store = directory.path().join("store");
        fs::create_dir(&store).unwrap();
        let common_flags = format!(
            "--tls-dir {} --link-credentials {}",
            certificates.join(names[0]).display(),
            certificates.display()
        );
        // The old build creates the cluster. At each later start, a flag overrides this file.
        let config = directory.path().join("old-build.toml");
        fs::write(&config, format!("test-max-level = {}", MAX_LEVEL - 1)).unwrap();
        let flags = format!(
            "{common_flags} --config {} --store {} --snapshot-every-entries 300 --snapshot-keep-entries 30 \
             --group-session-timeout 10s",
            config.display(),
            store.display()
        );

        // All nodes first start through one launcher, so all machines begin with the same boot id.
        let boot_seed = rng.random();
        let clocks = Clocks::new(&binary(), NODES);
        let mut hosts = BTreeMap::new();
        for plan in &plans {
            let data = directory.path().join(format!("node-{}", plan.node));
            fs::create_dir(&data).unwrap();
            let host = Host {
                machine: Machine::new(&clocks.launcher()),
                disk: PowerDisk::mount(&data).unwrap(),
                has_power: true,
                is_upgraded: false,
            };
            host.machine.boot(&mut StdRng::from_seed(boot_seed));
            hosts.insert(plan.node, host);
        }

        let processes = LocalCluster::start(LocalClusterOptions {
            binary: hosts[&plans[0].node].machine.node(),
            nodes: plans,
            directory: directory.path().to_owned(),
            server_arguments: flags.split(' ').map(str::to_owned).collect(),
            varies_replica_loops: true,
        })
        .unwrap();
        let mut standby_plans = NodePlan::on_free_ports(1).unwrap();
        standby_plans[0].node = STANDBY;
        let standby_processes = LocalCluster::start(LocalClusterOptions {
            binary: binary(),
            nodes: standby_plans,
            directory: directory.path().join("standby"),
            server_arguments: common_flags.split(' ').map(str::to_owned).collect(),
            varies_replica_loops: true,
        })
        .unwrap();

        let nodes = Self {
            admin: Admin::new(&processes, &certificates),
            standby: Admin::new(&standby_processes, &certificates),
            processes,
            standby_processes,
            network,
            hosts,
            clocks,
            wrong_clocks: Vec::new(),
            stopped: BTreeSet::new(),
            exhausted: BTreeSet::new(),
            is_upgrade_finished: false,
            directory,
        };
        nodes.wait_until_in_sync().await;
        eventually("the standby", || nodes.standby.try_run("cluster status")).await;
        nodes.assert_loop_counts_differ().await;
        nodes
    }

    /// Each node also gets another number of replica loops whenever it starts.
    async fn assert_loop_counts_differ(&self) {
        let mut counts = BTreeSet::new();
        for address in &self.admin.addresses {
            let page = eventually("metrics", || self.admin.client.scrape_metrics(address)).await;
            counts.insert(
                page.matches("quorate_replica_loop_busy_seconds_total{loop=")
                    .count(),
            );
        }
        assert_eq!(counts, BTreeSet::from([1, 2, 4]));
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.processes.node_ids()
    }

    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.directory.path().join(format!("node-{node}"))
    }

    fn start_node(&mut self, node: NodeId) {
        self.exhausted.remove(&node);
        let host = &self.hosts[&node];
        let max_level = MAX_LEVEL - u32::from(!host.is_upgraded);
        let flags = ["--test-max-level", &max_level.to_string()];
        let result = self
            .processes
            .start_node_with(node, &host.machine.node(), &flags);
        result.unwrap();
    }

    /// Asserts that no node has exited without a reason.
    pub fn assert_all_run(&mut self) {
        for node in self.ids() {
            let is_down = self.processes.state(node).unwrap() == NodeState::Down;
            if !is_down || !self.stopped.insert(node) {
                continue;
            }

            let exit = self.processes.last_exit(node).unwrap().unwrap();
            let is_expected = self.exhausted.contains(&node) && exit.code() == Some(1);
            assert!(is_expected, "node {node} has exited with {exit}");
        }
    }

    pub fn kill(&mut self, node: NodeId) {
        self.assert_all_run();
        if self.stopped.insert(node) {
            self.processes.kill(node).unwrap();
        }
    }

    pub fn freeze(&mut self, node: NodeId) {
        if !self.stopped.contains(&node) {
            self.processes.pause(node).unwrap();
        }
    }

    pub fn fill_disk(&self, node: NodeId) {
        self.hosts[&node].disk.set_free_space(Some(64 << 20));
    }

    pub fn exhaust_disk(&mut self, node: NodeId, free_bytes: usize) {
        self.hosts[&node].disk.set_free_space(Some(free_bytes));
        self.exhausted.insert(node);
    }

    /// Makes the clock of this node wrong, and corrects the one that was. The offsets alternate, because two wrong clocks
    /// must never agree, not even while the controller still has an old reading (R15).
    pub fn move_wrong_clock(&mut self, node: NodeId) {
        if let Some(previous) = self.wrong_clocks.last() {
            self.clocks.set(previous.get(), "+0");
        }
        let offset = CLOCK_OFFSETS[self.wrong_clocks.len() % CLOCK_OFFSETS.len()];
        self.clocks.set(node.get(), offset);
        self.wrong_clocks.push(node);
    }

    /// Shows that the wrong clock has reached its node.
    pub async fn wait_for_clock_finding(&self) {
        let Some(node) = self.wrong_clocks.last() else {
            return;
        };
        let summary = format!("The clock of node {node} is wrong");
        eventually("a finding about the clock", || async {
            let status = self.admin.client.describe_state(Detail::Summary).await;
            let findings = status.map_err(|error| error.to_string())?.findings;
            let is_reported = findings.iter().any(|finding| finding.summary == summary);
            is_reported.then_some(()).ok_or(format!("{findings:?}"))
        })
        .await;
    }

    pub fn ignore_syncs(&self) {
        self.hosts.values().for_each(|host| host.disk.lie());
    }

    /// Cuts the power of these nodes at the same instant. With `keeps_some`, a random part of the unsynced data remains.
    pub fn lose_power(&mut self, nodes: &[NodeId], keeps_some: bool, rng: &mut StdRng) {
        self.assert_all_run();
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| self.hosts[node].has_power);
        for node in &nodes {
            self.hosts[node].disk.fail_power();
        }

        // A killed process exits only when its disk has answered, and it must not see that answer.
        for pid in nodes
            .iter()
            .filter_map(|node| self.processes.pid(*node).unwrap())
        {
            kill(Pid::from_raw(pid as i32), Signal::SIGKILL).unwrap();
        }
        for node in nodes {
            let host = self.hosts.get_mut(&node).unwrap();
            host.disk.power_off();
            if self.stopped.insert(node) {
                self.processes.kill(node).unwrap();
            }
            host.disk.lose_power(keeps_some, rng).unwrap();
            host.has_power = false;
        }
    }

    /// Ends all faults, and starts the nodes that they have ended.
    pub fn heal(&mut self, rng: &mut StdRng) {
        self.assert_all_run();
        self.network.restore();
        for (node, host) in &mut self.hosts {
            host.disk.set_free_space(None);
            if !host.has_power {
                host.machine.boot(rng);
                host.disk.power_on().unwrap();
                host.has_power = true;
            }
            if self.processes.state(*node).unwrap() == NodeState::Paused {
                self.processes.resume(*node).unwrap();
            }
        }

        for node in std::mem::take(&mut self.stopped) {
            self.start_node(node);
        }
    }

    /// Waits until each node whose disk was exhausted has either exited and been started again, or has survived. It has
    /// survived if it applies a metadata entry that it received after the fault, because a failed write stops its Raft
    /// log for good. Call this after [`Self::heal`].
    pub async fn settle(&mut self, rng: &mut StdRng) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        let mut first_log_ends = BTreeMap::new();
        while !self.exhausted.is_empty() {
            assert!(
                Instant::now() < deadline,
                "nodes {:?} neither exit nor apply new metadata",
                self.exhausted
            );

            for node in self.exhausted.clone() {
                let Some(cluster) = self.admin.describe_from(node).await else {
                    continue;
                };
                let Some(quorum) = &cluster.quorum else {
                    continue;
                };
                let log_end = quorum.last_log_index.max(cluster.applied_index);
                if cluster.applied_index > *first_log_ends.entry(node).or_insert(log_end) {
                    self.exhausted.remove(&node);
                }
            }

            sleep(Duration::from_millis(100)).await;
            self.heal(rng);
        }
    }

    pub fn is_upgraded(&self) -> bool {
        self.is_upgrade_finished
    }

    /// Restarts the next node with the new build, or finishes the upgrade after the last one.
    pub async fn continue_upgrade(&mut self) {
        if self.is_upgrade_finished {
            return;
        }
        self.wait_until_in_sync().await;

        let Some((&node, host)) = self.hosts.iter_mut().find(|(_, host)| !host.is_upgraded) else {
            let finish = || self.admin.try_run("cluster upgrade finish");
            print!("{}", eventually("the end of the upgrade", finish).await);
            self.is_upgrade_finished = true;
            return;
        };

        println!("upgrading node {node}");
        host.is_upgraded = true;
        self.processes.terminate(node).unwrap();
        let exit = self.processes.wait_down(node, EXIT_TIMEOUT).await.unwrap();
        assert!(exit.is_some_and(|status| status.success()), "{exit:?}");
        self.start_node(node);
    }

    /// Waits until all nodes are active, no replica is moving, and all replicas are in sync.
    pub async fn wait_until_in_sync(&self) {
        eventually("all replicas to be in sync", || async {
            let result = self.admin.client.describe_cluster().await;
            let cluster = result.map_err(|error| error.to_string())?;
            let states: Vec<_> = cluster
                .brokers
                .iter()
                .map(v1::BrokerDescription::state)
                .collect();
            if states != [v1::BrokerState::Active; NODES as usize] {
                return Err(format!("{states:?}"));
            }

            for topic in &cluster.topics {
                let mut partitions = topic.partitions.iter();
                if let Some(partition) = partitions.find(|partition| {
                    partition.leader.is_none()
                        || partition.replicas.len() != 3
                        || partition.isr.len() != 3
                }) {
                    return Err(format!("{}: {partition:?}", topic.name));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Copies the nodes' logs to a directory that outlasts the test.
    pub fn keep_logs(&self) {
        let directory = TempDir::with_prefix("quorate-combined-").unwrap().keep();
        for node in self.ids() {
            let log = self.processes.log_path(node).unwrap();
            fs::copy(log, directory.join(format!("node-{node}.log"))).unwrap();
        }
        let log = self.standby_processes.log_path(STANDBY).unwrap();
        fs::copy(log, directory.join("standby.log")).unwrap();
        println!("the logs of the nodes are in {}", directory.display());
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep_logs();
        }
    }
}
