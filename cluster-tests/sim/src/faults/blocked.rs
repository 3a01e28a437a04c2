//! Blocked replica loops: a thread that owns partitions stands still, as on a hanging disk, while
//! the rest of the process runs and sends heartbeats.

use std::time::Duration;

use quorate_types::NodeId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::events::{LoopEvent, LoopId};
use crate::plan::PermanentFault;
use crate::trace::note;
use crate::world::World;

impl World {
    fn block_replica_loop(&mut self, loop_id: LoopId) {
        let LoopId { node, lanes } = loop_id;
        let now = self.clock_of(node);
        if let Some(replica_loop) = self.replica_loop(loop_id) {
            replica_loop.blocked_since.get_or_insert(now);
            note!(self, None, "node {node}: replica loop {lanes} is blocked");
        }
    }

    /// Blocks one of a node's loops forever.
    pub(crate) fn block_any_replica_loop(&mut self, node: NodeId) {
        if let Some(loop_id) = self.loops_of(node).choose(&mut self.rng) {
            self.block_replica_loop(*loop_id);
        }
    }

    /// Blocks at least one of a node's loops.
    pub(crate) fn block_some_replica_loops_for(&mut self, node: NodeId, time: Duration) {
        let loops = self.loops_of(node);
        let count = self.rng.random_range(1..=loops.len().max(1));
        for loop_id in loops.sample(&mut self.rng, count) {
            self.block_replica_loop_for(*loop_id, time);
        }
    }

    pub(crate) fn block_replica_loop_for(&mut self, loop_id: LoopId, time: Duration) {
        self.block_replica_loop(loop_id);
        self.schedule_for_loop(loop_id, time, LoopEvent::Unblock);
    }

    /// Lets a replica loop end the turn in which it was blocked, if any, and handle the waiting inputs.
    pub(crate) fn unblock_replica_loop(&mut self, loop_id: LoopId) {
        let LoopId { node, lanes } = loop_id;
        if self.is_permanently_blocked(node) {
            return;
        }

        let replica_loop = self.replica_loop(loop_id);
        if replica_loop
            .and_then(|it| it.blocked_since.take())
            .is_some()
        {
            note!(self, None, "node {node}: replica loop {lanes} continues");
            self.end_turn(loop_id);
            self.run_turn(loop_id);
        }
    }

    /// Whether any loop of the node is blocked.
    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        let mut loops = self
            .process(node)
            .into_iter()
            .flat_map(|it| &it.replica_loops);
        loops.any(|replica_loop| replica_loop.blocked_since.is_some())
    }

    pub(crate) fn is_permanently_blocked(&self, node: NodeId) -> bool {
        self.is_converging && self.plan.permanent_fault == PermanentFault::ReplicaLoopBlocked(node)
    }

    /// How long any replica loop has stood still, or a step has waited for the disk, as the node's heartbeats report it.
    pub(crate) fn stalled_for(&self, node: NodeId) -> Duration {
        let Some(process) = self.process(node) else {
            return Duration::ZERO;
        };
        let starts = process.replica_loops.iter().flat_map(|replica_loop| {
            let host = replica_loop.host.as_ref();
            let disk_wait_since = host.and_then(|host| host.disk_wait_since());
            [replica_loop.blocked_since, disk_wait_since]
        });
        let since = starts.flatten().min();
        since.map_or(Duration::ZERO, |start| {
            self.clock_of(node).saturating_sub(start)
        })
    }
}
