//! The cluster's metadata: commands, the image to which they are applied, and the difference between two images. The
//! numbered rules (M) are in the crate's README.md.
//!
//! This crate is pure. Every node that applies the same commands in the same order gets the same image, byte for byte.
//! It must therefore never read a clock, use randomness, or iterate over an unordered map.
//!
//! A command is validated against the image when it is applied, because the proposer's image may have been out of date.

mod apply;
mod apply_brokers;
mod apply_disks;
mod apply_features;
mod apply_groups;
mod apply_marks;
mod apply_partitions;
mod apply_replicas;
mod apply_security;
mod apply_topics;
mod apply_transactions;
mod base64_bytes;
mod broker;
#[cfg(test)]
mod broker_tests;
mod cause;
mod classic_members;
mod cluster_uptime;
mod code_by_name;
mod codec;
mod command;
mod committed_position;
#[cfg(test)]
mod copy_tests;
mod delta;
mod election;
#[cfg(test)]
mod election_tests;
#[cfg(test)]
mod envelope_tests;
mod event;
mod features;
#[cfg(test)]
mod golden_script;
#[cfg(test)]
mod golden_tests;
mod group;
mod group_accounts;
mod group_command;
mod group_storage;
#[cfg(test)]
mod group_tests;
mod history;
#[cfg(test)]
mod history_tests;
mod id_families;
mod image;
mod ledger;
#[cfg(test)]
mod limit_tests;
#[cfg(test)]
mod move_tests;
mod moves;
mod offset_metadata;
mod offset_stability;
mod origins;
mod partition;
mod placement;
mod producers;
#[cfg(test)]
mod random_tests;
mod shared_address;
mod staged_offsets;
mod stored_image;
mod stored_size;
#[cfg(test)]
mod test_cluster;
mod topic;
mod topic_accounts;
mod topic_storage;
#[cfg(test)]
mod topic_tests;
mod transaction_command;
#[cfg(test)]
mod transaction_tests;
mod transactions;

pub use apply::Applied;
pub use broker::{Broker, BrokerMark, BrokerState, DiskState};
pub use cause::{BrokerChange, PROCESS_GONE, VANISHED};
pub use classic_members::{
    Assignment, ClassicChange, ClassicMember, ClassicMembers, StoredClassicMembers,
};
pub use cluster_uptime::ClusterUptime;
pub use codec::{CodecError, ImageError};
pub use command::{
    AddPartitions, AlterPartition, AlterTopic, Command, CreateTopic, DamagedReplica, DiskReport,
    Envelope, LogId, Origin, Outcome, Refusal, RegisterBroker, ReportDataLoss,
};
pub use committed_position::CommittedPosition;
pub use delta::Delta;
pub use event::{ClusterEvent, EventKind, EventSubject};
pub use features::{MAX_LEVEL, MIN_LEVEL, UnknownLevel, check_level};
pub use group::{
    CommittedOffset, ConsumerMembers, GROUP_SHARDS, Group, GroupMembers, GroupVersion, Member,
    MemberProfile, Offsets, Owned, Shard, group_shard, shard_of,
};
pub use group_command::{
    AlterGroup, Committer, GroupClaim, MemberChange, OffsetCommit, OffsetToCommit, RefusedItem,
};
pub use history::BrokerRecord;
pub use image::MetadataImage;
pub use ledger::Ledger;
pub use moves::{Move, MoveReason, ReplicaChange};
pub use offset_stability::OffsetStability;
pub use partition::{AbsentReplica, DataLoss, Registration, ReplicaAssignment};
pub use quorate_auth::Tenant;
pub use shared_address::SharedAddress;
pub use staged_offsets::StagedOffsets;
pub use stored_size::{MAX_SNAPSHOT_BYTES, offset_bytes};
pub use topic::Topic;
pub use transaction_command::{
    EndTransaction, InitTransactions, TransactionChange, TransactionOffsets, TransactionResult,
};
pub use transactions::{
    BegunTransaction, OffsetRoute, TransactionStatus, TransactionalProducer, Transactions,
};
