//! ListOffsets: looks up the earliest or latest offset of a partition, or an offset by timestamp.

use kafka_protocol::messages::ListOffsetsResponse;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use quorate_auth::Operation;
use quorate_broker::OffsetPosition;
use quorate_gateway::{OffsetLookup, PartitionMetadata, TopicKey};
use quorate_types::{ErrorCode, Isolation, LeaderEpoch, Offset, RequestError, Timestamp};

use crate::api::{
    duplicate_error, duplicates, isolation, leader_epoch, map_concurrently, topic_name, with_topics,
};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Encoding, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

struct RequestedOffset {
    partition: i32,
    current_epoch: Option<LeaderEpoch>,
    time: i64,
}

/// The special timestamp that selects the record with the highest timestamp, from version 7 on (KIP-734).
const MAX_TIMESTAMP: i64 = -3;
/// The special timestamp that selects the first offset of the local log, from version 8 on (KIP-405).
const EARLIEST_LOCAL: i64 = -4;
/// The special timestamp that selects the last offset in the object store, from version 9 on (KIP-1005).
const LATEST_TIERED: i64 = -5;
/// The special timestamp that selects the first offset that is not uploaded yet, from version 11 on (KIP-1023).
const EARLIEST_PENDING_UPLOAD: i64 = -6;

/// A partition's entry in the response.
struct FoundOffset {
    offset: Offset,
    timestamp: Option<Timestamp>,
    leader_epoch: Option<LeaderEpoch>,
}

impl RequestedOffset {
    /// Whether the lookup has to search the timestamps of records.
    fn is_search(&self) -> bool {
        self.time >= 0 || self.time == MAX_TIMESTAMP
    }
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let _replica = request.i32()?;
    let level = isolation(if version >= 2 { request.i8()? } else { 0 });
    let topics = request.structs(|topic| {
        let name = topic.string()?;
        let partitions = topic.structs(|partition| {
            Ok(RequestedOffset {
                partition: partition.i32()?,
                current_epoch: match version {
                    4.. => leader_epoch(partition.i32()?),
                    _ => None,
                },
                time: {
                    let time = partition.i64()?;
                    if version == 0 {
                        let _max_num_offsets = partition.i32()?;
                    }
                    time
                },
            })
        })?;
        Ok((name, partitions))
    })?;
    if version >= 10 {
        let _timeout = request.i32()?;
    }
    request.tags()?;

    let queries = with_topics(&topics);
    // A search may have to decompress a batch, so several searches in one partition are rejected. Kafka is stricter,
    // and rejects every partition that is listed twice.
    let searches = queries.iter().filter(|(_, query)| query.is_search());
    let repeated = duplicates(searches.map(|(name, query)| (*name, query.partition)));
    let mut results = map_concurrently(&queries, async |(name, query)| {
        if repeated.contains(&(*name, query.partition)) {
            return Err(duplicate_error());
        }
        look_up(session, version, name, query, level).await
    })
    .await
    .into_iter();

    if version == 0 {
        return Ok(version_0_response(&topics, results));
    }

    let topic_responses = topics.iter().map(|(name, partitions)| {
        let partitions = partitions
            .iter()
            .zip(results.by_ref())
            .map(|(query, result)| describe(version, query.partition, result));
        ListOffsetsTopicResponse::default()
            .with_name(topic_name(name))
            .with_partitions(partitions.collect())
    });
    let response = ListOffsetsResponse::default().with_topics(topic_responses.collect());
    Ok(Body::of(&response, version))
}

/// Encodes version 0, which has a list of offsets for each partition. Its clients need only one offset in that list.
fn version_0_response(
    topics: &[(&str, Vec<RequestedOffset>)],
    mut results: impl Iterator<Item = Result<Option<FoundOffset>, RequestError>>,
) -> Body {
    let mut out = Writer::new(Encoding::Classic);
    out.count(Some(topics.len()));
    for (name, partitions) in topics {
        out.string(name);
        out.count(Some(partitions.len()));
        for (query, result) in partitions.iter().zip(results.by_ref()) {
            out.i32(query.partition);
            let code = result
                .as_ref()
                .err()
                .map(|error| error.code)
                .map(|code| errors::code(ApiFamily::ListOffsets(0), code));
            out.i16(code.map_or(errors::NONE, ErrorCode::number));

            let offset = result.ok().flatten().map(|entry| entry.offset);
            out.count(Some(usize::from(offset.is_some())));
            if let Some(offset) = offset {
                out.i64(offset.to_signed());
            }
        }
    }
    Body::new(out, None)
}

