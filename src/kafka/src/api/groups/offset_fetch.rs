//! OffsetFetch: returns the committed offsets of groups.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId as KafkaGroupId, OffsetFetchResponse};
use quorate_auth::{Operation, Resource};
use quorate_gateway::{Caller, TopicKey};
use quorate_metadata::{CommittedOffset, GroupMembers, MetadataImage, OffsetStability, Offsets};
use quorate_types::{
    ErrorCode, GroupEpoch, GroupId, LeaderEpoch, MemberId, PartitionId, TopicId, TopicName,
    TopicPartition,
};

use crate::api::groups::classic::member_client_id;
use crate::api::{
    TopicNaming, committed_offset_to_wire, distinct_partitions, read_topic_key, text, topic_name,
    uuid,
};
use crate::errors::{NONE, reported};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The first version that identifies topics by ID.
const TOPIC_IDS_FROM: i16 = 10;

/// Topics, each with its partition indexes.
type Partitions<'a> = Vec<(TopicKey<'a>, Vec<i32>)>;

struct RequestedGroup<'a> {
    id: &'a str,
    /// The ID and epoch of a member that asks, from version 9 on.
    member: Option<(&'a str, GroupEpoch)>,
    /// `None` means all partitions that have a committed offset.
    topics: Option<Partitions<'a>>,
}

/// The offsets of a topic.
struct TopicOffsets {
    /// The topic's name. Empty if the request has an unknown ID instead.
    topic: String,
    /// The topic's ID, unless the request has its name.
    id: Option<TopicId>,
    /// The error code for all partitions of the topic.
    code: i16,
    partitions: Vec<(i32, Option<CommittedOffset>)>,
    /// The partitions whose offsets are withheld, because an open transaction may change them.
    unstable: BTreeSet<i32>,
}

fn partition_code(topic_code: i16, is_unstable: bool) -> i16 {
    if is_unstable {
        reported(ErrorCode::UnstableOffsetCommit)
    } else {
        topic_code
    }
}

fn topics<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<Option<Partitions<'a>>> {
    request.nullable_structs(|topic| {
        let key = read_topic_key(topic, TopicNaming::at(version, TOPIC_IDS_FROM))?;
        Ok((key, topic.list(Reader::i32)?))
    })
}

/// Merges duplicate groups and partitions. Otherwise a small request could cause a huge response, because an offset's
/// metadata can be a thousand times larger than its partition index.
fn merge_repeated(requested: Vec<RequestedGroup<'_>>) -> Vec<RequestedGroup<'_>> {
    let mut groups: Vec<RequestedGroup<'_>> = Vec::new();
    let mut indexes = BTreeMap::new();
    for group in requested {
        let index = *indexes.entry(group.id).or_insert(groups.len());
        let Some(first) = groups.get_mut(index) else {
            groups.push(group);
            continue;
        };
        match (&mut first.topics, group.topics) {
            (Some(topics), Some(more)) => topics.extend(more),
            // One of the two entries requests all partitions.
            (topics, _) => *topics = None,
        }
    }

    for group in &mut groups {
        group.topics = group.topics.take().map(distinct_partitions);
    }
    groups
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let groups = match version {
        ..8 => vec![RequestedGroup {
            id: request.string()?,
            member: None,
            topics: topics(version, &mut request)?,
        }],
        _ => request.structs(|group| {
            let id = group.string()?;
            let mut member = None;
            if version >= 9 {
                let member_id = group.nullable_string()?.unwrap_or_default();
                let epoch = u32::try_from(group.i32()?).unwrap_or(0);
                member = (epoch > 0).then_some((member_id, GroupEpoch::new(epoch)));
            }
            let topics = topics(version, group)?;
            Ok(RequestedGroup { id, member, topics })
        })?,
    };
    let require_stable = match version {
        7.. => Some(request.bool()?),
        _ => None,
    };
    request.tags()?;
    let groups = merge_repeated(groups);

    // The offsets are part of the metadata, so any node can respond, and clients get no error when a coordinator moves.
    // That matters because some clients interpret an error as "nothing was committed".
    let image = session.caller.fresh_metadata().await;
    let mut group_offsets = groups.iter().map(|group| {
        let mut offsets = fetch(&session.caller, image.as_deref(), group);
        if let Some(image) = &image {
            withhold_unstable(&mut offsets, &session.caller, image, require_stable);
        }
        offsets
    });

    let response = match version {
        ..8 => single_group_response(version, group_offsets.next().unwrap_or_default()),
        _ => {
            let groups = group_offsets.map(|group| group_response(version, group));
            OffsetFetchResponse::default().with_groups(groups.collect())
        }
    };
    // Versions 0 and 1 have the same response.
    Ok(Body::of(&response, version.max(1)))
}

/// A group's offsets, or the error for all of its partitions.
#[derive(Default)]
struct GroupOffsets<'a> {
    id: &'a str,
    code: i16,
    topics: Vec<TopicOffsets>,
}

