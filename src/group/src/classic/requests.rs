//! Handles the requests of a classic group's members: JoinGroup, SyncGroup, Heartbeat and LeaveGroup.

use std::time::Duration;

use quorate_metadata::{Assignment as ClassicAssignment, ClassicMember, ClassicMembers};
use quorate_types::{GroupEpoch, InstanceId, MemberId};

use super::{
    ClassicContext, ClassicSession, ClassicState, PendingJoin, Replacement, answer, joined,
    milliseconds,
};
use crate::classic::events::{ClassicAnswer, ClassicCaller, Join};
use crate::events::{Action, GroupError, RequestId};

/// The maximum length in bytes of a protocol name or protocol type, as in Kafka. Both are stored with the generation.
const MAX_PROTOCOL_NAME: usize = i16::MAX as usize;
/// The maximum number of protocols per member. Real clients have only a few, and each one is compared with those of all
/// other members.
const MAX_PROTOCOLS: usize = 64;
/// The maximum time that a new member may take to join with the ID that it was given.
const NEW_ID_TIMEOUT: Duration = Duration::from_secs(30);

impl ClassicState {
    /// Handles a JoinGroup request. The response is sent when the image shows the next generation, or immediately if the
    /// request causes no rebalance.
    pub(crate) fn join(
        &mut self,
        cx: &ClassicContext<'_>,
        request: RequestId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        self.check_protocols(cx, &join)?;

        let instance_holder = join
            .profile
            .instance
            .as_ref()
            .and_then(|instance| self.member_with_instance(instance));
        let member = match (&join.member, &join.profile.instance) {
            (None, Some(_)) => match instance_holder {
                Some(former) => return self.replace(cx, request, former, join, out),
                None => join.new_id.clone(),
            },
            (None, None) if join.requires_known_member_id => {
                if self.new_ids.len() + self.sessions.len() >= cx.timing.max_classic_members {
                    return Err(GroupError::GroupFull(self.sessions.len()));
                }
                let session_timeout = milliseconds(join.profile.session_timeout_ms);
                let valid_until = cx.now + session_timeout.min(NEW_ID_TIMEOUT);
                self.new_ids.insert(join.new_id.clone(), valid_until);
                return Err(GroupError::MemberIdRequired(join.new_id));
            }
            (None, None) => join.new_id.clone(),
            (Some(id), Some(_)) if instance_holder.as_ref().is_some_and(|member| member != id) => {
                return Err(GroupError::FencedInstance);
            }
            (Some(id), _) => {
                if !self.sessions.contains_key(id) && self.new_ids.remove(id).is_none() {
                    return Err(GroupError::UnknownMember(id.clone()));
                }
                id.clone()
            }
        };

        if !self.sessions.contains_key(&member)
            && self.sessions.len() >= cx.timing.max_classic_members
        {
            return Err(GroupError::GroupFull(self.sessions.len()));
        }

        // A member that rejoins with unchanged metadata gets the current generation again.
        if self.joining.is_none()
            && self.pending_proposal(cx).is_none()
            && let Some(members) = cx.members()
            && let Some(stored_member) = members.members.get(&member)
            && self.sessions.contains_key(&member)
            && has_same_metadata(&join, members, stored_member)
            // The leader rejoins to trigger a new assignment, for example after partitions were added to a topic.
            && !(members.is_assigned && members.leader.as_ref() == Some(&member))
        {
            self.extend_session(&member, cx.now);
            let joined = joined(cx, members, &member);
            answer(out, request, Ok(ClassicAnswer::Joined(joined)));
            return Ok(());
        }

        self.add_to_next_generation(cx, request, member, join, out);
        Ok(())
    }

    /// Adds a member to the next generation, and starts a rebalance.
    pub(super) fn add_to_next_generation(
        &mut self,
        cx: &ClassicContext<'_>,
        request: RequestId,
        member: MemberId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) {
        let mut session = ClassicSession::joining(&join, cx.now);
        session.join = Some(PendingJoin {
            request,
            memory: join.pending_request_bytes(),
            join,
            is_proposed: false,
        });
        if let Some(mut former) = self.sessions.insert(member, session) {
            former.fail_requests(&GroupError::Undecided, out);
        }
        self.start_rebalance(cx, out);
    }

