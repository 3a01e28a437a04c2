//! A broker's side of its session with the controller: registration, heartbeats, controlled shutdown.

use std::sync::Arc;
use std::time::Duration;

use quorate_liveness::{ConnectionId, Heartbeat, HeartbeatAnswer};
use quorate_metadata::{Command, DamagedReplica, RegisterBroker};
use quorate_replication::Input;
use quorate_types::{BrokerEpoch, Endpoint, NodeId, RaftIndex};
use rand::RngExt;

use crate::cluster::node::{ControllerSession, Process, ProposalPurpose};
use crate::environment::clock::ms;
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::plan::Fault;
use crate::trace::note;
use crate::world::World;

impl World {
    /// Proposes the node's registration; a timeout or a refusal schedules the next try.
    pub(crate) fn register(&mut self, node: NodeId) {
        if let Some(register) = self.registration_of(node) {
            let command = Command::RegisterBroker(register);
            self.propose(node, ProposalPurpose::Registration, None, command);
        }
    }

    /// The registration of a process that has none yet.
    pub(crate) fn registration_of(&self, node: NodeId) -> Option<RegisterBroker> {
        let state = self.node(node);
        let process = self
            .process(node)
            .filter(|process| process.epoch.is_none())?;
        let endpoint = Endpoint {
            host: "node".into(),
            port: node.get() as u16,
        };

        let installation = self.installation(node);
        Some(RegisterBroker {
            max_level: installation.max_level,
            topic_defaults: installation.topic_defaults,
            boot: process.directory_state.boot_id(),
            clean_epoch: process.directory_state.clean_shutdown_epoch(),
            seen_index: process.directory_state.seen_index_at_open(),
            was_older_copy: process.directory_state.was_older_copy(),
            damaged: process.damaged.clone(),
            replica_loops: process.loop_count,
            ..RegisterBroker::new(node, state.directory, process.incarnation, endpoint)
        })
    }

    pub(crate) fn on_registered(&mut self, node: NodeId, epoch: BrokerEpoch) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let process_id = process.process_id;
        let seen = RaftIndex::new(epoch.get());
        if let Err(error) = process.directory_state.note_seen(seen) {
            note!(self, None, "node {node} takes no part yet: {error}");
            return self.schedule(ms(10), SimEvent::Register { node, process_id });
        }
        process.epoch = Some(epoch);

        // The host clears the marks of the logs that it has. If the topic was deleted, a power loss may bring the directory
        // back with its mark.
        for DamagedReplica { partition, .. } in std::mem::take(&mut process.damaged) {
            let is_hosted = self.published(node, partition).is_some();
            if !is_hosted && self.quorum.latest().partition(&partition).is_some() {
                self.damage_marks.remove(&(node, partition));
            }
        }

