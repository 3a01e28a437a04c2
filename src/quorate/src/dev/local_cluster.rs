//! A cluster of child processes on this machine, for `quorate dev`, fault injection and tests.
//!
//! Invariant: it signals only processes that it started, by process ID, and kills all of them on drop.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use quorate_types::{Endpoint, NodeId};
use tokio::time::{Instant, interval};

use crate::dev::local_node::{LocalNode, NodeState};
use crate::dev::node_plan::{NodePlan, controllers};

/// Options of a local cluster.
#[derive(Debug, Clone)]
pub struct LocalClusterOptions {
    /// The `quorate` binary.
    pub binary: PathBuf,
    /// One plan for each node.
    pub nodes: Vec<NodePlan>,
    /// The parent directory. Node N keeps its data in `node-N`, and appends its log output to `node-N.log`.
    pub directory: PathBuf,
    /// Additional arguments of `quorate server`, passed to every node. They may include `--controllers`.
    pub server_arguments: Vec<String>,
    /// For tests: the nodes get 1, 2 and 4 replica loops, and each gets another number whenever it starts again. This
    /// does not apply if the arguments contain `--replica-loops`.
    pub varies_replica_loops: bool,
}

/// A running cluster of child processes.
pub struct LocalCluster {
    options: LocalClusterOptions,
    nodes: BTreeMap<NodeId, LocalNode>,
    /// How often each node has been started.
    starts: BTreeMap<NodeId, u32>,
}

impl LocalCluster {
    /// Starts every node. Does not wait until the cluster is ready.
    ///
    /// # Errors
    /// If a directory cannot be created or a process cannot be started. Nodes that were started are killed.
    pub fn start(options: LocalClusterOptions) -> io::Result<Self> {
        fs::create_dir_all(&options.directory)?;
        let nodes = options
            .nodes
            .iter()
            .map(|plan| (plan.node, LocalNode::new(plan.clone())))
            .collect();

        let mut cluster = Self {
            options,
            nodes,
            starts: BTreeMap::new(),
        };
        for node in cluster.node_ids() {
            cluster.start_node(node)?;
        }
        Ok(cluster)
    }

    /// The IDs of all nodes, running or not.
    pub fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// The client addresses of all nodes, running or not.
    pub fn addresses(&self) -> Vec<Endpoint> {
        self.nodes
            .values()
            .map(|node| node.plan.client.clone())
            .collect()
    }

    /// The internal addresses of all nodes, running or not.
    pub fn internal_addresses(&self) -> Vec<Endpoint> {
        self.nodes
            .values()
            .map(|node| node.plan.internal.clone())
            .collect()
    }

    /// The Kafka addresses of all nodes that have one, running or not.
    pub fn kafka_addresses(&self) -> Vec<Endpoint> {
        let nodes = self.nodes.values();
        nodes.filter_map(|node| node.plan.kafka.clone()).collect()
    }

    /// The directory with data and log files.
    pub fn directory(&self) -> &Path {
        &self.options.directory
    }

    /// The log file of a node.
    pub fn log_path(&self, node: NodeId) -> io::Result<PathBuf> {
        Ok(self.node(node)?.plan.log_path(&self.options.directory))
    }

    /// The state of a node's process.
    pub fn state(&mut self, node: NodeId) -> io::Result<NodeState> {
        Ok(self.node_mut(node)?.state())
    }

    /// The exit status of a node's last process, or `None` while it is running.
    pub fn last_exit(&self, node: NodeId) -> io::Result<Option<ExitStatus>> {
        Ok(self.node(node)?.last_exit())
    }

    /// The process ID of a running node.
    pub fn pid(&self, node: NodeId) -> io::Result<Option<u32>> {
        Ok(self.node(node)?.pid())
    }

    /// Starts a node that is down, with its existing data.
    pub fn start_node(&mut self, node: NodeId) -> io::Result<()> {
        let binary = self.options.binary.clone();
        self.start_node_with(node, &binary, &[])
    }

