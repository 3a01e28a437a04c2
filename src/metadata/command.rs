//! The commands that can be proposed, the envelope that carries them through the metadata log, and
//! their outcomes. The names of types and fields are part of the log's format.

use std::collections::BTreeMap;

use quorate_auth::{SecurityChange, Tenant};
use quorate_types::{
    BootId, BrokerEpoch, ClusterId, DirectoryId, Endpoint, ErrorCode, Incarnation, LeaderEpoch,
    NodeId, Offset, PartitionEpoch, ProducerEpoch, ProducerId, RaftIndex, Term, Timestamp, TopicId,
    TopicName, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::broker::{BrokerMark, DiskState};
use crate::code_by_name;
use crate::features::{MAX_LEVEL, MIN_LEVEL};
use crate::group_command::{AlterGroup, OffsetCommit, RefusedItem};
use crate::ledger::is_privileged;
use crate::moves::ReplicaChange;
use crate::partition::is_log_start;
use crate::transaction_command::{TransactionChange, TransactionResult};

/// The position of an entry in the metadata log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LogId {
    /// The term of the Raft leader that wrote the entry.
    pub term: Term,
    /// The index of the entry.
    pub index: RaftIndex,
}

/// The process that proposed an envelope. The start counter of the incarnation belongs to the data
/// directory. So processes of one directory can be ordered, and those of two directories cannot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The proposing node.
    pub node: NodeId,
    /// The node's data directory.
    pub directory: DirectoryId,
    /// The run of the node's process.
    pub incarnation: Incarnation,
}

/// An entry of the metadata log. Its commands take effect together or not at all. A repeat, with
/// the same origin and sequence, gets the first outcomes and changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Envelope {
    /// The process that proposed the envelope.
    pub origin: Origin,
    /// Rises with each proposal of an origin. It may skip numbers.
    pub sequence: u64,
    /// If set, the envelope is refused under any other term.
    pub required_term: Option<Term>,
    /// The time on the proposer's clock. It is only shown: no decision depends on it.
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
    pub had: Option<Offset>,
    /// The log's directory is missing, so no record is left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gone: bool,
    /// A description of the damage, empty if the proposer gives none. It is only shown: no decision
    /// depends on it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub found: String,
}

/// A broker's registration (R9).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegisterBroker {
    /// The node id.
    pub node: NodeId,
    /// The node's data directory.
    pub directory: DirectoryId,
    /// The process that registers.
    pub incarnation: Incarnation,
    /// The boot of the node's machine. Another boot than last time means that the page cache was
    /// lost.
    pub boot: BootId,
    /// The broker epoch in the clean-shutdown mark, if the directory has one.
    pub clean_epoch: Option<BrokerEpoch>,
    /// How far the directory has seen the metadata log. `None` if the operator has chosen this copy
    /// of the directory as the newest one.
    pub seen: Option<RaftIndex>,
    /// The directory was refused as an older copy and has a new id now. It has records, but may
    /// lack the last ones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_older_copy: bool,
    /// The replicas that recovery found damaged.
    pub damaged: Vec<DamagedReplica>,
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
    /// The addresses for Kafka clients, by the names of the listeners.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listeners: BTreeMap<String, Endpoint>,
}

impl RegisterBroker {
    /// The first registration of a process that everybody reaches at `address`. Its directory is new.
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
            seen: None,
            was_older_copy: false,
            damaged: Vec::new(),
            client: address.clone(),
            internal: address,
            rack: None,
            min_level: MIN_LEVEL,
            max_level: MAX_LEVEL,
            listeners: BTreeMap::new(),
        }
    }
}

/// A new topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateTopic {
    /// The topic's name.
    pub name: TopicName,
    /// The topic's id, which the proposer chooses at random.
    pub topic_id: TopicId,
    /// The number of partitions, 1 to 10,000.
    pub partitions: u32,
    /// The number of replicas of each partition, 1 to the number of active brokers.
    pub replication_factor: u32,
    /// A random number from the proposer. It decides which broker gets the first partition.
    pub seed: u64,
    /// The settings that differ from the defaults, by Kafka's names.
    pub config: BTreeMap<String, String>,
    /// The replicas of each partition, the preferred leader first, if the proposer chooses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub assignment: Vec<Vec<NodeId>>,
    /// The tenant that sent the request (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// More partitions for a topic, with as many replicas as its others. Also commits their
