//! The cluster's metadata: commands, the image to which they are applied, and the difference between two images. The
//! numbered rules (M) are in the crate's README.md.
//!
//! This crate is pure. Every node that applies the same commands in the same order gets the same image, byte for byte.
//! It must therefore never read a clock, use randomness, or iterate over an unordered map.
//!
//! A command is validated against the image when it is applied, because the proposer's image may have been out of date.

mod apply;
mod codec;
mod command;
mod event;
mod features;
mod image;
mod limits;
mod links;
mod schemas;
#[cfg(test)]
mod test_cluster;

pub use apply::recovery::restore::Restore;
pub use apply::recovery::{Recovery, RecoveryError};
pub use apply::{Applied, MAX_TOPIC_PARTITIONS};
pub use codec::{CodecError, ImageError};
pub use command::group::{
    AlterGroup, AlterGroupSettings, ClassicChange, Committer, ExpiryReport, GroupClaim,
    MemberChange, OffsetCommit, OffsetToCommit, RefusedItem,
};
pub use command::queue::{
    OpenRecordChanges, PartitionStart, QueueBase, QueueUpdate, RetryDeadLetters, StartQueue,
    TopicStart,
};
pub use command::remote::{AlterRemoteLog, RemoteChange, RestoreTopic, StoreChange};
pub use command::transaction::{
    EndTransaction, InitTransactions, TransactionChange, TransactionOffsets, TransactionResult,
};
pub use command::{
    AddPartitions, AlterPartition, AlterTopic, Command, CreateTopic, DamagedReplica, DiskReport,
    Envelope, LogId, Origin, Outcome, Refusal, RegisterBroker, ReportDataLoss, ReportLogEnd,
};
pub use event::cause::{BrokerChange, PROCESS_GONE, VANISHED};
pub use event::history::LastBrokerEvents;
pub use event::{ClusterEvent, EventKind, EventSubject};
pub use features::{
    MAX_LEVEL, MIN_LEVEL, UnknownLevel, check_level, limit_level, max_supported_level,
};
pub use image::MetadataImage;
pub use image::broker::{Broker, BrokerMark, BrokerState, DiskState};
pub use image::classic_members::{Assignment, ClassicMember, ClassicMembers, StoredClassicMembers};
pub use image::cluster_uptime::ClusterUptime;
pub use image::committed_position::CommittedPosition;
pub use image::delta::Delta;
pub use image::election_by_report::{ElectionByReport, LogEnd, ReportedLog, UnmarkedTransaction};
pub use image::former_clusters::FormerCluster;
pub use image::group::{
    CommittedOffset, ConsumerMembers, ExpiredRecords, GROUP_SHARDS, Group, GroupMembers,
    GroupVersion, Member, MemberProfile, MemberProtocol, Offsets, Owned, Shard, group_shard,
    shard_of,
};
pub use image::moves::{Move, MoveReason, ReplicaChange};
pub use image::offset_stability::OffsetStability;
pub use image::partition::{AbsentReplica, DataLoss, Registration, ReplicaAssignment};
pub use image::queue::{
    DeadCause, DeferredStart, KeyHash, MAX_OPEN_AFTER_RETRY, MAX_OPEN_RECORDS, MAX_QUEUE_EPOCHS,
    OpenRecord, QueueCounts, QueueState, QueueUpdateId,
};
pub use image::shared_address::SharedAddress;
pub use image::staged_offsets::StagedOffsets;
pub use image::store::ownership::{
    CLAIM_INTERVAL, CLAIM_TIMEOUT, Claim, DELETION_HOLD, OwnershipChange, Rival, StoreOwnership,
    StoredClaim, WriterId, Writers,
};
pub use image::store::remote_log::{
    MAX_PLANNED_OBJECTS, ObjectName, ObjectRun, RemoteLog, RemoteTotals, SkippedObjects,
    TopicFolder,
};
pub use image::store::state::{DeletedTopic, DeletionId, StoreAccess, StoreState, TopicRemains};
pub use image::topic::{Topic, TopicGrowth};
pub use image::transactions::{
    BegunTransaction, OffsetRoute, TransactionStatus, TransactionalProducer, Transactions,
};
pub use limits::ledger::Ledger;
pub use limits::stored_size::{MAX_SNAPSHOT_BYTES, offset_bytes};
pub use links::command::{
    CopiedGroup, CopiedOffset, LeaderChange, LinkChange, MirrorVersion, ResumedMirror, RoundChange,
};
pub use links::state::{
    COPIED_SETTINGS, Handover, Link, LinkSettings, Links, MAX_LINKS, Mirror, MirrorPartition,
    MirrorState, RoundId,
};
pub use quorate_auth::{Secret, Tenant};
pub use schemas::command::{ImportedVersion, NewSchema, SchemaChange, SchemaDeletion};
pub use schemas::refusal::SchemaRefusal;
pub use schemas::state::{
    Baseline, Freshness, MAX_DEPENDENCIES, MAX_SCHEMA_BYTES, SchemaContent, SchemaLookup, Schemas,
    StoredSchema, Subject, SubjectVersion, VersionScope,
};
