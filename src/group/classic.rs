//! One classic group, as its coordinator sees it. Its generation is in the metadata image. Only sessions, requests
//! that wait, and what members offer for the next generation are local to the coordinator.
//!
//! A rebalance has two phases. In the first, members join; it ends with a new generation in the image. In the
//! second, the leader's assignments are stored, and every member fetches its own. Both take effect when the image
//! shows them, so a new coordinator goes on where the last one stopped.

mod generation;
mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    Assignment as ClassicAssignment, ClassicChange, ClassicMember, ClassicMembers, Group,
    GroupMembers, GroupVersion,
};
use quorate_types::{GroupEpoch, InstanceId, MemberId};

use crate::classic_events::{ClassicAnswer, Join, Joined};
use crate::events::{Action, GroupError, ProposalId, RequestId};
use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};
use crate::timing::GroupTiming;

/// What a classic group's state is checked against.
pub(crate) struct Surroundings<'a> {
    pub(crate) now: Duration,
    pub(crate) timing: &'a GroupTiming,
    /// The group in the newest image.
    pub(crate) group: Option<&'a Group>,
}

/// The coordinator's state of a classic group.
#[derive(Debug, Default)]
pub(crate) struct ClassicState {
    /// The members of the generation in the image, without those that have left since, and those that join.
    seats: BTreeMap<MemberId, Seat>,
    /// Ids that new members have got and not used yet (KIP-394), with the end of their validity.
    new_ids: BTreeMap<MemberId, Duration>,
    /// The version in the image, as of the last update.
    version: Option<GroupVersion>,
    /// While members join for the next generation: when to go on without the others.
    joining: Option<JoinPhase>,
    /// The leader's assignments that are not in the image yet.
    assignments: Option<Vec<ClassicAssignment>>,
    /// A static member that has come back under another id, with its old one.
    replacement: Option<Replacement>,
    /// Members that have not fetched their assignment by then are removed.
    sync_until: Option<Duration>,
    /// The last members, which have left, but are still in the image.
    leaving: Vec<(RequestId, MemberId)>,
    in_flight: Option<Proposed>,
    /// The earliest time of the next proposal, after one that failed.
    not_before: Duration,
}

#[derive(Debug, Clone, Copy)]
struct JoinPhase {
    until: Duration,
    /// Others may join that the group does not know yet.
    waits_for_more: bool,
}

#[derive(Debug)]
struct Replacement {
    former: MemberId,
    member: MemberId,
    request: RequestId,
    join: Box<Join>,
}

#[derive(Debug)]
struct Proposed {
    id: ProposalId,
    change: ClassicChange,
    from: Option<GroupVersion>,
    is_applied: bool,
}

/// A member's place in the group.
#[derive(Debug)]
struct Seat {
    instance: Option<InstanceId>,
    session: Duration,
    rebalance: Duration,
    expires_at: Duration,
    /// The assignors that the member supports.
    protocols: Vec<String>,
    /// What the member counts against `group-max-bytes`.
    bytes: usize,
    /// About the bytes of this seat, without `join`.
    memory: usize,
    join: Option<PendingJoin>,
    sync: Option<RequestId>,
    has_synced: bool,
}

#[derive(Debug)]
struct PendingJoin {
    request: RequestId,
    join: Box<Join>,
    /// See [`Join::memory`].
    memory: usize,
    /// Whether a proposed generation has it.
    is_proposed: bool,
}

fn milliseconds(number: u32) -> Duration {
    Duration::from_millis(number.into())
}

fn answer(out: &mut Vec<Action>, request: RequestId, result: Result<ClassicAnswer, GroupError>) {
    out.push(Action::AnswerClassic { request, result });
}

impl<'a> Surroundings<'a> {
    fn members(&self) -> Option<&'a ClassicMembers> {
        self.group?.members.classic()
    }

    fn version(&self) -> Option<GroupVersion> {
        self.group.map(Group::version)
    }
}