/// Checks the Describe permission. The metadata has already been confirmed to be current, so a denial is final.
fn check(caller: &Caller, resource: Resource<'_>) -> Result<(), ErrorCode> {
    let authorization = caller.check(Operation::Describe, resource);
    authorization
        .inspect_err(|error| caller.note_refusal(error))
        .map_err(|error| error.code)
}

/// Checks the member that asks for the offsets of a group with server-side assignment. An older epoch is accepted, because
/// the epoch can change before the member knows (G6).
fn check_member(
    image: &MetadataImage,
    group: &GroupId,
    requested: &RequestedGroup<'_>,
) -> Result<(), ErrorCode> {
    let consumers = image.group(group).and_then(|group| group.consumers());
    let (Some(consumers), Some((id, epoch))) = (consumers, requested.member) else {
        return Ok(());
    };

    let id = MemberId::new(id).ok();
    match id.and_then(|id| consumers.members.get(&id)) {
        None => Err(ErrorCode::UnknownMemberId),
        Some(member) if epoch > member.epoch => Err(ErrorCode::StaleMemberEpoch),
        Some(_) => Ok(()),
    }
}

fn fetch<'a>(
    caller: &Caller,
    image: Option<&MetadataImage>,
    requested: &RequestedGroup<'a>,
) -> GroupOffsets<'a> {
    let lookup = match (GroupId::new_or_empty(requested.id), image) {
        (Err(_), _) => Err(ErrorCode::InvalidGroupId),
        // Every client retries after this error.
        (_, None) => Err(ErrorCode::CoordinatorLoadInProgress),
        (Ok(group), Some(image)) => check(caller, Resource::group(requested.id))
            .and_then(|()| check_member(image, &group, requested))
            .map(|()| (image, group)),
    };

    let mut topics = match (&lookup, &requested.topics) {
        (Ok((image, group)), Some(topics)) => {
            requested_offsets(image, &image.offsets(group), topics)
        }
        (Ok((image, group)), None) => all_offsets(image, group),
        (Err(_), Some(topics)) => {
            requested_offsets(&MetadataImage::default(), &Offsets::new(), topics)
        }
        (Err(_), None) => Vec::new(),
    };

    if requested.topics.is_none() {
        topics.retain(|topic| caller.may(Operation::Describe, Resource::topic(&topic.topic)));
    }
    for topic in &mut topics {
        let authorization = lookup
            .as_ref()
            .map_err(|code| *code)
            .and_then(|_| match topic.id {
                Some(_) if topic.topic.is_empty() => Err(ErrorCode::UnknownTopicId),
                _ => check(caller, Resource::topic(&topic.topic)),
            });
        if let Err(code) = authorization {
            topic.code = code.number();
            for (_, offset) in &mut topic.partitions {
                *offset = None;
            }
        }
    }
    // As in Kafka, the topics with an error come last.
    topics.sort_by_key(|topic| topic.code != NONE);

    GroupOffsets {
        id: requested.id,
        code: lookup.err().map_or(NONE, ErrorCode::number),
        topics,
    }
}

/// Withholds the offsets that open transactions may still change (TX-2).
///
/// A client that sets `require_stable` gets `UNSTABLE_OFFSET_COMMIT` for them (KIP-447). Other clients get the
/// committed offsets, as in Kafka, with one exception: a group member whose request version predates the flag
/// (`require_stable` is `None`), if the group has rebalanced while the transaction was open. That member would process
/// the transaction's input a second time. It does not know `UNSTABLE_OFFSET_COMMIT`, so the whole group gets
/// `COORDINATOR_LOAD_IN_PROGRESS`, which every client retries.
fn withhold_unstable(
    offsets: &mut GroupOffsets<'_>,
    caller: &Caller,
    image: &MetadataImage,
    require_stable: Option<bool>,
) {
    let Ok(group) = GroupId::new_or_empty(offsets.id) else {
        return;
    };

    let mut has_rebalanced = false;
    for topic in offsets.topics.iter_mut().filter(|topic| topic.code == NONE) {
        let name = TopicName::new(&topic.topic).ok();
        let Some(topic_id) = name.and_then(|name| Some(image.topic_by_name(&name)?.id)) else {
            continue;
        };
        for (number, offset) in &mut topic.partitions {
            let Ok(partition) = PartitionId::from_signed(*number) else {
                continue;
            };
            let stability =
                image.offset_stability(&group, TopicPartition::new(topic_id, partition));
            if require_stable == Some(true) && stability != OffsetStability::Stable {
                topic.unstable.insert(*number);
                *offset = None;
            }
            has_rebalanced |= stability == OffsetStability::PendingAcrossRebalance;
        }
    }

    if has_rebalanced && require_stable.is_none() && may_be_member(caller, image, &group) {
        offsets.code = reported(ErrorCode::CoordinatorLoadInProgress);
        for topic in &mut offsets.topics {
            topic.code = offsets.code;
            for (_, offset) in &mut topic.partitions {
                *offset = None;
            }
        }
    }
}

