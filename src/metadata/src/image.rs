//! The metadata image and its read accessors. It consists of persistent maps, so cloning it is cheap, and a new version
//! shares everything that has not changed (M12).

pub(crate) mod broker;
pub(crate) mod classic_members;
pub(crate) mod cluster_uptime;
pub(crate) mod committed_position;
pub(crate) mod delta;
pub(crate) mod election_by_report;
pub(crate) mod former_clusters;
pub(crate) mod group;
pub(crate) mod group_configs;
pub(crate) mod moves;
pub(crate) mod offset_stability;
pub(crate) mod origins;
pub(crate) mod partition;
pub(crate) mod producers;
pub(crate) mod queue;
pub(crate) mod shared_address;
pub(crate) mod staged_offsets;
pub(crate) mod store;
pub(crate) mod topic;
pub(crate) mod transactions;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet, Vector};
use quorate_auth::{AclIdentity, Security};
use quorate_config::{ClusterSettings, GroupSettings, Throttle, TopicDefaults};
use quorate_types::{
    ClusterId, DirectoryId, GroupEpoch, GroupId, GroupShard, LeaderEpoch, NodeId, ProducerEpoch,
    ProducerId, RaftIndex, Timestamp, TopicId, TopicName, TopicPartition,
};

use crate::command::LogId;
use crate::event::ClusterEvent;
use crate::event::history::History;
use crate::event::history::LastBrokerEvents;
use crate::features::MIN_LEVEL;
use crate::image::broker::{Broker, BrokerState, DiskState};
use crate::image::cluster_uptime::ClusterUptime;
use crate::image::former_clusters::FormerCluster;
use crate::image::group::{ConsumerMembers, Group, Offsets, Shard, group_shard};
use crate::image::group_configs::GroupConfigs;
use crate::image::origins::Origins;
use crate::image::partition::Registration;
use crate::image::producers::ProducerEpochs;
use crate::image::store::state::StoreState;
use crate::image::topic::Topic;
use crate::image::transactions::Transactions;
use crate::limits::group_accounts::GroupAccounts;
use crate::limits::topic_accounts::TopicAccounts;
use crate::links::state::Links;
use crate::schemas::state::Schemas;

/// All metadata of the cluster as of one entry of the metadata log.
#[derive(Debug, Clone, PartialEq)]
pub struct MetadataImage {
    pub(crate) applied: LogId,
    pub(crate) hash: u64,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) former_clusters: Arc<Vec<FormerCluster>>,
    /// The leader epoch at which a new partition starts. Each recovery raises it (OPS-33).
    pub(crate) first_epoch: LeaderEpoch,
    pub(crate) feature_level: u32,
    pub(crate) upgrade_started_at: Option<Timestamp>,
    pub(crate) brokers: OrdMap<NodeId, Broker>,
    pub(crate) topics: OrdMap<TopicId, Topic>,
    pub(crate) topic_ids: OrdMap<TopicName, TopicId>,
    pub(crate) topic_accounts: TopicAccounts,
    pub(crate) topic_defaults: Arc<TopicDefaults>,
    pub(crate) partitions: OrdMap<TopicPartition, Arc<Registration>>,
    pub(crate) store: StoreState,
    pub(crate) links: Links,
    pub(crate) schemas: Schemas,
    pub(crate) origins: Origins,
    pub(crate) next_producer_id: u64,
    pub(crate) producer_epochs: ProducerEpochs,
    pub(crate) history: History,
    pub(crate) shards: OrdMap<GroupShard, Shard>,
    pub(crate) groups: OrdMap<GroupId, Arc<Group>>,
    pub(crate) offsets: OrdMap<GroupId, Offsets>,
    pub(crate) group_accounts: GroupAccounts,
    pub(crate) group_configs: GroupConfigs,
    /// The highest epoch of any deleted group. The epochs of a new group begin above it. A group that had used at least
    /// half of all epochs is ignored, because it would leave too few for new groups.
    pub(crate) highest_deleted_epoch: GroupEpoch,
    pub(crate) cluster_uptime: ClusterUptime,
    pub(crate) security: Arc<Security>,
    pub(crate) transactions: Transactions,
    /// The partitions that are being moved.
    pub(crate) moves: OrdSet<TopicPartition>,
    /// The directories of removed brokers, each with the log index of its removal, oldest first.
    pub(crate) removed_directories: Vector<(DirectoryId, RaftIndex)>,
    pub(crate) config: Arc<BTreeMap<String, String>>,
    pub(crate) settings: ClusterSettings,
}

impl Default for MetadataImage {
    fn default() -> Self {
        Self::new()
    }
}

impl MetadataImage {
    /// The image before the first entry: empty, at the first feature level.
    pub fn new() -> Self {
        Self::at_level(MIN_LEVEL)
    }