impl Seat {
    fn new(profile: &ClassicMember, protocols: Vec<String>, bytes: usize, now: Duration) -> Self {
        let session = milliseconds(profile.session_timeout_ms);
        let names = protocols.iter().map(|name| ITEM_MEMORY + name.len());
        Self {
            memory: MEMBER_MEMORY + names.sum::<usize>(),
            instance: profile.instance.clone(),
            session,
            rebalance: milliseconds(profile.rebalance_timeout_ms),
            expires_at: now + session,
            protocols,
            bytes,
            join: None,
            sync: None,
            has_synced: false,
        }
    }

    /// The place of a member that sends this request.
    fn joining(join: &Join, now: Duration) -> Self {
        let protocols = join.protocols.iter().map(|(name, _)| name.clone());
        Self::new(&join.profile, protocols.collect(), join.size(), now)
    }

    /// Ends the requests that wait.
    fn refuse(&mut self, error: &GroupError, out: &mut Vec<Action>) {
        let join = self.join.take().map(|join| join.request);
        for request in join.into_iter().chain(self.sync.take()) {
            answer(out, request, Err(error.clone()));
        }
    }
}

impl ClassicState {
    /// The state of a group without members, at this version.
    pub(crate) fn new(version: Option<GroupVersion>) -> Self {
        Self {
            version,
            ..Self::default()
        }
    }

    /// Whether the members have to join again, or the generation in which they did is not in the image yet.
    pub(crate) fn is_rebalancing(&self, at: &Surroundings<'_>) -> bool {
        let proposed = self.undecided(at).map(|proposed| &proposed.change);
        self.joining.is_some() || matches!(proposed, Some(ClassicChange::Generation(_)))
    }

    /// The proposal that the image does not show yet. The image may show it before the quorum has answered.
    fn undecided(&self, at: &Surroundings<'_>) -> Option<&Proposed> {
        self.in_flight
            .as_ref()
            .filter(|proposal| !proposal.is_shown(at))
    }

    /// About the bytes that this state takes beyond the image.
    pub(crate) fn memory(&self) -> usize {
        let seats = self.seats.values().map(|seat| seat.memory);
        let pending = self.seats.values().filter_map(|seat| seat.join.as_ref());
        let replacement = self.replacement.as_ref();
        let assignments = self.assignments.iter().flatten();

        seats.sum::<usize>()
            + pending.map(|pending| pending.memory).sum::<usize>()
            + replacement.map_or(0, |replacement| replacement.join.memory())
            + assignments.map(ClassicAssignment::size).sum::<usize>()
            + self.new_ids.len() * MEMBER_MEMORY
    }

    /// Removes the members whose proposal the quorum has no room for. The others rebalance without them.
    pub(crate) fn refuse_growth(
        &mut self,
        at: &Surroundings<'_>,
        id: ProposalId,
        error: &GroupError,
        out: &mut Vec<Action>,
    ) {
        let Some(proposed) = self.in_flight.as_ref().filter(|it| it.id == id) else {
            return;
        };
        let refused: Vec<MemberId> = match &proposed.change {
            ClassicChange::Generation(_) => self.grown_members(at),
            ClassicChange::Assignments(_) => {
                let leader = at.members().and_then(|members| members.leader.clone());
                leader.into_iter().collect()
            }
            ClassicChange::Replacement { member, .. } => vec![member.clone()],
        };

        if let Some(replacement) = self.replacement.take_if(|it| refused.contains(&it.member)) {
            answer(out, replacement.request, Err(error.clone()));
        }
        for member in &refused {
            if let Some(mut seat) = self.seats.remove(member) {
                seat.refuse(error, out);
            }
        }
        self.start_rebalance(at, out);
    }

