//! Nodes that run from configuration files, as on an operator's machines, so that `quorate server` and
//! `quorate recover` get the same settings.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use cluster_tests::store::TestStore;
use cluster_tests::{MachineLock, eventually};
use quorate::{NodePlan, controllers};
use quorate_auth::Mode;
use quorate_client::{Client, ClientOptions, Credentials};
use quorate_proto::v1;
use quorate_types::Endpoint;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::BINARY;

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of lines of each node's log that a failed test prints.
const LOG_LINES: usize = 60;

/// The exit code of a command, and everything that it printed.
#[derive(Debug)]
pub struct Printed {
    pub code: Option<i32>,
    pub text: String,
}

impl Printed {
    #[track_caller]
    pub fn success(self) -> String {
        assert_eq!(self.code, Some(0), "{}", self.text);
        self.text
    }
}

pub struct Machines {
    processes: BTreeMap<u32, Child>,
    plans: Vec<NodePlan>,
    security: Mode,
    /// The flag that gives the servers their object store, if they have one.
    store_flag: String,
    root: TempDir,
    _machine_lock: MachineLock,
}

impl Drop for Machines {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for plan in &self.plans {
            let log = self.log(plan.node.get());
            let lines: Vec<&str> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("node {} logged at the end:\n{}", plan.node, last.join("\n"));
        }
    }
}

impl Machines {
    /// Starts nodes 1 to `nodes`, of which the first `voters` vote, and waits until all are active.
    pub async fn start(nodes: u32, voters: usize) -> Self {
        Self::start_with(nodes, voters, Mode::Off).await
    }

    /// Like [`Self::start`], with certificates, which turns security on.
    pub async fn start_secure(nodes: u32, voters: usize) -> Self {
        Self::start_with(nodes, voters, Mode::On).await
    }

    async fn start_with(nodes: u32, voters: usize, security: Mode) -> Self {
        let all: Vec<u32> = (1..=nodes).collect();
        let mut machines = Self::prepare(nodes, &all[..voters], security).await;
        machines.start_nodes(&all).await;
        machines
    }

    /// Writes the files of nodes 1 to `nodes`, and starts none of them.
    pub async fn prepare(nodes: u32, voters: &[u32], security: Mode) -> Self {
        let machines = Self {
            _machine_lock: MachineLock::shared(),
            processes: BTreeMap::new(),
            plans: NodePlan::on_free_ports(nodes).unwrap(),
            security,
            store_flag: String::new(),
            root: TempDir::new().unwrap(),
        };

        let voters: Vec<NodePlan> = voters
            .iter()
            .map(|node| machines.plan(*node).clone())
            .collect();
        for plan in &machines.plans {
            let node = plan.node;
            let host = &plan.client.host;
            let mut config = format!(
                "node-id = {node}\ndata-dir = 'node-{node}'\ncontrollers = '{}'\nlisten = '{}'\n\
                 internal-listen = '{}'\nkafka-listen = 'none'\nsnapshot-every-entries = 100\n\
                 snapshot-keep-entries = 10\n",
                controllers(&voters),
                plan.client,
                plan.internal,
            );
            if security == Mode::On {
                let create = format!("cert create certs --node {host} --admin root");
                run(machines.command(&create)).await.success();
                config.push_str(&format!("tls-dir = 'certs/{host}'\n"));
            }
            fs::write(machines.path(&format!("node-{node}.toml")), config).unwrap();
        }
        machines
    }

    /// Gives this store to the nodes that start from now on. `quorate recover` does not get it.
    pub fn use_store(&mut self, store: &TestStore) {
        self.store_flag = format!("--store {}", store.location());
    }

    /// Starts these nodes, and waits until they are active.
    pub async fn start_nodes(&mut self, nodes: &[u32]) {
        nodes.iter().for_each(|node| self.start_node(*node));
        self.wait_until_active(nodes).await;
    }

