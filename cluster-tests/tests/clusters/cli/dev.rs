//! Several `quorate dev` clusters at the same time: none disturbs another, and an action goes to the
//! cluster that it names.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_client::{Client, ClientOptions};
use quorate_net::free_ports;
use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::BINARY;

/// The longest time for a start or a stop.
const BOUND: Duration = Duration::from_secs(60);

/// A `quorate dev` that sees only clusters with the same `notes`.
fn dev(notes: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(BINARY);
    command
        .arg("dev")
        .args(arguments)
        .env("TMPDIR", notes)
        .env_remove("QUORATE_BOOTSTRAP")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn output(mut command: Command) -> Output {
    timeout(BOUND, command.output()).await.unwrap().unwrap()
}

/// Runs an action that must fail: it prints the reason on stderr and nothing on stdout.
async fn refused(command: Command, why: &[&str]) {
    let output = output(command).await;
    let told = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{told}");
    for why in why {
        assert!(told.contains(why), "{told}");
    }
    assert_eq!(String::from_utf8(output.stdout).unwrap(), "");
}

/// The first of the three ports of a node.
fn base_port() -> u16 {
    free_ports("127.0.0.1", 3).unwrap()
}

/// A cluster of one node.
struct Running {
    process: Child,
    data: TempDir,
    port: String,
}

impl Running {
    async fn start(notes: &Path) -> Self {
        let (data, port) = (TempDir::new().unwrap(), base_port().to_string());
        let mut command = dev(notes, &["--nodes", "1", "--base-port", &port]);
        command.args(["--data-dir", data.path().to_str().unwrap()]);
        let mut process = command.spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let ready = async {
            while let Some(line) = lines.next_line().await.unwrap() {
                if line == format!("ready: 127.0.0.1:{port}") {
                    // Nobody reads the rest of the output: it fits into the pipe.
                    process.stdout = Some(lines.into_inner().into_inner());
                    return;
                }
            }
            panic!("it ended before it was ready");
        };
        timeout(BOUND, ready).await.unwrap();
        Self {
            process,
            data,
            port,
        }
    }

    fn directory(&self) -> &str {
        self.data.path().to_str().unwrap()
    }

    /// Stops the cluster and checks that neither it nor the node's log has reported an error. Returns the
    /// data directory.
    async fn has_stopped(self) -> TempDir {
        let output = timeout(BOUND, self.process.wait_with_output()).await;
        let ended = output.unwrap().unwrap();
        let told = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(0), "{told}");
        let log = std::fs::read_to_string(self.data.path().join("node-1.log")).unwrap();
        for text in [told, log] {
            assert!(!text.contains("ERROR"), "{text}");
        }
        self.data
    }
}

#[tokio::test]
async fn clusters_beside_each_other_are_told_apart() {
    let folder = TempDir::new().unwrap();
    let notes = folder.path();
    refused(dev(notes, &["kill", "1"]), &["no running `quorate dev`"]).await;
    let first = Running::start(notes).await;
    let second = Running::start(notes).await;

    // A cluster that would take a port or a directory of theirs does not start.
    let (folder, free) = (TempDir::new().unwrap(), base_port().to_string());
    let other = folder.path().to_str().unwrap();
    let same_ports = [
        "--nodes",
        "1",
        "--data-dir",
        other,
        "--base-port",
        &first.port,
    ];
    let why = format!("port {} is in use", first.port);
    refused(dev(notes, &same_ports), &[&why]).await;
    let same_directory = ["--data-dir", first.directory(), "--base-port", &free];
    refused(dev(notes, &same_directory), &["is in use by another"]).await;

    // Without a name the action is ambiguous, and the error lists both clusters.
    let both = [first.directory(), second.directory()];
    refused(dev(notes, &["kill", "1"]), &both).await;
    let unknown = ["kill", "1", "--bootstrap", "127.0.0.1:1"];
    refused(dev(notes, &unknown), &both).await;

    let address = format!("127.0.0.1:{}", first.port);
    for (action, told) in [("pause", "paused"), ("resume", "resumed")] {
        if action == "resume" {
            let start = ["start", "1", "--bootstrap", &address];
            refused(dev(notes, &start), &["is paused"]).await;
        }
        let finished = output(dev(notes, &["--base-port", &first.port, action, "1"])).await;
        let done = String::from_utf8(finished.stdout).unwrap();
        let expected = format!("node 1 was {told} in the cluster at {address} ");
        assert!(done.starts_with(&expected), "{done}");
    }
    let named = ["stop", "--data-dir", first.directory()];
    let stopped = output(dev(notes, &named)).await;
    assert!(stopped.status.success(), "{stopped:?}");
    let folder = first.has_stopped().await;
    let data = folder.path().to_str().unwrap();
    let more_nodes = ["--data-dir", data, "--nodes", "3", "--base-port", &free];
    refused(dev(notes, &more_nodes), &["contains the data of 1 node"]).await;
    // Now it is the only one.
    let stopped = output(dev(notes, &["stop"])).await;
    assert!(stopped.status.success(), "{stopped:?}");
    second.has_stopped().await;
}

