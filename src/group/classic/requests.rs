//! The requests of members: JoinGroup, SyncGroup, Heartbeat, LeaveGroup.

use std::time::Duration;

use quorate_metadata::{Assignment as ClassicAssignment, ClassicMember, ClassicMembers};
use quorate_types::{GroupEpoch, InstanceId, MemberId};

use super::{
    ClassicState, PendingJoin, Replacement, Seat, Surroundings, answer, joined, milliseconds,
};
use crate::classic_events::{ClassicAnswer, ClassicCaller, Join};
use crate::events::{Action, GroupError, RequestId};

/// The longest name of a protocol or its type in bytes, as in Kafka. A generation stores both.
const MAX_PROTOCOL_NAME: usize = i16::MAX as usize;
/// The most protocols of a member. Clients have a few, and each is compared with all those of the other members.
const MAX_PROTOCOLS: usize = 64;
/// How long a new member may take to join with the id that it got.
const NEW_ID_TIMEOUT: Duration = Duration::from_secs(30);

impl ClassicState {
    /// Handles a JoinGroup. It is answered when the image shows the next generation, or at once if nothing changes.
    pub(crate) fn join(
        &mut self,
        at: &Surroundings<'_>,
        request: RequestId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        self.check_protocols(at, &join)?;
        let known = join
            .profile
            .instance
            .as_ref()
            .and_then(|instance| self.member_with_instance(instance));
        let member = match (&join.member, &join.profile.instance) {
            (None, Some(_)) => match known {
                Some(former) => return self.replace(at, request, former, join, out),
                None => join.new_id.clone(),
            },
            (None, None) if join.joins_twice => {
                if self.new_ids.len() + self.seats.len() >= at.timing.max_classic_members {
                    return Err(GroupError::GroupFull(self.seats.len()));
                }
                let session = milliseconds(join.profile.session_timeout_ms);
                let valid_until = at.now + session.min(NEW_ID_TIMEOUT);
                self.new_ids.insert(join.new_id.clone(), valid_until);
                return Err(GroupError::MemberIdRequired(join.new_id));
            }
            (None, None) => join.new_id.clone(),
            (Some(id), Some(_)) if known.as_ref().is_some_and(|member| member != id) => {
                return Err(GroupError::FencedInstance);
            }
            (Some(id), _) => {
                if !self.seats.contains_key(id) && self.new_ids.remove(id).is_none() {
                    return Err(GroupError::UnknownMember(id.clone()));
                }
                id.clone()
            }
        };
        if !self.seats.contains_key(&member) && self.seats.len() >= at.timing.max_classic_members {
            return Err(GroupError::GroupFull(self.seats.len()));
        }
        if self.joining.is_none()
            && self.undecided(at).is_none()
            && let Some(members) = at.members()
            && let Some(known) = members.members.get(&member)
            && self.seats.contains_key(&member)
            && says_the_same(&join, members, known)
            // A leader joins again to assign anew, for example after topics have got more partitions.
            && !(members.is_assigned && members.leader.as_ref() == Some(&member))
        {
            self.extend_session(&member, at.now);
            let joined = joined(at, members, &member, false);
            answer(out, request, Ok(ClassicAnswer::Joined(joined)));
            return Ok(());
        }
        self.take_part(at, request, member, join, out);
        Ok(())
    }

    /// Lets a member join the next generation.
    pub(super) fn take_part(
        &mut self,
        at: &Surroundings<'_>,
        request: RequestId,
        member: MemberId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) {
        let mut seat = Seat::joining(&join, at.now);
        seat.join = Some(PendingJoin {
            request,
            memory: join.memory(),
            join,
            is_proposed: false,
        });
        if let Some(mut former) = self.seats.insert(member, seat) {
            former.refuse(&GroupError::Undecided, out);
        }
        self.start_rebalance(at, out);
    }

    /// A static member has come back under another id (KIP-345). If it still supports the group's assignor, the
    /// others notice nothing. What it says of itself may differ: it may have forgotten what it owned.
    fn replace(
        &mut self,
        at: &Surroundings<'_>,
        request: RequestId,
        former: MemberId,
        join: Box<Join>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        if let Some(mut seat) = self.seats.remove(&former) {
            seat.refuse(&GroupError::FencedInstance, out);
        }
        let member = join.new_id.clone();
        let keeps_place = at.members().is_some_and(|members| {
            let mut protocols = join.protocols.iter();
            members.is_assigned
                && members.members.contains_key(&former)
                && protocols.any(|(name, _)| *name == members.protocol)
        });
        if !keeps_place
            || self.joining.is_some()
            || self.undecided(at).is_some()
            || self.replacement.is_some()
        {
            self.take_part(at, request, member, join, out);
            return Ok(());
        }
        let mut seat = Seat::joining(&join, at.now);
        seat.has_synced = true;
        self.seats.insert(member.clone(), seat);
        self.replacement = Some(Replacement {
            former,
            member,
            request,
            join,
        });
        Ok(())
    }

    /// Handles a SyncGroup. It is answered when the image has the assignments.
    pub(crate) fn sync(
        &mut self,
        at: &Surroundings<'_>,
        request: RequestId,
        caller: &ClassicCaller,
        assignments: Vec<ClassicAssignment>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        let members = self.check_caller(at, caller)?;
        if self.is_rebalancing(at) {
            return Err(GroupError::Rebalancing);
        }
        let is_leader = members.leader.as_ref() == Some(&caller.member);
        if is_leader && !members.is_assigned && self.assignments.is_none() {
            let known = |it: &ClassicAssignment| members.members.contains_key(&it.member);
            let assignments: Vec<_> = assignments.into_iter().filter(known).collect();

            let bytes = assignments.iter().map(ClassicAssignment::size).sum();
            let limit = at.timing.max_classic_bytes;
            if bytes > limit {
                return Err(GroupError::TooLarge { bytes, limit });
            }
            self.assignments = Some(assignments);
        }
        if let Some(seat) = self.seats.get_mut(&caller.member) {
            seat.has_synced = true;
            if let Some(former) = seat.sync.replace(request) {
                answer(out, former, Err(GroupError::Undecided));
            }
        }
        Ok(())
    }

