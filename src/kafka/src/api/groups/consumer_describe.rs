//! ConsumerGroupDescribe: describes groups whose partitions the coordinator assigns (G11).

use kafka_protocol::messages::consumer_group_describe_response::{
    Assignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use kafka_protocol::messages::{ConsumerGroupDescribeResponse, GroupId as KafkaGroupId};
use quorate_auth::{Operation, Resource};
use quorate_group::preferred_assignor;
use quorate_metadata::{Member, MetadataImage};
use quorate_types::{ErrorCode, GroupId, MemberId};

use crate::api::groups::classic::generation;
use crate::api::groups::consumer::STATIC_LEAVE_EPOCH;
use crate::api::groups::{OPERATIONS_OMITTED, state, visible_by_topic};
use crate::api::{distinct, map_concurrently, text, topic_name, uuid};
use crate::errors::reported;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The member types of KIP-1099. Tools show them as "upgraded".
const CLASSIC_MEMBER: i8 = 0;
const CONSUMER_MEMBER: i8 = 1;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let names = distinct(request.list(Reader::string)?);
    let with_operations = request.bool()?;
    request.tags()?;

    let image = session.caller.fresh_metadata().await;
    let authorizations = map_concurrently(&names, |name| {
        session.caller.groups().authorize(Operation::Describe, name)
    })
    .await;

    let groups = names
        .iter()
        .zip(authorizations)
        .map(|(name, authorization)| {
            let description = match (authorization, &image) {
                (Err(error), _) => Err(error.code),
                (Ok(()), None) => Err(ErrorCode::CoordinatorNotAvailable),
                (Ok(()), Some(image)) => describe(session, version, image, name),
            };
            let operations = if with_operations && description.is_ok() {
                session.caller.operations_on(Resource::group(name))
            } else {
                OPERATIONS_OMITTED
            };
            description
                .unwrap_or_else(|code| DescribedGroup::default().with_error_code(reported(code)))
                .with_group_id(KafkaGroupId(text(name)))
                .with_authorized_operations(operations)
        });
    let response = ConsumerGroupDescribeResponse::default().with_groups(groups.collect());
    Ok(Body::of(&response, version))
}

/// Returns `GROUP_ID_NOT_FOUND` for a group that ListGroups does not show as a consumer group: a classic one, a queue, or
/// one that only stores offsets. Tools then ask DescribeGroups.
fn describe(
    session: &Session,
    version: i16,
    image: &MetadataImage,
    name: &str,
) -> Result<DescribedGroup, ErrorCode> {
    let group = GroupId::new(name).ok().and_then(|id| image.group(&id));
    let group = group.ok_or(ErrorCode::GroupIdNotFound)?;
    let members = &group.consumers().ok_or(ErrorCode::GroupIdNotFound)?.members;
    let visibility = session.caller.groups().check_subscriptions_visible(group);
    visibility.map_err(|error| error.code)?;

    let profiles: Vec<_> = members.values().map(|member| &member.profile).collect();
    let assignor = preferred_assignor(profiles.into_iter());
    let members = members.iter();
    let members = members.map(|(id, member)| describe_member(session, version, image, id, member));
    let description = DescribedGroup::default()
        .with_group_state(text(state(group)))
        .with_group_epoch(generation(group.epoch))
        .with_assignment_epoch(generation(group.epoch))
        .with_assignor_name(text(assignor.name()))
        .with_members(members.collect());
    Ok(description)
}

fn describe_member(
    session: &Session,
    version: i16,
    image: &MetadataImage,
    id: &MemberId,
    member: &Member,
) -> DescribedMember {
    let topics = visible_by_topic(session, image, member.assigned()).into_iter();
    let topics = topics.map(|(topic, partitions)| {
        TopicPartitions::default()
            .with_topic_id(uuid(topic.id))
            .with_topic_name(topic_name(topic.name.as_str()))
            .with_partitions(partitions)
    });
    let assignment = Assignment::default().with_topic_partitions(topics.collect());

    let profile = &member.profile;
    let names = profile.topics.iter().map(|name| name.as_str());
    let epoch = if profile.is_away {
        STATIC_LEAVE_EPOCH
    } else {
        generation(member.epoch)
    };
    let mut description = DescribedMember::default()
        .with_member_id(text(id.as_str()))
        .with_instance_id(profile.instance.as_ref().map(|id| text(id.as_str())))
        .with_member_epoch(epoch)
        .with_client_id(text(&profile.client_id))
        .with_client_host(text(&format!("/{}", profile.client_host)))
        .with_subscribed_topic_names(names.map(topic_name).collect())
        .with_subscribed_topic_regex(Some(text(profile.pattern.as_deref().unwrap_or_default())))
        // The target assignment is not stored (M22).
        .with_target_assignment(assignment.clone())
        .with_assignment(assignment);

    if version >= 1 {
        description.member_type = if profile.protocol.is_classic() {
            CLASSIC_MEMBER
        } else {
            CONSUMER_MEMBER
        };
    }
    description
}
