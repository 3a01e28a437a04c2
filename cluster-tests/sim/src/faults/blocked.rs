//! Blocked replica loops: the thread that owns a node's partitions stands still, as on a hanging disk, while
//! the rest of the process runs and sends heartbeats.

use std::time::Duration;

use quorate_types::NodeId;

use crate::events::LoopEvent;
use crate::plan::PermanentFault;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(crate) fn block_replica_loop(&mut self, node: NodeId) {
        let now = self.clock_of(node);
        if let Some(replica_loop) = self.replica_loop(node) {
            replica_loop.blocked_since.get_or_insert(now);
            note!(self, None, "node {node}: its replica loop is blocked");
        }
    }

    pub(crate) fn block_replica_loop_for(&mut self, node: NodeId, time: Duration) {
        self.block_replica_loop(node);
        self.schedule_for_loop(node, time, LoopEvent::Unblock);
    }

    /// Lets a replica loop end the turn in which it was blocked, if any, and handle the waiting inputs.
    pub(crate) fn unblock_replica_loop(&mut self, node: NodeId) {
        if self.is_permanently_blocked(node) {
            return;
        }

        let replica_loop = self.replica_loop(node);
        if replica_loop
            .and_then(|it| it.blocked_since.take())
            .is_some()
        {
            note!(self, None, "node {node}: its replica loop continues");
            self.end_turn(node);
            self.run_turn(node);
        }
    }

    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.process(node)
            .is_some_and(|process| process.replica_loop.blocked_since.is_some())
    }

    pub(crate) fn is_permanently_blocked(&self, node: NodeId) -> bool {
        self.is_converging && self.plan.permanent_fault == PermanentFault::ReplicaLoopBlocked(node)
    }

    /// How long the replica loop has stood still, or a step has waited for the disk, as the node's heartbeats report it.
    pub(crate) fn stalled_for(&self, node: NodeId) -> Duration {
        let Some(process) = self.process(node) else {
            return Duration::ZERO;
        };
        let replica_loop = &process.replica_loop;
        let disk_wait_since = replica_loop
            .host
            .as_ref()
            .and_then(|host| host.disk_wait_since());
        let since = replica_loop
            .blocked_since
            .into_iter()
            .chain(disk_wait_since)
            .min();
        since.map_or(Duration::ZERO, |start| {
            self.clock_of(node).saturating_sub(start)
        })
    }
}
