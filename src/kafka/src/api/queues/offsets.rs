//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.
//!
//! A queue's start offset is its group's committed offset (Q2), so these are a fetch, a commit and a deletion of offsets.
//! They also work on a consumer group without members, which can become a queue (Q1).

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic;
use kafka_protocol::messages::{AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponse};
use quorate_auth::Operation;
use quorate_gateway::{NamedOffset, TopicKey};
use quorate_metadata::{CommittedPosition, MetadataImage, Offsets};
use quorate_queue::QueueStatus;
use quorate_types::{
    ErrorCode, GroupId, Offset, PartitionId, RequestError, TopicId, TopicPartition,
};

use crate::api::groups::offset_commit::commit;
use crate::api::groups::visible_by_topic;
use crate::api::{
    TopicPartitions, distinct, distinct_partitions, group_id, map_concurrently,
    requested_partitions, text, topic_name, uuid,
};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Encoding, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

/// The start offset, leader epoch or lag of a partition for which it is not known.
const UNKNOWN: i32 = -1;

fn wire_code(code: ErrorCode) -> i16 {
    errors::code(ApiFamily::GroupAdmin, code).number()
}

/// Looks up a topic in an image that is known to be current.
fn find_topic(session: &Session, operation: Operation, name: &str) -> Result<TopicId, ErrorCode> {
    let topics = session.caller.topics().for_operation(operation);
    match topics.find_cached(TopicKey::Name(name)) {
        Ok(topic) => Ok(topic.id),
        Err(error) if error.code == ErrorCode::InvalidTopic => {
            Err(ErrorCode::UnknownTopicOrPartition)
        }
        Err(error) => {
            session.caller.note_refusal(&error);
            Err(error.code)
        }
    }
}

fn unavailable() -> RequestError {
    RequestError::new(
        ErrorCode::CoordinatorNotAvailable,
        "the metadata quorum is not responding",
    )
}

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let mut groups =
        request.structs(|group| Ok((group.string()?, requested_partitions(group)?)))?;
    request.tags()?;
    let mut names = BTreeSet::new();
    groups.retain(|(name, _)| names.insert(*name));

    let image = session.caller.fresh_metadata().await;
    let checks = map_concurrently(&groups, async |(name, _)| {
        session
            .caller
            .groups()
            .authorize(Operation::Describe, name)
            .await?;
        group_id(name)
    })
    .await;

    let mut out = Writer::new(Encoding::Flexible);
    let throttle_time_ms = 0;
    out.i32(throttle_time_ms);
    out.count(Some(groups.len()));
    for ((name, topics), check) in groups.into_iter().zip(checks) {
        out.string(name);
        let code = match (check, &image) {
            (Ok(id), Some(image)) => {
                let positions = QueuePositions {
                    image,
                    offsets: image.offsets(&id),
                    statuses: session.caller.groups().queue_statuses(&id).await,
                };
                positions.write_topics(session, &mut out, version, topics);
                NONE
            }
            (check, _) => {
                out.count(Some(0));
                wire_code(check.err().unwrap_or_else(unavailable).code)
            }
        };
        out.i16(code);
        out.nullable_string(None);
        out.tags(&[]);
    }
    out.tags(&[]);
    Ok(Body::new(out, None))
}

/// The positions of one queue.
struct QueuePositions<'a> {
    image: &'a MetadataImage,
    offsets: Offsets,
    statuses: BTreeMap<TopicPartition, QueueStatus>,
}

