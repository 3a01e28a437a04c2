//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup: the classic group membership protocol.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    HeartbeatResponse, JoinGroupResponse, LeaveGroupResponse, SyncGroupResponse,
};
use quorate_auth::Operation;
use quorate_gateway::Caller;
use quorate_group::{ClassicAnswer, ClassicCaller, ClassicRequest, Join, Joined};
use quorate_metadata::{Assignment, ClassicMember};
use quorate_types::{ErrorCode, GroupEpoch, InstanceId, MemberId, RequestError};
use tracing::warn;

use crate::api::groups::{CONSUMERS, encode_assignment};
use crate::api::{group_id, text};
use crate::errors::{self, ApiFamily, NONE};
use crate::reader::{Decoded, Reader};
use crate::response::Body;
use crate::session::Session;

/// Maximum length in bytes of the client ID or instance ID that prefixes a new member ID. With the UUID, a member ID
/// has at most 249 bytes.
const MEMBER_PREFIX_BYTES: usize = 212;

/// Returns the caller's client ID in the form in which a group stores it, without control characters.
pub(crate) fn member_client_id(caller: &Caller) -> String {
    let visible = caller.login().client_id.chars().filter(|c| !c.is_control());
    visible.collect()
}

struct JoinRequest<'a> {
    group: &'a str,
    session_timeout_ms: i32,
    rebalance_timeout_ms: i32,
    member: &'a str,
    instance: Option<&'a str>,
    protocol_type: &'a str,
    protocols: Vec<(&'a str, &'a [u8])>,
}

fn read_join<'a>(version: i16, request: &mut Reader<'a>) -> Decoded<JoinRequest<'a>> {
    let group = request.string()?;
    let session_timeout_ms = request.i32()?;
    let rebalance_timeout_ms = match version {
        0 => session_timeout_ms,
        _ => request.i32()?,
    };

    let join = JoinRequest {
        group,
        session_timeout_ms,
        rebalance_timeout_ms,
        member: request.string()?,
        instance: match version {
            ..5 => None,
            _ => request.nullable_string()?,
        },
        protocol_type: request.string()?,
        protocols: request.structs(|protocol| Ok((protocol.string()?, protocol.bytes()?)))?,
    };

    if version >= 8 {
        let _reason = request.nullable_string()?;
    }
    request.tags()?;
    Ok(join)
}

/// Returns the error code to send to a group member.
fn code(error: &RequestError) -> i16 {
    errors::code(ApiFamily::Group, error.code).number()
}

/// The code of a JoinGroup response. aiokafka ends the application if that is `REBALANCE_IN_PROGRESS` (G8).
fn join_code(error: &RequestError) -> i16 {
    match error.code {
        ErrorCode::RebalanceInProgress => errors::reported(ErrorCode::CoordinatorNotAvailable),
        _ => code(error),
    }
}

/// Logs the error if it says that a group has reached `group-max-bytes`. The client cannot be told, because the
/// response has no field for an error message.
fn log_if_too_large(session: &Session, group: &str, error: &RequestError) {
    let client = session.peer.address.ip();
    if error.code == ErrorCode::MessageTooLarge
        && session.shared.log_limit.allows(client, "group too large")
    {
        warn!(
            group,
            reason = error.message,
            "a member was not allowed to join its group"
        );
    }
}

/// Parses a member ID. Returns `None` if the client has not been assigned one yet.
fn member_id(name: &str) -> Result<Option<MemberId>, RequestError> {
    if name.is_empty() {
        return Ok(None);
    }

    let invalid = |error| RequestError::new(ErrorCode::UnknownMemberId, format!("{error}"));
    MemberId::new(name).map(Some).map_err(invalid)
}

pub(super) fn instance_id(name: Option<&str>) -> Result<Option<InstanceId>, RequestError> {
    let invalid = |error| RequestError::invalid(format!("{error}"));
    // An empty instance ID is treated as absent.
    name.filter(|id| !id.is_empty())
        .map(|id| InstanceId::new(id).map_err(invalid))
        .transpose()
}

