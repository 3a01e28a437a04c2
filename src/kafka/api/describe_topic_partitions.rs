//! DescribeTopicPartitions: topics page by page, with the replicas that may lead next (KIP-966).

use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::{BrokerId, DescribeTopicPartitionsResponse};
use quorate_auth::Resource;
use quorate_gateway::TopicKey;
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::{PartitionId, RequestError, TopicPartition};

use crate::api::metadata::{NOT_ASKED, ids, leader, offline};
use crate::api::{topic_name, uuid};
use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// Most partitions of one response, as in Kafka (`max.request.partition.size.limit`).
const MAX_PARTITIONS: usize = 2_000;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let requested = request.structs(Reader::string)?;
    let limit = usize::try_from(request.i32()?).unwrap_or(0);
    let mut left = limit.clamp(1, MAX_PARTITIONS);
    // A nullable structure begins with −1 or 1.
    let after = match request.i8()? {
        ..0 => None,
        _ => {
            let after = (request.string()?, request.i32()?);
            request.tags()?;
            Some(after)
        }
    };
    request.tags()?;
    let caller = &session.caller;
    if requested.is_empty() && caller.authorize_list().await.is_err() {
        return Ok(Body::closing());
    }
    let image = caller.metadata();
    let mut names: Vec<String> = if requested.is_empty() {
        let all = image.topics().values();
        let shown = all.filter(|topic| caller.topics().shows(topic));
        shown.map(|topic| topic.name.to_string()).collect()
    } else {
        requested.into_iter().map(str::to_owned).collect()
    };
    names.sort();
    names.dedup();
    let (mut described, mut next) = (Vec::new(), None);
    for name in names {
        let first = match after {
            Some((topic, _)) if *name < *topic => continue,
            Some((topic, partition)) if name == topic => u32::try_from(partition).unwrap_or(0),
            _ => 0,
        };
        if left == 0 {
            next = Some((name, 0));
            break;
        }
        let topic = match caller.topics().find(TopicKey::Name(&name)).await {
            Ok(topic) => topic,
            Err(error) => {
                described.push(missing(&name, &error));
                continue;
            }
        };
        let end = first.saturating_add(left as u32).min(topic.partitions);
        left -= end.saturating_sub(first) as usize;
        // The topic may be newer than `image`.
        described.push(describe(session, &caller.metadata(), &topic, first..end));
        if end < topic.partitions {
            next = Some((name, end));
            break;
        }
    }
    let cursor = next.map(|(name, partition)| {
        Cursor::default()
            .with_topic_name(topic_name(&name))
            .with_partition_index(PartitionId::new(partition).to_signed())
    });
    let response = DescribeTopicPartitionsResponse::default()
        .with_topics(described)
        .with_next_cursor(cursor);
    Ok(Body::of(&response, version))
}

fn missing(name: &str, error: &RequestError) -> DescribeTopicPartitionsResponseTopic {
    let code = errors::code(ErrorsOf::Metadata, error.code);
    DescribeTopicPartitionsResponseTopic::default()
        .with_error_code(code.number())
        .with_name(Some(topic_name(name)))
        .with_topic_authorized_operations(NOT_ASKED)
}

fn describe(
    session: &Session,
    image: &MetadataImage,
    topic: &Topic,
    numbers: std::ops::Range<u32>,
) -> DescribeTopicPartitionsResponseTopic {
    let partitions = numbers.map(PartitionId::new).filter_map(|number| {
        let partition = image.partition(&TopicPartition::new(topic.id, number))?;
        // Unlike Metadata, this API reports a partition without a leader as leader -1 and no error.
        let leader = leader(session, image, partition);
        // Of interest only while no replica leads.
        let last_known = partition
            .last_known_leader
            .filter(|_| partition.leader.is_none());
        let described = DescribeTopicPartitionsResponsePartition::default()
            .with_partition_index(number.to_signed())
            .with_leader_id(BrokerId(node_number(leader.ok())))
            .with_leader_epoch(partition.leader_epoch.to_signed())
            .with_replica_nodes(ids(partition.replicas.iter().map(|replica| replica.node)))
            .with_isr_nodes(ids(partition.isr.iter().copied()))
            .with_eligible_leader_replicas(Some(ids(partition.elr.iter().copied())))
            .with_last_known_elr(Some(ids(last_known)))
            .with_offline_replicas(offline(image, partition));
        Some(described)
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
