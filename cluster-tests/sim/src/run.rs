//! The event loop of a run: takes the next event in simulated time and passes it to the method that
//! handles it.

use std::time::Duration;

use quorate_metadata::MIN_LEVEL;
use quorate_replication::StreamId;
use quorate_types::NodeId;
use rand::RngExt;

use super::events::SimEvent;
use super::trace::note;
use super::world::World;
use crate::cluster::quorum::concerns_only_groups;

impl World {
    /// Runs until the cluster has converged or an invariant is violated. Faults are injected during the first `steps`.
    pub(super) fn run(&mut self, steps: u64) {
        note!(self, None, "{:?} {:?}", self.plan, self.journal_options);
        self.set_wrong_clock();
        self.start_cluster();
        let first_step = self.counts.steps;
        let faulty_steps = steps * self.plan.step_factor;
        self.next_fault_step = first_step + 5;
        self.schedule_recoveries(faulty_steps);

        while self.violation.is_none() && self.counts.steps < first_step + faulty_steps {
            if self.counts.steps >= self.next_fault_step {
                let gap = self.plan.max_fault_gap;
                self.next_fault_step = self.counts.steps + self.rng.random_range(3..=gap);
                self.inject_fault();
            }
            if !self.run_next_event(Duration::MAX) {
                break;
            }
            self.maybe_start_duplicate();
            self.recovery_turn();
        }

        self.counts.steps_with_faults = self.counts.steps - first_step;
        let is_upgraded = self.quorum.latest().feature_level() > MIN_LEVEL;
        self.counts.upgrades = u64::from(self.upgrade.is_some() && is_upgraded);
        self.converge();
        if self.violation.is_none() {
            self.drain_queue();
            self.resume_consumers();
            self.check_latest_values();
            self.read_all_transactions();
            self.restart_consumers();
            self.read_remote_logs();
            self.delete_remote_logs();
        }
        if self.link.is_none() {
            self.check_idle_reconnects();
            self.check_failover_time();
        }
    }

    /// Runs the next event. Returns `false` if none is due by `end`.
    pub(super) fn run_next_event(&mut self, end: Duration) -> bool {
        let Some((at, event)) = self.events.pop(end) else {
            return false;
        };

        self.now = at;
        self.trace.mix(at.as_nanos() as u64);
        self.made_progress = true;
        self.handle(event);
        self.end_killed();
        self.counts.events += 1;
        self.counts.steps += u64::from(self.made_progress);
        true
    }

    fn stream(&self, stream: StreamId) -> Option<(NodeId, NodeId)> {
        let state = self.streams.open.get(&stream)?;
        Some((state.follower, state.leader))
    }

    /// The node that receives an event, and the ID of its process if no other process may receive it.
    fn recipient(&self, event: &SimEvent) -> Option<(NodeId, Option<u64>)> {
        match event {
            SimEvent::ReplicaLoop {
                loop_id,
                process_id,
                ..
            } => Some((loop_id.node, Some(*process_id))),
            SimEvent::Register { node, process_id }
            | SimEvent::Journal {
                node, process_id, ..
            }
            | SimEvent::ProposeIsrChanges { node, process_id }
            | SimEvent::ProposalTimeout {
                node, process_id, ..
            }
            | SimEvent::ImageArrives {
                node, process_id, ..
            }
            | SimEvent::ElectionLearned {
                node, process_id, ..
            }
            | SimEvent::SendHeartbeat { node, process_id }
            | SimEvent::SendPulses { node, process_id }
            | SimEvent::PulseArrives {
                node, process_id, ..
            }
            | SimEvent::HeartbeatAnswered {
                node, process_id, ..
            }
            | SimEvent::ControllerTick {
                node, process_id, ..
            }
            | SimEvent::SchemaRequest {
                node, process_id, ..
            }
            | SimEvent::GiveFinalAnswer {
                node, process_id, ..
            } => Some((*node, Some(*process_id))),
            SimEvent::HeartbeatArrives {
                controller,
                process_id,
                ..
            }
            | SimEvent::ConnectionEnds {
                controller,
                process_id,
                ..
            }
            | SimEvent::ProbeAnswered {
                controller,
                process_id,
                ..
            } => Some((*controller, Some(*process_id))),
            SimEvent::OpenStream {
                follower,
                process_id,
                ..
            } => Some((*follower, Some(*process_id))),
            SimEvent::ProposalAnswered { node, .. } => Some((*node, None)),
            SimEvent::FollowerMessageArrives { stream, .. }
            | SimEvent::HeldMessageArrives { stream }
            | SimEvent::StreamEndReachesLeader { stream }
            | SimEvent::StreamWritable { stream } => Some((self.stream(*stream)?.1, None)),
            SimEvent::LeaderMessageArrives { stream, .. } | SimEvent::BreakStream { stream } => {
                Some((self.stream(*stream)?.0, None))
            }
            SimEvent::RequestArrives { id } => Some((self.recipient_of_request(*id)?, None)),
            SimEvent::Group(event) => self.recipient_of_group_event(event),
            SimEvent::Transaction(event) => {
                Some((self.recipient_of_transaction_event(event)?, None))
            }
            SimEvent::Remote(event) => Some((self.recipient_of_remote_event(event)?, None)),
            SimEvent::Queue(event) => event.process.map(|(node, id)| (node, Some(id))),
            SimEvent::Link(event) => event.process.map(|(node, id)| (node, Some(id))),
            _ => None,
        }
    }

