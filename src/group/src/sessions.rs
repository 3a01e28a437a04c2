//! The coordinator's local state for a group with server-side assignment: the members' sessions, the heartbeats that are
//! waiting for a response, and the changes that are not in the image yet (M22, M24).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_config::GroupSettings;
use quorate_metadata::{ConsumerMembers, GroupVersion, Member, MemberProfile, MemberProtocol};
use quorate_types::{Bug, GroupEpoch, InstanceId, MemberId, TopicPartition, is_injected};

use crate::events::{Action, GroupError, Heartbeat, Leave, ProposalId};
use crate::members::GroupState;
use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};
use crate::plan::{PendingChanges, Release};
use crate::responder::Responder;
use crate::timing::{GroupTiming, session_timeout};

/// The approximate number of bytes that the coordinator holds for a profile until it is in the image.
pub(crate) fn profile_memory(profile: &MemberProfile) -> usize {
    let strings = profile.subscription_strings();
    MEMBER_MEMORY + strings.map(|name| ITEM_MEMORY + name.len()).sum::<usize>()
}

/// A heartbeat that waits for a new assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitingHeartbeat {
    pub(crate) responder: Responder,
    /// The epoch that the member knows.
    pub(crate) epoch: GroupEpoch,
    pub(crate) until: Duration,
}

/// A request to leave, which waits until the image shows that the member is gone or away.
#[derive(Debug)]
pub(crate) struct WaitingLeave {
    pub(crate) responder: Responder,
    pub(crate) until: Duration,
}

/// The session of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// When the session times out unless another heartbeat arrives.
    pub(crate) expires_at: Duration,
    /// When the rebalance timeout expires. If the member has not released its revoked partitions by then, its heartbeats
    /// are rejected.
    pub(crate) revocation_deadline: Option<Duration>,
    /// The partitions that the member must revoke.
    revoking: BTreeSet<TopicPartition>,
    /// Whether the member has exceeded its session timeout or its rebalance timeout, so that its heartbeats are rejected.
    /// It is removed once the session that it was last granted has expired.
    pub(crate) being_removed: bool,
    /// Whether the member is not in the image yet. Its session starts when it is.
    pub(crate) joining: bool,
    /// Whether this coordinator has heard from the member, and not only found it in the image.
    pub(crate) has_contact: bool,
    pub(crate) waiting: Option<WaitingHeartbeat>,
}

/// The proposal in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProposalInFlight {
    pub(crate) id: ProposalId,
    /// The group's version before the proposal.
    pub(crate) from: Option<GroupVersion>,
    /// Whether the proposal has been applied, although the image does not show it yet.
    pub(crate) applied: bool,
}

/// The coordinator's state of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupSessions {
    pub(crate) sessions: BTreeMap<MemberId, Session>,
    pub(crate) pending: PendingChanges,
    pub(crate) leaving: BTreeMap<MemberId, WaitingLeave>,
    pub(crate) in_flight: Option<ProposalInFlight>,
    /// The earliest time for the next proposal, after one has failed.
    pub(crate) not_before: Duration,
    /// Whether something has happened that may require a new change.
    pub(crate) dirty: bool,
    /// Whether the last change hit a limit, so that the next one may only remove members and free partitions.
    pub(crate) must_not_grow: bool,
}

impl GroupSessions {
    /// The approximate bytes of the profiles that are not in the image yet. The rest of the state is bounded by the image.
    pub(crate) fn memory(&self) -> usize {
        self.pending.profiles.values().map(profile_memory).sum()
    }

    /// Drops the pending members and subscriptions after the quorum has rejected them because of a limit.
    pub(crate) fn refuse_growth(&mut self, error: &GroupError, out: &mut Vec<Action>) {
        self.must_not_grow = true;
        let profiles = std::mem::take(&mut self.pending.profiles);

        self.sessions.retain(|id, session| {
            // A classic member would not send its new subscription again (G8).
            let is_refused = |waiting: &mut WaitingHeartbeat| {
                session.joining || (waiting.responder.is_join_group() && profiles.contains_key(id))
            };
            if let Some(waiting) = session.waiting.take_if(is_refused) {
                waiting.responder.send(Err(error.clone()), out);
            }
            !session.joining
        });
    }

