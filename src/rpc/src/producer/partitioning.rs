//! Splits a produce request whose records go to several partitions into one request for each, and merges their results.

use std::collections::BTreeMap;

use quorate_auth::Operation;
use quorate_gateway::{Caller, TopicKey};
use quorate_metadata::Topic;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_record::partition_for_key;
use quorate_types::{ErrorCode, PartitionId};
use quorate_wire::ErrorInfo;

use crate::convert::records::records_to_batch;
use crate::convert::status::{invalid_request, stream_error};
use crate::producer::forwarding::ProduceResult;
use crate::services::GrpcServices;

/// The `partition` of a response whose records went to several partitions.
const SEVERAL_PARTITIONS: i32 = -1;
/// The maximum number of partitions that an error lists as written. Its metadata must fit into the response's headers.
const MAX_LISTED_PARTITIONS: usize = 500;

/// A request as requests for one partition each, which are called its *parts*.
pub(crate) struct SplitRequest {
    pub(crate) parts: Vec<v1::ProduceRequest>,
    pub(crate) placement: Placement,
}

/// Where the records of a request have gone.
#[derive(Default)]
pub(crate) struct Placement {
    /// The partition of each part. Empty if the request was not split, and so is its own only part.
    partitions: Vec<PartitionId>,
    /// For each record, the index of its part and its position in that.
    records: Vec<(u32, u32)>,
    allows_partial: bool,
}

impl Placement {
    pub(crate) fn part_count(&self) -> usize {
        self.partitions.len().max(1)
    }

    /// The partition and the offset or error of each record, given the result of each part.
    pub(crate) fn record_results<'a>(
        &'a self,
        results: &'a [ProduceResult],
    ) -> impl Iterator<Item = (PartitionId, Result<Option<i64>, &'a ErrorInfo>)> {
        self.records.iter().map(|&(part, position)| {
            let result = results[part as usize].as_ref();
            let offset = result.map(|response| Some(response.base_offset? + i64::from(position)));
            (self.partitions[part as usize], offset)
        })
    }

    /// Combines the results of the parts, which must be in their order.
    pub(crate) fn merge(&self, mut results: Vec<ProduceResult>) -> ProduceResult {
        assert_eq!(
            results.len(),
            self.part_count(),
            "a part without a result would count as written"
        );
        if self.partitions.is_empty() {
            return results.swap_remove(0);
        }
        let has_success = results.iter().any(Result::is_ok);
        if !(self.allows_partial && has_success)
            && let Some(error) = self.first_error(&results)
        {
            return Err(error);
        }

        let entries = self.record_results(&results).zip(&self.records);
        let entries = entries.map(|((partition, result), (_, position))| v1::RecordResult {
            partition: partition.to_signed(),
            offset: result.unwrap_or_default(),
            error: result.err().map(|error| match position {
                0 => stream_error(error.clone()),
                _ => stream_error(ErrorInfo::new(error.code, "")),
            }),
        });
        let summary = match &results[..] {
            [Ok(response)] => response.clone(),
            _ => v1::ProduceResponse {
                partition: SEVERAL_PARTITIONS,
                ..v1::ProduceResponse::default()
            },
        };
        Ok(v1::ProduceResponse {
            results: entries.collect(),
            ..summary
        })
    }

    /// The error of the first part that has failed, as the error of the whole request.
    pub(crate) fn first_error(&self, results: &[ProduceResult]) -> Option<ErrorInfo> {
        let parts = || self.partitions.iter().zip(results);
        let (partition, error) =
            parts().find_map(|(partition, result)| Some((partition, result.as_ref().err()?)))?;
        let mut error = error.clone();
        if results.len() == 1 {
            return Some(error);
        }

        error.message = format!("partition {partition}: {}", error.message);
        error
            .metadata
            .insert("partition".to_owned(), partition.to_string());
        let written: Vec<_> = parts()
            .filter(|(_, result)| result.is_ok())
            .map(|(id, _)| id.to_string())
            .collect();
        if !written.is_empty() {
            error.message += &format!(
                "; the records for {} other partitions were written",
                written.len()
            );
            let listed = &written[..written.len().min(MAX_LISTED_PARTITIONS)];
            error
                .metadata
                .insert("written_partitions".to_owned(), listed.join(","));
        }
        if results.iter().any(|result| {
            result
                .as_ref()
                .err()
                .is_none_or(ErrorInfo::may_have_been_written)
        }) {
            error
                .metadata
                .insert("outcome".to_owned(), "unknown".to_owned());
        }
        Some(error)
    }
}