    /// Handles a static member that has returned under a new member ID (KIP-345). If it still supports the group's assignor,
    /// there is no rebalance. Its metadata may differ, because it may have forgotten which partitions it owned.
    fn replace(
        &mut self,
        cx: &ClassicContext<'_>,
        request: RequestId,
        former: MemberId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        if let Some(mut session) = self.sessions.remove(&former) {
            session.fail_requests(&GroupError::FencedInstance, out);
        }
        let member = join.new_id.clone();

        let keeps_place = cx.members().is_some_and(|members| {
            let mut protocols = join.protocols.iter();
            members.is_assigned
                && members.members.contains_key(&former)
                && protocols.any(|(name, _)| *name == members.protocol)
        });
        if !keeps_place
            || self.joining.is_some()
            || self.pending_proposal(cx).is_some()
            || self.replacement.is_some()
        {
            self.add_to_next_generation(cx, request, member, join, out);
            return Ok(());
        }

        let mut session = ClassicSession::joining(&join, cx.now);
        session.has_synced = true;
        self.sessions.insert(member.clone(), session);
        self.replacement = Some(Replacement {
            previous_member: former,
            member,
            request,
            join,
        });
        Ok(())
    }

    /// Handles a SyncGroup request. The response is sent when the image has the assignments.
    pub(crate) fn sync(
        &mut self,
        cx: &ClassicContext<'_>,
        request: RequestId,
        caller: &ClassicCaller,
        assignments: Vec<ClassicAssignment>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        let members = self.check_caller(cx, caller)?;
        if self.is_rebalancing(cx) {
            return Err(GroupError::Rebalancing);
        }

        let is_leader = members.leader.as_ref() == Some(&caller.member);
        if is_leader && !members.is_assigned && self.assignments.is_none() {
            let is_for_member =
                |assignment: &ClassicAssignment| members.members.contains_key(&assignment.member);
            let assignments: Vec<_> = assignments.into_iter().filter(is_for_member).collect();

            let bytes = assignments.iter().map(ClassicAssignment::size).sum();
            let limit = cx.timing.max_classic_bytes;
            if bytes > limit {
                return Err(GroupError::TooLarge { bytes, limit });
            }
            self.assignments = Some(assignments);
        }

        if let Some(session) = self.sessions.get_mut(&caller.member) {
            session.has_synced = true;
            if let Some(former) = session.sync.replace(request) {
                answer(out, former, Err(GroupError::Undecided));
            }
        }
        Ok(())
    }

    /// Handles a heartbeat.
    pub(crate) fn heartbeat(
        &mut self,
        cx: &ClassicContext<'_>,
        caller: &ClassicCaller,
    ) -> Result<(), GroupError> {
        self.check_caller(cx, caller)?;
        if self.is_rebalancing(cx) {
            Err(GroupError::Rebalancing)
        } else {
            Ok(())
        }
    }

    /// Removes a member at its own request or that of an admin tool. For the last member, the response waits until the
    /// image shows the empty group, because a tool may reset the group's offsets next.
    pub(crate) fn leave(
        &mut self,
        cx: &ClassicContext<'_>,
        request: RequestId,
        member: Option<MemberId>,
        instance: Option<&InstanceId>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        let instance_holder = instance.and_then(|id| self.member_with_instance(id));
        let member = match (member, instance, instance_holder) {
            (Some(member), Some(_), Some(holder)) if member != holder => {
                return Err(GroupError::FencedInstance);
            }
            (Some(member), ..) | (None, _, Some(member)) => member,
            (None, _, None) => return Err(GroupError::UnknownInstance),
        };

        if self.new_ids.remove(&member).is_some() {
            answer(out, request, Ok(ClassicAnswer::Done));
            return Ok(());
        }
        if !self.sessions.contains_key(&member) {
            return Err(GroupError::UnknownMember(member));
        }

        self.remove(cx, &member, out);
        if self.sessions.is_empty() {
            self.leaving.push((request, member))
        } else {
            answer(out, request, Ok(ClassicAnswer::Done))
        }
        Ok(())
    }

