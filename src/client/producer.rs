//! The producer. Each partition has an accumulator, which collects records into batches, and a
//! sender, which delivers them in order. The senders share one stream to each leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_macros::boxed;
use quorate_record::{StickyPartitioner, partition_for_key};
use quorate_types::{PartitionId, TopicId};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::accumulator::Accumulator;
use crate::client::Client;
use crate::delivery::Delivery;
use crate::error::ClientError;
use crate::leader_stream::{LeaderStreams, ProduceCall};
use crate::metadata::{Metadata, TopicInfo};
use crate::producer_ids::ProducerIds;
use crate::producer_types::{ProducerOptions, ProducerRecord};
use crate::sender::PartitionSender;

/// The longest delivery timeout. After a longer retry the cluster may have forgotten the producer
/// (`producer-id-expiration`, a day by default) and could not recognise a duplicate.
const DELIVERY_MAX: Duration = Duration::from_secs(24 * 3_600);

/// How long the first record of a topic waits for the producer's id. Its batch could not be sent without it.
const ID_TIMEOUT: Duration = Duration::from_millis(500);

struct TopicState {
    /// By partition. There are more than `partitions` if the topic had more before it was deleted
    /// and created again.
    accumulators: Vec<Arc<Accumulator>>,
    partitions: u32,
    id: TopicId,
    /// The metadata with which `id` was last compared.
    compared_with: Arc<Metadata>,
    sticky: StickyPartitioner,
}

struct ProducerInner {
    client: Client,
    options: ProducerOptions,
    buffer: Arc<Semaphore>,
    topics: Mutex<BTreeMap<String, TopicState>>,
    senders: tokio::sync::Mutex<JoinSet<()>>,
    ids: Arc<ProducerIds>,
    streams: Arc<LeaderStreams<ProduceCall>>,
    cancel: CancellationToken,
}

/// Sends records. Made by [`Client::producer`]. Clones are cheap and share buffer and batches.
#[derive(Clone)]
pub struct Producer {
    inner: Arc<ProducerInner>,
}

impl Client {
    /// Makes an idempotent producer: retries neither duplicate nor reorder records.
    pub fn producer(&self, options: ProducerOptions) -> Producer {
        let limited = ProducerOptions {
            in_flight: options.in_flight.clamp(1, 5),
            delivery_timeout: options.delivery_timeout.min(DELIVERY_MAX),
            ..options
        };
        Producer {
            inner: Arc::new(ProducerInner {
                client: self.clone(),
                options: limited,
                buffer: Arc::new(Semaphore::new(limited.buffer_bytes)),
                topics: Mutex::default(),
                senders: tokio::sync::Mutex::default(),
                ids: Arc::new(ProducerIds::new(self.clone())),
                streams: Arc::new(LeaderStreams::new(self.clone())),
                cancel: CancellationToken::new(),
            }),
        }
    }
}

impl Producer {
    /// Adds a record to its partition's batch and returns without waiting for the delivery. It
    /// waits for the topic's metadata at first, and whenever the buffer is full.
    ///
    /// # Errors
    /// [`ClientError`] if the topic or partition does not exist, the record is larger than the
    /// buffer, or the producer is closed.
    pub async fn send(
        &self,
        topic: &str,
        record: ProducerRecord<'_>,
    ) -> Result<Delivery, ClientError> {
        let inner = &self.inner;
        if !self.is_ready(topic, record.partition) {
            if record
                .partition
                .is_some_and(|at| !self.has_partition(topic, at))
            {
                // In boxes, so that the future of each record stays small.
                Box::pin(inner.client.refresh()).await?;
            }
            if !self.is_ready(topic, None) {
                Box::pin(self.start_senders(topic)).await?;
            }
        }
        let size = record.size();
        if size > inner.options.buffer_bytes {
            let limit = inner.options.buffer_bytes;
            return Err(ClientError::Invalid(format!(
                "the record needs {size} bytes, but the producer's buffer holds only {limit}; \
                 increase buffer_bytes"
            )));
        }
        let permits = u32::try_from(size).unwrap_or(u32::MAX);
        let permit = match Arc::clone(&inner.buffer).try_acquire_many_owned(permits) {
            Ok(free) => {
                tokio::task::coop::consume_budget().await;
                free
            }
            Err(_full) => {
                let waiting = Arc::clone(&inner.buffer).acquire_many_owned(permits);
                waiting.await.map_err(|_| ClientError::Closed)?
            }
        };
        let mut topics = inner.topics.lock();
        let Some(known) = topics.get_mut(topic) else {
            return Err(ClientError::Closed);
        };
        let count = known.partitions;
        let partition = match (record.partition, record.key) {
            (Some(partition), _) => partition,
            (None, Some(key)) => partition_for_key(key, count),
            (None, None) => known.sticky.current(count),
        };
        let found = known.accumulators.get(partition.get() as usize);
        let Some(accumulator) = found.filter(|_| partition.get() < count) else {
            return Err(ClientError::Invalid(
                partition.missing_message(topic, count),
            ));
        };
        let (delivery, sealed) = accumulator.append(record, size, permit);
        if sealed && record.key.is_none() && record.partition.is_none() {
            known.sticky.advance();
        }
        Ok(delivery)
    }

