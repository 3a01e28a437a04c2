//! What a coordinator knows about a group beyond the image: when it last heard from each member,
//! which heartbeats wait for an answer, and the pending changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_metadata::{ConsumerMembers, GroupVersion, Member, MemberProfile};
use quorate_types::{Bug, GroupEpoch, InstanceId, MemberId, TopicPartition, is_injected};

use crate::events::{Action, GroupError, Heartbeat, ProposalId, RequestId};
use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};
use crate::plan::PendingChanges;
use crate::timing::{GroupTiming, session_timeout};

/// About the bytes that a profile takes until it is in the image.
pub(crate) fn profile_memory(profile: &MemberProfile) -> usize {
    let topics = profile.topics.iter();
    let topics = topics.map(|name| ITEM_MEMORY + name.as_str().len());
    MEMBER_MEMORY + topics.sum::<usize>()
}

/// A heartbeat that waits for a new assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WaitingHeartbeat {
    pub(crate) request: RequestId,
    /// The epoch that the member knows.
    pub(crate) epoch: GroupEpoch,
    pub(crate) until: Duration,
}

/// The session of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Session {
    /// When the session times out unless another heartbeat arrives.
    pub(crate) expires_at: Duration,
    /// When the rebalance timeout ends. If the member has not revoked its partitions by then, its
    /// heartbeats no longer count.
    pub(crate) revocation_deadline: Option<Duration>,
    /// The partitions that the member must revoke.
    revoking: BTreeSet<TopicPartition>,
    /// The member missed its session timeout or its rebalance timeout, so its heartbeats are
    /// refused. It is removed when the session that it was last promised has timed out.
    pub(crate) being_removed: bool,
    /// The image does not show the member yet. Its session starts when it does.
    pub(crate) joining: bool,
    /// A static member that has stopped and will return (KIP-345).
    pub(crate) away: bool,
    pub(crate) waiting: Option<WaitingHeartbeat>,
}

/// The proposal in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProposalInFlight {
    pub(crate) id: ProposalId,
    /// The group's version before the proposal.
    pub(crate) from: Option<GroupVersion>,
    /// The proposal was applied, but the image does not show it yet.
    pub(crate) applied: bool,
}

/// The coordinator's state of one group.
#[derive(Debug, Default)]
pub(crate) struct GroupSessions {
    pub(crate) sessions: BTreeMap<MemberId, Session>,
    pub(crate) pending: PendingChanges,
    /// Members that are leaving, with the request to answer and its timeout.
    pub(crate) leaving: BTreeMap<MemberId, (RequestId, Duration)>,
    pub(crate) in_flight: Option<ProposalInFlight>,
    /// The earliest time of the next proposal, after one that failed.
    pub(crate) not_before: Duration,
    /// A new change may be needed.
    pub(crate) dirty: bool,
    /// The last change was refused for lack of room, so the next one only removes members and frees partitions.
    pub(crate) must_not_grow: bool,
}

impl GroupSessions {
    /// About the bytes of the profiles that are not in the image yet. Everything else is bounded by what the image has.
    pub(crate) fn memory(&self) -> usize {
        self.pending.profiles.values().map(profile_memory).sum()
    }

    /// Drops the new members and subscriptions for which the quorum has no room.
    pub(crate) fn refuse_growth(&mut self, error: &GroupError, out: &mut Vec<Action>) {
        self.must_not_grow = true;
        self.pending.profiles.clear();

        self.sessions.retain(|_, session| {
            if session.joining
                && let Some(waiting) = session.waiting
            {
                let request = waiting.request;
                let result = Err(error.clone());
                out.push(Action::Answer { request, result });
            }
            !session.joining
        });
    }