    /// Updates the sessions and the pending changes from the image. Every member in the image gets a session. For a member
    /// that this coordinator does not know, the session starts at the latest time at which the previous coordinator could
    /// still have responded to it.
    pub(crate) fn update_from_image(
        &mut self,
        group: Option<&ConsumerMembers>,
        now: Duration,
        timing: &GroupTiming,
    ) {
        let empty = ConsumerMembers::default();
        let group = group.unwrap_or(&empty);

        for (id, member) in &group.members {
            let session = self.sessions.entry(id.clone()).or_insert_with(|| {
                Session::new(if is_injected(Bug::NoSessionAtTakeover) {
                    now
                } else {
                    now + timing.takeover_grace() + session_timeout(member)
                })
            });
            if std::mem::take(&mut session.joining) {
                session.expires_at = now + session_timeout(member);
            }
            session.update_revocation_deadline(member, now);
        }

        // Drop the pending changes that the image now shows, or that no longer apply.
        let pending = &mut self.pending;
        pending.removed.retain(|id| group.members.contains_key(id));
        pending.profiles.retain(|id, profile| {
            // Keep a profile that still differs from the image: a member that sent two join requests may have changed its
            // profile in the second.
            if let Some(member) = group.members.get(id) {
                return restore_fixed_fields_and_compare(profile, member);
            }

            // Any other profile adds a member, so that of a removed member must go. So must that of a member whose instance
            // ID was taken by an earlier join, which was stored after it had timed out (G5).
            let is_joining = self.sessions.get(id).is_some_and(|session| session.joining);
            let instance = profile.instance.as_ref();
            let holder = instance.and_then(|instance| group.with_instance(instance));
            is_joining && holder.is_none_or(|(holder, _)| pending.removed.contains(holder))
        });
        pending.released.retain(|id, release| {
            let member = group.members.get(id);
            release.partitions.retain(|partition| {
                member.is_some_and(|member| {
                    member
                        .owned
                        .get(partition)
                        .is_some_and(|ownership| ownership.revoking)
                })
            });
            !release.partitions.is_empty()
        });
        pending
            .in_use
            .retain(|id, _| group.members.contains_key(id));

        self.dirty = true;
    }

    /// Whether the member's removal is proposed or certain. Such a member must not get a successful response, which would
    /// grant it partitions that other members may own by then.
    pub(crate) fn is_being_removed(&self, id: &MemberId, now: Duration) -> bool {
        self.pending.removed.contains(id)
            || self.sessions.get(id).is_some_and(|session| {
                session.being_removed
                    || session.expires_at <= now
                    || session.is_revocation_overdue(now)
            })
    }

    /// Extends the session of a member in the image, from which a request has just arrived.
    pub(crate) fn extend_session(
        &mut self,
        id: &MemberId,
        member: &Member,
        now: Duration,
    ) -> &mut Session {
        let expires_at = now + session_timeout(member);
        let session = self.sessions.entry(id.clone());
        let session = session.or_insert_with(|| Session::new(expires_at));
        session.expires_at = session.expires_at.max(expires_at);
        session.has_contact = true;
        session
    }

    /// The member that is joining with this instance ID, and is not in the image yet.
    pub(crate) fn joining_with_instance(
        &self,
        instance: &InstanceId,
    ) -> Option<(&MemberId, &MemberProfile)> {
        self.pending.profiles.iter().find(|(id, profile)| {
            profile.instance.as_ref() == Some(instance)
                && self
                    .sessions
                    .get(*id)
                    .is_some_and(|session| session.joining)
        })
    }