    /// An empty image that already has a feature level. It is for simulations, whose logs do not begin with
    /// [`Command::BootstrapCluster`](crate::Command::BootstrapCluster).
    pub fn at_level(feature_level: u32) -> Self {
        Self {
            applied: LogId::default(),
            hash: 0,
            cluster_id: None,
            former_clusters: Arc::default(),
            first_epoch: LeaderEpoch::ZERO,
            feature_level,
            upgrade_started_at: None,
            brokers: OrdMap::new(),
            topics: OrdMap::new(),
            topic_ids: OrdMap::new(),
            topic_accounts: TopicAccounts::default(),
            topic_defaults: Arc::default(),
            partitions: OrdMap::new(),
            store: StoreState::default(),
            links: Links::default(),
            schemas: Schemas::default(),
            origins: OrdMap::new(),
            next_producer_id: 0,
            producer_epochs: ProducerEpochs::default(),
            history: History::default(),
            shards: OrdMap::new(),
            groups: OrdMap::new(),
            offsets: OrdMap::new(),
            group_accounts: GroupAccounts::default(),
            group_configs: GroupConfigs::default(),
            highest_deleted_epoch: GroupEpoch::ZERO,
            cluster_uptime: ClusterUptime::default(),
            security: Arc::default(),
            transactions: Transactions::default(),
            moves: OrdSet::new(),
            removed_directories: Vector::new(),
            config: Arc::default(),
            settings: ClusterSettings::default(),
        }
    }

    /// The last applied entry.
    pub fn applied(&self) -> LogId {
        self.applied
    }

    /// A hash over the log ID, the commands and the outcomes of every entry so far. Nodes with the
    /// same last entry must have the same hash.
    pub fn rolling_hash(&self) -> u64 {
        self.hash
    }

    /// The cluster's ID. `None` until the first controller has chosen it.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// The feature level, which decides what commands do. It starts at 1.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// The time since which some broker has supported a higher feature level than the cluster's, or `None` if none does
    /// (OPS-24). The time is from a proposer's clock, so use it only to inform operators.
    pub fn upgrade_started_at(&self) -> Option<Timestamp> {
        self.upgrade_started_at
    }

    /// The users, ACLs, quotas and security mode. Successive images share the `Arc` until one of them changes.
    pub fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// The transactional producers, and the outcomes of their transactions.
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// The links to other clusters, and their mirrors.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// The schema registry.
    pub fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    /// The effective cluster settings, including defaults.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// The cluster settings that have been set explicitly.
    pub fn config(&self) -> &BTreeMap<String, String> {
        &self.config
    }

    /// The rate of one of Kafka's replication throttles in bytes per second, if it applies to `node`'s replica (OPS-30).
    pub fn throttle(&self, throttle: Throttle, id: &TopicPartition, node: NodeId) -> Option<u64> {
        let topic = self.topic(id.topic_id)?;
        throttle.rate_for(&self.config, &topic.config, id.partition, node)
    }

    /// The partitions that are being moved.
    pub fn moves(&self) -> &OrdSet<TopicPartition> {
        &self.moves
    }

    /// The log index at which the broker with this directory was removed. Only the last 1,000 removals are kept (OPS-43).
    pub fn removed_at(&self, directory: DirectoryId) -> Option<RaftIndex> {
        let mut removed = self.removed_directories.iter();
        removed.find_map(|(id, index)| (*id == directory).then_some(*index))
    }

    /// All registered brokers.
    pub fn brokers(&self) -> &OrdMap<NodeId, Broker> {
        &self.brokers
    }

    /// The broker's registration.
    pub fn broker(&self, node: NodeId) -> Option<&Broker> {
        self.brokers.get(&node)
    }

    /// All topics.
    pub fn topics(&self) -> &OrdMap<TopicId, Topic> {
        &self.topics
    }

    /// The topic with this ID.
    pub fn topic(&self, id: TopicId) -> Option<&Topic> {
        self.topics.get(&id)
    }

    /// A partition's name for people, such as `orders-3`. If the topic does not exist, its ID replaces its name.
    pub fn partition_name(&self, id: &TopicPartition) -> String {
        match self.topic(id.topic_id) {
            Some(topic) => format!("{}-{}", topic.name, id.partition),
            None => id.to_string(),
        }
    }

    /// The IDs of all topics, by name. Unlike [`Self::topics`], this changes only when a topic is created or deleted.
    pub fn topic_ids(&self) -> &OrdMap<TopicName, TopicId> {
        &self.topic_ids
    }

    /// The values that topics inherit unless they override them (M34).
    pub fn topic_defaults(&self) -> &TopicDefaults {
        &self.topic_defaults
    }

    /// The topic with this name.
    pub fn topic_by_name(&self, name: &TopicName) -> Option<&Topic> {
        self.topic_ids.get(name).and_then(|id| self.topics.get(id))
    }

    /// All partitions.
    pub fn partitions(&self) -> &OrdMap<TopicPartition, Arc<Registration>> {
        &self.partitions
    }

    /// The partition's registration.
    pub fn partition(&self, id: &TopicPartition) -> Option<&Arc<Registration>> {
        self.partitions.get(id)
    }