/// Guesses from the client ID whether the caller is a member or a tool, because the request has no member ID.
fn may_be_member(caller: &Caller, image: &MetadataImage, group: &GroupId) -> bool {
    let client_id = member_client_id(caller);
    match image.group(group).map(|group| &group.members) {
        Some(GroupMembers::Classic(classic)) => {
            let mut members = classic.members.values();
            members.any(|member| member.client_id == client_id)
        }
        Some(GroupMembers::Consumer(consumer)) => {
            let mut profiles = consumer.members.values().map(|member| &member.profile);
            profiles.any(|profile| profile.protocol.is_classic() && profile.client_id == client_id)
        }
        None => false,
    }
}

/// Returns the offsets of the requested partitions. A partition that does not exist gets no offset and no error,
/// because an error would be fatal for the consumer.
fn requested_offsets(
    image: &MetadataImage,
    offsets: &Offsets,
    topics: &Partitions<'_>,
) -> Vec<TopicOffsets> {
    let topics = topics.iter().map(|(key, numbers)| {
        let (topic, name, id) = match *key {
            TopicKey::Name(name) | TopicKey::Both(name, _) => {
                let valid_name = TopicName::new(name).ok();
                (
                    valid_name.and_then(|name| image.topic_by_name(&name)),
                    name,
                    None,
                )
            }
            TopicKey::Id(id) => {
                let topic = image.topic(id);
                (
                    topic,
                    topic.map_or("", |topic| topic.name.as_str()),
                    Some(id),
                )
            }
        };
        let committed = |number: i32| {
            let partition = PartitionId::from_signed(number).ok()?;
            let id = TopicPartition::new(topic?.id, partition);
            offsets.get(&id).cloned()
        };

        TopicOffsets {
            topic: name.to_owned(),
            id,
            code: NONE,
            partitions: numbers
                .iter()
                .map(|number| (*number, committed(*number)))
                .collect(),
            unstable: BTreeSet::new(),
        }
    });
    topics.collect()
}

/// Returns all committed offsets of a group.
fn all_offsets(image: &MetadataImage, group: &GroupId) -> Vec<TopicOffsets> {
    let mut topics: Vec<TopicOffsets> = Vec::new();
    let mut last_topic = None;
    for (partition, offset) in &image.offsets(group) {
        let Some(topic) = image.topic(partition.topic_id) else {
            continue;
        };
        if last_topic != Some(topic.id) {
            last_topic = Some(topic.id);
            topics.push(TopicOffsets {
                topic: topic.name.to_string(),
                id: Some(topic.id),
                code: NONE,
                partitions: Vec::new(),
                unstable: BTreeSet::new(),
            });
        }
        if let Some(topic) = topics.last_mut() {
            let number = partition.partition.to_signed();
            topic.partitions.push((number, Some(offset.clone())));
        }
    }
    topics
}

/// Builds the response for versions before 8, which describe a single group.
fn single_group_response(version: i16, group: GroupOffsets<'_>) -> OffsetFetchResponse {
    let code = group.code;
    let topics = group.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(number, offset)| {
            let base = OffsetFetchResponsePartition::default()
                .with_partition_index(number)
                .with_error_code(partition_code(topic.code, topic.unstable.contains(&number)));
            let Some(committed) = offset else {
                return base.with_committed_offset(-1).with_metadata(Some(text("")));
            };
            let partition = match version {
                5.. => base.with_committed_leader_epoch(epoch(&committed)),
                _ => base,
            };
            partition
                .with_committed_offset(committed_offset_to_wire(committed.offset))
                .with_metadata(Some(text(&committed.metadata)))
        });
        OffsetFetchResponseTopic::default()
            .with_name(topic_name(&topic.topic))
            .with_partitions(partitions.collect())
    });

    let response = OffsetFetchResponse::default().with_topics(topics.collect());
    match version {
        2.. => response.with_error_code(code),
        _ => response,
    }
}

/// Builds the entry for one group in the response for version 8 and later.
fn group_response(version: i16, mut group: GroupOffsets<'_>) -> OffsetFetchResponseGroup {
    let code = group.code;
    if code != NONE {
        // From version 8 on, Kafka does not repeat the group's error for each partition.
        group.topics.clear();
    }

    let topics = group.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(number, offset)| {
            let partition = OffsetFetchResponsePartitions::default()
                .with_partition_index(number)
                .with_error_code(partition_code(topic.code, topic.unstable.contains(&number)));
            match offset {
                Some(committed) => partition
                    .with_committed_offset(committed_offset_to_wire(committed.offset))
                    .with_committed_leader_epoch(epoch(&committed))
                    .with_metadata(Some(text(&committed.metadata))),
                None => partition
                    .with_committed_offset(-1)
                    .with_metadata(Some(text(""))),
            }
        });
        let response = OffsetFetchResponseTopics::default().with_partitions(partitions.collect());
        match topic.id {
            Some(id) if version >= TOPIC_IDS_FROM => response.with_topic_id(uuid(id)),
            _ => response.with_name(topic_name(&topic.topic)),
        }
    });

    OffsetFetchResponseGroup::default()
        .with_group_id(KafkaGroupId(text(group.id)))
        .with_error_code(code)
        .with_topics(topics.collect())
}

fn epoch(committed: &CommittedOffset) -> i32 {
    committed.leader_epoch.map_or(-1, LeaderEpoch::to_signed)
}
