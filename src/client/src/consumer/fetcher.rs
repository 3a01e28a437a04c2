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
use crate::backoff::Backoff;
use crate::client::Client;
use crate::consumer::types::{ConsumerOptions, ConsumerRecords, TopicPartition};
use crate::error::{ClientError, error_info};
use crate::leader_stream::{FetchCall, LeaderStreams, PartitionStream};
use crate::metadata::refresh::SUSPECT_AFTER;

/// How long to wait for a leader's response beyond [`ConsumerOptions::max_wait`].
const GRACE: Duration = Duration::from_secs(2);

/// The maximum number of bytes that a consumer fetches at a time, over all partitions. With many partitions, each gets
/// less than [`ConsumerOptions::fetch_bytes`].
const CONSUMER_BYTES: usize = 64 << 20;
/// A fetch waits for new records at least this long for each partition of the consumer. The consumer
/// thus gets at most 1,000 empty responses a second.
const WAIT_PER_PARTITION: Duration = Duration::from_millis(1);

/// The maximum decompressed size of one batch. It limits the memory that a small malicious batch can cost a consumer.
const MAX_DECOMPRESSED_BYTES: usize = 256 << 20;

/// The leader epochs with which a leader checks that the records read so far are still in its log (KIP-320).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FetchEpochs {
    /// The epoch of the last record that was read.
    pub(crate) last_fetched_epoch: Option<i32>,
    /// The leader epoch when reading began. The leader reports records that were lost in later unclean elections.
    pub(crate) seen_leader_epoch: Option<i32>,
}

#[derive(Debug)]
pub(crate) struct FetchResult {
    /// The generation of the fetcher. The consumer drops results from fetchers that it has since replaced.
    pub(crate) generation: u64,
    pub(crate) partition: TopicPartition,
    pub(crate) result: Result<ConsumerRecords, ClientError>,
    /// The offset to continue at.
    pub(crate) next: Offset,
    pub(crate) epochs: FetchEpochs,
    pub(crate) topic_id: Option<TopicId>,
    /// Whether the fetcher has stopped after this result.
    pub(crate) is_last: bool,
}

pub(crate) struct Fetcher {
    pub(crate) client: Client,
    pub(crate) options: ConsumerOptions,
    pub(crate) generation: u64,
    pub(crate) partition: TopicPartition,
    /// The next offset to fetch.
    pub(crate) offset: Offset,
    /// The ID of the topic, so that a recreated topic with the same name is not read by mistake. `None`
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
        let mut backoff = Backoff::without_jitter();
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            let requested_at = Instant::now();
            let result = match self.fetch().await {
                Ok(response) => self.decode(response, requested_at.elapsed()),
                Err(error) => Err(error),
            };

