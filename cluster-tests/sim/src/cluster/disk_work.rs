//! Disk work beside the replica loops, and processes that are killed in the middle of it (S1).

use std::ops::Range;

use quorate_log::{
    Compacted, CompactionTicket, Copied, Damage, LogReader, OffsetMap, RepairTicket,
};
use quorate_replication::{Context, Event, LeaderMessage, NoStreams, Replica};
use quorate_types::{NodeId, Offset, TopicPartition};
use rand::Rng;

use crate::cluster::hosted_replica::DiskStep;
use crate::environment::clock::ms;
use crate::environment::disk::NodeDisk;
use crate::environment::network::Traffic;
use crate::events::SimEvent;
use crate::trace::note;
use crate::world::World;

/// Keys that a pass of compaction can compare: fewer than a topic has, so that some passes do not reach their end.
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
    pub(crate) fn schedule_disk_step(&mut self, node: NodeId, id: TopicPartition) {
        let stalled = self.node(node).stalled_until.saturating_sub(self.now);
        let (process_id, wait) = (self.process_id(node), stalled + self.draw_delay());
        self.schedule(
            wait,
            SimEvent::RunDiskStep {
                node,
                process_id,
                id,
            },
        );
    }

    pub(crate) fn run_disk_step(&mut self, node: NodeId, id: TopicPartition) {
        if self.is_blocked(node) {
            // The replica loop cannot take the replica back.
            let process_id = self.process_id(node);
            return self.schedule(
                ms(5),
                SimEvent::RunDiskStep {
                    node,
                    process_id,
                    id,
                },
            );
        }
        let clock = self.node(node).clock;
        let now = self.now;
        let Some(process) = self.process(node) else {
            return;
        };
        let cx = Context {
            now: clock.now(now),
            wall: clock.wall(now),
            controller_contact: process.controller_contact,
            cluster_time: self.cluster_time(node),
            streams: &NoStreams,
            transactions: &Default::default(),
            confirmed_image: None,
        };
        let mut actions = Vec::new();
        let Some(replica) = self.replica_mut(node, id) else {
            return;
        };
        let Some(DiskStep { event, waiting, .. }) = replica.disk_step.take() else {
            return;
        };
        let has_records = |core: &Replica<NodeDisk>| core.log().last_record_epoch().is_some();
        let may_start_over = has_records(&replica.core)
            && matches!(
                &event,
                Event::FromLeader {
                    message: LeaderMessage::OutOfRange(_),
                    ..
                }
            );
        let status = replica.core.status();
        replica.core.handle(&cx, event, &mut actions);
        if may_start_over
            && !has_records(&replica.core)
            && let Some(monitor) = self.partitions.get_mut(&id)
            && !monitor.is_unaware_of_election(node, &status)
        {
            monitor.copies.insert(node);
            let latest = self.quorum.latest();
            let is_known = latest
                .partition(&id)
                .is_none_or(|it| it.incomplete.contains(&node) || !it.has_replica(node));
            if !is_known {
                let what = format!(
                    "I26 no copy leads: node {node} has started over, and is not listed as a copy"
                );
                self.report_violation(Some(id), what);
            }
        }
        for action in actions {
            self.perform_replica_action(node, id, action);
        }
        // The step events of other partitions must not be taken for this one's.
        self.observe_replica(id, node);
        for event in waiting {
            self.run_replica(node, id, event);
        }
        self.run_replica(node, id, None);
    }

    /// Checks the closed segments of a node's logs (R13).
    pub(crate) fn scrub(&mut self, node: NodeId) {
        for id in self.hosted_partitions(node) {
            let found = self
                .replica_mut(node, id)
                .and_then(|replica| first_damage(&replica.core.log().reader()));
            if let Some(damage) = found {
                note!(self, Some(id), "node {node} finds damage: {damage:?}");
                self.step_replica(node, id, Event::Unreadable(damage));
            }
        }
    }

    pub(crate) fn run_compaction(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        ticket: CompactionTicket<NodeDisk>,
    ) {
        if self.process(node).is_none() {
            return;
        }
        let log = ticket.log();
        let done = ticket.run(OffsetMap::new(COMPACTED_KEYS), || true);
        let result = done.map(|compacted| compacted.is_some());
        note!(
            self,
            Some(id),
            "node {node} has compacted its log: {result:?}"
        );
        self.step_replica(node, id, Event::Compacted { log, result });
    }

    /// Repairs a damaged segment with batches from other nodes (R13).
    pub(crate) fn run_repair(
        &mut self,
        node: NodeId,
        id: TopicPartition,
        ticket: RepairTicket<NodeDisk>,
        sources: &[NodeId],
    ) {
        let log = ticket.log();
        let result = ticket.run(|range| self.copy(node, id, sources, range));
        note!(
            self,
            Some(id),
            "node {node} has repaired its log: {result:?}"
        );
        if result.as_ref().is_ok_and(|done| !done.copied.is_empty()) {
            self.counts.repaired += 1;
            self.node_mut(node).has_flipped_bit = false;
            self.node(node).disk.forget_bit_rot();
            if let Some(replica) = self.replica_mut(node, id) {
                replica.repairs += 1;
            }
        }
        self.step_replica(node, id, Event::Repaired { log, result });
    }

    /// Reads as `Broker::copy_for_repair` does.
    fn copy(
        &self,
        node: NodeId,
        id: TopicPartition,
        sources: &[NodeId],
        range: Range<Offset>,
    ) -> Result<Copied, String> {
        for source in sources {
            if !self
                .network
                .can_connect(node, *source, Traffic::Replication, self.now)
            {
                continue;
            }
            let process = self
                .nodes
                .get(source)
                .and_then(|peer| peer.process.as_ref());
            let Some(replica) = process.and_then(|running| running.replicas.get(&id)) else {
                continue;
            };
            let log = replica.core.log();
            let end = log.high_watermark();
            let Ok(slice) = log.reader().read(range.start, range.end.min(end), 1_000) else {
                continue;
            };
            let image = process.and_then(|running| self.quorum.images.get(running.image));
            let Some(registration) = image.and_then(|known| known.partition(&id)) else {
                continue;
            };
            if slice.to > range.start {
                let compacted = Compacted {
                    horizon: registration.tombstone_horizon,
                    ..log.reader().compacted()
                };
                return Ok(Copied { slice, compacted });
            }
        }
        Err(format!("no replica has offset {}", range.start))
    }

    /// Kills a process when it has changed its disk some more times: between any two writes, syncs and renames.
    pub(crate) fn kill_during_write(&mut self, node: NodeId) {
        let changes = self.rng.random_range(0..40);
        note!(self, None, "node {node} dies after {changes} disk changes");
        self.node(node).disk.kill_after(changes);
    }

    /// Whether the process was killed during the current event. Nothing that it does after that counts.
    pub(crate) fn is_dying(&self, node: NodeId) -> bool {
        self.node(node).disk.is_killed()
    }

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
