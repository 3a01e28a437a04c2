//! Fetches one partition from its leader, and follows it when the leader changes. The fetchers of a
//! consumer share one stream to each leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_record::{Batch, BatchError, Record};
use quorate_types::{Endpoint, ErrorCode, LeaderEpoch, Offset, TopicId};
use quorate_wire::ErrorInfo;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::address_fallback::Route;
use crate::client::Client;
use crate::consumer_types::{ConsumerOptions, ConsumerRecords, TopicPartition};
use crate::error::{ClientError, error_info};
use crate::leader_stream::{FetchCall, LeaderStreams, PartitionStream};
use crate::refresh::PATIENCE;

/// The shortest and the longest pause between retries.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long to wait for a leader's answer beyond [`ConsumerOptions::max_wait`].
const GRACE: Duration = Duration::from_secs(2);

/// The most bytes that a consumer fetches at a time, over all partitions: with many partitions, each gets
/// less than [`ConsumerOptions::fetch_bytes`].
const CONSUMER_BYTES: usize = 64 << 20;
/// A fetch waits for new records at least this long for each partition of the consumer. The consumer
/// thus gets at most 1,000 empty responses a second.
const WAIT_PER_PARTITION: Duration = Duration::from_millis(1);

/// Memory that the records of one batch may take when decompressed: the most that a small hostile
/// batch can cost a consumer.
const DECOMPRESSED_MAX: usize = 256 << 20;

/// The leader epochs that tell the leader which history of the partition was read (KIP-320).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FetchEpochs {
    /// The epoch of the last record that was read.
    pub(crate) last_fetched_epoch: Option<i32>,
    /// The leader epoch when reading began. The leader reports what unclean elections after it have
    /// lost.
    pub(crate) seen_leader_epoch: Option<i32>,
}

#[derive(Debug)]
pub(crate) struct FetchResult {
    /// The generation of fetches that it belongs to. The consumer drops results of older ones.
    pub(crate) generation: u64,
    pub(crate) partition: TopicPartition,
    pub(crate) result: Result<ConsumerRecords, ClientError>,
    /// The offset to continue at.
    pub(crate) next: Offset,
    pub(crate) epochs: FetchEpochs,
    pub(crate) topic_id: Option<TopicId>,
    /// Whether the fetcher has ended with it.
    pub(crate) is_last: bool,
}

pub(crate) struct Fetcher {
    pub(crate) client: Client,
    pub(crate) options: ConsumerOptions,
    pub(crate) generation: u64,
    pub(crate) partition: TopicPartition,
    /// The next offset to fetch.
    pub(crate) offset: Offset,
    /// The id of the topic, so that a later topic of the same name is not read instead. `None`
    /// until it is known.
    pub(crate) topic_id: Option<TopicId>,
    pub(crate) epochs: FetchEpochs,
    /// The leader epoch of the last request; 0 before the first.
    pub(crate) leader_epoch: i32,
    /// Shared by the consumer and all of its fetchers.
    pub(crate) streams: Arc<LeaderStreams<FetchCall>>,
    /// The route and the stream of the last fetch if it succeeded.
    pub(crate) stream: Option<(Route, PartitionStream<FetchCall>)>,
}