impl JoinRequest<'_> {
    fn check(&self, session: &Session, version: i16) -> Result<Join, RequestError> {
        let timing = session.caller.groups().timing();
        let (shortest, _, longest) = timing.session;
        let millis =
            |time: std::time::Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let session_timeout_ms = u32::try_from(self.session_timeout_ms).unwrap_or(0);
        if !(millis(shortest)..=millis(longest)).contains(&session_timeout_ms) {
            let why = format!("the session timeout must be from {shortest:?} to {longest:?}");
            return Err(RequestError::new(ErrorCode::InvalidSessionTimeout, why));
        }

        let instance = instance_id(self.instance)?;
        let client = member_client_id(&session.caller);
        let name = instance.as_ref().map_or(&client[..], InstanceId::as_str);
        let prefix_end = (0..=MEMBER_PREFIX_BYTES).rfind(|end| name.is_char_boundary(*end));
        let prefix = &name[..prefix_end.unwrap_or(0)];
        let new_id = format!("{prefix}-{}", uuid::Uuid::new_v4());

        let rebalance_timeout_ms = match u32::try_from(self.rebalance_timeout_ms) {
            Ok(millis @ 1..) => millis,
            _ => session_timeout_ms,
        };

        let protocols = self.protocols.iter();
        Ok(Join {
            group: group_id(self.group)?,
            member: member_id(self.member)?,
            new_id: member_id(&new_id)?.ok_or_else(|| {
                RequestError::new(ErrorCode::UnknownMemberId, "an id is required")
            })?,
            requires_known_member_id: version >= 4,
            can_skip_assignment: version >= 9,
            tenant: session.caller.tenant(),
            protocol_type: self.protocol_type.to_owned(),
            protocols: protocols
                .map(|(name, metadata)| ((*name).to_owned(), Arc::from(*metadata)))
                .collect(),
            profile: ClassicMember {
                instance,
                client_id: client,
                client_host: session.caller.login().host.to_string(),
                session_timeout_ms,
                rebalance_timeout_ms,
                metadata: Arc::default(),
                assignment: Arc::default(),
            },
        })
    }
}

/// Joins the group and waits for the other members. If a client without a member ID disconnects in the meantime, it
/// will rejoin as a different member, so this member is removed from the group.
async fn join_or_leave(
    session: &Session,
    join: Join,
    closed: impl Future<Output = ()>,
) -> Result<ClassicAnswer, RequestError> {
    let groups = session.caller.groups();
    let is_new_member = join.member.is_none() && join.profile.instance.is_none();
    let leave = ClassicRequest::Leave {
        group: join.group.clone(),
        member: Some(join.new_id.clone()),
        instance: None,
    };
    tokio::select! {
        biased;
        () = closed, if is_new_member => groups.handle_classic_request(leave).await,
        answer = groups.handle_classic_request(ClassicRequest::Join(Box::new(join))) => answer,
    }
}

pub(crate) async fn join(
    session: &Session,
    version: i16,
    mut reader: Reader<'_>,
    closed: impl Future<Output = ()>,
) -> Decoded<Body> {
    let request = read_join(version, &mut reader)?;

    let join = request.check(session, version);
    let new_id = join.as_ref().ok().map(|join| join.new_id.clone());
    let answer = match join {
        Ok(join) => join_or_leave(session, join, closed).await,
        Err(error) => Err(reject(session, request.group, error).await),
    };

    let response = match answer {
        Ok(ClassicAnswer::Joined(joined)) => joined_response(version, joined),
        Ok(_) => JoinGroupResponse::default(),
        Err(error) => {
            log_if_too_large(session, request.group, &error);
            // A new member must join again with the ID that it is assigned here.
            let member = if error.code == ErrorCode::MemberIdRequired {
                new_id.map(|id| id.to_string())
            } else {
                None
            };
            JoinGroupResponse::default()
                .with_error_code(join_code(&error))
                .with_generation_id(-1)
                .with_protocol_name((version < 7).then(|| text("")))
                .with_member_id(text(member.as_deref().unwrap_or(request.member)))
        }
    };
    Ok(Body::of(&response, version))
}