impl QueuePositions<'_> {
    fn write_topics(
        &self,
        session: &Session,
        out: &mut Writer,
        version: i16,
        requested: Option<TopicPartitions<'_>>,
    ) {
        let topics = requested.map(distinct_partitions).unwrap_or_else(|| {
            let visible =
                visible_by_topic(session, self.image, self.offsets.keys().copied()).into_iter();
            visible
                .map(|(topic, indexes)| (topic.name.as_str(), indexes))
                .collect()
        });

        out.count(Some(topics.len()));
        for (name, indexes) in topics {
            let topic = find_topic(session, Operation::Describe, name);
            out.string(name);
            out.topic_id(topic.unwrap_or(TopicId::from_bytes([0; 16])));
            out.count(Some(indexes.len()));
            for index in indexes {
                let id = topic.ok().zip(PartitionId::from_signed(index).ok());
                out.i32(index);
                self.write_position(
                    out,
                    version,
                    id.map(|(topic, partition)| TopicPartition::new(topic, partition)),
                );
                // As in Kafka, a partition that does not exist has no offset, which is not an error.
                out.i16(match topic {
                    Err(code) if code.is_access_refused() => errors::reported(code),
                    _ => NONE,
                });
                out.nullable_string(None);
                out.tags(&[]);
            }
            out.tags(&[]);
        }
    }

    fn write_position(&self, out: &mut Writer, version: i16, id: Option<TopicPartition>) {
        let committed = id.and_then(|id| self.offsets.get(&id));
        let status = id.and_then(|id| self.statuses.get(&id));
        let start = match committed.map(|committed| committed.offset) {
            Some(CommittedPosition::Offset(offset)) => Some(offset),
            _ => status.and_then(|status| Some(status.oldest.as_ref()?.0)),
        };
        let state = committed.and_then(|committed| committed.queue.as_ref());

        out.i64(start.map_or(UNKNOWN.into(), Offset::to_signed));
        out.i32(state.map_or(UNKNOWN, |state| state.update.leader_epoch.to_signed()));
        if version >= 1 {
            let lag = status.and_then(|status| i64::try_from(status.unfinished()).ok());
            out.i64(lag.unwrap_or(UNKNOWN.into()));
        }
    }
}

/// Authorizes a change of a queue's positions, and checks that the group has no members. Afterward, this node's image is
/// current.
async fn check_change(
    session: &Session,
    operation: Operation,
    name: &str,
) -> Result<GroupId, RequestError> {
    session.caller.groups().authorize(operation, name).await?;
    let id = group_id(name)?;
    let image = session
        .caller
        .fresh_metadata()
        .await
        .ok_or_else(unavailable)?;

    match image.group(&id) {
        None if operation == Operation::Delete => Err(RequestError::new(
            ErrorCode::GroupIdNotFound,
            format!("there is no group {id}"),
        )),
        Some(group) if !group.members.is_empty() && group.is_queue => Err(RequestError::new(
            ErrorCode::NonEmptyGroup,
            format!("the group {id} has workers; stop them first"),
        )),
        Some(group) if !group.members.is_empty() => Err(RequestError::new(
            ErrorCode::GroupIdNotFound,
            format!("the group {id} is not a share group"),
        )),
        _ => Ok(id),
    }
}

/// Commits or deletes offsets, and returns the errors of the partitions that were refused.
async fn store(
    session: &Session,
    group: &GroupId,
    positions: BTreeMap<TopicPartition, Option<CommittedPosition>>,
) -> Result<BTreeMap<TopicPartition, ErrorCode>, RequestError> {
    let offsets = positions.iter().map(|(id, position)| NamedOffset {
        topic: TopicKey::Id(id.topic_id),
        partition: id.partition,
        offset: *position,
        leader_epoch: None,
        metadata: "",
    });
    let refused = commit(session, group, None, &offsets.collect::<Vec<_>>()).await?;

    let ids: Vec<_> = positions.into_keys().collect();
    Ok(refused
        .into_iter()
        .filter_map(|(index, code)| Some((*ids.get(index)?, code)))
        .collect())
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let topics = request.structs(|topic| {
        Ok((
            topic.string()?,
            topic.structs(|partition| Ok((partition.i32()?, partition.i64()?)))?,
        ))
    })?;
    request.tags()?;

    let response = match alter_topics(session, group, &topics).await {
        Ok(topics) => AlterShareGroupOffsetsResponse::default().with_responses(topics),
        Err(error) => {
            let (code, message) = errors::code_and_message(ApiFamily::GroupAdmin, error);
            AlterShareGroupOffsetsResponse::default()
                .with_error_code(code)
                .with_error_message(Some(text(&message)))
        }
    };
    Ok(Body::of(&response, version))
}

