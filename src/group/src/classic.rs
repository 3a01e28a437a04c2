//! The coordinator's state machine for one classic group (M23). The current generation is in the metadata image. Only
//! sessions, waiting requests, and the members' metadata for the next generation are local to the coordinator.
//!
//! A rebalance has two phases. In the join phase, the members join, and a new generation is stored. In the sync phase, the
//! group leader's assignments are stored, and every member fetches its own. Each phase ends when the image shows its result,
//! so a new coordinator can continue where the previous one stopped.

pub(crate) mod consumer_protocol;
pub(crate) mod conversion;
pub(crate) mod events;
mod generation;
mod requests;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{
    Assignment as ClassicAssignment, ClassicChange, ClassicMember, ClassicMembers, Group,
    GroupMembers, GroupVersion,
};
use quorate_types::{GroupEpoch, InstanceId, MemberId};

use crate::classic::events::{ClassicAnswer, Join, Joined, RebalancingMembers};
use crate::events::{Action, GroupError, ProposalId, RequestId};
use crate::memory::{ITEM_MEMORY, MEMBER_MEMORY};
use crate::timing::GroupTiming;

/// The inputs that [`ClassicState`] needs for every event.
pub(crate) struct ClassicContext<'a> {
    pub(crate) now: Duration,
    pub(crate) timing: &'a GroupTiming,
    /// The group in the newest image.
    pub(crate) group: Option<&'a Group>,
}

/// The coordinator's state of a classic group.
#[derive(Debug, Default)]
pub(crate) struct ClassicState {
    /// The sessions of the current generation's members that have not left, and of the members that are joining.
    sessions: BTreeMap<MemberId, ClassicSession>,
    /// The IDs that new members have been given but have not joined with yet (KIP-394), each with its expiry time.
    new_ids: BTreeMap<MemberId, Duration>,
    /// The group's version in the image, as of the last update.
    version: Option<GroupVersion>,
    /// Set while the members are joining the next generation.
    joining: Option<JoinPhase>,
    /// The group leader's assignments, until they are in the image.
    assignments: Option<Vec<ClassicAssignment>>,
    /// A static member that has returned under a new member ID, until the image shows that.
    replacement: Option<Replacement>,
    /// The deadline for SyncGroup. Members that have not sent one by then are removed.
    sync_until: Option<Duration>,
    /// LeaveGroup requests that have emptied the group, and wait until the image no longer shows their member.
    leaving: Vec<(RequestId, MemberId)>,
    in_flight: Option<Proposal>,
    /// Why the group cannot be converted in its present form. This saves decoding all members for every attempt.
    conversion_error: Option<GroupError>,
    /// The earliest time for the next proposal, after one has failed.
    not_before: Duration,
}

#[derive(Debug, Clone, Copy)]
struct JoinPhase {
    /// When the rebalance continues without the members that have not joined.
    until: Duration,
    /// Whether to wait until the deadline even if all known members have joined. This is set for the first generation of an
    /// empty group, like Kafka's `group.initial.rebalance.delay.ms`.
    waits_for_more: bool,
}

/// A static member that takes over the place of its `former` member ID without a rebalance (KIP-345).
#[derive(Debug)]
struct Replacement {
    previous_member: MemberId,
    member: MemberId,
    request: RequestId,
    join: Box<Join>,
}

/// A change that has been proposed to the quorum.
#[derive(Debug)]
struct Proposal {
    id: ProposalId,
    change: ClassicChange,
    /// The group's version before the change.
    from: Option<GroupVersion>,
    is_applied: bool,
}

/// The session of one member of a classic group.
#[derive(Debug)]
struct ClassicSession {
    instance: Option<InstanceId>,
    session_timeout: Duration,
    rebalance_timeout: Duration,
    expires_at: Duration,
    /// The assignors that the member supports.
    protocols: Vec<String>,
    /// The bytes that the member counts against `group-max-bytes`.
    bytes: usize,
    /// The approximate memory use of this session in bytes, excluding `join`.
    memory: usize,
    /// The member's waiting JoinGroup request.
    join: Option<PendingJoin>,
    /// The member's waiting SyncGroup request.
    sync: Option<RequestId>,
    has_synced: bool,
}