/// first offset for every group with offsets in the topic: a consumer that starts at the end would otherwise
/// miss the records that are written before it notices the partitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddPartitions {
    /// The topic's id.
    pub topic_id: TopicId,
    /// The new number of partitions, up to 10,000.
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

/// A change of a topic's settings. If one setting is invalid, none is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterTopic {
    /// The topic's id.
    pub topic_id: TopicId,
    /// The settings to set, by Kafka's names.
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
    /// The partition's id.
    pub partition: TopicPartition,
    /// The leader, which proposes the change.
    pub leader: NodeId,
    /// The leader's broker epoch.
    pub leader_broker_epoch: BrokerEpoch,
    /// The leader's leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch that the leader's image showed.
    pub partition_epoch: PartitionEpoch,
    /// The new ISR, with the broker epoch at which each member caught up.
    pub isr: Vec<(NodeId, BrokerEpoch)>,
    /// Every record that the ISR has acknowledged is on the disks of all its members (R17).
    pub fsync_established: bool,
    /// The new [`Registration::tombstone_horizon`](crate::Registration::tombstone_horizon), if it is higher than the
    /// present one.
    #[serde(default, skip_serializing_if = "is_log_start")]
    pub tombstone_horizon: Offset,
}

/// The offsets that an unclean election lost, as far as one replica knows them (R7).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportDataLoss {
    /// The partition's id.
    pub partition: TopicPartition,
    /// The broker that reports, which has a replica.
    pub node: NodeId,
    /// The broker's epoch.
    pub broker_epoch: BrokerEpoch,
    /// The leader epoch of the election.
    pub unclean_epoch: LeaderEpoch,
    /// The first offset that was lost, or has another record now.
    pub from: Offset,
    /// The offset after the last one that the replica knows to be lost, if it knows any.
    pub to: Option<Offset>,
}

/// What a broker reports about its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskReport {
    /// How much space records have left has changed.
    State(DiskState),
    /// Damaged records were replaced by copies from another replica.
    Repaired,
}