    /// Like [`start_node`](Self::start_node), but with another binary and additional arguments, for this start only.
    pub fn start_node_with(
        &mut self,
        node: NodeId,
        binary: &Path,
        extra_arguments: &[&str],
    ) -> io::Result<()> {
        let mut arguments = self.arguments(node)?;
        arguments.extend(extra_arguments.iter().copied().map(str::to_owned));

        let starts = self.starts.entry(node).or_default();
        let flag = "--replica-loops".to_owned();
        if self.options.varies_replica_loops && !arguments.contains(&flag) {
            let loops = 1 << ((node.get() + *starts) % 3);
            arguments.extend([flag, loops.to_string()]);
        }
        *starts += 1;

        let directory = self.options.directory.clone();
        self.node_mut(node)?.start(binary, &arguments, &directory)
    }

    /// Stops a node if it is up, and starts it again. The node is killed if it has not stopped after `within`.
    pub(crate) async fn restart(&mut self, node: NodeId, within: Duration) -> io::Result<()> {
        if self.state(node)? != NodeState::Down {
            self.terminate(node)?;
            if self.wait_down(node, within).await.is_err() {
                self.kill(node)?;
            }
        }
        self.start_node(node)
    }

    /// Kills a node with SIGKILL, and waits for it to exit.
    pub fn kill(&mut self, node: NodeId) -> io::Result<()> {
        self.node_mut(node)?.kill()
    }

    /// Freezes a node with SIGSTOP.
    pub fn pause(&mut self, node: NodeId) -> io::Result<()> {
        self.node_mut(node)?.pause()
    }

    /// Resumes a frozen node with SIGCONT.
    pub fn resume(&mut self, node: NodeId) -> io::Result<()> {
        self.node_mut(node)?.resume()
    }

    /// Asks a node to stop (SIGTERM); see [`wait_down`](Self::wait_down).
    pub fn terminate(&mut self, node: NodeId) -> io::Result<()> {
        self.node_mut(node)?.terminate()
    }