    /// A member's profile, including a change that is not in the image yet.
    pub(crate) fn newest_profile<'a>(
        &'a self,
        id: &MemberId,
        member: &'a Member,
    ) -> &'a MemberProfile {
        self.pending.profiles.get(id).unwrap_or(&member.profile)
    }

    /// Whether a member must revoke a partition, or another change is under way.
    pub(crate) fn is_reconciling(&self) -> bool {
        let is_revoking = |session: &Session| !session.revoking.is_empty();
        self.dirty || self.in_flight.is_some() || self.sessions.values().any(is_revoking)
    }

    /// Lets a request to leave wait for the image. It replaces an earlier one of the same member.
    pub(crate) fn add_leave(&mut self, id: MemberId, leave: WaitingLeave, out: &mut Vec<Action>) {
        if let Some(former) = self.leaving.insert(id, leave) {
            former.responder.send(Err(GroupError::Undecided), out);
        }
    }

    /// Adds the contents of a heartbeat to the pending changes: a changed profile, whether the member is away, the
    /// partitions in use, and the released partitions.
    pub(crate) fn add_reported_changes(&mut self, member: &Member, mut heartbeat: Heartbeat) {
        let is_away = heartbeat.leave == Leave::Temporary;
        let only_extends_session =
            heartbeat.profile.is_none() && !is_away && !member.profile.protocol.is_grpc();
        if only_extends_session {
            return;
        }

        let mut profile = match heartbeat.profile {
            Some(profile) if !is_away => profile,
            _ => self.newest_profile(&heartbeat.member, member).clone(),
        };
        profile.is_away = is_away;
        let pending = &mut self.pending;
        if restore_fixed_fields_and_compare(&mut profile, member) {
            pending.profiles.insert(heartbeat.member.clone(), profile);
            self.dirty = true;
        } else {
            pending.profiles.remove(&heartbeat.member);
        }

        heartbeat
            .in_use
            .retain(|partition| member.owned.contains_key(partition));
        // If the member is still processing a partition that it must revoke, plan again. The new plan may let it keep that
        // partition and revoke another one instead.
        if member
            .revoking()
            .any(|partition| heartbeat.in_use.contains(&partition))
        {
            self.dirty |= pending.in_use.get(&heartbeat.member) != Some(&heartbeat.in_use);
        }
        if heartbeat.in_use.is_empty() {
            pending.in_use.remove(&heartbeat.member);
        } else {
            pending
                .in_use
                .insert(heartbeat.member.clone(), heartbeat.in_use);
        }

        // A heartbeat with an older member epoch does not say what the member owns now.
        if heartbeat.epoch == member.epoch || is_injected(Bug::AcceptOldEpochRelease) {
            let partitions: BTreeSet<_> = member
                .revoking()
                .filter(|partition| !heartbeat.owned.contains(partition))
                .collect();
            if !partitions.is_empty() {
                let epoch = heartbeat.epoch;
                let release = Release { epoch, partitions };
                pending.released.insert(heartbeat.member, release);
                self.dirty = true;
            }
        }
    }

    /// Marks the members whose sessions have expired for removal. Responds to the heartbeats that have waited long enough
    /// or whose member has a new epoch, and to the members that are leaving.
    pub(crate) fn update_sessions(
        &mut self,
        timing: &GroupTiming,
        settings: &GroupSettings,
        group: Option<&ConsumerMembers>,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let state = if self.is_reconciling() {
            GroupState::Reconciling
        } else {
            GroupState::Stable
        };
        let member_of = |id: &MemberId| group.and_then(|members| members.members.get(id));
        let mut ended_sessions = Vec::new();
        for (id, session) in &mut self.sessions {
            let Some(member) = member_of(id) else {
                if self.pending.profiles.contains_key(id) && session.expires_at > now {
                    continue;
                }
                if let Some(waiting) = session.waiting.take() {
                    let error = if session.joining {
                        GroupError::Undecided
                    } else {
                        GroupError::UnknownMember(id.clone())
                    };
                    waiting.responder.send(Err(error), out);
                }
                ended_sessions.push(id.clone());
                continue;
            };

            let has_expired = session.has_expired(now);
            if has_expired && self.pending.removed.insert(id.clone()) {
                self.dirty = true;
            }
            session.being_removed |= (has_expired || session.is_revocation_overdue(now))
                && !is_injected(Bug::AnswerRemovedMember);
            if session.being_removed
                && let Some(waiting) = session.waiting.take()
            {
                let error = GroupError::UnknownMember(id.clone());
                waiting.responder.send(Err(error), out);
            }

            // A classic member sends its subscription only once, so JoinGroup must not succeed before that is stored (G8).
            let profile = self.pending.profiles.get(id);
            let awaits_subscription = member.profile.protocol.is_classic()
                && profile.is_some_and(|profile| profile.topics != member.profile.topics);
            let is_due = |waiting: &mut WaitingHeartbeat| {
                (waiting.epoch != member.epoch && !awaits_subscription) || waiting.until <= now
            };
            if let Some(waiting) = session.waiting.take_if(is_due) {
                let result = if awaits_subscription {
                    Err(GroupError::Rebalancing)
                } else {
                    Ok(timing.answer(member, settings, state))
                };
                waiting.responder.send(result, out);
            }
        }

        for id in ended_sessions {
            self.sessions.remove(&id);
            if self.pending.profiles.remove(&id).is_some() {
                self.dirty = true;
            }
        }

        for (id, leave) in std::mem::take(&mut self.leaving) {
            let has_left = member_of(&id)
                .is_none_or(|member| member.profile.is_away && !self.pending.removed.contains(&id));
            if has_left {
                leave.responder.send(Ok(timing.leave_answer()), out);
            } else if leave.until <= now {
                leave.responder.send(Err(GroupError::Undecided), out);
            } else {
                self.leaving.insert(id, leave);
            }
        }
    }

    /// Allows the next proposal once the image shows the last one or a newer change.
    pub(crate) fn clear_applied_proposal(&mut self, version: Option<GroupVersion>) {
        let is_shown = |proposal: &ProposalInFlight| proposal.applied && version != proposal.from;
        if self.in_flight.as_ref().is_some_and(is_shown) {
            self.in_flight = None;
        }
    }

    /// Whether the coordinator can forget this state.
    pub(crate) fn is_idle(&self) -> bool {
        self.sessions.is_empty()
            && self.leaving.is_empty()
            && self.in_flight.is_none()
            && self.pending == PendingChanges::default()
    }
}

