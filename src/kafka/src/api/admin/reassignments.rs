//! AlterPartitionReassignments, which moves replicas to other nodes, and ListPartitionReassignments, which lists the
//! moves in progress (KIP-455).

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

use crate::api::{MessageBudget, PartitionFilter, outcome, topic_name};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::{Session, node_number};

/// A topic's name and its partition indexes, each with the target replicas.
type TopicTargets<'a> = (&'a str, Vec<(i32, Option<Vec<i32>>)>);

fn first_negative_id(replicas: Option<&[i32]>) -> Option<i32> {
    replicas?.iter().copied().find(|node| *node < 0)
}

/// Converts the targets to the gateway's type, and omits those with a negative broker ID.
fn valid_targets(topics: &[TopicTargets<'_>]) -> Vec<Target> {
    let ids = |nodes: &Vec<i32>| {
        nodes
            .iter()
            .map(|id| NodeId::new(id.unsigned_abs()))
            .collect()
    };

    let mut targets = Vec::new();
    for (name, partitions) in topics {
        let valid = partitions
            .iter()
            .filter(|(_, replicas)| first_negative_id(replicas.as_deref()).is_none());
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
        let partitions = topic
            .structs(|partition| Ok((partition.i32()?, partition.nullable_list(Reader::i32)?)))?;
        Ok((name, partitions))
    })?;
    request.tags()?;

    // Kafka starts a move even if the target is down or low on disk space. The copy then waits (OPS-9).
    let options = ReassignOptions {
        force: true,
        allow_down_brokers: true,
        keeps_factor: !may_change_factor,
        keeps_leader: true,
        ..ReassignOptions::default()
    };
    let response = AlterPartitionReassignmentsResponse::default()
        .with_allow_replication_factor_change(may_change_factor);

    let reassignment = async {
        // Authorize first, because building the targets copies the topic's name for each partition.
        let caller = &session.caller;
        caller
            .authorize(Operation::Alter, Resource::CLUSTER)
            .await?;
        let targets = valid_targets(&topics);
        caller.replicas().reassign(&targets, options).await
    };
    let mut outcomes = match reassignment.await {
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
        let partition_results = partitions.iter().map(|(number, replicas)| {
            let result = match first_negative_id(replicas.as_deref()) {
                Some(node) => Err(RequestError::new(
                    ErrorCode::InvalidReplicaAssignment,
                    format!("broker {node} does not exist"),
                )),
                None => outcomes.next().map_or(Ok(()), |result| result.map(drop)),
            };
            let (code, message) = outcome(messages.limit(result));
            ReassignablePartitionResponse::default()
                .with_partition_index(*number)
                .with_error_code(code)
                .with_error_message(message)
        });
        ReassignableTopicResponse::default()
            .with_name(topic_name(name))
            .with_partitions(partition_results.collect())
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
    let filter = PartitionFilter::read(&mut request)?;
    request.tags()?;

    let authorization = session
        .caller
        .authorize(Operation::Describe, Resource::CLUSTER)
        .await;
    if let (code, message @ Some(_)) = outcome(authorization) {
        let response = ListPartitionReassignmentsResponse::default().with_error_code(code);
        return Ok(Body::of(&response.with_error_message(message), version));
    }

    let broker_ids = |nodes: &[NodeId]| {
        let broker_ids = nodes.iter().map(|node| BrokerId(node_number(Some(*node))));
        broker_ids.collect::<Vec<_>>()
    };
    let image = session.caller.newest_metadata().await;
    let mut by_topic: BTreeMap<&str, Vec<OngoingPartitionReassignment>> = BTreeMap::new();
    for id in image.moves() {
        let (Some(topic), Some(partition)) = (image.topic(id.topic_id), image.partition(id)) else {
            continue;
        };
        let name = topic.name.as_str();
        let number = id.partition.to_signed();
        if filter.contains(name, number) {
            let reassignment = OngoingPartitionReassignment::default()
                .with_partition_index(number)
                .with_replicas(broker_ids(&partition.nodes().collect::<Vec<_>>()))
                .with_adding_replicas(broker_ids(&partition.adding))
                .with_removing_replicas(broker_ids(&partition.removing));
            by_topic.entry(name).or_default().push(reassignment);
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
