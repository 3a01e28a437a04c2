//! Handles the heartbeats of KIP-848, with which a member joins a group, keeps its session alive, reports the partitions
//! that it owns, and leaves (M22).

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{ConsumerMembers, Group, Member, MemberProfile, MemberProtocol};
use quorate_types::{Bug, GroupEpoch, MemberId, is_injected};

use super::Coordinator;
use crate::events::{Action, Context, GroupError, Heartbeat, Leave, RequestId};
use crate::members::GroupState;
use crate::responder::Responder;
use crate::sessions::{GroupSessions, Session, WaitingHeartbeat, WaitingLeave, profile_memory};

/// How long a member that joins or leaves waits for the quorum's decision.
pub(super) const DECISION_TIMEOUT: Duration = Duration::from_secs(5);

impl Coordinator {
    /// Handles a heartbeat. It is answered exactly once, now or later.
    pub fn heartbeat(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        heartbeat: Heartbeat,
        out: &mut Vec<Action>,
    ) {
        self.detect_pause(cx);
        self.handle_heartbeat(cx, Responder::Heartbeat(request), heartbeat, out);
    }

    /// Handles a heartbeat, or a request of the classic protocol that has been translated into one.
    pub(super) fn handle_heartbeat(
        &mut self,
        cx: &Context<'_>,
        responder: Responder,
        heartbeat: Heartbeat,
        out: &mut Vec<Action>,
    ) {
        let id = heartbeat.group.clone();
        let image = Arc::clone(&self.image);
        let group = image.group(&id).map(|group| &**group);
        let members = image.consumer_members(&id);
        let member = members.and_then(|members| members.members.get(&heartbeat.member));

        let result = self
            .ensure_is_coordinator(cx, &id)
            .and_then(|_| match member {
                Some(member) => self.heartbeat_of_member(cx, &responder, heartbeat, member, out),
                None => self.join(cx, &responder, heartbeat, group, out),
            });
        match result {
            Ok(()) => self.advance(cx, &id, out),
            Err(error) => responder.send(Err(error), out),
        }
    }

    fn heartbeat_of_member(
        &mut self,
        cx: &Context<'_>,
        responder: &Responder,
        heartbeat: Heartbeat,
        member: &Member,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        self.check_heartbeat(&heartbeat, member)?;

        let will_return = heartbeat.leave == Leave::Temporary && member.profile.instance.is_some();
        let is_leaving = heartbeat.leave != Leave::None && !will_return;
        let state = self.groups.entry(heartbeat.group.clone()).or_default();
        if state.is_being_removed(&heartbeat.member, cx.now)
            && !is_leaving
            && !is_injected(Bug::AnswerRemovedMember)
        {
            if is_being_replaced(state, member) {
                return Err(GroupError::FencedInstance);
            }
            if member.profile.protocol != MemberProtocol::Consumer {
                return Err(GroupError::UnknownMember(heartbeat.member));
            }
            // After `UNKNOWN_MEMBER_ID`, franz-go would take a new ID, and its partitions would wait for the session's end.
            if heartbeat.epoch != GroupEpoch::ZERO && !will_return {
                return Err(GroupError::Expelled);
            }

            // Kafka's clients rejoin under their old ID, which would be refused until the session has expired (G5).
            state.dirty |= state.pending.removed.insert(heartbeat.member.clone());
            if !will_return {
                responder.clone().send(Err(GroupError::Undecided), out);
                return Ok(());
            }
        }

        let session = state.extend_session(&heartbeat.member, member, cx.now);
        // The new heartbeat replaces one that is still waiting.
        if let Some(waiting) = session.waiting.take() {
            let settings = self.image.group_settings(&heartbeat.group);
            let result = if waiting.responder.is_join_group() {
                // Its subscription is replaced as well, perhaps by that of a delayed request.
                Err(GroupError::Rebalancing)
            } else {
                Ok(self
                    .timing
                    .answer(member, &settings, GroupState::Reconciling))
            };
            waiting.responder.send(result, out);
        }

        let responder = responder.clone();
        if heartbeat.leave == Leave::None {
            session.waiting = Some(WaitingHeartbeat {
                responder,
                epoch: heartbeat.epoch,
                until: self.timing.answer_at(cx.now, heartbeat.wait),
            });
        } else {
            let until = cx.now + DECISION_TIMEOUT;
            let leave = WaitingLeave { responder, until };
            state.add_leave(heartbeat.member.clone(), leave, out);
        }

        if is_leaving {
            state.pending.removed.insert(heartbeat.member);
            state.dirty = true;
        } else {
            state.add_reported_changes(member, heartbeat);
        }
        Ok(())
    }

