//! The error of [`crate::Broker::start`].

use std::time::Duration;

use quorate_log::LogError;
use quorate_types::LoopCount;

/// Why a broker could not start.
#[derive(Debug, thiserror::Error)]
pub enum BrokerError {
    /// The logs could not be opened.
    #[error("recovering the logs failed: {0}")]
    Recovery(#[from] LogError),
    /// The operating system refused a thread.
    #[error("starting a thread failed: {0}")]
    Thread(#[from] std::io::Error),
}

/// Why a node is not ready to serve clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The node belongs to a cluster that was created by accident (M33).
    #[error("{0}")]
    SecondCluster(String),
    /// The node's disk or one of its threads makes no progress.
    #[error("{0}")]
    Stalled(String),
    /// The node is recovering its logs.
    #[error("{0}")]
    Recovering(String),
    /// The quorum has not applied the node's registration.
    #[error("not registered with the cluster yet")]
    Unregistered,
    /// The node is fenced, with the controller's reason if it gave one.
    #[error("fenced: the controller has not admitted this node{}", .0.as_ref().map_or(String::new(), |reason| format!(": {reason}")))]
    Fenced(Option<String>),
    /// The controller has not responded for this long, which is more than a session.
    #[error("no response from the controller for {} ms", .0.as_millis())]
    ControllerSilent(Duration),
    /// The quorum is unavailable for this reason.
    #[error("no active controller: {0}")]
    NoController(String),
    /// The node's session has a problem, and the quorum is unavailable for this reason.
    #[error("{0}: {1}")]
    DuringOutage(Box<Self>, String),
    /// Some replicas have not been in sync since the node started (OPS-26).
    #[error("{0}")]
    CatchingUp(String),
}

/// Why a follower's stream is refused. The follower retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StreamRefusal {
    /// The stream's replica loop does not run.
    #[error("this node is recovering its logs or is blocked")]
    NotRunning,
    /// The stream's partitions belong to several loops, because the follower's image is out of date (R24).
    #[error("this node has restarted with {0} replica loops, and needs as many streams")]
    TooFewStreams(LoopCount),
}
