//! The last phase of a run, in which the cluster must converge within a time limit (I9).
//!
//! All faults end, except perhaps one permanent fault that a cluster of three nodes must tolerate.

use std::time::Duration;

use quorate_replication::Status;
use quorate_types::{NodeId, TopicPartition};

use super::events::SimEvent;
use super::invariants::Violation;
use super::plan::{PermanentFault, Plan};
use super::trace::note;
use super::world::World;
use crate::environment::clock::ms;
use crate::environment::network::{BlockRule, Traffic};
use crate::invariants::groups::convergence as group_convergence;
use crate::invariants::i09_liveness as liveness;
use crate::invariants::links::i65_liveness::pending_copy;
use crate::invariants::remote::i54_liveness::pending_upload;

/// The cluster must converge within this time.
const CONVERGENCE_TIMEOUT: Duration = ms(20_000);
/// The number of events between two checks for convergence.
const EVENTS_PER_CHECK: u64 = 24;

impl World {
    /// Ends all faults except the permanent one, and runs until the cluster has converged.
    pub(super) fn converge(&mut self) {
        if self.violation.is_some() {
            return;
        }

        self.is_converging = true;
        // Otherwise the permanent fault could take away the last intact copy of a damaged segment.
        self.nodes
            .values()
            .for_each(|node| node.disk.undo_bit_rot());
        note!(
            self,
            None,
            "the faults end; permanent fault: {:?}",
            self.plan.permanent_fault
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
        self.restart_stuck_nodes();
        self.begin_permanent_fault();
        self.send_last_batches();
        self.end_group_faults();
        if let Some(run) = &mut self.link {
            run.source.end_faults();
        }

        let end = self.now + CONVERGENCE_TIMEOUT;
        let mut event_count = 0;
        while self.violation.is_none() {
            event_count += 1;
            if event_count % EVENTS_PER_CHECK == 0 {
                if self.why_not_converged().is_none() {
                    return;
                }
                // A late command may have changed a topic's durability.
                self.restart_stuck_nodes();
                self.accept_losses();
            }

            if !self.run_next_event(end) {
                break;
            }
        }

        if self.violation.is_none()
            && let Some((partition, reason)) = self.why_not_converged()
        {
            self.report_violation(partition, reason);
        }
    }

    /// The first reason why the cluster has not converged yet.
    fn why_not_converged(&self) -> Option<Violation> {
        if let Some((id, reason)) = liveness::why_not_converged(self) {
            return Some((id, format!("{}: {reason}", liveness::NAME)));
        }

        self.pending_move()
            .or_else(|| self.open_transaction())
            .or_else(|| pending_upload(self))
            .or_else(|| pending_copy(self))
            .or_else(|| {
                let reason = group_convergence::why_not_converged(self)?;
                Some((None, format!("{}: {reason}", group_convergence::NAME)))
            })
    }

    /// Restarts nodes with a failed or corrupt disk, as an operator would, if they do not recover without it.
    fn restart_stuck_nodes(&mut self) {
        for node in self.node_ids() {
            let is_restart_useless = self.is_permanently_blocked(node);
            let state = self.node(node);
            let needs_restart = (state.has_failed_sync
                && self.needs_restart_after_failed_sync(node))
                || (state.has_flipped_bit && self.has_damaged_replica(node))
                || self
                    .process(node)
                    .is_some_and(|process| process.has_unreadable_log);
            if needs_restart && !is_restart_useless {
                self.kill(node);
                self.schedule(ms(1), SimEvent::Start { node });
            }
        }
    }

    fn has_damaged_replica(&self, node: NodeId) -> bool {
        let ids = self.hosted_partitions(node).into_iter();
        ids.filter_map(|id| self.replica(node, id))
            .any(|replica| replica.status() == Status::Damaged)
    }

    /// Whether a node whose sync has failed recovers only by a restart. That is so if it has records that may be only
    /// in the page cache (R13), damaged replicas, or directories that could not be set aside (R14).
    fn needs_restart_after_failed_sync(&self, node: NodeId) -> bool {
        let Some(process) = self.process(node) else {
            return true;
        };

        // A replica notices a stalled disk only when it writes, and this one may have nothing to write.
        let is_disk_stalled = self.plan.permanent_fault == PermanentFault::DiskStalled(node);
        let image = self.quorum.latest();
        let is_assigned = |id: &TopicPartition| {
            image
                .partition(id)
                .is_some_and(|registration| registration.has_replica(node))
        };
        is_disk_stalled
            || self.has_damaged_replica(node)
            || process
                .directory_state
                .hosted()
                .iter()
                .any(|id| !is_assigned(id))
            || self.replicas_on(node).iter().any(|id| {
                let registration = image.partition(id);
                registration.is_none_or(|registration| !registration.fsync_established)
            })
    }

    fn begin_permanent_fault(&mut self) {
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
            PermanentFault::ReplicaLoopBlocked(node) => self.block_any_replica_loop(node),
            PermanentFault::CutOff(node) => {
                self.cut_off(node, None);
                if self.quorum.election.leader == Some(node) {
                    self.schedule_election();
                }
            }
        }
    }

    /// Permanently blocks a node's `traffic`, or all its traffic, in both directions.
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

    /// Whether the permanent fault disconnects the node from all others.
    pub(super) fn is_cut_off(&self, node: NodeId) -> bool {
        self.is_converging && self.plan.permanent_fault == PermanentFault::CutOff(node)
    }

    /// Whether the node is running and has no permanent fault.
    pub(super) fn is_healthy(&self, node: NodeId) -> bool {
        self.plan.permanent_fault.node() != Some(node) && self.process(node).is_some()
    }
}
