//! The end of a run: faults stop, except perhaps one that a cluster of three must tolerate, and the
//! cluster must converge within a bound (I9).

use std::time::Duration;

use quorate_replication::Status;
use quorate_types::{NodeId, TopicPartition};

use super::events::SimEvent;
use super::invariants::Violation;
use super::plan::{PermanentFault, Plan};
use super::trace::trace;
use super::world::World;
use crate::environment::clock::ms;
use crate::environment::network::{BlockRule, Traffic};
use crate::invariants::groups::convergence as groups_converge;
use crate::invariants::i09_liveness as liveness;
use crate::invariants::remote::i54_liveness::pending_upload;

/// The cluster must converge within this time.
const CONVERGENCE_TIMEOUT: Duration = ms(20_000);
/// Events between two checks for convergence.
const LOOK: u64 = 24;

impl World {
    /// Ends all faults but the lasting one, and runs until the cluster has converged.
    pub(super) fn converge(&mut self) {
        if self.violation.is_some() {
            return;
        }
        self.is_converging = true;
        // Else the lasting fault could take the last intact copy of a damaged segment.
        self.nodes
            .values()
            .for_each(|node| node.disk.undo_bit_rot());
        trace!(
            self,
            None, "faults are over, but for {:?}", self.plan.permanent_fault
        );
        self.network.heal();
        self.quorum.available_at = self.now;
        for node in self.node_ids() {
            self.node_mut(node).stalled_until = self.now;
            self.node(node).disk.set_full(false);
            self.release_streams_of(node);
            self.schedule(ms(1), SimEvent::Start { node });
        }
        self.lift_produce_limits();
        self.correct_wrong_clock();
        self.restart_where_nothing_else_helps();
        self.begin_lasting_fault();
        self.send_last_batches();
        self.end_group_faults();
        let end = self.now + CONVERGENCE_TIMEOUT;
        let mut looks = 0;
        while self.violation.is_none() {
            looks += 1;
            if looks % LOOK == 0 {
                if self.why_not_converged().is_none() {
                    return;
                }
                // A late command may have changed a topic's durability.
                self.restart_where_nothing_else_helps();
                self.accept_losses();
            }
            if !self.run_next_event(end) {
                break;
            }
        }
        if self.violation.is_none()
            && let Some((partition, why)) = self.why_not_converged()
        {
            self.report_violation(partition, why);
        }
    }

    /// The first reason why the cluster has not converged yet.
    fn why_not_converged(&self) -> Option<Violation> {
        let why_not_converged = liveness::why_not_converged(self);
        let here = why_not_converged.map(|(id, why)| (id, format!("{}: {why}", liveness::NAME)));
        let moving = here.or_else(|| self.pending_move());
        let uploading = moving
            .or_else(|| self.open_transaction())
            .or_else(|| pending_upload(self));
        uploading.or_else(|| {
            let why = groups_converge::why_not_converged(self)?;
            Some((None, format!("{}: {why}", groups_converge::NAME)))
        })
    }

    /// Restarts nodes with a failed or corrupt disk, as an operator would, if they do not recover without it.
    fn restart_where_nothing_else_helps(&mut self) {
        for node in self.node_ids() {
            let in_vain = self.is_permanently_blocked(node);
            let state = self.node(node);
            let needs_restart = (state.has_failed_sync && self.needs_a_restart(node))
                || (state.has_flipped_bit && self.has_damaged_replica(node));
            if needs_restart && !in_vain {
                self.kill(node);
                self.schedule(ms(1), SimEvent::Start { node });
            }
        }
    }

    fn has_damaged_replica(&self, node: NodeId) -> bool {
        self.process(node).is_some_and(|process| {
            let mut replicas = process.replicas.values();
            replicas.any(|replica| replica.core.status() == Status::Damaged)
        })
    }

    /// After a failed sync, only a restart settles records that may be in the page cache only (R13), damaged
    /// replicas, and directories that could not be set aside (R14). Other replicas recover by themselves.
    fn needs_a_restart(&self, node: NodeId) -> bool {
        let Some(process) = self.process(node) else {
            return true;
        };
        // A replica notices a hanging disk when it writes, and this one may have nothing to write.
        let hangs = self.plan.permanent_fault == PermanentFault::DiskStalled(node);
        let image = self.quorum.latest();
        let here = |id: &TopicPartition| {
            image
                .partition(id)
                .is_some_and(|known| known.has_replica(node))
        };
        hangs
            || self.has_damaged_replica(node)
            || process.directory_state.hosted().iter().any(|id| !here(id))
            || self.replicas_on(node).iter().any(|id| {
                let registration = image.partition(id);
                registration.is_none_or(|known| !known.fsync_established)
            })
    }

    fn begin_lasting_fault(&mut self) {
        match self.plan.permanent_fault {
            PermanentFault::None => {}
            PermanentFault::Down(node) => {
                self.node_mut(node).is_lost = true;
                self.kill(node);
            }
            PermanentFault::DiskStalled(node) => self.node_mut(node).stalled_until = Plan::FOREVER,
            PermanentFault::ReplicationCutOff(node) => {
                self.cut_off(node, Some(Traffic::Replication))
            }
            PermanentFault::ReplicaLoopBlocked(node) => self.block_replica_loop(node),
            PermanentFault::CutOff(node) => {
                self.cut_off(node, None);
                if self.quorum.election.leader == Some(node) {
                    self.schedule_election();
                }
            }
        }
    }

    pub(super) fn cut_off(&mut self, node: NodeId, traffic: Option<Traffic>) {
        self.cut_off_until(node, traffic, Plan::FOREVER);
    }

    pub(super) fn cut_off_until(
        &mut self,
        node: NodeId,
        traffic: Option<Traffic>,
        until: Duration,
    ) {
        for (from, to) in [(Some(node), None), (None, Some(node))] {
            self.network.add(BlockRule {
                from,
                to,
                traffic,
                until,
            });
        }
        self.break_streams_between(node, None);
    }

    /// Whether the lasting fault cuts off the node.
    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        self.is_converging && self.plan.permanent_fault == PermanentFault::CutOff(node)
    }

    /// Whether the node runs and has no lasting fault.
    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        self.plan.permanent_fault.node() != Some(node) && self.process(node).is_some()
    }
}