    /// A file in the working directory of all commands.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn data_dir(&self, node: u32) -> PathBuf {
        self.path(&format!("node-{node}"))
    }

    pub fn log(&self, node: u32) -> String {
        fs::read_to_string(self.path(&format!("node-{node}.log"))).unwrap_or_default()
    }

    fn plan(&self, node: u32) -> &NodePlan {
        &self.plans[node as usize - 1]
    }

    pub fn client_address(&self, node: u32) -> Endpoint {
        self.plan(node).client.clone()
    }

    pub fn internal_address(&self, node: u32) -> Endpoint {
        self.plan(node).internal.clone()
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(BINARY);
        command
            .args(arguments.split_whitespace())
            .current_dir(self.root.path())
            .env_remove("QUORATE_BOOTSTRAP")
            .env_remove("QUORATE_TLS_DIR")
            .kill_on_drop(true);
        command
    }

    pub fn start_node(&mut self, node: u32) {
        let path = self.path(&format!("node-{node}.log"));
        let log = OpenOptions::new().create(true).append(true).open(path);
        let mut command = self.command(&format!(
            "server --exit-with-parent --config node-{node}.toml {}",
            self.store_flag
        ));
        command.stdin(Stdio::piped()).stderr(log.unwrap());
        let previous = self.processes.insert(node, command.spawn().unwrap());
        assert!(previous.is_none(), "node {node} was running");
    }

    pub async fn kill(&mut self, node: u32) {
        self.processes.remove(&node).unwrap().kill().await.unwrap();
    }

    /// Waits until a node exits by itself.
    pub async fn wait_for_exit(&mut self, node: u32) -> ExitStatus {
        let mut process = self.processes.remove(&node).unwrap();
        // `wait` would close the standard input, which also ends the node.
        let _input = process.stdin.take();
        let result = timeout(EXIT_TIMEOUT, process.wait()).await;
        result.expect("the node stops").unwrap()
    }

    /// Runs `quorate recover` with a node's settings.
    pub async fn recover(&self, node: u32, flags: &str) -> Printed {
        run(self.command(&format!("recover --config node-{node}.toml {flags}"))).await
    }

    /// Runs `quorate recover --join` on `node`, as soon as the recovered node `target` responds.
    pub async fn join(&self, node: u32, target: u32) -> Printed {
        self.wait_until_active(&[target]).await;
        let flags = format!("--join {}", self.internal_address(target));
        self.recover(node, &flags).await
    }

    /// Runs a command of an administrator against one node.
    pub async fn quorate(&self, node: u32, arguments: &str) -> Printed {
        let mut command = self.command(arguments);
        command.args(["--bootstrap", &self.plan(node).client.to_string()]);
        if self.security == Mode::On {
            command.args(["--tls-dir", "certs/root"]);
        }
        run(command).await
    }

    /// A new client of an administrator that starts with these nodes.
    pub fn client(&self, nodes: &[u32]) -> Client {
        let credentials = if self.security == Mode::On {
            Credentials::from_folder(&self.path("certs/root")).unwrap()
        } else {
            Credentials::default()
        };
        let addresses = nodes.iter().map(|node| self.plan(*node).client.clone());
        Client::with_credentials(addresses.collect(), ClientOptions::default(), credentials)
            .unwrap()
    }

    pub async fn cluster_id(&self, node: u32) -> String {
        let description = self.client(&[node]).describe_nodes().await;
        description.unwrap().cluster_id
    }

    /// Waits until each of these nodes reports that it is active and has a controller.
    pub async fn wait_until_active(&self, nodes: &[u32]) {
        for node in nodes {
            eventually(&format!("node {node} to be active"), || async {
                let result = self.client(&[*node]).describe_nodes().await;
                let cluster = result.map_err(|error| error.to_string())?;
                let is_active = cluster.brokers.iter().any(|broker| {
                    broker.node_id == *node && broker.state() == v1::BrokerState::Active
                });
                let is_serving = is_active && cluster.controller.is_some();
                is_serving.then_some(()).ok_or(format!("{cluster:?}"))
            })
            .await;
        }
    }
}

async fn run(mut command: Command) -> Printed {
    let output = command.stdin(Stdio::null()).output().await.unwrap();
    Printed {
        code: output.status.code(),
        text: String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    }
}

/// The content of every file below a directory.
pub fn files_in(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            let content = fs::read(&path).unwrap();
            files.insert(path, content);
        }
    }
    files
}
