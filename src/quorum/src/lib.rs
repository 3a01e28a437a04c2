//! The metadata quorum: one Raft group that replicates the cluster's metadata. It uses openraft and stores its log in
//! sled. Other crates use [`QuorumHandle`] to propose commands, read the image and find the leader, and do not depend
//! on openraft. The rules (M) are in the crate's README.
//!
//! Invariants:
//! - A vote or entry is on disk before any member relies on it.
//! - A member is identified by (node id, directory id), and rejects RPCs that are addressed to any other member.
//! - A process participates only after the other members have confirmed that no other process runs with its node id
//!   (the check-in), so each node has at most one active process.
//! - The image changes only by applying committed entries.

mod codec;
mod config;
mod core;
mod failover;
#[cfg(test)]
mod fault_tests;
mod fresh_image;
mod handle;
mod ids;
mod in_flight;
mod inspect;
mod leader_duties;
mod membership;
mod network;
mod outage;
mod propose;
mod quorum;
mod recovery;
mod store;
mod view;

pub use config::{QuorumConfig, QuorumError};
pub use core::Outage;
pub use core::{DeadLeader, Leadership};
pub use handle::{QuorumDescription, QuorumHandle, QuorumMember};
pub use ids::{InvalidRaftId, RaftId};
pub use inspect::summary::{MetadataEntry, MetadataMember, MetadataSummary, NodeMetadata};
pub use inspect::{InspectError, MetadataCopy, MetadataEntries};
pub use membership::conflicts::{Conflict, ConflictKind};
pub use membership::voters::{ChangeVotersError, IneligibleVoters, VoterSet};
pub use network::service::RaftService;
pub use outage::missing_nodes::MissingNodes;
pub use propose::{ProposeError, ReadIndexError};
pub use quorum::Quorum;
pub use recovery::backup::Backup;
pub use recovery::error::{RecoverError, describe_entry};
pub use recovery::files::RecoveredNode;
pub use recovery::stopped_node::{QuorumPlan, RecoveryConfig, StoppedNode};
pub use store::snapshot_policy::SnapshotPolicy;