/// A change of the metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Sets the cluster's id. Once it is set, any other id is refused.
    BootstrapCluster {
        /// The id, which the first Raft leader chooses at random.
        cluster_id: ClusterId,
        /// The feature level of the new cluster.
        level: u32,
    },
    /// Registers a broker. It starts fenced.
    RegisterBroker(RegisterBroker),
    /// Lets a broker lead, be in ISRs and coordinate groups.
    UnfenceBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
    },
    /// Notes how far a broker's directory has seen the metadata log. The directory has stored that
    /// durably (R9).
    NoteSeen {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// The last entry that it has seen.
        seen: RaftIndex,
    },
    /// Takes a broker out of every ISR and moves its leaderships, because its session has timed out
    /// or its process is gone (R8).
    FenceBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// What the controller saw, as text.
        cause: String,
    },
    /// Moves a broker's leaderships and takes it out of ISRs, so that it can stop.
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
        /// The topic's id.
        topic_id: TopicId,
    },
    /// Changes the ISR of a partition. Proposed by its leader.
    AlterPartition(AlterPartition),
    /// Changes the ISRs of many partitions. A refused change does not affect the others.
    AlterPartitions {
        /// The changes, in order.
        changes: Vec<AlterPartition>,
    },
    /// Reports that the disk of a replica has failed or lost data while its broker runs (R13).
    ReportReplicaDamaged {
        /// The partition's id.
        partition: TopicPartition,
        /// The broker that has the replica.
        node: NodeId,
        /// The broker's epoch.
        broker_epoch: BrokerEpoch,
        /// A description of the damage. It is only shown: no decision depends on it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        found: String,
        /// The end of the log, of which the replica will truncate a part.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        had: Option<Offset>,
    },
    /// Reports what an unclean election has lost (R7).
    ReportDataLoss(ReportDataLoss),
    /// Moves a leadership to another replica. The leader proposes it if its disk is full or slow,
    /// or if too few replicas reach it (R6).
    ResignLeadership {
        /// The partition's id.
        partition: TopicPartition,
        /// The leader that resigns.
        leader: NodeId,
        /// The leader's leader epoch.
        leader_epoch: LeaderEpoch,
    },
    /// Moves each leadership back to the preferred leader if that is in sync. A partition without a
    /// leader gets any in-sync replica that can lead.
    ElectPreferredLeaders {
        /// The partitions' ids.
        partitions: Vec<TopicPartition>,
    },
    /// Raises the feature level. Refused unless every registered broker supports the new level.
    SetFeature {
        /// The new level.
        level: u32,
    },
    /// Changes groups. A refused change does not affect the others.
    AlterGroups {
        /// The changes, in order.
        changes: Vec<AlterGroup>,
    },
    /// Commits offsets. A refused offset does not affect the others.
    CommitOffsets {
        /// The commits, in order.
        commits: Vec<OffsetCommit>,
    },
    /// Allocates a block of producer ids. The proposing node gives them to its clients.
    AllocateProducerIds {
        /// The number of ids, 1 to 10,000.
        count: u32,
    },
    /// Allocates the next epoch of a producer id. Refused unless the client knows the newest epoch
    /// (KIP-360).
    BumpProducerEpoch {
        /// An id that was allocated before.
        id: ProducerId,
        /// The newest epoch of the id: 0 if none was allocated with this command.
        epoch: ProducerEpoch,
    },
    /// A broker reports the state of its disk, or a repair.
    ReportDisk {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
        /// What has happened.
        report: DiskReport,
        /// The details, as text. It is only shown: no decision depends on it.
        why: String,
    },
    /// Adds one [`crate::ClusterUptime::STEP`] to the cluster's uptime. Proposed by the active
    /// controller.
    CountUptime,
    /// Changes users, rights or the mode of security. A refused change does not affect the others.
    AlterSecurity {
        /// The changes, in order.
        changes: Vec<SecurityChange>,
    },
    /// Says who asked for the commands after it in the envelope.
    RequestedBy {
        /// The caller and its address. It is only shown: no decision depends on it.
        who: String,
    },
    /// Starts producers and ends transactions. A refused change does not affect the others.
    AlterTransactions {
        /// The changes, in order.
        changes: Vec<TransactionChange>,
    },
    /// A broker reports that the partitions that it leads have committed markers for all transactions that were decided up to
    /// an entry (TX-11). Refused if any partition has got another leader epoch since.
    NoteSettled {
        /// The broker.
        node: NodeId,
        /// The entry.
        settled: RaftIndex,
    },
    /// Sets the targets of moves (OPS-5). A refused change does not affect the others.
    AlterReplicas {
        /// At most [`ReplicaChange::MAX_IN_COMMAND`] changes, in order.
        changes: Vec<ReplicaChange>,
    },
    /// A follower reports that it is about to drop its records (OPS-8). Refused if it may be elected.
    BeginCopy {
        /// The partition's id.
        partition: TopicPartition,
        /// The follower.
        node: NodeId,
        /// Its broker epoch.
        broker_epoch: BrokerEpoch,
        /// The epoch of the leader that it follows.
        leader_epoch: LeaderEpoch,
    },
    /// A person's unclean election of a replica, even if it is a copy (OPS-8).
    ElectCopy {
        /// A partition without a leader, whose topic allows unclean elections.
        partition: TopicPartition,
        /// The new leader.
        node: NodeId,
    },
    /// Marks a broker. If it drains or leaves, its leaderships and group shards move at once (OPS-12).
    MarkBroker {
        /// The broker.
        node: NodeId,
        /// The new mark.
        mark: BrokerMark,
    },
    /// Removes a broker that leaves and has no replicas (OPS-43). The proposer checks that it has no vote.
    ForgetBroker {
        /// The broker.
        node: NodeId,
        /// The broker's epoch.
        epoch: BrokerEpoch,
    },
    /// Changes settings of the cluster (OPS-29). If one is invalid, none is changed.
    AlterCluster {
        /// The new values.
        set: BTreeMap<String, String>,
        /// The settings to reset to their defaults.
        unset: Vec<String>,
    },
}

/// The reason why a command changed nothing.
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
        /// The topic's id.
        topic_id: TopicId,
    },
    /// The allocated producer ids.
    ProducerIds {
        /// The first id.
        first: ProducerId,
        /// The number of consecutive ids.
        count: u32,
    },
    /// A producer epoch that no other client gets.
    ProducerEpoch {
        /// The producer id. It is a new one if the old one has no epochs left, or if its newest
        /// epoch is no longer known.
        id: ProducerId,
        /// The epoch.
        epoch: ProducerEpoch,
    },
    /// The outcome of a command with several items. All items that are not listed were applied.
    Judged {
        /// The items that changed nothing.
        refused: Vec<RefusedItem>,
    },
    /// The outcome of [`Command::AlterTransactions`].
    Transactions {
        /// The result of each change, in order.
        results: Vec<TransactionResult>,
    },
    /// The command changed nothing.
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
