//! The commands that can be proposed, the envelope that carries them through the metadata log, and
//! their outcomes. The names of types and fields are part of the log's format.

pub(crate) mod group;
pub(crate) mod queue;
pub(crate) mod remote;
pub(crate) mod transaction;

use std::collections::BTreeMap;

use quorate_auth::{SecurityChange, Tenant};
use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, Endpoint, ErrorCode, Incarnation, LeaderEpoch,
    LoopCount, NodeId, Offset, PartitionEpoch, ProducerEpoch, ProducerId, RaftIndex, SchemaId,
    SchemaVersion, Term, Timestamp, TopicId, TopicName, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::codec::code_by_name;
use crate::command::group::{
    AlterGroup, AlterGroupSettings, ExpiryReport, OffsetCommit, RefusedItem,
};
use crate::command::queue::{QueueUpdate, RetryDeadLetters, StartQueue};
use crate::command::remote::{AlterRemoteLog, RestoreTopic, StoreChange};
use crate::command::transaction::{TransactionChange, TransactionResult};
use crate::features::{MAX_LEVEL, MIN_LEVEL};
use crate::image::broker::{BrokerMark, DiskState, is_zero};
use crate::image::election_by_report::ReportedLog;
use crate::image::moves::ReplicaChange;
use crate::image::partition::is_log_start;
use crate::limits::ledger::is_privileged;
use crate::links::command::LinkChange;
use crate::schemas::command::SchemaChange;

/// The position of an entry in the metadata log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogId {
    /// The term of the Raft leader that wrote the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: RaftIndex,
}

/// The process that proposed an envelope. An incarnation is one run of a node's process, numbered by a counter in the
/// data directory. Two processes can therefore be ordered only if they used the same directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The proposing node.
    pub node: NodeId,
    /// The node's data directory.
    pub directory: DirectoryId,
    /// The incarnation of the node's process.
    pub incarnation: Incarnation,
}

/// An entry of the metadata log, whose commands are applied atomically (M5). A duplicate, which has the same origin and
/// sequence number, changes nothing and returns the original outcomes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// The process that proposed the envelope.
    pub origin: Origin,
    /// A number that increases with each proposal of the origin. It may have gaps.
    pub sequence: u64,
    /// If set, the envelope is refused if it is written in any other Raft term.
    pub required_term: Option<Term>,
    /// The time on the proposer's clock, for display only.
    pub time: Timestamp,
    /// The commands, in order.
    pub commands: Vec<Command>,
}

/// A replica that recovery found damaged (R9).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DamagedReplica {
    /// The partition of the replica.
    pub partition: TopicPartition,
    /// The end of the log before the damage, if known.
    pub previous_end: Option<Offset>,
    /// Whether the log's directory is missing, so that all records are lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
    /// A description of the damage, for display only. May be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

/// A request to register a broker (M14, R9).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegisterBroker {
    /// The node ID.
    pub node: NodeId,
    /// The node's data directory.
    pub directory: DirectoryId,
    /// The process that registers.
    pub incarnation: Incarnation,
    /// The boot ID of the node's machine. If it differs from the last registration, the page cache was lost.
    pub boot: BootId,
    /// The broker epoch in the directory's clean-shutdown marker, if there is one.
    pub clean_epoch: Option<BrokerEpoch>,
    /// The highest metadata log index that the directory has recorded (M2). A value lower than the one reported earlier
    /// reveals an older copy of the directory, such as a restored backup. `None` skips that check, because the operator
    /// has declared this copy to be the newest.
    pub seen_index: Option<RaftIndex>,
    /// Whether the directory was rejected as an older copy and has been given a new ID. It has records, but may lack
    /// the most recent ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_older_copy: bool,
    /// The replicas that recovery found damaged.
    pub damaged: Vec<DamagedReplica>,
    /// The number of logs in the directory's `logs/recovered/` (OPS-34).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub recovered_logs: u64,
    /// The number of the process's replica loops (R24).
    #[serde(default, skip_serializing_if = "LoopCount::is_one")]
    pub replica_loops: LoopCount,
    /// The address for clients.
    pub client: Endpoint,
    /// The address for other nodes.
    pub internal: Endpoint,
    /// The rack, if configured.
    pub rack: Option<String>,
    /// The lowest feature level that the binary supports.
    pub min_level: u32,
    /// The highest feature level that the binary supports.
    pub max_level: u32,
    /// The addresses for Kafka clients, by listener name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listeners: BTreeMap<String, Endpoint>,
    /// The defaults for topics in the node's configuration file (M35).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub topic_defaults: BTreeMap<String, String>,
    /// The node's values of the settings that must be the same on all nodes (M35).
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shared_settings: BTreeMap<String, String>,
}

