//! Moves of partitions to other brokers: what the registration keeps of one, and the change that begins it (OPS-5).

use std::fmt;

use quorate_types::{NodeId, PartitionEpoch, TopicPartition};
use serde::{Deserialize, Serialize};

/// A move that has not ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    /// The replicas when it began. They all stay until it ends.
    pub before: Vec<NodeId>,
    /// Why its target was set.
    pub reason: MoveReason,
}

/// Why a partition moves (OPS-15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveReason {
    /// A person asked for it. All other reasons are the planner's.
    Asked,
    /// This broker drains or leaves.
    Drain(NodeId),
    /// This broker has been gone for `replace-after`.
    Replace(NodeId),
    /// Two replicas share a rack.
    Racks,
    /// This broker's disk is almost full.
    Disk(NodeId),
    /// The brokers' loads differ.
    Balance,
    /// The reason for the planner's move is gone, or no broker can be its target.
    Cancelled,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked => f.write_str("on request"),
            Self::Drain(node) => write!(f, "node {node} is draining"),
            Self::Replace(node) => {
                write!(f, "node {node} has been down for longer than replace-after")
            }
            Self::Racks => f.write_str("two replicas share a rack"),
            Self::Disk(node) => write!(f, "the disk of node {node} is almost full"),
            Self::Balance => f.write_str("to balance the load"),
            Self::Cancelled => f.write_str("the move is no longer needed or possible"),
        }
    }
}

/// A new target for the replicas of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaChange {
    /// The partition's id.
    pub partition: TopicPartition,
    /// The brokers, the preferred leader first. `None` cancels the move.
    pub target: Option<Vec<NodeId>>,
    /// Why the partition moves.
    pub reason: MoveReason,
    /// If set, the change is refused at any other partition epoch.
    pub partition_epoch: Option<PartitionEpoch>,
    /// Refuses a target with another number of replicas (KIP-860).
    pub keeps_factor: bool,
}

impl ReplicaChange {
    /// The most changes in one command.
    pub const MAX_IN_COMMAND: usize = 1_000;

    /// A change that a person has asked for.
    pub fn asked(partition: TopicPartition, target: Option<Vec<NodeId>>) -> Self {
        Self {
            partition,
            target,
            reason: MoveReason::Asked,
            partition_epoch: None,
            keeps_factor: false,
        }
    }
}
