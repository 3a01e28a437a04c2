//! Turns the records of a request into one batch for each partition, and maps the results of the batches back to the records.

use std::collections::BTreeMap;

use quorate_macros::boxed;
use quorate_metadata::Topic;
use quorate_record::{
    Batch, BatchBuilder, Compression, InputRecord, ProducerTag, partition_for_key,
};
use quorate_replication::Produced;
use quorate_types::{ErrorCode, Offset, PartitionId, RequestError, Timestamp, TopicPartition};
use quorate_wire::ErrorInfo;

use crate::caller::Writes;

/// The maximum number of partitions that an error lists as written. Its metadata must fit into the response's headers.
const MAX_LISTED_PARTITIONS: usize = 500;

/// The partitions that the records of a request may go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spread {
    /// Any number of partitions.
    Any,
    /// One partition, which the request must determine. A conditional write needs this (R22).
    OnePartition,
}

/// The batches into which the records of a request have gone.
#[derive(Default)]
pub struct Placement {
    /// The partition of each batch.
    partitions: Vec<PartitionId>,
    /// For each record, the index of its batch and its position in that.
    records: Vec<(u32, u32)>,
}

impl Placement {
    /// The partition of each batch.
    pub fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// The partition and the offset or error of each record, given the result of each batch.
    pub fn record_results<'a>(
        &'a self,
        results: &'a [Result<Produced, RequestError>],
    ) -> impl Iterator<Item = (PartitionId, Result<Option<Offset>, &'a RequestError>)> {
        self.records.iter().map(|&(batch, position)| {
            let result = results[batch as usize].as_ref();
            let offset = result.map(|produced| Some(produced.base_offset?.plus(position.into())));
            (self.partitions[batch as usize], offset)
        })
    }

    /// The error of the first batch that has failed, as the error of the whole request.
    pub fn first_error(&self, results: &[Result<Produced, RequestError>]) -> Option<ErrorInfo> {
        assert_eq!(
            results.len(),
            self.partitions.len(),
            "a batch without a result would count as written"
        );
        let batches = || self.partitions.iter().zip(results);
        let (partition, error) =
            batches().find_map(|(partition, result)| Some((partition, result.as_ref().err()?)))?;
        let mut error = ErrorInfo::from(error.clone());
        if results.len() == 1 {
            return Some(error);
        }

        error.message = format!("partition {partition}: {}", error.message);
        error.set("partition", partition);
        let written: Vec<_> = batches()
            .filter(|(_, result)| result.is_ok())
            .map(|(id, _)| id.to_string())
            .collect();
        if !written.is_empty() {
            error.message += &format!(
                "; the records for {} other partitions were written",
                written.len()
            );
            let listed = &written[..written.len().min(MAX_LISTED_PARTITIONS)];
            error.set("written_partitions", listed.join(","));
        }

        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        if !written.is_empty() || errors.any(RequestError::may_have_been_written) {
            error.set("outcome", "unknown");
        }
        Some(error)
    }
}

/// The error for a conditional write that could go to several partitions.
pub fn undetermined_partition() -> RequestError {
    RequestError::invalid(
        "a conditional write must go to one partition; specify the partition, or give all records the same key",
    )
}

/// Gives each record one of `count` partitions. See [`Writes::split`]. `any_partition` is the last resort.
pub(super) fn assign_partitions(
    records: &mut [InputRecord],
    count: u32,
    spread: Spread,
    any_partition: impl FnOnce() -> PartitionId,
) -> Result<(), RequestError> {
    for record in &mut *records {
        let by_key = || Some(partition_for_key(record.key.as_deref()?, count));
        record.partition = record.partition.or_else(by_key);
    }

    let mut chosen = records.iter().filter_map(|record| record.partition);
    let first = chosen.next().or((count == 1).then_some(PartitionId::ZERO));
    let for_others = match first {
        Some(first) if chosen.all(|partition| partition == first) => first,
        _ if spread == Spread::OnePartition => return Err(undetermined_partition()),
        _ => any_partition(),
    };
    for record in records {
        record.partition.get_or_insert(for_others);
    }
    Ok(())
}

