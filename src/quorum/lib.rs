//! The metadata quorum: one Raft group that replicates the cluster's metadata. It uses openraft and stores its log in
//! sled. Other crates use [`QuorumHandle`] to propose commands, read the image and find the leader, and do not depend
//! on openraft. The rules (M) are in the README of `quorate-metadata`.
//!
//! Invariants:
//! - A vote or entry is on disk before any member relies on it.
//! - A member is identified by (node id, directory id), and rejects RPCs that are addressed to any other member.
//! - A process participates only after it has checked in, so each node has at most one active process.
//! - The image changes only by applying committed entries.

mod addresses;
mod admission;
mod append_stream;
mod check_in;
mod codec;
mod config;
mod conflicts;
mod controller_lists;
mod core;
mod directory_age;
mod disk;
mod failover;
#[cfg(test)]
mod fault_tests;
mod fresh_image;
mod handle;
mod ids;
mod in_flight;
mod inspect;
mod inspect_log;
#[cfg(test)]
mod inspect_tests;
mod leader_duties;
mod log_state;
mod log_store;
mod membership;
mod missing_nodes;
mod network;
mod older_copy;
mod other_clusters;
mod outage;
mod outcomes;
mod peers;
mod promise_file;
mod propose;
mod pulse_exchange;
mod quorum;
mod removal;
mod service;
mod sled_guard;
mod sled_tail;
mod snapshots;
mod state_machine;
mod summary;
mod view;
mod writer;

#[cfg(test)]
pub(crate) mod store_tests;
#[cfg(test)]
mod sync_trace_tests;

pub use config::{QuorumConfig, QuorumError};
pub use conflicts::{Conflict, ConflictKind};
pub use core::Outage;
pub use core::{DeadLeader, Leadership};
pub use handle::{QuorumDescription, QuorumHandle, QuorumMember};
pub use ids::{InvalidRaftId, RaftId};
pub use inspect::{InspectError, MetadataCopy, MetadataEntries};
pub use missing_nodes::MissingNodes;
pub use propose::{ProposeError, ReadIndexError};
pub use quorum::Quorum;
pub use service::RaftService;
pub use summary::{MetadataEntry, MetadataMember, MetadataSummary};
