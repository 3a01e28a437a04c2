//! Topic changes that involve the object store: enabling remote storage, and restoring deleted topics (TS-24, TS-25).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_config::REMOTE_STORAGE;
use quorate_macros::boxed;
use quorate_metadata::{Command, DeletionId, MetadataImage, RestoreTopic, Topic};
use quorate_types::{ErrorCode, RequestError, Timestamp, TopicId, TopicName, format_duration};
use uuid::Uuid;

use crate::admin::ChangeMode;
use crate::caller::Topics;
use crate::gateway::Gateway;

/// The maximum number of restorable topics that an error message names.
const MAX_NAMED_TOPICS: usize = 10;

type Settings = BTreeMap<String, String>;

/// A deleted topic that can be restored from the object store.
#[derive(Debug, Clone)]
pub struct RestorableTopic {
    deletion: DeletionId,
    /// The topic as it was.
    pub topic: Topic,
    /// The size of its objects in bytes.
    pub size: u64,
    /// When it was deleted.
    pub deleted_at: Timestamp,
    /// How much of `store-grace` is left.
    pub remaining: Duration,
}

/// Lists the restorable topics, oldest first.
fn restorable_topics(image: &MetadataImage) -> Vec<RestorableTopic> {
    let deletions = image.store().deleted.iter();
    deletions
        .filter(|(_, deleted)| deleted.remains.is_restorable)
        .map(|(deletion, deleted)| {
            let remains = &deleted.remains;
            let age = image.cluster_uptime().since(remains.uptime);
            RestorableTopic {
                deletion: *deletion,
                topic: deleted.topic.clone(),
                size: remains.logs.iter().map(|log| log.size()).sum(),
                deleted_at: remains.deleted_at,
                remaining: image.settings().store_grace.saturating_sub(age),
            }
        })
        .collect()
}

fn enables_remote_storage(settings: &Settings) -> bool {
    settings
        .get(REMOTE_STORAGE)
        .is_some_and(|value| value == "true")
}

/// Whether the nodes may still be about to find the store, as they are in the first moments of a cluster.
fn is_store_pending(image: &MetadataImage) -> bool {
    let mut reports = image.store().access.values();
    image.check_store().is_err() && reports.all(|access| access.problem.is_none())
}

/// If the settings enable remote storage, waits up to 5 s for the nodes to report their access to the store (TS-2). A
/// topic that is created right after the cluster has started would otherwise be refused.
pub(crate) async fn wait_for_store(gateway: &Gateway, settings: &Settings) {
    if enables_remote_storage(settings) && gateway.config().has_store {
        // If the store is still not ready, the quorum refuses the change and gives the reason.
        let _timed_out = gateway.wait_for(|image| !is_store_pending(image)).await;
    }
}

/// The error for a name that none of the restorable topics has.
fn not_restorable(name: &str, topics: &[RestorableTopic], grace: Duration) -> RequestError {
    let newest = topics.iter().rev().take(MAX_NAMED_TOPICS);
    let names: Vec<&str> = newest.map(|deleted| deleted.topic.name.as_str()).collect();
    let choices = match topics.len() {
        0 => "No topic can be restored now".to_owned(),
        1..=MAX_NAMED_TOPICS => format!("These can be restored: {}", names.join(", ")),
        count => format!(
            "{count} topics can be restored, of which the newest are: {}",
            names.join(", ")
        ),
    };

    let message = format!(
        "there is no deleted topic {name}; a topic is kept only if it had remote.storage.enable=true, and only for \
         `store-grace` ({}). {choices}",
        format_duration(grace)
    );
    RequestError::new(ErrorCode::UnknownTopicOrPartition, message)
}

impl<'a> Topics<'a> {
    /// Lists the deleted topics that can be restored and that the caller may see, oldest first.
    pub fn restorable(self, image: &MetadataImage) -> Vec<RestorableTopic> {
        let mut topics = restorable_topics(image);
        topics.retain(|deleted| self.is_visible(&deleted.topic));
        topics
    }

    /// Creates the topic `new_name` from the objects of the topic `name` that was deleted last. This requires Alter on the
    /// cluster, because the new name may give other users access to the records.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_OR_PARTITION` if no such topic can be restored; those of [`Self::create`].
    #[boxed('a)]
    pub async fn restore(self, name: &str, new_name: &str) -> Result<Topic, RequestError> {
        let caller = self.caller;
        caller
            .confirm_refusal(|| caller.check(Operation::Alter, Resource::CLUSTER))
            .await?;

        let parse = |name: &str| {
            TopicName::new(name)
                .map_err(|error| RequestError::new(ErrorCode::InvalidTopic, error.to_string()))
        };
        let name = parse(name)?;
        let new_name = parse(new_name)?;

        let look_up = || {
            let image = caller.metadata();
            let topics = restorable_topics(&image);
            let newest = topics.iter().rfind(|deleted| deleted.topic.name == name);
            let grace = image.settings().store_grace;
            newest
                .cloned()
                .ok_or_else(|| not_restorable(name.as_str(), &topics, grace))
        };
        // A stale image could lack the newest deletion and still have an earlier one.
        let image = caller.newest_metadata().await;
        let deleted = caller.confirm_missing(look_up).await?;
        if image.topic_by_name(&new_name).is_some() {
            let message = format!(
                "topic {new_name} already exists; restore the deleted topic under another name"
            );
            return Err(RequestError::new(ErrorCode::TopicAlreadyExists, message));
        }

        let settings = Settings::from([(REMOTE_STORAGE.to_owned(), "true".to_owned())]);
        wait_for_store(self.gateway, &settings).await;
        let id = Uuid::new_v4();
        let topic_id = TopicId::from(id);
        let command = Command::RestoreTopic(RestoreTopic {
            deletion: deleted.deletion,
            name: new_name,
            topic_id,
            seed: id.as_u64_pair().0,
            tenant: caller.tenant(),
        });
        self.for_operation(Operation::Alter)
            .change(Resource::CLUSTER, command, ChangeMode::Apply)
            .await?;

        self.charge_partitions(deleted.topic.partitions);
        self.wait_for_new_topic(topic_id).await
    }
}
