//! ConsumerGroupHeartbeat: membership in a group whose partitions the coordinator assigns (KIP-848, G1 to G7).

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use kafka_protocol::messages::ConsumerGroupHeartbeatResponse;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use quorate_auth::{Operation, Resource};
use quorate_gateway::Caller;
use quorate_group::{GroupError, Heartbeat, HeartbeatSender, Leave, PartialHeartbeat};
use quorate_metadata::{MetadataImage, Shard};
use quorate_types::{
    Assignor, ErrorCode, GroupEpoch, GroupId, MemberId, PartitionId, RequestError, TopicId,
    TopicName, TopicPartition,
};
use tokio::time::Instant;

use crate::api::groups::by_topic;
use crate::api::groups::classic::{generation, instance_id, member_client_id};
use crate::api::{group_id, text, uuid};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::session::members::ConnectionMember;

/// The member epoch of a request to leave.
pub(crate) const LEAVE_EPOCH: i32 = -1;
/// The member epoch of a static member that stops and will return.
pub(super) const STATIC_LEAVE_EPOCH: i32 = -2;
/// How long a worker's new assignment waits for its new member epoch.
const NEW_EPOCH_WAIT: Duration = Duration::from_secs(1);

struct HeartbeatRequest<'a> {
    group: &'a str,
    member: &'a str,
    epoch: i32,
    instance: Option<&'a str>,
    rebalance_timeout_ms: i32,
    topics: Option<Vec<&'a str>>,
    pattern: Option<&'a str>,
    assignor: Option<&'a str>,
    owned: Option<Vec<(Option<TopicId>, Vec<i32>)>>,
}

fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<HeartbeatRequest<'a>> {
    let group = request.string()?;
    let member = request.string()?;
    let epoch = request.i32()?;
    let instance = request.nullable_string()?;
    let _rack = request.nullable_string()?;

    let decoded = HeartbeatRequest {
        group,
        member,
        epoch,
        instance,
        rebalance_timeout_ms: request.i32()?,
        topics: request.nullable_list(Reader::string)?,
        pattern: match version {
            0 => None,
            _ => request.nullable_string()?,
        },
        assignor: request.nullable_string()?,
        owned: request
            .nullable_structs(|topic| Ok((topic.topic_id()?, topic.list(Reader::i32)?)))?,
    };
    request.tags()?;
    Ok(decoded)
}

impl HeartbeatRequest<'_> {
    fn member_id(&self, version: i16) -> Result<MemberId, RequestError> {
        // Only from version 1 on does a member choose its own ID (KIP-1082).
        let id = if version == 0 && self.member.is_empty() && self.epoch == 0 {
            MemberId::new(&uuid::Uuid::new_v4().to_string())
        } else {
            MemberId::new(self.member)
        };
        id.map_err(|error| RequestError::invalid(error.to_string()))
    }

    fn check(&self, image: &MetadataImage) -> Result<PartialHeartbeat, RequestError> {
        let leave = match self.epoch {
            0.. => Leave::None,
            LEAVE_EPOCH => Leave::Permanent,
            STATIC_LEAVE_EPOCH => Leave::Temporary,
            epoch => {
                return Err(RequestError::invalid(format!(
                    "the member epoch is {epoch}, but must be {STATIC_LEAVE_EPOCH} or more"
                )));
            }
        };
        let assignor = self.assignor.map(|name| {
            Assignor::from_name(name).ok_or_else(|| {
                let names = Assignor::ALL.map(Assignor::name).join(" or ");
                let message =
                    format!("there is no assignor {name}; set group.remote.assignor to {names}");
                RequestError::new(ErrorCode::UnsupportedAssignor, message)
            })
        });
        let rebalance_timeout = u64::try_from(self.rebalance_timeout_ms).ok();

        // A topic with an illegal name cannot exist. The client learns that from its metadata.
        let names = self.topics.as_ref().map(|names| names.iter());
        Ok(PartialHeartbeat {
            epoch: GroupEpoch::new(u32::try_from(self.epoch).unwrap_or(0)),
            leave,
            instance: instance_id(self.instance)?,
            rebalance_timeout: rebalance_timeout.map(Duration::from_millis),
            topics: names.map(|names| names.flat_map(|name| TopicName::new(name)).collect()),
            pattern: self.pattern.map(str::to_owned),
            assignor: assignor.transpose()?,
            owned: self
                .owned
                .as_ref()
                .map(|owned| existing_partitions(image, owned)),
        })
    }
}