#[derive(Debug)]
struct PendingJoin {
    request: RequestId,
    join: Box<Join>,
    /// See [`Join::pending_request_bytes`].
    memory: usize,
    /// Whether the member is part of a generation that has been proposed.
    is_proposed: bool,
}

fn milliseconds(number: u32) -> Duration {
    Duration::from_millis(number.into())
}

fn answer(out: &mut Vec<Action>, request: RequestId, result: Result<ClassicAnswer, GroupError>) {
    out.push(Action::AnswerClassic { request, result });
}

impl<'a> ClassicContext<'a> {
    fn members(&self) -> Option<&'a ClassicMembers> {
        self.group?.members.classic()
    }

    fn version(&self) -> Option<GroupVersion> {
        self.group.map(Group::version)
    }
}

impl ClassicSession {
    fn new(profile: &ClassicMember, protocols: Vec<String>, bytes: usize, now: Duration) -> Self {
        let session_timeout = milliseconds(profile.session_timeout_ms);
        let protocol_bytes = protocols.iter().map(|name| ITEM_MEMORY + name.len());
        Self {
            memory: MEMBER_MEMORY + protocol_bytes.sum::<usize>(),
            instance: profile.instance.clone(),
            session_timeout,
            rebalance_timeout: milliseconds(profile.rebalance_timeout_ms),
            expires_at: now + session_timeout,
            protocols,
            bytes,
            join: None,
            sync: None,
            has_synced: false,
        }
    }

    /// Creates the session of the member that has sent this JoinGroup request.
    fn joining(join: &Join, now: Duration) -> Self {
        let protocols = join.protocols.iter().map(|(name, _)| name.clone());
        Self::new(
            &join.profile,
            protocols.collect(),
            join.max_member_bytes(),
            now,
        )
    }

    /// Fails the member's waiting requests with `error`.
    fn fail_requests(&mut self, error: &GroupError, out: &mut Vec<Action>) {
        let join = self.join.take().map(|join| join.request);
        for request in join.into_iter().chain(self.sync.take()) {
            answer(out, request, Err(error.clone()));
        }
    }
}

impl ClassicState {
    /// Creates the state of a group that has no members and is at `version`.
    pub(crate) fn new(version: Option<GroupVersion>) -> Self {
        Self {
            version,
            ..Self::default()
        }
    }

    /// Whether the members must rejoin, or have rejoined but the new generation is not in the image yet.
    pub(crate) fn is_rebalancing(&self, cx: &ClassicContext<'_>) -> bool {
        let change = self.pending_proposal(cx).map(|proposal| &proposal.change);
        self.joining.is_some() || matches!(change, Some(ClassicChange::Generation(_)))
    }

    /// Returns the members if the group is rebalancing. Only then do they differ from the generation in the image.
    pub(crate) fn rebalancing_members(
        &self,
        cx: &ClassicContext<'_>,
    ) -> Option<RebalancingMembers> {
        let members = self.sessions.iter().filter_map(|(id, session)| {
            let member = match cx.members().and_then(|members| members.members.get(id)) {
                Some(member) => Arc::clone(member),
                None => Arc::new(session.join.as_ref()?.join.profile.clone()),
            };
            Some((id.clone(), member))
        });
        self.is_rebalancing(cx).then(|| members.collect())
    }

    /// Whether a member of the current generation has left or expired. The image shows that only after the rebalance.
    pub(crate) fn has_left(&self, member: &MemberId) -> bool {
        self.joining.is_some() && !self.sessions.contains_key(member)
    }

