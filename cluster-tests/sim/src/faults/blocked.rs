//! Blocked replica loops: the thread that owns a node's partitions stands still, as on a hanging disk, while
//! the rest of the process runs and sends heartbeats.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_types::NodeId;

use crate::cluster::node::BlockedReplicaLoop;
use crate::events::SimEvent;
use crate::plan::PermanentFault;
use crate::trace::note;
use crate::world::World;

impl World {
    pub(crate) fn block_replica_loop(&mut self, node: NodeId) {
        let since = self.clock_of(node);
        let Some(process) = self.process_mut(node).filter(|p| p.blocked.is_none()) else {
            return;
        };
        process.blocked = Some(BlockedReplicaLoop {
            since,
            mail: VecDeque::new(),
        });
        note!(self, None, "node {node}: its replica loop is blocked");
    }

    pub(crate) fn block_replica_loop_for(&mut self, node: NodeId, time: Duration) {
        self.block_replica_loop(node);
        let process_id = self.process_id(node);
        self.schedule(time, SimEvent::UnblockReplicaLoop { node, process_id });
    }

    /// Resumes a replica loop: it handles the waiting events, then the latest image.
    pub(crate) fn unblock_replica_loop(&mut self, node: NodeId) {
        if self.is_permanently_blocked(node) {
            return;
        }
        let Some(blocked) = self.process_mut(node).and_then(|p| p.blocked.take()) else {
            return;
        };
        note!(self, None, "node {node}: its replica loop continues");
        for (id, event) in blocked.mail {
            self.run_replica(node, id, event);
        }
        self.replica_loop_catches_up(node);
        self.tick_within(node, Duration::ZERO);
    }

    pub(crate) fn is_blocked(&self, node: NodeId) -> bool {
        self.process(node)
            .is_some_and(|process| process.blocked.is_some())
    }

    pub(crate) fn is_permanently_blocked(&self, node: NodeId) -> bool {
        self.is_converging && self.plan.permanent_fault == PermanentFault::ReplicaLoopBlocked(node)
    }

    /// How long the replica loop has stood still, or a step has waited for the disk, as the node's heartbeats report it.
    pub(crate) fn stalled_for(&self, node: NodeId) -> Duration {
        let Some(process) = self.process(node) else {
            return Duration::ZERO;
        };
        let replicas = process.replicas.values();
        let steps = replicas.filter_map(|replica| replica.disk_step.as_ref());
        let blocked = process.blocked.iter().map(|blocked| blocked.since);
        let since = blocked.chain(steps.map(|step| step.since)).min();
        since.map_or(Duration::ZERO, |start| {
            self.clock_of(node).saturating_sub(start)
        })
    }
}
