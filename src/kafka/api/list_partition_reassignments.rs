//! ListPartitionReassignments: the partitions whose replicas are moving to other nodes.

use std::collections::BTreeMap;

use kafka_protocol::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use kafka_protocol::messages::{BrokerId, ListPartitionReassignmentsResponse};
use quorate_auth::{Operation, Resource};
use quorate_types::NodeId;

use crate::api::{Wanted, outcome, topic_name};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let _timeout = request.i32()?;
    let wanted = Wanted::read(&mut request)?;
    request.tags()?;
    let allowed = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    if let (code, message @ Some(_)) = outcome(allowed) {
        let refused = ListPartitionReassignmentsResponse::default().with_error_code(code);
        return Ok(Body::of(&refused.with_error_message(message), version));
    }
    let numbers = |nodes: &[NodeId]| {
        let numbers = nodes.iter().map(|node| BrokerId(node_number(Some(*node))));
        numbers.collect::<Vec<_>>()
    };
    let image = session.caller.metadata();
    let mut by_topic: BTreeMap<&str, Vec<OngoingPartitionReassignment>> = BTreeMap::new();
    for (id, partition) in image.partitions() {
        if partition.adding.is_empty() && partition.removing.is_empty() {
            continue;
        }
        let Some(topic) = image.topic(id.topic_id) else {
            continue;
        };
        let (name, number) = (topic.name.as_str(), id.partition.to_signed());
        if wanted.contains(name, number) {
            let replicas = partition.replicas.iter().map(|replica| replica.node);
            let moving = OngoingPartitionReassignment::default()
                .with_partition_index(number)
                .with_replicas(numbers(&replicas.collect::<Vec<_>>()))
                .with_adding_replicas(numbers(&partition.adding))
                .with_removing_replicas(numbers(&partition.removing));
            by_topic.entry(name).or_default().push(moving);
        }
    }
    let topics = by_topic.into_iter().map(|(name, partitions)| {
        OngoingTopicReassignment::default()
            .with_name(topic_name(name))
            .with_partitions(partitions)
    });
    let response = ListPartitionReassignmentsResponse::default().with_topics(topics.collect());
    Ok(Body::of(&response, version))
}
