//! OffsetCommit, which stores a group's offsets, and TxnOffsetCommit, whose offsets take effect only if the transaction
//! commits (TX-2).

use std::collections::BTreeMap;

use kafka_protocol::messages::OffsetCommitResponse;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use quorate_auth::Operation;
use quorate_gateway::{KeptClient, MAX_OFFSETS, NamedOffset, TopicKey};
use quorate_metadata::{Committer, GroupMembers, MemberProtocol};
use quorate_types::{
    ErrorCode, GroupEpoch, GroupId, InstanceId, MemberId, PartitionId, RequestError, TopicName,
};

use crate::api::transactions::{NEW_EPOCHS_FROM, read_key, required};
use crate::api::{
    TopicNaming, committed_position, group_id_or_empty, leader_epoch, read_topic_key,
    topic_key_to_wire, with_topics,
};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The first version of OffsetCommit for members with Kafka's consumer protocol (KIP-848).
const MEMBER_EPOCHS_FROM: i16 = 9;

struct PartitionOffset<'a> {
    partition: i32,
    offset: i64,
    leader_epoch: i32,
    metadata: &'a str,
}

struct CommitRequest<'a> {
    group: &'a str,
    /// The generation of a classic group, or the epoch of a member.
    epoch: i32,
    member: &'a str,
    /// The instance id of a static member.
    instance: Option<&'a str>,
    topics: Vec<(TopicKey<'a>, Vec<PartitionOffset<'a>>)>,
}

fn decode<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<CommitRequest<'a>> {
    let group = request.string()?;
    let (epoch, member) = match version {
        0 => (-1, ""),
        _ => (request.i32()?, request.string()?),
    };

    let instance = match version {
        ..7 => None,
        _ => request.nullable_string()?,
    };
    if (2..=4).contains(&version) {
        let _retention = request.i64()?;
    }

    let naming = TopicNaming::at(version, 10);
    let topics = read_offsets(request, naming, |partition| match version {
        6.. => partition.i32(),
        1 => partition.i64().map(|_time| -1),
        _ => Ok(-1),
    })?;
    request.tags()?;
    Ok(CommitRequest {
        group,
        epoch,
        member,
        instance,
        topics,
    })
}

fn read_offsets<'a>(
    request: &mut Reader<'a>,
    naming: TopicNaming,
    leader_epoch: impl Fn(&mut Reader<'a>) -> Decoded<i32>,
) -> Decoded<Vec<(TopicKey<'a>, Vec<PartitionOffset<'a>>)>> {
    request.structs(|topic| {
        let key = read_topic_key(topic, naming)?;
        let offsets = topic.structs(|partition| {
            Ok(PartitionOffset {
                partition: partition.i32()?,
                offset: partition.i64()?,
                leader_epoch: leader_epoch(partition)?,
                metadata: partition.nullable_string()?.unwrap_or_default(),
            })
        })?;
        Ok((key, offsets))
    })
}

/// The rejected offsets with their indexes in the request, or the error that applies to all offsets.
type CommitOutcome = Result<Vec<(usize, ErrorCode)>, RequestError>;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let request = decode(version, &mut reader)?;

    let outcome = async {
        let checked_request = check(session, &request).await?;
        check_version(session, version, &checked_request)?;
        if checked_request.offsets.is_empty() {
            return Ok(checked_request.rejections);
        }
        let rejections = commit(
            session,
            &checked_request.group,
            checked_request.committer.as_ref(),
            &checked_request.offsets,
        )
        .await?;
        Ok(checked_request.with_rejections(rejections))
    };

    let mut response = respond(&request, outcome.await, ApiFamily::OffsetCommit);
    report_missing_group(session, version, request.group, &mut response);
    // Versions 0 to 2 have the same response.
    Ok(Body::of(&response, version.max(2)))
}

/// Refuses the commit of a member with Kafka's consumer protocol in a version that cannot report `STALE_MEMBER_EPOCH`.
fn check_version(
    session: &Session,
    version: i16,
    request: &CheckedRequest<'_>,
) -> Result<(), RequestError> {
    if version < MEMBER_EPOCHS_FROM
        && let Some(committer) = &request.committer
        && let Some(consumers) = session.caller.metadata().consumer_members(&request.group)
        && let Some(member) = consumers.members.get(&committer.member)
        && member.profile.protocol == MemberProtocol::Consumer
    {
        let why = format!("this member needs version {MEMBER_EPOCHS_FROM} or later");
        return Err(RequestError::new(ErrorCode::UnsupportedVersion, why));
    }
    Ok(())
}