    pub(crate) fn extend_session(&mut self, member: &MemberId, now: Duration) {
        if let Some(session) = self.sessions.get_mut(member) {
            session.expires_at = now + session.session_timeout;
        }
    }

    fn member_with_instance(&self, instance: &InstanceId) -> Option<MemberId> {
        self.sessions
            .iter()
            .find(|(_, session)| session.instance.as_ref() == Some(instance))
            .map(|(id, _)| id.clone())
    }

    /// Checks that the caller is a member of the current generation, and extends its session.
    fn check_caller<'a>(
        &mut self,
        cx: &ClassicContext<'a>,
        caller: &ClassicCaller,
    ) -> Result<&'a ClassicMembers, GroupError> {
        let instance_holder = caller
            .instance
            .as_ref()
            .and_then(|instance| self.member_with_instance(instance));
        if instance_holder.is_some_and(|member| member != caller.member) {
            return Err(GroupError::FencedInstance);
        }

        let members = match cx.members() {
            Some(members) if self.sessions.contains_key(&caller.member) => members,
            _ => return Err(GroupError::UnknownMember(caller.member.clone())),
        };
        let current = cx.group.map_or(GroupEpoch::ZERO, |group| group.epoch);
        if caller.generation != current || !members.members.contains_key(&caller.member) {
            return Err(GroupError::IllegalGeneration { current });
        }

        self.extend_session(&caller.member, cx.now);
        Ok(members)
    }

    /// Checks that the members would still have an assignor in common after this join, and that their metadata would fit
    /// into one entry of the metadata log.
    fn check_protocols(&self, cx: &ClassicContext<'_>, join: &Join) -> Result<(), GroupError> {
        let names = join.protocols.iter().map(|(name, _)| name);
        let has_long_name = names
            .chain([&join.protocol_type])
            .any(|name| name.len() > MAX_PROTOCOL_NAME);
        let has_valid_count = (1..=MAX_PROTOCOLS).contains(&join.protocols.len());
        if join.protocol_type.is_empty() || !has_valid_count || has_long_name {
            return Err(GroupError::OtherProtocol);
        }

        let others = || {
            self.sessions.iter().filter_map(|(id, session)| {
                let is_same_instance =
                    session.instance.is_some() && session.instance == join.profile.instance;
                let is_other = join.member.as_ref() != Some(id) && !is_same_instance;
                is_other.then_some(session)
            })
        };

        let has_common_protocol = join
            .protocols
            .iter()
            .any(|(name, _)| others().all(|session| session.protocols.contains(name)));
        let stored_type = cx
            .members()
            .filter(|generation| !generation.members.is_empty() && others().next().is_some())
            .map(|generation| &generation.protocol_type);
        let has_other_type = others()
            .find_map(|session| session.join.as_ref())
            .map(|pending| &pending.join.protocol_type)
            .or(stored_type)
            .is_some_and(|protocol_type| *protocol_type != join.protocol_type);
        if has_other_type || !has_common_protocol {
            return Err(GroupError::OtherProtocol);
        }

        // Members that have not rejoined yet count toward the limit too. Otherwise, a new member could take the space of
        // a member that is slow to rejoin.
        let bytes = others().map(|session| session.bytes).sum::<usize>() + join.max_member_bytes();
        let current_bytes: usize = self.sessions.values().map(|session| session.bytes).sum();
        let limit = cx.timing.max_classic_bytes;
        // If the limit was lowered, a group that already exceeds it keeps its members.
        if bytes > limit.max(current_bytes) {
            return Err(GroupError::TooLarge { bytes, limit });
        }
        Ok(())
    }
}

/// Whether a rejoining member has sent the same metadata for the group's assignor as the generation has stored for it.
fn has_same_metadata(join: &Join, members: &ClassicMembers, stored_member: &ClassicMember) -> bool {
    join.protocols
        .iter()
        .any(|(name, metadata)| *name == members.protocol && *metadata == stored_member.metadata)
}
