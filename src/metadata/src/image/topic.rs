//! A topic in the image. Its partitions have registrations of their own.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_auth::Tenant;
use quorate_config::TopicSettings;
use quorate_types::{RaftIndex, TopicId, TopicName};

/// A topic with its settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topic {
    /// The topic's ID. It is never reused, even for another topic with the same name.
    pub id: TopicId,
    /// The topic's name.
    pub name: TopicName,
    /// The number of partitions.
    pub partitions: u32,
    /// The log index of the entry that created the topic.
    pub created: RaftIndex,
    /// The principal whose share of the cluster's limits is charged for the topic (SEC-36).
    pub tenant: Tenant,
    /// The total number of replicas with which the topic's partitions were created.
    pub(crate) replicas: u64,
    /// The number of commands that have created or changed the topic. Each adds an event to its history.
    pub(crate) changes: u64,
    /// The settings, including defaults.
    pub settings: TopicSettings,
    /// The settings that were set explicitly, by their Kafka names. They are in an `Arc` because a request clones the topic
    /// for each partition that it names, and a value can be 32 KiB long.
    pub config: Arc<BTreeMap<String, String>>,
}
