//! ListGroups, DescribeGroups and DeleteGroups: the admin APIs for groups.

pub(crate) mod classic;
pub(crate) mod consumer;
pub(crate) mod consumer_describe;
pub(crate) mod offset_commit;
pub(crate) mod offset_delete;
pub(crate) mod offset_fetch;

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    DeleteGroupsResponse, DescribeGroupsResponse, GroupId as KafkaGroupId, ListGroupsResponse,
};
use kafka_protocol::protocol::StrBytes;
use quorate_auth::{Operation, Resource};
use quorate_metadata::{ClassicMember, Group, GroupMembers, MetadataImage, Topic};
use quorate_types::{ErrorCode, GroupId, InstanceId, MemberId, TopicId, TopicPartition};

use crate::api::{distinct, map_concurrently, text};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The value of the authorized operations field if the client did not request it.
pub(super) const OPERATIONS_OMITTED: i32 = i32::MIN;
/// The protocol type and group type of groups whose partitions the coordinator assigns.
const CONSUMERS: &str = "consumer";
/// The protocol type and group type of queues.
const WORKERS: &str = "share";

/// Returns Kafka's name for a group's state in the image. Only the coordinator knows whether the group is waiting for
/// members to join.
pub(super) fn state(group: &Group) -> &'static str {
    match &group.members {
        members if members.is_empty() => "Empty",
        GroupMembers::Classic(classic) if !classic.is_assigned => "CompletingRebalance",
        GroupMembers::Consumer(consumer)
            if consumer
                .members
                .values()
                .any(|member| member.revoking().next().is_some()) =>
        {
            "Reconciling"
        }
        _ => "Stable",
    }
}

fn protocol_type(group: &Group) -> &str {
    match &group.members {
        _ if group.is_queue => WORKERS,
        GroupMembers::Classic(classic) => &classic.protocol_type,
        GroupMembers::Consumer(_) if group.consumers().is_some() => CONSUMERS,
        // As in Kafka, a group that only stores offsets has no protocol type.
        GroupMembers::Consumer(_) => "",
    }
}

/// Lists the groups that this node coordinates. Clients query every node and merge the results.
pub(crate) async fn list(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let mut read_filter = |first_version| {
        if version >= first_version {
            request.list(Reader::string)
        } else {
            Ok(Vec::new())
        }
    };
    let states = read_filter(4)?;
    let types = read_filter(5)?;
    request.tags()?;

    if let Err(error) = session.caller.authorize_list().await {
        let code = if error.code.is_retriable() {
            ErrorCode::CoordinatorNotAvailable
        } else {
            error.code
        };
        return Ok(Body::of(
            &ListGroupsResponse::default().with_error_code(code.number()),
            version,
        ));
    }

    let image = session.caller.newest_metadata().await;
    let rebalancing = session.caller.groups().rebalancing().await;
    let me = session.gateway().me();

    let lowercase = |names: Vec<&str>| names.into_iter().map(str::to_ascii_lowercase).collect();
    let states: BTreeSet<String> = lowercase(states);
    let types: BTreeSet<String> = lowercase(types);
    let matches_filter = |filter: &BTreeSet<String>, name: &str| {
        filter.is_empty() || filter.contains(&name.to_ascii_lowercase())
    };

    let groups = image.groups().iter().filter_map(|(id, group)| {
        let kind = match group.consumers() {
            Some(_) => CONSUMERS,
            None if group.is_queue => WORKERS,
            None => "classic",
        };
        let is_visible =
            image.coordinator(id).coordinator == Some(me) && session.caller.groups().is_visible(id);
        let state = if rebalancing.contains(id) {
            "PreparingRebalance"
        } else {
            state(group)
        };
        let is_listed =
            is_visible && matches_filter(&states, state) && matches_filter(&types, kind);
        is_listed.then(|| {
            let entry = ListedGroup::default()
                .with_group_id(KafkaGroupId(text(id.as_str())))
                .with_protocol_type(text(protocol_type(group)))
                .with_group_state(text(if version >= 4 { state } else { "" }));
            entry.with_group_type(text(if version >= 5 { kind } else { "" }))
        })
    });
    let response = ListGroupsResponse::default().with_groups(groups.collect());
    Ok(Body::of(&response, version))
}

