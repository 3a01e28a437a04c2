//! ShareGroupHeartbeat: membership in a queue (Q1). It is handled like the heartbeat of a consumer that owns no
//! partitions, except that the response lists all partitions of the worker's topics.

use std::collections::BTreeSet;
use std::time::Duration;

use kafka_protocol::messages::ShareGroupHeartbeatResponse;
use kafka_protocol::messages::share_group_heartbeat_response::{Assignment, TopicPartitions};
use quorate_auth::Operation;
use quorate_group::{Leave, PartialHeartbeat};
use quorate_types::{GroupEpoch, MemberId, RequestError, TopicName};

use crate::api::groups::by_topic;
use crate::api::groups::consumer::{LEAVE_EPOCH, MemberHeartbeat, pass_heartbeat};
use crate::api::{group_id, text, uuid};
use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

struct WorkerHeartbeat<'a> {
    group: &'a str,
    member: &'a str,
    epoch: i32,
    topics: Option<Vec<&'a str>>,
}

pub(crate) async fn handle(
    session: &mut Session,
    version: i16,
    mut reader: Reader<'_>,
) -> Decoded<Body> {
    let group = reader.string()?;
    let member = reader.string()?;
    let epoch = reader.i32()?;
    let _rack = reader.nullable_string()?;
    let topics = reader.nullable_list(Reader::string)?;
    reader.tags()?;

    let request = WorkerHeartbeat {
        group,
        member,
        epoch,
        topics,
    };
    let response = respond(session, request).await.unwrap_or_else(|error| {
        let (code, message) = errors::code_and_message(ApiFamily::ConsumerGroupHeartbeat, error);
        ShareGroupHeartbeatResponse::default()
            .with_error_code(code)
            .with_error_message(Some(text(&message)))
    });
    Ok(Body::of(&response, version))
}

async fn respond(
    session: &mut Session,
    request: WorkerHeartbeat<'_>,
) -> Result<ShareGroupHeartbeatResponse, RequestError> {
    session
        .caller
        .groups()
        .authorize(Operation::Read, request.group)
        .await?;
    let group = group_id(request.group)?;
    let member =
        MemberId::new(request.member).map_err(|error| RequestError::invalid(error.to_string()))?;
    let leave = match request.epoch {
        0 if request.topics.is_none() => {
            return Err(RequestError::invalid(
                "a joining worker must specify its topics",
            ));
        }
        0.. => Leave::None,
        LEAVE_EPOCH => Leave::Permanent,
        epoch => {
            return Err(RequestError::invalid(format!(
                "the member epoch is {epoch}, but must be {LEAVE_EPOCH} or more"
            )));
        }
    };

    // The topics are a worker's whole state, so a request that has them is a full one (G2).
    let is_full = request.topics.is_some();
    let names = request.topics.map(Vec::into_iter);
    let partial = PartialHeartbeat {
        epoch: GroupEpoch::new(u32::try_from(request.epoch).unwrap_or(0)),
        leave,
        rebalance_timeout: is_full.then_some(Duration::ZERO),
        topics: names.map(|names| names.flat_map(TopicName::new).collect()),
        owned: Some(BTreeSet::new()),
        ..PartialHeartbeat::default()
    };
    let heartbeat = MemberHeartbeat {
        group,
        member,
        partial,
        is_worker: true,
    };
    let reply = pass_heartbeat(session, heartbeat).await?;

    let assignment = reply.assignment.map(|partitions| {
        let topics = by_topic(&partitions).map(|(id, partitions)| {
            TopicPartitions::default()
                .with_topic_id(uuid(id))
                .with_partitions(partitions)
        });
        Assignment::default().with_topic_partitions(topics.collect())
    });
    Ok(ShareGroupHeartbeatResponse::default()
        .with_member_id(Some(text(request.member)))
        .with_member_epoch(reply.epoch.unwrap_or(request.epoch))
        .with_heartbeat_interval_ms(reply.interval_ms)
        .with_assignment(assignment))
}
