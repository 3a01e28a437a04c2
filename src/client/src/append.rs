//! Conditional appends, which write records only if the partition's log ends at the offset that the writer expects.
//!
//! Each append is the only batch of a new producer epoch. The leader therefore recognizes its retries (R22), and no sequence
//! numbers have to be tracked from one append to the next.

use std::time::Duration;

use bytes::Bytes;
use quorate_macros::boxed;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::{Batch, BatchBuilder, Compression, ProducerTag};
use quorate_types::{ErrorCode, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Response;

use crate::backoff::Backoff;
use crate::client::{Client, node_error, request_for_leader};
use crate::consumer::types::TopicPartition;
use crate::error::ClientError;
use crate::metadata::refresh::SUSPECT_AFTER;
use crate::producer::ids::ProducerIds;
use crate::producer::types::ProducerRecord;

/// How long a leader may wait for its followers in one attempt.
const ATTEMPT_TIMEOUT_MS: u32 = 10_000;
/// How long to wait for a leader's response beyond [`ATTEMPT_TIMEOUT_MS`].
const GRACE: Duration = Duration::from_secs(1);
/// Leaders remember a producer for at least this long (`producer-id-expiration`), so they recognize every retry.
const MAX_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The largest batch that any topic accepts.
const MAX_BATCH_BYTES: usize = 64 << 20;
/// The maximum number of producer IDs that a client keeps for later appends.
const MAX_IDLE_IDS: usize = 1_024;

/// Options of [`Client::append_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppendOptions {
    /// How long the append is retried (default 120 s, at most an hour).
    pub timeout: Duration,
    /// How the records are compressed (default: no compression).
    pub compression: Compression,
}

impl Default for AppendOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(120),
            compression: Compression::None,
        }
    }
}

/// The result of a successful [`Client::append`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Appended {
    /// The offset of the first record, which is the expected end offset.
    pub offset: Offset,
    /// The offset after the last record, which is the one to expect in the next append.
    pub next: Offset,
}

/// Why [`Client::append`] failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    /// The log does not end at the expected offset. Nothing was written.
    #[error("the partition ends at offset {end}, not at the expected offset {expected}")]
    Conflict {
        /// The end offset that the writer expected.
        expected: Offset,
        /// The actual end offset.
        end: Offset,
    },
    /// The append failed for another reason. Nothing was written.
    #[error(transparent)]
    NotWritten(ClientError),
    /// The cluster gave no definite answer. Either all of the records are written or none. Appending them again with the
    /// same expected offset cannot duplicate them; if that conflicts, read from the offset to see whose records are there.
    #[error("the records may or may not be in the log: {0}")]
    OutcomeUnknown(ClientError),
}