    /// The joining members that are new or larger than in the image; all joining members if there are no such.
    fn grown_members(&self, at: &Surroundings<'_>) -> Vec<MemberId> {
        let joining = self.seats.iter().filter(|(_, seat)| seat.join.is_some());
        let (grown, others): (Vec<_>, Vec<_>) = joining.partition(|(id, seat)| {
            let member = at.members().and_then(|members| members.members.get(*id));
            member.is_none_or(|member| seat.bytes > member.size(id, member.metadata.len()))
        });

        let refused = if grown.is_empty() { others } else { grown };
        refused.into_iter().map(|(id, _)| id.clone()).collect()
    }

    fn remove(&mut self, at: &Surroundings<'_>, member: &MemberId, out: &mut Vec<Action>) {
        if let Some(mut seat) = self.seats.remove(member) {
            seat.refuse(&GroupError::UnknownMember(member.clone()), out);
            self.start_rebalance(at, out);
        }
    }

    /// Ends all requests that wait, because this node does not coordinate the group any more.
    pub(crate) fn give_up(mut self, error: &GroupError, out: &mut Vec<Action>) {
        for seat in self.seats.values_mut() {
            seat.refuse(error, out);
        }
        let leaving = self.leaving.into_iter().map(|(request, _)| request);
        for request in leaving.chain(self.replacement.map(|replacement| replacement.request)) {
            answer(out, request, Err(error.clone()));
        }
    }

    /// Extends all times by one in which this node could not receive requests.
    pub(crate) fn extend(&mut self, by: Duration) {
        for seat in self.seats.values_mut() {
            seat.expires_at += by;
        }
        for until in self.new_ids.values_mut().chain(&mut self.sync_until) {
            *until += by;
        }
        if let Some(joining) = &mut self.joining {
            joining.until += by;
        }
    }

    /// Takes over what the image shows: members whose coordinator was another node, or a new generation.
    pub(crate) fn update_from_image(&mut self, at: &Surroundings<'_>, out: &mut Vec<Action>) {
        let version = at.version();
        if version == self.version {
            return;
        }
        let is_known = self.version.is_some() || !self.seats.is_empty();
        self.version = version;
        self.assignments = None;
        let Some(members) = at.members() else {
            if at.group.is_some_and(|group| !group.members.is_empty()) {
                // Members of the other protocol were faster.
                std::mem::take(self).give_up(&GroupError::OtherProtocol, out);
            }
            return;
        };
        if !is_known {
            for (id, member) in &members.members {
                let now = at.now + at.timing.takeover_grace();
                let bytes = member.size(id, member.metadata.len());
                let seat = Seat::new(member, vec![members.protocol.clone()], bytes, now);
                self.seats.insert(id.clone(), seat);
            }
        }
        let longest = self.seats.values().map(|seat| seat.rebalance).max();
        self.sync_until = longest.map(|timeout| at.now + timeout);
        let mut is_complete = members.members.keys().all(|id| self.seats.contains_key(id));
        for (id, seat) in &mut self.seats {
            if members.members.contains_key(id) {
                seat.has_synced = members.is_assigned && !is_known;
            }
            if let Some(request) = seat.sync.take_if(|_| is_known) {
                answer(out, request, Err(GroupError::Rebalancing));
            }
            let Some(pending) = &mut seat.join else {
                continue;
            };
            if !pending.is_proposed || !members.members.contains_key(id) {
                // It came too late for this generation.
                (pending.is_proposed, is_complete) = (false, false);
                continue;
            }
            seat.expires_at = at.now + seat.session;
            let joined = joined(at, members, id, false);
            answer(out, pending.request, Ok(ClassicAnswer::Joined(joined)));
            seat.join = None;
        }
        self.joining = None;
        if !is_complete {
            self.start_rebalance(at, out);
        }
    }

    /// Treats a proposed generation as if it were stored. Only the injected bug `ReuseGeneration` does this.
    pub(crate) fn show_early(
        &mut self,
        at: &Surroundings<'_>,
        change: ClassicChange,
        out: &mut Vec<Action>,
    ) {
        if let (Some(mut applied), ClassicChange::Generation(next)) = (at.group.cloned(), change) {
            applied.epoch = applied.epoch.checked_next().unwrap_or_default();
            applied.members = GroupMembers::Classic(next.into());
            let group = Some(&applied);
            self.update_from_image(&Surroundings { group, ..*at }, out);
        }
    }

