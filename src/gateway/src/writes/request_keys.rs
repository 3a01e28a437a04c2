//! Builds the batches of a request that has an idempotency key, so that a retry reaches the same partitions (R25).

use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_broker::ProduceCall;
use quorate_macros::boxed;
use quorate_metadata::Topic;
use quorate_record::{Batch, InputRecord, REQUEST_KEY_LIFETIME, RequestKey, RequestKeyError};
use quorate_types::{Offset, ProducerOwner, RequestError, TopicPartition};

use crate::caller::Writes;
use crate::writes::local::produce_error;
use crate::writes::partitioning::{Placement, Spread, assign_partitions};
use crate::writes::producers::producer_owner;
use crate::writes::{CONCURRENT_WRITES, Retries};

/// An offset at which no log ends. A write that expects it is never appended (R22).
pub const UNREACHABLE_END: Offset = Offset::new(i64::MAX as u64);

/// For how long after a topic has grown a request may repeat one from before. It leaves room for differences between clocks.
const GROWTH_WINDOW_MS: i64 = 2 * REQUEST_KEY_LIFETIME.as_millis() as i64;

/// The number of a topic's partitions in which a node looks for another request with the same key.
const MAX_SEARCHED_PARTITIONS: usize = 256;

impl<'a> Writes<'a> {
    /// Like [`Self::split`], but each batch is appended only once, however often the caller sends the same records with the
    /// same `key`. If the topic has grown recently, this asks leaders for an earlier attempt, with `timeout` and `retries`.
    ///
    /// # Errors
    /// Those of [`Self::split`], and the retriable ones of [`Self::write`]; `IDEMPOTENCY_KEY_REUSED` if a replica on this
    /// node has the key with other records. Nothing has been appended.
    #[boxed('a)]
    pub async fn split_with_key(
        self,
        topic: &Topic,
        mut records: Vec<InputRecord>,
        spread: Spread,
        key: &str,
        timeout: Duration,
        retries: Retries<'_>,
    ) -> Result<(Vec<(TopicPartition, Batch)>, Placement), RequestError> {
        let owner = producer_owner(self.caller).unwrap_or(ProducerOwner::NOBODY);
        let key = RequestKey::new(owner, self.caller.login().principal.as_str(), key);
        let assign = |records: &mut [InputRecord], count| {
            assign_partitions(records, count, spread, || key.partition(count))
        };

        // A leader sees only the keys of its own partition, and other records may have gone to another one.
        let mut other_tag = None;
        if topic.partitions > 1 {
            let partitions = topic.partition_ids().take(MAX_SEARCHED_PARTITIONS);
            let broker = self.gateway.broker();
            let search = broker.find_request_key(partitions.collect(), key);
            other_tag = tokio::time::timeout(timeout / 4, search)
                .await
                .unwrap_or_default();
        }

        let now = self.record_time().await?;
        for growth in &topic.growths {
            if now.millis().saturating_sub(growth.time.millis()) > GROWTH_WINDOW_MS {
                continue;
            }
            let mut earlier = records.clone();
            let exists =
                |record: &InputRecord| record.partition.is_some_and(|id| id.get() < growth.from);
            if assign(&mut earlier, growth.from).is_err() || !earlier.iter().all(exists) {
                continue;
            }

            let tag = key.tag(&earlier);
            other_tag.take_if(|other| *other == tag);
            let (batches, placement) = match self.encode(topic, earlier, Some(tag)).await {
                Err(error) if !error.code.is_retriable() => continue,
                result => result?,
            };
            if self.has_any(topic, &batches, timeout, retries).await? {
                return Ok((batches, placement));
            }
        }

        assign(&mut records, topic.partitions)?;
        let tag = key.tag(&records);
        if other_tag.is_some_and(|other| other != tag) {
            return Err(produce_error(&RequestKeyError::Reused.into()));
        }
        self.encode(topic, records, Some(tag)).await
    }

    /// Whether any of the batches is in its log already. A leader recognizes a duplicate before it checks a condition.
    async fn has_any(
        self,
        topic: &Topic,
        batches: &[(TopicPartition, Batch)],
        timeout: Duration,
        retries: Retries<'_>,
    ) -> Result<bool, RequestError> {
        let probes = stream::iter(batches.to_vec()).map(|(partition, batch)| {
            let call = ProduceCall {
                expected_end: Some(UNREACHABLE_END),
                ..ProduceCall::new(partition, batch, timeout)
            };
            self.write(topic, call, retries)
        });

        let mut results = probes.buffer_unordered(CONCURRENT_WRITES);
        while let Some(result) = results.next().await {
            match result {
                Ok(_) => return Ok(true),
                Err(error) if error.code.is_retriable() || error.may_have_been_written() => {
                    return Err(error);
                }
                Err(_) => {}
            }
        }
        Ok(false)
    }
}
