//! The image as it is stored in snapshots. The names of the fields are part of the format.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_auth::{Security, Tenant};
use quorate_config::{ClusterSettings, TopicDefaults};
use quorate_types::{
    ClusterId, DirectoryId, GroupEpoch, GroupShard, LeaderEpoch, NodeId, RaftIndex, Timestamp,
    TopicId, TopicName, TopicPartition,
};
use serde::{Deserialize, Serialize};

use crate::command::LogId;
use crate::event::history::StoredHistory;
use crate::image::MetadataImage;
use crate::image::broker::Broker;
use crate::image::cluster_uptime::ClusterUptime;
use crate::image::former_clusters::FormerCluster;
use crate::image::group::{
    Shard, StoredGroup, StoredOffsets, load_groups, load_offsets, store_groups, store_offsets,
};
use crate::image::group_configs::{GroupConfigs, StoredGroupConfig};
use crate::image::origins::OriginWindow;
use crate::image::partition::{Registration, is_epoch_zero};
use crate::image::producers::StoredProducerEpochs;
use crate::image::store::ownership::StoreOwnership;
use crate::image::store::remote_log::RemoteLog;
use crate::image::store::state::{DeletedTopic, StoreAccess, StoreState, TopicRemains};
use crate::image::topic::{Topic, TopicGrowth};
use crate::image::transactions::StoredTransactions;
use crate::limits::group_accounts::GroupAccounts;
use crate::limits::ledger::is_privileged;
use crate::limits::topic_accounts::TopicAccounts;
use crate::links::state::StoredLinks;
use crate::schemas::StoredSchemas;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredImage {
    applied: LogId,
    hash: u64,
    cluster_id: Option<ClusterId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_clusters: Vec<FormerCluster>,
    #[serde(default, skip_serializing_if = "is_epoch_zero")]
    first_epoch: LeaderEpoch,
    feature_level: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upgrade_started_at: Option<Timestamp>,
    brokers: Vec<Broker>,
    topics: Vec<StoredTopic>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    dynamic_defaults: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    configured_defaults: BTreeMap<String, String>,
    partitions: Vec<(TopicPartition, Arc<Registration>)>,
    origins: Vec<((NodeId, DirectoryId), OriginWindow)>,
    next_producer_id: u64,
    #[serde(default, skip_serializing_if = "StoredProducerEpochs::is_empty")]
    producer_epochs: StoredProducerEpochs,
    history: StoredHistory,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    shards: Vec<(GroupShard, Shard)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    groups: Vec<StoredGroup>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    offsets: StoredOffsets,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    group_configs: Vec<StoredGroupConfig>,
    #[serde(default, skip_serializing_if = "is_first_epoch")]
    highest_deleted_epoch: GroupEpoch,
    uptime: ClusterUptime,
    #[serde(default, skip_serializing_if = "is_unset")]
    security: Arc<Security>,
    #[serde(default, skip_serializing_if = "StoredTransactions::is_empty")]
    transactions: StoredTransactions,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed_directories: Vec<(DirectoryId, RaftIndex)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    config: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    store_marker: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    store_access: Vec<(NodeId, StoreAccess)>,
    #[serde(default, skip_serializing_if = "StoreOwnership::is_unset")]
    store_ownership: StoreOwnership,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    remote_logs: Vec<(TopicPartition, Arc<RemoteLog>)>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    deleted_topics: Vec<(RaftIndex, StoredTopic, TopicRemains)>,
    #[serde(default, skip_serializing_if = "StoredLinks::is_empty")]
    links: StoredLinks,
    #[serde(default, skip_serializing_if = "StoredSchemas::is_empty")]
    schemas: StoredSchemas,
}

fn is_unset(security: &Security) -> bool {
    *security == Security::default()
}

