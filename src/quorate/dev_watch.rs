//! The writes that the console's failover page shows. They run in the process of `quorate dev`, so that every node can be
//! killed meanwhile.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, Credentials};
use quorate_console::{FailoverReport, ProcessState};
use quorate_types::{Endpoint, NodeId};
use quorate_workload::{Fault, WriteProbe};

use crate::local_cluster::LocalCluster;
use crate::local_node::NodeState;

/// The writes, if somebody has started them. Cheap to clone.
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

    /// Starts to write to a topic. This waits for the cluster.
    pub(crate) async fn start(&self, topic: &str) -> std::io::Result<()> {
        let built = Client::with_credentials(
            self.nodes.clone(),
            ClientOptions::default(),
            self.credentials.clone(),
        );
        let client = built.map_err(std::io::Error::other)?;
        let writes = WriteProbe::start(&client, topic).await;
        *self.writes.lock() = Some(writes.map_err(std::io::Error::other)?);
        Ok(())
    }

    /// Ends the writes. Their result stays until the next start.
    pub(crate) fn stop(&self) {
        if let Some(writes) = &*self.writes.lock() {
            writes.stop();
        }
    }

    /// Notes that something happens to a node now.
    pub(crate) fn add_fault(&self, node: NodeId, fault: Fault) {
        if let Some(writes) = &*self.writes.lock() {
            writes.add_fault(node, fault);
        }
    }

    /// What the page shows, as JSON.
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
        serde_json::to_string(&report).expect("a report has no key that is not a text")
    }
}
