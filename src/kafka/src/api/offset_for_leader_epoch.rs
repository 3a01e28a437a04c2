//! OffsetForLeaderEpoch: returns the end offset of a leader epoch, which lets consumers detect log truncation
//! (KIP-320).

use kafka_protocol::messages::OffsetForLeaderEpochResponse;
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use quorate_auth::Operation;
use quorate_gateway::TopicKey;
use quorate_types::{LeaderEpoch, Offset, RequestError};

use crate::api::{leader_epoch, map_concurrently, topic_name, with_topics};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

struct RequestedEpoch {
    partition: i32,
    current_epoch: Option<LeaderEpoch>,
    epoch: Option<LeaderEpoch>,
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    if version >= 3 {
        let _replica = request.i32()?;
    }
    let topics = request.structs(|topic| {
        let name = topic.string()?;
        let partitions = topic.structs(|partition| {
            Ok(RequestedEpoch {
                partition: partition.i32()?,
                current_epoch: leader_epoch(partition.i32()?),
                epoch: leader_epoch(partition.i32()?),
            })
        })?;
        Ok((name, partitions))
    })?;
    request.tags()?;

    let queries = with_topics(&topics);
    let mut results = map_concurrently(&queries, |(name, query)| look_up(session, name, query))
        .await
        .into_iter();

    let topic_results = topics.iter().map(|(name, partitions)| {
        let ends = partitions
            .iter()
            .zip(results.by_ref())
            .map(|(query, result)| describe(query.partition, result));
        OffsetForLeaderTopicResult::default()
            .with_topic(topic_name(name))
            .with_partitions(ends.collect())
    });
    let response = OffsetForLeaderEpochResponse::default().with_topics(topic_results.collect());
    Ok(Body::of(&response, version))
}

async fn look_up(
    session: &Session,
    topic: &str,
    requested: &RequestedEpoch,
) -> Result<Option<(LeaderEpoch, Offset)>, RequestError> {
    let logs = session.caller.logs();
    let partition = session
        .find_partition(
            Operation::Describe,
            TopicKey::Name(topic),
            requested.partition,
        )
        .await?;
    logs.leader(&partition)?;

    let Some(epoch) = requested.epoch else {
        return Ok(None);
    };
    let current = requested.current_epoch;
    logs.end_of_epoch(&partition, epoch, current).await
}

fn describe(
    partition: i32,
    result: Result<Option<(LeaderEpoch, Offset)>, RequestError>,
) -> EpochEndOffset {
    let end = EpochEndOffset::default().with_partition(partition);
    match result {
        Ok(Some((epoch, offset))) => end
            .with_leader_epoch(epoch.to_signed())
            .with_end_offset(offset.to_signed()),
        Ok(None) => end.with_leader_epoch(-1).with_end_offset(-1),
        Err(error) => {
            let code = errors::code(ApiFamily::OffsetForLeaderEpoch, error.code);
            end.with_error_code(code.number())
                .with_leader_epoch(-1)
                .with_end_offset(-1)
        }
    }
}