impl RegisterBroker {
    /// The first registration of a process with a new directory, which clients and other nodes both reach at `address`.
    pub fn new(
        node: NodeId,
        directory: DirectoryId,
        incarnation: Incarnation,
        address: Endpoint,
    ) -> Self {
        Self {
            node,
            directory,
            incarnation,
            boot: BootId::from_bytes([1; 16]),
            clean_epoch: None,
            seen_index: None,
            was_older_copy: false,
            damaged: Vec::new(),
            recovered_logs: 0,
            replica_loops: LoopCount::ONE,
            client: address.clone(),
            internal: address,
            rack: None,
            min_level: MIN_LEVEL,
            max_level: MAX_LEVEL,
            listeners: BTreeMap::new(),
            topic_defaults: BTreeMap::new(),
            shared_settings: BTreeMap::new(),
        }
    }
}

/// A request to create a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateTopic {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's ID, which the proposer chooses at random.
    pub topic_id: TopicId,
    /// The number of partitions, 1 to 10,000.
    pub partitions: u32,
    /// The number of replicas of each partition, 1 to the number of active brokers.
    pub replication_factor: u32,
    /// A random number from the proposer. It decides which broker gets the first partition.
    pub seed: u64,
    /// The settings that override the defaults, by their Kafka names.
    pub config: BTreeMap<String, String>,
    /// An explicit list of replicas for each partition, preferred leader first. If empty, they are placed automatically.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assignment: Vec<Vec<NodeId>>,
    /// The tenant that sent the request, which is the principal that is charged for what it creates (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// A request to add partitions to a topic, with the replication factor of its existing partitions (M10).
///
/// Every group that has offsets for the topic also gets offset 0 for the new partitions. Otherwise, a consumer that
/// starts at the end would miss the records that are written before it discovers them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddPartitions {
    /// The topic's ID.
    pub topic_id: TopicId,
    /// The new total number of partitions, up to 10,000.
    pub partitions: u32,
    /// A random number from the proposer. It decides which followers the partitions get.
    pub seed: u64,
    /// The replicas of each new partition, as in [`CreateTopic::assignment`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assignment: Vec<Vec<NodeId>>,
    /// The tenant that sent the request (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// A change to a topic's settings. If any setting is invalid, none is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterTopic {
    /// The topic's ID.
    pub topic_id: TopicId,
    /// The settings to set, by their Kafka names.
    pub set: BTreeMap<String, String>,
    /// The settings to reset to their defaults.
    pub unset: Vec<String>,
    /// The tenant that sent the request (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// A leader's proposal of a new ISR (R5, KIP-497, KIP-903).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterPartition {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The leader, which proposes the change.
    pub leader: NodeId,
    /// The leader's broker epoch.
    pub leader_broker_epoch: BrokerEpoch,
    /// The leader epoch in which the leader proposes the change.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch that the leader's image showed.
    pub partition_epoch: PartitionEpoch,
    /// The new ISR, with the broker epoch at which each member caught up.
    pub isr: Vec<(NodeId, BrokerEpoch)>,
    /// Whether every record that the ISR has acknowledged is on the disks of all its members (R17).
    pub fsync_established: bool,
    /// The new [`Registration::tombstone_horizon`](crate::Registration::tombstone_horizon), if it is higher than the
    /// current one.
    #[serde(default, skip_serializing_if = "is_log_start")]
    pub tombstone_horizon: Offset,
}