pub(crate) async fn describe(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let ids = distinct(request.list(Reader::string)?);
    let with_operations = version >= 3 && request.bool()?;
    request.tags()?;

    let is_current = session.caller.fresh_metadata().await.is_some();
    let authorizations = map_concurrently(&ids, |name| {
        session.caller.groups().authorize(Operation::Describe, name)
    })
    .await;

    let authorized = ids
        .iter()
        .zip(&authorizations)
        .filter(|(_, authorization)| authorization.is_ok());
    let authorized = authorized.flat_map(|(name, _)| GroupId::new_or_empty(name));
    let rebalancing = session
        .caller
        .groups()
        .rebalancing_members(authorized.collect())
        .await;
    // The image is taken last, so that it has the generation of any rebalance that has ended.
    let image = is_current.then(|| session.caller.metadata());

    let groups = ids.iter().zip(authorizations).map(|(name, authorization)| {
        let mut description = DescribedGroup::default()
            .with_group_id(KafkaGroupId(text(name)))
            .with_authorized_operations(OPERATIONS_OMITTED);
        if let Err(error) = authorization {
            return description.with_error_code(errors::reported(error.code));
        }
        if with_operations {
            description.authorized_operations = session.caller.operations_on(Resource::group(name));
        }

        let Some(image) = &image else {
            let code = errors::reported(ErrorCode::CoordinatorNotAvailable);
            return description.with_error_code(code);
        };
        let id = GroupId::new_or_empty(name).ok();
        let rebalancing_members = id.as_ref().and_then(|id| rebalancing.get(id));
        // As in Kafka, only ShareGroupDescribe knows share groups.
        let group = id.and_then(|id| image.group(&id));
        let group = group.filter(|group| !group.is_queue);
        if let Some(members) = rebalancing_members {
            // The group does not exist yet if its first members are joining.
            let members = members
                .iter()
                .map(|(id, member)| describe_classic_member(version, id, member));
            return description
                .with_group_state(text("PreparingRebalance"))
                .with_protocol_type(text(group.map_or("", |group| protocol_type(group))))
                .with_members(members.collect());
        }

        match group {
            Some(group) => describe_group(session, version, image, group, description)
                .with_group_state(text(state(group))),
            // Before version 6, a group that does not exist is reported as dead, without an error.
            None if version < 6 => description.with_group_state(text("Dead")),
            None => description
                .with_group_state(text("Dead"))
                .with_error_code(errors::reported(ErrorCode::GroupIdNotFound))
                .with_error_message(Some(text(&format!("there is no consumer group {name}")))),
        }
    });
    let response = DescribeGroupsResponse::default().with_groups(groups.collect());
    Ok(Body::of(&response, version))
}

fn describe_group(
    session: &Session,
    version: i16,
    image: &MetadataImage,
    group: &Group,
    description: DescribedGroup,
) -> DescribedGroup {
    let members = match &group.members {
        GroupMembers::Classic(classic) => classic
            .members
            .iter()
            .map(|(id, member)| {
                let metadata = if classic.is_assigned {
                    &*member.metadata
                } else {
                    &[]
                };
                describe_classic_member(version, id, member)
                    .with_member_metadata(Bytes::copy_from_slice(metadata))
            })
            .collect(),
        GroupMembers::Consumer(consumer) => consumer
            .members
            .iter()
            .map(|(id, member)| {
                let profile = &member.profile;
                DescribedGroupMember::default()
                    .with_member_id(text(id.as_str()))
                    .with_group_instance_id(instance(version, profile.instance.as_ref()))
                    .with_client_id(text(&profile.client_id))
                    .with_client_host(text(&format!("/{}", profile.client_host)))
                    .with_member_assignment(encode_assignment(session, image, member.assigned()))
            })
            .collect(),
    };

    let protocol = group
        .members
        .classic()
        .filter(|classic| classic.is_assigned)
        .map_or("", |classic| &classic.protocol);
    description
        .with_protocol_type(text(protocol_type(group)))
        .with_protocol_data(text(protocol))
        .with_members(members)
}

