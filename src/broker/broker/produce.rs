//! Produce requests on their way to the replica loop: memory, a look at the records, the topic's codec, and the wait for the answer.

use std::time::Duration;

use quorate_auth::Tenant;
use quorate_config::TopicSettings;
use quorate_net::SharedPermit;
use quorate_record::{Batch, BatchError, InvalidRecord, Record, RecordDefect, RecordSummary};
use quorate_replication::{ProduceError, Produced, check_timestamp};
use quorate_types::{Acks, Timestamp, TimestampType, TopicPartition};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::Broker;
use crate::calls::{AccountedBy, ProduceCall};
use crate::clock::Clock;
use crate::mailbox::Mail;
use crate::metrics::count_error;

/// The most bytes that the records of a batch may have uncompressed, if it is to be recompressed.
const DECOMPRESSED_MAX: usize = 64 << 20;
/// The same if its records are only checked: as much as consumers decompress.
const CHECKED_MAX: usize = 256 << 20;
/// Larger records are checked on a thread of their own. This takes a few milliseconds.
const CHECKED_AT_ONCE: usize = 4 << 20;
/// The leader answers a produce at its timeout. If no answer has come this long after it, the replica loop is
/// blocked.
const ANSWER_GRACE: Duration = Duration::from_millis(500);

/// A produce that is queued for the leader.
pub struct PendingProduce {
    answer: oneshot::Receiver<Result<Produced, ProduceError>>,
    /// The leader has answered by then, unless it is blocked.
    until: Instant,
    broker: Broker,
    /// The lease under which a write with `acks=1` was queued: its partition, its end, and the write's deadline.
    lease: Option<(TopicPartition, Duration, Duration)>,
    invalid_records: Vec<InvalidRecord>,
}

impl PendingProduce {
    /// The records to blame if the answer is [`ProduceError::InvalidRecord`] or [`ProduceError::InvalidTimestamp`] (KIP-467).
    /// Empty if the batch as a whole is malformed.
    pub fn take_invalid_records(&mut self) -> Vec<InvalidRecord> {
        std::mem::take(&mut self.invalid_records)
    }

    /// Waits for the answer, not much longer than the call's timeout.
    ///
    /// # Errors
    /// [`ProduceError`]; [`ProduceError::LeadershipLost`] if the broker stops meanwhile.
    pub async fn wait(self) -> Result<Produced, ProduceError> {
        let answer = self.broker.unless_blocked(self.until, self.answer).await?;
        let produced = answer.unwrap_or(Err(ProduceError::LeadershipLost))?;
        // The process may have stood still with the batch in its queue (M29).
        if let Some((partition, ends, deadline)) = self.lease
            && self.broker.inner.clock.now() > ends
        {
            let renewed = self.broker.wait_for_lease(&partition, deadline).await;
            if !renewed.is_ok_and(|lease| lease.epoch == produced.leader_epoch) {
                return Err(ProduceError::LeadershipLost);
            }
        }
        Ok(produced)
    }
}

impl Broker {
    /// Reserves memory for a produce of `size` bytes that this node appends or forwards. Hold the permit
    /// until the produce is answered. A tenant gets at most its share of the memory, and waits behind no other (SEC-31).
    ///
    /// # Errors
    /// [`ProduceError::Throttled`] if no memory is free within `patience`, or if too many bytes wait for
    /// it already.
    pub async fn reserve_produce_memory(
        &self,
        tenant: &Tenant,
        size: usize,
        patience: Duration,
        accounted_by: AccountedBy,
    ) -> Result<SharedPermit, ProduceError> {
        let inner = &self.inner;
        if let Some(permit) = inner.produce_memory.try_acquire(tenant, size) {
            return Ok(permit);
        }
        let refused = |error| {
            count_error(&error);
            Err(error)
        };
        let _waiting = match accounted_by {
            AccountedBy::Connection => None,
            AccountedBy::Broker => match inner.produce_waiting.try_acquire(tenant, size) {
                Some(waiting) => Some(waiting),
                None => return refused(ProduceError::Throttled),
            },
        };
        let begun = inner.clock.now();
        let acquiring = inner.produce_memory.acquire(tenant, size);
        let memory = timeout(patience, acquiring).await;
        let waited = inner.clock.now().saturating_sub(begun);
        inner.memory_wait.record(waited.as_secs_f64());
        match memory {
            Ok(permit) => Ok(permit),
            Err(_elapsed) => refused(ProduceError::Throttled),
        }
    }

