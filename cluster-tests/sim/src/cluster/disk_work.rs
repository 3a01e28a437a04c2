//! The disk work that runs beside the replica loops (S1), and processes that are killed in the middle of it.

use std::ops::Range;
use std::time::Duration;

use quorate_log::{
    Compacted, CompactionTicket, Copied, Damage, LogReader, OffsetMap, RepairError, RepairTicket,
};
use quorate_replication::{DiskJob, DiskJobDone, Event, Input};
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::RngExt;

use crate::cluster::loop_state::DiskJobState;
use crate::environment::disk::NodeDisk;
use crate::environment::network::Traffic;
use crate::events::{LoopEvent, LoopId};
use crate::trace::note;
use crate::world::World;

/// The number of keys that a compaction pass can track. A topic has more, so that some passes do not reach their end.
const COMPACTED_KEYS: usize = 7;

/// Checks the closed segments of a log.
fn first_damage(log: &LogReader<NodeDisk>) -> Option<Damage> {
    let mut last = None;
    loop {
        match log.check_segment_after(last, |_| true) {
            Ok(None) => return None,
            Ok(next) => last = next,
            Err(error) => return error.damage(),
        }
    }
}

impl World {
    /// How much longer no sync completes on the node's disk.
    pub(super) fn remaining_stall(&self, node: NodeId) -> Duration {
        self.node(node).stalled_until.saturating_sub(self.now)
    }

    pub(super) fn start_disk_job(&mut self, loop_id: LoopId, job: DiskJob<NodeDisk>) {
        let node = loop_id.node;
        let mut wait = self.draw_delay();
        if let DiskJob::Step(id, _) = &job {
            wait += self.remaining_stall(node);
            if let Some(replica) = self.published_mut(node, *id) {
                replica.tick_due_at = None;
            }
        }

        let Some(replica_loop) = self.replica_loop(loop_id) else {
            return;
        };
        replica_loop.last_disk_job += 1;
        let number = replica_loop.last_disk_job;
        let job = DiskJobState::Waiting(job);
        replica_loop.disk_jobs.insert(number, job);
        self.schedule_for_loop(loop_id, wait, LoopEvent::RunDiskJob(number));
    }

    /// Runs a job. Readers see its changes to the logs before the host receives its result.
    pub(super) fn run_disk_job(&mut self, loop_id: LoopId, number: u64) {
        let Some(done) = self.finish_disk_job(loop_id, number) else {
            return;
        };
        if let Some(replica_loop) = self.replica_loop(loop_id) {
            let job = DiskJobState::Done(done);
            replica_loop.disk_jobs.insert(number, job);
        }

        let wait = self.draw_delay();
        self.schedule_for_loop(loop_id, wait, LoopEvent::ReportDiskJob(number));
    }

    pub(super) fn report_disk_job(&mut self, loop_id: LoopId, number: u64) {
        if let Some(done) = self.finish_disk_job(loop_id, number) {
            self.deliver(loop_id, Input::DiskJobDone(done));
        }
    }

    /// Removes a job and returns its result. Runs the job if it is still waiting.
    pub(super) fn finish_disk_job(
        &mut self,
        loop_id: LoopId,
        number: u64,
    ) -> Option<DiskJobDone<NodeDisk>> {
        let job = match self.replica_loop(loop_id)?.disk_jobs.remove(&number)? {
            DiskJobState::Waiting(job) => job,
            DiskJobState::Done(done) => return Some(done),
        };

        let node = loop_id.node;
        let mut before_step = None;
        let mut cleared_paths = Vec::new();
        match &job {
            DiskJob::Step(id, step) => {
                before_step = Some(self.before_disk_step(node, *id, &step.0, &step.1));
            }
            DiskJob::ClearDamageMarks(paths) => cleared_paths.clone_from(paths),
            DiskJob::Open(..) | DiskJob::Delete(..) => {}
        }

        let process = self.process(node)?;
        let done = job.run(&process.directory_state, self.clocks_of(node, process));

        match (&done, before_step) {
            (DiskJobDone::Stepped(id, replica, actions), Some(before)) => {
                self.check_disk_step(node, *id, replica, &before);
                self.check_step(node, *id, replica, actions);
            }
            (DiskJobDone::Opened(ids, Ok(results)), _) => {
                for (id, result) in ids.iter().zip(results) {
                    if let Ok((_, report)) = result
                        && let Some(why) = &report.damaged
                    {
                        self.record_damage(node, *id, why);
                    }
                }
            }
            (DiskJobDone::DamageMarksCleared, _) => self.forget_damage_marks(node, &cleared_paths),
            _ => {}
        }
        Some(done)
    }

    /// Records that the damage marks in these directories are gone, unless the disk may have failed to remove them.
    fn forget_damage_marks(&mut self, node: NodeId, paths: &[String]) {
        if self.is_dying(node) || self.node(node).has_failed_sync {
            return;
        }

        for id in self.hosted_partitions(node) {
            let replica = self.published(node, id);
            if replica.is_some_and(|replica| paths.contains(&replica.path)) {
                self.damage_marks.remove(&(node, id));
            }
        }
    }

