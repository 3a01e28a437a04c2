//! AlterPartitionReassignments moves partitions to other nodes, and ListPartitionReassignments lists the moves (KIP-455).

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use kafka_protocol::messages::{
    AlterPartitionReassignmentsResponse, BrokerId, ListPartitionReassignmentsResponse,
};
use quorate_auth::{Operation, Resource};
use quorate_gateway::{ReassignOptions, Target};
use quorate_types::{ErrorCode, NodeId, RequestError};

use crate::api::{MessageBudget, Wanted, outcome, topic_name};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// A topic's name, and the numbers of its partitions with their new replicas.
type TopicTargets<'a> = (&'a str, Vec<(i32, Option<Vec<i32>>)>);

fn negative(replicas: Option<&[i32]>) -> Option<i32> {
    replicas?.iter().copied().find(|node| *node < 0)
}

/// The targets without negative broker ids.
fn valid_targets(topics: &[TopicTargets<'_>]) -> Vec<Target> {
    let ids = |nodes: &Vec<i32>| {
        nodes
            .iter()
            .map(|it| NodeId::new(it.unsigned_abs()))
            .collect()
    };
    let mut targets = Vec::new();
    for (name, partitions) in topics {
        let valid = partitions
            .iter()
            .filter(|(_, replicas)| negative(replicas.as_deref()).is_none());
        targets.extend(valid.map(|(number, replicas)| Target {
            topic: (*name).to_owned(),
            partition: *number,
            replicas: replicas.as_ref().map(ids),
        }));
    }
    targets
}

pub(crate) async fn alter(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let _timeout = request.i32()?;
    let may_change_factor = version == 0 || request.bool()?;
    let topics = request.structs(|topic| {
        let name = topic.string()?;
        let partitions = topic.structs(|it| Ok((it.i32()?, it.nullable_list(Reader::i32)?)))?;
        Ok((name, partitions))
    })?;
    request.tags()?;
    // Kafka starts a move whose target is down or short of space. The copy then waits (OPS-9).
    let options = ReassignOptions {
        force: true,
        allows_down: true,
        keeps_factor: !may_change_factor,
        ..ReassignOptions::default()
    };
    let response = AlterPartitionReassignmentsResponse::default()
        .with_allow_replication_factor_change(may_change_factor);
    let reassigned = async {
        // Each target has a copy of its topic's name, so they are made only for a caller that may move partitions.
        let caller = &session.caller;
        caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;
        let targets = valid_targets(&topics);
        caller.replicas().reassign(&targets, options).await
    };
    let mut outcomes = match reassigned.await {
        Ok(outcomes) => outcomes.into_iter(),
        Err(error) => {
            let (code, message) = outcome(Err(error));
            return Ok(Body::of(
                &response.with_error_code(code).with_error_message(message),
                version,
            ));
        }
    };
    let mut messages = MessageBudget::default();
    let results = topics.iter().map(|(name, partitions)| {
        let each = partitions.iter().map(|(number, replicas)| {
            let judged = match negative(replicas.as_deref()) {
                Some(node) => Err(RequestError::new(
                    ErrorCode::InvalidReplicaAssignment,
                    format!("broker {node} does not exist"),
                )),
                None => outcomes.next().map_or(Ok(()), |it| it.map(drop)),
            };
            let (code, message) = outcome(messages.limit(judged));
            ReassignablePartitionResponse::default()
                .with_partition_index(*number)
                .with_error_code(code)
                .with_error_message(message)
        });
        ReassignableTopicResponse::default()
            .with_name(topic_name(name))
            .with_partitions(each.collect())
    });
    Ok(Body::of(
        &response
            .with_error_message(None)
            .with_responses(results.collect()),
        version,
    ))
}

pub(crate) async fn list(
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
    let image = session.caller.newest_metadata().await;
    let mut by_topic: BTreeMap<&str, Vec<OngoingPartitionReassignment>> = BTreeMap::new();
    for id in image.moves() {
        let (Some(topic), Some(partition)) = (image.topic(id.topic_id), image.partition(id)) else {
            continue;
        };
        let (name, number) = (topic.name.as_str(), id.partition.to_signed());
        if wanted.contains(name, number) {
            let moving = OngoingPartitionReassignment::default()
                .with_partition_index(number)
                .with_replicas(numbers(&partition.nodes().collect::<Vec<_>>()))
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