/// One replica's report of the offsets that were lost in an unclean election (R7).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportDataLoss {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The reporting broker, which hosts a replica of the partition.
    pub node: NodeId,
    /// The broker's epoch.
    pub broker_epoch: BrokerEpoch,
    /// The leader epoch of the election.
    pub unclean_epoch: LeaderEpoch,
    /// The first offset whose record was lost or replaced.
    pub from: Offset,
    /// The exclusive end of the lost range, if the replica knows it.
    pub to: Option<Offset>,
}

/// A replica's report of its log, for an election by report (OPS-34).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportLogEnd {
    /// The partition's ID.
    pub partition: TopicPartition,
    /// The broker that has the replica.
    pub node: NodeId,
    /// The broker's epoch.
    pub broker_epoch: BrokerEpoch,
    /// The partition's leader epoch in the image that asked for the report.
    pub leader_epoch: LeaderEpoch,
    /// The replica's log. `None` if it cannot be used, so that the replica cannot lead.
    pub log: Option<ReportedLog>,
}

/// A broker's report about its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskReport {
    /// The space that is left for records has changed to this state.
    State(DiskState),
    /// Damaged records were replaced by copies from another replica.
    Repaired,
}

/// A change to the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Sets the cluster's ID. Once it is set, any other ID is refused.
    BootstrapCluster {
        /// The ID, which the first Raft leader chooses at random.
        cluster_id: ClusterId,
        /// The feature level of the new cluster.
        level: u32,
    },
    /// Registers a broker. It starts fenced.
    RegisterBroker(RegisterBroker),
    /// Allows a broker to lead partitions, be in ISRs and coordinate groups.
    UnfenceBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
    },
    /// Records the highest metadata log index that a broker has durably noted in its data directory. The cluster uses it to
    /// detect a directory that was restored from a backup (M2, R9).
    ReportSeenIndex {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// The highest index of the metadata log that the directory has seen.
        seen_index: RaftIndex,
    },
    /// Removes a broker from the ISRs and elects new leaders for its partitions, because it is considered failed (R8).
    FenceBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// The controller's reason, as text.
        cause: String,
    },
    /// Elects new leaders for a broker's partitions and removes it from the ISRs, so that it can stop (M19).
    BeginControlledShutdown {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
    },
    /// Creates a topic.
    CreateTopic(CreateTopic),
    /// Changes a topic's settings.
    AlterTopic(AlterTopic),
    /// Adds partitions to a topic.
    AddPartitions(AddPartitions),
    /// Deletes a topic with its records and committed offsets.
    DeleteTopic {
        /// The topic's ID.
        topic_id: TopicId,
    },
    /// Changes the ISR of a partition. Proposed by its leader.
    AlterPartition(AlterPartition),
    /// Changes the ISRs of many partitions. A refused change does not affect the others.
    AlterPartitions {
        /// The changes, in order.
        changes: Vec<AlterPartition>,
    },
    /// Reports that a replica's disk has failed or lost data while its broker is running (R13).
    ReportReplicaDamaged {
        /// The partition's ID.
        partition: TopicPartition,
        /// The broker that has the replica.
        node: NodeId,
        /// The broker's epoch.
        broker_epoch: BrokerEpoch,
        /// A description of the damage, for display only.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        description: String,
        /// The log end offset before the replica truncates the damaged part.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        previous_end: Option<Offset>,
    },
    /// Reports the offsets that were lost in an unclean election (R7).
    ReportDataLoss(ReportDataLoss),
    /// Hands a partition over to another replica. The leader proposes this if its disk is full or slow, or if too few
    /// replicas can reach it (R6).
    ResignLeadership {
        /// The partition's ID.
        partition: TopicPartition,
        /// The leader that resigns.
        leader: NodeId,
        /// The leader epoch in which the leader resigns.
        leader_epoch: LeaderEpoch,
    },
    /// Moves each partition back to its preferred leader, if that replica is in sync (M20). For a partition without a
    /// leader, any in-sync replica that can lead is elected.
    ElectPreferredLeaders {
        /// The partitions' IDs.
        partitions: Vec<TopicPartition>,
    },
    /// Raises the feature level. Refused unless every registered broker is running and supports the new level.
    SetFeature {
        /// The new level.
        level: u32,
    },
    /// Changes groups. A refused change does not affect the others.
    AlterGroups {
        /// The changes, in order.
        changes: Vec<AlterGroup>,
    },
    /// Changes a group's settings, whether or not the group exists.
    AlterGroupSettings(AlterGroupSettings),
    /// Commits offsets. A refused offset does not affect the others.
    CommitOffsets {
        /// The commits, in order.
        commits: Vec<OffsetCommit>,
    },
    /// Stores where a queue starts in topics in which it has no position yet (Q15).
    StartQueue(StartQueue),
    /// Has a queue deliver the records of dead letters again (Q20).
    RetryDeadLetters(RetryDeadLetters),
    /// Stores the progress of queues in partitions that the proposer leads (Q2). A refused update does not affect the
    /// others.
    UpdateQueues {
        /// The updates, in order.
        updates: Vec<QueueUpdate>,
    },
    /// Counts records that have expired unread (M26). A report that is repeated, or whose offset is gone, has no effect.
    ReportExpiries {
        /// The reports.
        reports: Vec<ExpiryReport>,
    },
    /// Allocates a block of producer IDs, which the proposing node hands out to its clients (M9).
    AllocateProducerIds {
        /// The number of IDs, 1 to 10,000.
        count: u32,
    },
    /// Allocates the next epoch of a producer ID. Refused unless the client knows the newest epoch
    /// (KIP-360).
    BumpProducerEpoch {
        /// An ID that was allocated before.
        id: ProducerId,
        /// The ID's current epoch, which is 0 if it has never been bumped.
        epoch: ProducerEpoch,
    },
    /// Reports a change in the state of a broker's disk, or a repair.
    ReportDisk {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// The new state, or the repair.
        report: DiskReport,
        /// The details, for display only.
        details: String,
    },
    /// Adds one [`crate::ClusterUptime::STEP`] to the cluster's uptime. Proposed by the active
    /// controller.
    AdvanceUptime,
    /// Changes users, ACLs, quotas or the security mode. A refused change does not affect the others.
    AlterSecurity {
        /// The changes, in order.
        changes: Vec<SecurityChange>,
    },
    /// Names the client that requested the following commands of the envelope.
    RequestedBy {
        /// The client's name and address, for display only.
        client: String,
    },
    /// Initializes transactional producers and changes their transactions. A refused change does not affect the others.
    AlterTransactions {
        /// The changes, in order.
        changes: Vec<TransactionChange>,
    },
    /// Reports that the transactions decided up to a log index are settled on a broker: every partition that it leads has
    /// committed their markers (TX-11). Refused if the leader epoch of any partition has changed since that index.
    ReportSettledIndex {
        /// The broker.
        node: NodeId,
        /// The index in the metadata log.
        settled_index: RaftIndex,
    },
    /// Starts, redirects or cancels replica moves (OPS-5). A refused change does not affect the others.
    AlterReplicas {
        /// At most [`ReplicaChange::MAX_IN_COMMAND`] changes, in order.
        changes: Vec<ReplicaChange>,
    },
    /// Reports that a follower is about to discard its log and copy it again (OPS-8). Refused if the follower is in the
    /// ISR or the ELR.
    BeginCopy {
        /// The partition's ID.
        partition: TopicPartition,
        /// The follower.
        node: NodeId,
        /// The follower's broker epoch.
        broker_epoch: BrokerEpoch,
        /// The epoch of the leader that it follows.
        leader_epoch: LeaderEpoch,
    },
    /// Elects a replica uncleanly at an operator's request, even if it started empty and has never caught up (OPS-8).
    ElectUncleanLeader {
        /// A partition without a leader.
        partition: TopicPartition,
        /// The new leader.
        node: NodeId,
    },
    /// Reports a replica's log to an election by report. The last missing report completes the election (OPS-34).
    ReportLogEnd(ReportLogEnd),
    /// Holds an election by report among the active replicas of an offline partition, whatever the topic's settings. It may
    /// lose acknowledged records. The leader is elected once these replicas have reported (OPS-34).
    RecoverPartition {
        /// The partition's ID.
        partition: TopicPartition,
    },
    /// Marks a broker to be drained or removed, or clears the mark. The partitions that a marked broker leads and the
    /// group shards that it coordinates move immediately (OPS-12).
    MarkBroker {
        /// The broker.
        node: NodeId,
        /// The new mark.
        mark: BrokerMark,
    },
    /// Removes a broker that is marked for removal and has no replicas (OPS-43). The proposer must check that the broker
    /// is not a voter of the metadata quorum.
    UnregisterBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
    },
    /// Changes cluster settings (OPS-29) and the dynamic defaults of topic settings (M34). If any setting is invalid, none is changed.
    AlterCluster {
        /// The new values.
        set: BTreeMap<String, String>,
        /// The settings to reset to their defaults.
        unset: Vec<String>,
    },
    /// Changes the remote logs of partitions that the proposer leads (TS-6). A refused change does not affect the others.
    AlterRemoteLogs {
        /// The changes, in order.
        changes: Vec<AlterRemoteLog>,
    },
    /// Changes the cluster's use of the object store.
    AlterStore(StoreChange),
    /// Creates a topic from the objects of a deleted one (TS-24).
    RestoreTopic(RestoreTopic),
    /// Changes a link or its mirrors (LK-1).
    AlterLinks(Box<LinkChange>),
    /// Changes the schema registry (SR-1).
    AlterSchemas(Box<SchemaChange>),
    /// Records an event for a change of voters that Raft has committed (OPS-21). It changes nothing.
    ReportVoters {
        /// The new voters, sorted by ID.
        voters: Vec<NodeId>,
        /// The voter that the planner has replaced (OPS-22). `None` if a client requested the change.
        replaced: Option<NodeId>,
    },
}