    /// Returns the proposal in flight, unless the image already shows it. That can happen before its result arrives.
    fn pending_proposal(&self, cx: &ClassicContext<'_>) -> Option<&Proposal> {
        self.in_flight
            .as_ref()
            .filter(|proposal| !proposal.is_shown(cx))
    }

    /// The approximate number of bytes that this state holds outside the image.
    pub(crate) fn memory(&self) -> usize {
        let sessions = self.sessions.values().map(|session| session.memory);
        let joins = self
            .sessions
            .values()
            .filter_map(|session| session.join.as_ref());
        let replacement = self.replacement.as_ref();
        let assignments = self.assignments.iter().flatten();

        sessions.sum::<usize>()
            + joins.map(|join| join.memory).sum::<usize>()
            + replacement.map_or(0, |replacement| replacement.join.pending_request_bytes())
            + assignments.map(ClassicAssignment::size).sum::<usize>()
            + self.new_ids.len() * MEMBER_MEMORY
    }

    /// Handles a proposal that the quorum has rejected because of a limit. The members that caused the growth are removed,
    /// and the others rebalance without them.
    pub(crate) fn refuse_growth(
        &mut self,
        cx: &ClassicContext<'_>,
        id: ProposalId,
        error: &GroupError,
        out: &mut Vec<Action>,
    ) {
        let Some(proposal) = self.in_flight.as_ref().filter(|proposal| proposal.id == id) else {
            return;
        };
        let rejected_members: Vec<MemberId> = match &proposal.change {
            ClassicChange::Generation(_) => self.grown_members(cx),
            ClassicChange::Assignments(_) => {
                let leader = cx.members().and_then(|members| members.leader.clone());
                leader.into_iter().collect()
            }
            ClassicChange::Replacement { member, .. } => vec![member.clone()],
            // The member that asked for the conversion caused the growth, and it is not in the group.
            ClassicChange::Conversion(_) => {
                self.conversion_error = Some(error.clone());
                return;
            }
        };

        if let Some(replacement) = self
            .replacement
            .take_if(|replacement| rejected_members.contains(&replacement.member))
        {
            answer(out, replacement.request, Err(error.clone()));
        }
        for member in &rejected_members {
            if let Some(mut session) = self.sessions.remove(member) {
                session.fail_requests(error, out);
            }
        }
        self.start_rebalance(cx, out);
    }

    /// Returns the joining members that are new or larger than in the image, or all joining members if none has grown.
    fn grown_members(&self, cx: &ClassicContext<'_>) -> Vec<MemberId> {
        let joining = self
            .sessions
            .iter()
            .filter(|(_, session)| session.join.is_some());
        let (grown, others): (Vec<_>, Vec<_>) = joining.partition(|(id, session)| {
            let member = cx.members().and_then(|members| members.members.get(*id));
            member.is_none_or(|member| session.bytes > member.size(id, member.metadata.len()))
        });

        let members = if grown.is_empty() { others } else { grown };
        members.into_iter().map(|(id, _)| id.clone()).collect()
    }

    fn remove(&mut self, cx: &ClassicContext<'_>, member: &MemberId, out: &mut Vec<Action>) {
        if let Some(mut session) = self.sessions.remove(member) {
            session.fail_requests(&GroupError::UnknownMember(member.clone()), out);
            self.start_rebalance(cx, out);
        }
    }

    /// Fails all waiting requests with `error`, because this state is being discarded.
    pub(crate) fn fail_all(mut self, error: &GroupError, out: &mut Vec<Action>) {
        for session in self.sessions.values_mut() {
            session.fail_requests(error, out);
        }
        let leaving = self.leaving.into_iter().map(|(request, _)| request);
        for request in leaving.chain(self.replacement.map(|replacement| replacement.request)) {
            answer(out, request, Err(error.clone()));
        }
    }

    /// Extends all deadlines by a period in which this node could not receive requests.
    pub(crate) fn extend(&mut self, by: Duration) {
        for session in self.sessions.values_mut() {
            session.expires_at += by;
        }
        for until in self.new_ids.values_mut().chain(&mut self.sync_until) {
            *until += by;
        }
        if let Some(joining) = &mut self.joining {
            joining.until += by;
        }
    }

