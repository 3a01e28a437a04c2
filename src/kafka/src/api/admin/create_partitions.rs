//! CreatePartitions: adds partitions to topics.

use kafka_protocol::messages::CreatePartitionsResponse;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use quorate_gateway::ChangeMode;
use quorate_types::{ErrorCode, RequestError};

use crate::api::{
    MessageBudget, duplicate_error, duplicates, nodes, text, topic_name, unknown_topic_error,
};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(|topic| {
        let name = topic.string()?;
        let count = topic.i32()?;
        let assignments = topic.nullable_structs(|assignment| assignment.list(Reader::i32))?;
        Ok((name, count, assignments))
    })?;
    let _timeout = request.i32()?;
    let mode = ChangeMode::from_dry_run(request.bool()?);
    request.tags()?;

    let repeated = duplicates(topics.iter().map(|(name, ..)| *name));
    let mut messages = MessageBudget::default();
    let mut results = Vec::with_capacity(topics.len());
    for (name, count, assignments) in topics {
        let count = u32::try_from(count).unwrap_or(0);
        // Only a null assignment lets the cluster choose the replicas. An empty one is an error.
        let replicas = match &assignments {
            _ if repeated.contains(name) => Err(duplicate_error()),
            Some(assignments) if assignments.is_empty() => Err(RequestError::new(
                ErrorCode::InvalidReplicaAssignment,
                "the replica assignment is empty",
            )),
            assignments => nodes(assignments.iter().flatten()),
        };

        let outcome = match replicas {
            Ok(replicas) => {
                let topics = session.caller.topics();
                let outcome = topics.add_partitions(name, count, replicas, mode);
                outcome.await.map_err(unknown_topic_error)
            }
            Err(error) => Err(error),
        };

        let result = CreatePartitionsTopicResult::default().with_name(topic_name(name));
        results.push(match messages.limit(outcome) {
            Ok(_topic) => result,
            Err(error) => {
                let (code, message) = errors::code_and_message(ApiFamily::Admin, error);
                result
                    .with_error_code(code)
                    .with_error_message(Some(text(&message)))
            }
        });
    }

    Ok(Body::of(
        &CreatePartitionsResponse::default().with_results(results),
        version,
    ))
}
