//! The path of a produce request to the replica loop: reserving memory, validating the records, recompressing them with
//! the topic's codec, and waiting for the response.

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Tenant;
use quorate_config::TopicSettings;
use quorate_metadata::MetadataImage;
use quorate_net::SharedPermit;
use quorate_record::{
    Batch, BatchError, CommonPrefixes, InvalidRecord, MAX_INVALID_RECORDS, Record, RecordDefect,
    RecordSummary,
};
use quorate_replication::{ProduceError, Produced, check_timestamp};
use quorate_types::{Acks, Timestamp, TimestampType, TopicId, TopicPartition};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Broker;
use crate::calls::{AccountedBy, ProduceCall, SizeLimit};
use crate::clock::Clock;
use crate::metrics::count_error;
use crate::replicas::mailbox::Mail;
use crate::schemas::SchemaCache;
use crate::schemas::validation::{Rejection, are_prefixes_enough, find_rejection};

/// The maximum uncompressed size of a batch that is recompressed.
const DECOMPRESSED_MAX: usize = 64 << 20;
/// The maximum uncompressed size of a batch that is only validated. Consumers have the same limit.
const VALIDATED_MAX: usize = 256 << 20;
/// The maximum uncompressed size that is validated inline, which takes a few milliseconds. Larger batches are validated
/// on a blocking thread.
const VALIDATED_INLINE_MAX: usize = 4 << 20;
/// The leader responds to a produce request by its timeout. If there is no response this much later, the replica loop is
/// blocked.
const ANSWER_GRACE: Duration = Duration::from_millis(500);

/// A produce request that has been queued for the leader.
pub struct PendingProduce {
    reply_rx: oneshot::Receiver<Result<Produced, ProduceError>>,
    /// The time by which the leader will have responded, unless it is blocked.
    until: Instant,
    broker: Broker,
    /// Set for a write with `acks=1`.
    lease: Option<WriteLease>,
    invalid_records: Vec<InvalidRecord>,
}

/// The lease under which a write was queued: the time during which this node cannot be replaced as unreachable.
struct WriteLease {
    partition: TopicPartition,
    expires_at: Duration,
    /// The write's deadline, which limits the wait for a renewal.
    deadline: Duration,
}

impl PendingProduce {
    /// The offending records if the result is [`ProduceError::InvalidRecord`] or [`ProduceError::InvalidTimestamp`]
    /// (KIP-467). Empty if the batch as a whole is malformed.
    pub fn take_invalid_records(&mut self) -> Vec<InvalidRecord> {
        std::mem::take(&mut self.invalid_records)
    }

    /// Waits for the response, for at most slightly longer than the call's timeout.
    ///
    /// # Errors
    /// [`ProduceError`]; [`ProduceError::LeadershipLost`] if the broker stops meanwhile.
    pub async fn wait(self) -> Result<Produced, ProduceError> {
        let answer = self
            .broker
            .wait_unless_blocked(self.until, self.reply_rx)
            .await?;
        let produced = answer.unwrap_or(Err(ProduceError::LeadershipLost))?;

        // If the process was paused while the batch was queued, the lease may have expired before the append (M29).
        if let Some(lease) = self.lease
            && self.broker.inner.clock.now() > lease.expires_at
        {
            let renewal = self
                .broker
                .wait_for_lease(&lease.partition, lease.deadline)
                .await;
            if !renewal.is_ok_and(|lease| lease.epoch == produced.leader_epoch) {
                return Err(ProduceError::LeadershipLost);
            }
        }
        Ok(produced)
    }
}

impl Broker {
    /// Reserves memory for a batch of `size` bytes that this node appends or forwards. Hold the permit until the response.
    /// A tenant (a user, if ACLs are enforced) gets at most its share of the memory, and never waits behind another tenant
    /// (SEC-31).
    ///
    /// # Errors
    /// [`ProduceError::Throttled`] if no memory becomes free within `max_wait`, or if too many bytes are already waiting.
    pub async fn reserve_produce_memory(
        &self,
        tenant: &Tenant,
        size: usize,
        max_wait: Duration,
        accounted_by: AccountedBy,
    ) -> Result<SharedPermit, ProduceError> {
        let inner = &self.inner;
        if let Some(permit) = inner.produce_memory.try_acquire(tenant, size) {
            return Ok(permit);
        }

        let reject = |error| {
            count_error(&error);
            Err(error)
        };
        let _waiting = match accounted_by {
            AccountedBy::Connection => None,
            AccountedBy::Broker => match inner.produce_waiting.try_acquire(tenant, size) {
                Some(waiting) => Some(waiting),
                None => return reject(ProduceError::Throttled),
            },
        };

        let start = inner.clock.now();
        let acquire = inner.produce_memory.acquire(tenant, size);
        let memory = timeout(max_wait, acquire).await;
        let wait_time = inner.clock.now().saturating_sub(start);
        inner.memory_wait.record(wait_time.as_secs_f64());

        match memory {
            Ok(permit) => Ok(permit),
            Err(_elapsed) => reject(ProduceError::Throttled),
        }
    }