impl Client {
    /// Appends records to a partition if its log ends at `expected_end`. The records are written atomically, as one batch,
    /// so together they must fit in the topic's `max.message.bytes`. The call returns when all in-sync replicas have them.
    ///
    /// Take `expected_end` from the `next` field of [`Self::read`] or of the previous append. Do not compute it from the
    /// offset of the last record, because transaction markers and aborted records also take offsets.
    ///
    /// The call is retried through failovers, and never writes the records twice. If its future is dropped, the records
    /// may or may not be written.
    ///
    /// # Errors
    /// [`AppendError::Conflict`] with the actual end if the log ends elsewhere. The other variants say whether the records
    /// may have been written.
    #[boxed]
    pub async fn append(
        &self,
        partition: &TopicPartition,
        expected_end: Offset,
        records: &[ProducerRecord<'_>],
    ) -> Result<Appended, AppendError> {
        self.append_with(partition, expected_end, records, AppendOptions::default())
            .await
    }

    /// Like [`Self::append`], but with explicit options.
    ///
    /// # Errors
    /// Those of [`Self::append`].
    #[boxed]
    pub async fn append_with(
        &self,
        partition: &TopicPartition,
        expected_end: Offset,
        records: &[ProducerRecord<'_>],
        options: AppendOptions,
    ) -> Result<Appended, AppendError> {
        let deadline = Instant::now() + options.timeout.min(MAX_TIMEOUT);
        let batch = build_batch(partition, records, options.compression);
        let batch = batch.map_err(AppendError::NotWritten)?;
        let appended = Appended {
            offset: expected_end,
            next: expected_end.plus(batch.header().offset_count().into()),
        };

        let mut append = Append {
            client: self,
            partition,
            expected_end,
            batch,
            producer: self.idle_append_ids().lock().pop(),
            is_in_flight: false,
            may_be_written: false,
            last_error: None,
        };
        let result = match timeout_at(deadline, append.run()).await {
            Ok(Ok(())) => Ok(appended),
            Ok(Err(error)) => Err(append.failure(error)),
            Err(_) => Err(append.timed_out()),
        };

        // After any other error, the ID may be unusable, for example because the client's principal has changed.
        if let Ok(_) | Err(AppendError::Conflict { .. }) = result {
            append.release_producer();
        }
        result
    }
}

fn build_batch(
    partition: &TopicPartition,
    records: &[ProducerRecord<'_>],
    compression: Compression,
) -> Result<Batch, ClientError> {
    if records.is_empty() {
        let message = "an append needs at least one record";
        return Err(ClientError::Invalid(message.to_owned()));
    }

    let mut builder = BatchBuilder::new(compression);
    for record in records {
        if let Some(other) = record.partition
            && other != partition.partition
        {
            return Err(ClientError::Invalid(format!(
                "a record for partition {other} cannot be appended to {partition}"
            )));
        }

        let timestamp = record.timestamp.unwrap_or_else(Timestamp::now);
        builder.push(timestamp, record.key, record.value, record.headers);
        if builder.size_estimate() > MAX_BATCH_BYTES {
            let message = "the records are larger than 64 MiB, the maximum for one append";
            let info = ErrorInfo::new(ErrorCode::MessageTooLarge, message);
            return Err(ClientError::Refused(info));
        }
    }
    Ok(builder.build())
}

/// One append, over all of its attempts.
struct Append<'a> {
    client: &'a Client,
    partition: &'a TopicPartition,
    expected_end: Offset,
    batch: Batch,
    /// The producer ID and epoch. No concurrent append uses this ID, because its epoch would fence this one.
    producer: Option<(ProducerId, ProducerEpoch)>,
    /// Whether an attempt is waiting for its response.
    is_in_flight: bool,
    /// Whether an attempt that has ended may have written the batch.
    may_be_written: bool,
    /// Why the last attempt failed.
    last_error: Option<ClientError>,
}

impl Append<'_> {
    /// Sends the batch until a leader accepts or refuses it.
    async fn run(&mut self) -> Result<(), ClientError> {
        let TopicPartition { topic, partition } = self.partition;
        let topic_id = self
            .client
            .topic_with_partition(topic, *partition)
            .await?
            .id;
        let (id, epoch) = self.producer().await?;

        let batch = self.batch.clone().with_producer(ProducerTag {
            id,
            epoch,
            base_sequence: Sequence::ZERO,
        });
        let request = v1::ProduceRequest {
            topic: topic.clone(),
            // The offset is meaningless in a recreated topic with the same name.
            topic_id: Some(Bytes::copy_from_slice(topic_id.as_bytes())),
            partition: Some(partition.to_signed()),
            payload: Some(Payload::Batch(batch.bytes().clone())),
            timeout_ms: ATTEMPT_TIMEOUT_MS,
            expected_end_offset: Some(self.expected_end.to_signed()),
            ..v1::ProduceRequest::default()
        };

        let mut backoff = Backoff::new();
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            let epochs_hash = self.client.metadata().epochs_hash;
            let error = match self.attempt(topic_id, &request).await {
                Err(error) if error.is_retriable() && !error.is_topic_gone() => error,
                Err(error) if error.is_topic_gone() => {
                    // Forget the deleted topic, so that the next call can use a new one with its name.
                    let _metadata = self.client.refresh().await;
                    return Err(error);
                }
                result => return result,
            };

            wait_reason.set(&error);
            self.last_error = Some(error);
            let change = self.client.wait_for_leadership_change(epochs_hash);
            let _elapsed = timeout(backoff.next(), change).await;
        }
    }