/// Gives the records without a timestamp the cluster time (R15).
pub(crate) async fn fill_timestamps(
    records: &mut [v1::Record],
    caller: &Caller,
) -> Result<(), ErrorInfo> {
    if records.iter().any(|record| record.timestamp_ms.is_none()) {
        let now = caller.logs().record_time().await?;
        for record in records {
            record.timestamp_ms.get_or_insert(now.millis());
        }
    }
    Ok(())
}

pub(crate) fn undetermined_partition() -> ErrorInfo {
    invalid_request(
        "a conditional write must go to one partition; specify the partition, or give all records the same key",
    )
}

impl GrpcServices {
    /// Looks up the topic of a request, and checks that the caller may write to it.
    pub(crate) async fn topic_to_write(
        &self,
        request: &v1::ProduceRequest,
        caller: &Caller,
    ) -> Result<Topic, ErrorInfo> {
        let id = request
            .topic_id
            .as_deref()
            .map(quorate_wire::topic_id_from_proto);
        let key = TopicKey::new(&request.topic, id.transpose().map_err(invalid_request)?);
        Ok(caller
            .topics()
            .for_operation(Operation::Write)
            .find(key)
            .await?)
    }

    /// Splits a request that leaves the partitions of its `records` to this node. Any other request is its own only part.
    pub(crate) async fn split_produce(
        &self,
        mut request: v1::ProduceRequest,
        caller: &Caller,
    ) -> Result<SplitRequest, ErrorInfo> {
        let is_splittable = request.partition.is_none() && request.producer_id.is_none();
        let has_records = |payload: &mut Payload| {
            is_splittable && matches!(payload, Payload::Records(list) if !list.records.is_empty())
        };
        let Some(Payload::Records(list)) = request.payload.take_if(has_records) else {
            return Ok(SplitRequest {
                parts: vec![request],
                placement: Placement::default(),
            });
        };

        let topic = self.topic_to_write(&request, caller).await?;
        let records = list
            .records
            .into_iter()
            .map(|record| (None, record))
            .collect();
        self.split_records(&request, &topic, records, caller).await
    }

    /// Distributes records among the partitions of a topic, unless they name their partition. The parts are copies of
    /// `template` with a batch each.
    ///
    /// # Errors
    /// The failures of single partitions that can be foreseen, so that they cause no partial write.
    pub(crate) async fn split_records(
        &self,
        template: &v1::ProduceRequest,
        topic: &Topic,
        mut records: Vec<(Option<PartitionId>, v1::Record)>,
        caller: &Caller,
    ) -> Result<SplitRequest, ErrorInfo> {
        for (partition, record) in &mut records {
            let by_key = || Some(partition_for_key(record.key.as_deref()?, topic.partitions));
            *partition = partition.or_else(by_key);
        }
        let mut chosen = records.iter().filter_map(|(partition, _)| *partition);
        let first = chosen
            .next()
            .or((topic.partitions == 1).then_some(PartitionId::ZERO));
        let for_others = match first {
            Some(first) if chosen.all(|partition| partition == first) => first,
            _ if template.expected_end_offset.is_some() => return Err(undetermined_partition()),
            _ => caller.logs().next_partition(topic.partitions),
        };

        let mut placement = Placement {
            allows_partial: template.allow_partial,
            ..Placement::default()
        };
        let mut indexes = BTreeMap::new();
        let mut lists: Vec<Vec<v1::Record>> = Vec::new();
        for (partition, record) in records {
            let partition = partition.unwrap_or(for_others);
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

        let mut parts = Vec::with_capacity(lists.len());
        for (partition, mut records) in placement.partitions.iter().zip(lists) {
            if partition.get() >= topic.partitions {
                let topics = caller.topics().for_operation(Operation::Write);
                topics
                    .find_partition(TopicKey::Id(topic.id), *partition)
                    .await?;
            }
            fill_timestamps(&mut records, caller).await?;
            let batch = records_to_batch(template, &records).map_err(invalid_request)?;
            let limit = topic.settings.max_message_bytes as usize;
            if placement.partitions.len() > 1
                && batch.size() > limit
                && topic.settings.compression.is_none()
            {
                let message = format!(
                    "the records for partition {partition} have {} bytes, but the topic's max.message.bytes is {limit}",
                    batch.size()
                );
                return Err(ErrorInfo::new(ErrorCode::MessageTooLarge, message));
            }

            parts.push(v1::ProduceRequest {
                topic_id: Some(topic.id.as_bytes().to_vec().into()),
                partition: Some(partition.to_signed()),
                payload: Some(Payload::Batch(batch.bytes().clone())),
                ..template.clone()
            });
        }
        Ok(SplitRequest { parts, placement })
    }
}