impl<'a> Writes<'a> {
    /// Chooses the partition for records that have neither a partition nor a key. It changes with each call.
    pub fn next_partition(self, topic: &Topic) -> PartitionId {
        self.gateway.round_robin_partition(topic.partitions)
    }

    /// The timestamp for records that arrive without one (R15). See [`quorate_broker::Broker::record_time`].
    ///
    /// # Errors
    /// `BROKER_NOT_AVAILABLE` if this node has only its own clock.
    pub async fn record_time(self) -> Result<Timestamp, RequestError> {
        let time = self.gateway.broker().record_time().await;
        time.map_err(|error| RequestError::new(error.code(), error.to_string()))
    }

    /// Encodes at least one record as an uncompressed batch.
    ///
    /// # Errors
    /// Those of [`Self::record_time`], if a record has no timestamp.
    pub async fn build_batch(
        self,
        records: impl Iterator<Item = InputRecord>,
        producer: Option<ProducerTag>,
    ) -> Result<Batch, RequestError> {
        let mut builder = BatchBuilder::new(Compression::None);
        let mut now = None;
        if let Some(tag) = producer {
            builder = builder.producer(tag);
            if tag.id.is_request_key() {
                builder = builder.base_timestamp(*now.insert(self.record_time().await?));
            }
        }

        for record in records {
            let timestamp = match record.timestamp.or(now) {
                Some(timestamp) => timestamp,
                None => *now.insert(self.record_time().await?),
            };
            let key = record.key.as_deref();
            builder.push(timestamp, key, record.value.as_deref(), &record.headers);
        }
        Ok(builder.build())
    }

    /// Distributes records among the partitions of a topic, unless they name their partition. A record with a key goes where
    /// Kafka's default partitioner sends it. The others follow if those all have the same partition.
    ///
    /// # Errors
    /// The failures of single partitions that can be foreseen, so that they cause no partial write.
    #[boxed('a)]
    pub async fn split(
        self,
        topic: &Topic,
        mut records: Vec<InputRecord>,
        spread: Spread,
    ) -> Result<(Vec<(TopicPartition, Batch)>, Placement), RequestError> {
        let next_partition = || self.next_partition(topic);
        assign_partitions(&mut records, topic.partitions, spread, next_partition)?;
        self.encode(topic, records, None).await
    }

    /// Builds one batch for each partition from records that have their partitions.
    pub(super) async fn encode(
        self,
        topic: &Topic,
        records: Vec<InputRecord>,
        producer: Option<ProducerTag>,
    ) -> Result<(Vec<(TopicPartition, Batch)>, Placement), RequestError> {
        let mut placement = Placement::default();
        let mut indexes = BTreeMap::new();
        let mut lists: Vec<Vec<InputRecord>> = Vec::new();
        for record in records {
            let partition = record.partition.unwrap_or(PartitionId::ZERO);
            let index = *indexes.entry(partition).or_insert_with(|| {
                placement.partitions.push(partition);
                lists.push(Vec::new());
                lists.len() - 1
            });
            placement
                .records
                .push((index as u32, lists[index].len() as u32));
            lists[index].push(record);
        }

        let mut batches = Vec::with_capacity(lists.len());
        for (partition, records) in placement.partitions.iter().zip(lists) {
            let id = TopicPartition::new(topic.id, *partition);
            if partition.get() >= topic.partitions {
                self.find_partition(topic, id).await?;
            }

            let batch = self.build_batch(records.into_iter(), producer).await?;
            let limit = topic.settings.max_message_bytes as usize;
            if placement.partitions.len() > 1
                && batch.size() > limit
                && topic.settings.compression.is_none()
            {
                let message = format!(
                    "the records for partition {partition} have {} bytes, but the topic's max.message.bytes is {limit}",
                    batch.size()
                );
                return Err(RequestError::new(ErrorCode::MessageTooLarge, message));
            }
            batches.push((id, batch));
        }
        Ok((batches, placement))
    }
}
