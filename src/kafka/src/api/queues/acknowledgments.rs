//! Decodes and validates the acknowledgments in ShareFetch and ShareAcknowledge requests.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_gateway::Acknowledgments;
use quorate_queue::AcknowledgeType;
use quorate_types::{ErrorCode, Offset, PartitionId, RequestError, TopicId, TopicPartition};

use crate::api::MessageBudget;
use crate::reader::{Decoded, MAX_ITEMS, Reader};

/// A partition as a request names it. The index may be negative.
pub(super) type RequestedPartition = (TopicId, i32);

/// Outcomes for a range of offsets: either one type for all of them, or one for each.
pub(super) struct AcknowledgmentBatch<'a> {
    first: i64,
    last: i64,
    types: &'a [u8],
}

/// The partitions of a request with their acknowledgments. Those of a partition that is listed twice are joined.
pub(super) type RequestedPartitions<'a> =
    BTreeMap<RequestedPartition, Vec<AcknowledgmentBatch<'a>>>;

pub(super) fn read_topic_id(request: &mut Reader<'_>) -> Decoded<TopicId> {
    Ok(request.topic_id()?.unwrap_or(TopicId::from_bytes([0; 16])))
}

pub(super) fn read_partitions<'a>(request: &mut Reader<'a>) -> Decoded<RequestedPartitions<'a>> {
    let mut partitions = RequestedPartitions::new();
    request.structs(|topic| {
        let id = read_topic_id(topic)?;
        topic.structs(|partition| {
            let index = partition.i32()?;
            let batches = partition.structs(|batch| {
                Ok(AcknowledgmentBatch {
                    first: batch.i64()?,
                    last: batch.i64()?,
                    // An array of bytes is encoded like a byte string.
                    types: batch.bytes()?,
                })
            })?;
            partitions.entry((id, index)).or_default().extend(batches);
            Ok(())
        })?;
        Ok(())
    })?;
    Ok(partitions)
}

fn parse_type(number: u8, may_renew: bool) -> Result<AcknowledgeType, RequestError> {
    match number {
        1 => Ok(AcknowledgeType::Accept),
        2 => Ok(AcknowledgeType::Release(None)),
        // Type 0 says that the client found no record at an offset that it was given. Every such offset has one (Q4).
        0 | 3 => Ok(AcknowledgeType::Reject),
        4 if may_renew => Ok(AcknowledgeType::Renew),
        4 => Err(RequestError::invalid(
            "a renewal requires version 2 of the request, with IsRenewAck set",
        )),
        _ => Err(RequestError::invalid(
            "an acknowledge type must be from 0 to 4",
        )),
    }
}

/// Converts batches to ranges with one type each. `budget` is the number of ranges that the request may still have.
fn parse_ranges(
    batches: &[AcknowledgmentBatch<'_>],
    may_renew: bool,
    budget: &mut usize,
) -> Result<Vec<(Range<Offset>, AcknowledgeType)>, RequestError> {
    let mut ranges = Vec::new();
    for batch in batches {
        let (Ok(first), Ok(last)) = (
            Offset::from_signed(batch.first),
            Offset::from_signed(batch.last),
        ) else {
            return Err(RequestError::invalid("an offset must not be negative"));
        };
        let count = (first <= last).then(|| last.since(first) + 1);
        let offsets_per_type = match (count, batch.types.len() as u64) {
            (Some(count), 1) => count,
            (Some(count), types) if types == count => 1,
            _ => {
                return Err(RequestError::invalid(
                    "a batch needs at least one offset, and one type for all of them or for each",
                ));
            }
        };

        let mut start = first.get();
        for run in batch.types.chunk_by(u8::eq) {
            *budget = budget
                .checked_sub(1)
                .ok_or_else(|| RequestError::invalid("the request has too many acknowledgments"))?;
            let end = start + offsets_per_type * run.len() as u64;
            ranges.push((
                Offset::new(start)..Offset::new(end),
                parse_type(run[0], may_renew)?,
            ));
            start = end;
        }
    }
    Ok(ranges)
}

/// Validates the acknowledgments of every partition that has any.
pub(super) fn parse(
    partitions: &RequestedPartitions<'_>,
    may_renew: bool,
) -> Vec<(RequestedPartition, Result<Acknowledgments, RequestError>)> {
    let mut budget = MAX_ITEMS;
    let mut messages = MessageBudget::default();
    let with_batches = partitions.iter().filter(|(_, batches)| !batches.is_empty());
    let items = with_batches.map(|(requested, batches)| {
        let unknown = || {
            RequestError::new(
                ErrorCode::UnknownTopicOrPartition,
                "there is no such partition",
            )
        };
        let item = partition_id(*requested)
            .ok_or_else(unknown)
            .and_then(|partition| {
                let ranges = parse_ranges(batches, may_renew, &mut budget)?;
                Ok(Acknowledgments {
                    partition,
                    ranges,
                    reason: None,
                })
            });
        (*requested, messages.limit(item))
    });
    items.collect()
}

/// Returns `None` if the index is negative.
pub(super) fn partition_id(requested: RequestedPartition) -> Option<TopicPartition> {
    let (topic, index) = requested;
    Some(TopicPartition::new(
        topic,
        PartitionId::from_signed(index).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(first: i64, last: i64, types: &[u8]) -> Option<Vec<(u64, u64, AcknowledgeType)>> {
        let batch = AcknowledgmentBatch { first, last, types };
        let ranges = parse_ranges(&[batch], false, &mut 3).ok()?.into_iter();
        Some(
            ranges
                .map(|(range, kind)| (range.start.get(), range.end.get(), kind))
                .collect(),
        )
    }

    #[test]
    fn a_batch_has_one_type_or_one_for_each_offset() {
        use AcknowledgeType::{Accept, Reject};

        assert_eq!(ranges(5, 7, &[1]), Some(vec![(5, 8, Accept)]));
        assert_eq!(
            ranges(5, 7, &[1, 1, 0]),
            Some(vec![(5, 7, Accept), (7, 8, Reject)])
        );
        assert_eq!(ranges(0, i64::MAX, &[1]), Some(vec![(0, 1 << 63, Accept)]));
        for (first, last, types) in [
            (5, 7, &[1, 1][..]),
            (5, 7, &[]),
            (7, 5, &[1]),
            (-1, 5, &[1]),
            (5, 5, &[4]),
            (5, 5, &[9]),
            (0, 3, &[1, 2, 1, 2]),
        ] {
            assert_eq!(ranges(first, last, types), None, "{first} {last} {types:?}");
        }
    }
}
