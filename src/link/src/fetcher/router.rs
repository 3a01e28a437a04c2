//! Follows the image and the source's metadata, and assigns each partition to the copier of its leader at the source.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Link, LinkSettings, MetadataImage, MirrorState};
use quorate_types::{LeaderEpoch, NodeId, TopicId, TopicName, TopicPartition};
use tracing::warn;

use crate::client::SourceClient;
use crate::fetcher::shared::{BrokerRoutes, Route, Shared, Tenure};
use crate::source::{SourceError, SourceMetadata, SourcePartition, SourceResult};

/// How often the router looks at the image, which takes constant time unless a partition has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two requests for metadata.
const METADATA_INTERVAL: Duration = Duration::from_millis(250);

/// A partition that this node leads and must copy.
struct LedPartition {
    topic: TopicName,
    source_topic_id: Option<TopicId>,
    tenure: Tenure,
    /// The highest leader epoch that the source is known to have reached. Metadata with a lower one is stale.
    highest_epoch: Option<LeaderEpoch>,
}

impl LedPartition {
    fn locate(
        &mut self,
        id: TopicPartition,
        metadata: &SourceMetadata,
    ) -> SourceResult<(NodeId, SourcePartition)> {
        let (broker, source) = metadata.locate(&self.topic, self.source_topic_id, id.partition)?;
        if let (Some(epoch), Some(highest)) = (source.leader_epoch, self.highest_epoch)
            && epoch < highest
        {
            return Err(SourceError::transient(format!(
                "the source reports leader epoch {epoch}, although it had already reached {highest}"
            )));
        }

        self.highest_epoch = self.highest_epoch.max(source.leader_epoch);
        Ok((broker, source))
    }
}

pub(super) struct Router<'a> {
    shared: &'a Shared,
    client: SourceClient,
    settings: Arc<LinkSettings>,
    /// The image from which `partitions` was derived.
    image: Option<Arc<MetadataImage>>,
    partitions: BTreeMap<TopicPartition, LedPartition>,
    metadata: SourceMetadata,
    /// When metadata is needed even if no copier asks for it, because some partitions have no route.
    refresh_at: Option<Duration>,
    not_before: Duration,
}

impl<'a> Router<'a> {
    pub(super) fn new(shared: &'a Shared, link: &Link) -> Self {
        Self {
            shared,
            client: SourceClient::for_link(shared.host.connector(), link),
            settings: Arc::clone(&link.settings),
            image: None,
            partitions: BTreeMap::new(),
            metadata: SourceMetadata::default(),
            refresh_at: None,
            not_before: Duration::ZERO,
        }
    }

    /// Waits for a moment, and then updates the routes if necessary.
    pub(super) async fn step(&mut self) {
        let host = &self.shared.host;
        host.sleep(POLL_INTERVAL).await;
        self.shared.sample();

        if self.follow_image(host.image()) && !self.publish_routes().is_empty() {
            self.refresh_at = Some(Duration::ZERO);
        }
        if self.needs_metadata() {
            self.refresh_metadata().await;
        }
    }

    /// Returns whether the routes may have changed.
    fn follow_image(&mut self, image: Arc<MetadataImage>) -> bool {
        let links = image.links();
        let Some(link) = links.get(&self.shared.link) else {
            return false;
        };
        let is_unchanged = Arc::ptr_eq(&link.settings, &self.settings)
            && self.image.as_ref().is_some_and(|old| {
                old.partitions().ptr_eq(image.partitions())
                    && old.links().shares_mirrors_with(links)
            });
        if is_unchanged {
            self.image = Some(image);
            return false;
        }

        self.settings = Arc::clone(&link.settings);
        if self.client.follow(link) {
            self.metadata = SourceMetadata::default();
            self.shared.state.lock().metadata_retry.reset_delay();
        }

        let me = Some(self.shared.host.node());
        let old_partitions = std::mem::take(&mut self.partitions);
        let mirrors = links.mirrors_of(&link.name);
        for (topic_id, mirror) in mirrors.filter(|(_, mirror)| mirror.state == MirrorState::Copying)
        {
            for (id, state) in links.partitions_of(topic_id) {
                let (Some(topic), Some(registration)) =
                    (image.topic(topic_id), image.partition(&id))
                else {
                    continue;
                };
                if registration.leader != me || state.failure.is_some() {
                    continue;
                }

                let tenure = Tenure {
                    leader_epoch: registration.leader_epoch,
                    state_index: mirror.state_index,
                };
                let old = old_partitions.get(&id).filter(|old| old.tenure == tenure);
                let partition = LedPartition {
                    topic: topic.name.clone(),
                    source_topic_id: mirror.source_topic_id,
                    tenure,
                    highest_epoch: state
                        .source_epoch
                        .max(old.and_then(|old| old.highest_epoch)),
                };
                self.partitions.insert(id, partition);
            }
        }

        self.image = Some(image);
        true
    }

