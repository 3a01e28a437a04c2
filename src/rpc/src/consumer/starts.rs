//! Parses the partitions of a `Consume` call and their start positions.

use std::collections::BTreeSet;

use quorate_gateway::Start;
use quorate_proto::v1;
use quorate_types::{ErrorCode, LeaderEpoch, Offset, PartitionId, Timestamp};
use quorate_wire::ErrorInfo;

use crate::convert::status::invalid_request;

/// Maximum number of partitions per stream.
pub(crate) const MAX_PARTITIONS: usize = 1_024;

pub(crate) fn start_from_proto(position: v1::Position) -> Start {
    match position {
        v1::Position::Earliest => Start::Earliest,
        v1::Position::Latest => Start::Latest,
    }
}

/// Returns the requested partitions with their start positions. `count` is the topic's number of partitions.
pub(crate) fn partition_starts(
    request: &v1::ConsumeRequest,
    count: u32,
) -> Result<Vec<(PartitionId, Start)>, ErrorInfo> {
    use v1::consume_request::Start as RequestStart;
    use v1::partition_start::Start as PartitionStart;

    let position = |number: i32| {
        let position = v1::Position::try_from(number).map(start_from_proto);
        position.map_err(|_| invalid_request(format!("{number} is not a valid position")))
    };
    let default_start = match request.start {
        Some(RequestStart::Position(number)) => position(number)?,
        Some(RequestStart::TimestampMs(millis)) => Start::Timestamp(Timestamp::from_millis(millis)),
        None => Start::Latest,
    };

    if request.partitions.is_empty() {
        if count as usize > MAX_PARTITIONS {
            return Err(invalid_request(format!(
                "the topic has {count} partitions, but a stream can read at most {MAX_PARTITIONS}; specify \
                 which partitions to read"
            )));
        }
        let starts = (0..count).map(|number| (PartitionId::new(number), default_start));
        return Ok(starts.collect());
    }

    if request.partitions.len() > MAX_PARTITIONS {
        return Err(invalid_request(format!(
            "the request has {} partitions, but a stream can read at most {MAX_PARTITIONS}",
            request.partitions.len()
        )));
    }

    let mut unique = BTreeSet::new();
    let mut starts = Vec::with_capacity(request.partitions.len());
    for entry in &request.partitions {
        let partition = PartitionId::from_signed(entry.partition).map_err(invalid_request)?;
        if partition.get() >= count {
            return Err(ErrorInfo::new(
                ErrorCode::UnknownTopicOrPartition,
                partition.missing_message(&request.topic, count),
            ));
        }
        if !unique.insert(partition) {
            return Err(invalid_request(format!(
                "partition {partition} is listed twice"
            )));
        }

        let start = match entry.start {
            Some(PartitionStart::Offset(number)) => {
                let offset = Offset::from_signed(number).map_err(invalid_request)?;
                let epoch = entry.last_fetched_epoch.map(LeaderEpoch::from_signed);
                let epoch = epoch.transpose().map_err(invalid_request)?;
                Start::Offset(offset, epoch)
            }
            Some(PartitionStart::Position(number)) => position(number)?,
            Some(PartitionStart::TimestampMs(millis)) => {
                Start::Timestamp(Timestamp::from_millis(millis))
            }
            None => default_start,
        };
        starts.push((partition, start));
    }
    Ok(starts)
}
