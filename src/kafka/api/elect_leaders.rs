//! ElectLeaders (KIP-460): moves leaderships to the first replicas, or elects leaders where there are none.

use kafka_protocol::messages::ElectLeadersResponse;
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use quorate_auth::{Operation, Resource};
use quorate_gateway::Election;
use quorate_types::{ErrorCode, PartitionId, RequestError, TopicName, TopicPartition};

use crate::api::{MessageBudget, requested_partitions, text, topic_name};
use crate::errors::{self, ErrorsOf, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

fn election(kind: i8) -> Result<Election, RequestError> {
    match kind {
        0 => Ok(Election::Preferred),
        1 => Ok(Election::Unclean),
        _ => Err(RequestError::new(
            ErrorCode::InvalidRequest,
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
    let wanted = requested_partitions(&mut request)?;
    let millis = u32::try_from(request.i32()?).unwrap_or(0);
    request.tags()?;
    let image = session.caller.newest_metadata().await;
    let all = wanted.is_none();
    let may_elect = session.caller.may(Operation::Alter, Resource::CLUSTER);
    let topics = wanted.unwrap_or_else(|| {
        let topics = image.topics().values().filter(|_| may_elect);
        let with_partitions =
            topics.map(|topic| (topic.name.as_str(), (0..topic.partitions as i32).collect()));
        with_partitions.collect()
    });
    // A topic or number that does not exist becomes a partition that does not.
    let id = |name: &str, number: i32| {
        let topic = image.topic_by_name(&TopicName::new(name).ok()?)?;
        let partition = PartitionId::from_signed(number).ok()?;
        Some(TopicPartition::new(topic.id, partition))
    };
    let found: Vec<_> = topics
        .iter()
        .flat_map(|(name, numbers)| numbers.iter().filter_map(|number| id(name, *number)))
        .collect();
    let timeout = session.gateway().request_timeout(millis);
    let changes = session.caller.topics();
    let elected = match election(kind) {
        Ok(it) => changes.elect_leaders(it, &found, timeout).await,
        Err(error) => Err(error),
    };
    let failure = elected.as_ref().err().cloned();
    let denial = failure.filter(|error| error.code.is_access_refused());
    let (elections, refused) = match elected {
        Ok(outcomes) => (outcomes, None),
        // Version 0 has no place for an error of the whole request.
        Err(error) if version == 0 => (vec![Err(error); found.len()], None),
        Err(error) => (Vec::new(), Some(error)),
    };
    let mut outcomes = elections.into_iter();
    let mut messages = MessageBudget::default();
    let mut results = Vec::new();
    for (name, numbers) in topics.iter().filter(|_| refused.is_none()) {
        let described = numbers.iter().filter_map(|number| {
            let outcome = id(name, *number).and_then(|_known| outcomes.next());
            result(
                *number,
                denial.clone().map(Err).or(outcome),
                all,
                &mut messages,
            )
        });
        let partitions: Vec<_> = described.collect();
        if !partitions.is_empty() {
            let result = ReplicaElectionResult::default()
                .with_topic(topic_name(name))
                .with_partition_result(partitions);
            results.push(result);
        }
    }
    let code = refused.map_or(NONE, |error| errors::told(ErrorsOf::Admin, error).0);
    let response = ElectLeadersResponse::default()
        .with_error_code(code)
        .with_replica_election_results(results);
    Ok(Body::of(&response, version))
}

/// The result of an election; without an outcome, that of a partition that does not exist. A request for `all`
/// partitions gets only those whose election was needed.
fn result(
    number: i32,
    outcome: Option<Result<(), RequestError>>,
    all: bool,
    messages: &mut MessageBudget,
) -> Option<PartitionResult> {
    let unknown = || {
        let why = "there is no such partition";
        Err(RequestError::new(ErrorCode::UnknownTopicOrPartition, why))
    };
    let result = PartitionResult::default().with_partition_id(number);
    match messages.limit(outcome.unwrap_or_else(unknown)) {
        Ok(()) => Some(result),
        Err(error) if all && error.code == ErrorCode::ElectionNotNeeded => None,
        Err(error) => {
            let (code, message) = errors::told(ErrorsOf::Admin, error);
            let refused = result.with_error_code(code);
            Some(refused.with_error_message(Some(text(&message))))
        }
    }
}
