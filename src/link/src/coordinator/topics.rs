//! Creates the mirrors of a link, and keeps their partitions and settings like those of the source (LK-10, LK-12).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_config::{MAX_BATCH_BYTES, TopicSettings};
use quorate_metadata::{
    COPIED_SETTINGS, Command, MetadataImage, MirrorState, MirrorVersion, Outcome, RoundChange,
    Topic,
};
use quorate_types::{TopicId, TopicName};

use crate::coordinator::context::{Context, check_outcome};
use crate::host::LinkHost;
use crate::source::{SourceError, SourceErrorKind, SourceMetadata, SourceResult, SourceTopic};

/// How long the source must lack a topic before its mirror fails. A broker with stale metadata lacks new topics.
const MISSING_DELAY: Duration = Duration::from_secs(60);
/// How long the source must report another ID for a topic before its mirror fails.
const RECREATION_DELAY: Duration = Duration::from_secs(4);
const MAX_SKIPPED_TOPICS: usize = 1_000;
const CONCURRENT_PROPOSALS: usize = 32;

/// How much an update reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Only new topics and partitions, but those of all brokers.
    Partitions,
    /// Also the settings of all mirrors.
    Settings,
}

#[derive(Default)]
pub(super) struct TopicUpdater {
    /// Since when the source has lacked the topic of each of these mirrors.
    missing_since: BTreeMap<TopicId, Duration>,
    skipped: BTreeMap<TopicName, String>,
}

/// A topic whose settings are needed, with its mirror if it has one.
struct Candidate<'a> {
    name: &'a TopicName,
    source: &'a SourceTopic,
    mirror: Option<(&'a Topic, MirrorVersion)>,
}

impl TopicUpdater {
    pub(super) fn skipped(&self) -> Vec<(TopicName, String)> {
        self.skipped.clone().into_iter().collect()
    }

    pub(super) fn is_skipped(&self, name: &TopicName) -> bool {
        self.skipped.contains_key(name)
    }

    /// Records why a topic cannot be created or updated. Mirrors are exempt from the limit, because their promotion depends on it.
    fn skip(&mut self, context: &Context, name: &TopicName, reason: String) {
        let image = context.host.image();
        let topic = image.topic_by_name(name);
        let is_mirror = topic.is_some_and(|topic| image.links().mirror(topic.id).is_some());
        if is_mirror || self.skipped.len() < MAX_SKIPPED_TOPICS {
            self.skipped.insert(name.clone(), reason);
        }
    }

    /// Updates the mirrors, and returns the metadata that they now match, except for the [skipped](Self::skipped) topics.
    ///
    /// # Errors
    /// If a topic may lack its mirror for a reason that will pass, because a round must not complete without it.
    pub(super) async fn update(
        &mut self,
        context: &mut Context,
        scope: Scope,
    ) -> SourceResult<SourceMetadata> {
        // A mirror must not fail because one broker is out of date.
        let ask_all = scope == Scope::Partitions || !self.missing_since.is_empty();
        let metadata = read_metadata(context, ask_all).await?;
        let image = context.host.image();
        if scope == Scope::Settings {
            self.skipped.clear();
        }

        let mut changes = Vec::new();
        let mut candidates = self.check_mirrors(context, &image, &metadata, scope, &mut changes);
        if !self.missing_since.is_empty() {
            context.client.change_broker();
        }
        let patterns = &context.link.settings;
        let new_names = select_topics(
            &*context.host,
            &metadata,
            &patterns.topics,
            &patterns.exclude,
        )
        .await;
        self.find_new_topics(context, &image, &metadata, &new_names, &mut candidates)?;

        let topics = candidates
            .iter()
            .map(|candidate| (candidate.name.clone(), candidate.source.id))
            .collect();
        let settings = context
            .client
            .settings_by_id(topics, &COPIED_SETTINGS)
            .await?;
        let mut transient_error = None;
        for (candidate, settings) in candidates.into_iter().zip(settings) {
            // A setting that cannot be copied must not keep a mirror from getting new partitions.
            changes.extend(candidate.new_partitions(context));
            match settings.and_then(copied_settings) {
                Ok(settings) => changes.extend(candidate.change(context, settings)),
                Err(error) if error.kind.needs_operator() => {
                    self.skip(context, candidate.name, error.message)
                }
                Err(error) => transient_error = Some(error),
            }
        }

        self.propose_all(context, changes).await?;
        transient_error.map_or(Ok(metadata), Err)
    }

