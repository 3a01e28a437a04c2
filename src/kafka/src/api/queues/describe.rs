//! ShareGroupDescribe: lists the workers of queues.

use kafka_protocol::messages::share_group_describe_response::{
    Assignment, DescribedGroup, Member as DescribedMember, TopicPartitions,
};
use kafka_protocol::messages::{GroupId as KafkaGroupId, ShareGroupDescribeResponse};
use quorate_auth::{Operation, Resource};
use quorate_metadata::{Group, Member, MetadataImage};
use quorate_types::{ErrorCode, GroupId, MemberId, RequestError};

use crate::api::groups::classic::generation;
use crate::api::groups::{OPERATIONS_OMITTED, state};
use crate::api::{distinct, map_concurrently, text, topic_name, uuid};
use crate::errors::{NONE, reported};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The name of Kafka's only assignor for share groups.
const ASSIGNOR: &str = "simple";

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

    let failed = |code: ErrorCode| DescribedGroup::default().with_error_code(reported(code));
    let groups = names
        .iter()
        .zip(authorizations)
        .map(|(name, authorization)| {
            let description = match (authorization, &image) {
                (Err(error), _) => failed(error.code),
                (Ok(()), None) => failed(ErrorCode::CoordinatorNotAvailable),
                (Ok(()), Some(image)) => {
                    match GroupId::new(name).ok().and_then(|id| image.group(&id)) {
                        Some(group) if group.is_queue => describe(session, image, group)
                            .unwrap_or_else(|error| {
                                failed(error.code).with_error_message(Some(text(&error.message)))
                            }),
                        Some(_) => failed(ErrorCode::GroupIdNotFound)
                            .with_error_message(Some(text("the group is not a share group"))),
                        None => failed(ErrorCode::GroupIdNotFound),
                    }
                }
            };
            let operations = if with_operations && description.error_code == NONE {
                session.caller.operations_on(Resource::group(name))
            } else {
                OPERATIONS_OMITTED
            };
            description
                .with_group_id(KafkaGroupId(text(name)))
                .with_authorized_operations(operations)
        });
    let response = ShareGroupDescribeResponse::default().with_groups(groups.collect());
    Ok(Body::of(&response, version))
}

fn describe(
    session: &Session,
    image: &MetadataImage,
    group: &Group,
) -> Result<DescribedGroup, RequestError> {
    session.caller.groups().check_subscriptions_visible(group)?;

    let workers = group
        .members
        .consumer()
        .into_iter()
        .flat_map(|members| &members.members);
    let workers = workers.map(|(id, member)| describe_worker(image, id, member));
    let description = DescribedGroup::default()
        .with_group_state(text(state(group)))
        .with_group_epoch(generation(group.epoch))
        .with_assignment_epoch(generation(group.epoch))
        .with_assignor_name(text(ASSIGNOR))
        .with_members(workers.collect());
    Ok(description)
}

fn describe_worker(image: &MetadataImage, id: &MemberId, member: &Member) -> DescribedMember {
    let profile = &member.profile;
    let names = profile.topics.iter();
    let topics = names
        .clone()
        .filter_map(|name| image.topic_by_name(name))
        .map(|topic| {
            TopicPartitions::default()
                .with_topic_id(uuid(topic.id))
                .with_topic_name(topic_name(topic.name.as_str()))
                .with_partitions((0..).take(topic.partitions as usize).collect())
        });

    DescribedMember::default()
        .with_member_id(text(id.as_str()))
        .with_member_epoch(generation(member.epoch))
        .with_client_id(text(&profile.client_id))
        .with_client_host(text(&format!("/{}", profile.client_host)))
        .with_assignment(Assignment::default().with_topic_partitions(topics.collect()))
        .with_subscribed_topic_names(names.map(|name| topic_name(name.as_str())).collect())
}