/// Omits the partitions that are not in the image. The coordinator's image has all that it has assigned.
fn existing_partitions(
    image: &MetadataImage,
    topics: &[(Option<TopicId>, Vec<i32>)],
) -> BTreeSet<TopicPartition> {
    let mut partitions = BTreeSet::new();
    for (id, numbers) in topics {
        if let Some(topic) = id.and_then(|id| image.topic(id)) {
            let ids = numbers.iter().copied().flat_map(PartitionId::from_signed);
            let ids = ids.filter(|id| id.get() < topic.partitions);
            partitions.extend(ids.map(|id| TopicPartition::new(topic.id, id)));
        }
    }
    partitions
}

pub(crate) async fn heartbeat(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let request = decode(version, &mut reader)?;

    let response = respond(session, version, &request)
        .await
        .unwrap_or_else(|error| {
            let (code, message) =
                errors::code_and_message(ApiFamily::ConsumerGroupHeartbeat, error);
            ConsumerGroupHeartbeatResponse::default()
                .with_error_code(code)
                .with_error_message(Some(text(&message)))
        });
    Ok(Body::of(&response, version))
}

async fn respond(
    session: &mut Session,
    version: i16,
    request: &HeartbeatRequest<'_>,
) -> Result<ConsumerGroupHeartbeatResponse, RequestError> {
    let caller = &session.caller;
    caller
        .groups()
        .authorize(Operation::Read, request.group)
        .await?;
    let group = group_id(request.group)?;
    let member = request.member_id(version);
    if member.is_err() {
        // As in Kafka, a missing permission is reported first.
        for topic in request.topics.iter().flatten() {
            let topic = Resource::topic(topic);
            caller.authorize(Operation::Describe, topic).await?;
        }
    }
    let member = member?;
    let response =
        ConsumerGroupHeartbeatResponse::default().with_member_id(Some(text(member.as_str())));
    // The partitions in the request can be checked only against the coordinator's image.
    caller.groups().coordinator(&group)?;
    let mut partial = request.check(&caller.metadata())?;
    if request.epoch > 0 && partial.rebalance_timeout.is_some() && partial.assignor.is_none() {
        // Even in a full heartbeat, a null assignor is unchanged (G1).
        let image = caller.metadata();
        let members = image.consumer_members(&group);
        let current = members.and_then(|members| members.members.get(&member));
        partial.assignor = current.map(|member| member.profile.assignor);
    }

    let heartbeat = MemberHeartbeat {
        group,
        member,
        partial,
        is_worker: false,
    };
    let reply = pass_heartbeat(session, heartbeat).await?;

    let assignment = reply.assignment.map(|partitions| {
        let topics = by_topic(&partitions).map(|(id, partitions)| {
            TopicPartitions::default()
                .with_topic_id(uuid(id))
                .with_partitions(partitions)
        });
        Assignment::default().with_topic_partitions(topics.collect())
    });
    Ok(response
        .with_member_epoch(reply.epoch.unwrap_or(request.epoch))
        .with_heartbeat_interval_ms(reply.interval_ms)
        .with_assignment(assignment))
}

/// A validated ConsumerGroupHeartbeat or ShareGroupHeartbeat request.
pub(crate) struct MemberHeartbeat {
    pub(crate) group: GroupId,
    pub(crate) member: MemberId,
    pub(crate) partial: PartialHeartbeat,
    pub(crate) is_worker: bool,
}

/// The content of the response to a [`MemberHeartbeat`].
#[derive(Default)]
pub(crate) struct HeartbeatReply {
    /// `None` if the member has left. Java then waits for a response with the epoch of its request.
    pub(crate) epoch: Option<i32>,
    pub(crate) interval_ms: i32,
    /// The sorted partitions, unless the member already knows them.
    pub(crate) assignment: Option<Vec<TopicPartition>>,
}

