//! The event loop of a run: takes the next event in simulated time and passes it to the method that
//! handles it.

use std::time::Duration;

use quorate_replication::{Event, StreamId};
use quorate_types::NodeId;
use rand::Rng;

use super::events::SimEvent;
use super::trace::note;
use super::world::World;
use crate::cluster::quorum::concerns_only_groups;

impl World {
    /// Runs until the cluster has converged or an invariant breaks. Faults strike during the first `steps`.
    pub(super) fn run(&mut self, steps: u64) {
        note!(self, None, "{:?} {:?}", self.plan, self.journal);
        self.set_wrong_clock();
        self.bring_up();
        let begun = self.counts.steps;
        let faulty_steps = steps * self.plan.step_factor;
        self.next_fault = begun + 5;
        self.recoveries_begin(faulty_steps);
        while self.violation.is_none() && self.counts.steps < begun + faulty_steps {
            if self.counts.steps >= self.next_fault {
                let gap = self.plan.fault_gap;
                self.next_fault = self.counts.steps + self.rng.random_range(3..=gap);
                self.inject_fault();
            }
            if !self.run_next_event(Duration::MAX) {
                break;
            }
            self.maybe_start_duplicate();
            self.recovery_turn();
        }
        self.counts.faulty = self.counts.steps - begun;
        self.settle();
        if self.violation.is_none() {
            self.resume_consumers();
            self.check_latest_values();
            self.read_all_transactions();
            self.restart_consumers();
            self.read_remote_logs();
            self.delete_remote_logs();
        }
        self.check_failover_time();
    }

