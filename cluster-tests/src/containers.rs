//! The cluster of `docker-compose.yml` for a test, with its own project and ports. The containers and
//! their volumes are removed with the test, even if it fails. `QUORATE_IMAGE` names the image and
//! `CLUSTER_TEST_PROJECT` the project; `.ci/containers` sets up both and runs the tests.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use quorate_client::{Client, ClientOptions, Credentials};
use quorate_types::{Endpoint, NodeId};
use tokio::process::{Child, Command};

use crate::machine::MachineLock;
use crate::view::{View, eventually};

const NODES: u32 = 3;
/// The nodes' ports are on this address. Outgoing connections use ports of 127.0.0.1, so none can take a
/// node's port while the node is down.
const HOST: &str = "127.0.0.2";

fn variable(name: &str) -> String {
    std::env::var(name)
        .unwrap_or_else(|_| panic!("{name} is not set: run the test with `.ci/containers`"))
}

/// A version's directory with `docker-compose.yml`, and its image.
struct Source {
    directory: PathBuf,
    image: String,
}

impl Source {
    fn current() -> Self {
        Self {
            directory: Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
            image: variable("QUORATE_IMAGE"),
        }
    }
}

/// The arguments and environment of every call of `docker-compose`.
struct Project {
    source: Source,
    name: String,
    environment: Vec<(String, String)>,
}

impl Project {
    fn compose(&self, arguments: &[&str]) -> std::process::Command {
        let mut command = std::process::Command::new("docker-compose");
        command
            .current_dir(&self.source.directory)
            .env("QUORATE_IMAGE", &self.source.image)
            .args(["--project-name", &self.name])
            .args(arguments)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null());
        command
    }

    /// Creates or replaces the containers, and returns their IDs.
    async fn up(&self) -> Vec<String> {
        output(self.compose(&["up", "--detach", "--no-build"])).await;
        let mut ids = Vec::new();
        for number in 1..=NODES {
            let service = format!("quorate-{number}");
            let id = output(self.compose(&["ps", "--quiet", &service])).await;
            ids.push(id.trim().to_owned());
        }
        ids
    }

    /// Those of the administrator, whose folder it copies to the host.
    async fn credentials(&self, directory: Option<&Path>) -> Credentials {
        let Some(folder) = directory.map(|it| it.join("admin")) else {
            return Credentials::default();
        };
        let id = output(self.compose(&["ps", "--all", "--quiet", "certs"])).await;
        assert_eq!(docker(&["wait", id.trim()]).await, "0");
        let from = format!("{}:/certs/admin", id.trim());
        docker(&["cp", &from, &folder.to_string_lossy()]).await;
        Credentials::from_folder(&folder).expect("the folder is complete")
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        let arguments = ["down", "--volumes", "--remove-orphans", "--timeout", "1"];
        match self.compose(&arguments).output() {
            Ok(output) if output.status.success() => {}
            failed => eprintln!("the project {} was not removed: {failed:?}", self.name),
        }
    }
}

/// A running cluster of three containers.
pub struct Containers {
    /// Through a client on the host.
    pub view: View,
    /// Container ids, beginning with node 1.
    ids: Vec<String>,
    network: String,
    project: Project,
    _machine_lock: MachineLock,
}

/// Runs a command, which must succeed; returns its output.
async fn output(command: std::process::Command) -> String {
    let shown = format!("{command:?}");
    let output = Command::from(command).kill_on_drop(true).output().await;
    successful_output(&shown, output.expect("the command can be started"))
}

fn successful_output(what: &str, output: Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (out, error) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{what} failed: {out}{error}");
    out
}

/// Runs `docker`, which must succeed; returns its output.
async fn docker(arguments: &[&str]) -> String {
    let mut command = std::process::Command::new("docker");
    command.args(arguments).stdin(Stdio::null());
    output(command).await.trim().to_owned()
}

impl Containers {
    /// Brings the containers up and waits until they are healthy.
    pub async fn start() -> Self {
        Self::start_with(Source::current(), None).await
    }

    /// Like [`start`](Self::start), with the image and the Compose file of the last release. `.ci/containers upgrade`
    /// provides them.
    pub async fn start_released() -> Self {
        let source = Source {
            directory: variable("RELEASED_SOURCE").into(),
            image: variable("RELEASED_IMAGE"),
        };
        Self::start_with(source, None).await
    }

    /// Like [`start`](Self::start), with `deploy/secure.yml`. The administrator's folder is copied into `directory`.
    pub async fn start_secure(directory: &Path) -> Self {
        Self::start_with(Source::current(), Some(directory)).await
    }

