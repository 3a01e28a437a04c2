//! The inputs and outputs of [`Liveness`](crate::Liveness).

use std::fmt;
use std::time::Duration;

use quorate_metadata::Command;
use quorate_types::{BrokerEpoch, ClusterTime, Endpoint, Incarnation, NodeId, RaftIndex};

use crate::clocks::ClockReading;

/// The ID of a connection that carries heartbeats. A controller never reuses one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// Timings of sessions, probes and leader rebalancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessTiming {
    /// A broker without a heartbeat for this long is fenced.
    pub session_timeout: Duration,
    /// The interval between two probes of one address. It is short because a container's address disappears soon after
    /// its process exits, and connections then time out instead of being refused.
    pub probe_interval: Duration,
    /// How long a new controller waits for a broker's stream before it probes the broker.
    pub first_contact: Duration,
    /// The interval at which partitions are moved back to their preferred leaders.
    pub rebalance_interval: Duration,
    /// The number of partitions that the first round may move back. Each further round may move twice as many as the
    /// previous one did (M20).
    pub rebalance_batch: usize,
    /// The time for which no partition is moved back after a broker was fenced as unreachable (vanished), unless that
    /// broker returns (M20).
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
    /// Whether the broker requests a controlled shutdown.
    pub wants_shutdown: bool,
    /// Whether that shutdown must not be delayed any longer (OPS-27).
    pub insists: bool,
    /// Whether the broker has recovered its logs.
    pub ready: bool,
    /// The longest time since any thread that owns replicas of the broker last made progress (M15).
    pub stalled_for: Duration,
    /// The sender's clocks, if it reports them.
    pub clock: Option<ClockReading>,
}

/// The controller's response to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeartbeatAnswer {
    /// Whether the broker may stop, because it leads no partition and the other brokers know that.
    pub may_stop: bool,
    /// Whether the response must not be sent. This is the case while the controller is fencing the broker, because the
    /// broker would take a response as proof that it is not fenced, and would keep accepting writes (M16).
    pub must_withhold: bool,
    /// Why the broker stays fenced although it is ready.
    pub stays_fenced: Option<StaysFenced>,
    /// Why the broker's controlled shutdown has not begun (OPS-27).
    pub shutdown_delay: Option<ShutdownDelay>,
    /// The time according to the brokers' wall clocks (R15).
    pub cluster_time: ClusterTime,
}

/// The reason why the controller delays a controlled shutdown (OPS-27).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownDelay {
    /// A partition would have too few in-sync replicas, and its replica on this node is catching up.
    Replica(NodeId),
    /// The majority of the quorum would depend on this voter, which is catching up.
    Voter(NodeId),
}

impl fmt::Display for ShutdownDelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica(node) => write!(
                f,
                "a partition would have fewer than min.insync.replicas in-sync replicas until node {node} has caught up"
            ),
            Self::Voter(node) => write!(
                f,
                "the metadata quorum would have no majority until node {node} has caught up"
            ),
        }
    }
}

/// The reason why a broker stays fenced although it is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaysFenced {
    /// Its internal address refused the controller's connection.
    Refused,
    /// Its internal address did not respond to the controller in time.
    Silent,
    /// A different process responds at its internal address. Holds the node ID of that process.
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
    /// The broker epoch of the registration that is being checked.
    pub epoch: BrokerEpoch,
    /// The broker's internal address.
    pub endpoint: Endpoint,
}

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The connection was refused, so no process is listening at the address.
    Refused,
    /// There was no valid response in time. The process may or may not be running.
    Silent,
    /// A process responded.
    Alive {
        /// Its node ID.
        node: NodeId,
        /// Its incarnation.
        incarnation: Incarnation,
    },
}

/// An action that the caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    clippy::large_enum_variant,
    reason = "actions are rare, and are carried out at once"
)]
pub enum Action {
    /// Propose a command under the controller's term, then call [`crate::Liveness::on_proposal_done`] with
    /// `node`.
    Propose {
        /// The affected broker. `None` for preferred leader elections and for advancing the cluster's uptime.
        node: Option<NodeId>,
        /// The command.
        command: Command,
    },
    /// Probe an address, then call [`crate::Liveness::on_probe_result`].
    Probe(Probe),
}