/// The reason why a command was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Refusal {
    /// The error code, stored by its Kafka name.
    #[serde(with = "code_by_name")]
    pub code: ErrorCode,
    /// The reason as text. Nodes of different versions may word it differently.
    pub message: String,
}

/// The outcome of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Outcome {
    /// The command was applied and returns no value.
    Done,
    /// The broker is registered.
    Registered {
        /// The broker's epoch: the log index of its registration.
        epoch: BrokerEpoch,
    },
    /// The topic was created.
    Created {
        /// The topic's ID.
        topic_id: TopicId,
    },
    /// The allocated producer IDs.
    ProducerIds {
        /// The first ID.
        first: ProducerId,
        /// The number of consecutive IDs.
        count: u32,
    },
    /// A producer epoch that no other client gets.
    ProducerEpoch {
        /// The producer ID. This is a new ID if the old one has run out of epochs, or if its epoch has been evicted.
        id: ProducerId,
        /// The epoch.
        epoch: ProducerEpoch,
    },
    /// The outcome of a command whose items are validated separately. All items that are not listed were applied.
    ItemResults {
        /// The items that were refused.
        refused: Vec<RefusedItem>,
    },
    /// The outcome of [`Command::AlterTransactions`].
    Transactions {
        /// The result of each change, in order.
        results: Vec<TransactionResult>,
    },
    /// A subject has the schema that was registered or imported.
    Schema {
        /// The schema's ID.
        id: SchemaId,
        /// The version that has it.
        version: SchemaVersion,
    },
    /// The command was refused and changed nothing.
    Refused(Refusal),
}

impl Outcome {
    pub(crate) fn refused(code: ErrorCode, message: impl Into<String>) -> Self {
        Self::Refused(Refusal {
            code,
            message: message.into(),
        })
    }
}
