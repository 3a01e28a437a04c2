//! The causes of cluster events (M11).
//!
//! The image stores a cause as structured data, which is formatted only for display. A later version can therefore word
//! it differently and still build the same image.

use std::fmt;
use std::sync::Arc;

use quorate_types::words::nodes;
use quorate_types::{LinkName, NodeId};
use serde::{Deserialize, Serialize};

use crate::image::moves::MoveReason;

/// The maximum number of bytes that are stored of a proposer's free text, such as a disk error.
const MAX_TEXT_BYTES: usize = 240;

/// The prefix of the cause when a broker is fenced because its process has exited (M17). With any other cause, the
/// process may still exist and be frozen or stuck.
pub const PROCESS_GONE: &str = "its process is gone";
/// The prefix of the cause when a broker is fenced because it has *vanished*: most of the nodes that monitor it have
/// stopped receiving its heartbeats (M28). Applying commands depends on this text, so it must never change.
pub const VANISHED: &str = "most nodes do not hear it";

/// The cause of an event. It is cheap to clone, because fencing one broker may cause 10,000 elections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause(Arc<Reason>);

/// Truncates a proposer's text to [`MAX_TEXT_BYTES`], at a character boundary.
pub(crate) fn truncated(text: &str) -> Arc<str> {
    let mut end = text.len().min(MAX_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}

/// The kinds of causes. The names of the variants and their fields are part of the snapshot format.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) enum Reason {
    /// An unnamed client requested the change.
    Requested,
    /// The client with this name and address requested the change.
    RequestedBy(Arc<str>),
    /// This link made the change, to follow its source.
    Link(LinkName),
    /// The topic was created.
    Created,
    /// The node registered for the first time.
    FirstStart,
    /// A registered broker has restarted. `clean` is set if its previous process shut down cleanly, and `rebooted` if its
    /// machine has rebooted since.
    Restart {
        node: NodeId,
        clean: bool,
        rebooted: bool,
        other_directory: bool,
    },
    /// The machine rebooted without a clean shutdown, so its page cache was lost (R9).
    PageCacheLost { node: NodeId },
    /// A replica is damaged (R9, R13). `description` describes the damage, and may be empty.
    Damaged { node: NodeId, description: Arc<str> },
    /// The broker has recovered its logs and can be reached.
    Ready,
    /// An electable replica of an offline partition has returned.
    ReplicaReturned { node: NodeId },
    /// An in-sync replica of an offline partition can lead again after a disk failure.
    ReplicaRecovered { node: NodeId },
    /// A replica has returned, but no remaining replica is known to have every acknowledged record (R7).
    NoCompleteReplica { node: NodeId },
    /// A broker was fenced. `reason` is the controller's reason.
    Fenced { node: NodeId, reason: Arc<str> },
    /// A broker began a controlled shutdown.
    ShuttingDown { node: NodeId },
    /// The leader changed the ISR because followers caught up or fell behind (R5).
    FollowersChanged {
        joined: Vec<NodeId>,
        left: Vec<NodeId>,
    },
    /// A leader resigned because its disk is full or slow, or because too few replicas reach it (R6).
    /// The command does not carry the specific reason.
    Resigned { node: NodeId },
    /// The leader's disk is full.
    DiskFull { node: NodeId },
    /// The preferred leader is in sync again.
    PreferredLeader { node: NodeId },
    /// The topic's settings changed.
    ConfigChanged,
    /// A broker reported the event.
    Reported { node: NodeId },
    /// Free text from the proposer.
    Text(Arc<str>),
    /// The partition is being moved, or its leader is being drained.
    Move(MoveReason),
    /// The cluster was continued with a new quorum (OPS-31).
    Recovered,
    /// A replica has won an election by report (OPS-34).
    MostRecentLog { node: NodeId },
    /// Neither the image nor the leader's log shows that a transaction was committed (OPS-45).
    NoCommit,
}

/// The change in a broker's condition that led to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerChange {
    /// The broker gave up leaderships or left ISRs, because it stopped, its process died, or its disk is full or failed.
    Left(NodeId),
    /// The broker came back, or its replicas caught up.
    Returned(NodeId),
    /// The broker's replicas fell behind.
    FellBehind(NodeId),
    /// Replicas are being moved on purpose.
    Moved(MoveReason),
}

impl Cause {
    /// Whether the cause says that a broker was fenced because it had vanished (see [`VANISHED`]).
    pub(crate) fn is_vanished(&self) -> bool {
        matches!(&*self.0, Reason::Text(text) if text.starts_with(VANISHED))
    }

    /// Whether the cause says that a broker was fenced because its process had exited (see [`PROCESS_GONE`]).
    pub(crate) fn is_process_gone(&self) -> bool {
        matches!(&*self.0, Reason::Text(text) if text.starts_with(PROCESS_GONE))
    }