    /// Records the outcome of a proposal. One that failed is made again at `retry`.
    pub(crate) fn on_proposal_result(&mut self, id: ProposalId, is_applied: bool, retry: Duration) {
        let Some(mut proposed) = self.in_flight.take_if(|proposal| proposal.id == id) else {
            return;
        };
        if is_applied {
            proposed.is_applied = true;
            self.in_flight = Some(proposed);
            return;
        }
        self.not_before = retry;
        let is_generation = matches!(proposed.change, ClassicChange::Generation(_));
        let waits = self.seats.values().any(|seat| seat.join.is_some());
        if is_generation && self.joining.is_none() && (waits || self.seats.is_empty()) {
            self.joining = Some(JoinPhase {
                until: retry,
                waits_for_more: false,
            });
        }
    }

    /// Runs after every event: removes members whose time is over, answers what the image decides, and returns the
    /// next change to propose, if there is one.
    pub(crate) fn advance(
        &mut self,
        at: &Surroundings<'_>,
        out: &mut Vec<Action>,
    ) -> Option<ClassicChange> {
        self.new_ids.retain(|_, until| *until > at.now);
        self.remove_late(at, out);
        if self
            .in_flight
            .as_ref()
            .is_some_and(|proposal| proposal.is_applied && proposal.is_shown(at))
        {
            self.in_flight = None;
        }
        self.answer_syncs(at, out);
        self.leaving.retain(|(request, member)| {
            let is_left = at
                .members()
                .is_none_or(|generation| !generation.members.contains_key(member));
            if is_left {
                answer(out, *request, Ok(ClassicAnswer::Done));
            }
            !is_left
        });
        if self.in_flight.is_some() || self.not_before > at.now {
            return None;
        }
        if let Some(change) = self.finish_replacement(at, out) {
            return Some(change);
        }
        if self.joining.is_some() {
            return self.next_generation(at, out);
        }
        let is_assigned = at.members().is_none_or(|members| members.is_assigned);
        let assignments = self.assignments.as_ref().filter(|_| !is_assigned)?;
        Some(ClassicChange::Assignments(assignments.clone()))
    }

    /// Notes a proposal of what [`Self::advance`] returned.
    pub(crate) fn proposed(&mut self, id: ProposalId, change: ClassicChange) {
        self.in_flight = Some(Proposed {
            id,
            change,
            from: self.version,
            is_applied: false,
        });
    }

    fn remove_late(&mut self, at: &Surroundings<'_>, out: &mut Vec<Action>) {
        let is_sync_over = self.sync_until.is_some_and(|until| until <= at.now);
        let is_late = |seat: &Seat| {
            let is_silent = seat.join.is_none() && seat.sync.is_none() && seat.expires_at <= at.now;
            is_silent || is_sync_over && !seat.has_synced && seat.join.is_none()
        };
        let late: Vec<MemberId> = self
            .seats
            .iter()
            .filter(|(_, seat)| is_late(seat))
            .map(|(id, _)| id.clone())
            .collect();
        for member in &late {
            self.remove(at, member, out);
        }
        if is_sync_over {
            self.sync_until = None;
        }
    }

    fn answer_syncs(&mut self, at: &Surroundings<'_>, out: &mut Vec<Action>) {
        let Some(members) = at.members().filter(|members| members.is_assigned) else {
            return;
        };
        if self.joining.is_some() {
            return;
        }
        self.assignments = None;
        for (id, seat) in &mut self.seats {
            let Some(member) = members.members.get(id) else {
                continue;
            };
            if let Some(request) = seat.sync.take() {
                seat.expires_at = at.now + seat.session;
                let synced = ClassicAnswer::Synced {
                    protocol_type: members.protocol_type.clone(),
                    protocol: members.protocol.clone(),
                    assignment: Arc::clone(&member.assignment),
                };
                answer(out, request, Ok(synced));
            }
        }
    }