    /// Validates the heartbeat of a member in the image, and charges a new subscription to its sender.
    fn check_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        member: &Member,
    ) -> Result<(), GroupError> {
        if heartbeat.epoch > member.epoch {
            let current = member.epoch;
            return Err(GroupError::FencedEpoch { current });
        }
        let (Some(profile), Leave::None) = (&heartbeat.profile, heartbeat.leave) else {
            return Ok(());
        };

        check_member_type(profile, member.profile.is_worker)?;
        if profile.protocol.name() != member.profile.protocol.name() {
            let message =
                "a member that uses another protocol has this member id; choose another one";
            return Err(GroupError::Invalid(message.to_owned()));
        }
        if profile.topics != member.profile.topics {
            self.check_memory(&heartbeat.tenant, profile_memory(profile))?;
            self.set_group_tenant(&heartbeat.group, &heartbeat.tenant);
        }
        Ok(())
    }

    /// Handles a heartbeat from a member that is not in the image.
    fn join(
        &mut self,
        cx: &Context<'_>,
        responder: &Responder,
        heartbeat: Heartbeat,
        group: Option<&Group>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        if heartbeat.leave != Leave::None {
            self.cancel_join(cx, &heartbeat, out);
            return Err(match group {
                Some(_) => GroupError::UnknownMember(heartbeat.member),
                None => GroupError::UnknownGroup(heartbeat.group),
            });
        }
        let members = group.and_then(|group| group.members.consumer());
        if heartbeat.epoch > GroupEpoch::ZERO {
            return Err(former_member_error(members, heartbeat));
        }
        let Some(profile) = heartbeat.profile else {
            let message =
                "a joining member must specify the topics that it subscribes to".to_owned();
            return Err(GroupError::Invalid(message));
        };

        if let Some(group) = group
            && !group.members.is_empty()
        {
            check_member_type(&profile, group.is_queue)?;
        }
        match group {
            None => self.check_group_limit(&heartbeat.tenant)?,
            Some(group) if members.is_some() || group.members.is_empty() => {}
            Some(_) if profile.protocol != MemberProtocol::Consumer => {
                return Err(GroupError::OtherProtocol);
            }
            Some(_) => {
                self.convert(cx, &heartbeat.group, out)?;
                // The member can join once the image shows the conversion.
                return Err(GroupError::Undecided);
            }
        }
        self.check_memory(&heartbeat.tenant, profile_memory(&profile))?;

        let state = self.groups.entry(heartbeat.group.clone()).or_default();
        let joining = state
            .pending
            .profiles
            .keys()
            .filter(|id| **id != heartbeat.member)
            .filter(|id| members.is_none_or(|consumer| !consumer.members.contains_key(*id)));
        let member_count = members.map_or(0, |consumer| consumer.members.len()) + joining.count();

        if let Some(former) = predecessor(state, members, &heartbeat.member, &profile)? {
            state.pending.removed.insert(former);
        } else if member_count >= self.timing.max_members {
            return Err(GroupError::GroupFull(member_count));
        }

        let until = cx.now + DECISION_TIMEOUT;
        let session = state
            .sessions
            .entry(heartbeat.member.clone())
            .or_insert_with(|| Session::new(until));
        session.expires_at = until;
        session.joining = true;
        session.has_contact = true;
        let waiting = WaitingHeartbeat {
            responder: responder.clone(),
            epoch: GroupEpoch::ZERO,
            until,
        };
        if let Some(former) = session.waiting.replace(waiting) {
            former.responder.send(Err(GroupError::Undecided), out);
        }

        state.pending.profiles.insert(heartbeat.member, profile);
        state.dirty = true;
        self.set_group_tenant(&heartbeat.group, &heartbeat.tenant);
        Ok(())
    }

    /// Drops the pending join of a member that leaves, if there is one. A join that was already proposed may still be stored;
    /// the member then counts as one that the coordinator has not heard from (G5).
    fn cancel_join(&mut self, cx: &Context<'_>, leave: &Heartbeat, out: &mut Vec<Action>) {
        if let Some(state) = self.groups.get_mut(&leave.group)
            && state.pending.profiles.remove(&leave.member).is_some()
        {
            self.advance(cx, &leave.group, out);
        }
    }
}

