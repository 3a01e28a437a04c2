//! What the broker's flusher does: flushes in groups, and the journal's checkpoints (J4).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::{CheckpointNeed, FlushTicket};
use quorate_replication::Event;
use quorate_types::NodeId;
use rand::RngExt;

use crate::cluster::loop_state::FlushState;
use crate::environment::clock::{ms, us};
use crate::environment::disk::sync_checkpoint;
use crate::events::{JournalStep, LoopEvent, LoopId, SimEvent};
use crate::trace::note;
use crate::world::World;

impl World {
    /// Starts the flushes that the host has added since the last call.
    pub(super) fn submit_flushes(&mut self, loop_id: LoopId) {
        let node = loop_id.node;
        let flushes = self.replica_loop(loop_id).map(|it| &mut it.next_flushes);
        for (id, ticket) in flushes.map(std::mem::take).unwrap_or_default() {
            let wait = self.remaining_stall(node) + self.draw_delay();
            let Some(process) = self.process_mut(node) else {
                return;
            };
            process.last_flush += 1;
            let number = process.last_flush;
            let flush = (id, FlushState::Waiting(ticket));
            process.flushes.insert(number, flush);
            self.schedule_for_loop(loop_id, wait, LoopEvent::RunFlush(number));
        }
    }

    /// Runs a flush. If the run uses the journal, the waiting flushes of all the node's loops join it.
    pub(super) fn run_flush(&mut self, loop_id: LoopId, number: u64) {
        let node = loop_id.node;
        // The disk may have stalled since the flush was scheduled.
        let stall = self.remaining_stall(node);
        if stall > Duration::ZERO {
            return self.schedule_for_loop(loop_id, stall, LoopEvent::RunFlush(number));
        }

        let uses_journal = self.journal_options.capacity_bytes > 0;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let flushes = &mut process.flushes;
        if !matches!(flushes.get(&number), Some((_, FlushState::Waiting(_)))) {
            return;
        }

        let mut members = Vec::new();
        let mut tickets = Vec::new();
        for (other, (id, state)) in std::mem::take(flushes) {
            match state {
                FlushState::Waiting(ticket) if uses_journal || other == number => {
                    members.push((other, id));
                    tickets.push(ticket);
                }
                state => drop(flushes.insert(other, (id, state))),
            }
        }

        let results = FlushTicket::run_group(&process.disk, tickets);
        for ((number, id), done) in members.iter().zip(results) {
            flushes.insert(*number, (*id, FlushState::Done(done)));
        }
        for (number, _) in members {
            let wait = self.draw_delay();
            self.schedule_for_loop(loop_id, wait, LoopEvent::ReportFlush(number));
        }
        self.schedule_checkpoint(node);
    }

    /// Passes the result of a flush to the loop of its partition. Runs the flush if it is still waiting.
    pub(super) fn report_flush(&mut self, node: NodeId, number: u64) {
        let process = self.process_mut(node);
        let Some((id, state)) = process.and_then(|it| it.flushes.remove(&number)) else {
            return;
        };
        let done = match state {
            FlushState::Waiting(ticket) => ticket.run(),
            FlushState::Done(done) => done,
        };
        self.deliver_event(node, id, Event::Flushed(done));
    }

    fn schedule_checkpoint(&mut self, node: NodeId) {
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let longest_wait = match process.disk.checkpoint_need() {
            _ if process.is_checkpointing => return,
            CheckpointNeed::None => return,
            CheckpointNeed::Soon => ms(60),
            CheckpointNeed::Urgent => ms(2),
        };
        process.is_checkpointing = true;
        self.schedule_journal_step(node, longest_wait, JournalStep::BeginCheckpoint);
    }

    fn schedule_journal_step(&mut self, node: NodeId, longest_wait: Duration, step: JournalStep) {
        let process_id = self.process_id(node);
        let wait = us(self
            .journal_rng
            .random_range(0..longest_wait.as_micros() as u64));
        self.schedule(
            wait,
            SimEvent::Journal {
                node,
                process_id,
                step,
            },
        );
    }

    pub(crate) fn run_journal_step(&mut self, node: NodeId, step: JournalStep) {
        self.made_progress = false;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        let disk = Arc::clone(&process.disk);
        match step {
            JournalStep::BeginCheckpoint => {
                let next = JournalStep::SyncCheckpoint(disk.begin_checkpoint());
                self.schedule_journal_step(node, ms(5), next);
            }
            JournalStep::SyncCheckpoint(checkpoint) => {
                if sync_checkpoint(&disk, checkpoint).is_ok() {
                    self.schedule_journal_step(node, ms(5), JournalStep::SealCheckpoint);
                }
            }
            JournalStep::SealCheckpoint => {
                process.is_checkpointing = false;
                self.counts.journal_checkpoints += u64::from(disk.seal_checkpoint().is_ok());
                self.schedule_checkpoint(node);
            }
            JournalStep::StopNode => {
                note!(self, None, "node {node} stops: {:?}", disk.failure());
                self.kill(node);
                self.start_later(node);
            }
        }
    }

    /// Stops a node whose journal has failed (J7). Like a real node, it keeps running for a moment.
    pub(crate) fn notice_journal_failure(&mut self, node: NodeId) {
        if let Some(process) = self.process_mut(node)
            && process.disk.failure().is_some()
            && !std::mem::replace(&mut process.has_journal_failed, true)
        {
            self.schedule_journal_step(node, ms(20), JournalStep::StopNode);
        }
    }
}