    /// Fails the mirrors whose topics are gone, and returns the others that may need a change.
    fn check_mirrors<'a>(
        &mut self,
        context: &Context,
        image: &'a MetadataImage,
        metadata: &'a SourceMetadata,
        scope: Scope,
        changes: &mut Vec<(TopicName, RoundChange)>,
    ) -> Vec<Candidate<'a>> {
        let now = context.host.now();
        let links = image.links();
        let missing_since = std::mem::take(&mut self.missing_since);
        let mut candidates = Vec::new();

        for (topic_id, mirror) in links.mirrors_of(&context.link.name) {
            let is_active = mirror.state == MirrorState::Copying
                && links
                    .partitions_of(topic_id)
                    .any(|(_, partition)| partition.failure.is_none());
            let Some(topic) = image.topic(topic_id).filter(|_| is_active) else {
                continue;
            };
            let version = MirrorVersion {
                topic_id,
                state_index: mirror.state_index,
            };

            let (error, delay) = match (
                metadata.topic(&topic.name, mirror.source_topic_id),
                metadata.topics.get(&topic.name),
            ) {
                (Ok(source), _) => {
                    if scope == Scope::Settings
                        || source.partitions.len() > topic.partitions as usize
                    {
                        candidates.push(Candidate {
                            name: &topic.name,
                            source,
                            mirror: Some((topic, version)),
                        });
                    }
                    continue;
                }
                (Err(_), Some(Err(_))) => continue,
                (Err(error), Some(Ok(_))) => (error, RECREATION_DELAY),
                (Err(error), None) => (error, MISSING_DELAY),
            };

            let since = missing_since.get(&topic_id).copied().unwrap_or(now);
            self.missing_since.insert(topic_id, since);
            if now >= since + delay {
                let change = RoundChange::FailMirror {
                    mirror: version,
                    reason: error.message,
                };
                changes.push((topic.name.clone(), change));
            }
        }
        candidates
    }

    fn find_new_topics<'a>(
        &mut self,
        context: &Context,
        image: &MetadataImage,
        metadata: &'a SourceMetadata,
        names: &[&'a TopicName],
        candidates: &mut Vec<Candidate<'a>>,
    ) -> SourceResult<()> {
        let link = &context.link;
        for &name in names {
            if let Some(topic) = image.topic_by_name(name) {
                let mirror = image.links().mirror(topic.id);
                if mirror.is_none_or(|mirror| mirror.link != link.name) {
                    let reason = "a topic with this name already exists in this cluster; delete it, or exclude it";
                    self.skip(context, name, reason.to_owned());
                }
            } else if !link.retired_topics.contains(name) {
                match metadata.topic(name, None) {
                    Ok(source) => candidates.push(Candidate {
                        name,
                        source,
                        mirror: None,
                    }),
                    Err(error) if error.kind.needs_operator() => {
                        self.skip(context, name, error.message)
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    async fn propose_all(
        &mut self,
        context: &mut Context,
        changes: Vec<(TopicName, RoundChange)>,
    ) -> SourceResult<()> {
        for chunk in changes.chunks(CONCURRENT_PROPOSALS) {
            // A change that is refused in every round would otherwise fill the metadata log.
            let image = context.host.image();
            let mut names = Vec::new();
            let mut proposals = Vec::new();
            for (name, change) in chunk {
                let command = Command::AlterLinks(Box::new(context.link_change(change.clone())));
                match image.preview_image(&command) {
                    Ok(_) => {
                        names.push(name);
                        proposals.push(context.propose(change.clone()));
                    }
                    Err(refusal) => {
                        check_outcome(Some(Outcome::Refused(refusal.clone())))?;
                        self.skip(context, name, refusal.message);
                    }
                }
            }

            for (name, outcome) in names.into_iter().zip(join_all(proposals).await) {
                // The image was out of date. The next attempt sees why, and may find a mirror that it must wait for.
                if let Outcome::Refused(refusal) = outcome? {
                    return Err(SourceError::transient(format!(
                        "topic {name}: {}",
                        refusal.message
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Reads the metadata of all topics. Kafka leaves out those that the link's user may not describe, so this asks for the
/// missing mirrors by name, which tells a lost permission from a deleted topic.
async fn read_metadata(context: &mut Context, ask_all: bool) -> SourceResult<SourceMetadata> {
    let mut metadata = if ask_all {
        context.client.newest_metadata().await?
    } else {
        context.client.metadata(None).await?
    };

    let image = context.host.image();
    let mirrors = image.links().mirrors_of(&context.link.name);
    let missing: Vec<TopicName> = mirrors
        .filter(|(_, mirror)| mirror.state == MirrorState::Copying)
        .filter_map(|(id, _)| Some(&image.topic(id)?.name))
        .filter(|name| !metadata.topics.contains_key(*name))
        .cloned()
        .collect();
    if !missing.is_empty() {
        let topics = context.client.metadata(Some(missing)).await?.topics;
        metadata.topics.extend(topics);
    }
    Ok(metadata)
}

/// The source's topics that match a link's patterns.
pub(crate) async fn select_topics<'a>(
    host: &dyn LinkHost,
    metadata: &'a SourceMetadata,
    patterns: &[String],
    exclude: &[String],
) -> Vec<&'a TopicName> {
    let topics = metadata.topics.iter();
    let names: Vec<&TopicName> = topics
        .filter(|(_, topic)| !matches!(topic, Ok(topic) if topic.is_internal))
        .map(|(name, _)| name)
        .collect();

    let texts = names.iter().map(|name| name.to_string()).collect();
    let included = host.select(patterns, texts).await;
    let texts = included.iter().cloned().collect();
    let excluded = host.select(exclude, texts).await;
    names
        .into_iter()
        .filter(|name| included.contains(name.as_str()) && !excluded.contains(name.as_str()))
        .collect()
}

/// Turns the source's settings of a topic into those of its mirror.
pub(crate) fn copied_settings(
    mut settings: BTreeMap<String, String>,
) -> SourceResult<BTreeMap<String, String>> {
    let rejected = |message| SourceError::new(SourceErrorKind::Rejected, message);
    settings.retain(|key, _| COPIED_SETTINGS.contains(&key.as_str()));

    // This cluster's defaults would delete records that the source keeps.
    for key in ["cleanup.policy", "retention.ms", "retention.bytes"] {
        if !settings.contains_key(key) {
            return Err(rejected(format!(
                "the source does not report the topic's {key}"
            )));
        }
    }

    if let Some(value) = settings.get_mut("max.message.bytes")
        && value
            .parse()
            .is_ok_and(|bytes: u64| bytes > MAX_BATCH_BYTES.into())
    {
        *value = MAX_BATCH_BYTES.to_string();
    }
    TopicSettings::normalize(settings).map_err(|error| rejected(error.to_string()))
}

impl Candidate<'_> {
    fn source_partitions(&self) -> u32 {
        u32::try_from(self.source.partitions.len()).unwrap_or(u32::MAX)
    }

    /// The change that adds the partitions which an existing mirror lacks.
    fn new_partitions(&self, context: &Context) -> Option<(TopicName, RoundChange)> {
        let (topic, mirror) = self.mirror?;
        let change = RoundChange::UpdateMirror {
            mirror,
            partitions: self.source_partitions(),
            config: BTreeMap::new(),
            time: context.host.time(),
        };
        (self.source_partitions() > topic.partitions).then(|| (self.name.clone(), change))
    }

    /// The change that creates the mirror, or that gives it these settings.
    fn change(
        &self,
        context: &Context,
        mut config: BTreeMap<String, String>,
    ) -> Option<(TopicName, RoundChange)> {
        let time = context.host.time();
        let change = match self.mirror {
            None => RoundChange::CreateMirror {
                name: self.name.clone(),
                topic_id: context.host.random_topic_id(),
                source_topic_id: self.source.id,
                partitions: self.source_partitions(),
                config,
                time,
            },
            Some((topic, mirror)) => {
                config.retain(|key, value| topic.config.get(key) != Some(value));
                if config.is_empty() {
                    return None;
                }
                RoundChange::UpdateMirror {
                    mirror,
                    partitions: topic.partitions,
                    config,
                    time,
                }
            }
        };
        Some((self.name.clone(), change))
    }
}
