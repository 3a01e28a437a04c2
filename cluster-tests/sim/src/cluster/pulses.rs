//! Pulses between the nodes: every process runs the production `Pulses`. Also the faults that silence a node, and I32.

use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::{Pulse, Pulses};
use quorate_metadata::{Broker, BrokerState, Command};
use quorate_replication::RequestId;
use quorate_types::{Incarnation, NodeId, TopicPartition};
use rand::RngExt;

use crate::cluster::controller::{TICK, VOTER_COUNT};
use crate::environment::clock::{ms, us};
use crate::environment::network::{BlockRule, Traffic};
use crate::events::SimEvent;
use crate::plan::{PULSE_TIMING, PermanentFault, SESSION_TIMEOUT};
use crate::trace::note;
use crate::world::World;

/// After this time without a change of the brokers, all of them are witnesses (M28).
const CALM_TIME: Duration = ms(SESSION_TIMEOUT.as_millis() as u64 * 4 / 3);

pub(crate) fn new_pulses(node: NodeId, incarnation: Incarnation, clock: Duration) -> Pulses {
    let mut pulses = Pulses::new(node, incarnation, PULSE_TIMING, clock);
    let voters: Vec<NodeId> = (1..=VOTER_COUNT).map(NodeId::new).collect();
    pulses.set_voters(&voters, clock);
    pulses
}

impl World {
    pub(crate) fn schedule_pulses(&mut self, node: NodeId) {
        if self.plan.has_pulses {
            let process_id = self.process_id(node);
            self.schedule(
                PULSE_TIMING.interval,
                SimEvent::SendPulses { node, process_id },
            );
        }
    }

    /// Gives a node's pulses its newest image.
    pub(crate) fn update_pulses(&mut self, node: NodeId) -> Option<&mut Pulses> {
        let clock = self.clock_of(node);
        let process = self.nodes.get_mut(&node)?.process.as_mut()?;
        process
            .pulses
            .take_image(&self.quorum.images[process.image], clock);
        Some(&mut process.pulses)
    }

    pub(crate) fn send_pulses(&mut self, node: NodeId) {
        let clock = self.clock_of(node);
        let Some(due) = self.update_pulses(node).map(|pulses| pulses.tick(clock)) else {
            return;
        };
        self.missed_pulses.on_running(node, self.now);
        let Some(process) = self.process(node) else {
            return;
        };

        let incarnation = process.incarnation;
        let election = process.known_election;
        let has_vanished = |leader| process.pulses.has_leader_vanished(leader, clock);
        if election.term == self.quorum.election.term && election.leader.is_some_and(has_vanished) {
            self.schedule_election();
        }

        for (to, pulse) in due {
            let blocked_until = self
                .network
                .blocked_until(node, to, Traffic::Control, self.now);
            let blocked_for = blocked_until.map_or(Duration::ZERO, |until| until - self.now);
            // A blocked connection delivers late, unless it ends before.
            if blocked_for < SESSION_TIMEOUT {
                let wait = blocked_for + self.draw_stream_delay();
                let event = SimEvent::PulseArrives {
                    node: to,
                    process_id: self.process_id(to),
                    from: node,
                    incarnation,
                    pulse: Box::new(pulse),
                };
                self.schedule(wait, event);
            }
        }
    }

    pub(crate) fn pulse_arrives(
        &mut self,
        node: NodeId,
        from: NodeId,
        incarnation: Incarnation,
        pulse: Pulse,
    ) {
        let clock = self.clock_of(node);
        let Some(pulses) = self.update_pulses(node) else {
            return;
        };
        let sent = (incarnation, pulse.sent);
        let was_silent = pulses.silent_for(from, clock).is_some();
        let Ok(has_new_echo) = pulses.on_pulse(from, incarnation, pulse, clock) else {
            return;
        };

        self.missed_pulses.on_pulse(node, from, sent, self.now);
        if was_silent {
            note!(self, None, "node {node} hears node {from} again");
        }
        self.check_lease(node);
        if has_new_echo {
            self.send_heartbeat(node);
        }
    }

    /// Lets the brokers become witnesses before the faults begin.
    pub(crate) fn warm_up_pulses(&mut self) {
        if self.plan.has_pulses {
            self.run_until(self.now + CALM_TIME);
        }
    }

    pub(crate) fn run_until(&mut self, end: Duration) {
        while self.violation.is_none() && self.run_next_event(end) {}
    }

    /// Freezes a node or cuts links, often for about as long as it takes to be fenced for it.
    pub(crate) fn silence(&mut self, node: NodeId) {
        let time = us(self.rng.random_range(30_000..100_000));
        let until = self.now + time;
        let other = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let kind = self.rng.random_range(0..5);
        let silenced = match kind {
            0 => return self.pause(node, time),
            1 => return self.disconnect(node, until),
            2 => vec![node, other],
            _ => vec![node],
        };

        note!(self, None, "nobody hears {silenced:?} for {time:?}");
        for from in silenced {
            self.network.add(BlockRule {
                from: Some(from),
                to: None,
                traffic: None,
                until,
            });
            if kind == 3 {
                self.network.add(BlockRule {
                    from: None,
                    to: Some(from),
                    traffic: None,
                    until,
                });
            }
        }
    }