    /// Returns the producer ID and epoch, and requests an ID if the client had no idle one.
    async fn producer(&mut self) -> Result<(ProducerId, ProducerEpoch), ClientError> {
        let ids = ProducerIds::new(self.client.clone());
        let mut backoff = Backoff::new();
        let mut wait_reason = self.client.new_wait_reason();
        loop {
            if let Some(producer) = self.producer {
                return Ok(producer);
            }

            match ids.current().await {
                Ok(producer) => self.producer = Some(producer),
                Err(error) if error.is_retriable() => {
                    wait_reason.set(&error);
                    self.last_error = Some(error);
                    sleep(backoff.next()).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the request to the current leader once.
    async fn attempt(
        &mut self,
        topic_id: TopicId,
        request: &v1::ProduceRequest,
    ) -> Result<(), ClientError> {
        let client = self.client;
        let TopicPartition { topic, partition } = self.partition;
        let Some((leader, leader_epoch)) = client.metadata().leader(topic, *partition) else {
            // A lagging node may not know the topic yet. Only a lookup by ID shows whether it was deleted.
            if !client.metadata().topics.contains_key(topic) {
                client.check_topic(topic, topic_id, *partition).await?;
            }
            let message = "the partition has no leader";
            return Err(ClientError::Connection(message.to_owned()));
        };

        let route = client.route_to(&leader);
        let address = route.address();
        let mut producer = ProducerClient::new(client.channel(address)?);
        let request = v1::ProduceRequest {
            current_leader_epoch: Some(leader_epoch),
            ..request.clone()
        };
        let time_limit = Duration::from_millis(ATTEMPT_TIMEOUT_MS.into()) + GRACE;
        let leader_change = async {
            sleep(SUSPECT_AFTER).await;
            client
                .wait_for_new_leader(topic, *partition, leader_epoch)
                .await;
        };

        self.is_in_flight = true;
        let result: Result<Response<v1::ProduceResponse>, ClientError> = tokio::select! {
            result = producer.produce(request_for_leader(request, &route)) => {
                result.map_err(|status| node_error(address, status))
            }
            () = sleep(time_limit) => {
                Err(ClientError::Connection(format!("{address}: no response in time")))
            }
            () = leader_change => {
                Err(ClientError::Connection(format!("{address}: the leader was replaced")))
            }
        };
        self.is_in_flight = false;

        client.record_outcome(&route, &result);
        self.may_be_written |= match &result {
            Ok(_) | Err(ClientError::Connection(_)) => true,
            Err(ClientError::Refused(info)) => info.may_have_been_written(),
            Err(_) => false,
        };

        // A node that does not know conditional appends ignores the condition.
        match result?.into_inner().base_offset {
            Some(offset) if offset == self.expected_end.to_signed() => Ok(()),
            _ => Err(ClientError::Protocol(format!(
                "{address} did not append the records at the expected offset; upgrade the node to a \
                 version that supports conditional appends"
            ))),
        }
    }

    /// Classifies the error that ended the append.
    fn failure(&self, error: ClientError) -> AppendError {
        let expected = self.expected_end;
        let end = match &error {
            ClientError::Refused(info) if info.code == ErrorCode::UnexpectedEndOffset => {
                info.log().map(|log| log.end)
            }
            _ => None,
        };

        match end {
            // The leader checks for a duplicate first, so no earlier attempt has been written. But a delayed one could
            // still succeed if the log has yet to reach the expected offset.
            Some(end) if end > expected || !self.may_be_written => {
                AppendError::Conflict { expected, end }
            }
            _ if self.may_be_written || self.is_in_flight => AppendError::OutcomeUnknown(error),
            _ => AppendError::NotWritten(error),
        }
    }

    fn timed_out(&self) -> AppendError {
        let reason = match &self.last_error {
            Some(error) => error.to_string(),
            None => "no response in time".to_owned(),
        };
        self.failure(ClientError::TimedOut(self.client.explain(reason)))
    }

    /// Leaves the producer ID to a later append, with its next epoch.
    fn release_producer(self) {
        let mut idle_ids = self.client.idle_append_ids().lock();
        if let Some((id, epoch)) = self.producer
            && epoch != ProducerEpoch::LAST
            && idle_ids.len() < MAX_IDLE_IDS
        {
            idle_ids.push((id, epoch.next()));
        }
    }
}