    /// Runs an event. Drops it if its process has ended, and defers it if its process is paused.
    pub(super) fn handle(&mut self, event: SimEvent) {
        if let Some((node, process_id)) = self.recipient(&event) {
            if process_id.is_some_and(|process_id| process_id != self.process_id(node)) {
                self.made_progress = false;
                return;
            }
            if let Some(process) = self.process_mut(node)
                && process.is_paused
            {
                process.stash.push_back(event);
                self.made_progress = false;
                return;
            }
        }

        match event {
            SimEvent::Start { node } => self.start(node),
            SimEvent::Register { node, .. } => self.register(node),
            SimEvent::ReplicaLoop { loop_id, event, .. } => self.handle_loop_event(loop_id, event),
            SimEvent::Resume {
                node,
                process_id,
                pause,
            } if self.process_id(node) == process_id => {
                self.missed_pulses.on_resumed(node, pause, self.now);
                self.resume(node);
            }
            SimEvent::Resume { .. } => {}
            SimEvent::Journal { node, step, .. } => self.run_journal_step(node, step),
            SimEvent::Scrub { node } => self.scrub(node),
            SimEvent::OpenStream { follower, link, .. } => self.open_stream(follower, link),
            SimEvent::HeldMessageArrives { stream } => self.held_message_arrives(stream),
            SimEvent::FollowerMessageArrives { stream, message } => {
                self.follower_message_arrives(stream, message)
            }
            SimEvent::LeaderMessageArrives { stream, message } => {
                self.leader_message_arrives(stream, message)
            }
            SimEvent::BreakStream { stream } => self.break_stream(stream),
            SimEvent::StreamEndReachesLeader { stream } => self.stream_end_reaches_leader(stream),
            SimEvent::StreamWritable { stream } => self.stream_writable(stream),
            SimEvent::CutPower { node } => self.cut_power(node),
            SimEvent::CutPowerEverywhere => self.cut_power_everywhere(),
            SimEvent::FreeDiskSpace { node } => {
                note!(self, None, "node {node}: its disk has free space again");
                self.node(node).disk.set_full(false);
            }
            SimEvent::ProposalArrives(envelope) => {
                self.made_progress = !concerns_only_groups(&envelope);
                self.proposal_arrives(envelope);
            }
            SimEvent::ProposalAnswered {
                node,
                incarnation,
                sequence,
                outcome,
            } => self.proposal_answered(node, incarnation, sequence, *outcome),
            SimEvent::ProposeIsrChanges { node, .. } => self.propose_isr_changes(node),
            SimEvent::ProposalTimeout { node, sequence, .. } => {
                self.made_progress = self.proposal_timed_out(node, sequence);
            }
            SimEvent::ImageArrives { node, index, .. } => {
                let has_groups = self.groups.is_some() || self.queue.is_some();
                self.made_progress = !has_groups || !self.quorum.concerns_only_groups(index);
                self.image_arrives(node, index);
            }
            SimEvent::Elect { term } => {
                if self.quorum.election.term == term {
                    self.elect();
                }
            }
            SimEvent::ElectionLearned { node, election, .. } => {
                self.election_learned(node, election)
            }
            SimEvent::SendHeartbeat { node, .. } => {
                self.send_heartbeat(node);
                self.schedule_heartbeat(node);
            }
            SimEvent::HeartbeatArrives {
                controller,
                connection,
                sent,
                sender_process_id,
                beat,
                ..
            } => self.heartbeat_arrives(controller, connection, sent, sender_process_id, &beat),
            SimEvent::LeadershipConfirmed {
                controller,
                term,
                to,
                process_id,
                sent,
                answer,
            } => self.leadership_confirmed(controller, term, to, process_id, sent, answer),
            SimEvent::HeartbeatAnswered {
                node,
                sent,
                answer,
                applied,
                ..
            } => self.heartbeat_answered(node, sent, &answer, applied),
            SimEvent::SendPulses { node, .. } => {
                self.made_progress = false;
                self.send_pulses(node);
                self.schedule_pulses(node);
            }
            SimEvent::PulseArrives {
                node,
                from,
                incarnation,
                pulse,
                ..
            } => {
                self.made_progress = false;
                self.pulse_arrives(node, from, incarnation, *pulse);
            }
            SimEvent::ConnectionEnds {
                controller,
                connection,
                reset,
                ..
            } => self.connection_ends(controller, connection, reset),
            SimEvent::ProbeArrives {
                controller,
                process_id,
                term,
                probe,
            } => self.probe_arrives(controller, process_id, term, probe),
            SimEvent::ProbeAnswered {
                controller,
                term,
                probe,
                result,
                ..
            } => self.probe_answered(controller, term, &probe, result),
            SimEvent::ControllerTick {
                node,
                process_id,
                term,
            } => {
                self.made_progress = self.controller_tick(node, process_id, term);
            }
            SimEvent::OperatorTurn => self.operator_turn(),
            SimEvent::ChangeSettings => self.change_settings(),
            SimEvent::UpgradeTurn => self.upgrade_turn(),
            SimEvent::InterruptCompaction { node } => self.kill_temporarily(node),
            SimEvent::StopCompaction { topic_id } => self.stop_compaction(topic_id),
            SimEvent::MoveOperatorTurn => self.move_operator_turn(),
            SimEvent::ProducerTurn { client } => self.made_progress = self.producer_turn(client),
            SimEvent::ConsumerTurn => self.made_progress = self.consumer_turn(),
            SimEvent::RequestArrives { id } => self.request_arrives(id),
            SimEvent::RequestTimeout { id } => self.made_progress = self.request_timed_out(id),
            SimEvent::ProduceAnswered { id, ok } => self.answer_arrives(id, ok),
            SimEvent::SendBatch { client, batch_id } => self.send_batch(client, batch_id),
            SimEvent::GiveFinalAnswer {
                node,
                reached,
                unconfirmed,
                ..
            } => {
                self.made_progress = false;
                self.give_final_answer(node, reached, &unconfirmed);
            }
            SimEvent::Transaction(event) => {
                self.made_progress = false;
                self.handle_transaction_event(event);
            }
            SimEvent::Remote(event) => self.handle_remote_event(*event),
            SimEvent::Queue(event) => self.handle_queue_event(event),
            SimEvent::Link(event) => {
                self.made_progress = false;
                event.work.run(self, ());
            }
            SimEvent::SchemaTurn => {
                self.made_progress = false;
                self.schema_turn();
            }
            SimEvent::SchemaRequest { work, .. } => {
                self.made_progress = false;
                work.run(self, ());
            }
            SimEvent::Group(event) => {
                self.made_progress = false;
                self.handle_group_event(event);
            }
        }
    }
}
