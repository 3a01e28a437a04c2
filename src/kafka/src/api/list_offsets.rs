//! ListOffsets: looks up the earliest or latest offset of a partition, or an offset by timestamp.

use kafka_protocol::messages::ListOffsetsResponse;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use quorate_auth::Operation;
use quorate_broker::{ListedOffset, OffsetPosition};
use quorate_gateway::{OffsetLookup, TopicKey};
use quorate_types::{ErrorCode, Isolation, LeaderEpoch, RequestError, Timestamp};

use crate::api::{
    duplicate_error, duplicates, isolation, leader_epoch, map_concurrently, topic_name, with_topics,
};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

struct RequestedOffset {
    partition: i32,
    current_epoch: Option<LeaderEpoch>,
    time: i64,
}

/// The special timestamp that selects the record with the highest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;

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
        look_up(session, name, query, level).await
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
    mut results: impl Iterator<Item = Result<Option<ListedOffset>, RequestError>>,
) -> Body {
    let flexible = false;
    let mut out = Writer::new(flexible);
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

            let offset = result.ok().flatten().and_then(|entry| entry.offset);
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
    topic: &str,
    requested: &RequestedOffset,
    isolation: Isolation,
) -> Result<Option<ListedOffset>, RequestError> {
    let partition = session
        .find_partition(
            Operation::Describe,
            TopicKey::Name(topic),
            requested.partition,
        )
        .await?;

    let position = match requested.time {
        -1 => OffsetPosition::Latest,
        // There is no tiered storage, so the earliest local offset (-4) is the earliest offset (KIP-405).
        -2 | -4 => OffsetPosition::Earliest,
        MAX_TIMESTAMP => OffsetPosition::MaxTimestamp,
        // The latest tiered offset does not exist.
        -5 => return Ok(None),
        time if time >= 0 => OffsetPosition::Timestamp(Timestamp::from_millis(time)),
        other => {
            let why = format!("{other} is not a supported timestamp");
            return Err(RequestError::new(ErrorCode::UnsupportedVersion, why));
        }
    };

    let lookup = OffsetLookup {
        current_epoch: requested.current_epoch,
        isolation,
        ..OffsetLookup::of(position)
    };
    let logs = session.caller.logs();
    let mut entry = logs.list_offset(&partition, lookup).await?;

    // Except for the latest offset, Kafka returns the record's leader epoch, which consumers use to detect truncation
    // (KIP-320).
    if position != OffsetPosition::Latest
        && let Some(offset) = entry.offset
        && let Some(epoch) = logs.epoch_at(&partition, offset)
    {
        entry.leader_epoch = epoch;
    }
    Ok(Some(entry))
}

fn describe(
    version: i16,
    partition: i32,
    result: Result<Option<ListedOffset>, RequestError>,
) -> ListOffsetsPartitionResponse {
    let base = ListOffsetsPartitionResponse::default().with_partition_index(partition);
    match result {
        Ok(entry) => {
            let offset = entry.and_then(|entry| entry.offset);
            let time = entry.and_then(|entry| entry.timestamp);
            let response = base
                .with_offset(offset.map_or(-1, |offset| offset.to_signed()))
                .with_timestamp(time.map_or(-1, Timestamp::millis));
            match entry {
                Some(entry) if version >= 4 && offset.is_some() => {
                    response.with_leader_epoch(entry.leader_epoch.to_signed())
                }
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
