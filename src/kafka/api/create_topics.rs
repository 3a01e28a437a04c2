//! CreateTopics.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::CreateTopicsResponse;
use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use quorate_auth::Operation;
use quorate_config::TopicSettings;
use quorate_gateway::NewTopic;
use quorate_metadata::Topic;
use quorate_types::{ErrorCode, PartitionId, RequestError, TopicPartition};
use tokio::time::timeout;

use crate::api::describe_configs::source;
use crate::api::{for_each, nodes, text, topic_name, uuid};
use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::writer::Writer;

struct RequestedTopic {
    new: NewTopic,
    /// The replicas that the client has chosen, by the numbers of the partitions.
    assignments: Vec<(i32, Vec<i32>)>,
}

/// A number of partitions or replicas; −1 stands for the default. 0 is passed on and refused.
fn count(number: i32) -> Option<u32> {
    (number != -1).then(|| u32::try_from(number).unwrap_or(0))
}

fn decode_topic(request: &mut Reader<'_>) -> Decoded<RequestedTopic> {
    let name = request.string()?.to_owned();
    let partitions = count(request.i32()?);
    let replication_factor = count(request.i16()?.into());
    let assignments =
        request.structs(|partition| Ok((partition.i32()?, partition.list(Reader::i32)?)))?;
    let settings = request.structs(|setting| {
        let name = setting.string()?.to_owned();
        Ok((name, setting.nullable_string()?.map(str::to_owned)))
    })?;
    // A setting without a value keeps its default.
    let config = settings
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    Ok(RequestedTopic {
        new: NewTopic {
            name,
            partitions,
            replication_factor,
            config: config.collect(),
            ..NewTopic::default()
        },
        assignments,
    })
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(decode_topic)?;
    let timeout_ms = u32::try_from(request.i32()?).unwrap_or(0);
    let validate_only = match version {
        0 => false,
        _ => request.bool()?,
    };
    request.tags()?;
    let mut named = BTreeMap::new();
    for topic in &topics {
        *named.entry(topic.new.name.clone()).or_insert(0) += 1;
    }
    let limit = session.gateway().request_timeout(timeout_ms);
    let creating = for_each(&topics, |topic| async {
        match named.get(&topic.new.name) {
            Some(1) => create(session, topic, validate_only, limit).await,
            _ => {
                let why = "the request names the topic more than once";
                Err(RequestError::new(ErrorCode::InvalidRequest, why))
            }
        }
    });
    let created = topics.iter().zip(creating.await);
    let described = created.map(|(requested, outcome)| {
        let result = CreatableTopicResult::default()
            .with_name(topic_name(&requested.new.name))
            .with_error_message(None);
        match outcome {
            Ok(Some(topic)) => describe(session, version, &topic, result),
            Ok(None) => result,
            Err(error) => {
                let (code, message) = errors::told(ErrorsOf::Admin, error);
                result
                    .with_error_code(code)
                    .with_error_message(Some(text(&message)))
            }
        }
    });
    let results: Vec<_> = described.collect();
    if version < 2 {
        return Ok(old_response(version, &results));
    }
    let response = CreateTopicsResponse::default().with_topics(results);
    Ok(Body::of(&response, version))
}

/// Versions 0 and 1 have only the error, and version 0 no message.
fn old_response(version: i16, results: &[CreatableTopicResult]) -> Body {
    let mut out = Writer::new(false);
    out.count(Some(results.len()));
    for result in results {
        out.string(&result.name);
        out.i16(result.error_code);
        if version == 1 {
            out.nullable_string(result.error_message.as_deref());
        }
    }
    Body::new(out, None)
}

async fn create(
    session: &Session,
    requested: &RequestedTopic,
    validate_only: bool,
    limit: Duration,
) -> Result<Option<Topic>, RequestError> {
    let mut new = requested.new.clone();
    if !requested.assignments.is_empty() {
        assign(&mut new, &requested.assignments)?;
    }
    let created = timeout(limit, session.caller.topics().create(new, validate_only)).await;
    created.unwrap_or_else(|_late| {
        let why = "the topic may still be created: ask for it before you try again";
        Err(RequestError::new(ErrorCode::RequestTimedOut, why))
    })
}

/// Takes over the replicas that the client has chosen. As in Kafka, it may not give their numbers besides.
fn assign(new: &mut NewTopic, assignments: &[(i32, Vec<i32>)]) -> Result<(), RequestError> {
    if new.partitions.is_some() || new.replication_factor.is_some() {
        let why = "the replicas are chosen, so the numbers of partitions and replicas must be -1";
        return Err(RequestError::new(ErrorCode::InvalidRequest, why));
    }
    let sorted: BTreeMap<i32, &Vec<i32>> =
        assignments.iter().map(|(at, nodes)| (*at, nodes)).collect();
    if sorted.len() != assignments.len() || !sorted.keys().copied().eq((0..).take(sorted.len())) {
        let why = "replicas must be chosen for each partition from 0 on, once";
        return Err(RequestError::new(ErrorCode::InvalidReplicaAssignment, why));
    }
    new.assignment = nodes(sorted.into_values())?;
    let size = |length: usize| Some(u32::try_from(length).unwrap_or(u32::MAX));
    new.partitions = size(new.assignment.len());
    new.replication_factor = size(new.assignment[0].len());
    Ok(())
}

fn describe(
    session: &Session,
    version: i16,
    topic: &Topic,
    base: CreatableTopicResult,
) -> CreatableTopicResult {
    let result = match version {
        7.. => base.with_topic_id(uuid(topic.id)),
        _ => base,
    };
    if version < 5 {
        return result;
    }
    let image = session.caller.metadata();
    let first = TopicPartition::new(topic.id, PartitionId::ZERO);
    let replicas = image
        .partition(&first)
        .map_or(0, |partition| partition.replicas.len());
    let in_force = TopicSettings::in_force(&topic.config, image.feature_level());
    let may_see = session
        .caller
        .topics()
        .to(Operation::DescribeConfigs)
        .shows(topic);
    let configs = in_force
        .filter(|_| may_see)
        .map(|(setting, value, is_set)| {
            CreatableTopicConfigs::default()
                .with_name(text(setting.name))
                .with_value(Some(text(value)))
                .with_config_source(source(is_set))
        });
    result
        .with_num_partitions(i32::try_from(topic.partitions).unwrap_or(i32::MAX))
        .with_replication_factor(i16::try_from(replicas).unwrap_or(i16::MAX))
        .with_configs(Some(configs.collect()))
}