    /// Handles a heartbeat.
    pub(crate) fn heartbeat(
        &mut self,
        at: &Surroundings<'_>,
        caller: &ClassicCaller,
    ) -> Result<(), GroupError> {
        self.check_caller(at, caller)?;
        if self.is_rebalancing(at) {
            Err(GroupError::Rebalancing)
        } else {
            Ok(())
        }
    }

    /// Removes a member at its own wish, or at a tool's. The last one is answered when the image shows the empty
    /// group, because tools may change its offsets next.
    pub(crate) fn leave(
        &mut self,
        at: &Surroundings<'_>,
        request: RequestId,
        requested: Option<MemberId>,
        instance: Option<&InstanceId>,
        out: &mut Vec<Action>,
    ) -> Result<(), GroupError> {
        let known = instance.and_then(|id| self.member_with_instance(id));
        let member = match (requested, instance, known) {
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
        if !self.seats.contains_key(&member) {
            return Err(GroupError::UnknownMember(member));
        }
        self.remove(at, &member, out);
        if self.seats.is_empty() {
            self.leaving.push((request, member))
        } else {
            answer(out, request, Ok(ClassicAnswer::Done))
        }
        Ok(())
    }

    pub(crate) fn extend_session(&mut self, member: &MemberId, now: Duration) {
        if let Some(seat) = self.seats.get_mut(member) {
            seat.expires_at = now + seat.session;
        }
    }

    fn member_with_instance(&self, instance: &InstanceId) -> Option<MemberId> {
        let mut seats = self.seats.iter();
        let found = seats.find(|(_, seat)| seat.instance.as_ref() == Some(instance));
        found.map(|(id, _)| id.clone())
    }

    /// Checks that a member belongs to the generation, and extends its session.
    fn check_caller<'a>(
        &mut self,
        at: &Surroundings<'a>,
        caller: &ClassicCaller,
    ) -> Result<&'a ClassicMembers, GroupError> {
        let known = caller
            .instance
            .as_ref()
            .and_then(|instance| self.member_with_instance(instance));
        if known.is_some_and(|member| member != caller.member) {
            return Err(GroupError::FencedInstance);
        }
        let members = at
            .members()
            .filter(|_| self.seats.contains_key(&caller.member))
            .ok_or_else(|| GroupError::UnknownMember(caller.member.clone()))?;
        let current = at.group.map_or(GroupEpoch::ZERO, |group| group.epoch);
        if caller.generation != current || !members.members.contains_key(&caller.member) {
            return Err(GroupError::IllegalGeneration { current });
        }
        self.extend_session(&caller.member, at.now);
        Ok(members)
    }

    /// Checks that the members would still have an assignor in common, and that their metadata fits into an entry.
    fn check_protocols(&self, at: &Surroundings<'_>, join: &Join) -> Result<(), GroupError> {
        let names = join.protocols.iter().map(|(name, _)| name);
        let has_long_name = names
            .chain([&join.protocol_type])
            .any(|name| name.len() > MAX_PROTOCOL_NAME);
        let has_valid_count = (1..=MAX_PROTOCOLS).contains(&join.protocols.len());
        if join.protocol_type.is_empty() || !has_valid_count || has_long_name {
            return Err(GroupError::OtherProtocol);
        }
        let others = || {
            let seats = self.seats.iter();
            let is_other = |(id, seat): &(&MemberId, &Seat)| {
                let is_same_instance =
                    seat.instance.is_some() && seat.instance == join.profile.instance;
                join.member.as_ref() != Some(*id) && !is_same_instance
            };
            seats.filter(is_other).map(|(_, seat)| seat)
        };
        let is_common =
            |(name, _): &(String, _)| others().all(|seat| seat.protocols.contains(name));
        let joiner = others().find_map(|seat| seat.join.as_ref());
        let known = at
            .members()
            .filter(|generation| !generation.members.is_empty())
            .map(|generation| &generation.protocol_type)
            .filter(|_| others().next().is_some());
        let of_another_type = joiner
            .map(|pending| &pending.join.protocol_type)
            .or(known)
            .is_some_and(|protocol_type| *protocol_type != join.protocol_type);
        if of_another_type || !join.protocols.iter().any(is_common) {
            return Err(GroupError::OtherProtocol);
        }

        // Members that have not joined again yet count too. Otherwise a newcomer could take the place of the slowest one.
        let bytes = others().map(|seat| seat.bytes).sum::<usize>() + join.size();
        let present_bytes: usize = self.seats.values().map(|seat| seat.bytes).sum();
        let limit = at.timing.max_classic_bytes;
        // A group that is above a lowered limit keeps its members.
        if bytes > limit.max(present_bytes) {
            return Err(GroupError::TooLarge { bytes, limit });
        }
        Ok(())
    }
}

/// Whether a member that joins again says what the group knows already.
fn says_the_same(join: &Join, members: &ClassicMembers, known: &ClassicMember) -> bool {
    let mut says = join
        .protocols
        .iter()
        .filter(|(name, _)| *name == members.protocol);
    says.any(|(_, metadata)| *metadata == known.metadata)
}
