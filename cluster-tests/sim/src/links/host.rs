//! The simulator's implementation of the traits through which a link reaches its node and its source.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use quorate_link::{
    Connection, Connector, FetchRequest, FetchResponse, LinkHost, LogEdge, SourceFeatures,
    SourceGroup, SourceMetadata, SourceOffset, SourcePartition, SourceResult, convert_all,
};
use quorate_metadata::{LinkChange, MetadataImage, Outcome};
use quorate_record::{ConversionError, MirrorRange, SourceRecords};
use quorate_replication::{ProduceError, ReadView};
use quorate_types::{
    Endpoint, LeaderEpoch, LinkName, NodeId, Offset, Timestamp, TopicId, TopicName, TopicPartition,
};

use crate::links::source::cluster::Source;
use crate::links::source::requests::SourceSession;
use crate::links::task::LinkChannel;
use crate::world::World;

#[derive(Clone)]
pub(super) struct SimLinkHost {
    pub(super) channel: Arc<LinkChannel>,
    pub(super) last_topic_number: Arc<AtomicU16>,
}

#[async_trait]
impl LinkHost for SimLinkHost {
    fn node(&self) -> NodeId {
        self.channel.process.0
    }

    fn now(&self) -> Duration {
        self.channel.view.lock().now
    }

    fn time(&self) -> Timestamp {
        self.channel.view.lock().time
    }

    fn image(&self) -> Arc<MetadataImage> {
        Arc::clone(&self.channel.view.lock().image)
    }

    fn max_groups(&self) -> u64 {
        100
    }

    fn random_topic_id(&self) -> TopicId {
        let number = self.last_topic_number.fetch_add(1, Ordering::Relaxed) + 1;
        let mut bytes = [6; 16];
        bytes[14..].copy_from_slice(&number.to_be_bytes());
        TopicId::from_bytes(bytes)
    }

    fn connector(&self) -> Arc<dyn Connector> {
        Arc::new(self.clone())
    }

    fn read_view(&self, partition: &TopicPartition) -> Option<ReadView> {
        self.channel.view.lock().replicas.get(partition).copied()
    }

    async fn sleep(&self, duration: Duration) {
        let begin = move |world: &mut World, reply| world.sleep_for_link(duration, reply);
        self.channel.call(begin).await;
    }

    async fn propose(&self, change: LinkChange) -> Option<Outcome> {
        let begin = |world: &mut World, reply| world.propose_for_link(change, reply);
        self.channel.call(begin).await
    }

    /// Supports only patterns of the form `prefix.*`.
    async fn select(&self, patterns: &[String], names: Vec<String>) -> BTreeSet<String> {
        let is_selected = |name: &String| {
            let mut prefixes = patterns
                .iter()
                .filter_map(|pattern| pattern.strip_suffix(".*"));
            prefixes.any(|prefix| name.starts_with(prefix))
        };
        names.into_iter().filter(is_selected).collect()
    }

    async fn convert(
        &self,
        fetches: Vec<(SourceRecords, Offset)>,
    ) -> Vec<Result<Option<MirrorRange>, ConversionError>> {
        let begin = |world: &mut World, reply| {
            let wait = world.draw_stream_delay() / 4;
            world.reply_to_link(wait, reply, convert_all(fetches));
        };
        self.channel.call(begin).await
    }

    async fn append(
        &self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        range: MirrorRange,
    ) -> Result<(), ProduceError> {
        let begin = move |world: &mut World, reply| {
            world.append_copy(partition, leader_epoch, range, reply)
        };
        self.channel.call(begin).await
    }

    async fn committed_ranges(&self, _link: &LinkName) -> BTreeMap<TopicPartition, Range<Offset>> {
        self.channel.call(World::collect_committed_ranges).await
    }

    async fn delete_records(&self, starts: Vec<(TopicPartition, Offset)>) {
        let begin = |world: &mut World, reply| world.delete_for_link(starts, reply);
        self.channel.call(begin).await;
    }
}