    async fn start_with(source: Source, secure: Option<&Path>) -> Self {
        let machine_lock = MachineLock::shared();
        let mut ports: Vec<u16> = (0..2 * NODES)
            .map(|_| quorate_net::free_ports(HOST, 1).expect("loopback has free ports"))
            .collect();
        let kafka_ports = ports.split_off(NODES as usize);
        let mut environment = vec![
            ("QUORATE_PUBLISH".to_owned(), HOST.to_owned()),
            ("QUORATE_ADVERTISE_HOST".to_owned(), HOST.to_owned()),
        ];
        let files = "docker-compose.yml:deploy/secure.yml";
        environment.extend(secure.map(|_| ("COMPOSE_FILE".to_owned(), files.to_owned())));
        for (name, ports) in [("PORT", &ports), ("KAFKA_PORT", &kafka_ports)] {
            for (number, port) in (1..).zip(ports) {
                environment.push((format!("QUORATE_{name}_{number}"), port.to_string()));
            }
        }
        let project = Project {
            source,
            name: std::env::var("CLUSTER_TEST_PROJECT")
                .unwrap_or_else(|_| format!("quorate-test-{}", std::process::id())),
            environment,
        };
        let ids = project.up().await;
        let networks = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}}{{end}}";
        let network = docker(&["inspect", "--format", networks, &ids[0]]).await;
        let endpoint = |port| Endpoint {
            host: HOST.to_owned(),
            port,
        };
        let addresses = ports.into_iter().map(endpoint).collect();
        let credentials = project.credentials(secure).await;
        let made = Client::with_credentials(addresses, ClientOptions::default(), credentials);
        let client = made.expect("there are addresses");
        let cluster = Self {
            view: View { client, nodes: 3 },
            ids,
            network,
            project,
            _machine_lock: machine_lock,
        };
        cluster.healthy().await;
        cluster.view.all_active().await;
        cluster
    }

    /// Runs `docker-compose up` with this version, which replaces all containers and keeps their volumes.
    pub async fn upgrade(&mut self) {
        self.project.source = Source::current();
        self.ids = self.project.up().await;
        self.healthy().await;
        self.view.all_active().await;
    }

    /// Waits until Docker reports every container as healthy.
    pub async fn healthy(&self) {
        eventually("three healthy containers", || async {
            let mut inspect = vec!["inspect", "--format", "{{.State.Health.Status}}"];
            inspect.extend(self.ids.iter().map(String::as_str));
            let states = docker(&inspect).await;
            let healthy = states.lines().filter(|state| *state == "healthy").count();
            (healthy == self.ids.len()).then_some(()).ok_or(states)
        })
        .await;
    }

    /// The numbers of the nodes.
    pub fn node_ids(&self) -> Vec<NodeId> {
        (1..=NODES).map(NodeId::new).collect()
    }

    fn id(&self, node: NodeId) -> &str {
        &self.ids[node.get() as usize - 1]
    }

    /// `docker kill`: SIGKILL, and the container's network goes with it.
    pub async fn kill(&self, node: NodeId) {
        docker(&["kill", self.id(node)]).await;
    }

    /// `docker start` of a container that was killed.
    pub async fn start_node(&self, node: NodeId) {
        docker(&["start", self.id(node)]).await;
    }

    /// `docker stop` with the compose file's grace period; returns the exit code.
    pub async fn stop(&self, node: NodeId) -> i32 {
        let service = format!("quorate-{node}");
        output(self.project.compose(&["stop", &service])).await;
        let code = docker(&["inspect", "--format", "{{.State.ExitCode}}", self.id(node)]).await;
        code.parse().expect("an exit code is a number")
    }

    /// `docker pause`: the node freezes.
    pub async fn pause(&self, node: NodeId) {
        docker(&["pause", self.id(node)]).await;
    }

    /// `docker unpause`.
    pub async fn unpause(&self, node: NodeId) {
        docker(&["unpause", self.id(node)]).await;
    }

    /// Disconnects a running node from the network.
    pub async fn disconnect(&self, node: NodeId) {
        docker(&["network", "disconnect", &self.network, self.id(node)]).await;
    }

    /// Connects a node again, under the service's name as compose had done.
    pub async fn connect(&self, node: NodeId) {
        let alias = format!("quorate-{node}");
        let id = self.id(node);
        docker(&["network", "connect", "--alias", &alias, &self.network, id]).await;
    }

    /// Runs the command line in its own container in the network. It must succeed; returns its output.
    pub async fn cli(&self, arguments: &[&str]) -> String {
        let mut run = vec!["run", "--rm", "-T", "cli"];
        run.extend(arguments);
        output(self.project.compose(&run)).await
    }

    /// Starts the command line in its own container, with pipes for stdin, stdout and stderr.
    pub fn start_cli(&self, arguments: &[&str]) -> Child {
        let mut run = vec!["run", "--rm", "-T", "cli"];
        run.extend(arguments);
        let mut command = self.project.compose(&run);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Command::from(command)
            .kill_on_drop(true)
            .spawn()
            .expect("docker-compose can be started")
    }
}
