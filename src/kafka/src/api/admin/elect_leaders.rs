//! ElectLeaders (KIP-460): moves leadership to the preferred replicas, or runs unclean elections for leaderless
//! partitions.

use kafka_protocol::messages::ElectLeadersResponse;
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use quorate_auth::{Operation, Resource};
use quorate_gateway::Election;
use quorate_types::{ErrorCode, PartitionId, RequestError, TopicName, TopicPartition};

use crate::api::{MessageBudget, requested_partitions, text, topic_name};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

fn election(kind: i8) -> Result<Election, RequestError> {
    match kind {
        0 => Ok(Election::Preferred),
        1 => Ok(Election::Unclean),
        _ => Err(RequestError::invalid(
            "the election type must be 0 (preferred) or 1 (unclean)",
        )),
    }
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let kind = match version {
        1.. => request.i8()?,
        _ => 0,
    };
    let selection = requested_partitions(&mut request)?;
    let millis = u32::try_from(request.i32()?).unwrap_or(0);
    request.tags()?;

    let image = session.caller.newest_metadata().await;
    let is_for_all = selection.is_none();
    let may_elect = session.caller.may(Operation::Alter, Resource::CLUSTER);
    let topics = selection.unwrap_or_else(|| {
        if !may_elect {
            return Vec::new();
        }
        let topics = image.topics().values();
        topics
            .map(|topic| (topic.name.as_str(), (0..topic.partitions as i32).collect()))
            .collect()
    });

    // Unknown topics and negative indexes are left out of the election, and reported as unknown partitions.
    let id = |name: &str, index: i32| {
        let topic = image.topic_by_name(&TopicName::new(name).ok()?)?;
        let partition = PartitionId::from_signed(index).ok()?;
        Some(TopicPartition::new(topic.id, partition))
    };
    let partitions: Vec<_> = topics
        .iter()
        .flat_map(|(name, indexes)| indexes.iter().filter_map(|index| id(name, *index)))
        .collect();

    let timeout = session.gateway().request_timeout(millis);
    let topic_api = session.caller.topics();
    let election_result = match election(kind) {
        Ok(election) => {
            topic_api
                .elect_leaders(election, &partitions, timeout)
                .await
        }
        Err(error) => Err(error),
    };

    let failure = election_result.as_ref().err().cloned();
    let denial = failure.filter(|error| error.code.is_access_refused());
    let (elections, request_error) = match election_result {
        Ok(outcomes) => (outcomes, None),
        // Version 0 has no top-level error field.
        Err(error) if version == 0 => (vec![Err(error); partitions.len()], None),
        Err(error) => (Vec::new(), Some(error)),
    };

    let mut outcomes = elections.into_iter();
    let mut messages = MessageBudget::default();
    let mut results = Vec::new();
    let reported_topics = if request_error.is_none() {
        topics.as_slice()
    } else {
        &[]
    };
    for (name, indexes) in reported_topics {
        let partitions = indexes.iter().filter_map(|index| {
            // `outcomes` has no item for a partition that was left out of the election.
            let outcome = id(name, *index).and_then(|_| outcomes.next());
            // If access was refused, report that for every partition, whether or not it exists.
            let outcome = denial.clone().map(Err).or(outcome);
            result(*index, outcome, is_for_all, &mut messages)
        });
        let partitions: Vec<_> = partitions.collect();
        if !partitions.is_empty() {
            let result = ReplicaElectionResult::default()
                .with_topic(topic_name(name))
                .with_partition_result(partitions);
            results.push(result);
        }
    }

    let code = request_error.map_or(NONE, |error| {
        errors::code_and_message(ApiFamily::Admin, error).0
    });
    let response = ElectLeadersResponse::default()
        .with_error_code(code)
        .with_replica_election_results(results);
    Ok(Body::of(&response, version))
}

/// Builds the result for one partition. `outcome` is `None` if the partition does not exist. A request for all
/// partitions gets results only for those that needed an election.
fn result(
    index: i32,
    outcome: Option<Result<(), RequestError>>,
    is_for_all: bool,
    messages: &mut MessageBudget,
) -> Option<PartitionResult> {
    let unknown = || {
        let why = "there is no such partition";
        Err(RequestError::new(ErrorCode::UnknownTopicOrPartition, why))
    };

    let result = PartitionResult::default().with_partition_id(index);
    match messages.limit(outcome.unwrap_or_else(unknown)) {
        Ok(()) => Some(result),
        Err(error) if is_for_all && error.code == ErrorCode::ElectionNotNeeded => None,
        Err(error) => {
            let (code, message) = errors::code_and_message(ApiFamily::Admin, error);
            let result = result.with_error_code(code);
            Some(result.with_error_message(Some(text(&message))))
        }
    }
}