    fn finish_replacement(
        &mut self,
        at: &Surroundings<'_>,
        out: &mut Vec<Action>,
    ) -> Option<ClassicChange> {
        let Replacement {
            former,
            member,
            request,
            join,
        } = self.replacement.take()?;
        let known = at.members().map(|members| (members, &members.members));
        let (members, _) = match known {
            Some((members, ids)) if !ids.contains_key(&member) && ids.contains_key(&former) => {
                let mut profile = join.profile.clone();
                let mut protocols = join.protocols.iter();
                if let Some((_, metadata)) = protocols.find(|(name, _)| *name == members.protocol) {
                    profile.metadata = Arc::clone(metadata);
                }
                let change = ClassicChange::Replacement {
                    former: former.clone(),
                    member: member.clone(),
                    profile: Box::new(profile),
                };
                self.replacement = Some(Replacement {
                    former,
                    member,
                    request,
                    join,
                });
                return Some(change);
            }
            Some(shown) if shown.1.contains_key(&member) => shown,
            // A new generation has come without it.
            _ => {
                self.take_part(at, request, member, join, out);
                return None;
            }
        };
        let mut joined = joined(at, members, &member, true);
        if joined.leader == member && !join.can_skip_assignment {
            // The client would assign anew. It does not if it believes that another member leads.
            (joined.leader, joined.members) = (former, Vec::new());
        }
        joined.skips_assignment &= join.can_skip_assignment;
        answer(out, request, Ok(ClassicAnswer::Joined(joined)));
        None
    }

    /// When [`Self::advance`] must run again at the latest; `None` if there is nothing to wait for.
    pub(crate) fn deadline(&self, now: Duration) -> Option<Duration> {
        // The outcome of a proposal triggers the next step.
        let joining = self.joining.filter(|_| self.in_flight.is_none());
        let silent = self
            .seats
            .values()
            .filter(|seat| seat.join.is_none() && seat.sync.is_none());
        let times = silent
            .map(|seat| seat.expires_at)
            .chain(self.new_ids.values().copied())
            .chain(joining.map(|phase| phase.until.max(self.not_before)))
            .chain(self.sync_until)
            .chain(Some(self.not_before).filter(|at| *at > now));
        times.min()
    }

    /// Whether the coordinator can forget this state.
    pub(crate) fn is_idle(&self) -> bool {
        self.seats.is_empty()
            && self.new_ids.is_empty()
            && self.leaving.is_empty()
            && self.joining.is_none()
            && self.in_flight.is_none()
            && self.replacement.is_none()
    }
}

impl Proposed {
    /// Whether the image shows the change, or one that has overtaken it.
    fn is_shown(&self, at: &Surroundings<'_>) -> bool {
        at.version() != self.from
            || match &self.change {
                ClassicChange::Generation(_) => false,
                ClassicChange::Assignments(_) => at
                    .members()
                    .is_some_and(|generation| generation.is_assigned),
                ClassicChange::Replacement { member, .. } => at
                    .members()
                    .is_some_and(|generation| generation.members.contains_key(member)),
            }
    }
}

fn joined(
    at: &Surroundings<'_>,
    members: &ClassicMembers,
    member: &MemberId,
    skips_assignment: bool,
) -> Joined {
    let leader = members.leader.clone().unwrap_or_else(|| member.clone());
    let is_leader = leader == *member;
    let listed = members.members.iter().filter(|_| is_leader);
    Joined {
        member: member.clone(),
        generation: at.group.map_or(GroupEpoch::ZERO, |group| group.epoch),
        protocol_type: members.protocol_type.clone(),
        protocol: members.protocol.clone(),
        members: listed
            .map(|(id, member)| (id.clone(), Arc::clone(member)))
            .collect(),
        skips_assignment: skips_assignment && is_leader,
        leader,
    }
}