/// Looks up one offset. Returns `None` if there is no such offset.
async fn look_up(
    session: &Session,
    version: i16,
    topic: &str,
    requested: &RequestedOffset,
    isolation: Isolation,
) -> Result<Option<FoundOffset>, RequestError> {
    let partition = session
        .find_partition(
            Operation::Describe,
            TopicKey::Name(topic),
            requested.partition,
        )
        .await?;

    let position = match requested.time {
        -1 => OffsetPosition::Latest,
        -2 => OffsetPosition::Earliest,
        MAX_TIMESTAMP if version >= 7 => OffsetPosition::MaxTimestamp,
        EARLIEST_LOCAL if version >= 8 => OffsetPosition::EarliestLocal,
        LATEST_TIERED if version >= 9 => OffsetPosition::LatestRemote,
        EARLIEST_PENDING_UPLOAD if version >= 11 => OffsetPosition::LatestRemote,
        time if time >= 0 => OffsetPosition::Timestamp(Timestamp::from_millis(time)),
        other => {
            let why = format!("{other} is not a supported timestamp in version {version}");
            return Err(RequestError::new(ErrorCode::UnsupportedVersion, why));
        }
    };

    let lookup = |position| OffsetLookup {
        current_epoch: requested.current_epoch,
        isolation,
        ..OffsetLookup::of(position)
    };
    let logs = session.caller.logs();
    let mut entry = logs.list_offset(&partition, lookup(position)).await?;
    if requested.time == EARLIEST_PENDING_UPLOAD && partition.topic.settings.remote_storage {
        match entry.offset {
            Some(last_uploaded) => entry.offset = Some(last_uploaded.next()),
            None => {
                let log_start = lookup(OffsetPosition::Earliest);
                entry = logs.list_offset(&partition, log_start).await?;
            }
        }
    }
    let Some(offset) = entry.offset else {
        return Ok(None);
    };

    // Except for the latest offset, Kafka returns the record's leader epoch, which consumers use to detect truncation
    // (KIP-320).
    let leader_epoch = match position {
        OffsetPosition::Latest => Some(entry.leader_epoch),
        _ => match logs.epoch_at(&partition, offset) {
            Some(epoch) => Some(epoch),
            None if partition.topic.settings.remote_storage => {
                remote_epoch(session, &partition, offset)
            }
            None => Some(entry.leader_epoch),
        },
    };
    Ok(Some(FoundOffset {
        offset,
        timestamp: entry.timestamp,
        leader_epoch,
    }))
}

/// The leader epoch of a record that is only in the object store. The image has it only for the last uploaded record.
fn remote_epoch(
    session: &Session,
    partition: &PartitionMetadata,
    offset: Offset,
) -> Option<LeaderEpoch> {
    let stored = session.caller.metadata().remote_log(&partition.id)?.stored;
    (offset.next() == stored.end).then_some(stored.last_epoch)
}

fn describe(
    version: i16,
    partition: i32,
    result: Result<Option<FoundOffset>, RequestError>,
) -> ListOffsetsPartitionResponse {
    let base = ListOffsetsPartitionResponse::default().with_partition_index(partition);
    match result {
        Ok(None) => base.with_offset(-1).with_timestamp(-1),
        Ok(Some(entry)) => {
            let response = base
                .with_offset(entry.offset.to_signed())
                .with_timestamp(entry.timestamp.map_or(-1, Timestamp::millis));
            match entry.leader_epoch {
                Some(epoch) if version >= 4 => response.with_leader_epoch(epoch.to_signed()),
                _ => response,
            }
        }
        Err(error) => {
            let code = errors::code(ApiFamily::ListOffsets(version), error.code);
            base.with_error_code(code.number())
                .with_offset(-1)
                .with_timestamp(-1)
        }
    }
}
