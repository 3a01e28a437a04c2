//! Sends the member's heartbeats to the group's coordinator, one at a time.

use std::time::Duration;

use futures::future::BoxFuture;
use quorate_gateway::{Caller, MAX_BACKOFF, MIN_BACKOFF, with_retries};
use quorate_group::Member;
use quorate_proto::v1;
use quorate_types::{ErrorCode, GroupEpoch, MemberId, TopicPartition};
use quorate_wire::ErrorInfo;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::options::SubscribeOptions;
use crate::convert::describe::by_topic;
use crate::services::GrpcServices;

/// The timeout for a heartbeat response, in addition to the time that the heartbeat may wait for a new assignment.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the member tries to join while no coordinator accepts it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member that rejoins tries to leave under its previous id.
const LEAVE_PREVIOUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the member tries to leave.
pub(super) const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn new_member_id() -> MemberId {
    MemberId::new(&Uuid::new_v4().to_string()).expect("a UUID is a valid name")
}

/// A heartbeat that was answered or has failed.
pub(super) struct HeartbeatResult {
    /// The time at which the heartbeat was sent, on the member's clock.
    pub(super) sent: Duration,
    pub(super) result: Result<v1::HeartbeatResponse, ErrorInfo>,
}

pub(super) struct Heartbeats {
    backoff: Duration,
    /// How long the member tries to join, or to get its session back.
    join_timeout: Duration,
    /// The deadline for the current attempt to join. `None` while the member has a session.
    join_deadline: Option<Instant>,
    pub(super) in_flight: Option<BoxFuture<'static, HeartbeatResult>>,
    /// When the next heartbeat is due.
    pub(super) due: Instant,
}

impl Heartbeats {
    pub(super) fn new(options: &SubscribeOptions, caller: &Caller) -> Self {
        let timing = caller.groups().timing();
        let (_shortest, default_session, _longest) = timing.session;
        let session = match options.profile.session_timeout_ms {
            0 => default_session,
            requested => Duration::from_millis(requested.into()),
        };
        // A static member's previous instance may not have left, in which case its session has to expire first.
        let join_timeout = if options.is_static() {
            JOIN_TIMEOUT.max(session + timing.heartbeat_interval)
        } else {
            JOIN_TIMEOUT
        };

        let now = Instant::now();
        Self {
            backoff: MIN_BACKOFF,
            join_timeout,
            join_deadline: Some(now + join_timeout),
            in_flight: None,
            due: now,
        }
    }

    /// Called when the session may have expired. The next heartbeat keeps the member ID, to find out whether it has:
    /// after an outage of the cluster, the coordinator still knows the member and returns its partitions to it.
    pub(super) fn on_session_end(&mut self) {
        self.in_flight = None;
        self.backoff = MIN_BACKOFF;
        let now = Instant::now();
        // The call fails if no coordinator answers in time, so that a client whose node is cut off
        // tries another one.
        self.join_deadline.get_or_insert(now + self.join_timeout);
        self.due = now;
    }

    /// Sends a heartbeat. `now` is the time on the member's clock.
    pub(super) fn send(
        &mut self,
        services: &GrpcServices,
        options: &SubscribeOptions,
        caller: &Caller,
        member: &mut Member<TopicPartition>,
        now: Duration,
    ) {
        let is_joining = member.epoch() == GroupEpoch::ZERO;
        let report = member.report(now);
        let image = caller.metadata();
        let request = v1::HeartbeatRequest {
            group: options.group.clone(),
            member_id: member.id().to_string(),
            member_epoch: member.epoch().get(),
            // The profile does not change, so only a join carries it.
            profile: is_joining.then(|| options.profile.clone()),
            owned: by_topic(&image, report.owned.into_iter()),
            in_use: by_topic(&image, report.in_use.into_iter()),
            leave: v1::Leave::None.into(),
            max_wait_ms: u32::try_from(report.wait.as_millis()).unwrap_or(u32::MAX),
        };

        let leave_previous = member.previous_id().map(|id| v1::HeartbeatRequest {
            group: options.group.clone(),
            member_id: id.to_string(),
            leave: options.implicit_leave().into(),
            ..v1::HeartbeatRequest::default()
        });
        member.on_previous_left();

        let services = services.clone();
        let caller = caller.clone();
        let time_limit = member.answer_timeout(now, ANSWER_TIMEOUT);
        self.in_flight = Some(Box::pin(async move {
            if let Some(leave) = leave_previous {
                let response = services.group_heartbeat(leave, &caller);
                let _ = timeout(LEAVE_PREVIOUS_TIMEOUT, response).await;
            }

            let response = services.group_heartbeat(request, &caller);
            let result = timeout(time_limit.unwrap_or(ANSWER_TIMEOUT), response).await;
            let timeout_error = |_elapsed| {
                let message = "the group's coordinator did not respond in time";
                Err(ErrorInfo::new(ErrorCode::RequestTimedOut, message))
            };
            HeartbeatResult {
                sent: now,
                result: result.unwrap_or_else(timeout_error),
            }
        }));
    }

    /// The coordinator has answered. The next heartbeat is due after `pause`.
    pub(super) fn on_answer(&mut self, pause: Duration) {
        self.backoff = MIN_BACKOFF;
        self.join_deadline = None;
        self.due = Instant::now() + pause;
    }

    /// Schedules a retry of a failed heartbeat.
    ///
    /// # Errors
    /// Returns `error` if the call cannot continue.
    pub(super) fn retry(&mut self, error: ErrorInfo, is_joining: bool) -> Result<(), ErrorInfo> {
        let now = Instant::now();
        let join_timed_out = self.join_deadline.is_some_and(|deadline| now >= deadline);
        // This error may come from a former coordinator that is cut off, so the member keeps its partitions until its
        // session expires.
        let is_fenced = error.code == ErrorCode::FencedMemberEpoch && !is_joining;
        if !is_fenced && (join_timed_out || !error.code.is_retriable()) {
            return Err(error);
        }

        self.due = now + self.backoff;
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        Ok(())
    }

    /// Leaves the group. If that takes too long, it continues in the background until the node stops.
    pub(super) async fn leave(
        &mut self,
        services: &GrpcServices,
        options: &SubscribeOptions,
        caller: &Caller,
        member: &Member<TopicPartition>,
        how: v1::Leave,
    ) {
        let has_joined = member.epoch() > GroupEpoch::ZERO;
        if has_joined {
            self.in_flight = None;
        } else if let Some(pending_join) = self.in_flight.take() {
            // The member cannot leave until the coordinator has handled its join.
            let _ = timeout(LEAVE_TIMEOUT, pending_join).await;
        }

        let request = v1::HeartbeatRequest {
            group: options.group.clone(),
            member_id: member.id().to_string(),
            member_epoch: member.epoch().get(),
            leave: how.into(),
            ..v1::HeartbeatRequest::default()
        };
        let task_services = services.clone();
        let caller = caller.clone();
        let mut leaving = Box::pin(async move {
            with_retries(None, || {
                task_services.group_heartbeat(request.clone(), &caller)
            })
            .await
        });
        let has_ended = timeout(LEAVE_TIMEOUT, &mut leaving).await.is_ok();

        // Keep trying in the background. Sessions do not expire during an outage of the cluster, so a client that
        // subscribes again afterward would have to wait for this member's session to time out.
        if !has_ended && has_joined {
            let stopping = services.subscriptions().stopping.clone();
            let until_stopped = async move { stopping.run_until_cancelled(leaving).await };
            services.subscriptions().calls.spawn(until_stopped);
        }
    }
}
