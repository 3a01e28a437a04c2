//! What the broker's flusher does: flushes in groups, and the journal's checkpoints (J4).

use std::sync::Arc;
use std::time::Duration;

use quorate_log::{CheckpointNeed, FlushTicket};
use quorate_types::{NodeId, TopicPartition};
use rand::Rng;

use crate::cluster::hosted_replica::FlushState;
use crate::environment::clock::{ms, us};
use crate::environment::disk::sync_checkpoint;
use crate::events::{JournalStep, SimEvent};
use crate::trace::note;
use crate::world::World;

impl World {
    /// Runs a flush. If the run uses the journal, the node's other waiting flushes join it.
    pub(crate) fn run_flush(&mut self, node: NodeId, id: TopicPartition, flush: u64) {
        // The disk may have stalled since the flush was scheduled.
        let stalled = self.node(node).stalled_until.saturating_sub(self.now);
        let process_id = self.process_id(node);
        if stalled > Duration::ZERO {
            let runs = SimEvent::RunFlush {
                node,
                process_id,
                id,
                flush,
            };
            return self.schedule(stalled, runs);
        }

        let uses_journal = self.journal_options.capacity_bytes > 0;
        let Some(process) = self.process_mut(node) else {
            return;
        };
        if process.replicas.get(&id).map(|replica| replica.flushes) != Some(flush) {
            return;
        }

        let mut replicas = Vec::new();
        let mut tickets = Vec::new();
        for (other, replica) in &mut process.replicas {
            let joins = |flush: &mut FlushState| {
                matches!(flush, FlushState::ToRun(_)) && (uses_journal || *other == id)
            };
            if let Some(FlushState::ToRun(ticket)) = replica.flush.take_if(joins) {
                replicas.push((*other, replica));
                tickets.push(ticket);
            }
        }

        let results = FlushTicket::run_group(&process.disk, tickets);
        let mut completions = Vec::new();
        for ((id, replica), done) in replicas.into_iter().zip(results) {
            replica.flush = Some(FlushState::Ended(done));
            completions.push(SimEvent::CompleteFlush {
                node,
                process_id,
                id,
                flush: replica.flushes,
            });
        }
        for completion in completions {
            let wait = self.draw_delay();
            self.schedule(wait, completion);
        }
        self.schedule_checkpoint(node);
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
