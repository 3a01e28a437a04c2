//! The cause of an event. The image keeps it as data, and it becomes text only when it is shown. So
//! a later version may word it differently and still build the same image.

use std::fmt;
use std::sync::Arc;

use quorate_types::NodeId;
use quorate_types::words::nodes;
use serde::{Deserialize, Serialize};

use crate::moves::MoveReason;

/// The most bytes that are kept of a text from a proposer, such as the error of a disk.
const TEXT_MAX: usize = 240;

/// How the cause of a fencing begins if the broker's process has ended. Otherwise the process may be frozen or stuck.
pub const PROCESS_GONE: &str = "its process is gone";
/// How the cause of a fencing begins if most of the broker's observers did not hear it (M28). Applying a command looks for
/// this text, so it must never change.
pub const VANISHED: &str = "most nodes do not hear it";

/// The cause of an event. Cheap to clone: one fencing may cause 10,000 elections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cause(Arc<Reason>);

/// The part of a proposer's text that is kept.
pub(crate) fn truncated(text: &str) -> Arc<str> {
    let mut end = text.len().min(TEXT_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].into()
}

/// The kinds of causes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) enum Reason {
    /// A client asked for it.
    Asked,
    /// A client with this name and address asked for it.
    AskedBy(Arc<str>),
    /// The topic was created.
    Created,
    /// The node registered for the first time.
    FirstStart,
    /// A known broker has restarted. `clean`: its last process had stopped cleanly. `booted`: its
    /// machine was booted in between.
    Restart {
        node: NodeId,
        clean: bool,
        booted: bool,
        other_directory: bool,
    },
    /// The machine was booted without a clean shutdown, and its page cache was lost (R9).
    CacheLost { node: NodeId },
    /// A replica is damaged (R9, R13). `found` is empty if the proposer did not say what it found.
    Damaged { node: NodeId, found: Arc<str> },
    /// The broker has recovered its logs and can be reached.
    Ready,
    /// A replica that may lead is back, and the partition had no leader.
    Back { node: NodeId },
    /// An in-sync replica whose disk had failed may lead again, and the partition had no leader.
    Again { node: NodeId },
    /// A replica is back, and no replica is left that surely has every acknowledged record (R7).
    Unsure { node: NodeId },
    /// A broker was fenced. `why` is what the controller saw.
    Fenced { node: NodeId, why: Arc<str> },
    /// A broker was asked to stop.
    Stopping { node: NodeId },
    /// The leader changed its ISR (R5).
    Followed {
        joined: Vec<NodeId>,
        left: Vec<NodeId>,
    },
    /// A leader resigned because its disk is full or slow, or because too few replicas reach it (R6).
    /// The command does not say which.
    Resigned { node: NodeId },
    /// The leader's disk is full.
    FullDisk { node: NodeId },
    /// The preferred leader is in sync again.
    Preferred { node: NodeId },
    /// The topic's settings changed.
    Altered,
    /// A broker reported it.
    Told { node: NodeId },
    /// Text from a proposer.
    Words(Arc<str>),
    /// The partition moves, or its leader drains.
    Move(MoveReason),
}

/// What a broker did that led to an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerChange {
    /// It gave up roles: it stopped, its process is gone, or its disk is full or failed.
    Left(NodeId),
    /// It came back, or its replicas caught up.
    Returned(NodeId),
    /// Its replicas fell behind.
    FellBehind(NodeId),
    /// Replicas move, as planned.
    Moved(MoveReason),
}

impl Cause {
    /// Whether this is the cause of a fencing for silence.
    pub(crate) fn is_vanished(&self) -> bool {
        matches!(&*self.0, Reason::Words(text) if text.starts_with(VANISHED))
    }