    /// The change in a broker's condition that this cause describes, if any.
    pub(crate) fn broker_change(&self) -> Option<BrokerChange> {
        let change = match &*self.0 {
            Reason::Damaged { node, .. }
            | Reason::Fenced { node, .. }
            | Reason::ShuttingDown { node }
            | Reason::Resigned { node }
            | Reason::DiskFull { node } => BrokerChange::Left(*node),
            Reason::Restart { node, .. }
            | Reason::PageCacheLost { node }
            | Reason::ReplicaReturned { node }
            | Reason::ReplicaRecovered { node }
            | Reason::NoCompleteReplica { node }
            | Reason::MostRecentLog { node }
            | Reason::PreferredLeader { node } => BrokerChange::Returned(*node),
            Reason::Move(reason) => BrokerChange::Moved(*reason),
            Reason::FollowersChanged { joined, left } => match (joined.first(), left.first()) {
                (_, Some(node)) => BrokerChange::FellBehind(*node),
                (Some(node), None) => BrokerChange::Returned(*node),
                (None, None) => return None,
            },
            Reason::Requested
            | Reason::RequestedBy(_)
            | Reason::Created
            | Reason::Link(_)
            | Reason::FirstStart
            | Reason::Ready
            | Reason::ConfigChanged
            | Reason::Recovered
            | Reason::NoCommit
            | Reason::Reported { .. }
            | Reason::Text(_) => return None,
        };
        Some(change)
    }
}

impl From<Reason> for Cause {
    fn from(reason: Reason) -> Self {
        Self(Arc::new(reason))
    }
}

impl From<&str> for Cause {
    fn from(text: &str) -> Self {
        Reason::Text(truncated(text)).into()
    }
}

/// The cause of a replica's damage, from the proposer's description, which may be empty.
pub(crate) fn damage(description: &str) -> Cause {
    if description.is_empty() {
        "its disk failed or lost data".into()
    } else {
        description.into()
    }
}

fn format_nodes(replicas: &[NodeId]) -> String {
    nodes(replicas.iter().copied(), "and")
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Reason::Requested => f.write_str("on request"),
            Reason::RequestedBy(client) => write!(f, "requested by {client}"),
            Reason::Link(link) => write!(f, "by link {link}"),
            Reason::Created => f.write_str("the topic was created"),
            Reason::FirstStart => f.write_str("the node started for the first time"),
            Reason::Restart {
                node,
                clean,
                rebooted,
                other_directory,
            } => {
                let preposition = if *clean { "after" } else { "without" };
                write!(f, "node {node} restarted {preposition} a clean shutdown")?;
                if *rebooted {
                    f.write_str(", following a reboot")?;
                }
                if *other_directory {
                    f.write_str(", with a different data directory")?;
                }
                Ok(())
            }
            Reason::PageCacheLost { node } => write!(
                f,
                "the machine of node {node} rebooted without a clean shutdown, so data that was not flushed to \
                 disk is lost"
            ),
            Reason::Damaged { node, description } => {
                write!(f, "the replica on node {node} is damaged")?;
                match &**description {
                    "" => Ok(()),
                    description => write!(f, ": {description}"),
                }
            }
            Reason::Ready => f.write_str("ready and reachable"),
            Reason::ReplicaReturned { node } => {
                write!(f, "node {node} is back with all acknowledged records")
            }
            Reason::ReplicaRecovered { node } => write!(
                f,
                "node {node} was in sync when its disk failed and can lead again"
            ),
            Reason::NoCompleteReplica { node } => write!(
                f,
                "node {node} is back, and no remaining replica is known to have all acknowledged records"
            ),
            Reason::Fenced { node, reason } => write!(f, "node {node} was fenced: {reason}"),
            Reason::ShuttingDown { node } => {
                write!(f, "node {node} was asked to shut down")
            }
            Reason::FollowersChanged { joined, left } => match (&joined[..], &left[..]) {
                ([], []) => f.write_str("requested by its leader"),
                (_, []) => write!(f, "{} caught up", format_nodes(joined)),
                ([], _) => write!(f, "{} fell behind", format_nodes(left)),
                _ => write!(
                    f,
                    "{} caught up, {} fell behind",
                    format_nodes(joined),
                    format_nodes(left)
                ),
            },
            Reason::Resigned { node } => {
                write!(
                    f,
                    "node {node} resigned as leader because of a disk or network problem"
                )
            }
            Reason::DiskFull { node } => write!(f, "the disk of node {node} is full"),
            Reason::PreferredLeader { node } => {
                write!(f, "node {node}, the preferred leader, is in sync again")
            }
            Reason::ConfigChanged => f.write_str("the topic's settings changed"),
            Reason::Reported { node } => write!(f, "reported by node {node}"),
            Reason::Text(text) => f.write_str(text),
            Reason::Move(reason) => reason.fmt(f),
            Reason::Recovered => f.write_str("the cluster was recovered with a new quorum"),
            Reason::MostRecentLog { node } => write!(
                f,
                "node {node} has the most recent log of the replicas that have reported"
            ),
            Reason::NoCommit => {
                f.write_str("neither the metadata nor the new leader's log shows a commit")
            }
        }
    }
}