    /// Checks the closed segments of a node's logs (R13).
    pub(crate) fn scrub(&mut self, node: NodeId) {
        for id in self.hosted_partitions(node) {
            let replica = self.published(node, id);
            if let Some(damage) = replica.and_then(|replica| first_damage(&replica.reader)) {
                note!(self, Some(id), "node {node} finds damage: {damage:?}");
                self.deliver_event(node, id, Event::Unreadable(damage));
            }
        }
    }

    pub(super) fn run_compaction(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        ticket: CompactionTicket<NodeDisk>,
    ) {
        let log = ticket.log();
        let result = ticket.run(OffsetMap::new(COMPACTED_KEYS), || true);
        let result = result.map(|compacted| compacted.is_some());
        note!(
            self,
            Some(id),
            "node {node} has compacted its log: {result:?}"
        );
        self.deliver_event(node, id, Event::Compacted { log, result });
    }

    /// Repairs a damaged segment with batches from other nodes (R13).
    pub(super) fn run_repair(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        ticket: RepairTicket<NodeDisk>,
        sources: &[NodeId],
    ) {
        let log = ticket.log();
        let result = ticket.run(|range| {
            let mut sources = sources.iter();
            let copied = sources.find_map(|source| self.copy(node, *source, id, &range));
            copied.ok_or_else(|| RepairError::NoSource {
                offset: range.start,
                reason: "none is reachable and has it".to_owned(),
            })
        });
        note!(
            self,
            Some(id),
            "node {node} has repaired its log: {result:?}"
        );

        if result.as_ref().is_ok_and(|done| !done.copied.is_empty()) {
            self.counts.repaired += 1;
            self.node_mut(node).has_flipped_bit = false;
            self.node(node).disk.forget_bit_rot();
            if let Some(replica) = self.published_mut(node, id) {
                replica.repairs += 1;
            }
        }
        self.deliver_event(node, id, Event::Repaired { log, result });
    }

    /// Reads the start of a range from another node, as `Broker::copy_for_repair` does.
    fn copy(
        &self,
        node: NodeId,
        source: NodeId,
        id: TopicPartition,
        range: &Range<Offset>,
    ) -> Option<Copied> {
        let network = &self.network;
        if !network.can_connect(node, source, Traffic::Replication, self.now) {
            return None;
        }

        let replica = self.published(source, id)?;
        let end = range.end.min(replica.view.high_watermark);
        let slice = replica.reader.read(range.start, end, 1_000).ok()?;
        replica.view.check_not_truncated(&replica.reader).ok()?;

        let image = &self.quorum.images[self.process(source)?.image];
        let compacted = Compacted {
            horizon: image.partition(&id)?.tombstone_horizon,
            ..replica.reader.compacted()
        };
        (slice.to > range.start).then_some(Copied { slice, compacted })
    }

    /// Kills a process after a few more changes to its disk, so between any two writes, syncs or renames.
    pub(crate) fn kill_during_write(&mut self, node: NodeId) {
        let changes = self.rng.random_range(0..40);
        note!(self, None, "node {node} dies after {changes} disk changes");
        self.node(node).disk.kill_after(changes);
    }

    /// Whether the process was killed during the current event. Nothing that it does after that counts.
    pub(crate) fn is_dying(&self, node: NodeId) -> bool {
        self.node(node).disk.is_killed()
    }

    /// Ends the processes that were killed during the current event, and notices failed journals.
    pub(crate) fn end_killed(&mut self) {
        for node in self.node_ids() {
            if self.is_dying(node) {
                self.kill(node);
                self.node(node).disk.revive();
                self.start_later(node);
            } else if self.node(node).has_failed_sync {
                self.notice_journal_failure(node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_log::FileWork;
    use quorate_metadata::Command;

    use super::*;
    use crate::cluster::quorum::Delivery;
    use crate::environment::clock::ms;
    use crate::events::SimEvent;
    use crate::trace::TraceMode;

    /// Runs a cluster without faults until a save is due, and returns that save instead of running it.
    fn next_save(world: &mut World) -> FileWork<NodeDisk> {
        loop {
            let (at, event) = world.events.pop(ms(60_000)).expect("a log saves its index");
            world.now = at;
            match event {
                SimEvent::ReplicaLoop {
                    event: LoopEvent::RunFileWork(work @ FileWork::Save(_)),
                    ..
                } => return work,
                event => world.handle(event),
            }
        }
    }

    /// The save could otherwise write into the directory of a new replica of the same partition.
    #[test]
    fn the_deletion_of_a_log_cancels_its_pending_saves() {
        let mut world = World::new(0, TraceMode::HashOnly);
        world.start_cluster();
        let save = next_save(&mut world);

        let ids = Vec::from_iter(world.partitions.keys().copied());
        for TopicPartition { topic_id, .. } in &ids {
            let topic_id = *topic_id;
            world.propose_as_operator(Command::DeleteTopic { topic_id }, Delivery::Prompt);
        }
        world.run_until(world.now + ms(500));
        for node in world.node_ids() {
            let hosted = world.process(node).unwrap().directory_state.hosted();
            assert!(ids.iter().all(|id| !hosted.contains(id)));
        }

        // The directory is gone, so any attempt to write fails.
        save.run().unwrap();
    }
}
