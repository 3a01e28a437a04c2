//! Starts and completes replica moves, which Kafka calls reassignments (OPS-5, OPS-6). A move is requested either by an
//! operator or by the planner, which is the controller's automatic balancer. Its *target* is the new list of replicas.
//!
//! This module also tracks *copies*: replicas that started with an empty log and have not caught up yet (OPS-8).

use quorate_types::{
    BrokerEpoch, Bug, ErrorCode, LeaderEpoch, NodeId, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::apply::election::{Unclean, elect_unclean, in_assignment_order, set_leader};
use crate::command::group::RefusedItem;
use crate::command::{Outcome, Refusal};
use crate::event::EventKind;
use crate::event::cause::Reason;
use crate::image::MetadataImage;
use crate::image::moves::{Move, MoveReason, ReplicaChange};
use crate::image::partition::{Registration, ReplicaAssignment};

/// How a move finishes, if the command that changes its target finishes it at once.
#[derive(Default)]
struct Finish {
    /// Whether the command has already removed a replica.
    has_dropped_replica: bool,
    /// Whether a leader that is in the target stays the leader.
    keeps_leader: bool,
}

impl MetadataImage {
    /// Validates a change against this image, and returns the target that it would set.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_OR_PARTITION`, `INVALID_UPDATE_VERSION`, `NO_REASSIGNMENT_IN_PROGRESS`, `INVALID_REPLICA_ASSIGNMENT` or
    /// `INVALID_REPLICATION_FACTOR`.
    pub fn check_change(&self, change: &ReplicaChange) -> Result<Vec<NodeId>, Refusal> {
        let refuse = |code, message: String| Err(Refusal { code, message });
        let Some(registration) = self.partition(&change.partition) else {
            let message = "the partition does not exist".to_owned();
            return refuse(ErrorCode::UnknownTopicOrPartition, message);
        };
        let epoch = registration.partition_epoch;
        if change
            .partition_epoch
            .is_some_and(|expected| expected != epoch)
        {
            let message = format!("the partition epoch is {epoch}");
            return refuse(ErrorCode::InvalidUpdateVersion, message);
        }

        let target = match (&change.target, &registration.moving) {
            (Some(target), _) => target,
            (None, Some(moving)) => return Ok(moving.original.clone()),
            (None, None) => {
                let message = "the partition is not being moved".to_owned();
                return refuse(ErrorCode::NoReassignmentInProgress, message);
            }
        };
        if target.is_empty() {
            let message = "a partition needs at least one replica".to_owned();
            return refuse(ErrorCode::InvalidReplicaAssignment, message);
        }

        for (index, node) in target.iter().enumerate() {
            let problem = match self.broker(*node) {
                None => "does not exist",
                Some(_) if target[..index].contains(node) => "is listed twice",
                Some(_) if registration.has_replica(*node) => continue,
                Some(broker) if !broker.mark.stays() => "is draining; undrain it first",
                // As in Kafka, an operator's move may wait for a broker that is down.
                Some(_) if change.reason == MoveReason::Requested => continue,
                Some(broker) if broker.is_gone() => "is down",
                Some(_) => continue,
            };
            let message = format!("node {node} {problem}");
            return refuse(ErrorCode::InvalidReplicaAssignment, message);
        }

        let old = registration.replication_factor();
        let new = target.len();
        if change.keeps_factor && new != old {
            let message = format!(
                "the request does not allow the replication factor to change from {old} to {new}"
            );
            return refuse(ErrorCode::InvalidReplicationFactor, message);
        }
        Ok(target.clone())
    }
}

impl PendingImage<'_> {
    pub(crate) fn alter_replicas(&mut self, changes: &[ReplicaChange]) -> Outcome {
        let limit = ReplicaChange::MAX_IN_COMMAND;
        if changes.len() > limit {
            let message = format!("a single request can move at most {limit} partitions");
            return Outcome::refused(ErrorCode::InvalidRequest, message);
        }

        let mut refused = Vec::new();
        for (group, change) in (0..).zip(changes) {
            match self.image.check_change(change) {
                Ok(target) => self.set_target(change, &target),
                Err(refusal) => refused.push(RefusedItem {
                    group,
                    item: 0,
                    code: refusal.code,
                }),
            }
        }
        Outcome::ItemResults { refused }
    }

    /// Starts a move or changes its target (OPS-5). Replicas outside the target are kept until the move ends. The
    /// exception is a replica that an earlier target of this move added: it is dropped at once, unless it is needed for
    /// an election.
    fn set_target(&mut self, change: &ReplicaChange, target: &[NodeId]) {
        let id = change.partition;
        let reason = change.reason;
        let Ok(old) = self.registration(id) else {
            return;
        };

        // If an operator takes over one of the planner's moves, the planner must leave it alone from then on.
        let operator_takes_over =
            reason == MoveReason::Requested && old.moving.is_some() && !old.has_asked_move();
        if old.target().eq(target.iter().copied()) && !operator_takes_over {
            return;
        }

        let mut original: Vec<NodeId> = old.nodes_before().collect();
        let drops_electable = match change.target {
            Some(_) => is_injected(Bug::DropInSyncReplica),
            None => is_injected(Bug::CancelAtOnce),
        };
        let is_needed = |node: &NodeId| {
            let led_last = old.leader.is_none() && old.last_known_leader == Some(*node);
            // Before an election by report, any replica may turn out to have the most recent log (OPS-34).
            original.contains(node)
                || old.election.is_some()
                || (old.is_electable(*node) || led_last) && !drops_electable
        };

        let mut new = Registration::clone(&old);
        let outside_target = old.nodes().filter(|node| !target.contains(node));
        new.removing = outside_target.filter(is_needed).collect();
        new.adding = target.to_vec();
        new.adding.retain(|node| !original.contains(node));
        new.incomplete
            .extend(target.iter().filter(|node| !old.has_replica(**node)));
        let nodes = [target, &new.removing].concat();

        let kind = if original == target {
            EventKind::MoveCanceled(target.into())
        } else {
            EventKind::MoveStarted(original.as_slice().into(), target.into())
        };
        if is_injected(Bug::MinimumCountsCopies) {
            original.clone_from(&nodes);
        }

        // A move that an operator requested keeps that reason, even if the planner later changes its target.
        new.moving = Some(Move {
            original,
            reason: if old.has_asked_move() {
                MoveReason::Requested
            } else {
                reason
            },
        });
        self.set_replicas(&mut new, &nodes);

        // If the move completes immediately, `finish_move` bumps the leader epoch instead.
        let has_dropped_replica = old.nodes().any(|node| !new.has_replica(node));
        if has_dropped_replica && !self.can_finish(id, &new) {
            self.invalidate_acks(&mut new);
        }

        let cause = match reason {
            MoveReason::Requested => self.request_reason.clone(),
            reason => Reason::Move(reason),
        };
        self.emit(self.subject(id), kind, cause.clone());
        if self.can_finish(id, &new) {
            self.finish_move(
                id,
                new,
                Finish {
                    has_dropped_replica,
                    keeps_leader: change.keeps_leader,
                },
            );
        } else {
            self.update_partition(id, new, cause);
        }
    }

    /// Sets the replicas, removes all references to other brokers, and sorts the ISR, ELR and copies in replica order.
    fn set_replicas(&self, registration: &mut Registration, nodes: &[NodeId]) {
        registration.replicas = self.assignments(nodes);
        registration.isr = in_assignment_order(registration, &registration.isr);
        registration.elr = in_assignment_order(registration, &registration.elr);
        registration.incomplete = in_assignment_order(registration, &registration.incomplete);
        registration
            .absent
            .retain(|replica| nodes.contains(&replica.node));
        let last = registration.last_known_leader;
        registration.last_known_leader = last.filter(|node| nodes.contains(node));
        registration.moved_at = Some(self.time);
    }

    /// Pairs each of these registered brokers with its current data directory.
    pub(crate) fn assignments(&self, nodes: &[NodeId]) -> Vec<ReplicaAssignment> {
        let brokers = nodes.iter().filter_map(|node| self.image.broker(*node));
        let assignments: Vec<_> = brokers
            .map(|broker| ReplicaAssignment {
                node: broker.node,
                directory: broker.directory,
            })
            .collect();
        assert_eq!(
            assignments.len(),
            nodes.len(),
            "every replica must be on a registered broker"
        );
        assignments
    }

    /// Bumps the leader epoch after a replica was removed. That replica deletes its log, so if it is added again, the
    /// leader must not rely on the acks that it sent in the old epoch.
    fn invalidate_acks(&self, registration: &mut Registration) {
        if !is_injected(Bug::KeepEpochAtRemoval) {
            set_leader(registration, registration.leader);
        }
    }

    /// Whether a move meets the conditions for completion (OPS-6).
    fn can_finish(&self, id: TopicPartition, registration: &Registration) -> bool {
        let Some(moving) = &registration.moving else {
            return false;
        };
        if registration.adding.is_empty() && registration.removing.is_empty() {
            return true;
        }

        let is_in_sync = |node: &NodeId| registration.isr.contains(node);
        let are_added_in_sync =
            registration.adding.iter().all(is_in_sync) || is_injected(Bug::EndMoveEarly);

        let target_in_sync = registration.target().filter(is_in_sync).count();
        let before_in_sync = moving.original.iter().copied().filter(is_in_sync).count();
        let min_isr = self.settings(id).min_insync_replicas as usize;
        let required = before_in_sync
            .max(min_isr)
            .min(registration.replication_factor());
        let has_enough_in_sync = target_in_sync >= required && registration.leader.is_some()
            || is_injected(Bug::EndMoveBelowMinimum);

        let mut members = registration.target().filter(is_in_sync);
        are_added_in_sync && has_enough_in_sync && members.any(|node| self.image.is_active(node))
    }

    /// Completes the moves that the last command has made ready. This runs after the whole command, because a command
    /// may also change the states of brokers.
    pub(crate) fn finish_moves(&mut self) {
        for id in std::mem::take(&mut self.touched_moves) {
            if let Ok(old) = self.registration(id)
                && self.can_finish(id, &old)
            {
                let new = Registration::clone(&old);
                self.finish_move(id, new, Finish::default());
            }
        }
    }

    /// Reduces the replicas to the target, and elects its first member that can lead.
    fn finish_move(&mut self, id: TopicPartition, mut new: Registration, finish: Finish) {
        let target: Vec<NodeId> = new.target().collect();
        let removes_replica = finish.has_dropped_replica || !new.removing.is_empty();
        let reason = new
            .moving
            .take()
            .map_or(MoveReason::Requested, |moving| moving.reason);

        new.adding = Vec::new();
        new.removing = Vec::new();
        self.set_replicas(&mut new, &target);
        if matches!(reason, MoveReason::Drain(_) | MoveReason::Replace(_)) {
            new.moved_at = None;
        }
        if new.isr.len() >= self.min_isr(id, &new) {
            new.elr.clear();
        }

        let mut elected = new.clone();
        if !(finish.keeps_leader && new.leader.is_some_and(|leader| target.contains(&leader))) {
            self.elect(id, &mut elected, None, Unclean::Never);
        }
        if new.leader.is_some() && elected.leader != new.leader {
            new = elected;
        } else if removes_replica {
            self.invalidate_acks(&mut new);
        }
        let last = new.last_known_leader;
        new.last_known_leader = last.filter(|node| target.contains(node));

        let cause = Reason::Move(reason);
        let kind = EventKind::MoveCompleted(target.into());
        self.emit(self.subject(id), kind, cause.clone());
        self.update_partition(id, new, cause);
    }

    /// Marks a follower that is about to discard its log as a copy (OPS-8). The new partition epoch invalidates any pending
    /// proposal to add it to the ISR.
    pub(crate) fn begin_copy(
        &mut self,
        id: TopicPartition,
        node: NodeId,
        broker_epoch: BrokerEpoch,
        leader_epoch: LeaderEpoch,
    ) -> Outcome {
        if let Err(refusal) = self.check_broker_epoch(node, broker_epoch) {
            return refusal;
        }
        let old = match self.registration(id) {
            Ok(old) => old,
            Err(refusal) => return refusal,
        };
        if old.leader_epoch != leader_epoch || !old.has_replica(node) || old.is_electable(node) {
            let message = "the replica is eligible for election, or is following a former leader";
            return Outcome::refused(ErrorCode::FencedLeaderEpoch, message);
        }

        let mut new = Registration::clone(&old);
        new.add_copy(node);
        self.update_partition(id, new, Reason::Reported { node });
        Outcome::Done
    }

    /// Elects the replica that an operator has chosen because all complete replicas are permanently lost (OPS-8).
    pub(crate) fn elect_copy(&mut self, id: TopicPartition, node: NodeId) -> Outcome {
        let old = match self.registration(id) {
            Ok(old) => old,
            Err(refusal) => return refusal,
        };
        if old.leader.is_some() {
            return Outcome::refused(
                ErrorCode::ElectionNotNeeded,
                "the partition already has a leader",
            );
        }

        let message = if old.election.is_some() {
            "the partition is waiting for its replicas to report their logs".to_owned()
        } else if !self.are_electable_replicas_gone(&old, None) {
            "a replica with all acknowledged records is about to return".to_owned()
        } else if !old.has_replica(node) || !self.image.is_active(node) {
            format!("node {node} has no replica that can lead")
        } else {
            let mut new = Registration::clone(&old);
            elect_unclean(&mut new, node);
            self.update_partition(id, new, self.request_reason.clone());
            return Outcome::Done;
        };
        Outcome::refused(ErrorCode::EligibleLeadersNotAvailable, message)
    }
}