/// Reads the output until the cluster is ready, and returns its data directory.
async fn data_when_ready(lines: &mut Lines<BufReader<ChildStdout>>) -> PathBuf {
    let mut line = lines.next_line().await.unwrap().unwrap();
    let data = line.split_whitespace().nth(1).unwrap().to_owned();
    while !line.starts_with("ready") {
        line = lines.next_line().await.unwrap().unwrap();
    }
    PathBuf::from(data)
}

/// Three nodes are enough to create a topic, but then the others would get none of its replicas.
#[tokio::test]
async fn a_new_cluster_is_ready_only_when_all_nodes_have_joined() {
    let notes = TempDir::new().unwrap();
    let mut command = dev(notes.path(), &["--nodes", "6", "--base-port", "0"]);
    command.args(["--output", "json", "--exit-with-parent"]);
    let mut process = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut status = Value::Null;
    while status["ready"].is_null() {
        let line = timeout(BOUND, lines.next_line()).await.unwrap();
        status = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
    }

    let address = status["ready"][0].as_str().unwrap().parse().unwrap();
    let client = Client::new(vec![address], ClientOptions::default()).unwrap();
    let topic = client.describe_topic("demo").await.unwrap();
    let partitions = topic.partitions.iter();
    let hosts: BTreeSet<u32> = partitions
        .flat_map(|partition| partition.replicas.clone())
        .collect();
    assert_eq!(hosts, (1..=6).collect());

    // Waiting closes its standard input, which stops the cluster.
    timeout(BOUND, process.wait()).await.unwrap().unwrap();
}

#[tokio::test]
async fn the_next_one_removes_what_a_killed_one_has_left() {
    let notes = TempDir::new().unwrap();
    let port = base_port().to_string();
    let mut command = dev(notes.path(), &["--nodes", "1", "--base-port", &port]);
    let mut process = command.spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let data = timeout(BOUND, data_when_ready(&mut lines)).await.unwrap();
    assert!(data.join("node-1").exists());
    process.kill().await.unwrap();
    refused(dev(notes.path(), &["stop"]), &["no running `quorate dev`"]).await;
    assert!(!data.exists());
}

#[tokio::test]
async fn a_closed_terminal_stops_it_and_removes_its_data() {
    let notes = TempDir::new().unwrap();
    let port = base_port().to_string();
    // The tests themselves may run under `nohup`, and only GNU `env` can undo that.
    let mut process = Command::new("perl")
        .args(["-e", "$SIG{HUP} = 'DEFAULT'; exec @ARGV"])
        .args([BINARY, "dev", "--nodes", "1"])
        .args(["--base-port", &port])
        .env("TMPDIR", notes.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let data = timeout(BOUND, data_when_ready(&mut lines)).await.unwrap();

    let pid = Pid::from_raw(i32::try_from(process.id().unwrap()).unwrap());
    kill(pid, Signal::SIGHUP).unwrap();
    let status = timeout(BOUND, process.wait()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
    assert!(!data.exists());
}