    /// Updates the state from the image, which may show a new generation, or a group that this node has just taken over.
    pub(crate) fn update_from_image(&mut self, cx: &ClassicContext<'_>, out: &mut Vec<Action>) {
        self.conversion_error = None;
        let version = cx.version();
        if version == self.version {
            return;
        }

        // A state with neither a version nor sessions is new, so this node has just taken the group over.
        let was_tracked = self.version.is_some() || !self.sessions.is_empty();
        self.version = version;
        self.assignments = None;

        let Some(members) = cx.members() else {
            if cx.group.is_some_and(|group| !group.members.is_empty()) {
                // The coordinator now assigns the partitions. The members rejoin, and are served as G8 describes.
                std::mem::take(self).fail_all(&GroupError::Rebalancing, out);
            }
            return;
        };

        // The group comes from another coordinator. Its members get a full session after the takeover (M21).
        if !was_tracked {
            for (id, member) in &members.members {
                let session_start = cx.now + cx.timing.takeover_grace();
                let bytes = member.size(id, member.metadata.len());
                let session = ClassicSession::new(
                    member,
                    vec![members.protocol.clone()],
                    bytes,
                    session_start,
                );
                self.sessions.insert(id.clone(), session);
            }
        }

        let longest_timeout = self
            .sessions
            .values()
            .map(|session| session.rebalance_timeout)
            .max();
        self.sync_until = longest_timeout.map(|timeout| cx.now + timeout);

        // Respond to the members of the new generation. If others have joined or left meanwhile, rebalance again.
        let mut is_complete = members
            .members
            .keys()
            .all(|id| self.sessions.contains_key(id));
        for (id, session) in &mut self.sessions {
            if members.members.contains_key(id) {
                session.has_synced = members.is_assigned && !was_tracked;
            }
            if was_tracked && let Some(request) = session.sync.take() {
                answer(out, request, Err(GroupError::Rebalancing));
            }

            let Some(pending) = &mut session.join else {
                continue;
            };
            if !pending.is_proposed || !members.members.contains_key(id) {
                // The member joined too late for this generation.
                pending.is_proposed = false;
                is_complete = false;
                continue;
            }

            session.expires_at = cx.now + session.session_timeout;
            let joined = joined(cx, members, id);
            answer(out, pending.request, Ok(ClassicAnswer::Joined(joined)));
            session.join = None;
        }

        self.joining = None;
        if !is_complete {
            self.start_rebalance(cx, out);
        }
    }

    /// Treats a proposed generation as if it were stored. Only the injected bug `ReuseGeneration` does this.
    pub(crate) fn apply_before_commit(
        &mut self,
        cx: &ClassicContext<'_>,
        change: ClassicChange,
        out: &mut Vec<Action>,
    ) {
        if let (Some(mut next_group), ClassicChange::Generation(next)) = (cx.group.cloned(), change)
        {
            next_group.epoch = next_group.epoch.checked_next().unwrap_or_default();
            next_group.members = GroupMembers::Classic(next.into());
            let group = Some(&next_group);
            self.update_from_image(&ClassicContext { group, ..*cx }, out);
        }
    }

    /// Records the outcome of a proposal. A failed proposal is retried at `retry_at`.
    pub(crate) fn on_proposal_result(
        &mut self,
        id: ProposalId,
        is_applied: bool,
        retry_at: Duration,
    ) {
        let Some(mut proposal) = self.in_flight.take_if(|proposal| proposal.id == id) else {
            return;
        };
        if is_applied {
            proposal.is_applied = true;
            self.in_flight = Some(proposal);
            return;
        }

        self.not_before = retry_at;
        let is_generation = matches!(proposal.change, ClassicChange::Generation(_));
        let has_waiting_join = self.sessions.values().any(|session| session.join.is_some());
        if is_generation && self.joining.is_none() && (has_waiting_join || self.sessions.is_empty())
        {
            self.joining = Some(JoinPhase {
                until: retry_at,
                waits_for_more: false,
            });
        }
    }