/// Replaces `UNKNOWN_MEMBER_ID` with Kafka's error for a group that does not exist.
fn report_missing_group(
    session: &Session,
    version: i16,
    group: &str,
    response: &mut OffsetCommitResponse,
) {
    let is_missing = || {
        GroupId::new_or_empty(group).is_ok_and(|id| session.caller.metadata().group(&id).is_none())
    };
    let code = match version {
        MEMBER_EPOCHS_FROM.. => ErrorCode::GroupIdNotFound,
        _ => ErrorCode::IllegalGeneration,
    };

    let topics = response.topics.iter_mut();
    for partition in topics.flat_map(|topic| &mut topic.partitions) {
        if partition.error_code == ErrorCode::UnknownMemberId.number() && is_missing() {
            partition.error_code = code.number();
        }
    }
}

/// Commits or deletes offsets in chunks, because Kafka does not limit their number. Returns the rejected offsets by
/// index.
pub(crate) async fn commit(
    session: &Session,
    group: &GroupId,
    committer: Option<&Committer>,
    offsets: &[NamedOffset<'_>],
) -> CommitOutcome {
    let groups = session.caller.groups();
    let timeout = session.gateway().request_timeout(0);

    let mut rejections = Vec::new();
    for (first, chunk) in (0..).step_by(MAX_OFFSETS).zip(offsets.chunks(MAX_OFFSETS)) {
        let chunk_rejections = groups
            .commit(group, committer.cloned(), chunk, timeout)
            .await?;
        rejections.extend(
            chunk_rejections
                .into_iter()
                .map(|(index, code)| (first + index, code)),
        );
    }
    Ok(rejections)
}

pub(crate) async fn in_transaction(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let name = reader.string()?;
    let group = reader.string()?;
    let request_key = read_key(&mut reader)?;
    let (epoch, member, instance) = match version {
        3.. => (reader.i32()?, reader.string()?, reader.nullable_string()?),
        _ => (-1, "", None),
    };
    let topics = read_offsets(&mut reader, TopicNaming::Name, |partition| {
        if version >= 2 {
            partition.i32()
        } else {
            Ok(-1)
        }
    })?;
    reader.tags()?;

    let request = CommitRequest {
        group,
        epoch,
        member,
        instance,
        topics,
    };

    let outcome = async {
        let transactions = session.caller.transactions();
        transactions.authorize(Operation::Write, name).await?;
        let checked_request = check(session, &request).await?;
        if checked_request.offsets.is_empty() {
            return Ok(checked_request.rejections);
        }

        let groups = session.caller.groups();
        let (mut offsets, rejections) = groups
            .check_for_transaction(
                checked_request.group.clone(),
                checked_request.committer.clone(),
                &checked_request.offsets,
            )
            .await?;

        let mut key = required(request_key)?;
        if version < NEW_EPOCHS_FROM {
            // This client keeps its producer epoch across transactions, so its request does not identify the
            // transaction. Look up the open one.
            let client = KeptClient {
                name,
                named: key,
                connection: &mut session.connection,
            };
            key = transactions
                .resolve_offsets(client, &checked_request.group)
                .await?;
            offsets.receiving_node = Some(session.caller.gateway().me());
        }
        transactions.stage(name, key, offsets).await?;
        Ok(checked_request.with_rejections(rejections))
    };

    // The response has the layout of OffsetCommit version 3, and from version 3 on that of OffsetCommit version 8.
    let response = respond(&request, outcome.await, ApiFamily::TxnOffsetCommit(version));
    Ok(Body::of(&response, if version < 3 { 3 } else { 8 }))
}

fn respond(
    request: &CommitRequest<'_>,
    outcome: CommitOutcome,
    api: ApiFamily,
) -> OffsetCommitResponse {
    let request_error = outcome.as_ref().err().map(|error| error.code);
    let rejections: BTreeMap<usize, ErrorCode> = outcome.unwrap_or_default().into_iter().collect();
    let mut index = 0;

    let topics = request.topics.iter().map(|(topic, offsets)| {
        let partitions = offsets.iter().map(|offset| {
            let rejection = request_error.or(rejections.get(&index).copied());
            index += 1;
            let code = rejection.map(|code| errors::code(api, code));
            OffsetCommitResponsePartition::default()
                .with_partition_index(offset.partition)
                .with_error_code(code.map_or(NONE, ErrorCode::number))
        });
        let (name, id) = topic_key_to_wire(*topic);
        OffsetCommitResponseTopic::default()
            .with_name(name)
            .with_topic_id(id)
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

/// A validated request, converted to the gateway's types.
struct CheckedRequest<'a> {
    group: GroupId,
    committer: Option<Committer>,
    offsets: Vec<NamedOffset<'a>>,
    /// The index in the request of each item of `offsets`.
    indexes: Vec<usize>,
    rejections: Vec<(usize, ErrorCode)>,
}

impl CheckedRequest<'_> {
    /// Returns all rejected offsets by their indexes in the request. `more` holds further rejections, whose indexes
    /// refer to `self.offsets` and are translated here.
    fn with_rejections(mut self, more: Vec<(usize, ErrorCode)>) -> Vec<(usize, ErrorCode)> {
        for (index, code) in more {
            if let Some(request_index) = self.indexes.get(index) {
                self.rejections.push((*request_index, code));
            }
        }
        self.rejections
    }
}

async fn check<'a>(
    session: &Session,
    request: &'a CommitRequest<'_>,
) -> Result<CheckedRequest<'a>, RequestError> {
    let invalid = |code, why: String| RequestError::new(code, why);
    let group = group_id_or_empty(request.group)?;
    session
        .caller
        .groups()
        .authorize(Operation::Read, request.group)
        .await?;

    let has_members = || {
        let image = session.caller.metadata();
        image
            .group(&group)
            .is_some_and(|group| !group.members.is_empty())
    };

    // A consumer that assigns its own partitions is not a member of the group.
    let committer = match (request.epoch, request.member) {
        (..0, "") => None,
        // Some clients keep their member ID after leaving the group. Kafka ignores the ID if the group is empty.
        (..0, _) if !has_members() => None,
        (epoch, id) => {
            let member = MemberId::new(id)
                .map_err(|error| invalid(ErrorCode::UnknownMemberId, error.to_string()))?;
            Some(Committer {
                member,
                epoch: GroupEpoch::new(u32::try_from(epoch).unwrap_or(0)),
                sequence: None,
            })
        }
    };

    if request.instance.is_some() && is_instance_id_taken(session, &group, request) {
        // This error is fatal for the consumer, so check again with up-to-date metadata. Stale metadata may still show
        // the previous member with this instance ID.
        if session.caller.fresh_metadata().await.is_none() {
            let groups = session.caller.groups();
            return Err(groups.error(&group, ErrorCode::CoordinatorNotAvailable));
        }
        if is_instance_id_taken(session, &group, request) {
            let why = "another member has joined with this instance id".to_owned();
            return Err(invalid(ErrorCode::FencedInstanceId, why));
        }
    }

    let mut rejections = Vec::new();
    // Keyed by partition, with the index in the request. If a partition is listed twice, the last offset wins.
    let mut valid_offsets = BTreeMap::new();
    let requested_offsets = with_topics(&request.topics).into_iter();
    for (index, (topic, offset)) in requested_offsets.enumerate() {
        match named_offset(topic, offset) {
            Ok(named_offset) => {
                valid_offsets.insert((topic, offset.partition), (index, named_offset));
            }
            Err(code) => rejections.push((index, code)),
        }
    }

    let (indexes, offsets) = valid_offsets.into_values().unzip();
    Ok(CheckedRequest {
        group,
        committer,
        offsets,
        indexes,
        rejections,
    })
}

