//! Three secure nodes with low limits, and two tenants that may do everything with names that start with their own.

use std::fs;
use std::path::{Path, PathBuf};

use cluster_tests::eventually;
use quorate::{LocalCluster, LocalClusterOptions, NodePlan};
use quorate_auth::{
    Acl, Mode, Operation, Pattern, Policy, Principal, Resource, ResourceType, ScramKeys,
    ScramMechanism, Secret,
};
use quorate_client::{Client, ClientOptions, Credentials, EventRange, LockoutCheck};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use quorate_types::NodeId;
use tempfile::TempDir;
use tokio::process::Command;

use crate::steady::{binary, joined, patience};

pub const ATTACKER: &str = "eve";
pub const VICTIM: &str = "bob";
pub const PASSWORD: &str = "password-of-both-tenants";

pub const MAX_CONNECTIONS: usize = 200;
pub const MAX_STREAMS: usize = 200;
pub const MAX_REQUESTS: usize = 1_000;
pub const MAX_GROUPS: usize = 200;
const MAX_PARTITIONS: usize = 2_000;

/// The processes end with this value.
pub struct SecureCluster {
    pub processes: LocalCluster,
    /// The client of a super user.
    pub admin: Client,
    /// The index of the newest event that [`Self::take_fencings`] has seen.
    last_event: i64,
    directory: TempDir,
}

impl SecureCluster {
    pub async fn start() -> Self {
        let directory = TempDir::new().unwrap();
        let nodes = NodePlan::on_free_ports(3).unwrap();
        let hosts: Vec<&str> = nodes.iter().map(|node| &*node.advertised.host).collect();

        let certificates = directory.path().join("certs");
        let mut create = Command::new(binary());
        create.args(["cert", "create"]).arg(&certificates);
        create.args(["--admin", "admin", "--node"]);
        create.arg(format!("localhost,{}", hosts.join(",")));
        run_to_success(create).await;

        let processes = LocalCluster::start(LocalClusterOptions {
            binary: binary(),
            nodes,
            directory: directory.path().to_owned(),
            server_arguments: server_arguments(&certificates.join("localhost")),
            varies_replica_loops: false,
        })
        .unwrap();
        let cluster = Self {
            admin: client_with(&processes, &certificates.join("admin")),
            processes,
            last_event: -1,
            directory,
        };

        eventually("three active brokers", || async {
            match cluster.admin.describe_cluster().await {
                Ok(description) if active_brokers(&description) == 3 => Ok(()),
                outcome => Err(format!("{outcome:?}")),
            }
        })
        .await;
        cluster.configure().await;
        cluster
    }

    async fn configure(&self) {
        // TLS is optional, so that the test can write Kafka requests by hand.
        let policy = Policy {
            is_tls_optional: true,
            ..Policy::new(Mode::On)
        };
        let mut changes = vec![Change::SetPolicy(quorate_wire::policy_to_proto(policy))];
        for user in [ATTACKER, VICTIM] {
            changes.extend(new_tenant(user));

            let folder = self.folder(user);
            fs::create_dir(&folder).unwrap();
            fs::copy(self.folder("admin").join("ca.crt"), folder.join("ca.crt")).unwrap();
            fs::write(folder.join("login"), format!("{user}:{PASSWORD}")).unwrap();
        }
        self.admin
            .alter_security(changes, LockoutCheck::Skip)
            .await
            .unwrap();

        // The victim's Kafka requests are not retried, so leaders must move only when the test moves them.
        let settings = [
            ("max-partitions".to_owned(), MAX_PARTITIONS.to_string()),
            ("balance".to_owned(), "off".to_owned()),
        ];
        let request = v1::ClusterSettingsRequest {
            set: settings.into(),
            unset: Vec::new(),
        };
        self.admin.cluster_settings(&request).await.unwrap();
    }

    fn folder(&self, user: &str) -> PathBuf {
        self.directory.path().join("certs").join(user)
    }

    /// A new client, which uses TLS and shares no connection with other clients.
    pub fn client(&self, user: &str) -> Client {
        client_with(&self.processes, &self.folder(user))
    }

    /// Runs a command of `quorate` as a super user.
    pub async fn run(&self, arguments: &[&str]) {
        let mut command = Command::new(binary());
        command.args(arguments);
        command.env("QUORATE_BOOTSTRAP", joined(&self.processes.addresses()));
        command.env("QUORATE_TLS_DIR", self.folder("admin"));
        run_to_success(command).await;
    }

