//! The data source of the failover page. The page runs *test writes*: a [`WriteProbe`] writes records continuously, to
//! measure how long a node's failure interrupts writes.
//!
//! Under `quorate dev`, the test writes run in the supervisor process, so any node can be killed without interrupting
//! them. In other clusters, they run on this node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_auth::Principal;
use quorate_client::{Client, ClientError};
use quorate_gateway::Caller;
use quorate_insight::{IncidentKind, Insight, Subject};
use quorate_macros::boxed;
use quorate_os::SocketPath;
use quorate_types::{NodeId, RaftIndex};
use quorate_workload::{Fault, ProbeReport, WriteProbe};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::form::FormError;

/// How long to wait for `quorate dev` to perform an action and respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcessState {
    /// The process is running.
    Running,
    /// The process was stopped with SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

/// The data that the failover page displays.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FailoverReport {
    /// The node processes of `quorate dev`. Empty in other clusters, where the console cannot stop nodes.
    pub processes: BTreeMap<NodeId, ProcessState>,
    /// The results of the most recent test writes, which remain available after the writes have stopped.
    pub writes: Option<ProbeReport>,
}

/// Sends an action to the control socket of `quorate dev`, and returns the response. For most actions, the response is
/// empty on success and contains the reason on failure.
///
/// # Errors
/// Fails if nothing listens on the socket, or if there is no response within a minute.
#[boxed]
pub async fn send_to_dev(socket: &Path, action: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(SocketPath::new(socket)?.as_path()).await?;
    stream.write_all(format!("{action}\n").as_bytes()).await?;

    let mut response = String::new();
    timeout(RESPONSE_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .map_err(io::Error::other)??;
    Ok(response)
}

/// The test writes that run on this node, outside `quorate dev`.
#[derive(Default)]
struct LocalWrites {
    probe: Option<WriteProbe>,
    /// The ID of the newest incident (a group of cluster events with one cause) that has been reported to the probe.
    last_incident: RaftIndex,
    /// The principal that started the writes.
    writer: Option<Principal>,
}

/// Starts and stops the test writes, and reports their results.
pub(crate) struct FailoverWatch {
    dev_socket: Option<PathBuf>,
    local: Mutex<LocalWrites>,
}

impl FailoverWatch {
    pub(crate) fn new(dev_socket: Option<PathBuf>) -> Self {
        Self {
            dev_socket,
            local: Mutex::default(),
        }
    }

    /// Whether the console can stop and start nodes.
    pub(crate) fn controls_nodes(&self) -> bool {
        self.dev_socket.is_some()
    }

    /// Sends an action to `quorate dev`.
    ///
    /// # Errors
    /// Returns the reason why the action was not performed.
    pub(crate) async fn control(&self, action: &str) -> Result<(), FormError> {
        let Some(socket) = &self.dev_socket else {
            return Err("this action is available only in the console of `quorate dev`".into());
        };
        match send_to_dev(socket, action).await {
            Ok(response) if response.is_empty() => Ok(()),
            Ok(reason) => Err(reason.as_str().into()),
            Err(error) => Err(format!("`quorate dev` is not responding: {error}")
                .as_str()
                .into()),
        }
    }

    /// Starts the test writes to `topic`. `client` is used only outside `quorate dev`.
    ///
    /// # Errors
    /// Returns the reason why the writes could not be started.
    pub(crate) async fn start_writing(
        &self,
        caller: &Caller,
        client: Result<Client, ClientError>,
        insight: &Insight,
        topic: &str,
    ) -> Result<(), FormError> {
        if self.dev_socket.is_some() {
            return self.control(&format!("write {topic}")).await;
        }

        let client = client.map_err(|error| FormError::from(&*error.to_string()))?;
        let probe = WriteProbe::start(&client, topic).await;

        let mut local = self.local.lock().await;
        local.probe = Some(probe.map_err(|error| FormError::from(&*error.to_string()))?);
        local.writer = Some(caller.login().principal.clone());
        local.last_incident = insight.incidents().lock().newest();
        Ok(())
    }

    /// Whether `caller` started the test writes on this node.
    pub(crate) async fn were_writes_started_by(&self, caller: &Caller) -> bool {
        self.local.lock().await.writer.as_ref() == Some(&caller.login().principal)
    }

    /// Stops the test writes. Their results remain available until the next start.
    ///
    /// # Errors
    /// Returns the reason why `quorate dev` did not stop them.
    pub(crate) async fn stop_writing(&self) -> Result<(), FormError> {
        if self.dev_socket.is_some() {
            return self.control("stop-writing").await;
        }
        if let Some(probe) = &self.local.lock().await.probe {
            probe.stop();
        }
        Ok(())
    }

    /// Returns the data for the page, which is empty if `quorate dev` does not respond.
    pub(crate) async fn report(&self, insight: &Insight) -> FailoverReport {
        if let Some(socket) = &self.dev_socket {
            let response = send_to_dev(socket, "watch").await.unwrap_or_default();
            return serde_json::from_str(&response).unwrap_or_default();
        }

        let mut local = self.local.lock().await;
        let last_incident = local.last_incident;
        let Some(probe) = &local.probe else {
            return FailoverReport::default();
        };

        // Tell the probe about the nodes that have left the cluster since the previous report.
        let newest = {
            let incidents = insight.incidents().lock();
            let oldest_first = incidents.newest_first().rev();
            for incident in oldest_first.filter(|incident| incident.first > last_incident) {
                if let (IncidentKind::Left, Subject::Node(node)) =
                    (incident.kind, &incident.subject)
                {
                    let micros = u64::try_from(incident.began.millis()).unwrap_or_default() * 1_000;
                    probe.add_noticed_fault(micros, *node, Fault::Down);
                }
            }
            incidents.newest()
        };

        let writes = Some(probe.report());
        local.last_incident = newest;
        FailoverReport {
            writes,
            ..FailoverReport::default()
        }
    }
}
