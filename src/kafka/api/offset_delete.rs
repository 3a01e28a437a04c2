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
use quorate_types::{ErrorCode, GroupId, PartitionId, RequestError};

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
    let told = |code| errors::code(ErrorsOf::Admin, code).number();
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

async fn delete(
    session: &Session,
    id: &GroupId,
    places: &[(&str, &i32)],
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
        let why = format!("group {id} has members that do not tell which topics they read");
        topics_of_all(classic).ok_or_else(|| RequestError::new(ErrorCode::NonEmptyGroup, why))
    });
    let read = subscribed.transpose()?.unwrap_or_default();
    let mut refused = Refused::new();
    let mut kept = Vec::new();
    let mut offsets = Vec::new();
    for (index, (topic, number)) in places.iter().enumerate() {
        if read.contains(topic) {
            refused.insert(index, ErrorCode::GroupSubscribedToTopic);
            continue;
        }
        let Ok(partition) = PartitionId::from_signed(**number) else {
            let why = "a partition has a negative number";
            return Err(RequestError::new(ErrorCode::InvalidRequest, why));
        };
        kept.push(index);
        offsets.push(NamedOffset {
            topic: TopicKey::Name(topic),
            partition,
            offset: None,
            leader_epoch: None,
            metadata: "",
        });
    }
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
    let timeout = session.gateway().request_timeout(0);
    let more = groups.commit(id, by, &offsets, timeout).await?;
    for (index, code) in more {
        if matches!(
            code,
            ErrorCode::IllegalGeneration | ErrorCode::UnknownMemberId
        ) {
            let why = format!("the members of group {id} changed in the meantime");
            return Err(RequestError::new(ErrorCode::CoordinatorLoadInProgress, why));
        }
        refused.extend(kept.get(index).map(|place| (*place, code)));
    }
    Ok(refused)
}