            match result {
                Ok((records, corruption)) => {
                    backoff.reset();
                    wait_reason.clear();

                    // Records before the corrupt ones are returned first.
                    if corruption.is_none() || !records.records.is_empty() {
                        let result = self.fetch_result(Ok(records));
                        if out.send(result).await.is_err() {
                            return;
                        }
                    }

                    let Some((after_batch, error)) = corruption else {
                        continue;
                    };
                    let should_skip = self.options.skip_corrupt;
                    if should_skip {
                        self.offset = after_batch;
                    }
                    let is_last = !should_skip;
                    let failure = FetchResult {
                        is_last,
                        ..self.fetch_result(Err(error))
                    };
                    if out.send(failure).await.is_err() || is_last {
                        return;
                    }
                }
                Err(error) if error.is_retriable() && !error.is_topic_gone() => {
                    wait_reason.set(format!("{}: {error}", self.partition));
                    self.back_off(&mut backoff).await;
                }
                Err(error) => {
                    if error.is_topic_gone() {
                        // Forget the deleted topic, so that a seek or another consumer can use a new one with its name.
                        let _metadata = self.client.refresh().await;
                    }
                    let failure = FetchResult {
                        is_last: true,
                        ..self.fetch_result(Err(error))
                    };
                    let _closed = out.send(failure).await;
                    return;
                }
            }
        }
    }

    /// Retries until one fetch succeeds or `deadline` has passed. A corrupt record is an error only if it is the first.
    pub(crate) async fn fetch_once(
        mut self,
        deadline: Instant,
    ) -> Result<ConsumerRecords, ClientError> {
        let mut backoff = Backoff::without_jitter();
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            let requested_at = Instant::now();
            let error = match self.fetch().await {
                Ok(response) => {
                    return match self.decode(response, requested_at.elapsed())? {
                        (records, Some((_, error))) if records.records.is_empty() => Err(error),
                        (records, _) => Ok(records),
                    };
                }
                Err(error) if error.is_retriable() && !error.is_topic_gone() => error,
                Err(error) => return Err(error),
            };
            if Instant::now() >= deadline {
                return Err(self.client.explain_error(error));
            }

            wait_reason.set(format!("{}: {error}", self.partition));
            self.back_off(&mut backoff).await;
        }
    }

    /// Waits before a retry. The election of a new leader ends the wait early.
    async fn back_off(&self, backoff: &mut Backoff) {
        let leader_change = self.wait_for_new_leader();
        if timeout(backoff.next(), leader_change).await.is_ok() {
            backoff.reset();
        }
    }

    fn fetch_result(&self, result: Result<ConsumerRecords, ClientError>) -> FetchResult {
        FetchResult {
            generation: self.generation,
            partition: self.partition.clone(),
            result,
            next: self.offset,
            epochs: self.epochs,
            topic_id: self.topic_id,
            is_last: false,
        }
    }

    /// Looks up the address of the partition's leader and its leader epoch. Also sets `topic_id` if it is unknown.
    async fn leader(&mut self) -> Result<(Endpoint, i32), ClientError> {
        let TopicPartition { topic, partition } = &self.partition;
        let mut metadata = self.client.metadata();
        if metadata.leader(topic, *partition).is_none() {
            if let Err(error) = self.client.topic(topic).await {
                // A lagging node may not know the topic yet. Only a lookup by ID shows whether it was deleted.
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
        let no_leader = || ClientError::Connection("the partition has no leader".into());
        metadata.leader(topic, *partition).ok_or_else(no_leader)
    }

    async fn wait_for_new_leader(&self) {
        let TopicPartition { topic, partition } = &self.partition;
        let epoch = self.leader_epoch;
        self.client
            .wait_for_new_leader(topic, *partition, epoch)
            .await;
    }

    async fn fetch(&mut self) -> Result<v1::FetchResponse, ClientError> {
        let is_first = self.topic_id.is_none();
        let result = self.fetch_from_leader().await;

        // The first request takes the ID from the client's metadata, which may still show an earlier topic with this name.
        let code = result.as_ref().err().and_then(ClientError::code);
        if is_first && code == Some(ErrorCode::InconsistentTopicId) {
            self.topic_id = None;
            self.client.refresh().await?;
            return self.fetch_from_leader().await;
        }
        result
    }

    async fn fetch_from_leader(&mut self) -> Result<v1::FetchResponse, ClientError> {
        use v1::fetch_stream_response::Result as Outcome;

        let (leader, leader_epoch) = self.leader().await?;
        self.leader_epoch = leader_epoch;
        let route = self.client.route_to(&leader);

        let current = self
            .stream
            .take()
            .filter(|(old_route, _)| *old_route == route);
        let mut stream = match current {
            Some((_, stream)) => stream,
            None => {
                let TopicPartition { topic, partition } = &self.partition;
                self.streams
                    .join(route.clone(), topic, *partition, leader_epoch)
                    .await?
            }
        };

        let (fetch, max_wait) = self.fetch_request(leader_epoch);
        let request = v1::FetchStreamRequest {
            request_id: stream.request_ids.next_id(),
            request: Some(fetch),
        };

        let requested_at = Instant::now();
        let leader_change = async {
            sleep(max_wait + SUSPECT_AFTER).await;
            self.wait_for_new_leader().await;
        };
        let result = tokio::select! {
            result = timeout(max_wait + GRACE, stream.call(request)) => result,
            () = leader_change => {
                let message = format!("{}: the leader was replaced", route.address());
                return Err(ClientError::Connection(message));
            }
        };

        let Ok(response) = result else {
            stream.end_if_silent_since(requested_at);
            let message = format!("{}: no response in time", route.address());
            return Err(ClientError::Connection(message));
        };
        match response?.result {
            Some(Outcome::Response(response)) => {
                self.stream = Some((route, stream));
                Ok(response)
            }
            Some(Outcome::Error(error)) => Err(self.with_position(error_info(error))),
            None => Err(ClientError::Protocol("a fetch response is empty".into())),
        }
    }

    /// Adds the partition and the current fetch offset to an error.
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
        // Count this consumer's partitions: each fetcher holds one reference to the streams, and so does the consumer.
        let partitions = (Arc::strong_count(&self.streams) - 1).max(1);
        let share = u32::try_from(CONSUMER_BYTES / partitions).unwrap_or(u32::MAX);
        let min_wait = WAIT_PER_PARTITION * u32::try_from(partitions).unwrap_or(u32::MAX);
        let max_wait = self.options.max_wait.max(min_wait);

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

    /// Decodes the fetched records. If one is corrupt, returns the records before it, together with the offset after its
    /// batch and the error.
    fn decode(
        &mut self,
        response: v1::FetchResponse,
        took: Duration,
    ) -> Result<(ConsumerRecords, Option<(Offset, ClientError)>), ClientError> {
        let TopicPartition { topic, partition } = &self.partition;
        let offset = self.offset;
        if let Some(diverging) = &response.diverging {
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
            .get_or_insert(response.leader_epoch);

        let protocol_error = |error: &dyn std::fmt::Display| {
            ClientError::Protocol(format!("{topic}-{partition}, offset {offset}: {error}"))
        };
        let high_watermark =
            Offset::from_signed(response.high_watermark).map_err(|error| protocol_error(&error))?;
        let batches = Batch::split(Bytes::clone(&response.batches))
            .map_err(|error| protocol_error(&error))?;
        let next_offset =
            Offset::from_signed(response.next_offset).map_err(|error| protocol_error(&error))?;

        let mut records = Vec::new();
        let mut next = next_offset.max(offset);
        let mut corruption = None;
        for batch in batches {
            if let Err((corrupt_offset, reason)) = decode_records(&batch, offset, &mut records) {
                next = corrupt_offset;
                let after_batch = batch.end_offset();
                let error = ClientError::Corrupt {
                    topic: topic.clone(),
                    partition: *partition,
                    offset: corrupt_offset,
                    next: after_batch,
                    reason,
                };
                corruption = Some((after_batch, error));
                break;
            }
            self.epochs.last_fetched_epoch = Some(batch.leader_epoch().to_signed());
        }
        if corruption.is_none() && response.last_epoch.is_some() {
            self.epochs.last_fetched_epoch = response.last_epoch;
        }

        self.offset = next;
        let records = ConsumerRecords {
            topic: topic.clone(),
            partition: *partition,
            records,
            next,
            leader_epoch: self.epochs.last_fetched_epoch.and_then(parse_epoch),
            high_watermark,
            took,
        };
        Ok((records, corruption))
    }
}

fn parse_epoch(number: i32) -> Option<LeaderEpoch> {
    LeaderEpoch::from_signed(number).ok()
}

/// Appends the batch's records from offset `from` onward to `records`. The batch may begin before `from`.
///
/// # Errors
/// The offset of the first record that cannot be decoded, and why. The records before it are added.
fn decode_records(
    batch: &Batch,
    from: Offset,
    records: &mut Vec<Record>,
) -> Result<(), (Offset, BatchError)> {
    let mut next = batch.base_offset();
    let results = batch.iter(MAX_DECOMPRESSED_BYTES);
    for result in results.map_err(|error| (next.max(from), error))? {
        let record = result.map_err(|error| (next.max(from), error))?;
        next = record.offset.plus(1);
        if record.offset >= from {
            records.push(record);
        }
    }
    Ok(())
}