fn is_first_epoch(epoch: &GroupEpoch) -> bool {
    *epoch == GroupEpoch::ZERO
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredTopic {
    id: TopicId,
    name: TopicName,
    partitions: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    growths: Vec<TopicGrowth>,
    created_index: RaftIndex,
    #[serde(default, skip_serializing_if = "is_privileged")]
    tenant: Tenant,
    replica_count: u64,
    change_count: u64,
    config: BTreeMap<String, String>,
}

impl StoredTopic {
    fn of(topic: &Topic) -> Self {
        Self {
            id: topic.id,
            name: topic.name.clone(),
            partitions: topic.partitions,
            growths: topic.growths.clone(),
            created_index: topic.created_index,
            tenant: topic.tenant.clone(),
            replica_count: topic.replica_count,
            change_count: topic.change_count,
            config: BTreeMap::clone(&topic.config),
        }
    }

    fn load(self, defaults: &TopicDefaults) -> Topic {
        Topic {
            id: self.id,
            name: self.name,
            partitions: self.partitions,
            growths: self.growths,
            created_index: self.created_index,
            tenant: self.tenant,
            replica_count: self.replica_count,
            change_count: self.change_count,
            // Parsing cannot fail, because settings are validated before they enter the image.
            settings: defaults.resolve(&self.config).unwrap_or_default(),
            config: Arc::new(self.config),
        }
    }
}

impl MetadataImage {
    pub(crate) fn to_stored(&self) -> StoredImage {
        StoredImage {
            applied: self.applied,
            hash: self.hash,
            cluster_id: self.cluster_id,
            former_clusters: self.former_clusters.to_vec(),
            first_epoch: self.first_epoch,
            feature_level: self.feature_level,
            upgrade_started_at: self.upgrade_started_at,
            brokers: self.brokers.values().cloned().collect(),
            topics: self.topics.values().map(StoredTopic::of).collect(),
            dynamic_defaults: self.topic_defaults.dynamic.clone(),
            configured_defaults: self.topic_defaults.configured.clone(),
            partitions: self.partitions.clone().into_iter().collect(),
            origins: self
                .origins
                .iter()
                .map(|(origin, window)| (*origin, window.clone()))
                .collect(),
            next_producer_id: self.next_producer_id,
            producer_epochs: (&self.producer_epochs).into(),
            history: (&self.history).into(),
            shards: self
                .shards
                .iter()
                .map(|(id, shard)| (*id, *shard))
                .collect(),
            groups: store_groups(&self.groups),
            offsets: store_offsets(&self.offsets),
            group_configs: self.group_configs.to_stored(),
            highest_deleted_epoch: self.highest_deleted_epoch,
            uptime: self.cluster_uptime,
            security: Arc::clone(&self.security),
            transactions: (&self.transactions).into(),
            removed_directories: self.removed_directories.iter().copied().collect(),
            config: BTreeMap::clone(&self.config),
            links: (&self.links).into(),
            schemas: (&self.schemas).into(),
            store_marker: self.store.marker,
            store_access: self.store.access.clone().into_iter().collect(),
            store_ownership: self.store.ownership.clone(),
            remote_logs: self.store.logs.clone().into_iter().collect(),
            deleted_topics: self
                .store
                .deleted
                .iter()
                .map(|((index, _), deleted)| {
                    (
                        *index,
                        StoredTopic::of(&deleted.topic),
                        deleted.remains.clone(),
                    )
                })
                .collect(),
        }
    }

    pub(crate) fn from_stored(stored: StoredImage) -> Self {
        let topic_defaults = TopicDefaults {
            dynamic: stored.dynamic_defaults,
            configured: stored.configured_defaults,
        };
        let topics = stored.topics.into_iter();
        let topics: OrdMap<TopicId, Topic> = topics
            .map(|topic| (topic.id, topic.load(&topic_defaults)))
            .collect();
        let moves = stored
            .partitions
            .iter()
            .filter(|(_, registration)| registration.moving.is_some())
            .map(|(id, _)| *id)
            .collect();
        let groups = load_groups(stored.groups);
        let offsets = load_offsets(stored.offsets);
        let deleted = stored
            .deleted_topics
            .into_iter()
            .map(|(index, topic, remains)| {
                let topic = topic.load(&TopicDefaults {
                    configured: remains.defaults.clone(),
                    ..TopicDefaults::default()
                });
                ((index, topic.id), Arc::new(DeletedTopic { topic, remains }))
            });
        let store = StoreState {
            marker: stored.store_marker,
            access: stored.store_access.into_iter().collect(),
            ownership: stored.store_ownership,
            logs: stored.remote_logs.into_iter().collect(),
            deleted: deleted.collect(),
        };
        let deleted_topics = store.deleted.values().map(|deleted| &deleted.topic);

        Self {
            applied: stored.applied,
            hash: stored.hash,
            cluster_id: stored.cluster_id,
            former_clusters: stored.former_clusters.into(),
            first_epoch: stored.first_epoch,
            feature_level: stored.feature_level,
            upgrade_started_at: stored.upgrade_started_at,
            brokers: stored
                .brokers
                .into_iter()
                .map(|broker| (broker.node, broker))
                .collect(),
            topic_ids: topics
                .values()
                .map(|topic| (topic.name.clone(), topic.id))
                .collect(),
            topic_accounts: TopicAccounts::of(topics.values(), deleted_topics),
            topics,
            topic_defaults: Arc::new(topic_defaults),
            store,
            links: stored.links.into(),
            schemas: stored.schemas.into(),
            partitions: stored.partitions.into_iter().collect(),
            origins: stored.origins.into_iter().collect(),
            next_producer_id: stored.next_producer_id,
            producer_epochs: stored.producer_epochs.into(),
            history: stored.history.into(),
            shards: stored.shards.into_iter().collect(),
            group_accounts: GroupAccounts::of(&groups, &offsets),
            groups,
            offsets,
            group_configs: GroupConfigs::from_stored(stored.group_configs),
            highest_deleted_epoch: stored.highest_deleted_epoch,
            cluster_uptime: stored.uptime,
            security: stored.security,
            transactions: stored.transactions.into(),
            moves,
            removed_directories: stored.removed_directories.into(),
            settings: ClusterSettings::parse(&stored.config).unwrap_or_default(),
            config: stored.config.into(),
        }
    }
}