    /// Hands the partitions to the copiers. Returns those whose leader at the source is not known, each with the reason.
    fn publish_routes(&mut self) -> Vec<(TopicPartition, SourceError)> {
        let mut routes: BTreeMap<NodeId, BrokerRoutes> = BTreeMap::new();
        let mut unrouted = Vec::new();
        for (id, partition) in &mut self.partitions {
            let (broker, source) = match partition.locate(*id, &self.metadata) {
                Ok(leader) => leader,
                Err(error) => {
                    unrouted.push((*id, error));
                    continue;
                }
            };

            let routes = routes.entry(broker).or_insert_with(|| BrokerRoutes {
                address: self.metadata.brokers[&broker].clone(),
                cluster_id: self.settings.source_cluster_id.clone(),
                requires_tls: self.settings.requires_tls,
                max_rate: self.settings.max_rate,
                partitions: BTreeMap::new(),
            });
            let tenure = partition.tenure;
            routes.partitions.insert(*id, Route { tenure, source });
        }

        let mut state = self.shared.state.lock();
        state
            .progress
            .retain(|id, _| self.partitions.contains_key(id));
        for id in self.partitions.keys() {
            state.progress.entry(*id).or_default();
        }
        if self.partitions.is_empty() {
            state.metadata_retry.succeed();
        }

        // An unchanged value keeps its `Arc`, so that its copier has nothing to compare.
        let old_routes = std::mem::take(&mut state.routes);
        for (broker, routes) in routes {
            let old = old_routes.get(&broker).filter(|old| ***old == routes);
            state
                .routes
                .insert(broker, old.cloned().unwrap_or_else(|| Arc::new(routes)));
        }
        unrouted
    }

    fn needs_metadata(&self) -> bool {
        let now = self.shared.host.now();
        let state = self.shared.state.lock();
        let is_wanted = state.needs_metadata || self.refresh_at.is_some_and(|at| at <= now);
        is_wanted
            && !self.partitions.is_empty()
            && now >= self.not_before.max(state.metadata_retry.next_at())
    }

    async fn refresh_metadata(&mut self) {
        self.shared.state.lock().needs_metadata = false;
        let topics: BTreeSet<&TopicName> = self.partitions.values().map(|led| &led.topic).collect();
        let topics = topics.into_iter().cloned().collect();
        let result = self.client.metadata(Some(topics)).await;

        let now = self.shared.host.now();
        self.not_before = now + METADATA_INTERVAL;
        let metadata = match result {
            Ok(metadata) => metadata,
            Err(error) => {
                self.refresh_at = Some(now);
                if self
                    .shared
                    .state
                    .lock()
                    .metadata_retry
                    .fail(error.clone(), now)
                {
                    warn!(%error, "cannot read the source's metadata");
                }
                return;
            }
        };

        if metadata == self.metadata {
            self.client.change_broker();
        }
        self.metadata = metadata;
        let unrouted = self.publish_routes();
        self.refresh_at = (!unrouted.is_empty()).then_some(now + Duration::from_secs(1));

        let mut state = self.shared.state.lock();
        state.metadata_retry.succeed();
        for (id, error) in unrouted {
            state.progress.entry(id).or_default().retry.fail(error, now);
        }
    }
}