    /// I30, for a command that a controller proposes.
    pub(crate) fn check_witnesses(&mut self, controller: NodeId, command: &Command) {
        let Some(process) = self.process(controller) else {
            return;
        };
        let image = Arc::clone(&self.quorum.images[process.image]);
        self.missed_pulses.on_running(controller, self.now);
        if let Err(why) = self
            .missed_pulses
            .check_witnesses(controller, &image, command, self.now)
        {
            self.report_violation(None, why);
        }
    }

    /// I31: a broker that does not know of its fencing for silence has no lease. Call it whenever either may have changed.
    pub(crate) fn check_lease(&mut self, node: NodeId) {
        let Some(index) = self.process(node).and_then(|process| {
            let image = &self.quorum.images[process.image];
            let broker = image
                .broker(node)
                .filter(|broker| broker.incarnation == process.incarnation)?;
            let fenced = self.missed_pulses.last_fencing(node)?;
            (broker.state == BrokerState::Active && image.applied().index < fenced)
                .then_some(fenced)
        }) else {
            return;
        };

        let clock = self.clock_of(node);
        let contact = self
            .process(node)
            .map_or(clock, |process| process.controller_contact);
        if self
            .update_pulses(node)
            .is_some_and(|pulses| clock <= pulses.leased_until(contact))
        {
            let why = format!(
                "I31: node {node} has a lease, but entry {index} has fenced it for silence"
            );
            self.report_violation(None, why);
        }
    }

    /// Whether a node holds its lease (M29).
    pub(crate) fn has_lease(&mut self, node: NodeId) -> bool {
        self.update_pulses(node);
        self.process(node).is_some_and(|process| {
            let contact = process.controller_contact;
            let lease_end = if self.plan.has_pulses {
                process.pulses.leased_until(contact)
            } else {
                contact + PULSE_TIMING.session
            };
            self.clock_of(node) <= lease_end
        })
    }

    /// M29: whether a node accepts a write that does not wait for the followers. If not, it holds or refuses the request.
    pub(crate) fn admit_leader_only_write(
        &mut self,
        node: NodeId,
        to: TopicPartition,
        id: RequestId,
    ) -> bool {
        let clock = self.clock_of(node);
        let has_lease = self.has_lease(node);
        let Some(process) = self.process(node) else {
            return false;
        };
        let contact = process.controller_contact;
        let image = &self.quorum.images[process.image];
        let is_leader = image
            .partition(&to)
            .is_some_and(|registration| registration.leader == Some(node));
        if is_leader && has_lease {
            return true;
        }

        let next = if is_leader && clock <= contact + SESSION_TIMEOUT {
            SimEvent::RequestArrives { id }
        } else {
            SimEvent::ProduceAnswered { id, ok: false }
        };
        self.made_progress = false;
        self.schedule(ms(2), next);
        false
    }

    /// I32: in a healthy cluster, a machine vanishes. It must lose its roles as soon as its observers miss it.
    pub(crate) fn check_failover_time(&mut self) {
        if !self.plan.has_pulses || self.plan.permanent_fault != PermanentFault::None {
            return;
        }
        // Late commands may still change the brokers.
        self.run_until(self.now + SESSION_TIMEOUT);
        let before = Arc::clone(self.quorum.latest());
        let process_ids = self.process_ids();
        self.run_until(self.now + CALM_TIME);
        let brokers = self.quorum.latest().brokers();
        let is_healthy = brokers.ptr_eq(before.brokers())
            && brokers
                .values()
                .all(|broker| broker.state == BrokerState::Active);
        if self.violation.is_some() || !is_healthy {
            return;
        }

        let node = NodeId::new(self.rng.random_range(1..=self.plan.nodes));
        let limits = self
            .nodes
            .values()
            .filter_map(|other| other.process.as_ref()?.pulses.limit(node));
        let limit = limits.max().unwrap_or(SESSION_TIMEOUT);

        note!(self, None, "node {node} vanishes");
        let was_controller = self.quorum.election.leader == Some(node);
        self.plan.permanent_fault = PermanentFault::CutOff(node);
        self.cut_off(node, None);
        // The simulated quorum would apply its proposals, although it reaches no other voter.
        if let Some(process) = self.process_mut(node) {
            process.controller = None;
        }

        // By the slowest clock, the observers miss it, and their next pulses say so.
        let missed_at = self.now + limit * 9 / 8 + PULSE_TIMING.interval * 2;
        let vanished_at = self.now;
        while was_controller
            && self.quorum.election.leader == Some(node)
            && self.run_next_event(missed_at + SESSION_TIMEOUT)
        {}

        // The pulses of the new term arrive, and the controller decides.
        self.run_until(missed_at.max(self.now + PULSE_TIMING.interval) + TICK + ms(8));

        let is_fenced = self
            .quorum
            .latest()
            .broker(node)
            .is_none_or(Broker::is_gone);
        // A process may still have been due to die at its next write. If it has died since the calm began, it is no witness.
        if !is_fenced && self.process_ids() == process_ids {
            let why = format!(
                "I32: node {node} vanished {:?} ago with a limit of {limit:?}, and is not fenced",
                self.now - vanished_at
            );
            self.report_violation(None, why);
        }
    }
}