/// Passes a heartbeat to the coordinator, and updates what the node knows about the member.
pub(crate) async fn pass_heartbeat(
    session: &mut Session,
    heartbeat: MemberHeartbeat,
) -> Result<HeartbeatReply, RequestError> {
    let caller = &session.caller;
    // Kafka's clients are never forwarded, so this fails unless this node is the coordinator.
    let (_, shard) = caller.groups().coordinator(&heartbeat.group)?;

    let is_leaving = heartbeat.partial.leave != Leave::None;
    let members = &session.shared.members;
    let connection = session.connection.number();
    let mut member =
        ConnectionMember::new(heartbeat.group, heartbeat.member, shard.epoch, connection);
    members.lock().restore(&mut member, &heartbeat.partial);
    let result = member
        .heartbeat(caller, shard, heartbeat.partial, heartbeat.is_worker)
        .await;

    if is_leaving {
        // Leaving succeeds even if the member or the group is already gone.
        return match result {
            Err(error)
                if !matches!(
                    error.code,
                    ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound
                ) =>
            {
                Err(error)
            }
            _ => Ok(HeartbeatReply::default()),
        };
    }

    let settings = caller.metadata().group_settings(&member.group);
    let timeouts = settings.timeouts(heartbeat.is_worker);
    let now = Instant::now();
    let deadline = now + caller.groups().timing().session_timeout_with(timeouts);

    let bytes = member.group.as_str().len() + member.completion.memory() + member.matches.memory();
    let mut members = members.lock();
    members.expire(now);
    let memory = session
        .shared
        .member_memory
        .try_acquire(&caller.tenant(), bytes);
    members.insert(member, deadline, memory);
    result
}

/// All partitions of the topics that exist, in ascending order.
fn all_partitions(image: &MetadataImage, names: &BTreeSet<TopicName>) -> Vec<TopicPartition> {
    let topics = names.iter().filter_map(|name| image.topic_by_name(name));
    let mut partitions = Vec::new();
    for topic in topics {
        partitions.extend(topic.partition_ids());
    }
    partitions.sort_unstable();
    partitions
}

/// Makes a worker's heartbeat raise its member epoch, and wait for that, if its partitions have changed (Q1).
fn note_assignment(image: &MetadataImage, heartbeat: &mut Heartbeat) {
    let Some(profile) = &mut heartbeat.profile else {
        return;
    };
    let mut hasher = DefaultHasher::new();
    let names = profile.topics.iter();
    for topic in names.filter_map(|name| image.topic_by_name(name)) {
        (topic.id, topic.partitions).hash(&mut hasher);
    }
    let checksum = Some(hasher.finish() as u32);
    profile.assignment_checksum = checksum;

    let members = image.consumer_members(&heartbeat.group);
    let member = members.and_then(|members| members.members.get(&heartbeat.member));
    if member.is_some_and(|member| member.profile.assignment_checksum != checksum) {
        heartbeat.wait = NEW_EPOCH_WAIT;
    }
}

impl ConnectionMember {
    /// Completes a request, and passes it to the coordinator.
    async fn heartbeat(
        &mut self,
        caller: &Caller,
        shard: Shard,
        request: PartialHeartbeat,
        is_worker: bool,
    ) -> Result<HeartbeatReply, RequestError> {
        let request_error = |error: GroupError| RequestError::new(error.code(), error.to_string());
        let is_incomplete = match self.completion.on_request(request) {
            Ok(()) => false,
            Err(GroupError::Incomplete) => true,
            Err(error) => return Err(request_error(error)),
        };

        let groups = caller.groups();
        let timeouts = caller
            .metadata()
            .group_settings(&self.group)
            .timeouts(is_worker);
        let mut heartbeat = self.completion.heartbeat(HeartbeatSender {
            group: self.group.clone(),
            member: self.id.clone(),
            client_id: member_client_id(caller),
            client_host: caller.login().host.to_string(),
            tenant: caller.tenant(),
            session_timeout: groups.timing().session_timeout_with(timeouts),
            heartbeat_interval: groups.timing().heartbeat_interval_with(timeouts),
            is_worker,
        });
        groups
            .resolve_subscription(&mut heartbeat, &mut self.matches)
            .await?;
        if is_worker {
            note_assignment(&caller.metadata(), &mut heartbeat);
        }
        let worker_topics = match &heartbeat.profile {
            Some(profile) if is_worker => Some(profile.topics.clone()),
            _ => None,
        };

        let mut answer = groups.heartbeat(heartbeat, shard).await?;
        self.is_accepted = true;
        // The coordinator's errors, such as an unknown member, come first. They also make clients send everything (G2).
        if is_incomplete {
            return Err(request_error(GroupError::Incomplete));
        }
        if let Some(topics) = &worker_topics {
            answer.assigned = all_partitions(&caller.metadata(), topics);
        }
        // A worker whose topics this connection does not know keeps the partitions that it has.
        let knows_assignment = !is_worker || worker_topics.is_some();
        let has_news = knows_assignment && self.completion.on_answer(&answer);

        Ok(HeartbeatReply {
            epoch: Some(generation(answer.epoch)),
            interval_ms: i32::try_from(answer.heartbeat_interval.as_millis()).unwrap_or(i32::MAX),
            assignment: has_news.then_some(answer.assigned),
        })
    }
}