    /// Throttles a request with `bytes` of batches for up to a second if the disk is almost full.
    pub async fn wait_for_disk(&self, bytes: usize) {
        self.inner.disk_pressure.wait(bytes).await;
    }

    /// Queues a batch for the partition's leader on this node. Batches keep their order if one task awaits each call
    /// before it makes the next. `memory` is the batch's reservation. The response arrives within the call's timeout (R3).
    pub async fn submit(&self, mut call: ProduceCall, memory: SharedPermit) -> PendingProduce {
        let inner = &self.inner;
        let (reply_tx, reply_rx) = oneshot::channel();
        let deadline = inner.clock.now() + call.timeout;
        let until = Instant::now() + call.timeout + ANSWER_GRACE;

        let hosted = inner.hosted.get(&call.partition);
        let mut lease = None;
        let mut invalid_records = Vec::new();
        let preparation = async {
            let (batch, permit) = self
                .prepare(
                    &call.partition,
                    call.batch,
                    call.size_limit,
                    memory,
                    deadline,
                    &mut invalid_records,
                )
                .await?;
            if call.acks != Acks::All {
                let expires_at = self.wait_for_lease(&call.partition, deadline).await?.until;
                if call.acks == Acks::Leader {
                    lease = Some(WriteLease {
                        partition: call.partition,
                        expires_at,
                        deadline,
                    });
                }
            }
            let turn = self.take_turn(hosted.as_ref(), &batch, call.key_unchanged_since, until);
            let turn = turn.await?;
            Ok((batch, permit, turn))
        };

        match preparation.await {
            Ok((batch, permit, turn)) => {
                call.batch = batch;
                let mailbox = inner.mailboxes.of(&call.partition);
                let mail = Mail::Produce {
                    call,
                    key_scan: turn.key_scan.map(Box::new),
                    deadline,
                    reply_tx,
                    permit,
                    sent: inner.clock.now(),
                };
                // If the replica loop has stopped, or its mailbox stays full, the mail is dropped together with
                // `reply_tx`, and the caller gets an error.
                let _dropped = self.wait_unless_blocked(until, mailbox.send(mail)).await;
                drop(turn);
            }
            Err(error) => {
                count_error(&error);
                let _gone = reply_tx.send(Err(error));
            }
        }

        PendingProduce {
            reply_rx,
            until,
            broker: self.clone(),
            lease,
            invalid_records,
        }
    }

    /// Validates the records of a batch and corrects its maximum timestamp. If the topic's `compression.type` names another
    /// codec, recompresses the batch and reserves more memory if it has grown.
    async fn prepare(
        &self,
        partition: &TopicPartition,
        batch: Batch,
        size_limit: SizeLimit,
        memory: SharedPermit,
        deadline: Duration,
        invalid_records: &mut Vec<InvalidRecord>,
    ) -> Result<(Batch, SharedPermit), ProduceError> {
        let image = self.inner.quorum.image();
        let topic = image.topic(partition.topic_id);
        // Dead letters keep the schemas of the topic that they come from.
        let has_validation = size_limit == SizeLimit::Topic
            && topic.is_some_and(|topic| topic.settings.validates_schemas());
        let (batch, summary, prefixes) = self.check_records(batch, has_validation).await?;
        let Some(topic) = topic else {
            return Ok((batch, memory));
        };

        let limit = size_limit.bytes(&topic.settings);
        self.check_for_topic(&batch, summary, &topic.settings, invalid_records)
            .await?;
        if prefixes.is_some_and(|prefixes| !are_prefixes_enough(prefixes, topic, image.schemas())) {
            Box::pin(self.check_schemas(&batch, summary, topic.id, invalid_records)).await?;
        }

        let codec = topic
            .settings
            .compression
            .unwrap_or(batch.header().compression);
        if codec == batch.header().compression {
            return Ok((batch, memory));
        }

        let level = topic.settings.compression_level();
        let recompress = move || batch.recompressed(codec, level, DECOMPRESSED_MAX);
        let batch = self.run_blocking(recompress).await?;
        let size = batch.size();
        if size > limit as usize {
            return Err(ProduceError::TooLarge { size, limit });
        }

        let inner = &self.inner;
        let tenant = memory.tenant().clone();
        let permit = match grow(memory, size) {
            Some(permit) => permit,
            None => {
                let max_wait = deadline.saturating_sub(inner.clock.now());
                self.reserve_produce_memory(&tenant, size, max_wait, AccountedBy::Broker)
                    .await?
            }
        };
        Ok((batch, permit))
    }

