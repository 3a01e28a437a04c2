//! The broker's shell around the shipped coordinator: passes it requests, time, image and the last
//! contact with the controller, and proposes the changes that it decides on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{
    Action, ClassicRequest, Context, Coordinator, GroupError, Heartbeat, ProposalResult, RequestId,
};
use quorate_metadata::{Command, MetadataImage, OffsetCommit, Outcome};
use quorate_replication::Tenure;
use quorate_types::{GroupEpoch, MemberId, NodeId};
use rand::Rng;

use super::calls::CallBody;
use super::{CallId, GroupEvent, GroupHost, GroupProposal, Reply};
use crate::checks::observation::FinalAnswer;
use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::outcomes::refused_items;
use crate::trace::trace;
use crate::world::World;

const TICK: Duration = ms(10);
/// The most changes or commits in one proposal.
const AT_A_TIME: usize = 4;

impl World {
    /// The coordinator for a new process.
    pub(crate) fn new_group_host(&self, node: NodeId, clock: Duration) -> Option<Box<GroupHost>> {
        let timing = self.groups.as_ref()?.plan.timing;
        let started_at = clock.saturating_sub(ms(1));
        let coordinator = Coordinator::new(node, timing, ms(1));
        Some(Box::new(GroupHost {
            coordinator,
            started_at,
            controller_contact: Duration::ZERO,
            requests: BTreeMap::new(),
            changes: VecDeque::new(),
            commits: VecDeque::new(),
            reads: Vec::new(),
            proposal_scheduled: false,
        }))
    }

