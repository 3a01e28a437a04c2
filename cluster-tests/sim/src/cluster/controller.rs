//! Controllers: the elected node runs the production `Liveness`. A former active controller continues in its
//! old term until it hears of the next election.

use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::{
    Action, ConnectionId, Heartbeat, HeartbeatAnswer, Liveness, Probe, ProbeResult,
};
use quorate_metadata::MetadataImage;
use quorate_types::{NodeId, Term};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::node::{ActiveController, ProposalPurpose};
use crate::cluster::planning::Planning;
use crate::cluster::quorum::{Delivery, Election};
use crate::environment::clock::ms;
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

/// Nodes 1 to 3 can be elected leader of the quorum.
pub(crate) const VOTER_COUNT: u32 = 3;
pub(crate) const TICK: Duration = ms(12);
const PROBE_TIMEOUT: Duration = ms(15);

impl World {
    /// Elects a leader of the quorum among the running controllers.
    pub(crate) fn elect(&mut self) {
        let is_up = |node: &NodeId| {
            let process = self.process(*node).filter(|process| !process.is_paused);
            process.is_some() && !self.is_cut_off(*node)
        };
        let controllers = (1..=VOTER_COUNT).map(NodeId::new);
        let candidates: Vec<NodeId> = controllers.filter(is_up).collect();
        let Some(leader) = candidates.choose(&mut self.rng).copied() else {
            return self.schedule_election();
        };

        self.quorum.election = Election {
            term: self.quorum.election.term.next(),
            leader: Some(leader),
        };
        let election = self.quorum.election;
        note!(
            self,
            None,
            "the quorum's term {}: node {leader} leads",
            election.term
        );

        let mut image = MetadataImage::clone(self.quorum.latest());
        image.apply_blank(self.quorum.next_log_id());
        self.publish(image);

        for node in self.node_ids() {
            let process_id = self.process_id(node);
            if process_id == 0 {
                continue;
            }

            // A former leader may keep believing that it leads.
            let is_late = !self.is_converging && self.rng.random_bool(0.25);
            let wait = if is_late {
                ms(self.rng.random_range(1..120))
            } else {
                self.draw_delay()
            };
            self.schedule(
                wait,
                SimEvent::ElectionLearned {
                    node,
                    process_id,
                    election,
                },
            );
        }
    }

    /// Schedules an election, which is skipped if the term has changed by then.
    pub(crate) fn schedule_election(&mut self) {
        let term = self.quorum.election.term;
        let wait = ms(self.rng.random_range(2..40));
        self.schedule(wait, SimEvent::Elect { term });
    }

    /// A process hears of an election. The elected node becomes the active controller.
    pub(crate) fn election_learned(&mut self, node: NodeId, election: Election) {
        let timing = self.plan.liveness;
        let clock = self.clock_of(node);
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if election.term <= process.known_election.term {
            return;
        }

        let previous = std::mem::replace(&mut process.known_election, election);
        process.controller = None;
        if election.leader != Some(node) {
            return self.send_heartbeat(node);
        }

        let process_id = process.process_id;
        let index = process.image;
        let image = Arc::clone(&self.quorum.images[index]);
        let mut liveness = Liveness::new(timing, Arc::clone(&image), clock);
        let mut actions = Vec::new();
        let term = election.term;
        note!(
            self,
            None,
            "node {node} is the active controller of term {term}"
        );

        // The process of the former leader is gone: that is why there was an election.
        if let Some(old_leader) = previous.leader.filter(|old_leader| *old_leader != node)
            && self.process(old_leader).is_none()
            && !self.node(old_leader).is_powered_off
            && let Some(broker) = image.broker(old_leader)
        {
            liveness.on_process_gone(old_leader, broker.epoch, clock, &mut actions);
        }

        if let Some(process) = self.process_mut(node) {
            process.controller = Some(ActiveController {
                term,
                liveness,
                planning: Planning::new(),
            });
        }
        self.perform_liveness_actions(node, term, actions);
        self.schedule(
            TICK,
            SimEvent::ControllerTick {
                node,
                process_id,
                term,
            },
        );
        self.send_heartbeat(node);
    }

    pub(crate) fn update_controller_image(&mut self, node: NodeId, image: &Arc<MetadataImage>) {
        let clock = self.clock_of(node);
        if let Some(active) = self
            .process_mut(node)
            .and_then(|process| process.controller.as_mut())
        {
            active.liveness.take_image(Arc::clone(image), clock);
        }
    }

    fn active(&mut self, node: NodeId, term: Term) -> Option<&mut ActiveController> {
        let active = self.process_mut(node)?.controller.as_mut();
        active.filter(|active| active.term == term)
    }

    /// Returns whether `Liveness` decided on an action.
    pub(crate) fn controller_tick(&mut self, node: NodeId, process_id: u64, term: Term) -> bool {
        let clock = self.clock_of(node);
        self.update_pulses(node);
        let image = self.process(node).map_or(0, |process| process.image);
        // A real controller is active only when it has applied the first entry of its term.
        let is_current = self.quorum.images[image].applied().term == term;
        let Some(process) = self.process_mut(node) else {
            return false;
        };
        let Some(active) = process
            .controller
            .as_mut()
            .filter(|active| active.term == term)
        else {
            return false;
        };

        let mut actions = Vec::new();
        if is_current {
            active
                .liveness
                .check_pulses(&process.pulses, clock, &mut actions);
        }
        active.liveness.tick(clock, &mut actions);

        let has_acted = !actions.is_empty();
        self.perform_liveness_actions(node, term, actions);
        if is_current && self.plan.has_moves {
            self.run_planner(node, term);
        }
        self.schedule(
            TICK,
            SimEvent::ControllerTick {
                node,
                process_id,
                term,
            },
        );
        has_acted
    }