fn joined_response(version: i16, joined: Joined) -> JoinGroupResponse {
    let members = joined.members.iter().map(|(id, member)| {
        let instance = if version >= 5 {
            member.instance.as_ref()
        } else {
            None
        };
        JoinGroupResponseMember::default()
            .with_member_id(text(id.as_str()))
            .with_group_instance_id(instance.map(|id| text(id.as_str())))
            .with_metadata(Bytes::copy_from_slice(&member.metadata))
    });
    JoinGroupResponse::default()
        .with_generation_id(generation(joined.generation))
        .with_protocol_type((version >= 7).then(|| text(&joined.protocol_type)))
        .with_protocol_name(Some(text(&joined.protocol)))
        .with_leader(text(joined.leader.as_ref().map_or("", MemberId::as_str)))
        .with_skip_assignment(joined.skips_assignment)
        .with_member_id(text(joined.member.as_str()))
        .with_members(members.collect())
}

pub(crate) fn generation(epoch: GroupEpoch) -> i32 {
    i32::try_from(epoch.get()).unwrap_or(i32::MAX)
}

/// Reads the group, generation and member of a SyncGroup or Heartbeat request.
/// Returns the error for an invalid request. As in Kafka, a missing permission comes first.
async fn reject(session: &Session, group: &str, error: RequestError) -> RequestError {
    let authorization = session.caller.groups().authorize(Operation::Read, group);
    authorization.await.err().unwrap_or(error)
}

/// Reads the fields that follow the group ID.
fn read_caller(
    version: i16,
    group: &str,
    request: &mut Reader<'_>,
) -> Decoded<Result<ClassicCaller, RequestError>> {
    let generation = request.i32()?;
    let member = request.string()?;
    let instance = match version {
        ..3 => None,
        _ => request.nullable_string()?,
    };
    let no_member = || RequestError::new(ErrorCode::UnknownMemberId, "a member id is required");

    let caller = || {
        Ok(ClassicCaller {
            group: group_id(group)?,
            member: member_id(member)?.ok_or_else(no_member)?,
            instance: instance_id(instance)?,
            // A negative generation becomes 0, which never matches a real generation.
            generation: GroupEpoch::new(u32::try_from(generation).unwrap_or(0)),
        })
    };
    Ok(caller())
}

pub(crate) async fn sync(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let caller = read_caller(version, group, &mut request)?;
    let (expected_type, expected_name) = match version {
        ..5 => (None, None),
        _ => (request.nullable_string()?, request.nullable_string()?),
    };
    let assignments =
        request.structs(|assignment| Ok((assignment.string()?, assignment.bytes()?)))?;
    request.tags()?;

    let sync = caller.map(|caller| {
        // Assignments for invalid member IDs are dropped, because no member can receive them.
        let assignments = assignments.iter().filter_map(|(member, assignment)| {
            Some(Assignment {
                member: MemberId::new(member).ok()?,
                assignment: Arc::from(*assignment),
            })
        });
        ClassicRequest::Sync {
            caller,
            assignments: assignments.collect(),
        }
    });
    let answer = match sync {
        Ok(sync) => session.caller.groups().handle_classic_request(sync).await,
        Err(error) => Err(reject(session, group, error).await),
    };

    let synced = |protocol_type: &str, name: &str, assignment: Bytes| {
        let differs =
            |expected: Option<&str>, actual: &str| expected.is_some_and(|name| name != actual);
        if differs(expected_type, protocol_type) || differs(expected_name, name) {
            let code = errors::reported(ErrorCode::InconsistentGroupProtocol);
            return SyncGroupResponse::default().with_error_code(code);
        }
        let if_supported = |name: &str| (version >= 5).then(|| text(name));
        SyncGroupResponse::default()
            .with_protocol_type(if_supported(protocol_type))
            .with_protocol_name(if_supported(name))
            .with_assignment(assignment)
    };
    let response = match answer {
        Ok(ClassicAnswer::Synced {
            protocol_type,
            protocol,
            assignment,
        }) => synced(
            &protocol_type,
            &protocol,
            Bytes::copy_from_slice(&assignment),
        ),
        Ok(ClassicAnswer::Assigned {
            protocol,
            partitions,
        }) => {
            let assignment = encode_assignment(session, &session.caller.metadata(), partitions);
            synced(CONSUMERS, expected_name.unwrap_or(&protocol), assignment)
        }
        Ok(_) => SyncGroupResponse::default(),
        Err(error) => {
            log_if_too_large(session, group, &error);
            SyncGroupResponse::default().with_error_code(code(&error))
        }
    };
    Ok(Body::of(&response, version))
}