    /// What a broker did, if that is the cause.
    pub(crate) fn broker_change(&self) -> Option<BrokerChange> {
        let change = match &*self.0 {
            Reason::Damaged { node, .. }
            | Reason::Fenced { node, .. }
            | Reason::Stopping { node }
            | Reason::Resigned { node }
            | Reason::FullDisk { node } => BrokerChange::Left(*node),
            Reason::Restart { node, .. }
            | Reason::CacheLost { node }
            | Reason::Back { node }
            | Reason::Again { node }
            | Reason::Unsure { node }
            | Reason::Preferred { node } => BrokerChange::Returned(*node),
            Reason::Move(reason) => BrokerChange::Moved(*reason),
            Reason::Followed { joined, left } => match (joined.first(), left.first()) {
                (_, Some(node)) => BrokerChange::FellBehind(*node),
                (Some(node), None) => BrokerChange::Returned(*node),
                (None, None) => return None,
            },
            Reason::Asked
            | Reason::AskedBy(_)
            | Reason::Created
            | Reason::FirstStart
            | Reason::Ready
            | Reason::Altered
            | Reason::Told { .. }
            | Reason::Words(_) => return None,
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
        Reason::Words(truncated(text)).into()
    }
}

/// The cause of a replica's damage. `found` is empty if the proposer did not say what it found.
pub(crate) fn damage(found: &str) -> Cause {
    match found {
        "" => "its disk failed or lost data".into(),
        found => found.into(),
    }
}

fn listed(replicas: &[NodeId]) -> String {
    nodes(replicas.iter().copied(), "and")
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Reason::Asked => f.write_str("on request"),
            Reason::AskedBy(who) => write!(f, "requested by {who}"),
            Reason::Created => f.write_str("the topic was created"),
            Reason::FirstStart => f.write_str("the node started for the first time"),
            Reason::Restart {
                node,
                clean,
                booted,
                other_directory,
            } => {
                let before = if *clean { "after" } else { "without" };
                write!(f, "node {node} restarted {before} a clean shutdown")?;
                if *booted {
                    f.write_str(", following a reboot")?;
                }
                if *other_directory {
                    f.write_str(", with a different data directory")?;
                }
                Ok(())
            }
            Reason::CacheLost { node } => write!(
                f,
                "the machine of node {node} rebooted without a clean shutdown, so data that was not flushed to \
                 disk is lost"
            ),
            Reason::Damaged { node, found } => {
                write!(f, "the replica on node {node} is damaged")?;
                match &**found {
                    "" => Ok(()),
                    found => write!(f, ": {found}"),
                }
            }
            Reason::Ready => f.write_str("ready and reachable"),
            Reason::Back { node } => {
                write!(f, "node {node} is back with all acknowledged records")
            }
            Reason::Again { node } => write!(
                f,
                "node {node} was in sync when its disk failed and can lead again"
            ),
            Reason::Unsure { node } => write!(
                f,
                "node {node} is back, and no remaining replica is known to have all acknowledged records"
            ),
            Reason::Fenced { node, why } => write!(f, "node {node} was fenced: {why}"),
            Reason::Stopping { node } => {
                write!(f, "node {node} was asked to shut down")
            }
            Reason::Followed { joined, left } => match (&joined[..], &left[..]) {
                ([], []) => f.write_str("requested by its leader"),
                (_, []) => write!(f, "{} caught up", listed(joined)),
                ([], _) => write!(f, "{} fell behind", listed(left)),
                _ => write!(
                    f,
                    "{} caught up, {} fell behind",
                    listed(joined),
                    listed(left)
                ),
            },
            Reason::Resigned { node } => {
                write!(
                    f,
                    "node {node} resigned as leader because of a disk or network problem"
                )
            }
            Reason::FullDisk { node } => write!(f, "the disk of node {node} is full"),
            Reason::Preferred { node } => {
                write!(f, "node {node}, the preferred leader, is in sync again")
            }
            Reason::Altered => f.write_str("the topic's settings changed"),
            Reason::Told { node } => write!(f, "reported by node {node}"),
            Reason::Words(text) => f.write_str(text),
            Reason::Move(reason) => reason.fmt(f),
        }
    }
}
