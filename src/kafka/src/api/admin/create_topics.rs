//! CreateTopics: creates topics, or only validates that they could be created.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::create_topics_response::{
    CreatableTopicConfigs, CreatableTopicResult,
};
use quorate_auth::{Operation, Resource};
use quorate_gateway::{ChangeMode, NewTopic};
use quorate_types::{ErrorCode, RequestError, TopicId};
use tokio::time::timeout;

use crate::api::admin::describe_configs::topic_settings;
use crate::api::{duplicate_error, duplicates, map_concurrently, nodes, text, topic_name, uuid};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::versions::ApiKey;
use crate::writer::Writer;

/// The minimum timeout for creating a topic. In Kafka, the client's timeout limits only the wait in the controller's
/// queue, so clients expect to succeed even with a timeout of a few milliseconds.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum total number of partitions in a request, as in Kafka. Even validation has to place each of them on brokers.
const MAX_PARTITIONS: u64 = 10_000;

struct RequestedTopic {
    new: NewTopic,
    /// The manual replica assignment: partition indexes with their broker IDs.
    assignments: Vec<(i32, Vec<i32>)>,
    /// The first setting whose value is null.
    null_setting: Option<String>,
}

/// Parses a number of partitions or replicas, where -1 means the default. Other negative numbers become 0, which the
/// gateway rejects.
fn count(number: i32) -> Option<u32> {
    (number != -1).then(|| u32::try_from(number).unwrap_or(0))
}

/// Whether a request has too many partitions in total. A topic that exceeds the limit by itself adds only 1 to the
/// total, because that topic is rejected before any of its replicas are placed.
fn has_too_many_partitions(session: &Session, topics: &[RequestedTopic]) -> bool {
    let default = session.gateway().config().partitions;
    let counts = topics.iter().map(|topic| match topic.assignments.len() {
        0 => u64::from(topic.new.partitions.unwrap_or(default)),
        assigned => assigned as u64,
    });
    let total: u64 = counts
        .map(|count| {
            if count > MAX_PARTITIONS {
                1
            } else {
                count.max(1)
            }
        })
        .sum();
    total > MAX_PARTITIONS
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

    let null_setting = settings.iter().find(|(_, value)| value.is_none());
    let null_setting = null_setting.map(|(name, _)| name.clone());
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
        null_setting,
    })
}

pub(crate) async fn handle(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let topics = request.structs(decode_topic)?;
    let timeout_ms = u32::try_from(request.i32()?).unwrap_or(0);
    let mode = match version {
        0 => ChangeMode::Apply,
        _ => ChangeMode::from_dry_run(request.bool()?),
    };
    request.tags()?;

    let repeated = duplicates(topics.iter().map(|topic| topic.new.name.as_str()));
    let time_limit = session
        .gateway()
        .request_timeout(timeout_ms)
        .max(MIN_TIMEOUT);
    let has_too_many_partitions = has_too_many_partitions(session, &topics);
    let creations = map_concurrently(&topics, |topic| async {
        if has_too_many_partitions {
            let why = format!(
                "a request can create at most {MAX_PARTITIONS} partitions; send fewer topics per request"
            );
            return Err(RequestError::new(ErrorCode::PolicyViolation, why));
        }
        if repeated.contains(topic.new.name.as_str()) {
            return Err(duplicate_error());
        }
        create(session, topic, mode, time_limit).await
    });

    let outcomes = topics.iter().zip(creations.await);
    let results = outcomes.map(|(requested, outcome)| {
        let result = CreatableTopicResult::default()
            .with_name(topic_name(&requested.new.name))
            .with_error_message(None);
        match outcome {
            Ok((id, topic)) => describe(session, version, id, &topic, result),
            Err(error) => {
                let (code, message) = errors::code_and_message(ApiFamily::Admin, error);
                result
                    .with_error_code(code)
                    .with_error_message(Some(text(&message)))
            }
        }
    });
    Ok(respond(version, results))
}