impl Session {
    pub(crate) fn new(expires_at: Duration) -> Self {
        Self {
            expires_at,
            revocation_deadline: None,
            revoking: BTreeSet::new(),
            being_removed: false,
            joining: false,
            has_contact: false,
            waiting: None,
        }
    }

    /// Gives the member the rebalance timeout to release its revoked partitions. The timer restarts whenever it has released
    /// one, so that a later revocation does not get less time. It does not restart if the member is merely asked to revoke
    /// different partitions.
    fn update_revocation_deadline(&mut self, member: &Member, now: Duration) {
        let revoking: BTreeSet<TopicPartition> = member.revoking().collect();
        let is_owned = |partition| member.owned.contains_key(partition);
        let has_released_none = !revoking.is_empty() && self.revoking.iter().all(is_owned);
        let timeout = Duration::from_millis(member.profile.rebalance_timeout_ms.into());

        self.revocation_deadline = match self.revocation_deadline {
            Some(deadline) if has_released_none => Some(deadline),
            _ => (!revoking.is_empty()).then_some(now + timeout),
        };
        self.revoking = revoking;
    }

    /// The earliest time at which one of this session's timers expires.
    pub(crate) fn deadline(&self) -> Duration {
        let answer_due = self.waiting.as_ref().map(|waiting| waiting.until);
        let revocation_deadline = if self.being_removed {
            None
        } else {
            self.revocation_deadline
        };
        let deadlines = [Some(self.expires_at), revocation_deadline, answer_due];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.expires_at)
    }

    /// Whether the member has exceeded its rebalance timeout.
    pub(crate) fn is_revocation_overdue(&self, now: Duration) -> bool {
        self.revocation_deadline
            .is_some_and(|deadline| deadline <= now)
    }

    /// Whether the member can be removed, because the session that it was last granted has expired.
    pub(crate) fn has_expired(&self, now: Duration) -> bool {
        self.expires_at <= now
            || is_injected(Bug::ExpireOverdueAtOnce) && self.is_revocation_overdue(now)
    }
}

/// Restores the fields of a profile that are fixed when a member joins, and returns whether any other field has changed.
///
/// The host is fixed because different nodes may see the member at different addresses. The instance ID is the member's
/// identity. The session timeout is fixed because a member that has missed the last response relies on the old timeout.
/// Kafka's consumer protocol does not tell members their session timeout, so theirs follows the group's settings (G10).
pub(crate) fn restore_fixed_fields_and_compare(
    profile: &mut MemberProfile,
    member: &Member,
) -> bool {
    profile.client_host.clone_from(&member.profile.client_host);
    profile.instance.clone_from(&member.profile.instance);
    if member.profile.protocol != MemberProtocol::Consumer {
        profile.session_timeout_ms = member.profile.session_timeout_ms;
    }
    *profile != member.profile
}
