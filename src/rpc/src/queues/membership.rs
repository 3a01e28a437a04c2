//! Keeps a gRPC worker in its group (Q1). Leaders do not look at members, so the worker keeps its records while the
//! coordinator is unavailable.

use std::time::Duration;

use quorate_config::QueueStart;
use quorate_gateway::{Caller, MAX_BACKOFF, with_retries};
use quorate_proto::v1;
use quorate_types::{ErrorCode, GroupId};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::convert::milliseconds;
use crate::services::GrpcServices;

/// How long the worker tries to join while no coordinator accepts it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Membership {
    services: GrpcServices,
    caller: Caller,
    /// The request with which the worker joins.
    join: v1::HeartbeatRequest,
    /// Overrides `share.auto.offset.reset`.
    start: Option<QueueStart>,
    /// The member that this one replaces.
    previous_id: Option<String>,
}

impl Membership {
    pub(super) fn new(
        services: &GrpcServices,
        caller: &Caller,
        group: &GroupId,
        join: &v1::work_request::Join,
    ) -> Self {
        let is_worker = true;
        let timeouts = caller.metadata().group_settings(group).timeouts(is_worker);
        let timing = caller.groups().timing();
        // The setting may have been made on a node with other bounds.
        let (shortest, _, longest) = timing.session;
        let session_timeout = timing
            .session_timeout_with(timeouts)
            .clamp(shortest, longest);

        let profile = v1::MemberProfile {
            topics: join.topics.clone(),
            client_id: join.client_id.clone(),
            session_timeout_ms: milliseconds(session_timeout),
            is_worker,
            ..v1::MemberProfile::default()
        };
        Self {
            services: services.clone(),
            caller: caller.clone(),
            start: join.start.map(|_| match join.start() {
                v1::Position::Earliest => QueueStart::Earliest,
                v1::Position::Latest => QueueStart::Latest,
            }),
            previous_id: join.previous_member_id.clone(),
            join: v1::HeartbeatRequest {
                group: group.to_string(),
                member_id: Uuid::new_v4().to_string(),
                profile: Some(profile),
                ..v1::HeartbeatRequest::default()
            },
        }
    }

    pub(super) fn member_id(&self) -> &str {
        &self.join.member_id
    }

    async fn send(
        &self,
        request: v1::HeartbeatRequest,
    ) -> Result<v1::HeartbeatResponse, ErrorInfo> {
        // The coordinator would start the queue too, but it does not know the worker's `start`.
        if let Some(profile) = &request.profile {
            let group = quorate_wire::group_id_from_proto(&request.group)?;
            let topics = quorate_wire::subscription_from_proto(&profile.topics)?;
            let groups = self.caller.groups();
            groups.start_queue(&group, &topics, self.start).await?;
        }
        self.services.group_heartbeat(request, &self.caller).await
    }

    fn without_profile(&self) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            group: self.join.group.clone(),
            member_id: self.join.member_id.clone(),
            ..v1::HeartbeatRequest::default()
        }
    }

    pub(super) async fn join(&self) -> Result<v1::HeartbeatResponse, ErrorInfo> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let response = with_retries(Some(deadline), || self.send(self.join.clone())).await?;
        if let Some(id) = &self.previous_id {
            self.remove(id).await;
        }
        Ok(response)
    }

    /// Sends heartbeats, and joins again if the worker has been removed. Returns only if the worker cannot continue.
    pub(super) async fn keep(&self, mut last: v1::HeartbeatResponse) -> ErrorInfo {
        let mut pause = Duration::from_millis(last.heartbeat_interval_ms.into());
        loop {
            sleep(pause).await;
            let request = match last.member_epoch {
                0 => self.join.clone(),
                member_epoch => v1::HeartbeatRequest {
                    member_epoch,
                    ..self.without_profile()
                },
            };

            pause = MAX_BACKOFF;
            match self.send(request).await {
                Ok(response) => {
                    pause = Duration::from_millis(response.heartbeat_interval_ms.into());
                    last = response;
                }
                Err(error)
                    if matches!(
                        error.code,
                        ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch
                    ) =>
                {
                    last.member_epoch = 0;
                }
                // A worker that cannot rejoin a full group still has its locks (Q16).
                Err(error)
                    if error.code.is_retriable()
                        || error.code == ErrorCode::GroupMaxSizeReached => {}
                Err(error) => return error,
            }
        }
    }

    /// Leaves the group. If that fails, the worker is removed when its session times out.
    pub(super) async fn leave(&self) {
        self.remove(self.member_id()).await;
    }

    async fn remove(&self, member_id: &str) {
        let request = v1::HeartbeatRequest {
            member_id: member_id.to_owned(),
            leave: v1::Leave::Permanent.into(),
            ..self.without_profile()
        };
        let leaving = with_retries(None, || self.send(request.clone()));
        let _failed = timeout(LEAVE_TIMEOUT, leaving).await;
    }
}
