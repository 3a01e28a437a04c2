//! Moves of a partition's replicas to other brokers (reassignments): their state, and the change that starts one (OPS-5).

use std::fmt;

use quorate_types::{NodeId, PartitionEpoch, TopicPartition};
use serde::{Deserialize, Serialize};

/// A move that is in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The replicas when the move began. All of them are kept until it ends.
    pub original: Vec<NodeId>,
    /// The reason for the current target, which is the list of replicas that the partition will have after the move.
    pub reason: MoveReason,
}

/// The reason why a partition is moved (OPS-15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveReason {
    /// An operator requested the move. All other reasons come from the planner, the controller's automatic balancer.
    Requested,
    /// This broker is being drained or removed.
    Drain(NodeId),
    /// This broker has been down for `replace-after`.
    Replace(NodeId),
    /// Two replicas share a rack.
    Racks,
    /// This broker's disk is almost full.
    Disk(NodeId),
    /// The load is unevenly distributed over the brokers.
    Balance,
    /// The planner's move is no longer needed, or no broker can be its target.
    Canceled,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requested => f.write_str("on request"),
            Self::Drain(node) => write!(f, "node {node} is draining"),
            Self::Replace(node) => {
                write!(f, "node {node} has been down for longer than replace-after")
            }
            Self::Racks => f.write_str("two replicas share a rack"),
            Self::Disk(node) => write!(f, "the disk of node {node} is almost full"),
            Self::Balance => f.write_str("to balance the load"),
            Self::Canceled => f.write_str("the move is no longer needed or possible"),
        }
    }
}

/// A new target for the replicas of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaChange {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The target replicas, preferred leader first. `None` cancels the move.
    pub target: Option<Vec<NodeId>>,
    /// The reason for the move.
    pub reason: MoveReason,
    /// If set, the change is refused at any other partition epoch.
    pub partition_epoch: Option<PartitionEpoch>,
    /// Whether to refuse a target that would change the replication factor (KIP-860).
    pub keeps_factor: bool,
    /// Whether a change that finishes at once keeps a leader that is in the target, as in Kafka (OPS-6).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_leader: bool,
}

impl ReplicaChange {
    /// The maximum number of changes in one command.
    pub const MAX_IN_COMMAND: usize = 1_000;

    /// Creates a change that an operator has requested.
    pub fn asked(partition: TopicPartition, target: Option<Vec<NodeId>>) -> Self {
        Self {
            partition,
            target,
            reason: MoveReason::Requested,
            partition_epoch: None,
            keeps_factor: false,
            keeps_leader: false,
        }
    }
}