    /// Whether the senders of a topic match its present partitions, and include `partition`. A topic that was deleted and
    /// created again may have another number of them. Records go to the new topic, because they
    /// only carry its name.
    fn is_ready(&self, topic: &str, partition: Option<PartitionId>) -> bool {
        let metadata = self.inner.client.metadata();
        let mut topics = self.inner.topics.lock();
        let Some(known) = topics.get_mut(topic) else {
            return false;
        };
        if partition.is_some_and(|wanted| wanted.get() >= known.partitions) {
            return false;
        }
        if Arc::ptr_eq(&known.compared_with, &metadata) {
            return true;
        }
        let is_same = |now: &TopicInfo| now.id == known.id;
        let is_current = metadata.topics.get(topic).is_none_or(is_same);
        if is_current {
            known.compared_with = metadata;
        }
        is_current
    }

    /// Whether a topic has that partition. `true` if the producer does not know the topic yet.
    fn has_partition(&self, topic: &str, partition: PartitionId) -> bool {
        let topics = self.inner.topics.lock();
        let known = topics.get(topic);
        known.is_none_or(|info| partition.get() < info.partitions)
    }

    /// Starts the senders that a topic lacks.
    async fn start_senders(&self, topic: &str) -> Result<(), ClientError> {
        let inner = &self.inner;
        let info = inner.client.topic(topic).await?;
        let mut senders = inner.senders.lock().await;
        if inner.cancel.is_cancelled() {
            return Err(ClientError::Closed);
        }
        let mut accumulators = match inner.topics.lock().get(topic) {
            Some(known) if known.id == info.id => return Ok(()),
            Some(known) => {
                warn!(
                    topic,
                    "the topic was deleted and recreated; records are now sent to the new topic"
                );
                known.accumulators.clone()
            }
            None => Vec::new(),
        };
        let partitions = u32::try_from(info.partitions.len()).unwrap_or(u32::MAX);
        let started = u32::try_from(accumulators.len()).unwrap_or(u32::MAX);
        for partition in (started..partitions).map(PartitionId::new) {
            let accumulator = Arc::new(Accumulator::new(inner.options));
            let sender = PartitionSender::new(
                inner.client.clone(),
                inner.options,
                topic.to_owned(),
                partition,
                Arc::clone(&accumulator),
                Arc::clone(&inner.ids),
                Arc::clone(&inner.streams),
            );
            let cancel = inner.cancel.clone();
            senders.spawn(async move {
                cancel.run_until_cancelled(sender.run()).await;
            });
            accumulators.push(accumulator);
        }
        let state = TopicState {
            accumulators,
            partitions,
            id: info.id,
            compared_with: inner.client.metadata(),
            sticky: StickyPartitioner::new(self.number().await, partitions),
        };
        inner.topics.lock().insert(topic.to_owned(), state);
        Ok(())
    }

    /// The producer's id, which is higher than that of the one before it. A random number if the cluster assigns none
    /// soon: the number only spreads producers over partitions.
    async fn number(&self) -> u64 {
        match timeout(ID_TIMEOUT, self.inner.ids.other_than(None)).await {
            Ok(Ok((id, _))) => id.get(),
            _ => rand::random(),
        }
    }

    fn accumulators(&self) -> Vec<Arc<Accumulator>> {
        let topics = self.inner.topics.lock();
        topics
            .values()
            .flat_map(|topic| topic.accumulators.iter().cloned())
            .collect()
    }

    /// Sends all batches without waiting for `linger`, and returns when every earlier record is
    /// acknowledged or has failed.
    #[boxed]
    pub async fn flush(&self) {
        for accumulator in self.accumulators() {
            accumulator.set_flushing(true);
        }
        // The whole buffer is free only when no record is on its way.
        let all = u32::try_from(self.inner.options.buffer_bytes).unwrap_or(u32::MAX);
        let _all = self.inner.buffer.acquire_many(all).await;
        for accumulator in self.accumulators() {
            accumulator.set_flushing(false);
            debug_assert!(accumulator.is_empty() || self.inner.buffer.is_closed());
        }
    }

    /// Flushes, then stops the senders. Clones of this producer are closed, too.
    #[boxed]
    pub async fn close(self) {
        self.flush().await;
        self.inner.cancel.cancel();
        self.inner.buffer.close();
        let mut senders = self.inner.senders.lock().await;
        while senders.join_next().await.is_some() {}
    }
}
