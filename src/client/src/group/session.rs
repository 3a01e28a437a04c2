//! Keeps the membership alive by sending one heartbeat after another to the group's coordinator. Heartbeats are long
//! polls: the coordinator responds early only if the assignment changes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_group::Member;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{ErrorCode, GroupEpoch, InvalidValue, MemberId};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use super::coordinator::Coordinator;
use super::options::{GroupOptions, millis};
use super::partitions::{TopicIdPartition, by_topic, parse_answer};
use crate::backoff::Backoff;
use crate::client::RetryBudget;
use crate::error::ClientError;

/// How long to wait for a response beyond the time for which the coordinator may hold the heartbeat.
const GRACE: Duration = Duration::from_secs(2);
/// How long to wait for the response to a join or leave, which the metadata quorum must commit first.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);

/// After an early heartbeat response, the member sleeps for the rest of the heartbeat interval. It skips that pause if
/// the pause would be shorter than `interval / MIN_PAUSE_DIVISOR`.
const MIN_PAUSE_DIVISOR: u32 = 8;

/// If a member leaves while it is joining, the join may still take effect this much later.
const LATE_JOIN: Duration = Duration::from_secs(1);

/// A group membership, shared by the heartbeats and the consumer.
pub(super) struct Membership {
    pub(super) options: GroupOptions,
    /// The member's subscription and options. Every heartbeat carries them, because a coordinator
    /// may lose a change that it has already acknowledged.
    profile: Mutex<v1::MemberProfile>,
    pub(super) coordinator: Coordinator,
    /// The origin of the times that are passed to `member`.
    started: Instant,
    pub(super) member: Mutex<Member<TopicIdPartition>>,
    /// Held by the commit in progress.
    pub(super) commits: tokio::sync::Mutex<()>,
    /// Tells the consumer that the assignment may have changed.
    pub(super) assignment_changed: Notify,
    /// Makes the heartbeat task send a heartbeat now, for example because partitions were released or the session ended.
    pub(super) heartbeat_now: Notify,
    /// Tells the heartbeat task that the application is polling.
    pub(super) poll_started: Notify,
    /// The error with which the coordinator permanently rejected the member. It stops the heartbeats.
    pub(super) fatal_error: Mutex<Option<ClientError>>,
}

/// Whether the coordinator has ended the membership.
pub(super) fn is_membership_lost(error: &ClientError) -> bool {
    error.code().is_some_and(quorate_group::is_membership_lost)
}

pub(super) fn new_member_id() -> MemberId {
    MemberId::new(&Uuid::new_v4().to_string()).expect("a UUID is a valid name")
}

impl Membership {
    pub(super) fn new(options: GroupOptions, coordinator: Coordinator) -> Self {
        let auto_commit = options.auto_commit.is_some();
        Self {
            profile: Mutex::new(options.profile()),
            options,
            coordinator,
            started: Instant::now(),
            member: Mutex::new(Member::new(new_member_id(), auto_commit, Duration::ZERO)),
            commits: tokio::sync::Mutex::default(),
            assignment_changed: Notify::new(),
            heartbeat_now: Notify::new(),
            poll_started: Notify::new(),
            fatal_error: Mutex::default(),
        }
    }

    /// The current time, measured from `started`.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// When the session ends unless another heartbeat is answered; `None` without a session.
    pub(super) fn session_end(&self) -> Option<Instant> {
        let session_end = self.member.lock().session_end();
        session_end.map(|end| self.started + end)
    }

    /// Changes the subscription and sends it with a heartbeat at once.
    pub(super) fn subscribe(&self, topics: Vec<String>) {
        self.profile.lock().topics = topics;
        self.heartbeat_now.notify_one();
    }

    /// Ends the session if it has timed out.
    pub(super) fn expire(&self) {
        if self.member.lock().expire(self.now()) {
            self.heartbeat_now.notify_one();
            self.assignment_changed.notify_one();
        }
    }

