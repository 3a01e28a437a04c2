//! Keeps the membership alive: sends one heartbeat after the other to the group's coordinator,
//! which holds each until the assignment changes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_group::Member;
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{ErrorCode, GroupEpoch, MemberId};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use super::coordinator::{Backoff, Coordinator};
use super::options::{GroupOptions, millis};
use super::partitions::{TopicIdPartition, by_topic, parse_answer};
use crate::client::RetryBudget;
use crate::error::ClientError;

/// How much longer to wait for an answer than the coordinator may hold the heartbeat.
const GRACE: Duration = Duration::from_secs(2);
/// How long to wait for the answer when joining or leaving: the metadata quorum decides first.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);

/// After a heartbeat that was answered early, the member sleeps for the rest of the interval,
/// unless less than this fraction of it (1/8) is left.
const MIN_PAUSE_PART: u32 = 8;

/// A member that leaves while it is joining may still be added this much later.
const LATE_JOIN: Duration = Duration::from_secs(1);

/// A group membership, shared by the heartbeats and the consumer.
pub(super) struct Membership {
    pub(super) options: GroupOptions,
    /// The member's subscription and options. Every heartbeat carries them, because a coordinator
    /// may lose a change that it has answered.
    profile: Mutex<v1::MemberProfile>,
    pub(super) coordinator: Coordinator,
    /// The member's time counts from here.
    started: Instant,
    pub(super) member: Mutex<Member<TopicIdPartition>>,
    /// Locked by the commit that is under way.
    pub(super) commits: tokio::sync::Mutex<()>,
    /// Tells the consumer that the assignment may have changed.
    pub(super) assignment_changed: Notify,
    /// Tells the heartbeats that partitions were released, or that the membership ended.
    pub(super) heartbeat_now: Notify,
    /// Tells the heartbeats that the application polls.
    pub(super) poll_started: Notify,
    /// Why the heartbeats have stopped, if the coordinator refused the member for good.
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

    /// The member's time.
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

    /// Ends the session if its time is over.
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
        let (sent, member) = (self.now(), self.member.lock());
        let report = member.report(sent);
        let request = v1::HeartbeatRequest {
            group: self.options.group.clone(),
            member_id: member.id().to_string(),
            member_epoch: member.epoch().get(),
            profile: Some(self.profile.lock().clone()),
            owned: by_topic(&report.owned),
            in_use: by_topic(&report.in_use),
            leave: v1::Leave::No.into(),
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

    /// The heartbeat with which a member leaves. A static member only leaves for now.
    pub(super) fn leave_request(&self, id: &MemberId, epoch: GroupEpoch) -> v1::HeartbeatRequest {
        let for_now = self.options.instance_id.is_some();
        let leave = if for_now {
            v1::Leave::ForNow
        } else {
            v1::Leave::ForGood
        };
        v1::HeartbeatRequest {
            group: self.options.group.clone(),
            member_id: id.to_string(),
            member_epoch: epoch.get(),
            leave: leave.into(),
            ..v1::HeartbeatRequest::default()
        }
    }

    /// Leaves the group, so that its partitions are assigned to others; those of a static member
    /// are not.
    ///
    /// # Errors
    /// [`ClientError`] if the coordinator does not answer. The session times out then.
    pub(super) async fn leave(&self, request: v1::HeartbeatRequest) -> Result<(), ClientError> {
        let mut backoff = Backoff::new();
        let joined_by = Instant::now() + LATE_JOIN;
        loop {
            match self.send_leave(&request).await {
                Err(error) if is_membership_lost(&error) => {
                    let may_be_joining = request.member_epoch == 0 && Instant::now() < joined_by;
                    if !may_be_joining {
                        return Ok(());
                    }
                    tokio::time::sleep(backoff.next()).await;
                }
                decided => return decided,
            }
        }
    }

    /// Leaves under the previous id, if there is one. An error means that this has to be repeated.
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
        let wait = Duration::from_millis(u64::from(request.max_wait_ms));
        let limits = (wait, time_limit);
        self.coordinator.call_once(request, limits, call).await
    }

    async fn send_leave(&self, request: &v1::HeartbeatRequest) -> Result<(), ClientError> {
        let mut budget = RetryBudget::new(self.coordinator.client().options().call_timeout);
        let call =
            |mut groups: GroupsClient<_>, request| async move { groups.heartbeat(request).await };
        let left = self
            .coordinator
            .call_until_decided(request, JOIN_TIMEOUT, &mut budget, call);
        left.await.map(|_| ())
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
    incarnation: u64,
    /// By the member's time.
    sent: Duration,
    /// How long to wait for the answer.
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

/// Sends heartbeats until it is dropped or the coordinator refuses the member for good. If the
/// program does not poll for too long, the member leaves the group until it does.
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
        let answer = tokio::select! {
            answer = membership.send(&heartbeat.request, heartbeat.time_limit) => answer,
            () = membership.heartbeat_now.notified() => continue,
            () = sleep_until_some(heartbeat.session_end) => continue,
        };
        let pause = match answer {
            Ok(response) => match membership.on_response(&heartbeat, &response) {
                Ok(()) => {
                    backoff = Backoff::new();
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
                    let took = membership.now() - heartbeat.sent;
                    match heartbeat.wait.saturating_sub(took) {
                        rest if rest < heartbeat.wait / MIN_PAUSE_PART => continue,
                        rest => rest,
                    }
                }
                Err(why) => {
                    let group = &membership.options.group;
                    tracing::warn!(group, why, "cannot parse the heartbeat response");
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
        answer: &v1::HeartbeatResponse,
    ) -> Result<(), String> {
        let parsed = parse_answer(answer)?;
        self.expire();
        let mut member = self.member.lock();
        member.on_answer(heartbeat.incarnation, heartbeat.sent, parsed);
        self.assignment_changed.notify_one();
        Ok(())
    }

    /// Ends the membership, unless the member has a new id by now.
    fn end_membership(&self, incarnation: u64) {
        let mut member = self.member.lock();
        if member.incarnation() == incarnation {
            member.join_again(new_member_id());
            drop(member);
            self.assignment_changed.notify_one();
        }
    }
}
