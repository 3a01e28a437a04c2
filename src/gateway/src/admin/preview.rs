//! Counts the records that a change of settings would remove at once, so that a tool can ask before it makes the change.
//! It changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_auth::{Login, Operation};
use quorate_broker::LogDescription;
use quorate_config::{Retention, TopicSettings};
use quorate_macros::boxed;
use quorate_metadata::{AlterTopic, Command, MetadataImage, Topic};
use quorate_types::{PartitionId, RequestError, TopicId, TopicName};
use tokio::time::sleep;

use crate::admin::{check_setting_names, preview_image, requested_settings};
use crate::caller::{Caller, Topics};
use crate::calls::TopicKey;
use crate::replicas::alter_cluster;

/// How long the leaders have to respond, for all partitions together. Clients wait 12 s for a response.
const COUNT_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum number of partitions that are examined concurrently.
const CONCURRENT_PARTITIONS: usize = 64;
/// The maximum number of topics that a preview names.
const MAX_NAMED_TOPICS: usize = 10;

/// The records that a change of settings would remove. They are counted by their offsets, which includes transaction
/// markers and the records that compaction has already removed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeletionPreview {
    /// The records that would be deleted at once.
    pub deleted_records: u64,
    /// The records to which compaction would apply for the first time, or sooner. It keeps the last one of each key.
    pub compacted_records: u64,
    /// The partitions whose limits would become stricter, but whose leaders have not responded.
    pub uncounted_partitions: u64,
    /// The number of topics that have such records or partitions.
    pub topic_count: u64,
    /// Up to 10 of those topics that the caller may describe, those with the most records first.
    pub topics: Vec<TopicName>,
}

/// The ways in which the new settings of a topic keep fewer records than the old ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Tightening {
    /// The new limits, if one of them is lower.
    retention: Option<Retention>,
    compacts: bool,
    deletes_remote_log: bool,
}

impl Tightening {
    fn between(old: &TopicSettings, new: &TopicSettings) -> Self {
        let is_lower = |limit: fn(Retention) -> Option<u64>| {
            limit(new.retention()).unwrap_or(u64::MAX) < limit(old.retention()).unwrap_or(u64::MAX)
        };
        let expires_sooner = is_lower(|limits| limits.ms) || is_lower(|limits| limits.bytes);
        let compacts_sooner =
            !old.cleanup.compacts || new.min_compaction_lag_ms < old.min_compaction_lag_ms;

        Self {
            retention: expires_sooner.then(|| new.retention()),
            compacts: new.cleanup.compacts && compacts_sooner,
            deletes_remote_log: old.remote_storage && !new.remote_storage,
        }
    }

    /// Counts the affected records of one partition. `None` if its leader could not tell.
    fn count(&self, log: &LogDescription) -> Option<Counts> {
        let mut start = log.log_start;
        if self.retention.is_some() {
            start = start.max(log.expired_before?);
        }
        if self.deletes_remote_log {
            start = start.max(log.remote?.local_start);
        }

        let remaining = log.high_watermark.get().saturating_sub(start.get());
        Some(Counts {
            partitions: 1,
            deleted: start.get() - log.log_start.get(),
            compacted: if self.compacts { remaining } else { 0 },
        })
    }
}

/// The affected records in some partitions of a topic.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    partitions: u32,
    deleted: u64,
    compacted: u64,
}

impl<'a> Topics<'a> {
    /// Counts the records that [`Self::alter`] would remove at once or, without `name`, those that
    /// [`Replicas::alter_settings`](crate::Replicas::alter_settings) would. This takes up to 8 s.
    ///
    /// # Errors
    /// Those of the change itself, which also requires the same permission.
    #[boxed('a)]
    pub async fn preview_deletions(
        self,
        name: Option<&str>,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
    ) -> Result<DeletionPreview, RequestError> {
        let (old, command) = if let Some(name) = name {
            let topics = self.for_operation(Operation::AlterConfigs);
            let topic = topics.find(TopicKey::Name(name)).await?;
            check_setting_names(unset.iter())?;
            let command = Command::AlterTopic(AlterTopic {
                topic_id: topic.id,
                set: requested_settings(set)?,
                unset,
                tenant: self.caller.tenant(),
            });
            (self.caller.newest_metadata().await, command)
        } else {
            let image = self
                .caller
                .replicas()
                .begin(Operation::AlterConfigs)
                .await?;
            (image, alter_cluster(set, unset)?)
        };
        let new = preview_image(self.gateway, Arc::clone(&old), command).await?;
        let topics = tightened_topics(&old, &new);

        // A user who may delete the records may also learn their number, even without the permission to describe the topics.
        let node = self.gateway.caller(Login::node()).forwarding();
        let counts = count_records(&node, &topics).await;

        let mut preview = DeletionPreview::default();
        let mut affected = Vec::new();
        for (topic, _) in topics {
            let counts = counts.get(&topic.id).copied().unwrap_or_default();
            let uncounted = topic.partitions - counts.partitions;
            preview.deleted_records += counts.deleted;
            preview.compacted_records += counts.compacted;
            preview.uncounted_partitions += u64::from(uncounted);
            if counts.deleted + counts.compacted > 0 || uncounted > 0 {
                affected.push((std::cmp::Reverse(counts.deleted + counts.compacted), topic));
            }
        }

        affected.sort_by_key(|(records, topic)| (*records, &topic.name));
        preview.topic_count = affected.len() as u64;
        preview.topics = affected
            .into_iter()
            .filter(|(_, topic)| self.is_visible(topic))
            .take(MAX_NAMED_TOPICS)
            .map(|(_, topic)| topic.name.clone())
            .collect();
        Ok(preview)
    }
}

/// The topics of `old` that keep fewer records in `new`.
fn tightened_topics<'a>(
    old: &'a MetadataImage,
    new: &MetadataImage,
) -> Vec<(&'a Topic, Tightening)> {
    let topics = old.topics().values().filter_map(|topic| {
        let tightening = Tightening::between(&topic.settings, &new.topic(topic.id)?.settings);
        (tightening != Tightening::default()).then_some((topic, tightening))
    });
    topics.collect()
}

/// Asks the leader of each partition, and adds up the responses that arrive within [`COUNT_TIMEOUT`].
async fn count_records(
    caller: &Caller,
    topics: &[(&Topic, Tightening)],
) -> BTreeMap<TopicId, Counts> {
    let mut partitions = Vec::new();
    for (index, (topic, _)) in topics.iter().enumerate() {
        partitions.extend((0..topic.partitions).map(|number| (index, PartitionId::new(number))));
    }

    let responses = stream::iter(partitions)
        .map(|(index, number)| async move {
            let (topic, tightening) = topics[index];
            let partition = caller
                .topics()
                .find_cached_partition(topic.clone(), number)
                .ok()?;
            let log = caller
                .logs()
                .describe_log(&partition, tightening.retention)
                .await;
            Some((topic.id, tightening.count(&log.ok()?)?))
        })
        .buffer_unordered(CONCURRENT_PARTITIONS)
        .take_until(sleep(COUNT_TIMEOUT));
    tokio::pin!(responses);

    let mut totals: BTreeMap<TopicId, Counts> = BTreeMap::new();
    while let Some(response) = responses.next().await {
        if let Some((topic_id, counts)) = response {
            let total = totals.entry(topic_id).or_default();
            total.partitions += counts.partitions;
            total.deleted += counts.deleted;
            total.compacted += counts.compacted;
        }
    }
    totals
}