    /// Runs after every event. Removes expired members, responds to the requests whose result the image now shows, and
    /// returns the next change to propose, if any.
    pub(crate) fn advance(
        &mut self,
        cx: &ClassicContext<'_>,
        out: &mut Vec<Action>,
    ) -> Option<ClassicChange> {
        self.new_ids.retain(|_, until| *until > cx.now);
        self.remove_expired(cx, out);

        if self
            .in_flight
            .as_ref()
            .is_some_and(|proposal| proposal.is_applied && proposal.is_shown(cx))
        {
            self.in_flight = None;
        }
        self.answer_syncs(cx, out);
        self.leaving.retain(|(request, member)| {
            let has_left = cx
                .members()
                .is_none_or(|generation| !generation.members.contains_key(member));
            if has_left {
                answer(out, *request, Ok(ClassicAnswer::Done));
            }
            !has_left
        });

        if self.in_flight.is_some() || self.not_before > cx.now {
            return None;
        }
        if let Some(change) = self.finish_replacement(cx, out) {
            return Some(change);
        }
        if self.joining.is_some() {
            return self.next_generation(cx, out);
        }
        let is_assigned = cx.members().is_none_or(|members| members.is_assigned);
        if is_assigned {
            return None;
        }
        let assignments = self.assignments.as_ref()?;
        Some(ClassicChange::Assignments(assignments.clone()))
    }

    /// Records that the change returned by [`Self::advance`] has been proposed.
    pub(crate) fn on_proposed(&mut self, id: ProposalId, change: ClassicChange) {
        self.in_flight = Some(Proposal {
            id,
            change,
            from: self.version,
            is_applied: false,
        });
    }

    /// Removes the members whose session has expired, or that have missed the deadline for SyncGroup.
    fn remove_expired(&mut self, cx: &ClassicContext<'_>, out: &mut Vec<Action>) {
        let is_sync_over = self.sync_until.is_some_and(|until| until <= cx.now);
        let is_expired = |session: &ClassicSession| {
            let has_timed_out =
                session.join.is_none() && session.sync.is_none() && session.expires_at <= cx.now;
            has_timed_out || (is_sync_over && !session.has_synced && session.join.is_none())
        };

        let expired_members: Vec<MemberId> = self
            .sessions
            .iter()
            .filter(|(_, session)| is_expired(session))
            .map(|(id, _)| id.clone())
            .collect();
        for member in &expired_members {
            self.remove(cx, member, out);
        }

        if is_sync_over {
            self.sync_until = None;
        }
    }

    /// Responds to the waiting SyncGroup requests once the image has the assignments.
    fn answer_syncs(&mut self, cx: &ClassicContext<'_>, out: &mut Vec<Action>) {
        let Some(members) = cx.members().filter(|members| members.is_assigned) else {
            return;
        };
        if self.joining.is_some() {
            return;
        }

        self.assignments = None;
        for (id, session) in &mut self.sessions {
            let Some(member) = members.members.get(id) else {
                continue;
            };
            if let Some(request) = session.sync.take() {
                session.expires_at = cx.now + session.session_timeout;
                let response = ClassicAnswer::Synced {
                    protocol_type: members.protocol_type.clone(),
                    protocol: members.protocol.clone(),
                    assignment: Arc::clone(&member.assignment),
                };
                answer(out, request, Ok(response));
            }
        }
    }

