//! OffsetFetch: what groups have committed.

use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{GroupId as KafkaGroupId, OffsetFetchResponse};
use quorate_auth::{Operation, Resource};
use quorate_gateway::Caller;
use quorate_metadata::{CommittedOffset, MetadataImage, Offsets};
use quorate_types::{ErrorCode, GroupId, LeaderEpoch, PartitionId, TopicName, TopicPartition};

use crate::api::{committed_number, text, topic_name};
use crate::errors::NONE;
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// The partitions of some topics.
type Partitions<'a> = Vec<(&'a str, Vec<i32>)>;

struct RequestedGroup<'a> {
    id: &'a str,
    /// `None` for all partitions with an offset.
    topics: Option<Partitions<'a>>,
}

/// The offsets of a topic.
struct Committed {
    topic: String,
    /// The error of all its partitions.
    code: i16,
    partitions: Vec<(i32, Option<CommittedOffset>)>,
}

fn topics<'a>(request: &mut Reader<'a>) -> Decoded<Option<Partitions<'a>>> {
    request.nullable_structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let groups = match version {
        ..8 => vec![RequestedGroup {
            id: request.string()?,
            topics: topics(&mut request)?,
        }],
        _ => request.structs(|group| {
            let id = group.string()?;
            if version >= 9 {
                let _member = (group.nullable_string()?, group.i32()?);
            }
            let topics = topics(group)?;
            Ok(RequestedGroup { id, topics })
        })?,
    };
    if version >= 7 {
        // Every offset is stable: those of a transaction count from its commit (TX-2).
        let _require_stable = request.bool()?;
    }
    request.tags()?;
    // The offsets are in the metadata, so any node can answer: clients get no error when a coordinator moves. That
    // matters, because some take one for "nothing was committed".
    let image = session.caller.fresh_metadata().await;
    let mut answers = groups
        .iter()
        .map(|group| fetch(&session.caller, image.as_deref(), group));
    let response = match version {
        ..8 => one_group(version, answers.next().unwrap_or_default()),
        _ => OffsetFetchResponse::default().with_groups(answers.map(several_groups).collect()),
    };
    // The first two versions have the same response.
    Ok(Body::of(&response, version.max(1)))
}

/// A group's offsets, or the error for all of its partitions.
#[derive(Default)]
struct GroupOffsets<'a> {
    id: &'a str,
    code: i16,
    topics: Vec<Committed>,
}

/// The image is confirmed, so a refusal is final.
fn check(caller: &Caller, resource: Resource<'_>) -> Result<(), ErrorCode> {
    let allowed = caller.check(Operation::Describe, resource);
    allowed
        .inspect_err(|error| caller.note_refusal(error))
        .map_err(|error| error.code)
}

fn fetch<'a>(
    caller: &Caller,
    image: Option<&MetadataImage>,
    requested: &RequestedGroup<'a>,
) -> GroupOffsets<'a> {
    let found = match (GroupId::new_or_empty(requested.id), image) {
        (Err(_), _) => Err(ErrorCode::InvalidGroupId),
        // Every client asks again after this one.
        (_, None) => Err(ErrorCode::CoordinatorLoadInProgress),
        (Ok(group), Some(current)) => {
            check(caller, Resource::group(requested.id)).map(|()| (current, group))
        }
    };
    let mut topics = match (&found, &requested.topics) {
        (Ok((image, group)), Some(topics)) => named(image, &image.offsets(group), topics),
        (Ok((image, group)), None) => all(image, group),
        (Err(_), Some(topics)) => named(&MetadataImage::default(), &Offsets::new(), topics),
        (Err(_), None) => Vec::new(),
    };
    if requested.topics.is_none() {
        topics.retain(|topic| caller.may(Operation::Describe, Resource::topic(&topic.topic)));
    }
    for topic in &mut topics {
        let allowed = found
            .as_ref()
            .map_err(|code| *code)
            .and_then(|_| check(caller, Resource::topic(&topic.topic)));
        if let Err(code) = allowed {
            topic.code = code.number();
            topic
                .partitions
                .iter_mut()
                .for_each(|(_, offset)| *offset = None);
        }
    }
    GroupOffsets {
        id: requested.id,
        code: found.err().map_or(NONE, ErrorCode::number),
        topics,
    }
}

/// The offsets of these partitions. Those that do not exist have none: an error would end the consumer.
fn named(image: &MetadataImage, offsets: &Offsets, topics: &Partitions<'_>) -> Vec<Committed> {
    let of_topic = |(name, numbers): &(&str, Vec<i32>)| {
        let topic = TopicName::new(name)
            .ok()
            .and_then(|topic_name| image.topic_by_name(&topic_name));
        let committed = |number: i32| {
            let partition = PartitionId::from_signed(number).ok()?;
            let id = TopicPartition::new(topic?.id, partition);
            offsets.get(&id).cloned()
        };
        Committed {
            topic: (*name).to_owned(),
            code: NONE,
            partitions: numbers
                .iter()
                .map(|number| (*number, committed(*number)))
                .collect(),
        }
    };
    topics.iter().map(of_topic).collect()
}

fn all(image: &MetadataImage, group: &GroupId) -> Vec<Committed> {
    let mut topics: Vec<Committed> = Vec::new();
    let mut last = None;
    for (partition, offset) in &image.offsets(group) {
        let Some(topic) = image.topic(partition.topic_id) else {
            continue;
        };
        if last != Some(topic.id) {
            last = Some(topic.id);
            topics.push(Committed {
                topic: topic.name.to_string(),
                code: NONE,
                partitions: Vec::new(),
            });
        }
        if let Some(topic) = topics.last_mut() {
            let number = partition.partition.to_signed();
            topic.partitions.push((number, Some(offset.clone())));
        }
    }
    topics
}

/// The response of the versions for a single group.
fn one_group(version: i16, group: GroupOffsets<'_>) -> OffsetFetchResponse {
    let code = group.code;
    let topics = group.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(number, offset)| {
            let base = OffsetFetchResponsePartition::default()
                .with_partition_index(number)
                .with_error_code(topic.code);
            let Some(committed) = offset else {
                return base.with_committed_offset(-1).with_metadata(Some(text("")));
            };
            let described = match version {
                5.. => base.with_committed_leader_epoch(epoch(&committed)),
                _ => base,
            };
            described
                .with_committed_offset(committed_number(committed.offset))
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

fn several_groups(group: GroupOffsets<'_>) -> OffsetFetchResponseGroup {
    let code = group.code;
    let topics = group.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|(number, offset)| {
            let described = OffsetFetchResponsePartitions::default()
                .with_partition_index(number)
                .with_error_code(topic.code);
            match offset {
                Some(committed) => described
                    .with_committed_offset(committed_number(committed.offset))
                    .with_committed_leader_epoch(epoch(&committed))
                    .with_metadata(Some(text(&committed.metadata))),
                None => described
                    .with_committed_offset(-1)
                    .with_metadata(Some(text(""))),
            }
        });
        OffsetFetchResponseTopics::default()
            .with_name(topic_name(&topic.topic))
            .with_partitions(partitions.collect())
    });
    OffsetFetchResponseGroup::default()
        .with_group_id(KafkaGroupId(text(group.id)))
        .with_error_code(code)
        .with_topics(topics.collect())
}

fn epoch(committed: &CommittedOffset) -> i32 {
    committed.leader_epoch.map_or(-1, LeaderEpoch::to_signed)
}