    /// Runs the next event; false if none is due by `end`.
    pub(super) fn run_next_event(&mut self, end: Duration) -> bool {
        let Some((at, event)) = self.queue.pop(end) else {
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

    /// The node that an event is for, and the process number if only that process may take it.
    fn addressee(&self, event: &SimEvent) -> Option<(NodeId, Option<u64>)> {
        match event {
            SimEvent::Register { node, life }
            | SimEvent::Tick { node, life, .. }
            | SimEvent::UnblockReplicaLoop { node, life }
            | SimEvent::Settle { node, life, .. }
            | SimEvent::RunFlush { node, life, .. }
            | SimEvent::CompleteFlush { node, life, .. }
            | SimEvent::Journal { node, life, .. }
            | SimEvent::RunFileWork { node, life, .. }
            | SimEvent::RunCompaction { node, life, .. }
            | SimEvent::RunRepair { node, life, .. }
            | SimEvent::RunRead { node, life, .. }
            | SimEvent::RunDiskStep { node, life, .. }
            | SimEvent::OpenLogs { node, life, .. }
            | SimEvent::DeleteLogs { node, life, .. }
            | SimEvent::ProposeIsrChanges { node, life }
            | SimEvent::ProposalTimeout { node, life, .. }
            | SimEvent::ImageArrives { node, life, .. }
            | SimEvent::ElectionLearned { node, life, .. }
            | SimEvent::SendHeartbeat { node, life }
            | SimEvent::SendPulses { node, life }
            | SimEvent::PulseArrives { node, life, .. }
            | SimEvent::HeartbeatAnswered { node, life, .. }
            | SimEvent::ControllerTick { node, life, .. }
            | SimEvent::GiveFinalAnswer { node, life, .. } => Some((*node, Some(*life))),
            SimEvent::HeartbeatArrives {
                controller, life, ..
            }
            | SimEvent::ConnectionEnds {
                controller, life, ..
            }
            | SimEvent::ProbeAnswered {
                controller, life, ..
            } => Some((*controller, Some(*life))),
            SimEvent::OpenStream { follower, life, .. } => Some((*follower, Some(*life))),
            SimEvent::ProposalAnswered { node, .. } => Some((*node, None)),
            SimEvent::FollowerMessageArrives { stream, .. }
            | SimEvent::HeldMessageArrives { stream }
            | SimEvent::StreamEndReachesLeader { stream }
            | SimEvent::StreamWritable { stream } => Some((self.stream(*stream)?.1, None)),
            SimEvent::LeaderMessageArrives { stream, .. } | SimEvent::BreakStream { stream } => {
                Some((self.stream(*stream)?.0, None))
            }
            SimEvent::RequestArrives { id } => Some((self.addressee_of(*id)?, None)),
            SimEvent::Group(group_event) => self.addressee_in_groups(group_event),
            SimEvent::Transaction(own) => Some((self.addressee_of_transaction(own)?, None)),
            SimEvent::Remote(event) => Some((self.addressee_of_remote(event)?, None)),
            _ => None,
        }
    }

    /// Runs an event. Drops it if its process has ended, and defers it if its process is paused.
    pub(super) fn handle(&mut self, event: SimEvent) {
        if let Some((node, life)) = self.addressee(&event) {
            let now = self.life(node);
            if life.is_some_and(|current| current != now) {
                self.made_progress = false;
                return;
            }
            if let Some(process) = self.process_mut(node)
                && process.paused
            {
                process.stash.push_back(event);
                self.made_progress = false;
                return;
            }
        }
        match event {
            SimEvent::Start { node } => self.start(node),
            SimEvent::Register { node, .. } => self.register(node),
            SimEvent::Tick { node, number, .. } => {
                let current = self.process(node).map(|process| process.tick_number);
                self.made_progress = current == Some(number) && self.tick(node);
            }
            SimEvent::Settle { node, id, .. } => {
                let actions_taken = self.actions_taken;
                self.run_replica(node, id, None);
                self.made_progress = self.actions_taken != actions_taken;
            }
            SimEvent::Resume { node, life, pause } if self.life(node) == life => {
                self.silences.on_resumed(node, pause, self.now);
                self.resume(node);
            }
            SimEvent::Resume { .. } => {}
            SimEvent::UnblockReplicaLoop { node, .. } => self.unblock_replica_loop(node),
            SimEvent::RunFlush {
                node, id, flush, ..
            } => self.run_flush(node, id, flush),
            SimEvent::Journal { node, step, .. } => self.run_journal_step(node, step),
            // A full or failing disk only makes the next start read more.
            SimEvent::RunFileWork { node, work, .. } => {
                if self.process(node).is_some() {
                    drop(work.run());
                }
            }
            SimEvent::RunCompaction {
                node, id, ticket, ..
            } => self.run_compaction(node, id, ticket),
            SimEvent::Scrub { node } => self.scrub(node),
            SimEvent::RunRepair {
                node,
                id,
                ticket,
                sources,
                ..
            } => self.run_repair(node, id, ticket, &sources),
            SimEvent::RunRead {
                node, id, ticket, ..
            } => {
                let done = ticket.run(|_| Box::new(()));
                self.step_replica(node, id, Event::Read(done));
            }
            SimEvent::OpenLogs { node, logs, .. } => self.open_logs(node, logs),
            SimEvent::DeleteLogs { node, ids, .. } => self.delete_logs(node, ids),
            SimEvent::RunDiskStep { node, id, .. } => self.run_disk_step(node, id),
            SimEvent::CompleteFlush {
                node, id, flush, ..
            } => self.complete_flush(node, id, flush),
            SimEvent::OpenStream {
                follower, leader, ..
            } => self.open_stream(follower, leader),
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
            SimEvent::PowerFails { node } => self.power_fails(node),
            SimEvent::PowerFailsEverywhere => self.power_fails_everywhere(),
            SimEvent::DiskHasRoom { node } => {
                note!(self, None, "node {node}: its disk has room again");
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
                self.made_progress =
                    self.groups.is_none() || !self.quorum.concerns_only_groups(index);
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
                sender_life,
                beat,
                ..
            } => self.heartbeat_arrives(controller, connection, sent, sender_life, &beat),
            SimEvent::LeadershipConfirmed {
                controller,
                term,
                to,
                life,
                sent,
                answer,
            } => self.leadership_confirmed((controller, term), (to, life), sent, answer),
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
                node, from, pulse, ..
            } => {
                self.made_progress = false;
                self.pulse_arrives(node, from, *pulse);
            }
            SimEvent::ConnectionEnds {
                controller,
                connection,
                reset,
                ..
            } => self.connection_ends(controller, connection, reset),
            SimEvent::ProbeArrives {
                controller,
                life,
                term,
                probe,
            } => self.probe_arrives(controller, life, term, probe),
            SimEvent::ProbeAnswered {
                controller,
                term,
                probe,
                result,
                ..
            } => self.probe_answered(controller, term, &probe, result),
            SimEvent::ControllerTick { node, life, term } => {
                self.made_progress = self.controller_tick(node, life, term);
            }
            SimEvent::OperatorTurn => self.operator_turn(),
            SimEvent::ChangeSettings => self.change_settings(),
            SimEvent::InterruptCompaction { node } => self.kill_for_a_while(node),
            SimEvent::StopCompaction { topic_id } => self.stop_compaction(topic_id),
            SimEvent::MoverTurn => self.mover_turn(),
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
            SimEvent::Transaction(own) => {
                self.made_progress = false;
                self.transaction_event(own);
            }
            SimEvent::Remote(event) => self.remote_event(*event),
            SimEvent::Group(group_event) => {
                self.made_progress = false;
                self.group_event(group_event);
            }
        }
    }
}