    /// Waits before a request with batches of this size is appended here, if the disk is almost full: at most a second.
    pub async fn wait_for_disk(&self, bytes: usize) {
        self.inner.disk_pressure.wait(bytes).await;
    }

    /// Queues a batch for the partition's leader on this node. Batches keep their order if one task
    /// awaits each call before it makes the next. `memory` is the memory reserved for the batch. The answer
    /// comes within the call's timeout (R3).
    pub async fn submit(&self, mut call: ProduceCall, memory: SharedPermit) -> PendingProduce {
        let inner = &self.inner;
        let (answer, pending) = oneshot::channel();
        let deadline = inner.clock.now() + call.timeout;
        let until = Instant::now() + call.timeout + ANSWER_GRACE;
        let mut lease = None;
        let mut invalid_records = Vec::new();
        let prepared = async {
            let ready = self
                .prepare(
                    &call.partition,
                    call.batch,
                    memory,
                    deadline,
                    &mut invalid_records,
                )
                .await?;
            if call.acks != Acks::All {
                let held = self.wait_for_lease(&call.partition, deadline).await?;
                lease =
                    (call.acks == Acks::Leader).then_some((call.partition, held.until, deadline));
            }
            Ok(ready)
        };
        match prepared.await {
            Ok((batch, permit)) => {
                call.batch = batch;
                let mail = Mail::Produce {
                    call,
                    deadline,
                    answer,
                    permit,
                    sent: inner.clock.now(),
                };
                // If the replica loop has stopped, or its mailbox stays full, the mail is dropped together with
                // `answer`, and the caller gets an error.
                let _dropped = self.unless_blocked(until, inner.mailbox.send(mail)).await;
            }
            Err(error) => {
                count_error(&error);
                let _gone = answer.send(Err(error));
            }
        }
        PendingProduce {
            answer: pending,
            until,
            broker: self.clone(),
            lease,
            invalid_records,
        }
    }

    /// Checks the records of a batch, and corrects the batch's highest timestamp. Recompresses it if the topic's
    /// `compression.type` names another codec, and reserves more memory if the batch has grown.
    async fn prepare(
        &self,
        partition: &TopicPartition,
        received: Batch,
        held: SharedPermit,
        deadline: Duration,
        invalid_records: &mut Vec<InvalidRecord>,
    ) -> Result<(Batch, SharedPermit), ProduceError> {
        let (batch, found) = self.check_records(received).await?;
        let image = self.inner.quorum.image();
        let Some(topic) = image.topic(partition.topic_id) else {
            return Ok((batch, held));
        };
        let limit = topic.settings.max_message_bytes;
        self.check_for_topic(&batch, found, &topic.settings, invalid_records)
            .await?;
        let codec = topic
            .settings
            .compression
            .unwrap_or(batch.header().compression);
        if codec == batch.header().compression {
            return Ok((batch, held));
        }
        let level = topic.settings.compression_level();
        let recompress = move || batch.recompressed(codec, level, DECOMPRESSED_MAX);
        let batch = self.run_blocking(recompress).await?;
        let size = batch.size();
        if size > limit as usize {
            return Err(ProduceError::TooLarge { size, limit });
        }
        let inner = &self.inner;
        let tenant = held.tenant().clone();
        let permit = match grow(held, size) {
            Some(permit) => permit,
            None => {
                let patience = deadline.saturating_sub(inner.clock.now());
                self.reserve_produce_memory(&tenant, size, patience, AccountedBy::Broker)
                    .await?
            }
        };
        Ok((batch, permit))
    }

