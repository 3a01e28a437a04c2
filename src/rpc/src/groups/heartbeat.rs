//! Validates the heartbeats of group members, and passes them to the group's coordinator.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_gateway::{Caller, Retry, Route};
use quorate_group::{GroupTiming, HEARTBEATS_PER_SESSION, Heartbeat, Leave};
use quorate_metadata::{MemberProfile, MemberProtocol, MetadataImage};
use quorate_proto::v1;
use quorate_types::{ErrorCode, GroupEpoch, GroupId, PartitionId, TopicName, TopicPartition};
use quorate_wire::ErrorInfo;

use crate::convert::describe::by_topic;
use crate::convert::milliseconds;
use crate::convert::status::invalid_request;
use crate::forwarding::peers::NETWORK_TIMEOUT;
use crate::services::GrpcServices;

const HEARTBEAT: &str = "/quorate.v1.Groups/Heartbeat";
const DEFAULT_REBALANCE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_REBALANCE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Maximum number of partitions in one message.
const MAX_PARTITIONS: usize = 100_000;

pub(crate) fn check_profile(
    timing: &GroupTiming,
    profile: &v1::MemberProfile,
    host: &str,
) -> Result<MemberProfile, ErrorInfo> {
    let (shortest, default, longest) = timing.session;
    let session = match profile.session_timeout_ms {
        0 => default,
        requested => Duration::from_millis(requested.into()),
    };
    if session < shortest || session > longest {
        return Err(invalid_request(format!(
            "session_timeout_ms is {}, but must be from {} to {}",
            session.as_millis(),
            shortest.as_millis(),
            longest.as_millis()
        )));
    }

    let rebalance = match profile.rebalance_timeout_ms {
        0 => DEFAULT_REBALANCE_TIMEOUT,
        requested => Duration::from_millis(requested.into()),
    };
    if rebalance > MAX_REBALANCE_TIMEOUT {
        return Err(invalid_request(format!(
            "rebalance_timeout_ms is {}, but must be {} or less",
            rebalance.as_millis(),
            MAX_REBALANCE_TIMEOUT.as_millis()
        )));
    }

    if profile.is_worker && profile.instance_id.is_some() {
        return Err(invalid_request(
            "a worker of a queue cannot have an instance_id",
        ));
    }

    Ok(MemberProfile {
        instance: quorate_wire::instance_id_from_proto(profile.instance_id.as_deref())?,
        client_id: quorate_wire::client_id_from_proto(&profile.client_id)?,
        client_host: host.to_owned(),
        topics: quorate_wire::subscription_from_proto(&profile.topics)?,
        session_timeout_ms: milliseconds(session),
        rebalance_timeout_ms: milliseconds(rebalance),
        assignor: quorate_wire::assignor_from_proto(profile.assignor)?,
        protocol: MemberProtocol::Grpc,
        pattern: None,
        is_away: false,
        is_worker: profile.is_worker,
        assignment_checksum: None,
    })
}

/// The topics of a subscription that are not in this node's image. The caller must be allowed to read all of them.
pub(crate) fn missing_topics(caller: &Caller, names: &[String]) -> Vec<String> {
    let image = caller.metadata();
    let exists =
        |name: &String| TopicName::new(name).is_ok_and(|name| image.topic_by_name(&name).is_some());
    names.iter().filter(|name| !exists(name)).cloned().collect()
}

fn parse_leave(number: i32) -> Result<Leave, ErrorInfo> {
    match v1::Leave::try_from(number) {
        Ok(v1::Leave::None) => Ok(Leave::None),
        Ok(v1::Leave::Permanent) => Ok(Leave::Permanent),
        Ok(v1::Leave::Temporary) => Ok(Leave::Temporary),
        Err(_) => Err(invalid_request(format!(
            "leave is {number}, but must be 0 (no), 1 (permanently) or 2 (temporarily)"
        ))),
    }
}

impl GrpcServices {
    /// Passes a heartbeat to the group's coordinator, on this node or another. If too many heartbeats are already
    /// waiting for an assignment, this one does not wait.
    pub(crate) async fn group_heartbeat(
        &self,
        mut request: v1::HeartbeatRequest,
        caller: &Caller,
    ) -> Result<v1::HeartbeatResponse, ErrorInfo> {
        let id = quorate_wire::group_id_from_proto(&request.group)?;
        let groups = caller.groups();

        // Validate before forwarding, so that this node reports an invalid request.
        let mut heartbeat = parse_heartbeat(id.clone(), &request, caller)?;
        let wait_permit = self.waiting_heartbeats().try_acquire(&caller.tenant(), 1);
        if wait_permit.is_none() {
            request.max_wait_ms = 0;
            heartbeat.wait = Duration::ZERO;
        }

        let (route, shard) = groups.coordinator(&id)?;
        if let Route::Remote(endpoint) = route {
            let max_wait = heartbeat.wait.min(groups.timing().heartbeat_interval);
            // Free the parsed heartbeat while waiting for the other node. That node gets the original message, because
            // this node's image may lack partitions that the member owns.
            drop(heartbeat);
            let timeout = max_wait + 2 * NETWORK_TIMEOUT;
            let call = self
                .peers()
                .call(&endpoint, HEARTBEAT, request, timeout, caller.login());
            return Ok(groups
                .await_coordinator(&id, shard, Retry::Safe, call)
                .await?);
        }

        let image = caller.metadata();
        heartbeat.wait = heartbeat.wait.min(max_heartbeat_wait(&image, &heartbeat));
        let answer = groups.heartbeat(heartbeat, shard).await?;

        let interval = match answer.session_timeout {
            Duration::ZERO => answer.heartbeat_interval,
            session => answer
                .heartbeat_interval
                .min(session / HEARTBEATS_PER_SESSION),
        };
        Ok(v1::HeartbeatResponse {
            member_epoch: answer.epoch.get(),
            assigned: by_topic(&caller.metadata(), answer.assigned.into_iter()),
            heartbeat_interval_ms: milliseconds(interval),
            session_timeout_ms: milliseconds(answer.session_timeout),
        })
    }
}

