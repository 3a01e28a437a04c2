//! A running `quorate dev`, as a user starts it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use quorate_client::{Client, ClientOptions, Credentials};
use quorate_net::free_ports;
use quorate_types::Endpoint;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::machine::MachineLock;

/// The longest time for a start.
const START: Duration = Duration::from_secs(60);

/// The processes end with this value.
pub struct DevCluster {
    /// The nodes' addresses for clients, and of their consoles.
    pub addresses: Vec<Endpoint>,
    _process: Child,
    directory: TempDir,
    _machine_lock: MachineLock,
}

impl DevCluster {
    /// Starts a cluster, and waits until it accepts records.
    ///
    /// # Panics
    /// If it ends before it is ready.
    pub async fn start(binary: &str, nodes: u16) -> Self {
        Self::start_in(binary, nodes, |_| {}).await
    }

    /// Like [`start`](Self::start), but first passes the data directory to `prepare`.
    pub async fn start_in(binary: &str, nodes: u16, prepare: impl FnOnce(&Path)) -> Self {
        Self::start_with(binary, nodes, &[], &[], prepare).await
    }

    /// Like [`start`](Self::start), with `--secure`.
    pub async fn start_secure(binary: &str, nodes: u16) -> Self {
        Self::start_secure_with(binary, nodes, &[]).await
    }

    /// Like [`start_secure`](Self::start_secure), with environment variables, which can hold settings of the nodes.
    pub async fn start_secure_with(binary: &str, nodes: u16, variables: &[(&str, &str)]) -> Self {
        Self::start_with(binary, nodes, &["--secure"], variables, |_| {}).await
    }

    async fn start_with(
        binary: &str,
        nodes: u16,
        flags: &[&str],
        variables: &[(&str, &str)],
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let lock = MachineLock::shared();
        let directory = TempDir::new().expect("there is a temporary directory");
        prepare(&directory.path().join("data"));
        let port = free_ports("127.0.0.1", 10 * nodes)
            .expect("loopback has free ports")
            .to_string();
        let mut process = Command::new(binary)
            .args(["dev", "--nodes", &nodes.to_string(), "--base-port", &port])
            .args(flags)
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            // Its notes about running clusters are there.
            .env("TMPDIR", directory.path())
            .env_remove("QUORATE_BOOTSTRAP")
            .envs(variables.iter().copied())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("the binary can be started");
        // The test harness captures what `eprintln!` prints, and shows it only if the test fails.
        let mut warnings = BufReader::new(process.stderr.take().expect("it is piped")).lines();
        tokio::spawn(async move {
            while let Ok(Some(line)) = warnings.next_line().await {
                eprintln!("{line}");
            }
        });

        let output = process.stdout.take().expect("it is piped");
        let mut lines = BufReader::new(output).lines();
        let ready = async {
            while let Some(line) = lines.next_line().await.expect("the output is text") {
                if let Some(addresses) = line.strip_prefix("ready: ") {
                    let parsed = addresses.split(',').map(|address| address.parse());
                    return parsed.collect::<Result<Vec<Endpoint>, _>>();
                }
            }
            panic!("it ended before it was ready");
        };
        let addresses = timeout(START, ready).await.expect("it starts in time");
        // Nobody reads the rest of the output: it fits into the pipe.
        process.stdout = Some(lines.into_inner().into_inner());
        Self {
            addresses: addresses.expect("they are addresses"),
            _process: process,
            directory,
            _machine_lock: lock,
        }
    }

    /// The temporary directory in which other commands find this cluster.
    pub fn notes(&self) -> &Path {
        self.directory.path()
    }

    /// A folder of a secure cluster: `admin` with a certificate, or `console` with a login.
    pub fn folder(&self, name: &str) -> PathBuf {
        self.directory.path().join("data/certs").join(name)
    }

    /// What all nodes have logged.
    pub fn logs(&self) -> String {
        let log = |node| self.directory.path().join(format!("data/node-{node}.log"));
        let each = (1..=self.addresses.len()).map(|node| fs::read_to_string(log(node)));
        each.collect::<Result<_, _>>()
            .expect("every node has a log")
    }

    /// A client of the cluster. In a secure cluster it is a super user.
    ///
    /// # Panics
    /// Never: there are addresses.
    pub fn client(&self) -> Client {
        let credentials = Credentials::from_folder(&self.folder("admin")).unwrap_or_default();
        let made = Client::with_credentials(
            self.addresses.clone(),
            ClientOptions::default(),
            credentials,
        );
        made.expect("there are addresses")
    }
}
