//! CreatePartitions: adds partitions to topics.

use kafka_protocol::messages::CreatePartitionsResponse;
use kafka_protocol::messages::create_partitions_response::CreatePartitionsTopicResult;
use quorate_types::{ErrorCode, RequestError};

use crate::api::{MessageBudget, by_name, duplicates, named_twice, nodes, text, topic_name};
use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(|topic| {
        let (name, count) = (topic.string()?, topic.i32()?);
        let assignments = topic.nullable_structs(|assignment| assignment.list(Reader::i32))?;
        Ok((name, count, assignments))
    })?;
    let _timeout = request.i32()?;
    let validate_only = request.bool()?;
    request.tags()?;

    let repeated = duplicates(topics.iter().map(|(name, ..)| *name));
    let mut messages = MessageBudget::default();
    let mut results = Vec::with_capacity(topics.len());
    for (name, requested, assignments) in topics {
        let count = u32::try_from(requested).unwrap_or(0);
        // Only null leaves the choice to the cluster.
        let chosen = match &assignments {
            _ if repeated.contains(name) => Err(named_twice()),
            Some(none) if none.is_empty() => Err(RequestError::new(
                ErrorCode::InvalidReplicaAssignment,
                "the replica assignment is empty",
            )),
            given => nodes(given.iter().flatten()),
        };
        let added = match chosen {
            Ok(replicas) => {
                let topics = session.caller.topics();
                let added = topics.add_partitions(name, count, replicas, validate_only);
                added.await.map_err(by_name)
            }
            Err(refused) => Err(refused),
        };
        let result = CreatePartitionsTopicResult::default().with_name(topic_name(name));
        results.push(match messages.limit(added) {
            Ok(_topic) => result,
            Err(error) => {
                let (code, message) = errors::told(ErrorsOf::Admin, error);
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