#[async_trait]
impl Connector for SimLinkHost {
    async fn connect(&self, _: &LinkName, address: &Endpoint) -> SourceResult<Box<dyn Connection>> {
        let address = address.clone();
        let begin = |world: &mut World, reply| {
            world.ask_source(Duration::ZERO, reply, move |source| source.accept(&address));
        };
        let session = self.channel.call(begin).await?;

        let channel = Arc::clone(&self.channel);
        Ok(Box::new(SimConnection { channel, session }))
    }
}

struct SimConnection {
    channel: Arc<LinkChannel>,
    session: SourceSession,
}

impl SimConnection {
    async fn request<T: Send + 'static>(
        &self,
        handle: impl FnOnce(&mut Source, NodeId) -> T + Send + 'static,
    ) -> SourceResult<T> {
        let session = self.session;
        let begin = move |world: &mut World, reply| {
            world.ask_source(Duration::ZERO, reply, move |source| {
                source.check_session(session)?;
                Ok(handle(source, session.broker))
            });
        };
        self.channel.call(begin).await
    }

    /// Sends a request whose items are answered one by one.
    async fn request_each<I: Clone + Send + Sync + 'static, T: Send + 'static>(
        &self,
        items: &[I],
        handle: impl Fn(&mut Source, NodeId, &I) -> T + Send + 'static,
    ) -> SourceResult<Vec<T>> {
        let items = items.to_vec();
        let handle_all = move |source: &mut Source, broker| {
            let results = items.iter().map(|item| handle(source, broker, item));
            results.collect()
        };
        self.request(handle_all).await
    }
}

#[async_trait]
impl Connection for SimConnection {
    fn features(&self) -> SourceFeatures {
        self.session.features
    }

    async fn metadata(&mut self, topics: Option<&[TopicName]>) -> SourceResult<SourceMetadata> {
        let topics = topics.map(<[TopicName]>::to_vec);
        self.request(move |source, broker| source.metadata(broker, topics.as_deref()))
            .await
    }

    async fn fetch(&mut self, request: &FetchRequest) -> SourceResult<FetchResponse> {
        let session = self.session;
        let request = request.clone();
        let begin = move |world: &mut World, reply| {
            let is_held = world.link_run().source.would_wait(session.broker, &request);
            world.ask_source(
                request.max_wait * u32::from(is_held),
                reply,
                move |source| {
                    source.check_session(session)?;
                    Ok(source.fetch(session.broker, &request))
                },
            );
        };
        self.channel.call(begin).await
    }

    async fn list_offsets(
        &mut self,
        partitions: &[SourcePartition],
        edge: LogEdge,
    ) -> SourceResult<Vec<SourceResult<Offset>>> {
        self.request_each(partitions, move |source, broker, partition| {
            source.list_offset(broker, partition, edge)
        })
        .await
    }

    async fn end_of_epochs(
        &mut self,
        partitions: &[(SourcePartition, LeaderEpoch)],
    ) -> SourceResult<Vec<SourceResult<Option<(LeaderEpoch, Offset)>>>> {
        self.request_each(partitions, |source, broker, (partition, epoch)| {
            source.end_of_epoch(broker, partition, *epoch)
        })
        .await
    }

    async fn topic_settings(
        &mut self,
        topics: &[TopicName],
        _settings: &[&str],
    ) -> SourceResult<Vec<SourceResult<BTreeMap<String, String>>>> {
        self.request_each(topics, Source::topic_settings).await
    }

    async fn list_groups(&mut self) -> SourceResult<Vec<SourceGroup>> {
        self.request(|source, broker| source.list_groups(broker))
            .await
    }

    async fn group_offsets(
        &mut self,
        groups: &[SourceGroup],
        require_stable: bool,
    ) -> SourceResult<Vec<SourceResult<Vec<SourceOffset>>>> {
        self.request_each(groups, move |source, broker, group| {
            source.group_offsets(broker, &group.id, require_stable)
        })
        .await
    }
}
