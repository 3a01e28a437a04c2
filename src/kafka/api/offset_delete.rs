//! OffsetDelete: deletes committed offsets of topics that no member of the group reads (KIP-496).

use std::collections::BTreeMap;

use kafka_protocol::messages::OffsetDeleteResponse;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use quorate_auth::Operation;
use quorate_gateway::{NamedOffset, TopicKey};
use quorate_group::topics_of_all;
use quorate_metadata::Committer;
use quorate_types::{ErrorCode, GroupId, PartitionId, RequestError, TopicName};

use crate::api::offset_commit::commit;
use crate::api::{group_id, topic_name, with_topics};
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The refused partitions by their index in the request.
type Refused = BTreeMap<usize, ErrorCode>;

pub(crate) async fn delete_offsets(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let requested = request.structs(|topic| Ok((topic.string()?, topic.structs(Reader::i32)?)))?;
    request.tags()?;
    let deleted = match group_id(group) {
        Ok(id) => delete(session, &id, &with_topics(&requested)).await,
        Err(error) => Err(error),
    };
    let told = |code| errors::code(ErrorsOf::GroupAdmin, code).number();
    let whole = deleted
        .as_ref()
        .err()
        .map_or(NONE, |error| told(error.code));
    let refused = deleted.unwrap_or_default();
    let mut index = 0;
    let topics = requested.iter().map(|(name, numbers)| {
        let partitions = numbers.iter().map(|number| {
            index += 1;
            let code = refused.get(&(index - 1)).map_or(NONE, |code| told(*code));
            OffsetDeleteResponsePartition::default()
                .with_partition_index(*number)
                .with_error_code(code)
        });
        OffsetDeleteResponseTopic::default()
            .with_name(topic_name(name))
            .with_partitions(partitions.collect())
    });
    let response = OffsetDeleteResponse::default()
        .with_error_code(whole)
        .with_topics(topics.collect());
    Ok(Body::of(&response, version))
}

async fn delete<'a>(
    session: &Session,
    id: &GroupId,
    places: &[(&'a str, &i32)],
) -> Result<Refused, RequestError> {
    let groups = session.caller.groups();
    groups.authorize(Operation::Delete, id.as_str()).await?;
    // Without a quorum, nobody knows whether the group exists (R18), and the deletion times out.
    let image = session.caller.fresh_metadata().await;
    let lookup = image.as_ref().map(|current| current.group(id));
    if lookup == Some(None) {
        let why = format!("there is no group {id}");
        return Err(RequestError::new(ErrorCode::GroupIdNotFound, why));
    }
    let group = lookup.flatten();
    let members = group
        .and_then(|known| known.members.classic())
        .filter(|classic| !classic.members.is_empty());
    let subscribed = members.map(|classic| {
        let why = format!("group {id} has members whose subscribed topics are unknown");
        topics_of_all(classic).ok_or_else(|| RequestError::new(ErrorCode::NonEmptyGroup, why))
    });
    let read = subscribed.transpose()?.unwrap_or_default();
    let mut refused = Refused::new();
    // The places in the request of each partition, which may be named more than once.
    let mut partitions: BTreeMap<(&str, PartitionId), Vec<usize>> = BTreeMap::new();
    for (index, (topic, number)) in places.iter().enumerate() {
        if read.contains(topic) {
            refused.insert(index, ErrorCode::GroupSubscribedToTopic);
            continue;
        }
        match (TopicName::new(topic), PartitionId::from_signed(**number)) {
            (Ok(_), Ok(partition)) => partitions
                .entry((topic, partition))
                .or_default()
                .push(index),
            _ => drop(refused.insert(index, ErrorCode::UnknownTopicOrPartition)),
        }
    }
    let deletion = |(topic, partition): &(&'a str, PartitionId)| NamedOffset {
        topic: TopicKey::Name(topic),
        partition: *partition,
        offset: None,
        leader_epoch: None,
        metadata: "",
    };
    let offsets: Vec<_> = partitions.keys().map(deletion).collect();
    let indexes: Vec<_> = partitions.into_values().collect();
    // A tool that finds no such topic names no partition.
    if offsets.is_empty() {
        return Ok(refused);
    }
    let by = group.zip(members).and_then(|(current, classic)| {
        Some(Committer {
            member: classic.leader.clone()?,
            epoch: current.epoch,
            seq: None,
        })
    });
    let more = commit(session, id, by.as_ref(), &offsets).await?;
    for (index, code) in more {
        if matches!(
            code,
            ErrorCode::IllegalGeneration | ErrorCode::UnknownMemberId
        ) {
            let why = format!("the members of group {id} changed in the meantime");
            return Err(RequestError::new(ErrorCode::CoordinatorLoadInProgress, why));
        }
        refused.extend(
            indexes
                .get(index)
                .into_iter()
                .flatten()
                .map(|place| (*place, code)),
        );
    }
    Ok(refused)
}