    /// Updates the sessions from the image. Every member in the image gets a session. If this
    /// coordinator does not know the member, its whole session starts when the old coordinator can
    /// have answered for the last time.
    pub(crate) fn update_from_image(
        &mut self,
        known: Option<&ConsumerMembers>,
        now: Duration,
        timing: &GroupTiming,
    ) {
        let empty = ConsumerMembers::default();
        let group = known.unwrap_or(&empty);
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
        let pending = &mut self.pending;
        pending.removed.retain(|id| group.members.contains_key(id));
        pending.profiles.retain(|id, profile| {
            // A member that sent two joins may have sent another profile in the second.
            group
                .members
                .get(id)
                .is_none_or(|member| restore_fixed_fields(profile, member))
        });
        pending.released.retain(|id, released| {
            let known = group.members.get(id);
            released.retain(|at| {
                known.is_some_and(|member| member.owned.get(at).is_some_and(|how| how.revoking))
            });
            !released.is_empty()
        });
        pending
            .in_use
            .retain(|id, _| group.members.contains_key(id));
        self.dirty = true;
    }

    /// Whether the member's removal is proposed or certain. Answering it would promise partitions
    /// that others may own by then.
    pub(crate) fn is_being_removed(&self, id: &MemberId, now: Duration) -> bool {
        self.pending.removed.contains(id)
            || self.sessions.get(id).is_some_and(|session| {
                session.being_removed
                    || session.expires_at <= now
                    || session.is_revocation_overdue(now)
            })
    }

    /// Whether another member is about to join under this instance id.
    pub(crate) fn is_instance_joining(&self, instance: &InstanceId, except: &MemberId) -> bool {
        let mut profiles = self.pending.profiles.iter();
        profiles.any(|(id, profile)| id != except && profile.instance.as_ref() == Some(instance))
    }

    /// Adds what a heartbeat reports to the pending changes: a changed profile, partitions in use
    /// and revoked partitions.
    pub(crate) fn add_reported_changes(&mut self, member: &Member, mut beat: Heartbeat) {
        let pending = &mut self.pending;
        if let Some(mut profile) = beat.profile
            && restore_fixed_fields(&mut profile, member)
        {
            pending.profiles.insert(beat.member.clone(), profile);
            self.dirty = true;
        }
        beat.in_use.retain(|at| member.owned.contains_key(at));
        // If the member is busy with a partition that it must revoke, plan again: it may revoke
        // another one instead.
        if member.revoking().any(|at| beat.in_use.contains(&at)) {
            self.dirty |= pending.in_use.get(&beat.member) != Some(&beat.in_use);
        }
        if beat.in_use.is_empty() {
            pending.in_use.remove(&beat.member);
        } else {
            pending.in_use.insert(beat.member.clone(), beat.in_use);
        }
        // A heartbeat with an older member epoch does not say what the member owns now.
        if beat.epoch == member.epoch || is_injected(Bug::AcceptOldEpochRelease) {
            let released: BTreeSet<_> = member
                .revoking()
                .filter(|at| !beat.owned.contains(at))
                .collect();
            if !released.is_empty() {
                pending.released.insert(beat.member, released);
                self.dirty = true;
            }
        }
    }

