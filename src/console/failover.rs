//! Where the failover page gets its data from: in `quorate dev`, from the process that runs the nodes, so that any node can
//! be killed while it is watched; elsewhere, from this node.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_auth::Principal;
use quorate_client::{Client, ClientError};
use quorate_gateway::Caller;
use quorate_insight::{IncidentKind, Insight, Subject};
use quorate_macros::boxed;
use quorate_types::{NodeId, RaftIndex};
use quorate_workload::{Fault, ProbeReport, WriteProbe};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// The longest time for an action and its answer.
const ANSWER: Duration = Duration::from_secs(60);

/// The state of a node's process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcessState {
    /// It runs.
    Running,
    /// It is frozen by SIGSTOP.
    Paused,
    /// There is no process.
    Down,
}

/// What the failover page shows.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FailoverReport {
    /// The processes of `quorate dev`. Empty elsewhere, where the console cannot stop nodes.
    pub processes: BTreeMap<NodeId, ProcessState>,
    /// The last writes that somebody has started, also after their end.
    pub writes: Option<ProbeReport>,
}

/// Sends an action to the `quorate dev` with this control socket. Returns its answer: for most actions an empty text for
/// success, or the reason why it failed.
///
/// # Errors
/// If nothing listens on the socket, or does not answer within a minute.
#[boxed]
pub async fn send_to_dev(socket: &Path, action: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(format!("{action}\n").as_bytes()).await?;
    let mut text = String::new();
    timeout(ANSWER, stream.read_to_string(&mut text))
        .await
        .map_err(io::Error::other)??;
    Ok(text)
}

/// The writes of this node, and the last incident that they know.
#[derive(Default)]
struct OwnWrites {
    probe: Option<WriteProbe>,
    noted: RaftIndex,
    writer: Option<Principal>,
}

/// Starts and stops the writes, and tells what they show.
pub(crate) struct FailoverWatch {
    dev: Option<PathBuf>,
    own: Mutex<OwnWrites>,
}

impl FailoverWatch {
    pub(crate) fn new(dev: Option<PathBuf>) -> Self {
        Self {
            dev,
            own: Mutex::default(),
        }
    }

    /// Whether the console can stop and start nodes.
    pub(crate) fn controls_nodes(&self) -> bool {
        self.dev.is_some()
    }

    /// Sends an action to `quorate dev`.
    ///
    /// # Errors
    /// Why it was not carried out.
    pub(crate) async fn control(&self, action: &str) -> Result<(), String> {
        let Some(socket) = &self.dev else {
            return Err("this action is available only in the console of `quorate dev`".to_owned());
        };
        match send_to_dev(socket, action).await {
            Ok(answer) if answer.is_empty() => Ok(()),
            Ok(why) => Err(why),
            Err(error) => Err(format!("`quorate dev` is not responding: {error}")),
        }
    }

    /// Starts to write to a topic.
    ///
    /// # Errors
    /// Why that is not possible.
    pub(crate) async fn start_writing(
        &self,
        (caller, client): (&Caller, Result<Client, ClientError>),
        insight: &Insight,
        topic: &str,
    ) -> Result<(), String> {
        if self.dev.is_some() {
            return self.control(&format!("write {topic}")).await;
        }
        let writer = client.map_err(|error| error.to_string())?;
        let probe = WriteProbe::start(&writer, topic).await;
        let mut own = self.own.lock().await;
        own.probe = Some(probe.map_err(|error| error.to_string())?);
        own.writer = Some(caller.login().principal.clone());
        own.noted = insight.incidents().lock().newest();
        Ok(())
    }

    /// Whether a caller has started this node's writes.
    pub(crate) async fn is_written_by(&self, caller: &Caller) -> bool {
        self.own.lock().await.writer.as_ref() == Some(&caller.login().principal)
    }

    /// Ends the writes. Their result stays until the next start.
    ///
    /// # Errors
    /// Why `quorate dev` did not end them.
    pub(crate) async fn stop_writing(&self) -> Result<(), String> {
        if self.dev.is_some() {
            return self.control("stop-writing").await;
        }
        if let Some(probe) = &self.own.lock().await.probe {
            probe.stop();
        }
        Ok(())
    }

    /// What the page shows. Empty if `quorate dev` does not answer.
    pub(crate) async fn report(&self, insight: &Insight) -> FailoverReport {
        if let Some(socket) = &self.dev {
            let told = send_to_dev(socket, "watch").await.unwrap_or_default();
            return serde_json::from_str(&told).unwrap_or_default();
        }
        let mut own = self.own.lock().await;
        let noted = own.noted;
        let Some(probe) = &own.probe else {
            return FailoverReport::default();
        };
        let newest = {
            let incidents = insight.incidents().lock();
            let oldest_first = incidents.newest_first().rev();
            for incident in oldest_first.filter(|incident| incident.first > noted) {
                if let (IncidentKind::Left, Subject::Node(node)) =
                    (incident.kind, &incident.subject)
                {
                    let noticed =
                        u64::try_from(incident.began.millis()).unwrap_or_default() * 1_000;
                    probe.add_noticed_fault(noticed, *node, Fault::Down);
                }
            }
            incidents.newest()
        };
        let writes = Some(probe.report());
        own.noted = newest;
        FailoverReport {
            writes,
            ..FailoverReport::default()
        }
    }
}
