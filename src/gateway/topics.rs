//! Topics and partitions as this node's metadata image has them, and where their leaders are.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::{
    CurrentLeader, ErrorCode, PartitionId, RequestError, TopicName, TopicPartition,
};

use crate::caller::Topics;
use crate::calls::{PartitionMetadata, TopicKey};
use crate::gateway::Gateway;

impl<'a> Topics<'a> {
    /// The same topics for a caller that is about to do something else than describe them.
    #[must_use]
    pub fn to(self, operation: Operation) -> Self {
        Self { operation, ..self }
    }

    /// Whether the caller sees a topic in lists.
    pub fn shows(self, topic: &Topic) -> bool {
        self.caller
            .may(self.operation, Resource::topic(topic.name.as_str()))
    }

    /// The partitions whose topics exist and are shown to the caller. A response that has only those tells nothing about
    /// the existence of other topics (SEC-26).
    pub fn shown_partitions(
        self,
        image: &MetadataImage,
        partitions: impl IntoIterator<Item = TopicPartition>,
    ) -> Vec<TopicPartition> {
        let mut is_shown = BTreeMap::new();
        let shown = partitions.into_iter().filter(|partition| {
            let topic = || image.topic(partition.topic_id);
            *is_shown
                .entry(partition.topic_id)
                .or_insert_with(|| topic().is_some_and(|topic| self.shows(topic)))
        });
        shown.collect()
    }

    /// Looks a topic up in this node's image, which may be old: [`Self::find`] makes sure that a missing topic does not
    /// exist.
    ///
    /// # Errors
    /// `INVALID_TOPIC_EXCEPTION`, `UNKNOWN_TOPIC_OR_PARTITION`; `UNKNOWN_TOPIC_ID` and
    /// `INCONSISTENT_TOPIC_ID` if the topic no longer has the id; those of
    /// [`Caller::check`](crate::Caller::check), whether the topic exists or not.
    pub fn known(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        let image = self.caller.metadata();
        let (text, id) = match key {
            TopicKey::Name(name) => (name, None),
            TopicKey::Both(name, id) => (name, Some(id)),
            TopicKey::Id(id) => {
                let missing = || {
                    let message = format!("there is no topic with the id {id}");
                    RequestError::new(ErrorCode::UnknownTopicId, message)
                };
                let topic = image.topic(id).ok_or_else(missing)?;
                let allowed = self
                    .caller
                    .check(self.operation, Resource::topic(topic.name.as_str()));
                return match allowed {
                    // The message has the name.
                    Err(error)
                        if error.code == ErrorCode::TopicAuthorizationFailed
                            && !self.to(Operation::Describe).shows(topic) =>
                    {
                        let who = &self.caller.login().principal;
                        let why = format!(
                            "{who} may not {} the topic with the id {id}",
                            self.operation
                        );
                        Err(RequestError::new(error.code, why))
                    }
                    other => other.map(|()| topic.clone()),
                };
            }
        };
        self.caller.check(self.operation, Resource::topic(text))?;
        let name = TopicName::new(text)
            .map_err(|error| RequestError::new(ErrorCode::InvalidTopic, error.to_string()))?;
        match (image.topic_by_name(&name), id) {
            (Some(topic), Some(wanted)) if wanted != topic.id => {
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

    /// Looks a partition up in this node's image, which may be old: see [`Self::find_partition`].
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_OR_PARTITION`.
    pub fn known_partition(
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

    /// Waits while this node hears of new leaders that it does not know yet. See
    /// [`Broker::wait_for_new_leaders`](quorate_broker::Broker::wait_for_new_leaders).
    #[boxed('a)]
    pub async fn wait_for_new_leaders(self) {
        self.gateway.broker().wait_for_new_leaders().await;
    }

    /// Looks a topic up.
    ///
    /// # Errors
    /// Those of [`Self::known`]; `LEADER_NOT_AVAILABLE` if no quorum confirms them.
    pub async fn find(self, key: TopicKey<'_>) -> Result<Topic, RequestError> {
        self.caller.confirm_missing(|| self.known(key)).await
    }

    /// Looks a partition up.
    ///
    /// # Errors
    /// As for [`Self::find`].
    pub async fn find_partition(
        self,
        key: TopicKey<'_>,
        partition: PartitionId,
    ) -> Result<PartitionMetadata, RequestError> {
        let look_up = || self.known_partition(self.known(key)?, partition);
        self.caller.confirm_missing(look_up).await
    }
}

impl Gateway {
    /// `NOT_LEADER_OR_FOLLOWER`, with the leader if this node knows it.
    pub(crate) fn not_leader(&self, partition: &PartitionMetadata) -> RequestError {
        let message = format!("node {} does not lead the partition", self.me());
        self.name_leader(
            RequestError::new(ErrorCode::NotLeaderOrFollower, message),
            &partition.id,
        )
    }

    /// Adds the partition's leader to an error, if this node knows it. An error for which the client looks for
    /// another leader does not name this node.
    #[must_use]
    pub(crate) fn name_leader(&self, error: RequestError, id: &TopicPartition) -> RequestError {
        let image = self.image();
        let is_elsewhere = error.code == ErrorCode::NotLeaderOrFollower;
        let known = image.partition(id).and_then(|registration| {
            let node = registration.leader;
            let other = node.filter(|leader| !is_elsewhere || *leader != self.me());
            let leader = image.broker(other?)?;
            Some(Box::new(CurrentLeader {
                node: leader.node,
                address: leader.client.clone(),
                epoch: registration.leader_epoch,
            }))
        });
        RequestError {
            leader: known,
            ..error
        }
    }
}
