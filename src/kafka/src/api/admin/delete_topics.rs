//! DeleteTopics: deletes topics by name or by ID.

use kafka_protocol::messages::DeleteTopicsResponse;
use kafka_protocol::messages::delete_topics_response::DeletableTopicResult;
use quorate_gateway::TopicKey;
use quorate_metadata::Topic;
use quorate_types::{ErrorCode, RequestError, TopicId};

use crate::api::{
    duplicate_error, duplicates, map_concurrently, text, topic_name, unknown_topic_error, uuid,
};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Encoding, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics: Vec<(Option<&str>, Option<TopicId>)> = match version {
        6.. => request.structs(|topic| Ok((topic.nullable_string()?, topic.topic_id()?)))?,
        _ => request.list(|topic| Ok((Some(topic.string()?), None)))?,
    };
    let _timeout = request.i32()?;
    request.tags()?;

    let repeated = duplicates(topics.iter().copied());
    let outcomes = map_concurrently(&topics, |topic| async {
        if repeated.contains(topic) {
            return Err(duplicate_error());
        }
        delete(session, topic.0, topic.1).await.map(Box::new)
    })
    .await;

    let mut results = Vec::with_capacity(topics.len());
    for ((name, id), outcome) in topics.into_iter().zip(outcomes) {
        // The name cannot be null before version 6.
        let deleted_name = outcome.as_ref().map(|topic| topic.name.as_str()).ok();
        let mut result =
            DeletableTopicResult::default().with_name(deleted_name.or(name).map(topic_name));
        if version >= 6 {
            let deleted_id = outcome.as_ref().map(|topic| topic.id).ok().or(id);
            result.topic_id = deleted_id.map(uuid).unwrap_or_default();
        }
        if let Err(error) = outcome {
            let (code, message) = errors::code_and_message(ApiFamily::Admin, error);
            result.error_code = code;
            result.error_message = (version >= 5).then(|| text(&message));
        }
        results.push(result);
    }

    if version == 0 {
        let mut out = Writer::new(Encoding::Classic);
        out.count(Some(results.len()));
        for result in &results {
            out.string(result.name.as_ref().map_or("", |name| name.as_str()));
            out.i16(result.error_code);
        }
        return Ok(Body::new(out, None));
    }

    Ok(Body::of(
        &DeleteTopicsResponse::default().with_responses(results),
        version,
    ))
}

async fn delete(
    session: &Session,
    name: Option<&str>,
    id: Option<TopicId>,
) -> Result<Topic, RequestError> {
    let topics = session.caller.topics();
    match (name, id) {
        (Some(name), None) => {
            let key = TopicKey::Name(name);
            let error = match topics.delete(key).await {
                Ok(topic) => return Ok(topic),
                // As in Kafka, a caller that may describe the topic learns that there is nothing to delete.
                Err(denial) if denial.code == ErrorCode::TopicAuthorizationFailed => {
                    match topics.find_cached(key) {
                        Err(error) if error.code == ErrorCode::UnknownTopicOrPartition => error,
                        _ => denial,
                    }
                }
                Err(error) => error,
            };
            Err(unknown_topic_error(error))
        }
        (None, Some(id)) => topics.delete(TopicKey::Id(id)).await,
        _ => {
            let why = "specify either the topic's name or its id";
            Err(RequestError::invalid(why))
        }
    }
}