/// Checks that a worker joins a queue, and that a consumer does not (Q1).
fn check_member_type(profile: &MemberProfile, is_queue: bool) -> Result<(), GroupError> {
    match (profile.is_worker, is_queue) {
        (false, true) => Err(GroupError::IsQueue),
        (true, false) => Err(GroupError::IsNotQueue),
        _ => Ok(()),
    }
}

/// Whether a member is joining to take the place of this static Kafka client.
pub(super) fn is_being_replaced(state: &GroupSessions, member: &Member) -> bool {
    let instance = member.profile.instance.as_ref();
    !member.profile.protocol.is_grpc()
        && instance.is_some_and(|instance| state.joining_with_instance(instance).is_some())
}

/// The error for a member that is no longer in the group. A Kafka client whose instance ID has passed to a classic member
/// must stop, because it would otherwise rejoin and take the ID back (G8).
fn former_member_error(members: Option<&ConsumerMembers>, heartbeat: Heartbeat) -> GroupError {
    if let Some(profile) = &heartbeat.profile
        && profile.protocol == MemberProtocol::Consumer
        && let Some(instance) = &profile.instance
        && members.is_some_and(|members| members.with_instance(instance).is_some())
    {
        return GroupError::FencedInstance;
    }
    GroupError::UnknownMember(heartbeat.member)
}

/// Returns the member whose place a joining static member takes, if there is one (G5, G8).
///
/// # Errors
/// [`GroupError::UnreleasedInstance`] if another member is using the instance ID, or [`GroupError::Undecided`] if that is
/// not known yet.
fn predecessor(
    state: &GroupSessions,
    members: Option<&ConsumerMembers>,
    id: &MemberId,
    profile: &MemberProfile,
) -> Result<Option<MemberId>, GroupError> {
    let Some(instance) = &profile.instance else {
        return Ok(None);
    };
    // Classic members never say that they stop. A gRPC member relies on its session, so nobody may end that early.
    let passes_at_once = |holder: &MemberProfile| {
        (profile.protocol.is_classic() || holder.protocol.is_classic())
            && !holder.protocol.is_grpc()
    };

    if let Some((joining_id, joining_profile)) = state.joining_with_instance(instance)
        && joining_id != id
    {
        return Err(if passes_at_once(joining_profile) {
            GroupError::Undecided
        } else {
            GroupError::UnreleasedInstance
        });
    }
    let Some((holder_id, holder)) = members.and_then(|members| members.with_instance(instance))
    else {
        return Ok(None);
    };

    let session = state.sessions.get(holder_id);
    let has_contact = session.is_some_and(|session| session.has_contact);
    let is_away = state.newest_profile(holder_id, holder).is_away
        && (has_contact || !is_injected(Bug::AwayIsLocal));
    if is_away || passes_at_once(&holder.profile) || state.pending.removed.contains(holder_id) {
        return Ok(Some(holder_id.clone()));
    }

    // The holder may have stopped while the group had no coordinator, or its removal may be certain. The other error would
    // end a Kafka client's program.
    let may_become_free = !has_contact || session.is_some_and(|session| session.being_removed);
    if may_become_free && profile.protocol == MemberProtocol::Consumer {
        return Err(GroupError::Undecided);
    }
    Err(GroupError::UnreleasedInstance)
}
