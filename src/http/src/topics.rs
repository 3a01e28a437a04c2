//! `GET /v1/topics` and `GET /v1/topics/{topic}`.

use std::ops::Bound::{Excluded, Unbounded};

use axum::Json;
use axum::response::{IntoResponse, Response};
use quorate_auth::Operation;
use quorate_gateway::{Caller, TopicKey};
use quorate_metadata::Topic;
use quorate_types::{ErrorCode, NodeId, PartitionId, TopicName, TopicPartition};
use serde::Serialize;
use serde_json::json;

use crate::parameters::Parameters;
use crate::problem::Problem;
use crate::state::HttpApi;

const TOPICS_PER_PAGE: usize = 1_000;

#[derive(Serialize)]
struct TopicJson<'a> {
    name: &'a str,
    id: String,
    partition_count: u32,
    partitions: Vec<PartitionJson>,
}

#[derive(Serialize)]
struct PartitionJson {
    partition: u32,
    leader: Option<u32>,
    replicas: Vec<u32>,
    isr: Vec<u32>,
    log_start_offset: Option<u64>,
    high_watermark: Option<u64>,
}

/// Looks up a topic on which the caller may perform `operation`. This API cannot create topics, so the error for a missing
/// one says how to.
pub(crate) async fn find_topic(
    caller: &Caller,
    operation: Operation,
    name: &str,
) -> Result<Topic, Problem> {
    let topics = caller.topics().for_operation(operation);
    let result = topics.find(TopicKey::Name(name)).await;
    result.map_err(|mut error| {
        if error.code == ErrorCode::UnknownTopicOrPartition {
            error.message = format!(
                "{}; create it with `quorate topic create {name}`",
                error.message
            );
        }
        Problem::from(error)
    })
}

pub(crate) async fn list(caller: &Caller, mut parameters: Parameters) -> Result<Response, Problem> {
    let after = parameters.take("after")?.map(|name| TopicName::new(&name));
    let after = after
        .transpose()
        .map_err(|error| Problem::invalid(format!("after: {error}")))?;
    parameters.finish()?;
    caller.authorize_list().await?;

    let image = caller.newest_metadata().await;
    let ids = image
        .topic_ids()
        .range((after.map_or(Unbounded, Excluded), Unbounded));
    let mut topics = ids
        .filter_map(|(_, id)| image.topic(*id))
        .filter(|topic| caller.topics().is_visible(topic));
    let page: Vec<_> = topics.by_ref().take(TOPICS_PER_PAGE).collect();

    let next = topics
        .next()
        .and(page.last())
        .map(|topic| topic.name.as_str());
    let entries = page
        .iter()
        .map(|topic| json!({ "name": topic.name.as_str(), "partition_count": topic.partitions }));
    Ok(Json(json!({ "topics": entries.collect::<Vec<_>>(), "next": next })).into_response())
}

pub(crate) async fn describe(
    api: &HttpApi,
    caller: &Caller,
    name: &str,
    parameters: Parameters,
) -> Result<Response, Problem> {
    let topic = find_topic(caller, Operation::Describe, name).await?;
    parameters.finish()?;

    let numbers: Vec<_> = (0..topic.partitions).map(PartitionId::new).collect();
    let logs = caller.logs().describe_logs(&topic, &numbers).await;
    let image = caller.metadata();
    let partitions = numbers.into_iter().zip(logs).filter_map(|(number, log)| {
        let registration = image.partition(&TopicPartition::new(topic.id, number))?;
        let registration = api.insight.effective_registration(registration);
        Some(PartitionJson {
            partition: number.get(),
            leader: registration.leader.map(NodeId::get),
            replicas: registration
                .replicas
                .iter()
                .map(|replica| replica.node.get())
                .collect(),
            isr: registration.isr.iter().map(|node| node.get()).collect(),
            log_start_offset: log.map(|log| log.log_start.get()),
            high_watermark: log.map(|log| log.high_watermark.get()),
        })
    });
    let description = TopicJson {
        name: topic.name.as_str(),
        id: topic.id.to_string(),
        partition_count: topic.partitions,
        partitions: partitions.collect(),
    };
    Ok(Json(description).into_response())
}
