//! OffsetCommit stores where a group goes on reading. TxnOffsetCommit does so if its transaction commits (TX-2).

use std::collections::BTreeMap;

use kafka_protocol::messages::OffsetCommitResponse;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use quorate_auth::Operation;
use quorate_gateway::{KeptClient, MAX_OFFSETS, NamedOffset, TopicKey};
use quorate_metadata::Committer;
use quorate_types::{
    ErrorCode, GroupEpoch, GroupId, MemberId, PartitionId, RequestError, TopicName,
};

use crate::api::transactions::{NEW_EPOCHS_FROM, read_key, required};
use crate::api::{committed_position, group_id_or_empty, leader_epoch, topic_name, with_topics};
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

struct OffsetOf<'a> {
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
    topics: Vec<(&'a str, Vec<OffsetOf<'a>>)>,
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
    let topics = read_offsets(request, |partition| match version {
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
    leader_epoch: impl Fn(&mut Reader<'a>) -> Decoded<i32>,
) -> Decoded<Vec<(&'a str, Vec<OffsetOf<'a>>)>> {
    request.structs(|topic| {
        let name = topic.string()?;
        let offsets = topic.structs(|partition| {
            Ok(OffsetOf {
                partition: partition.i32()?,
                offset: partition.i64()?,
                leader_epoch: leader_epoch(partition)?,
                metadata: partition.nullable_string()?.unwrap_or_default(),
            })
        })?;
        Ok((name, offsets))
    })
}

/// The refused offsets by their place in the request, or why all are refused.
type CommitOutcome = Result<Vec<(usize, ErrorCode)>, RequestError>;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let request = decode(version, &mut reader)?;
    let committed = async {
        let checked = check(session, &request).await?;
        if checked.offsets.is_empty() {
            return Ok(checked.refused);
        }
        let more = commit(
            session,
            &checked.group,
            checked.by.as_ref(),
            &checked.offsets,
        )
        .await?;
        Ok(checked.with_refused(more))
    };
    let response = respond(&request, committed.await, ErrorsOf::OffsetCommit);
    // The first three versions have the same response.
    Ok(Body::of(&response, version.max(2)))
}

/// Commits or deletes any number of offsets: Kafka has no limit on their number. Returns the refused ones by their index.
pub(super) async fn commit(
    session: &Session,
    group: &GroupId,
    by: Option<&Committer>,
    offsets: &[NamedOffset<'_>],
) -> CommitOutcome {
    let groups = session.caller.groups();
    let timeout = session.gateway().request_timeout(0);

    let mut refused = Vec::new();
    for (first, chunk) in (0..).step_by(MAX_OFFSETS).zip(offsets.chunks(MAX_OFFSETS)) {
        let refusals = groups.commit(group, by.cloned(), chunk, timeout).await?;
        refused.extend(
            refusals
                .into_iter()
                .map(|(index, code)| (first + index, code)),
        );
    }
    Ok(refused)
}

pub(crate) async fn in_transaction(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let (name, group, named) = (reader.string()?, reader.string()?, read_key(&mut reader)?);
    let (epoch, member, instance) = match version {
        3.. => (reader.i32()?, reader.string()?, reader.nullable_string()?),
        _ => (-1, "", None),
    };
    let topics = read_offsets(&mut reader, |partition| {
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
    let staged = async {
        let transactions = session.caller.transactions();
        transactions.authorize(Operation::Write, name).await?;
        let checked = check(session, &request).await?;
        if checked.offsets.is_empty() {
            return Ok(checked.refused);
        }

        let groups = session.caller.groups();
        let (mut offsets, refused) = groups
            .check_for_transaction(checked.group.clone(), checked.by.clone(), &checked.offsets)
            .await?;

        let mut key = required(named)?;
        if version < NEW_EPOCHS_FROM {
            let client = KeptClient {
                name,
                named: key,
                connection: &mut session.connection,
            };
            key = transactions.resolve_offsets(client, &checked.group).await?;
            offsets.via = Some(session.caller.gateway().me());
        }
        transactions.stage(name, key, offsets).await?;
        Ok(checked.with_refused(refused))
    };

    // Its response has the fields of version 3 of OffsetCommit's, and from version 3 on those of version 8.
    let response = respond(&request, staged.await, ErrorsOf::TxnOffsetCommit(version));
    Ok(Body::of(&response, if version < 3 { 3 } else { 8 }))
}

fn respond(
    request: &CommitRequest<'_>,
    committed: CommitOutcome,
    api: ErrorsOf,
) -> OffsetCommitResponse {
    let whole = committed.as_ref().err().map(|error| error.code);
    let refused: BTreeMap<usize, ErrorCode> = committed.unwrap_or_default().into_iter().collect();
    let mut index = 0;
    let topics = request.topics.iter().map(|(name, offsets)| {
        let partitions = offsets.iter().map(|offset| {
            let refusal = whole.or(refused.get(&index).copied());
            index += 1;
            let code = refusal.map(|code| errors::code(api, code));
            OffsetCommitResponsePartition::default()
                .with_partition_index(offset.partition)
                .with_error_code(code.map_or(NONE, ErrorCode::number))
        });
        OffsetCommitResponseTopic::default()
            .with_name(topic_name(name))
            .with_partitions(partitions.collect())
    });
    OffsetCommitResponse::default().with_topics(topics.collect())
}

/// A request in the gateway's terms.
struct CheckedRequest<'a> {
    group: GroupId,
    by: Option<Committer>,
    offsets: Vec<NamedOffset<'a>>,
    /// The place in the request of each of `offsets`.
    indexes: Vec<usize>,
    refused: Vec<(usize, ErrorCode)>,
}

impl CheckedRequest<'_> {
    /// All refused offsets, with `more` by their place in `offsets`.
    fn with_refused(mut self, more: Vec<(usize, ErrorCode)>) -> Vec<(usize, ErrorCode)> {
        let of_request =
            |(index, code): (usize, ErrorCode)| Some((*self.indexes.get(index)?, code));
        self.refused.extend(more.into_iter().filter_map(of_request));
        self.refused
    }
}

async fn check<'a>(
    session: &Session,
    request: &'a CommitRequest<'_>,
) -> Result<CheckedRequest<'a>, RequestError> {
    let invalid = |code, why: String| RequestError::new(code, why);
    let group = group_id_or_empty(request.group)?;
    let has_members = || {
        let image = session.caller.metadata();
        image
            .group(&group)
            .is_some_and(|group| !group.members.is_empty())
    };
    // A consumer that assigns its partitions itself is no member.
    let by = match (request.epoch, request.member) {
        (..0, "") => None,
        // Some clients keep their member id after they have left. Kafka ignores it if the group is empty.
        (..0, _) if !has_members() => None,
        (epoch, id) => {
            let member = MemberId::new(id)
                .map_err(|error| invalid(ErrorCode::UnknownMemberId, error.to_string()))?;
            Some(Committer {
                member,
                epoch: GroupEpoch::new(u32::try_from(epoch).unwrap_or(0)),
                seq: None,
            })
        }
    };
    session
        .caller
        .groups()
        .authorize(Operation::Read, request.group)
        .await?;
    if request.instance.is_some() && has_successor(session, &group, request) {
        // The error ends the consumer, and an old image may still show this member's predecessor.
        if session.caller.fresh_metadata().await.is_none() {
            let groups = session.caller.groups();
            return Err(groups.error(&group, ErrorCode::CoordinatorNotAvailable));
        }
        if has_successor(session, &group, request) {
            let why = "another member has joined with this instance id".to_owned();
            return Err(invalid(ErrorCode::FencedInstanceId, why));
        }
    }
    let mut refused = Vec::new();
    // By partition, with the place in the request. Of a partition that is named twice, the last offset counts.
    let mut valid = BTreeMap::new();
    let all = with_topics(&request.topics).into_iter();
    for (index, (topic, offset)) in all.enumerate() {
        match named_offset(topic, offset) {
            Ok(named) => drop(valid.insert((topic, offset.partition), (index, named))),
            Err(code) => refused.push((index, code)),
        }
    }
    let (indexes, offsets) = valid.into_values().unzip();
    Ok(CheckedRequest {
        group,
        by,
        offsets,
        indexes,
        refused,
    })
}

/// # Errors
/// Why this offset cannot be committed. The others can.
fn named_offset<'a>(topic: &'a str, asked: &OffsetOf<'a>) -> Result<NamedOffset<'a>, ErrorCode> {
    let unknown = ErrorCode::UnknownTopicOrPartition;
    TopicName::new(topic).map_err(|_| unknown)?;
    let named = NamedOffset {
        topic: TopicKey::Name(topic),
        partition: PartitionId::from_signed(asked.partition).map_err(|_| unknown)?,
        offset: Some(committed_position(asked.offset)?),
        leader_epoch: leader_epoch(asked.leader_epoch),
        metadata: asked.metadata,
    };
    named.check_metadata().map_err(|error| error.code)?;
    Ok(named)
}

/// Whether a static member's place belongs to another member now.
fn has_successor(session: &Session, group: &GroupId, request: &CommitRequest<'_>) -> bool {
    let image = session.caller.metadata();
    let members = image.group(group).and_then(|known| known.members.classic());
    members.is_some_and(|classic| {
        let mut others = classic
            .members
            .iter()
            .filter(|(id, _)| id.as_str() != request.member);
        others.any(|(_, member)| {
            member.instance.as_ref().map(|instance| instance.as_str()) == request.instance
        })
    })
}
