//! OffsetDelete: deletes a group's committed offsets for topics that none of its members subscribe to (KIP-496).

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::OffsetDeleteResponse;
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use quorate_auth::{Operation, Resource};
use quorate_gateway::{NamedOffset, TopicKey};
use quorate_group::topics_of_all;
use quorate_metadata::{Committer, Group, GroupMembers};
use quorate_types::{ErrorCode, GroupId, PartitionId, RequestError, TopicName};

use crate::api::groups::CONSUMERS;
use crate::api::groups::offset_commit::commit;
use crate::api::{group_id, topic_name, with_topics};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The errors of the rejected partitions, by their indexes in the request.
type Rejections = BTreeMap<usize, ErrorCode>;

pub(crate) async fn delete_offsets(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let topics = request.structs(|topic| Ok((topic.string()?, topic.structs(Reader::i32)?)))?;
    request.tags()?;

    let outcome = match group_id(group) {
        Ok(id) => delete(session, &id, &with_topics(&topics)).await,
        Err(error) => Err(error),
    };

    let translate = |code| errors::code(ApiFamily::GroupAdmin, code).number();
    let rejections = match outcome {
        Ok(rejections) => rejections,
        Err(error) => {
            let response = OffsetDeleteResponse::default().with_error_code(translate(error.code));
            return Ok(Body::of(&response, version));
        }
    };

    let mut index = 0;
    let topics = topics.iter().map(|(name, numbers)| {
        let partitions = numbers.iter().map(|number| {
            let code = rejections.get(&index).map_or(NONE, |code| translate(*code));
            index += 1;
            OffsetDeleteResponsePartition::default()
                .with_partition_index(*number)
                .with_error_code(code)
        });
        OffsetDeleteResponseTopic::default()
            .with_name(topic_name(name))
            .with_partitions(partitions.collect())
    });
    let response = OffsetDeleteResponse::default().with_topics(topics.collect());
    Ok(Body::of(&response, version))
}

/// Returns the topics that a group's members subscribe to, and a member in whose name other offsets can be deleted. In a
/// classic group, the deletion is thereby rejected if the group has rebalanced in the meantime.
///
/// Returns `None` if the members are not consumers, or if all of them use gRPC and so cannot delete offsets (M25).
fn subscription<'a>(
    group: &'a Group,
    requested_partitions: &[(&'a str, &i32)],
) -> Option<(BTreeSet<&'a str>, Committer)> {
    let (topics, member, epoch) = match &group.members {
        _ if group.is_queue => return None,
        GroupMembers::Classic(classic) => (
            topics_of_all(classic).or_else(|| {
                // As in Kafka, consumers whose subscriptions are unreadable count as subscribed to every topic.
                let names = requested_partitions.iter().map(|(name, _)| *name);
                (classic.protocol_type == CONSUMERS).then(|| names.collect())
            })?,
            classic.leader.as_ref()?,
            group.epoch,
        ),
        GroupMembers::Consumer(consumer) => {
            let mut members = consumer.members.iter();
            let (id, member) = members.find(|(_, member)| !member.profile.protocol.is_grpc())?;
            let topics = consumer
                .members
                .values()
                .flat_map(|member| &member.profile.topics);
            (topics.map(TopicName::as_str).collect(), id, member.epoch)
        }
    };
    let committer = Committer {
        member: member.clone(),
        epoch,
        sequence: None,
    };
    Some((topics, committer))
}

async fn delete(
    session: &Session,
    id: &GroupId,
    requested_partitions: &[(&str, &i32)],
) -> Result<Rejections, RequestError> {
    let groups = session.caller.groups();
    groups.authorize(Operation::Delete, id.as_str()).await?;

    // If the metadata quorum does not respond, `image` is `None` and it is unknown whether the group exists (R18). The
    // deletion below then times out.
    let image = session.caller.fresh_metadata().await;
    let lookup = image.as_ref().map(|image| image.group(id));
    let is_known_to_be_missing = lookup == Some(None);
    if is_known_to_be_missing {
        let why = format!("there is no group {id}");
        return Err(RequestError::new(ErrorCode::GroupIdNotFound, why));
    }

    let (subscribed_topics, committer) = match lookup.flatten() {
        Some(group) if !group.members.is_empty() => {
            let (topics, committer) = subscription(group, requested_partitions).ok_or_else(|| {
                let why = format!("the offsets of group {id} cannot be deleted while it has these members; stop them first");
                RequestError::new(ErrorCode::NonEmptyGroup, why)
            })?;
            (topics, Some(committer))
        }
        _ => (BTreeSet::new(), None),
    };

    let mut rejections = Rejections::new();
    // The indexes in the request of each partition, which may be listed more than once.
    let mut partitions: BTreeMap<(&str, PartitionId), Vec<usize>> = BTreeMap::new();
    for (index, (topic, number)) in requested_partitions.iter().enumerate() {
        if subscribed_topics.contains(topic) {
            // A topic that a member's pattern has matched exists, which the caller may not be allowed to know (SEC-26).
            let code = if session.caller.may(Operation::Read, Resource::topic(topic)) {
                ErrorCode::GroupSubscribedToTopic
            } else {
                ErrorCode::TopicAuthorizationFailed
            };
            rejections.insert(index, code);
            continue;
        }
        match (TopicName::new(topic), PartitionId::from_signed(**number)) {
            (Ok(_), Ok(partition)) => partitions
                .entry((topic, partition))
                .or_default()
                .push(index),
            _ => {
                rejections.insert(index, ErrorCode::UnknownTopicOrPartition);
            }
        }
    }

    let offsets: Vec<_> = partitions
        .keys()
        .map(|&(topic, partition)| NamedOffset {
            topic: TopicKey::Name(topic),
            partition,
            offset: None,
            leader_epoch: None,
            metadata: "",
        })
        .collect();
    let indexes: Vec<_> = partitions.into_values().collect();
    // A tool sends no partitions if it cannot find the topic.
    if offsets.is_empty() {
        return Ok(rejections);
    }

    let commit_rejections = commit(session, id, committer.as_ref(), &offsets).await?;
    for (index, code) in commit_rejections {
        if matches!(
            code,
            ErrorCode::IllegalGeneration
                | ErrorCode::UnknownMemberId
                | ErrorCode::FencedMemberEpoch
        ) {
            let why = format!("the members of group {id} changed in the meantime");
            return Err(RequestError::new(ErrorCode::CoordinatorLoadInProgress, why));
        }
        rejections.extend(
            indexes
                .get(index)
                .into_iter()
                .flatten()
                .map(|request_index| (*request_index, code)),
        );
    }
    Ok(rejections)
}