    /// Advances the replacement of a static member. Returns the change to propose if the image does not show the
    /// replacement yet, and otherwise responds to the member.
    fn finish_replacement(
        &mut self,
        cx: &ClassicContext<'_>,
        out: &mut Vec<Action>,
    ) -> Option<ClassicChange> {
        let Replacement {
            previous_member: former,
            member,
            request,
            join,
        } = self.replacement.take()?;

        let members = match cx.members() {
            Some(members) if members.members.contains_key(&member) => members,
            Some(members) if members.members.contains_key(&former) => {
                let mut profile = join.profile.clone();
                let mut protocols = join.protocols.iter();
                if let Some((_, metadata)) = protocols.find(|(name, _)| *name == members.protocol) {
                    profile.metadata = Arc::clone(metadata);
                }
                let change = ClassicChange::Replacement {
                    previous_member: former.clone(),
                    member: member.clone(),
                    profile: Box::new(profile),
                };
                self.replacement = Some(Replacement {
                    previous_member: former,
                    member,
                    request,
                    join,
                });
                return Some(change);
            }
            // A new generation contains neither ID, so the member has to join like any other.
            _ => {
                self.add_to_next_generation(cx, request, member, join, out);
                return None;
            }
        };

        let mut joined = joined(cx, members, &member);
        let is_leader = joined.leader.as_ref() == Some(&member);
        if is_leader && !join.can_skip_assignment {
            // An older client would compute a new assignment, unless it believes that another member is the leader.
            joined.leader = Some(former);
            joined.members = Vec::new();
        }
        joined.skips_assignment = is_leader && join.can_skip_assignment;
        answer(out, request, Ok(ClassicAnswer::Joined(joined)));
        None
    }

    /// Returns the time at which [`Self::advance`] must run again, or `None` if no timer is running.
    pub(crate) fn deadline(&self, now: Duration) -> Option<Duration> {
        // While a proposal is in flight, its outcome triggers the next step of the join phase.
        let join_deadline = match self.joining {
            Some(phase) if self.in_flight.is_none() => Some(phase.until.max(self.not_before)),
            _ => None,
        };
        let retry_at = (self.not_before > now).then_some(self.not_before);

        // A session cannot expire while one of its requests is waiting.
        self.sessions
            .values()
            .filter(|session| session.join.is_none() && session.sync.is_none())
            .map(|session| session.expires_at)
            .chain(self.new_ids.values().copied())
            .chain(join_deadline)
            .chain(self.sync_until)
            .chain(retry_at)
            .min()
    }

    /// Whether the coordinator can forget this state.
    pub(crate) fn is_idle(&self) -> bool {
        self.sessions.is_empty()
            && self.new_ids.is_empty()
            && self.leaving.is_empty()
            && self.joining.is_none()
            && self.in_flight.is_none()
            && self.replacement.is_none()
    }
}

impl Proposal {
    /// Whether the image shows this change, or another change that has superseded it.
    fn is_shown(&self, cx: &ClassicContext<'_>) -> bool {
        cx.version() != self.from
            || match &self.change {
                ClassicChange::Generation(_) | ClassicChange::Conversion(_) => false,
                ClassicChange::Assignments(_) => cx
                    .members()
                    .is_some_and(|generation| generation.is_assigned),
                ClassicChange::Replacement { member, .. } => cx
                    .members()
                    .is_some_and(|generation| generation.members.contains_key(member)),
            }
    }
}

/// Builds the JoinGroup response for `member`.
fn joined(cx: &ClassicContext<'_>, members: &ClassicMembers, member: &MemberId) -> Joined {
    let leader = members.leader.clone().unwrap_or_else(|| member.clone());
    let is_leader = leader == *member;
    let member_list = if is_leader {
        members
            .members
            .iter()
            .map(|(id, member)| (id.clone(), Arc::clone(member)))
            .collect()
    } else {
        Vec::new()
    };

    Joined {
        member: member.clone(),
        generation: cx.group.map_or(GroupEpoch::ZERO, |group| group.epoch),
        protocol_type: members.protocol_type.clone(),
        protocol: members.protocol.clone(),
        members: member_list,
        skips_assignment: false,
        leader: Some(leader),
    }
}