/// Validates one offset and converts it to the gateway's type.
///
/// # Errors
/// The reason why this offset cannot be committed, which does not affect the other offsets of the request.
fn named_offset<'a>(
    topic: TopicKey<'a>,
    offset: &PartitionOffset<'a>,
) -> Result<NamedOffset<'a>, ErrorCode> {
    let unknown = ErrorCode::UnknownTopicOrPartition;
    if let TopicKey::Name(name) = topic {
        TopicName::new(name).map_err(|_| unknown)?;
    }
    let named_offset = NamedOffset {
        topic,
        partition: PartitionId::from_signed(offset.partition).map_err(|_| unknown)?,
        offset: Some(committed_position(offset.offset)?),
        leader_epoch: leader_epoch(offset.leader_epoch),
        metadata: offset.metadata,
    };
    named_offset.check_metadata().map_err(|error| error.code)?;
    Ok(named_offset)
}

/// Whether another member now holds the instance ID of this static member.
fn is_instance_id_taken(session: &Session, group: &GroupId, request: &CommitRequest<'_>) -> bool {
    let image = session.caller.metadata();
    let is_other_holder = |id: &MemberId, instance: &Option<InstanceId>| {
        id.as_str() != request.member
            && instance.as_ref().map(InstanceId::as_str) == request.instance
    };
    match image.group(group).map(|group| &group.members) {
        Some(GroupMembers::Classic(classic)) => {
            let mut members = classic.members.iter();
            members.any(|(id, member)| is_other_holder(id, &member.instance))
        }
        Some(GroupMembers::Consumer(consumer)) => {
            let mut members = consumer.members.iter();
            members.any(|(id, member)| is_other_holder(id, &member.profile.instance))
        }
        None => false,
    }
}