    /// Marks members whose sessions have expired for removal. Answers heartbeats that have waited
    /// long enough or whose member has a new epoch.
    pub(crate) fn update_sessions(
        &mut self,
        timing: &GroupTiming,
        group: Option<&ConsumerMembers>,
        now: Duration,
        out: &mut Vec<Action>,
    ) {
        let member_of = |id: &MemberId| group.and_then(|members| members.members.get(id));
        let mut ended = Vec::new();
        for (id, session) in &mut self.sessions {
            let Some(member) = member_of(id) else {
                let joining = self.pending.profiles.contains_key(id);
                if joining && session.expires_at > now {
                    continue;
                }
                if let Some(waiting) = session.waiting.take() {
                    let error = if joining {
                        GroupError::Undecided
                    } else {
                        GroupError::UnknownMember(id.clone())
                    };
                    let request = waiting.request;
                    let result = Err(error);
                    out.push(Action::Answer { request, result });
                }
                ended.push(id.clone());
                continue;
            };
            let expired = session.has_expired(now);
            if expired && self.pending.removed.insert(id.clone()) {
                self.dirty = true;
            }
            session.being_removed |= (expired || session.is_revocation_overdue(now))
                && !is_injected(Bug::AnswerRemovedMember);
            if session.being_removed
                && let Some(waiting) = session.waiting.take()
            {
                let request = waiting.request;
                let result = Err(GroupError::UnknownMember(id.clone()));
                out.push(Action::Answer { request, result });
            }
            if let Some(waiting) = session.waiting
                && (waiting.epoch != member.epoch || waiting.until <= now)
            {
                session.waiting = None;
                let request = waiting.request;
                let result = Ok(timing.answer(member));
                out.push(Action::Answer { request, result });
            }
        }
        for id in ended {
            self.sessions.remove(&id);
            if self.pending.profiles.remove(&id).is_some() {
                self.dirty = true;
            }
        }
        self.leaving.retain(|id, (request, until)| {
            let result = match member_of(id) {
                None => Ok(timing.leave_answer()),
                Some(_) if *until <= now => Err(GroupError::Undecided),
                Some(_) => return true,
            };
            let request = *request;
            out.push(Action::Answer { request, result });
            false
        });
    }

    /// Allows the next proposal when the image shows the last one or a newer change.
    pub(crate) fn clear_applied_proposal(&mut self, version: Option<GroupVersion>) {
        let seen = |proposed: &ProposalInFlight| proposed.applied && version != proposed.from;
        if self.in_flight.as_ref().is_some_and(seen) {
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
            away: false,
            waiting: None,
        }
    }

    /// Gives the member the rebalance timeout to revoke its partitions. The time starts again
    /// whenever it has revoked one, so that a later revocation does not get a shorter time. It does
    /// not start again when the member is only asked for other partitions instead.
    fn update_revocation_deadline(&mut self, member: &Member, now: Duration) {
        let revoking: BTreeSet<TopicPartition> = member.revoking().collect();
        let owned = |at| member.owned.contains_key(at);
        let revoked_none = !revoking.is_empty() && self.revoking.iter().all(owned);
        let limit = Duration::from_millis(member.profile.rebalance_timeout_ms.into());
        self.revocation_deadline = match self.revocation_deadline {
            Some(by) if revoked_none => Some(by),
            _ => (!revoking.is_empty()).then_some(now + limit),
        };
        self.revoking = revoking;
    }

    /// When this session needs attention next.
    pub(crate) fn deadline(&self) -> Duration {
        let answer_due = self.waiting.map(|waiting| waiting.until);
        let revocation_deadline = self.revocation_deadline.filter(|_| !self.being_removed);
        let deadlines = [Some(self.expires_at), revocation_deadline, answer_due];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .unwrap_or(self.expires_at)
    }

    /// Whether the member has exceeded its rebalance timeout.
    pub(crate) fn is_revocation_overdue(&self, now: Duration) -> bool {
        self.revocation_deadline.is_some_and(|by| by <= now)
    }

    /// Whether the member can be removed: the session that it was last promised is over.
    pub(crate) fn has_expired(&self, now: Duration) -> bool {
        self.expires_at <= now
            || is_injected(Bug::ExpireOverdueAtOnce) && self.is_revocation_overdue(now)
    }
}

/// Restores the parts of a profile that are fixed when a member joins, and returns whether anything
/// else has changed. The host is fixed because nodes may see the member at different addresses. The
/// instance id is its identity. The session timeout is fixed because a member that missed the last
/// answer relies on the old one.
pub(crate) fn restore_fixed_fields(profile: &mut MemberProfile, member: &Member) -> bool {
    profile.client_host.clone_from(&member.profile.client_host);
    profile.instance.clone_from(&member.profile.instance);
    profile.session_timeout_ms = member.profile.session_timeout_ms;
    *profile != member.profile
}
