//! The inputs and outputs of the state machine.

use std::fmt;
use std::time::Duration;

use quorate_metadata::Command;
use quorate_types::{BrokerEpoch, Endpoint, Incarnation, NodeId, RaftIndex, Timestamp};

/// The id of a connection that carries heartbeats. A controller never uses one twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Timings of sessions, probes and leader rebalancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessTiming {
    /// A broker without a heartbeat for this long is fenced.
    pub session_timeout: Duration,
    /// Pause between two probes of one address. Short, because a container's address disappears soon after
    /// its process, and then nothing refuses the connection.
    pub probe_interval: Duration,
    /// How long a new controller waits for a broker's stream before it probes the broker.
    pub first_contact: Duration,
    /// How often leaderships are given back to preferred leaders.
    pub rebalance_interval: Duration,
    /// The most leaderships given back at a time.
    pub rebalance_batch: usize,
    /// For how long none is given back after a broker has vanished, unless it returns (M20).
    pub rebalance_pause: Duration,
}

impl LivenessTiming {
    /// The defaults for a given session timeout.
    pub fn new(session_timeout: Duration) -> Self {
        Self {
            session_timeout,
            probe_interval: Duration::from_millis(10),
            first_contact: Duration::from_millis(100),
            rebalance_interval: Duration::from_secs(5),
            rebalance_batch: 16,
            rebalance_pause: Duration::from_secs(30),
        }
    }
}

/// A broker's heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender.
    pub node: NodeId,
    /// The sender's process.
    pub incarnation: Incarnation,
    /// `None` until the broker knows that its registration is applied.
    pub broker_epoch: Option<BrokerEpoch>,
    /// Last entry of the metadata log that the broker has applied.
    pub applied: RaftIndex,
    /// The broker asks for a controlled shutdown.
    pub wants_shutdown: bool,
    /// The broker's logs are recovered.
    pub ready: bool,
    /// Time since the broker last made progress, although it sends heartbeats.
    pub stalled_for: Duration,
    /// The sender's wall clock, if it reports one.
    pub wall: Option<Timestamp>,
}

/// The answer to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatAnswer {
    /// The broker leads nothing any more, and the other brokers know: it may stop.
    pub may_stop: bool,
    /// The controller is fencing the broker. The answer must not be sent, because it would renew the broker's lease (M16).
    pub is_withheld: bool,
    /// Why the broker stays fenced although it is ready.
    pub stays_fenced: Option<StaysFenced>,
    /// The middle one of the brokers' wall clocks, so that one wrong clock deletes no records (R15). `None` until most
    /// brokers have told theirs.
    pub cluster_time: Option<Timestamp>,
}

/// Why a broker that is ready stays fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaysFenced {
    /// Its internal address refused the controller's connection.
    Refused,
    /// Its internal address did not answer the controller in time.
    Silent,
    /// Another process answers at its internal address, with this node id.
    Other(NodeId),
    /// It was fenced several times recently.
    Often,
}

impl fmt::Display for StaysFenced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused => {
                f.write_str("this node's internal address refuses connections from the controller")
            }
            Self::Silent => {
                f.write_str("the controller gets no response from this node's internal address")
            }
            Self::Other(node) => write!(
                f,
                "the controller reaches a different process, node {node}, at this node's internal address"
            ),
            Self::Often => f.write_str(
                "this node was fenced several times recently, and the controller waits longer each time before \
                 unfencing it",
            ),
        }
    }
}

impl StaysFenced {
    /// The reason after a probe that did not reach the broker's process.
    pub(crate) fn after(result: ProbeResult) -> Self {
        match result {
            ProbeResult::Refused => Self::Refused,
            ProbeResult::Silent => Self::Silent,
            ProbeResult::Alive { node, .. } => Self::Other(node),
        }
    }
}

/// A request to check which process answers at a broker's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The broker.
    pub node: NodeId,
    /// The registration that the probe is about.
    pub epoch: BrokerEpoch,
    /// The broker's internal address.
    pub endpoint: Endpoint,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The connection was refused: no process listens there.
    Refused,
    /// No valid answer in time. This proves nothing.
    Silent,
    /// A process answered.
    Alive {
        /// Its node id.
        node: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
}

/// A task for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Propose a command under the controller's term, then call [`crate::Liveness::on_proposal_done`] with
    /// `node`.
    Propose {
        /// The broker concerned. `None` for preferred leaders and the uptime.
        node: Option<NodeId>,
        /// The command.
        command: Command,
    },
    /// Probe an address, then call [`crate::Liveness::on_probe_result`].
    Probe(Probe),
}