    /// Marks the application as polling until the guard is dropped.
    pub(super) fn begin_poll(self: &Arc<Self>) -> PollGuard {
        self.member.lock().on_poll_start();
        self.poll_started.notify_one();
        PollGuard(Arc::clone(self))
    }

    fn next_heartbeat(&self) -> Heartbeat {
        let session_end = self.session_end();
        let sent = self.now();
        let member = self.member.lock();
        let report = member.report(sent);

        let request = v1::HeartbeatRequest {
            group: self.options.group.clone(),
            member_id: member.id().to_string(),
            member_epoch: member.epoch().get(),
            profile: Some(self.profile.lock().clone()),
            owned: by_topic(&report.owned),
            in_use: by_topic(&report.in_use),
            leave: v1::Leave::None.into(),
            max_wait_ms: millis(report.wait),
        };
        Heartbeat {
            request,
            incarnation: member.incarnation(),
            sent,
            time_limit: member.answer_timeout(sent, GRACE).unwrap_or(JOIN_TIMEOUT),
            wait: report.wait,
            session_end,
        }
    }

    /// Builds the heartbeat with which a member leaves. A static member leaves only temporarily.
    pub(super) fn leave_request(&self, id: &MemberId, epoch: GroupEpoch) -> v1::HeartbeatRequest {
        let is_static = self.options.instance_id.is_some();
        let leave = if is_static {
            v1::Leave::Temporary
        } else {
            v1::Leave::Permanent
        };

        v1::HeartbeatRequest {
            group: self.options.group.clone(),
            member_id: id.to_string(),
            member_epoch: epoch.get(),
            leave: leave.into(),
            ..v1::HeartbeatRequest::default()
        }
    }

    /// Leaves the group, so that the member's partitions are reassigned. A static member keeps its partitions.
    ///
    /// # Errors
    /// [`ClientError`] if the coordinator does not answer. The session times out then.
    pub(super) async fn leave(&self, request: v1::HeartbeatRequest) -> Result<(), ClientError> {
        let mut backoff = Backoff::new();
        let join_deadline = Instant::now() + LATE_JOIN;
        loop {
            match self.send_leave(&request).await {
                Err(error) if is_membership_lost(&error) => {
                    // The coordinator does not know the member. But a join that is still in flight could add it later.
                    let may_be_joining =
                        request.member_epoch == 0 && Instant::now() < join_deadline;
                    if !may_be_joining {
                        return Ok(());
                    }
                    tokio::time::sleep(backoff.next()).await;
                }
                result => return result,
            }
        }
    }

    /// Leaves under the previous member ID, if there is one. After an error, the caller must try again.
    async fn leave_under_previous_id(&self) -> Result<(), ClientError> {
        let leave_request = match self.member.lock().previous_id() {
            Some(previous_id) => self.leave_request(previous_id, GroupEpoch::ZERO),
            None => return Ok(()),
        };

        match self.send(&leave_request, JOIN_TIMEOUT).await {
            Err(error) if error.is_retriable() => Err(error),
            _ => {
                self.member.lock().on_previous_left();
                Ok(())
            }
        }
    }

    /// Sends a heartbeat once.
    async fn send(
        &self,
        request: &v1::HeartbeatRequest,
        time_limit: Duration,
    ) -> Result<v1::HeartbeatResponse, ClientError> {
        let call =
            |mut groups: GroupsClient<_>, request| async move { groups.heartbeat(request).await };
        let max_wait = Duration::from_millis(u64::from(request.max_wait_ms));
        self.coordinator
            .call_once(request, max_wait, time_limit, call)
            .await
    }

    async fn send_leave(&self, request: &v1::HeartbeatRequest) -> Result<(), ClientError> {
        let mut budget = RetryBudget::new(self.coordinator.client().options().call_timeout);
        let call =
            |mut groups: GroupsClient<_>, request| async move { groups.heartbeat(request).await };
        let response =
            self.coordinator
                .call_until_decided(request, JOIN_TIMEOUT, &mut budget, call);
        response.await.map(|_| ())
    }
}

/// Marks the application as polling while it exists.
pub(super) struct PollGuard(Arc<Membership>);