    /// Refuses a batch with records that are too old or lack a key that the topic needs. Lists these records, and those with
    /// a timestamp too far in the future. The leader refuses the latter, because it acknowledges a duplicate whatever its time.
    async fn check_for_topic(
        &self,
        batch: &Batch,
        summary: RecordSummary,
        settings: &TopicSettings,
        invalid_records: &mut Vec<InvalidRecord>,
    ) -> Result<(), ProduceError> {
        let lacks_keys = settings.cleanup.compacts && !summary.has_all_keys;
        let wall = Clock::wall();
        let age = check_age(settings, wall, summary.min_timestamp);
        if !lacks_keys
            && age.is_ok()
            && check_timestamp(settings, wall, summary.max_timestamp).is_ok()
        {
            return Ok(());
        }

        let now = self.time().max(wall);
        let find_defect = {
            let settings = settings.clone();
            move |record: &Record| {
                if lacks_keys && record.key.is_none() {
                    return Some(RecordDefect::NoKey);
                }
                // A timestamp of -1 means that the record has none.
                let timestamp = Some(record.timestamp).filter(|time| time.millis() != -1);
                let refusal = check_timestamp(&settings, now, record.timestamp)
                    .and(check_age(&settings, wall, timestamp))
                    .err();
                refusal.map(|_| RecordDefect::Timestamp)
            }
        };
        let batch = batch.clone();
        let list = move || batch.invalid_records(DECOMPRESSED_MAX, find_defect);
        // The answer does not depend on the list, so a batch that is too large to decompress gets none.
        *invalid_records = self.run_blocking(list).await.unwrap_or_default();

        // As in Kafka, an invalid timestamp determines the error code.
        age?;
        if lacks_keys {
            check_timestamp(settings, now, summary.max_timestamp)?;
            let why = RecordDefect::NoKey.message();
            return Err(ProduceError::InvalidRecord(why.to_owned()));
        }
        Ok(())
    }

    async fn check_records(&self, received: Batch) -> Result<(Batch, RecordSummary), ProduceError> {
        let (batch, found) = match received.check_records(CHECKED_AT_ONCE) {
            Err(BatchError::TooLarge { .. }) => {
                let check = move || Ok((received.check_records(CHECKED_MAX)?, received));
                let (found, batch) = self.run_blocking(check).await?;
                (batch, found)
            }
            found => (received, found.map_err(|error| invalid(&error))?),
        };
        Ok((batch.with_max_timestamp(found.max_timestamp), found))
    }

    /// Runs what would keep the other tasks of this thread waiting. Only a few batches take up time and memory at once.
    async fn run_blocking<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> Result<T, BatchError> + Send + 'static,
    ) -> Result<T, ProduceError> {
        let done = self
            .inner
            .recompressions
            .run(run)
            .await
            .map_err(|_panicked| ProduceError::LeadershipLost)?;
        done.map_err(|error| invalid(&error))
    }
}

/// Refuses a batch whose oldest record is older than `message.timestamp.before.max.ms` allows (KIP-937).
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

/// Grows a permit to `size` bytes. If the memory is not free, releases the permit and returns `None`:
/// two produces that each keep memory while they wait for more would block each other.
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
        let held = || memory.try_acquire(&Tenant::Privileged, 4).unwrap();
        let more = grow(held(), 7).unwrap();
        assert_eq!(memory.used(), 7);
        drop(more);
        let same = grow(held(), 2).unwrap();
        assert_eq!(memory.used(), 4);
        assert!(grow(held(), 7).is_none());
        assert_eq!(memory.used(), 4);
        drop(same);
    }
}
