//! Explains why the planner leaves replicas where they are (OPS-18).

use std::fmt;
use std::time::Duration;

use quorate_types::NodeId;
use quorate_types::words::counted;

use crate::drain::Obstacle;

/// A reason why replicas stay where they are, apart from a [`Pause`](crate::Pause).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// No broker is far enough from the mean for balancing to begin.
    Balanced,
    /// The load is uneven or a disk is too full, and some partitions have moved too recently to move again (OPS-17).
    RecentlyMoved {
        /// The number of partitions that may not move yet.
        partitions: usize,
        /// The time until the first of them may move again.
        wait: Duration,
    },
    /// The load is uneven, but the next moves have to wait for those in progress.
    MovesInProgress,
    /// The load is uneven, but no possible move would improve it.
    NoUsefulMove,
    /// A broker's disk will still be more than 85 % full when all moves have ended (OPS-15).
    DiskTooFull {
        /// The broker.
        node: NodeId,
        /// The percentage of the disk that is used, from 85 to 100.
        percent: u32,
        /// Whether another broker has space for one of its replicas.
        has_destination: bool,
    },
    /// Replicas cannot leave a broker that is draining or dead (OPS-12, OPS-13).
    CannotLeave {
        /// The broker.
        node: NodeId,
        /// The number of replicas that cannot leave.
        replicas: usize,
        /// The obstacle for the first of those replicas.
        obstacle: Obstacle,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Balanced => f.write_str(
                "the load is balanced; rebalancing starts when a node's load differs from the mean by more than 20%",
            ),
            Self::RecentlyMoved { partitions, wait } => write!(
                f,
                "{} moved within the last hour and cannot move again yet; the first becomes eligible in {}",
                counted(*partitions as u64, "partition has", "partitions have"),
                counted(wait.as_secs().div_ceil(60), "minute", "minutes"),
            ),
            Self::MovesInProgress => {
                f.write_str("the load is uneven, and further moves are waiting for those in progress")
            }
            Self::NoUsefulMove => f.write_str(
                "the load is uneven, but no move would improve it: the partitions are too few or too large, or racks or \
                 free disk space do not allow it",
            ),
            Self::DiskTooFull {
                node,
                percent,
                has_destination,
            } => {
                write!(
                    f,
                    "the disk of node {node} is {percent}% full, and rebalancing adds no replicas to a disk \
                     that is more than 85% full"
                )?;
                if !has_destination {
                    f.write_str("; no other node has space for its replicas, so free some space or add a node")?;
                }
                Ok(())
            }
            Self::CannotLeave {
                node,
                replicas,
                obstacle,
            } => {
                let replicas = counted(*replicas as u64, "replica", "replicas");
                write!(f, "{replicas} cannot leave node {node}: {obstacle}")
            }
        }
    }
}
