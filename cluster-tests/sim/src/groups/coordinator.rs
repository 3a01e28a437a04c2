//! The simulated shell around the production coordinator. It passes in requests, the time, the image and the last
//! contact with the controller, and proposes the changes that the coordinator decides on.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_group::{
    Action, ClassicRequest, CommitPacing, Context, Coordinator, GroupError, Heartbeat,
    ProposalResult, RequestId,
};
use quorate_metadata::{Command, MetadataImage, Outcome};
use quorate_replication::Tenure;
use quorate_types::{CoordinatorEpoch, GroupEpoch, MemberId, NodeId};
use rand::RngExt;

use super::calls::CallBody;
use super::{CallId, GroupEvent, GroupHost, GroupProposal, Reply};
use crate::checks::observation::FinalAnswer;
use crate::cluster::node::ProposalPurpose;
use crate::environment::clock::{ms, us};
use crate::events::SimEvent;
use crate::outcomes::refused_items;
use crate::trace::note;
use crate::world::World;

const TICK_INTERVAL: Duration = ms(10);
/// The maximum number of changes or commits in one proposal.
const MAX_PROPOSAL_ITEMS: usize = 4;

impl World {
    /// Creates the coordinator for a new process. Returns `None` in runs without groups.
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
            commit_pacing: CommitPacing::new(ms(1)),
            reads: Vec::new(),
            proposal_scheduled: false,
        }))
    }

    pub(crate) fn handle_group_event(&mut self, event: GroupEvent) {
        match event {
            GroupEvent::MemberTurn { slot, process_id } => self.member_turn(slot, process_id),
            GroupEvent::StartMember { slot } => self.start_member(slot),
            GroupEvent::RevocationDone {
                slot,
                process_id,
                partition,
            } => self.revocation_done(slot, process_id, partition),
            GroupEvent::Reconciled { slot, process_id } => self.reconciled(slot, process_id),
            GroupEvent::CallArrives { call } => self.call_arrives(call),
            GroupEvent::ReplyArrives { call, reply } => self.reply_arrives(call, reply),
            GroupEvent::Tick { node, process_id } => {
                self.with_coordinator(node, |coordinator, context, actions| {
                    coordinator.tick(context, actions)
                });
                self.schedule(
                    TICK_INTERVAL,
                    SimEvent::Group(GroupEvent::Tick { node, process_id }),
                );
            }
            GroupEvent::Propose { node, .. } => self.propose_for_groups(node),
            GroupEvent::ReadConfirmed { node, call, .. } => self.read_confirmed(node, call),
            GroupEvent::DeleteGroup { group, tries } => self.delete_group(group, tries),
            GroupEvent::Fault => self.inject_group_fault(),
        }
    }

    pub(crate) fn start_coordinator(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        if self.groups.is_some() {
            self.update_coordinator_image(node);
            self.schedule(
                TICK_INTERVAL,
                SimEvent::Group(GroupEvent::Tick { node, process_id }),
            );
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
        let Some(host) = self.group_host(node) else {
            return;
        };

        let context = host.context(clock, &image);
        let mut actions = Vec::new();
        act(&mut host.coordinator, &context, &mut actions);
        for action in actions {
            self.perform_group_action(node, action);
        }
    }

    pub(super) fn group_host(&mut self, node: NodeId) -> Option<&mut GroupHost> {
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
        self.with_coordinator(node, |coordinator, context, actions| {
            coordinator.take_image(context, actions)
        });
        self.serve_reads(node);
    }

    fn call_arrives(&mut self, id: CallId) {
        let Some(groups) = self.groups.as_mut() else {
            return;
        };
        let Some(call) = groups.calls.get(&id).cloned() else {
            return;
        };

        let request = groups.next_request_id();
        let group = groups.ids[call.group].clone();
        groups.record_arrival(&call);
        if self.is_connection_reset(&call) {
            return self.send_reply(id, Reply::NotCoordinator(None));
        }

        let node = call.to;
        match call.body {
            CallBody::Heartbeat(heartbeat) => {
                self.member_heartbeat_arrives(node, request, id, heartbeat)
            }
            CallBody::Consumer(member, partial) => {
                if let Some(heartbeat) = self.complete_heartbeat(id, member, partial) {
                    self.member_heartbeat_arrives(node, request, id, heartbeat);
                }
            }
            CallBody::Classic(mut classic_request) => {
                if let ClassicRequest::Join(join) = &mut classic_request {
                    let id = format!("classic-{}", request.0);
                    join.new_id = MemberId::new(&id).expect("the name is valid");
                }

                let Some(host) = self.group_host(node) else {
                    return;
                };

                host.requests.insert(request, id);
                self.with_coordinator(node, |coordinator, context, actions| {
                    coordinator.handle_classic_request(context, request, classic_request, actions)
                });
            }
            CallBody::Commit(by, offsets) => self.commit_arrives(node, id, call.group, by, offsets),
            CallBody::Fetch(_) => self.fetch_arrives(node, id, call.group),
            CallBody::Delete => {
                let Some(host) = self.group_host(node) else {
                    return;
                };
                host.requests.insert(request, id);
                self.with_coordinator(node, |coordinator, context, actions| {
                    coordinator.delete(context, request, &group, actions)
                });
            }
        }
    }

    fn member_heartbeat_arrives(
        &mut self,
        node: NodeId,
        request: RequestId,
        call: CallId,
        heartbeat: Heartbeat,
    ) {
        let Some(host) = self.group_host(node) else {
            return;
        };
        host.requests.insert(request, call);
        self.with_coordinator(node, |coordinator, context, actions| {
            coordinator.heartbeat(context, request, heartbeat, actions)
        });
    }

    /// Returns the coordinator epoch if the node may act as the group's coordinator, and otherwise a reply that
    /// redirects the caller. Returns `None` if the node is down.
    pub(super) fn check_coordinator(
        &mut self,
        node: NodeId,
        group: usize,
    ) -> Option<Result<CoordinatorEpoch, Reply>> {
        let clock = self.clock_of(node);
        let image = self.image_of(node)?;
        let id = self.groups.as_ref()?.ids[group].clone();
        let host = self.group_host(node)?;
        let result = host
            .coordinator
            .ensure_is_coordinator(&host.context(clock, &image), &id);
        Some(result.map_err(|error| match error {
            GroupError::NotCoordinator { coordinator } => Reply::NotCoordinator(coordinator),
            _ => Reply::NotCoordinator(None),
        }))
    }

    fn perform_group_action(&mut self, node: NodeId, action: Action) {
        match action {
            Action::AnswerClassic { request, result } => {
                if let Some(call) = self.take_pending_call(node, request) {
                    note!(self, None, "node {node} answers {call:?}: {result:?}");
                    if !self.is_on_connection(call) {
                        self.send_reply(call, Reply::Classic(result));
                    } else if let Some(reply) = self.classic_response(node, call, result) {
                        self.send_reply(call, reply);
                    }
                }
            }
            Action::Propose { id, change } => {
                let applied_index = self
                    .process(node)
                    .map_or(0, |process| self.quorum.log_index(process.image).get());
                if let Some(groups) = &mut self.groups {
                    groups.deletions.propose(&change, applied_index);
                }
                if let Some(host) = self.group_host(node) {
                    host.changes.push_back((id, change));
                }
                self.propose_soon(node);
            }
            Action::Answer { request, result } => {
                let Some(call) = self.take_pending_call(node, request) else {
                    return;
                };

                match &result {
                    Err(error) => {
                        note!(self, None, "node {node} refuses {call:?}: {error}");
                        if let GroupError::UnknownMember(member) = error {
                            self.check_unknown_member(node, call, member);
                        }
                    }
                    Ok(answer) => {
                        note!(self, None, "node {node} answers {call:?}: {}", answer.epoch)
                    }
                }

                if !self.is_on_connection(call) {
                    self.send_reply(call, Reply::Heartbeat(result));
                } else if let Some(reply) = self.consumer_response(node, call, result) {
                    self.send_reply(call, reply);
                }
            }
        }
    }

    /// Removes and returns the call that is waiting for the answer to a request.
    fn take_pending_call(&mut self, node: NodeId, request: RequestId) -> Option<CallId> {
        let call = self.group_host(node)?.requests.remove(&request);
        if call.is_none() {
            self.report_violation(None, format!("node {node} answers {request:?} again"));
        }
        call
    }

    /// Treats the answer that a joined member is unknown as a final answer (R18).
    fn check_unknown_member(&mut self, node: NodeId, call: CallId, member: &MemberId) {
        let groups = self.groups.as_ref();
        let request = groups.and_then(|groups| groups.calls.get(&call));
        let Some(CallBody::Heartbeat(heartbeat)) = request.map(|request| request.body.clone())
        else {
            return;
        };

        if let Some(image) = self.image_of(node)
            && heartbeat.epoch > GroupEpoch::ZERO
        {
            let shard = image.coordinator(&heartbeat.group);
            let answer = FinalAnswer::Member {
                group: heartbeat.group.clone(),
                member: member.clone(),
            };
            self.prepare_final_answer(node, Tenure::Coordinator(heartbeat.group, shard), answer);
        }
    }

    pub(super) fn propose_soon(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        let Some(host) = self.group_host(node) else {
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
        let clock = self.clock_of(node);
        let Some(host) = self.group_host(node) else {
            return;
        };

        host.proposal_scheduled = false;
        let count = host.changes.len().min(MAX_PROPOSAL_ITEMS);
        let (ids, changes): (Vec<_>, Vec<_>) = host.changes.drain(..count).unzip();
        let commits = host.take_commits(MAX_PROPOSAL_ITEMS, clock);
        let has_more = !host.changes.is_empty() || !host.commits.is_empty();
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

        if has_more {
            self.propose_soon(node);
        }
    }

    /// Handles the outcome of a proposal, which is `None` if it is unknown.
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
                    let result = match outcome.map(|outcome| refused_items(outcome, number).next())
                    {
                        None => ProposalResult::Unknown,
                        Some(None) => ProposalResult::Applied,
                        Some(Some((_, code))) => ProposalResult::Refused(code),
                    };
                    self.with_coordinator(node, |coordinator, context, actions| {
                        coordinator.on_proposal_result(context, id, result, actions)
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