    /// Rejects a batch whose records are too old or lack a key that the topic requires, and adds those records to
    /// `invalid_records`. Records with a timestamp too far in the future are added too, but the replica loop rejects
    /// them: only it can tell whether the batch is a retry, which must be acknowledged regardless of its timestamp.
    async fn check_for_topic(
        &self,
        batch: &Batch,
        summary: RecordSummary,
        settings: &TopicSettings,
        invalid_records: &mut Vec<InvalidRecord>,
    ) -> Result<(), ProduceError> {
        let lacks_keys = settings.cleanup.compacts && !summary.has_all_keys;
        let wall = Clock::wall();
        let is_timely = check_age(settings, wall, summary.min_timestamp).is_ok()
            && check_timestamp(settings, wall, summary.max_timestamp).is_ok();
        if !is_timely || settings.timestamp_type == TimestampType::LogAppendTime {
            self.wait_for_time().await;
        }
        if is_timely && !lacks_keys {
            return Ok(());
        }

        // This node's clock may be wrong, so it rejects a timestamp only if the cluster time does too (R1).
        let time = self.cluster_time();
        let earliest = time
            .undisputed()
            .map_or(Timestamp::from_millis(i64::MIN), |time| time.min(wall));
        let latest = time
            .latest()
            .map_or(Timestamp::from_millis(i64::MAX), |time| time.max(wall));
        let age_check = check_age(settings, earliest, summary.min_timestamp);
        let future_check = check_timestamp(settings, latest, summary.max_timestamp);
        if !lacks_keys && age_check.is_ok() && future_check.is_ok() {
            return Ok(());
        }

        let find_defect = {
            let settings = settings.clone();
            move |record: &Record| {
                if lacks_keys && record.key.is_none() {
                    return Some(RecordDefect::NoKey);
                }
                // A timestamp of -1 means that the record has none.
                let timestamp = Some(record.timestamp).filter(|time| time.millis() != -1);
                let refusal = check_timestamp(&settings, latest, record.timestamp)
                    .and(check_age(&settings, earliest, timestamp))
                    .err();
                refusal.map(|_| RecordDefect::Timestamp)
            }
        };
        let batch = batch.clone();
        let list = move || batch.invalid_records(DECOMPRESSED_MAX, find_defect);
        // The list is optional, so it stays empty for a batch that is too large to decompress.
        *invalid_records = self.run_blocking(list).await.unwrap_or_default();

        // As in Kafka, the error for an invalid timestamp takes precedence over the error for a missing key.
        age_check?;
        if lacks_keys {
            future_check?;
            let why = RecordDefect::NoKey.message();
            return Err(ProduceError::InvalidRecord(why.to_owned()));
        }
        Ok(())
    }

    /// Rejects a batch with records that fail the topic's schema validation, and lists them in `invalid_records` (SR-18).
    async fn check_schemas(
        &self,
        batch: &Batch,
        summary: RecordSummary,
        topic_id: TopicId,
        invalid_records: &mut Vec<InvalidRecord>,
    ) -> Result<(), ProduceError> {
        let quorum = &self.inner.quorum;
        if self
            .validate(batch, summary, topic_id, quorum.image(), 1)
            .await?
            .is_none()
        {
            return Ok(());
        }

        // The producer may have registered its schema through another node a moment ago (R18).
        let image = quorum
            .fresh_image()
            .await
            .ok_or(ProduceError::UnconfirmedSchema)?;
        match self
            .validate(batch, summary, topic_id, image, MAX_INVALID_RECORDS)
            .await?
        {
            Some(Rejection { records, message }) => {
                *invalid_records = records;
                Err(ProduceError::InvalidRecord(message))
            }
            None => Ok(()),
        }
    }