pub(crate) async fn heartbeat(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let caller = read_caller(version, group, &mut request)?;
    request.tags()?;

    let answer = match caller {
        Ok(caller) => {
            let heartbeat = ClassicRequest::Heartbeat(caller);
            session
                .caller
                .groups()
                .handle_classic_request(heartbeat)
                .await
        }
        Err(error) => Err(reject(session, group, error).await),
    };

    let code = answer.err().map_or(NONE, |error| code(&error));
    let response = HeartbeatResponse::default().with_error_code(code);
    Ok(Body::of(&response, version))
}

pub(crate) async fn leave(
    session: &Session,
    version: i16,
    mut request: Reader<'_>,
) -> Decoded<Body> {
    let group = request.string()?;
    let members = match version {
        ..3 => vec![(request.string()?, None)],
        _ => request.structs(|fields| {
            let member = (fields.string()?, fields.nullable_string()?);
            if version >= 5 {
                let _reason = fields.nullable_string()?;
            }
            Ok(member)
        })?,
    };
    request.tags()?;

    let mut responses = Vec::with_capacity(members.len());
    for (member, instance) in members {
        let leave_request = || {
            Ok(ClassicRequest::Leave {
                group: group_id(group)?,
                member: member_id(member)?,
                instance: instance_id(instance)?,
            })
        };
        let answer = match leave_request() {
            Ok(leave) => session.caller.groups().handle_classic_request(leave).await,
            Err(error) => Err(reject(session, group, error).await),
        };

        let code = answer.err().map_or(NONE, |error| code(&error));
        let response = MemberResponse::default()
            .with_member_id(text(member))
            .with_group_instance_id(instance.map(text))
            .with_error_code(code);
        responses.push(response);
    }

    let base = LeaveGroupResponse::default();
    // These errors apply to the whole request. After the first two, the client looks up the coordinator again.
    let top_level_codes = [
        ErrorCode::NotCoordinator.number(),
        ErrorCode::CoordinatorNotAvailable.number(),
        ErrorCode::GroupAuthorizationFailed.number(),
        ErrorCode::InvalidGroupId.number(),
    ];
    let is_top_level =
        |member: &&MemberResponse| version < 3 || top_level_codes.contains(&member.error_code);
    let response = match responses.iter().find(is_top_level) {
        Some(member) => base.with_error_code(member.error_code),
        None => base.with_members(responses),
    };
    Ok(Body::of(&response, version))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_join_gets_a_code_that_all_clients_retry() {
        let error = RequestError::new(ErrorCode::RebalanceInProgress, "the group was converted");
        assert_eq!(
            join_code(&error),
            ErrorCode::CoordinatorNotAvailable.number()
        );
    }
}