    /// The current epoch of a producer ID, which is 0 until it is bumped (KIP-360). Older epochs are fenced (R11).
    pub fn producer_epoch(&self, id: ProducerId) -> ProducerEpoch {
        self.producer_epochs.of(id)
    }

    /// How long the cluster has had an active controller.
    pub fn cluster_uptime(&self) -> ClusterUptime {
        self.cluster_uptime
    }

    /// The last 32 events of the partition and the last 32 of its topic, oldest first. Empty if
    /// there is no such partition.
    pub fn partition_history(&self, id: &TopicPartition) -> Vec<ClusterEvent> {
        match self.topic(id.topic_id) {
            Some(topic) => self.history.of_partition(id, &topic.name),
            None => Vec::new(),
        }
    }

    /// The last 32 events of the broker, oldest first.
    pub fn broker_history(&self, node: NodeId) -> Vec<ClusterEvent> {
        self.history.of_broker(node)
    }

    /// The log indexes of the broker's last state change, and of the last times that it was fenced as unreachable.
    pub fn last_broker_events(&self, node: NodeId) -> LastBrokerEvents {
        self.history.last_broker_events(node)
    }

    /// The time at which an inactive broker began a controlled shutdown. `None` if it became inactive in another way. The
    /// time is from the proposer's clock, so use it only for display.
    pub fn stopped_at(&self, node: NodeId) -> Option<Timestamp> {
        self.history.stopped_at(node)
    }

    pub(crate) fn has_full_disk(&self, node: NodeId) -> bool {
        self.broker(node)
            .is_some_and(|broker| broker.disk == DiskState::Full)
    }

    pub(crate) fn avoids_leading(&self, node: NodeId) -> bool {
        self.broker(node).is_some_and(Broker::avoids_leading)
    }

    /// Whether the broker is registered, and is neither fenced nor shutting down.
    pub fn is_active(&self, node: NodeId) -> bool {
        self.broker(node)
            .is_some_and(|broker| broker.state == BrokerState::Active)
    }

    /// All groups.
    pub fn groups(&self) -> &OrdMap<GroupId, Arc<Group>> {
        &self.groups
    }

    /// The group with this ID.
    pub fn group(&self, id: &GroupId) -> Option<&Arc<Group>> {
        self.groups.get(id)
    }

    /// The members of a group, if the coordinator assigns its partitions (KIP-848).
    pub fn consumer_members(&self, id: &GroupId) -> Option<&ConsumerMembers> {
        self.groups.get(id)?.members.consumer()
    }

    /// The settings of a group, or the defaults if it has none. The group need not exist (G10).
    pub fn group_settings(&self, group: &GroupId) -> GroupSettings {
        let config = self.group_configs.get(group);
        config.map_or_else(GroupSettings::default, |config| config.settings.clone())
    }

    /// The settings of a group that have been set explicitly, by their Kafka names.
    pub fn group_config(&self, group: &GroupId) -> &BTreeMap<String, String> {
        static NO_VALUES: BTreeMap<String, String> = BTreeMap::new();
        let config = self.group_configs.get(group);
        config.map_or(&NO_VALUES, |config| &config.values)
    }

    /// The user whose ACLs apply to the dead letters of a queue (Q10). `None` if no ACLs restrict them.
    pub fn dead_letter_user(&self, group: &GroupId) -> Option<&AclIdentity> {
        self.group_configs.get(group)?.dead_letter_user.as_ref()
    }

    /// The IDs of the groups that have explicit settings, in order, starting at `from`. They need not exist.
    pub fn configured_groups(&self, from: Bound<GroupId>) -> impl Iterator<Item = &GroupId> {
        let configs = self.group_configs.by_group.range((from, Bound::Unbounded));
        configs.map(|(id, _)| id)
    }

    /// The committed offsets of a group. Empty if there are none, or no such group.
    pub fn offsets(&self, id: &GroupId) -> Offsets {
        self.offsets.get(id).cloned().unwrap_or_default()
    }

    /// The committed offsets of all groups.
    pub fn all_offsets(&self) -> &OrdMap<GroupId, Offsets> {
        &self.offsets
    }

    /// Whether the two images certainly have the same group settings. This takes constant time.
    pub fn shares_group_settings_with(&self, other: &Self) -> bool {
        let settings = &self.group_configs.by_group;
        settings.ptr_eq(&other.group_configs.by_group)
    }

    /// The coordinators of all shards that have had one. Groups are hashed into a fixed number of shards.
    pub fn shards(&self) -> &OrdMap<GroupShard, Shard> {
        &self.shards
    }

    /// The coordinator of a shard.
    pub fn shard(&self, shard: GroupShard) -> Shard {
        self.shards.get(&shard).copied().unwrap_or_default()
    }

    /// The coordinator of a group.
    pub fn coordinator(&self, group: &GroupId) -> Shard {
        self.shard(group_shard(group))
    }
}
