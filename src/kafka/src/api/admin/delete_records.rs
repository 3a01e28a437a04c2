//! DeleteRecords: deletes the records of a partition before an offset (KIP-107).

use std::time::Duration;

use kafka_protocol::messages::DeleteRecordsResponse;
use kafka_protocol::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsTopicResult,
};
use quorate_auth::Operation;
use quorate_gateway::{Deletion, TopicKey};
use quorate_types::{ErrorCode, Offset, RequestError};

use crate::api::{map_concurrently, topic_name, with_topics};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The offset in a request that means the high watermark.
const ALL_COMMITTED: i64 = -1;

/// The low watermark that is reported for a partition with an error.
const UNKNOWN: i64 = -1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(|topic| {
        let name = topic.string()?;
        let partitions = topic.structs(|partition| Ok((partition.i32()?, partition.i64()?)))?;
        Ok((name, partitions))
    })?;
    let millis = u32::try_from(request.i32()?).unwrap_or(0);
    let timeout = session.gateway().request_timeout(millis);
    request.tags()?;

    let partitions = with_topics(&topics);
    let mut outcomes = map_concurrently(&partitions, |(name, (index, before))| {
        delete(session, name, *index, *before, timeout)
    })
    .await
    .into_iter();

    let results = topics.iter().map(|(name, partitions)| {
        let outcomes = partitions.iter().zip(outcomes.by_ref());
        let results = outcomes.map(|((index, _), outcome)| {
            let (start, code) = match outcome {
                Ok(start) => (start.to_signed(), NONE),
                Err(error) => (
                    UNKNOWN,
                    errors::code(ApiFamily::DeleteRecords, error.code).number(),
                ),
            };
            DeleteRecordsPartitionResult::default()
                .with_partition_index(*index)
                .with_low_watermark(start)
                .with_error_code(code)
        });
        DeleteRecordsTopicResult::default()
            .with_name(topic_name(name))
            .with_partitions(results.collect())
    });
    let response = DeleteRecordsResponse::default().with_topics(results.collect());
    Ok(Body::of(&response, version))
}

async fn delete(
    session: &Session,
    topic: &str,
    index: i32,
    offset: i64,
    timeout: Duration,
) -> Result<Offset, RequestError> {
    let partition = session
        .find_partition(Operation::Delete, TopicKey::Name(topic), index)
        .await?;

    let out_of_range =
        |error| RequestError::new(ErrorCode::OffsetOutOfRange, format!("{offset}: {error}"));
    let before = match offset {
        ALL_COMMITTED => None,
        before => Some(Offset::from_signed(before).map_err(out_of_range)?),
    };

    let logs = session.caller.logs();
    let deletion = logs.delete_records(&partition, Deletion::Before(before), timeout);
    Ok(deletion.await?.end)
}
