//! ListOffsets: the first and last offset of a partition, and offsets by time.

use kafka_protocol::messages::ListOffsetsResponse;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use quorate_auth::Operation;
use quorate_broker::{ListedOffset, OffsetPosition};
use quorate_gateway::{OffsetLookup, TopicKey};
use quorate_types::{ErrorCode, Isolation, LeaderEpoch, RequestError, Timestamp};

use crate::api::{
    duplicates, for_each, isolation, leader_epoch, named_twice, topic_name, with_topics,
};
use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

struct RequestedOffset {
    partition: i32,
    current_epoch: Option<LeaderEpoch>,
    time: i64,
}

/// The time that stands for the record with the highest timestamp (KIP-734).
const MAX_TIMESTAMP: i64 = -3;

impl RequestedOffset {
    /// Whether the answer depends on the timestamps of records.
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
                        let _most_offsets = partition.i32()?;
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
    let requested = with_topics(&topics);
    // A search may decompress a batch. Kafka refuses every partition that is listed twice.
    let searches = requested.iter().filter(|(_, asked)| asked.is_search());
    let repeated = duplicates(searches.map(|(name, asked)| (*name, asked.partition)));
    let mut results = for_each(&requested, async |(name, asked)| {
        if repeated.contains(&(*name, asked.partition)) {
            return Err(named_twice());
        }
        look_up(session, name, asked, level).await
    })
    .await
    .into_iter();
    if version == 0 {
        return Ok(old_response(&topics, results));
    }
    let listed_topics = topics.iter().map(|(name, partitions)| {
        let listed = partitions
            .iter()
            .zip(results.by_ref())
            .map(|(asked, result)| describe(version, asked.partition, result));
        ListOffsetsTopicResponse::default()
            .with_name(topic_name(name))
            .with_partitions(listed.collect())
    });
    let response = ListOffsetsResponse::default().with_topics(listed_topics.collect());
    Ok(Body::of(&response, version))
}

/// Version 0 has a list of offsets. One is enough for its clients.
fn old_response(
    topics: &[(&str, Vec<RequestedOffset>)],
    mut results: impl Iterator<Item = Result<Option<ListedOffset>, RequestError>>,
) -> Body {
    let mut out = Writer::new(false);
    out.count(Some(topics.len()));
    for (name, partitions) in topics {
        out.string(name);
        out.count(Some(partitions.len()));
        for (asked, result) in partitions.iter().zip(results.by_ref()) {
            out.i32(asked.partition);
            let code = result
                .as_ref()
                .err()
                .map(|error| error.code)
                .map(|code| errors::code(ErrorsOf::ListOffsets(0), code));
            out.i16(code.map_or(errors::NONE, ErrorCode::number));
            let offset = result.ok().flatten().and_then(|listed| listed.offset);
            out.count(Some(usize::from(offset.is_some())));
            offset.iter().for_each(|known| out.i64(known.to_signed()));
        }
    }
    Body::new(out, None)
}

/// `None` if there is no such offset.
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
        // All records are on this node's disk, so the local log starts where the log does (KIP-405).
        -2 | -4 => OffsetPosition::Earliest,
        MAX_TIMESTAMP => OffsetPosition::MaxTimestamp,
        // Nothing is in tiered storage.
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
    let mut listed = logs.list_offset(&partition, lookup).await?;

    // Except for the latest offset, Kafka returns the epoch of the record. Consumers detect truncation with it (KIP-320).
    if position != OffsetPosition::Latest
        && let Some(offset) = listed.offset
        && let Some(epoch) = logs.epoch_at(&partition, offset)
    {
        listed.leader_epoch = epoch;
    }
    Ok(Some(listed))
}

fn describe(
    version: i16,
    partition: i32,
    result: Result<Option<ListedOffset>, RequestError>,
) -> ListOffsetsPartitionResponse {
    let base = ListOffsetsPartitionResponse::default().with_partition_index(partition);
    match result {
        Ok(found) => {
            let offset = found.and_then(|listed| listed.offset);
            let time = found.and_then(|listed| listed.timestamp);
            let described = base
                .with_offset(offset.map_or(-1, |known| known.to_signed()))
                .with_timestamp(time.map_or(-1, Timestamp::millis));
            match found.filter(|_| version >= 4 && offset.is_some()) {
                Some(listed) => described.with_leader_epoch(listed.leader_epoch.to_signed()),
                None => described,
            }
        }
        Err(error) => {
            let code = errors::code(ErrorsOf::ListOffsets(version), error.code);
            base.with_error_code(code.number())
                .with_offset(-1)
                .with_timestamp(-1)
        }
    }
}