async fn alter_topics(
    session: &Session,
    group: &str,
    topics: &[(&str, Vec<(i32, i64)>)],
) -> Result<Vec<AlterShareGroupOffsetsResponseTopic>, RequestError> {
    let group = check_change(session, Operation::Read, group).await?;
    let parse = |topic: Result<TopicId, ErrorCode>, index, offset| {
        let topic = topic?;
        let partition =
            PartitionId::from_signed(index).map_err(|_| ErrorCode::UnknownTopicOrPartition)?;
        let offset = Offset::from_signed(offset).map_err(|_| ErrorCode::InvalidRequest)?;
        Ok((TopicPartition::new(topic, partition), Some(offset.into())))
    };

    let ids: Vec<_> = topics
        .iter()
        .map(|(name, _)| find_topic(session, Operation::Read, name))
        .collect();
    let mut positions = BTreeMap::new();
    for ((_, partitions), id) in topics.iter().zip(&ids) {
        positions.extend(
            partitions
                .iter()
                .flat_map(|(index, offset)| parse(*id, *index, *offset)),
        );
    }
    let refused = store(session, &group, positions).await?;

    let responses = topics.iter().zip(ids).map(|((name, partitions), id)| {
        let partitions = partitions.iter().map(|(index, offset)| {
            let error = match parse(id, *index, *offset) {
                Ok((partition, _)) => refused.get(&partition).copied(),
                Err(code) => Some(code),
            };
            AlterShareGroupOffsetsResponsePartition::default()
                .with_partition_index(*index)
                .with_error_code(error.map_or(NONE, wire_code))
        });
        AlterShareGroupOffsetsResponseTopic::default()
            .with_topic_name(topic_name(name))
            .with_topic_id(id.map(uuid).unwrap_or_default())
            .with_partitions(partitions.collect())
    });
    Ok(responses.collect())
}

pub(crate) async fn delete(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let topics = distinct(request.structs(Reader::string)?);
    request.tags()?;

    let response = match delete_topics(session, group, &topics).await {
        Ok(topics) => DeleteShareGroupOffsetsResponse::default().with_responses(topics),
        Err(error) => {
            let (code, message) = errors::code_and_message(ApiFamily::GroupAdmin, error);
            DeleteShareGroupOffsetsResponse::default()
                .with_error_code(code)
                .with_error_message(Some(text(&message)))
        }
    };
    Ok(Body::of(&response, version))
}

async fn delete_topics(
    session: &Session,
    group: &str,
    names: &[&str],
) -> Result<Vec<DeleteShareGroupOffsetsResponseTopic>, RequestError> {
    let group = check_change(session, Operation::Delete, group).await?;
    let ids: Vec<_> = names
        .iter()
        .map(|name| find_topic(session, Operation::Read, name))
        .collect();
    let topics: BTreeSet<_> = ids.iter().flatten().collect();

    let offsets = session.caller.metadata().offsets(&group);
    let partitions = offsets.keys().filter(|id| topics.contains(&id.topic_id));
    let refused = store(session, &group, partitions.map(|id| (*id, None)).collect()).await?;
    let refused: BTreeMap<_, _> = refused
        .into_iter()
        .map(|(id, code)| (id.topic_id, code))
        .collect();

    let responses = names.iter().zip(ids).map(|(name, id)| {
        let error = id.map_or_else(Some, |id| refused.get(&id).copied());
        DeleteShareGroupOffsetsResponseTopic::default()
            .with_topic_name(topic_name(name))
            .with_topic_id(id.map(uuid).unwrap_or_default())
            .with_error_code(error.map_or(NONE, wire_code))
    });
    Ok(responses.collect())
}