        let state = self.node_mut(node);
        state.seen = seen;
        state.has_replaced_disk = false;
        state.may_have_damage_mark = state.has_failed_sync;
        for loop_id in self.loops_of(node) {
            self.deliver(loop_id, Input::Registered(epoch));
        }
        self.continue_rolling_restart(node);
    }

    /// A node's metadata store has applied the entries up to this position.
    pub(crate) fn image_arrives(&mut self, node: NodeId, index: usize) {
        let image = Arc::clone(&self.quorum.images[index]);
        if self.process(node).is_some() && self.refuses_level(node, &image) {
            self.kill(node);
            return self.start_later(node);
        }
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if index <= process.image {
            return;
        }
        process.image = index;

        if let Some(epoch) = process.epoch
            && image
                .broker(node)
                .is_some_and(|broker| broker.epoch > epoch)
        {
            note!(self, None, "node {node} was registered by another process");
            self.kill(node);
            return self.start_later(node);
        }

        self.update_controller_contact(node);
        self.update_controller_image(node, &image);
        self.deliver_image(node, index);
        self.report_progress(node);
        self.update_coordinator_image(node);
        self.notify_queue_driver(node, None);
        self.update_link_tasks(node);
    }

    /// Acts like an impatient operator, who stops more nodes as soon as a restarted one has registered.
    fn continue_rolling_restart(&mut self, restarted: NodeId) {
        let is_possible =
            self.plan.faults.contains(&Fault::Shutdown) && self.process_id(restarted) > 1;
        if !is_possible || self.is_converging || !self.rng.random_bool(0.4) {
            return;
        }

        for node in self.node_ids() {
            if node != restarted && self.rng.random_bool(0.7) {
                self.begin_shutdown(node);
            }
        }
    }

    pub(crate) fn schedule_heartbeat(&mut self, node: NodeId) {
        let process_id = self.process_id(node);
        let pause = self.plan.heartbeat_interval.as_micros() as u64;
        let wait = Duration::from_micros(self.rng.random_range(pause / 2..pause));
        self.schedule(wait, SimEvent::SendHeartbeat { node, process_id });
    }

    /// Sends a heartbeat to the node that the process believes to be the active controller.
    pub(crate) fn send_heartbeat(&mut self, node: NodeId) {
        let Some(process) = self.process(node) else {
            return;
        };
        let (Some(epoch), Some(controller)) = (process.epoch, process.known_election.leader) else {
            return;
        };

        let applied = self.quorum.log_index(process.image);
        let controller_process_id = self.process_id(controller);
        let is_current = |session: &ControllerSession| {
            session.controller == controller
                && session.controller_process_id == controller_process_id
        };
        let session = process.session.filter(is_current);
        if controller_process_id == 0
            || session.is_none()
                && !self
                    .network
                    .can_connect(node, controller, Traffic::Control, self.now)
        {
            return;
        }

        let session = session.unwrap_or_else(|| {
            self.last_connection += 1;
            ControllerSession {
                controller,
                controller_process_id,
                connection: ConnectionId(self.last_connection),
            }
        });

        let now = self.now;
        let sent = self.clock_of(node);
        let wall = self.node(node).clock.wall(now);
        let stalled_for = self.stalled_for(node);
        let insists = self.shutdowns.insists(epoch, now);
        let blocked_until = self
            .network
            .blocked_until(node, controller, Traffic::Control, now);
        let Some(process) = self.process_mut(node) else {
            return;
        };

        process.session = Some(session);
        let beat = Heartbeat {
            node,
            incarnation: process.incarnation,
            broker_epoch: Some(epoch),
            applied,
            wants_shutdown: process.wants_shutdown,
            insists,
            ready: applied.get() >= epoch.get(),
            stalled_for,
            clock: Some(process.timekeeper.reading(sent, wall)),
        };
        let sender_process_id = process.process_id;

        // A blocked connection delivers late, unless it ends before.
        let wait = blocked_until.map_or(Duration::ZERO, |until| until - now) + self.draw_delay();
        let event = SimEvent::HeartbeatArrives {
            controller,
            process_id: controller_process_id,
            connection: session.connection,
            sent,
            sender_process_id,
            beat,
        };
        self.schedule(wait, event);
    }

    pub(crate) fn heartbeat_answered(
        &mut self,
        node: NodeId,
        sent: Duration,
        answer: &HeartbeatAnswer,
        applied: usize,
    ) {
        self.update_cluster_time(node, answer.cluster_time, sent);
        let Some(process) = self.process_mut(node) else {
            return;
        };
        process.early_answers.push_back((sent, applied));
        let must_stop = answer.may_stop && process.wants_shutdown;
        self.update_controller_contact(node);

        if must_stop {
            if self.is_blocked(node) {
                // A blocked replica loop cannot close its logs.
                self.kill(node);
                self.start_later(node);
            } else {
                self.stop_cleanly(node);
            }
        }
    }

    /// As in the broker, a response counts as contact only once the node's image has reached the one
    /// that the controller had.
    pub(crate) fn update_controller_contact(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        while let Some((sent, needed)) = process.early_answers.front().copied()
            && needed <= process.image
        {
            process.controller_contact = process.controller_contact.max(sent);
            process.early_answers.pop_front();
            if let Some(host) = &mut process.groups {
                host.record_contact(sent);
            }
        }
        self.check_lease(node);
    }

    /// Sends a heartbeat at once when the image reaches the registration, and after each image while a
    /// shutdown waits.
    pub(crate) fn report_progress(&mut self, node: NodeId) {
        let Some(process) = self.process(node) else {
            return;
        };
        let applied = self.quorum.log_index(process.image);
        let has_reached_registration = process.epoch.map(BrokerEpoch::get) == Some(applied.get());
        if has_reached_registration || process.wants_shutdown {
            self.send_heartbeat(node);
        }
    }

    /// Closes the connection of a process that has ended. After a power loss the controller hears nothing.
    pub(crate) fn end_session(&mut self, node: NodeId, process: &Process) {
        if let Some(session) = process.session
            && !self.node(node).is_powered_off
        {
            self.connection_breaks(node, session);
        }
    }

    fn connection_breaks(&mut self, node: NodeId, session: ControllerSession) {
        let controller = session.controller;
        let is_reachable = self
            .network
            .can_connect(node, controller, Traffic::Control, self.now);
        if is_reachable {
            let wait = self.draw_delay();
            let event = SimEvent::ConnectionEnds {
                controller,
                process_id: session.controller_process_id,
                connection: session.connection,
                reset: true,
            };
            self.schedule(wait, event);
        }
    }

    /// Resets a node's connection to the controller while both ends live.
    pub(crate) fn reset_session(&mut self, node: NodeId) {
        let session = self
            .process_mut(node)
            .and_then(|process| process.session.take());
        if let Some(session) = session {
            note!(
                self,
                None,
                "node {node}: the connection to its controller is reset"
            );
            self.connection_breaks(node, session);
        }
    }

    pub(crate) fn begin_shutdown(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let Some(epoch) = process.epoch else {
            return;
        };

        process.wants_shutdown = true;
        let process_id = process.process_id;
        let patience = ms(self.rng.random_range(0..300));
        self.shutdowns.on_request(epoch, self.now + patience);
        note!(self, None, "node {node} asks to stop");
        self.schedule(ms(1), SimEvent::SendHeartbeat { node, process_id });
    }
}
