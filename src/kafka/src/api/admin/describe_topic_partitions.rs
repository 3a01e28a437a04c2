//! DescribeTopicPartitions: describes topics page by page, including their eligible leader replicas (KIP-966).

use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::{BrokerId, DescribeTopicPartitionsResponse};
use quorate_auth::Resource;
use quorate_gateway::TopicKey;
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::{PartitionId, RequestError, TopicPartition};

use crate::api::metadata::{OPERATIONS_OMITTED, ids, leader, offline};
use crate::api::{topic_name, uuid};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// Maximum number of partitions per response, as in Kafka (`max.request.partition.size.limit`).
const MAX_PARTITIONS: usize = 2_000;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let requested_names = request.structs(Reader::string)?;
    let limit = usize::try_from(request.i32()?).unwrap_or(0);
    let mut remaining = limit.clamp(1, MAX_PARTITIONS);
    // A nullable structure starts with -1 if it is null, and with 1 otherwise.
    let cursor = match request.i8()? {
        ..0 => None,
        _ => {
            let cursor = (request.string()?, request.i32()?);
            request.tags()?;
            Some(cursor)
        }
    };
    request.tags()?;

    let caller = &session.caller;
    if requested_names.is_empty() && caller.authorize_list().await.is_err() {
        return Ok(Body::closing());
    }

    let image = caller.metadata();
    let mut names: Vec<String> = if requested_names.is_empty() {
        let all = image.topics().values();
        let visible_topics = all.filter(|topic| caller.topics().is_visible(topic));
        visible_topics.map(|topic| topic.name.to_string()).collect()
    } else {
        requested_names.into_iter().map(str::to_owned).collect()
    };
    names.sort();
    names.dedup();

    let mut topics = Vec::new();
    let mut next_cursor = None;
    for name in names {
        let first = match cursor {
            Some((topic, _)) if *name < *topic => continue,
            Some((topic, partition)) if name == topic => u32::try_from(partition).unwrap_or(0),
            _ => 0,
        };
        if remaining == 0 {
            next_cursor = Some((name, 0));
            break;
        }

        let topic = match caller.topics().find(TopicKey::Name(&name)).await {
            Ok(topic) => topic,
            Err(error) => {
                topics.push(missing(&name, &error));
                continue;
            }
        };

        let end = first.saturating_add(remaining as u32).min(topic.partitions);
        remaining -= end.saturating_sub(first) as usize;
        // The topic may be newer than `image`.
        topics.push(describe(session, &caller.metadata(), &topic, first..end));
        if end < topic.partitions {
            next_cursor = Some((name, end));
            break;
        }
    }

    let cursor = next_cursor.map(|(name, partition)| {
        Cursor::default()
            .with_topic_name(topic_name(&name))
            .with_partition_index(PartitionId::new(partition).to_signed())
    });
    let response = DescribeTopicPartitionsResponse::default()
        .with_topics(topics)
        .with_next_cursor(cursor);
    Ok(Body::of(&response, version))
}

fn missing(name: &str, error: &RequestError) -> DescribeTopicPartitionsResponseTopic {
    let code = errors::code(ApiFamily::Metadata, error.code);
    DescribeTopicPartitionsResponseTopic::default()
        .with_error_code(code.number())
        .with_name(Some(topic_name(name)))
        .with_topic_authorized_operations(OPERATIONS_OMITTED)
}

fn describe(
    session: &Session,
    image: &MetadataImage,
    topic: &Topic,
    indexes: std::ops::Range<u32>,
) -> DescribeTopicPartitionsResponseTopic {
    let partitions = indexes.map(PartitionId::new).filter_map(|index| {
        let partition = image.partition(&TopicPartition::new(topic.id, index))?;
        // Unlike Metadata, this API reports a partition without a leader as leader -1 and no error.
        let leader = leader(session, image, partition);
        // The last known leader is reported only while the partition has no leader.
        let last_known = if partition.leader.is_none() {
            partition.last_known_leader
        } else {
            None
        };

        let description = DescribeTopicPartitionsResponsePartition::default()
            .with_partition_index(index.to_signed())
            .with_leader_id(BrokerId(node_number(leader.ok())))
            .with_leader_epoch(partition.leader_epoch.to_signed())
            .with_replica_nodes(ids(partition.replicas.iter().map(|replica| replica.node)))
            .with_isr_nodes(ids(partition.isr.iter().copied()))
            .with_eligible_leader_replicas(Some(ids(partition.elr.iter().copied())))
            .with_last_known_elr(Some(ids(last_known)))
            .with_offline_replicas(offline(image, partition));
        Some(description)
    });

    DescribeTopicPartitionsResponseTopic::default()
        .with_name(Some(topic_name(topic.name.as_str())))
        .with_topic_id(uuid(topic.id))
        .with_partitions(partitions.collect())
        .with_topic_authorized_operations(
            session
                .caller
                .operations_on(Resource::topic(topic.name.as_str())),
        )
}