    pub(crate) fn heartbeat_arrives(
        &mut self,
        controller: NodeId,
        connection: ConnectionId,
        sent: Duration,
        sender_process_id: u64,
        beat: &Heartbeat,
    ) {
        // An earlier fault may have held it back.
        if self.is_cut_off(beat.node) && beat.node != controller {
            return;
        }

        let clock = self.clock_of(controller);
        let image = self.process(controller).map_or(0, |process| process.image);
        let applied_term = self.quorum.images[image].applied().term;
        let voters = (1..=VOTER_COUNT).map(NodeId::new);
        let voters = voters
            .map(|node| (node, self.node(node).directory))
            .collect();
        let process = self.process_mut(controller);
        let Some(active) = process.and_then(|process| process.controller.as_mut()) else {
            return;
        };
        // A real controller has applied the entries of earlier terms, so it knows the shutdowns that they began.
        if beat.wants_shutdown && applied_term < active.term {
            return;
        }

        active.liveness.set_voters(voters);
        let mut actions = Vec::new();
        let answer = active
            .liveness
            .heartbeat(connection, beat, clock, &mut actions);
        let term = active.term;
        self.perform_liveness_actions(controller, term, actions);
        if answer.must_withhold {
            return;
        }

        // The answer is sent only if the quorum confirms that this controller still leads.
        let wait = self.quorum_wait() + self.draw_delay();
        let event = SimEvent::LeadershipConfirmed {
            controller,
            term,
            to: beat.node,
            process_id: sender_process_id,
            sent,
            answer,
        };
        self.schedule(wait, event);
    }

    pub(crate) fn leadership_confirmed(
        &mut self,
        controller: NodeId,
        term: Term,
        to: NodeId,
        process_id: u64,
        sent: Duration,
        answer: HeartbeatAnswer,
    ) {
        let is_leader = self.quorum.election.leader == Some(controller)
            && self.quorum.election.term == term
            && self.now >= self.quorum.available_at
            && self.active(controller, term).is_some();
        let is_reachable = self
            .network
            .blocked_until(controller, to, Traffic::Control, self.now)
            .is_none();

        if is_leader && is_reachable {
            let wait = self.draw_delay();
            let event = SimEvent::HeartbeatAnswered {
                node: to,
                process_id,
                sent,
                answer,
                applied: self.quorum.index(),
            };
            self.schedule(wait, event);
        }
    }

    pub(crate) fn connection_ends(
        &mut self,
        controller: NodeId,
        connection: ConnectionId,
        reset: bool,
    ) {
        let clock = self.clock_of(controller);
        let process = self.process_mut(controller);
        if let Some(active) = process.and_then(|process| process.controller.as_mut()) {
            active.liveness.connection_ended(connection, reset, clock);
        }
    }

    fn perform_liveness_actions(&mut self, node: NodeId, term: Term, actions: Vec<Action>) {
        let process_id = self.process_id(node);
        for action in actions {
            match action {
                Action::Probe(probe) => {
                    let wait = self.draw_delay();
                    let event = SimEvent::ProbeArrives {
                        controller: node,
                        process_id,
                        term,
                        probe: Box::new(probe),
                    };
                    self.schedule(wait, event);
                }
                Action::Propose {
                    node: about,
                    command,
                } => {
                    self.check_witnesses(node, &command);
                    let image = self.process(node).map_or(0, |process| process.image);
                    self.shutdowns.on_proposal(&command, image);
                    self.propose(
                        node,
                        ProposalPurpose::Controller(term, about),
                        Some(term),
                        command,
                    );
                }
            }
        }
    }

    /// Probes a node; an unreachable or powered-off one stays silent.
    pub(crate) fn probe_arrives(
        &mut self,
        controller: NodeId,
        process_id: u64,
        term: Term,
        probe: Box<Probe>,
    ) {
        let to = probe.node;
        let is_reachable = self
            .network
            .can_connect(controller, to, Traffic::Control, self.now);
        let result = match self.process(to) {
            _ if !is_reachable || self.node(to).is_powered_off => ProbeResult::Silent,
            None => ProbeResult::Refused,
            Some(process) if process.is_paused => ProbeResult::Silent,
            Some(process) => ProbeResult::Alive {
                node: to,
                incarnation: process.incarnation,
            },
        };

        let wait = match result {
            ProbeResult::Silent => PROBE_TIMEOUT,
            _ => self.draw_delay(),
        };
        let event = SimEvent::ProbeAnswered {
            controller,
            process_id,
            term,
            probe,
            result,
        };
        self.schedule(wait, event);
    }

    pub(crate) fn probe_answered(
        &mut self,
        controller: NodeId,
        term: Term,
        probe: &Probe,
        result: ProbeResult,
    ) {
        let clock = self.clock_of(controller);
        if let Some(active) = self.active(controller, term) {
            let mut actions = Vec::new();
            active
                .liveness
                .on_probe_result(probe, result, clock, &mut actions);
            self.perform_liveness_actions(controller, term, actions);
        }
    }

    pub(crate) fn controller_proposal_done(
        &mut self,
        node: NodeId,
        term: Term,
        about: Option<NodeId>,
    ) {
        if let Some(active) = self.active(node, term) {
            active.liveness.on_proposal_done(about);
        }
    }

    /// Fences a broker although it is healthy.
    pub(crate) fn fence_live_broker(&mut self, node: NodeId) {
        let Some(epoch) = self.quorum.latest().broker(node).map(|broker| broker.epoch) else {
            return;
        };
        let cause = "by mistake".to_owned();
        let command = quorate_metadata::Command::FenceBroker { node, epoch, cause };
        let delivery = Delivery::draw(&mut self.rng, 0.3);
        self.propose_as_operator(command, delivery);
    }
}