impl Fetcher {
    pub(crate) async fn run(mut self, out: mpsc::Sender<FetchResult>) {
        let mut backoff = RETRY.0;
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            let requested_at = Instant::now();
            let fetched = match self.fetch().await {
                Ok(fetched) => self.decode(fetched, requested_at.elapsed()),
                Err(error) => Err(error),
            };
            match fetched {
                Ok((consumed, corrupt)) => {
                    backoff = RETRY.0;
                    wait_reason.clear();
                    // Records before the corrupt ones are returned first.
                    if corrupt.is_none() || !consumed.records.is_empty() {
                        let result = self.fetch_result(Ok(consumed), false);
                        if out.send(result).await.is_err() {
                            return;
                        }
                    }
                    let Some((after_batch, error)) = corrupt else {
                        continue;
                    };
                    let skips = self.options.skip_corrupt;
                    if skips {
                        self.offset = after_batch;
                    }
                    let failure = self.fetch_result(Err(error), !skips);
                    if out.send(failure).await.is_err() || !skips {
                        return;
                    }
                }
                Err(error) if error.is_retriable() && !error.is_topic_gone() => {
                    wait_reason.set(format!("{}: {error}", self.partition));
                    backoff = match timeout(backoff, self.newer_leader()).await {
                        Ok(()) => RETRY.0,
                        Err(_) => (backoff * 2).min(RETRY.1),
                    };
                }
                Err(error) => {
                    let _closed = out.send(self.fetch_result(Err(error), true)).await;
                    return;
                }
            }
        }
    }

    fn fetch_result(
        &self,
        result: Result<ConsumerRecords, ClientError>,
        is_last: bool,
    ) -> FetchResult {
        FetchResult {
            generation: self.generation,
            partition: self.partition.clone(),
            result,
            next: self.offset,
            epochs: self.epochs,
            topic_id: self.topic_id,
            is_last,
        }
    }

    /// The address of the partition's leader, and its epoch.
    async fn leader(&mut self) -> Result<(Endpoint, i32), ClientError> {
        let TopicPartition { topic, partition } = &self.partition;
        let mut metadata = self.client.metadata();
        if metadata.leader(topic, *partition).is_none() {
            if let Err(error) = self.client.topic(topic).await {
                // A node that lags behind may not know the topic yet. Asking by its id settles it.
                if let Some(id) = self.topic_id {
                    self.client.check_topic(topic, id, *partition).await?;
                }
                return Err(error);
            }
            metadata = self.client.refresh().await?;
        }
        if self.topic_id.is_none() {
            self.topic_id = metadata.topics.get(topic).map(|info| info.id);
        }
        let none = || ClientError::Connection("the partition has no leader".into());
        metadata.leader(topic, *partition).ok_or_else(none)
    }

    async fn newer_leader(&self) {
        let TopicPartition { topic, partition } = &self.partition;
        let epoch = self.leader_epoch;
        self.client.newer_leader(topic, *partition, epoch).await;
    }

    async fn fetch(&mut self) -> Result<v1::FetchResponse, ClientError> {
        use v1::fetch_stream_response::Result as Outcome;
        let (leader, leader_epoch) = self.leader().await?;
        self.leader_epoch = leader_epoch;
        let route = self.client.route_to(&leader);
        let joined = self.stream.take().filter(|(joined, _)| *joined == route);
        let mut stream = match joined {
            Some((_, stream)) => stream,
            None => {
                let TopicPartition { topic, partition } = &self.partition;
                let known = (topic.as_str(), *partition, leader_epoch);
                self.streams.join(route.clone(), known).await?
            }
        };
        let (fetch, max_wait) = self.fetch_request(leader_epoch);
        let request = v1::FetchStreamRequest {
            request_id: stream.request_ids.next_id(),
            request: Some(fetch),
        };
        let requested_at = Instant::now();
        let is_replaced = async {
            sleep(max_wait + PATIENCE).await;
            self.newer_leader().await;
        };
        let answer = tokio::select! {
            answer = timeout(max_wait + GRACE, stream.call(request)) => answer,
            () = is_replaced => {
                let message = format!("{}: the leader was replaced", route.address());
                return Err(ClientError::Connection(message));
            }
        };
        let Ok(response) = answer else {
            stream.end_if_silent_since(requested_at);
            let message = format!("{}: no response in time", route.address());
            return Err(ClientError::Connection(message));
        };
        match response?.result {
            Some(Outcome::Response(fetched)) => {
                self.stream = Some((route, stream));
                Ok(fetched)
            }
            Some(Outcome::Error(error)) => Err(self.with_position(error_info(error))),
            None => Err(ClientError::Protocol("a fetch response is empty".into())),
        }
    }

    /// Adds the partition and the offset at which reading ended.
    fn with_position(&self, mut error: ErrorInfo) -> ClientError {
        let fields = [
            ("topic", self.partition.topic.clone()),
            ("partition", self.partition.partition.to_string()),
            ("offset", self.offset.to_string()),
        ];
        let position = fields.map(|(key, value)| (key.to_owned(), value));
        error.metadata.extend(position);
        ClientError::Refused(error)
    }

    /// The next request, and how long the leader may wait for records.
    fn fetch_request(&self, leader_epoch: i32) -> (v1::FetchRequest, Duration) {
        // The consumer and each fetcher hold one reference.
        let partitions = (Arc::strong_count(&self.streams) - 1).max(1);
        let share = u32::try_from(CONSUMER_BYTES / partitions).unwrap_or(u32::MAX);
        let least_wait = WAIT_PER_PARTITION * u32::try_from(partitions).unwrap_or(u32::MAX);
        let max_wait = self.options.max_wait.max(least_wait);
        let request = v1::FetchRequest {
            topic: self.partition.topic.clone(),
            topic_id: self
                .topic_id
                .map(|id| Bytes::copy_from_slice(id.as_bytes())),
            partition: self.partition.partition.to_signed(),
            offset: self.offset.to_signed(),
            max_bytes: self.options.fetch_bytes.min(share),
            min_bytes: 1,
            isolation: self.client.isolation(),
            current_leader_epoch: Some(leader_epoch),
            last_fetched_epoch: self.epochs.last_fetched_epoch,
            seen_leader_epoch: self.epochs.seen_leader_epoch,
            max_wait_ms: u32::try_from(max_wait.as_millis()).unwrap_or(u32::MAX),
        };
        (request, max_wait)
    }

    /// Decodes the fetched records, up to the first one that cannot be decoded. That one is
    /// returned as an error, with the offset after its batch.
    fn decode(
        &mut self,
        fetched: v1::FetchResponse,
        took: Duration,
    ) -> Result<(ConsumerRecords, Option<(Offset, ClientError)>), ClientError> {
        let (TopicPartition { topic, partition }, offset) = (&self.partition, self.offset);
        if let Some(diverging) = &fetched.diverging {
            let end = diverging.end_offset;
            let message = format!(
                "{topic}-{partition}: the records that were read from offset {end} to {offset} \
                 are no longer in the log; resume reading from offset {end}"
            );
            let mut error = ErrorInfo::new(ErrorCode::OffsetOutOfRange, message);
            error
                .metadata
                .insert("diverging_offset".to_owned(), end.to_string());
            return Err(self.with_position(error));
        }
        self.epochs
            .seen_leader_epoch
            .get_or_insert(fetched.leader_epoch);
        let unreadable = |error: &dyn std::fmt::Display| {
            ClientError::Protocol(format!("{topic}-{partition}, offset {offset}: {error}"))
        };
        let high_watermark =
            Offset::from_signed(fetched.high_watermark).map_err(|error| unreadable(&error))?;
        let batches =
            Batch::split(Bytes::clone(&fetched.batches)).map_err(|error| unreadable(&error))?;
        let after = Offset::from_signed(fetched.next_offset).map_err(|error| unreadable(&error))?;
        let (mut records, mut next, mut corrupt) = (Vec::new(), after.max(offset), None);
        for batch in batches {
            if let Err((at, reason)) = decode_records(&batch, offset, &mut records) {
                next = at;
                let after_batch = batch.end_offset();
                let error = ClientError::Corrupt {
                    topic: topic.clone(),
                    partition: *partition,
                    offset: at,
                    next: after_batch,
                    reason,
                };
                corrupt = Some((after_batch, error));
                break;
            }
            self.epochs.last_fetched_epoch = Some(batch.leader_epoch().to_signed());
        }
        if corrupt.is_none() && fetched.last_epoch.is_some() {
            self.epochs.last_fetched_epoch = fetched.last_epoch;
        }
        self.offset = next;
        let consumed = ConsumerRecords {
            topic: topic.clone(),
            partition: *partition,
            records,
            next,
            leader_epoch: self.epochs.last_fetched_epoch.and_then(epoch),
            high_watermark,
            took,
        };
        Ok((consumed, corrupt))
    }
}

fn epoch(number: i32) -> Option<LeaderEpoch> {
    LeaderEpoch::from_signed(number).ok()
}

/// Adds the batch's records from offset `from` on. The batch may begin before it.
///
/// # Errors
/// The offset of the first record that cannot be decoded, and why. The records before it are added.
fn decode_records(
    batch: &Batch,
    from: Offset,
    records: &mut Vec<Record>,
) -> Result<(), (Offset, BatchError)> {
    let mut at = batch.base_offset();
    let decoded = batch.iter(DECOMPRESSED_MAX);
    for result in decoded.map_err(|error| (at.max(from), error))? {
        let record = result.map_err(|error| (at.max(from), error))?;
        at = record.offset.plus(1);
        if record.offset >= from {
            records.push(record);
        }
    }
    Ok(())
}