    /// Waits until a node's process has exited, and returns its exit status.
    ///
    /// # Errors
    /// [`io::ErrorKind::TimedOut`] if it still runs at the deadline.
    pub async fn wait_down(
        &mut self,
        node: NodeId,
        within: Duration,
    ) -> io::Result<Option<ExitStatus>> {
        let deadline = Instant::now() + within;
        let mut ticker = interval(Duration::from_millis(10));
        while self.state(node)? != NodeState::Down {
            if Instant::now() >= deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("node {node} is still running {within:?} after it was asked to stop"),
                ));
            }
            ticker.tick().await;
        }
        self.last_exit(node)
    }

    /// Asks all nodes to stop, and kills those that are still running after `within`. Returns the killed nodes.
    pub async fn stop(&mut self, within: Duration) -> io::Result<Vec<NodeId>> {
        let deadline = Instant::now() + within;
        let mut stopping_nodes = Vec::new();
        for node in self.node_ids() {
            if self.state(node)? != NodeState::Down {
                self.terminate(node)?;
                stopping_nodes.push(node);
            }
        }

        let mut killed_nodes = Vec::new();
        for node in stopping_nodes {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if self.wait_down(node, remaining).await.is_err() {
                self.kill(node)?;
                killed_nodes.push(node);
            }
        }
        Ok(killed_nodes)
    }

    fn arguments(&self, node: NodeId) -> io::Result<Vec<String>> {
        let plan = &self.node(node)?.plan;
        let path = self.options.directory.join(format!("node-{node}"));
        let data = path
            .to_str()
            .ok_or_else(|| io::Error::other(format!("{} is not UTF-8", path.display())))?;

        let mut arguments: Vec<String> = [
            "server",
            "--exit-with-parent",
            "--node-id",
            &node.to_string(),
            "--data-dir",
            data,
            "--listen",
            &plan.client.to_string(),
            "--internal-listen",
            &plan.internal.to_string(),
            "--advertise",
            &plan.advertised.to_string(),
            "--internal-advertise",
            &plan.internal_advertised.to_string(),
            "--kafka-listen",
            &plan
                .kafka
                .as_ref()
                .map_or("none".to_owned(), ToString::to_string),
        ]
        .map(str::to_owned)
        .into();
        let flag = "--controllers".to_owned();
        if !self.options.server_arguments.contains(&flag) {
            arguments.extend([flag, controllers(&self.options.nodes)]);
        }
        arguments.extend(self.options.server_arguments.iter().cloned());
        Ok(arguments)
    }

    fn node(&self, node: NodeId) -> io::Result<&LocalNode> {
        self.nodes.get(&node).ok_or_else(|| self.unknown(node))
    }

    fn node_mut(&mut self, node: NodeId) -> io::Result<&mut LocalNode> {
        if !self.nodes.contains_key(&node) {
            return Err(self.unknown(node));
        }
        Ok(self
            .nodes
            .get_mut(&node)
            .expect("the node was found a line above"))
    }

    fn unknown(&self, node: NodeId) -> io::Error {
        let ids: Vec<String> = self.nodes.keys().map(ToString::to_string).collect();
        io::Error::other(format!(
            "there is no node {node}; the nodes are {}",
            ids.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A cluster whose binary is a script that ignores its arguments.
    fn cluster(script: &str) -> (tempfile::TempDir, LocalCluster) {
        let directory = tempfile::tempdir().unwrap();
        let binary = directory.path().join("fake");
        let mut file = fs::File::create(&binary).unwrap();
        writeln!(file, "#!/bin/sh\n{script}").unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o755))
            .unwrap();
        drop(file);
        let options = LocalClusterOptions {
            binary,
            nodes: NodePlan::on_free_ports(2).unwrap(),
            directory: directory.path().to_owned(),
            server_arguments: Vec::new(),
            varies_replica_loops: false,
        };
        loop {
            match LocalCluster::start(options.clone()) {
                Ok(cluster) => return (directory, cluster),
                // Another test's child was forked while the script was open for writing.
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    const FIRST: NodeId = NodeId::new(1);
    const SECOND: NodeId = NodeId::new(2);

    #[tokio::test]
    async fn nodes_are_killed_frozen_and_started_one_by_one() {
        let (_directory, mut cluster) = cluster("cat");
        assert_eq!(cluster.state(FIRST).unwrap(), NodeState::Running);
        cluster.pause(FIRST).unwrap();
        assert_eq!(cluster.state(FIRST).unwrap(), NodeState::Paused);
        cluster.resume(FIRST).unwrap();
        cluster.kill(FIRST).unwrap();
        assert_eq!(cluster.state(FIRST).unwrap(), NodeState::Down);
        assert!(cluster.kill(FIRST).is_err(), "a dead node is not killed");
        assert_eq!(cluster.state(SECOND).unwrap(), NodeState::Running);
        cluster.start_node(FIRST).unwrap();
        assert!(cluster.start_node(FIRST).is_err(), "never started twice");
        let unknown = cluster.kill(NodeId::new(3)).unwrap_err().to_string();
        assert_eq!(unknown, "there is no node 3; the nodes are 1, 2");
    }

    #[tokio::test]
    async fn a_node_that_does_not_stop_is_killed() {
        // `cat` holds the shell until stdin closes; the trap keeps it from ending by SIGTERM.
        let (_directory, mut cluster) = cluster("trap '' TERM\ncat");
        // Until the shell has set its trap, SIGTERM would end it: wait for its child.
        let killed = loop {
            let killed = cluster.stop(Duration::from_millis(300)).await.unwrap();
            if killed.len() == 2 {
                break killed;
            }
            for node in [FIRST, SECOND] {
                cluster.start_node(node).unwrap();
            }
        };
        assert_eq!(killed, [FIRST, SECOND]);
    }

    #[tokio::test]
    async fn a_node_that_ends_by_itself_is_noticed() {
        let (_directory, mut cluster) = cluster("echo no >&2; exit 7");
        let status = cluster.wait_down(FIRST, Duration::from_secs(30)).await;
        assert_eq!(status.unwrap().unwrap().code(), Some(7));
        let log = fs::read_to_string(cluster.log_path(FIRST).unwrap()).unwrap();
        assert_eq!(log, "no\n");
    }
}