    pub(crate) fn handle_group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::MemberTurn { seat, process_id } => self.member_turn(seat, process_id),
            GroupEvent::StartMember { seat } => self.member_starts(seat),
            GroupEvent::RevocationDone {
                seat,
                process_id,
                partition,
            } => self.revocation_done(seat, process_id, partition),
            GroupEvent::Reconciled { seat, process_id } => self.reconciled(seat, process_id),
            GroupEvent::CallArrives { call } => self.call_arrives(call),
            GroupEvent::ReplyArrives { call, reply } => self.reply_arrives(call, reply),
            GroupEvent::Tick { node, process_id } => {
                self.with_coordinator(node, |coordinator, cx, out| coordinator.tick(cx, out));
                self.schedule(TICK, SimEvent::Group(GroupEvent::Tick { node, process_id }));
            }
            GroupEvent::Propose { node, .. } => self.propose_for_groups(node),
            GroupEvent::ReadConfirmed { node, call, .. } => self.read_confirmed(node, call),
            GroupEvent::DeleteGroup { group, tries } => self.delete_group(group, tries),
            GroupEvent::Fault => self.group_fault(),
        }
    }

    pub(crate) fn start_coordinator(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        if self.groups.is_some() {
            self.update_coordinator_image(node);
            self.schedule(TICK, SimEvent::Group(GroupEvent::Tick { node, process_id }));
        }
    }

    /// Calls a node's coordinator and performs the actions that it decides on.
    pub(super) fn with_coordinator(
        &mut self,
        node: NodeId,
        act: impl FnOnce(&mut Coordinator, &Context<'_>, &mut Vec<Action>),
    ) {
        let clock = self.clock_of(node);
        let Some(image) = self.image_of(node) else {
            return;
        };
        let Some(host) = self.host(node) else {
            return;
        };
        let cx = host.context(clock, &image);
        let mut out = Vec::new();
        act(&mut host.coordinator, &cx, &mut out);
        for action in out {
            self.perform_group_action(node, action);
        }
    }

    pub(super) fn host(&mut self, node: NodeId) -> Option<&mut GroupHost> {
        self.process_mut(node)?.groups.as_deref_mut()
    }

    pub(super) fn image_of(&self, node: NodeId) -> Option<Arc<MetadataImage>> {
        let process = self.process(node)?;
        Some(Arc::clone(&self.quorum.images[process.image]))
    }

    pub(crate) fn update_coordinator_image(&mut self, node: NodeId) {
        if self.groups.is_none() {
            return;
        }
        self.with_coordinator(node, |coordinator, cx, out| coordinator.take_image(cx, out));
        self.serve_reads(node);
    }

    fn call_arrives(&mut self, id: CallId) {
        let Some(groups) = self.groups.as_mut() else {
            return;
        };
        let Some(call) = groups.calls.get(&id).cloned() else {
            return;
        };
        let request = groups.name_request();
        let group = groups.ids[call.group].clone();
        groups.record_arrival(&call);
        if self.is_connection_reset(&call) {
            return self.reply(id, Reply::Elsewhere(None));
        }
        let node = call.to;
        match call.body {
            CallBody::Beat(beat) => self.member_heartbeat_arrives(node, request, id, beat),
            CallBody::Consumer(member, partial) => {
                if let Some(beat) = self.complete_heartbeat(id, member, partial) {
                    self.member_heartbeat_arrives(node, request, id, beat);
                }
            }
            CallBody::Classic(mut event) => {
                if let ClassicRequest::Join(join) = &mut event {
                    let id = format!("classic-{}", request.0);
                    join.new_id = MemberId::new(&id).expect("a good name");
                }
                let Some(host) = self.host(node) else {
                    return;
                };
                host.requests.insert(request, id);
                self.with_coordinator(node, |coordinator, cx, out| {
                    coordinator.handle_classic_request(cx, request, event, out)
                });
            }
            CallBody::Commit(by, offsets) => self.commit_arrives(node, id, call.group, by, offsets),
            CallBody::Fetch(_) => self.fetch_arrives(node, id, call.group),
            CallBody::Delete => {
                let Some(host) = self.host(node) else {
                    return;
                };
                host.requests.insert(request, id);
                self.with_coordinator(node, |coordinator, cx, out| {
                    coordinator.delete(cx, request, &group, out)
                });
            }
        }
    }

    fn member_heartbeat_arrives(
        &mut self,
        node: NodeId,
        request: RequestId,
        call: CallId,
        beat: Heartbeat,
    ) {
        let Some(host) = self.host(node) else {
            return;
        };
        host.requests.insert(request, call);
        self.with_coordinator(node, |coordinator, cx, out| {
            coordinator.heartbeat(cx, request, beat, out)
        });
    }

    /// The coordinator epoch if the node may act as the group's coordinator, else the reply that refers to
    /// another node. None if the node is down.
    pub(super) fn coordinates(
        &mut self,
        node: NodeId,
        group: usize,
    ) -> Option<Result<quorate_types::CoordinatorEpoch, Reply>> {
        let clock = self.clock_of(node);
        let image = self.image_of(node)?;
        let id = self.groups.as_ref()?.ids[group].clone();
        let host = self.host(node)?;
        let checked = host
            .coordinator
            .ensure_is_coordinator(&host.context(clock, &image), &id);
        Some(checked.map_err(|error| match error {
            GroupError::NotCoordinator { coordinator } => Reply::Elsewhere(coordinator),
            _ => Reply::Elsewhere(None),
        }))
    }

    fn perform_group_action(&mut self, node: NodeId, action: Action) {
        match action {
            Action::AnswerClassic { request, result } => {
                if let Some(call) = self.answered(node, request) {
                    trace!(self, None, "node {node} answers {call:?}: {result:?}");
                    if !self.is_on_connection(call) {
                        self.reply(call, Reply::Classic(result));
                    } else if let Some(reply) = self.classic_response(node, call, result) {
                        self.reply(call, reply);
                    }
                }
            }
            Action::Propose { id, change } => {
                let seen = self
                    .process(node)
                    .map_or(0, |process| self.quorum.log_index(process.image).get());
                if let Some(groups) = &mut self.groups {
                    groups.deletions.propose(&change, seen);
                }
                if let Some(host) = self.host(node) {
                    host.changes.push_back((id, change));
                }
                self.propose_soon(node);
            }
            Action::Answer { request, result } => {
                let Some(call) = self.answered(node, request) else {
                    return;
                };
                match &result {
                    Err(error) => {
                        trace!(self, None, "node {node} refuses {call:?}: {error}");
                        if let GroupError::UnknownMember(member) = error {
                            self.judge_member(node, call, member);
                        }
                    }
                    Ok(answer) => {
                        trace!(self, None, "node {node} answers {call:?}: {}", answer.epoch)
                    }
                }
                if !self.is_on_connection(call) {
                    self.reply(call, Reply::Beat(result));
                } else if let Some(reply) = self.consumer_response(node, call, result) {
                    self.reply(call, reply);
                }
            }
        }
    }

    /// The call of a request that gets its answer.
    fn answered(&mut self, node: NodeId, request: RequestId) -> Option<CallId> {
        let call = self.host(node)?.requests.remove(&request);
        if call.is_none() {
            self.report_violation(None, format!("node {node} answers {request:?} again"));
        }
        call
    }

    /// A member that has joined hears that it is unknown: a final answer (R18).
    fn judge_member(&mut self, node: NodeId, call: CallId, member: &MemberId) {
        let groups = self.groups.as_ref();
        let asked = groups.and_then(|all| all.calls.get(&call));
        let Some(CallBody::Beat(beat)) = asked.map(|sent| sent.body.clone()) else {
            return;
        };
        if let Some(image) = self.image_of(node)
            && beat.epoch > GroupEpoch::ZERO
        {
            let at = image.coordinator(&beat.group);
            let answer = FinalAnswer::Member {
                group: beat.group.clone(),
                member: member.clone(),
            };
            self.prepare_final_answer(node, Tenure::Coordinator(beat.group, at), answer);
        }
    }

    pub(super) fn propose_soon(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        let Some(host) = self.host(node) else {
            return;
        };
        if !std::mem::replace(&mut host.proposal_scheduled, true)
            && let Some(groups) = &mut self.groups
        {
            let wait = us(groups.rng.random_range(0..1_500));
            self.schedule(
                wait,
                SimEvent::Group(GroupEvent::Propose { node, process_id }),
            );
        }
    }

    fn propose_for_groups(&mut self, node: NodeId) {
        let Some(host) = self.host(node) else {
            return;
        };
        host.proposal_scheduled = false;
        let upto = host.changes.len().min(AT_A_TIME);
        let (ids, changes): (Vec<_>, Vec<_>) = host.changes.drain(..upto).unzip();
        let upto = host.commits.len().min(AT_A_TIME);
        let commits: Vec<(CallId, OffsetCommit)> = host.commits.drain(..upto).collect();
        let more = !host.changes.is_empty() || !host.commits.is_empty();
        if !changes.is_empty() {
            let purpose = ProposalPurpose::Groups(GroupProposal::Changes(ids));
            self.propose(node, purpose, None, Command::AlterGroups { changes });
        }
        if !commits.is_empty() {
            let items = commits.iter().map(|(_, commit)| commit.clone()).collect();
            let purpose = ProposalPurpose::Groups(GroupProposal::Commits(commits));
            let command = Command::CommitOffsets { commits: items };
            self.propose(node, purpose, None, command);
        }
        if more {
            self.propose_soon(node);
        }
    }

    /// Handles the outcome of a proposal; none if it is unknown.
    pub(crate) fn groups_proposal_done(
        &mut self,
        node: NodeId,
        proposed: GroupProposal,
        outcome: Option<&Outcome>,
    ) {
        if let Some(groups) = &mut self.groups {
            let has_failed = match (&proposed, outcome) {
                (_, None) => true,
                (GroupProposal::Changes(ids), Some(outcome)) => (0..ids.len() as u32)
                    .any(|number| refused_items(outcome, number).next().is_some()),
                (GroupProposal::Commits(_), Some(_)) => false,
            };
            groups.failed_proposals += u64::from(has_failed);
        }
        match proposed {
            GroupProposal::Changes(ids) => {
                for (number, id) in (0..).zip(ids) {
                    let result = outcome.map_or(ProposalResult::Unknown, |decided| {
                        let code = refused_items(decided, number).next().map(|(_, code)| code);
                        code.map_or(ProposalResult::Applied, ProposalResult::Refused)
                    });
                    self.with_coordinator(node, |coordinator, cx, out| {
                        coordinator.on_proposal_result(cx, id, result, out)
                    });
                }
            }
            GroupProposal::Commits(commits) => {
                for (number, (call, commit)) in (0..).zip(commits) {
                    self.commit_decided(call, number, &commit, outcome);
                }
            }
        }
    }
}
