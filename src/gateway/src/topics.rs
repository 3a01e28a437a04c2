//! Looks up topics, partitions and their leaders in this node's metadata image.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::{
    CurrentLeader, ErrorCode, NodeId, PartitionId, RequestError, TopicId, TopicName, TopicPartition,
};

use crate::caller::Topics;
use crate::calls::{PartitionMetadata, TopicKey};
use crate::gateway::Gateway;

impl<'a> Topics<'a> {
    /// Returns a view whose lookups are authorized for `operation`. The default is Describe.
    #[must_use]
    pub fn for_operation(self, operation: Operation) -> Self {
        Self { operation, ..self }
    }

    /// Whether a topic appears in the caller's lists.
    pub fn is_visible(self, topic: &Topic) -> bool {
        self.caller
            .may(self.operation, Resource::topic(topic.name.as_str()))
    }

    /// Keeps the partitions whose topics exist and are visible to the caller. A response that is limited to these does
    /// not reveal whether other topics exist (SEC-26).
    pub fn visible_partitions(
        self,
        image: &MetadataImage,
        partitions: impl IntoIterator<Item = TopicPartition>,
    ) -> Vec<TopicPartition> {
        let mut visibility = BTreeMap::new();
        let is_visible = |partition: &TopicPartition| {
            let topic = || image.topic(partition.topic_id);
            *visibility
                .entry(partition.topic_id)
                .or_insert_with(|| topic().is_some_and(|topic| self.is_visible(topic)))
        };
        partitions.into_iter().filter(is_visible).collect()
    }

    /// Looks up a topic in this node's image, which may be stale. Use [`Self::find`] before telling a client that the
    /// topic does not exist.
    ///
    /// # Errors
    /// `INVALID_TOPIC_EXCEPTION`, `UNKNOWN_TOPIC_OR_PARTITION`; `UNKNOWN_TOPIC_ID` and
    /// `INCONSISTENT_TOPIC_ID` if the topic no longer has the requested ID; those of
    /// [`Caller::check`](crate::Caller::check), whether or not the topic exists.
    pub fn find_cached(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        let image = self.caller.metadata();
        let (name, id) = match key {
            TopicKey::Name(name) => (name, None),
            TopicKey::Both(name, id) => (name, Some(id)),
            TopicKey::Id(id) => return self.topic_by_id(&image, id),
        };

        self.caller.check(self.operation, Resource::topic(name))?;
        let name = TopicName::new(name)
            .map_err(|error| RequestError::new(ErrorCode::InvalidTopic, error.to_string()))?;

        match (image.topic_by_name(&name), id) {
            (Some(topic), Some(id)) if id != topic.id => {
                let message = format!("topic {name} was deleted and created again");
                Err(RequestError::new(ErrorCode::InconsistentTopicId, message))
            }
            (Some(topic), _) => Ok(topic.clone()),
            (None, Some(_)) => {
                let message = format!("topic {name} was deleted");
                Err(RequestError::new(ErrorCode::UnknownTopicId, message))
            }
            (None, None) => {
                let message = format!("there is no topic {name}");
                Err(RequestError::new(
                    ErrorCode::UnknownTopicOrPartition,
                    message,
                ))
            }
        }
    }

    fn topic_by_id(self, image: &MetadataImage, id: TopicId) -> Result<Topic, RequestError> {
        let Some(topic) = image.topic(id) else {
            let message = format!("there is no topic with the id {id}");
            return Err(RequestError::new(ErrorCode::UnknownTopicId, message));
        };

        let resource = Resource::topic(topic.name.as_str());
        let Err(error) = self.caller.check(self.operation, resource) else {
            return Ok(topic.clone());
        };

        // The usual message contains the topic's name, which only a caller that may describe the topic may learn.
        if error.code == ErrorCode::TopicAuthorizationFailed
            && !self.for_operation(Operation::Describe).is_visible(topic)
        {
            let principal = &self.caller.login().principal;
            let why = format!(
                "{principal} may not {} the topic with the id {id}",
                self.operation
            );
            return Err(RequestError::new(error.code, why));
        }
        Err(error)
    }

    /// Looks up a partition in this node's image, which may be stale. See also [`Self::find_partition`].
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_OR_PARTITION`.
    pub fn find_cached_partition(
        self,
        topic: Topic,
        partition: PartitionId,
    ) -> Result<PartitionMetadata, RequestError> {
        let id = TopicPartition::new(topic.id, partition);
        match self.caller.metadata().partition(&id) {
            Some(registration) => Ok(PartitionMetadata {
                id,
                registration: Arc::clone(registration),
                topic,
            }),
            None => Err(RequestError::new(
                ErrorCode::UnknownTopicOrPartition,
                partition.missing_message(topic.name.as_str(), topic.partitions),
            )),
        }
    }

    /// Whether a broker was fenced within the last session timeout because its process had exited (M31).
    pub fn has_just_exited(self, node: NodeId) -> bool {
        self.gateway
            .quorum()
            .with_pulses(|pulses, now| pulses.has_just_exited(node, now))
    }

    /// Waits for this node's image to show leader changes that the node has already heard about. See
    /// [`Broker::wait_for_new_leaders`](quorate_broker::Broker::wait_for_new_leaders).
    #[boxed('a)]
    pub async fn wait_for_new_leaders(self) {
        self.gateway.broker().wait_for_new_leaders().await;
    }

    /// Looks up a topic. If it is missing or the caller is denied, confirms that with the quorum (R18).
    ///
    /// # Errors
    /// Those of [`Self::find_cached`]; `LEADER_NOT_AVAILABLE` if the quorum cannot confirm the error.
    pub async fn find(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        self.caller.confirm_missing(|| self.find_cached(key)).await
    }

    /// Looks up a partition, and confirms errors like [`Self::find`].
    ///
    /// # Errors
    /// As for [`Self::find`].
    pub async fn find_partition(
        self,
        key: TopicKey<'_>,
        partition: PartitionId,
    ) -> Result<PartitionMetadata, RequestError> {
        let look_up = || self.find_cached_partition(self.find_cached(key)?, partition);
        self.caller.confirm_missing(look_up).await
    }
}

impl Gateway {
    /// A `NOT_LEADER_OR_FOLLOWER` error that includes the leader, if this node knows it.
    pub(crate) fn not_leader(&self, partition: &PartitionMetadata) -> RequestError {
        let message = format!("node {} does not lead the partition", self.me());
        self.name_leader(
            RequestError::new(ErrorCode::NotLeaderOrFollower, message),
            &partition.id,
        )
    }

    /// Logs the error of a partition, and adds the leader to it, if this node knows it. `NOT_LEADER_OR_FOLLOWER` never points to this
    /// node, because it tells the client to look elsewhere.
    #[must_use]
    pub(crate) fn name_leader(&self, error: RequestError, id: &TopicPartition) -> RequestError {
        let image = self.image();
        tracing::debug!(partition = %image.partition_name(id), code = error.code.name(), reason = error.message, "a request failed");

        let is_redirect = error.code == ErrorCode::NotLeaderOrFollower;
        let leader = image.partition(id).and_then(|registration| {
            let node = registration.leader?;
            if is_redirect && node == self.me() {
                return None;
            }

            let broker = image.broker(node)?;
            Some(Box::new(CurrentLeader {
                node: broker.node,
                address: broker.client.clone(),
                epoch: registration.leader_epoch,
            }))
        });
        RequestError { leader, ..error }
    }
}
