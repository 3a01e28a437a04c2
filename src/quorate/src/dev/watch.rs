//! The write probe behind the console's failover page. It runs in the `quorate dev` process, so that it survives the
//! kill of any node.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, Credentials};
use quorate_console::{FailoverReport, ProcessState};
use quorate_types::{Endpoint, NodeId};
use quorate_workload::{Fault, WriteProbe};

use crate::dev::local_cluster::LocalCluster;
use crate::dev::local_node::NodeState;

/// A handle to the write probe, which runs once the console has started it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DevWatch {
    nodes: Vec<Endpoint>,
    credentials: Credentials,
    writes: Arc<Mutex<Option<WriteProbe>>>,
}

impl DevWatch {
    pub(crate) fn new(nodes: Vec<Endpoint>, credentials: Credentials) -> Self {
        Self {
            nodes,
            credentials,
            writes: Arc::default(),
        }
    }

    /// Starts writing to a topic. Waits until the cluster responds.
    pub(crate) async fn start(&self, topic: &str) -> std::io::Result<()> {
        let client = Client::with_credentials(
            self.nodes.clone(),
            ClientOptions::default(),
            self.credentials.clone(),
        );
        let client = client.map_err(std::io::Error::other)?;
        let writes = WriteProbe::start(&client, topic).await;
        *self.writes.lock() = Some(writes.map_err(std::io::Error::other)?);
        Ok(())
    }

    /// Stops writing. The results remain available until the next start.
    pub(crate) fn stop(&self) {
        if let Some(writes) = &*self.writes.lock() {
            writes.stop();
        }
    }

    /// Records that a node is being killed or paused now.
    pub(crate) fn add_fault(&self, node: NodeId, fault: Fault) {
        if let Some(writes) = &*self.writes.lock() {
            writes.add_fault(node, fault);
        }
    }

    /// Returns the data of the failover page as JSON.
    pub(crate) fn report(&self, cluster: &mut LocalCluster) -> String {
        let writes = self.writes.lock();
        let processes = cluster.node_ids().into_iter().filter_map(|node| {
            let state = match cluster.state(node).ok()? {
                NodeState::Running => ProcessState::Running,
                NodeState::Paused => ProcessState::Paused,
                NodeState::Down => ProcessState::Down,
            };
            Some((node, state))
        });
        let report = FailoverReport {
            processes: processes.collect(),
            writes: writes.as_ref().map(WriteProbe::report),
        };
        serde_json::to_string(&report).expect("all keys of a report are strings")
    }
}