impl Drop for PollGuard {
    fn drop(&mut self) {
        self.0.member.lock().on_sign_of_life(self.0.now());
    }
}

struct Heartbeat {
    request: v1::HeartbeatRequest,
    /// The number of the member's session in which the heartbeat is sent.
    incarnation: u64,
    /// When it was sent, as given by [`Membership::now`].
    sent: Duration,
    /// How long to wait for the response.
    time_limit: Duration,
    /// How long the coordinator may hold it.
    wait: Duration,
    session_end: Option<Instant>,
}

/// Sleeps until `time`; without one, forever.
pub(super) async fn sleep_until_some(time: Option<Instant>) {
    match time {
        Some(end) => sleep_until(end).await,
        None => std::future::pending().await,
    }
}

/// Sends heartbeats until the future is dropped or the coordinator rejects the member permanently. If the application
/// does not poll for too long, the member leaves the group until the next poll.
pub(super) async fn run(membership: Arc<Membership>) {
    let mut backoff = Backoff::new();
    let mut wait_reason = membership.coordinator.client().new_wait_reason();
    loop {
        membership.expire();
        if membership.poll_timed_out() {
            membership.leave_until_polled().await;
        }

        if let Err(error) = membership.leave_under_previous_id().await {
            wait_reason.set(error);
            tokio::time::sleep(backoff.next()).await;
            continue;
        }

        let heartbeat = membership.next_heartbeat();
        let result = tokio::select! {
            result = membership.send(&heartbeat.request, heartbeat.time_limit) => result,
            () = membership.heartbeat_now.notified() => continue,
            () = sleep_until_some(heartbeat.session_end) => continue,
        };

        let pause = match result {
            Ok(response) => match membership.on_response(&heartbeat, &response) {
                Ok(()) => {
                    backoff.reset();
                    if response.assigned.is_empty() {
                        wait_reason
                            .set("the group has not assigned any partitions to this member yet");
                    } else {
                        wait_reason.clear();
                    }

                    if heartbeat.request.member_epoch != response.member_epoch {
                        continue;
                    }

                    // Do not flood a node that answers without holding the heartbeat.
                    let elapsed = membership.now() - heartbeat.sent;
                    match heartbeat.wait.saturating_sub(elapsed) {
                        rest if rest < heartbeat.wait / MIN_PAUSE_DIVISOR => continue,
                        rest => rest,
                    }
                }
                Err(why) => {
                    let group = &membership.options.group;
                    tracing::warn!(group, %why, "cannot parse the heartbeat response");
                    backoff.next()
                }
            },
            Err(error) if is_membership_lost(&error) => {
                membership.end_membership(heartbeat.incarnation);
                backoff.next()
            }
            Err(error)
                if error.is_retriable() || error.code() == Some(ErrorCode::FencedMemberEpoch) =>
            {
                tracing::debug!(group = membership.options.group, %error, "heartbeat failed");
                wait_reason.set(error);
                backoff.next()
            }
            Err(error) => {
                membership.end_membership(heartbeat.incarnation);
                *membership.fatal_error.lock() = Some(error);
                membership.assignment_changed.notify_one();
                return;
            }
        };

        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = membership.heartbeat_now.notified() => {}
            () = sleep_until_some(heartbeat.session_end) => {}
        }
    }
}

impl Membership {
    fn on_response(
        &self,
        heartbeat: &Heartbeat,
        response: &v1::HeartbeatResponse,
    ) -> Result<(), InvalidValue> {
        let answer = parse_answer(response)?;
        self.expire();
        let mut member = self.member.lock();
        member.on_answer(heartbeat.incarnation, heartbeat.sent, answer);
        self.assignment_changed.notify_one();
        Ok(())
    }

    /// Ends the session with the number `incarnation`, unless the member has already rejoined with a new ID.
    fn end_membership(&self, incarnation: u64) {
        let mut member = self.member.lock();
        if member.incarnation() == incarnation {
            member.join_again(new_member_id());
            drop(member);
            self.assignment_changed.notify_one();
        }
    }
}