/// Describes a member without its metadata, which Kafka shows only in a stable group.
fn describe_classic_member(
    version: i16,
    id: &MemberId,
    member: &ClassicMember,
) -> DescribedGroupMember {
    DescribedGroupMember::default()
        .with_member_id(text(id.as_str()))
        .with_group_instance_id(instance(version, member.instance.as_ref()))
        .with_client_id(text(&member.client_id))
        .with_client_host(text(&format!("/{}", member.client_host)))
        .with_member_assignment(Bytes::copy_from_slice(&member.assignment))
}

fn instance(version: i16, id: Option<&InstanceId>) -> Option<StrBytes> {
    match id {
        Some(id) if version >= 4 => Some(text(id.as_str())),
        _ => None,
    }
}

/// Groups partitions by topic. Topics that the caller may not describe are left out (SEC-26).
pub(super) fn visible_by_topic<'a>(
    session: &Session,
    image: &'a MetadataImage,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Vec<(&'a Topic, Vec<i32>)> {
    let partitions = session
        .caller
        .topics()
        .visible_partitions(image, partitions);
    let topics =
        by_topic(&partitions).filter_map(|(id, numbers)| Some((image.topic(id)?, numbers)));
    topics.collect()
}

/// Groups sorted partitions by topic.
pub(super) fn by_topic(partitions: &[TopicPartition]) -> impl Iterator<Item = (TopicId, Vec<i32>)> {
    let topics = partitions.chunk_by(|a, b| a.topic_id == b.topic_id);
    topics.map(|partitions| {
        let numbers = partitions.iter().map(|id| id.partition.to_signed());
        (partitions[0].topic_id, numbers.collect())
    })
}

/// Encodes a member's sorted partitions as the leader of a classic group would (ConsumerProtocolAssignment, version 0).
fn encode_assignment(
    session: &Session,
    image: &MetadataImage,
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> Bytes {
    let topics = visible_by_topic(session, image, partitions);

    let mut bytes = BytesMut::new();
    // The version of the encoding.
    bytes.put_i16(0);
    bytes.put_i32(i32::try_from(topics.len()).unwrap_or(i32::MAX));
    for (Topic { name, .. }, partitions) in topics {
        bytes.put_i16(i16::try_from(name.as_str().len()).unwrap_or(i16::MAX));
        bytes.put_slice(name.as_str().as_bytes());
        bytes.put_i32(i32::try_from(partitions.len()).unwrap_or(i32::MAX));
        for partition in partitions {
            bytes.put_i32(partition);
        }
    }
    // No user data.
    bytes.put_i32(-1);
    bytes.freeze()
}

pub(crate) async fn delete(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let ids = request.list(Reader::string)?;
    request.tags()?;

    let mut results = Vec::with_capacity(ids.len());
    for name in ids {
        let outcome = match GroupId::new_or_empty(name) {
            Ok(id) => session
                .caller
                .groups()
                .delete(&id)
                .await
                .map_err(|error| error.code),
            Err(_) => Err(ErrorCode::GroupIdNotFound),
        };

        let code = outcome
            .err()
            .map(|code| errors::code(ApiFamily::GroupAdmin, code));
        let result = DeletableGroupResult::default()
            .with_group_id(KafkaGroupId(text(name)))
            .with_error_code(code.map_or(NONE, ErrorCode::number));
        results.push(result);
    }
    let response = DeleteGroupsResponse::default().with_results(results);
    Ok(Body::of(&response, version))
}