/// How long the member's heartbeat may wait for a new assignment, so that its next heartbeat arrives in time.
fn max_heartbeat_wait(image: &MetadataImage, heartbeat: &Heartbeat) -> Duration {
    let group = image.consumer_members(&heartbeat.group);
    let session_timeout_ms = group
        .and_then(|consumers| consumers.members.get(&heartbeat.member))
        .map_or(0, |member| member.profile.session_timeout_ms);
    Duration::from_millis(session_timeout_ms.into()) / HEARTBEATS_PER_SESSION
}

fn parse_heartbeat(
    group: GroupId,
    request: &v1::HeartbeatRequest,
    caller: &Caller,
) -> Result<Heartbeat, ErrorInfo> {
    let timing = caller.groups().timing();
    let image = caller.metadata();
    let check = |profile| check_profile(timing, profile, &caller.login().host.to_string());
    let profile = request.profile.as_ref().map(check);
    Ok(Heartbeat {
        group,
        member: quorate_wire::member_id_from_proto(&request.member_id)?,
        epoch: GroupEpoch::new(request.member_epoch),
        owned: existing_partitions(caller, &image, &request.owned)?,
        in_use: existing_partitions(caller, &image, &request.in_use)?,
        profile: profile.transpose()?,
        leave: parse_leave(request.leave)?,
        wait: Duration::from_millis(request.max_wait_ms.into()),
        tenant: caller.tenant(),
    })
}

/// Parses the partitions in a message, and omits those that are not in this node's image. On the coordinator, this
/// omits no assigned partition, because its image has every partition that the group has assigned to the member.
pub(crate) fn existing_partitions(
    caller: &Caller,
    image: &MetadataImage,
    topics: &[v1::TopicPartitions],
) -> Result<BTreeSet<TopicPartition>, ErrorInfo> {
    let mut partitions = parse_partitions(caller, image, topics)?;
    partitions.retain(|partition| image.partition(partition).is_some());
    Ok(partitions)
}

/// Parses the partitions in a message, whether or not they exist. A topic without an ID is omitted if it is not in this
/// node's image, or if the caller may not describe it (SEC-26).
pub(crate) fn parse_partitions(
    caller: &Caller,
    image: &MetadataImage,
    topics: &[v1::TopicPartitions],
) -> Result<BTreeSet<TopicPartition>, ErrorInfo> {
    let count: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    if count > MAX_PARTITIONS {
        let message =
            format!("the request has {count} partitions, but the limit is {MAX_PARTITIONS}");
        return Err(invalid_request(message));
    }

    let mut partitions = BTreeSet::new();
    for topic in topics {
        let id = if topic.topic_id.is_empty() {
            let name = TopicName::new(&topic.topic)
                .map_err(|error| ErrorInfo::new(ErrorCode::InvalidTopic, error.to_string()))?;
            let topic = image.topic_by_name(&name);
            topic
                .filter(|topic| caller.topics().is_visible(topic))
                .map(|topic| topic.id)
        } else {
            let id = quorate_wire::topic_id_from_proto(&topic.topic_id);
            Some(id.map_err(invalid_request)?)
        };

        for number in &topic.partitions {
            let number = PartitionId::from_signed(*number).map_err(invalid_request)?;
            partitions.extend(id.map(|topic_id| TopicPartition::new(topic_id, number)));
        }
    }
    Ok(partitions)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    #[test]
    fn timeouts_out_of_their_range_are_refused() {
        let timing = GroupTiming::default();
        let with = |session, rebalance| {
            let requested = v1::MemberProfile {
                topics: vec!["t".to_owned()],
                session_timeout_ms: session,
                rebalance_timeout_ms: rebalance,
                ..v1::MemberProfile::default()
            };
            check_profile(&timing, &requested, "h").map_err(|error| error.code)
        };
        let usual = with(0, 0).unwrap();
        let timeouts = (usual.session_timeout_ms, usual.rebalance_timeout_ms);
        assert_eq!(timeouts, (45_000, 300_000));
        assert!(with(1_000, 1).is_ok() && with(1_800_000, 3_600_000).is_ok());
        for (session, rebalance) in [(999, 0), (1_800_001, 0), (0, 3_600_001)] {
            let result = with(session, rebalance);
            assert_eq!(result.unwrap_err(), ErrorCode::InvalidRequest);
        }
        assert!(parse_leave(3).is_err());
    }
}