    /// Finds up to `limit` records that fail the schema validation of the topic in this image.
    async fn validate(
        &self,
        batch: &Batch,
        summary: RecordSummary,
        topic_id: TopicId,
        image: Arc<MetadataImage>,
        limit: usize,
    ) -> Result<Option<Rejection>, ProduceError> {
        let Some(topic) = image.topic(topic_id) else {
            return Ok(None);
        };
        let cache = self.schema_cache();
        if limit == 1 && summary.size <= VALIDATED_INLINE_MAX && !topic.settings.payload_validation
        {
            return find_rejection(
                batch,
                topic,
                image.schemas(),
                cache,
                DECOMPRESSED_MAX,
                limit,
            );
        }

        let batch = batch.clone();
        let topic = topic.clone();
        let cache = cache.clone();
        let find = move || {
            find_rejection(
                &batch,
                &topic,
                image.schemas(),
                &cache,
                DECOMPRESSED_MAX,
                limit,
            )
        };
        let result = self.inner.validations.run(find).await;
        result.map_err(|_panicked| {
            ProduceError::InvalidRecord("the check of its schemas has failed".to_owned())
        })?
    }

    /// The parsed forms of the image's schemas.
    pub fn schema_cache(&self) -> &SchemaCache {
        &self.inner.schema_cache
    }

    /// Checks the format of the records. For a topic with schema validation, it also compares their prefixes.
    async fn check_records(
        &self,
        batch: Batch,
        has_validation: bool,
    ) -> Result<(Batch, RecordSummary, Option<CommonPrefixes>), ProduceError> {
        let check = move |batch: &Batch, limit| {
            if has_validation {
                let (summary, prefixes) = batch.check_records_and_prefixes(limit)?;
                Ok((summary, Some(prefixes)))
            } else {
                Ok((batch.check_records(limit)?, None))
            }
        };

        let ((summary, prefixes), batch) = match check(&batch, VALIDATED_INLINE_MAX) {
            Err(BatchError::TooLarge { .. }) => {
                self.run_blocking(move || Ok((check(&batch, VALIDATED_MAX)?, batch)))
                    .await?
            }
            result => (result.map_err(|error| invalid(&error))?, batch),
        };
        Ok((
            batch.with_max_timestamp(summary.max_timestamp),
            summary,
            prefixes,
        ))
    }

    /// Runs CPU-intensive work on a blocking thread. Only a few batches are processed at once, which bounds the memory.
    async fn run_blocking<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> Result<T, BatchError> + Send + 'static,
    ) -> Result<T, ProduceError> {
        let result = self
            .inner
            .recompressions
            .run(run)
            .await
            .map_err(|_panicked| ProduceError::LeadershipLost)?;
        result.map_err(|error| invalid(&error))
    }
}

/// Rejects a batch whose oldest record is older than `message.timestamp.before.max.ms` allows (KIP-937).
fn check_age(
    settings: &TopicSettings,
    now: Timestamp,
    oldest: Option<Timestamp>,
) -> Result<(), ProduceError> {
    let limit_ms = settings.timestamp_before_max_ms;
    let Some(oldest) = oldest else {
        return Ok(());
    };

    let age_ms = now.millis().saturating_sub(oldest.millis());
    let is_too_old = u64::try_from(age_ms).is_ok_and(|age_ms| age_ms > limit_ms);
    if is_too_old && settings.timestamp_type == TimestampType::CreateTime {
        let time_ms = oldest.millis();
        return Err(ProduceError::TimestampTooOld { time_ms, limit_ms });
    }
    Ok(())
}

fn invalid(error: &BatchError) -> ProduceError {
    ProduceError::InvalidRecord(error.to_string())
}

/// Grows a permit to `size` bytes. If the memory is not free, releases the permit and returns `None`, because two
/// requests that each hold memory while they wait for more could deadlock.
fn grow(mut permit: SharedPermit, size: usize) -> Option<SharedPermit> {
    let missing = size.saturating_sub(permit.units());
    permit.try_grow(missing).then_some(permit)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_net::SharedLimit;

    use super::*;

    #[test]
    fn a_larger_batch_gets_more_memory_or_releases_what_it_had() {
        let memory = SharedLimit::new(10);
        let acquire = || memory.try_acquire(&Tenant::Privileged, 4).unwrap();
        let more = grow(acquire(), 7).unwrap();
        assert_eq!(memory.used(), 7);
        drop(more);
        let same = grow(acquire(), 2).unwrap();
        assert_eq!(memory.used(), 4);
        assert!(grow(acquire(), 7).is_none());
        assert_eq!(memory.used(), 4);
        drop(same);
    }
}