/// Builds and encodes the results one at a time, because a topic's settings take several times more memory as structs
/// than in encoded form (SEC-34).
fn respond(version: i16, results: impl ExactSizeIterator<Item = CreatableTopicResult>) -> Body {
    let mut out = Writer::new(ApiKey::CreateTopics.encoding(version));
    if version >= 2 {
        // The throttle time.
        out.i32(0);
    }

    out.count(Some(results.len()));
    for result in results {
        if version >= 2 {
            out.structure(&result, version);
            continue;
        }
        // Versions 0 and 1 have only the name and the error code. Version 1 adds the error message.
        out.string(&result.name);
        out.i16(result.error_code);
        if version == 1 {
            out.nullable_string(result.error_message.as_deref());
        }
    }
    out.tags(&[]);
    Body::new(out, None)
}

/// Creates one topic. Returns its ID, unless it was only validated, and the topic with the defaults filled in.
async fn create(
    session: &Session,
    requested: &RequestedTopic,
    mode: ChangeMode,
    time_limit: Duration,
) -> Result<(Option<TopicId>, NewTopic), RequestError> {
    let mut new = requested.new.clone();
    if !requested.assignments.is_empty() {
        assign(&mut new, &requested.assignments)?;
    }

    let topics = session.caller.topics();
    if let Some(setting) = &requested.null_setting {
        // A missing permission and an existing topic are reported first, as in Kafka.
        topics.create(new, ChangeMode::ValidateOnly).await?;
        let why =
            format!("the value of {setting:.255} is null; omit the setting to get its default");
        return Err(RequestError::new(ErrorCode::InvalidConfig, why));
    }

    let result = timeout(time_limit, topics.create(new.clone(), mode)).await;
    let topic = result.unwrap_or_else(|_late| {
        let why = "the topic may still be created; check whether it exists before you try again";
        Err(RequestError::new(ErrorCode::RequestTimedOut, why))
    })?;
    Ok((topic.map(|topic| topic.id), topics.with_defaults(new)?))
}

/// Applies a manual replica assignment. As in Kafka, the request must not also specify a partition count or replication
/// factor.
fn assign(new: &mut NewTopic, assignments: &[(i32, Vec<i32>)]) -> Result<(), RequestError> {
    if new.partitions.is_some() || new.replication_factor.is_some() {
        let why = "with a manual replica assignment, the number of partitions and the replication factor must be -1";
        return Err(RequestError::invalid(why));
    }

    let by_partition: BTreeMap<i32, &Vec<i32>> = assignments
        .iter()
        .map(|(index, nodes)| (*index, nodes))
        .collect();
    let is_numbered_from_zero = by_partition
        .keys()
        .copied()
        .eq((0..).take(by_partition.len()));
    let has_duplicates = by_partition.len() != assignments.len();
    if has_duplicates || !is_numbered_from_zero {
        let why = "the replica assignment must list each partition exactly once, starting at 0";
        return Err(RequestError::new(ErrorCode::InvalidReplicaAssignment, why));
    }

    new.assignment = nodes(by_partition.into_values())?;
    let size = |length: usize| Some(u32::try_from(length).unwrap_or(u32::MAX));
    new.partitions = size(new.assignment.len());
    new.replication_factor = size(new.assignment[0].len());
    Ok(())
}

/// Adds the topic's ID, size and settings to its result (KIP-525).
fn describe(
    session: &Session,
    version: i16,
    id: Option<TopicId>,
    topic: &NewTopic,
    mut result: CreatableTopicResult,
) -> CreatableTopicResult {
    if version >= 7 {
        result.topic_id = id.map(uuid).unwrap_or_default();
    }
    if version < 5 {
        return result;
    }

    let caller = &session.caller;
    if !caller.may(Operation::DescribeConfigs, Resource::topic(&topic.name)) {
        return result.with_topic_config_error_code(ErrorCode::TopicAuthorizationFailed.number());
    }

    let partitions = topic.partitions.unwrap_or_default();
    let replicas = topic.replication_factor.unwrap_or_default();
    let settings = topic_settings(
        caller.metadata().topic_defaults(),
        &topic.config,
        replicas as usize,
    );
    let configs = settings.map(|(setting, value, source)| {
        CreatableTopicConfigs::default()
            .with_name(text(setting.name))
            .with_value(Some(text(&value)))
            .with_config_source(source)
    });

    result
        .with_num_partitions(i32::try_from(partitions).unwrap_or(i32::MAX))
        .with_replication_factor(i16::try_from(replicas).unwrap_or(i16::MAX))
        .with_configs(Some(configs.collect()))
}