    /// The `memory_limit` that the nodes log at startup.
    pub fn logged_memory_bound_mib(&self) -> u64 {
        let log = fs::read_to_string(self.processes.log_path(NodeId::new(1)).unwrap()).unwrap();
        let (_, rest) = log.split_once("memory_limit=").unwrap();
        let size = rest.split_whitespace().next().unwrap();
        quorate_types::parse_bytes(size).unwrap() >> 20
    }

    /// The highest resident memory of each node since the last call.
    pub fn take_peak_memory_mib(&self) -> Vec<u64> {
        let take_peak = |node| {
            let pid = self.processes.pid(node).unwrap().unwrap();
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let (_, rest) = status.split_once("VmHWM:").expect("the node is running");
            let kib: u64 = rest.split_whitespace().next().unwrap().parse().unwrap();

            // Resets the peak; see proc(5). If the kernel refuses, later calls report the peak of the whole run.
            let _unsupported = fs::write(format!("/proc/{pid}/clear_refs"), "5");
            kib >> 10
        };
        self.processes
            .node_ids()
            .into_iter()
            .map(take_peak)
            .collect()
    }

    /// Describes the fencings since the last call.
    pub async fn take_fencings(&mut self) -> Vec<String> {
        let last_seen = self.last_event;
        let mut fencings = Vec::new();

        let mut events = self.admin.watch_events(EventRange::Past).await.unwrap();
        while let Some(event) = events.message().await.unwrap() {
            if event.index > last_seen && event.kind == "broker-fenced" {
                fencings.push(format!("{}: {}", event.text, event.cause));
            }
            self.last_event = self.last_event.max(event.index);
        }
        fencings
    }
}

/// A failed test prints the last warnings of each node.
impl Drop for SecureCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for node in self.processes.node_ids() {
            let log = self.processes.log_path(node).and_then(fs::read_to_string);
            let log = log.unwrap_or_default();
            let warnings: Vec<&str> = log.lines().filter(|line| !line.contains("INFO")).collect();
            let last = &warnings[warnings.len().saturating_sub(20)..];
            eprintln!("the last warnings of node {node}:\n{}", last.join("\n"));
        }
    }
}

fn server_arguments(tls_dir: &Path) -> Vec<String> {
    let mut arguments = vec![
        format!("--tls-dir={}", tls_dir.display()),
        format!("--max-connections={MAX_CONNECTIONS}"),
        format!("--max-streams={MAX_STREAMS}"),
        format!("--max-requests={MAX_REQUESTS}"),
        format!("--max-groups={MAX_GROUPS}"),
        "--memory=64MiB".to_owned(),
        "--disk-reserve=64MiB".to_owned(),
        // With a slow disk, the queues fill on a fast machine, too.
        "--test-fsync-delay-ms=10".to_owned(),
    ];
    arguments.extend(patience().iter().map(ToString::to_string));
    arguments
}

fn active_brokers(description: &v1::DescribeClusterResponse) -> usize {
    let brokers = description.brokers.iter();
    brokers
        .filter(|broker| broker.state() == v1::BrokerState::Active)
        .count()
}

fn client_with(processes: &LocalCluster, folder: &Path) -> Client {
    let credentials = Credentials::from_folder(folder).unwrap();
    Client::with_credentials(processes.addresses(), ClientOptions::default(), credentials).unwrap()
}

async fn run_to_success(mut command: Command) {
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// A user with all permissions on the topics, groups and transactional ids whose names start with `USER.`.
fn new_tenant(user: &str) -> Vec<Change> {
    let keys = ScramKeys::derive(
        ScramMechanism::Sha256,
        &Secret::new(PASSWORD),
        rand::random(),
    );
    let mut changes = vec![Change::CreateUser(v1::UserPassword {
        name: user.to_owned(),
        keys: vec![quorate_wire::keys_to_proto(&keys)],
        is_super: false,
    })];

    let prefix = format!("{user}.");
    for kind in [
        ResourceType::Topic,
        ResourceType::Group,
        ResourceType::TransactionalId,
    ] {
        let resource = Resource {
            kind,
            name: &prefix,
        };
        let acl = Acl {
            pattern: Pattern::Prefixed,
            ..Acl::allow(Principal::new(user).unwrap(), Operation::All, resource)
        };
        changes.push(Change::AddAcl(quorate_wire::acl_to_proto(&acl)));
    }
    changes
}
