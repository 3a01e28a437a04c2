//! Begins and ends moves (OPS-5, OPS-6), and keeps track of copies (OPS-8).

use quorate_types::{
    BrokerEpoch, Bug, ErrorCode, LeaderEpoch, NodeId, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::cause::Reason;
use crate::command::{Outcome, Refusal};
use crate::election::{Unclean, elect_unclean, in_order, set_leader};
use crate::event::EventKind;
use crate::group_command::RefusedItem;
use crate::image::MetadataImage;
use crate::moves::{Move, MoveReason, ReplicaChange};
use crate::partition::{Registration, ReplicaAssignment};

impl MetadataImage {
    /// The target that a change would set in this image.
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
        if change.partition_epoch.is_some_and(|known| known != epoch) {
            let message = format!("the partition epoch is {epoch}");
            return refuse(ErrorCode::InvalidUpdateVersion, message);
        }
        let target = match (&change.target, &registration.moving) {
            (Some(target), _) => target,
            (None, Some(moving)) => return Ok(moving.before.clone()),
            (None, None) => {
                let message = "the partition is not being moved".to_owned();
                return refuse(ErrorCode::NoReassignmentInProgress, message);
            }
        };
        if target.is_empty() {
            let message = "a partition needs at least one replica".to_owned();
            return refuse(ErrorCode::InvalidReplicaAssignment, message);
        }
        for (number, node) in target.iter().enumerate() {
            let wrong = match self.broker(*node) {
                None => "does not exist",
                Some(_) if target[..number].contains(node) => "is listed twice",
                Some(_) if registration.has_replica(*node) => continue,
                Some(broker) if !broker.mark.stays() => "is draining; undrain it first",
                // As in Kafka, a person's move can wait for its target.
                Some(_) if change.reason == MoveReason::Asked => continue,
                Some(broker) if broker.is_gone() => "is down",
                Some(_) => continue,
            };
            let message = format!("node {node} {wrong}");
            return refuse(ErrorCode::InvalidReplicaAssignment, message);
        }
        let (old, new) = (registration.replication_factor(), target.len());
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
        let most = ReplicaChange::MAX_IN_COMMAND;
        if changes.len() > most {
            let message = format!("a single request can move at most {most} partitions");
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
        Outcome::Judged { refused }
    }

    /// OPS-5: replicas that are not in the target stay until the move ends, unless they are added ones that nobody needs.
    fn set_target(&mut self, change: &ReplicaChange, target: &[NodeId]) {
        let (id, reason) = (change.partition, change.reason);
        let Ok(old) = self.registration(id) else {
            return;
        };
        // From now on, the planner must leave this move alone.
        let takes_over =
            reason == MoveReason::Asked && old.moving.is_some() && !old.has_asked_move();
        if old.target().eq(target.iter().copied()) && !takes_over {
            return;
        }
        let mut before: Vec<NodeId> = old.nodes_before().collect();
        let drops_all = match change.target {
            Some(_) => is_injected(Bug::DropInSyncReplica),
            None => is_injected(Bug::CancelAtOnce),
        };
        let is_needed = |node: &NodeId| {
            let led_last = old.leader.is_none() && old.last_known_leader == Some(*node);
            before.contains(node) || (old.is_electable(*node) || led_last) && !drops_all
        };
        let mut new = Registration::clone(&old);
        let leaving = old.nodes().filter(|node| !target.contains(node));
        new.removing = leaving.filter(is_needed).collect();
        new.adding = target.to_vec();
        new.adding.retain(|node| !before.contains(node));
        new.copies
            .extend(target.iter().filter(|node| !old.has_replica(**node)));
        let nodes = [target, &new.removing].concat();
        let kind = if before == target {
            EventKind::MoveCancelled(target.into())
        } else {
            EventKind::MoveBegun(before.as_slice().into(), target.into())
        };
        if is_injected(Bug::MinimumCountsCopies) {
            before.clone_from(&nodes);
        }
        // A person's move stays one if the planner mends it.
        let kept = old.has_asked_move().then_some(MoveReason::Asked);
        new.moving = Some(Move {
            before,
            reason: kept.unwrap_or(reason),
        });
        self.set_replicas(&mut new, &nodes);
        // If the move ends at once, that raises the leader epoch.
        let has_dropped = old.nodes().any(|node| !new.has_replica(node));
        if has_dropped && !self.can_finish(id, &new) {
            self.void_acks(&mut new);
        }
        let cause = match reason {
            MoveReason::Asked => self.request.clone(),
            automatic => Reason::Move(automatic),
        };
        self.emit(self.subject(id), kind, cause.clone());
        if self.can_finish(id, &new) {
            self.finish_move(id, new, has_dropped);
        } else {
            self.update_partition(id, new, cause);
        }
    }

    /// Sets the replicas, and gives ISR, ELR and copies their order.
    fn set_replicas(&self, registration: &mut Registration, nodes: &[NodeId]) {
        registration.replicas = self.assignments(nodes);
        registration.isr = in_order(registration, &registration.isr);
        registration.elr = in_order(registration, &registration.elr);
        registration.copies = in_order(registration, &registration.copies);
        registration.absent.retain(|it| nodes.contains(&it.node));
        let last = registration.last_known_leader;
        registration.last_known_leader = last.filter(|node| nodes.contains(node));
        registration.moved_at = Some(self.time);
    }

    /// These brokers with their data directories.
    pub(crate) fn assignments(&self, nodes: &[NodeId]) -> Vec<ReplicaAssignment> {
        let brokers = nodes.iter().filter_map(|node| self.image.broker(*node));
        let assigned = brokers.map(|broker| ReplicaAssignment {
            node: broker.node,
            directory: broker.directory,
        });
        assigned.collect()
    }

    /// A replica has left and deletes its log. If it is added again, what it has acknowledged must not count.
    fn void_acks(&self, registration: &mut Registration) {
        if !is_injected(Bug::KeepEpochAtRemoval) {
            set_leader(registration, registration.leader);
        }
    }

    /// The conditions of OPS-6.
    fn can_finish(&self, id: TopicPartition, registration: &Registration) -> bool {
        let Some(moving) = &registration.moving else {
            return false;
        };
        if registration.adding.is_empty() && registration.removing.is_empty() {
            return true;
        }
        let is_in_sync = |node: &NodeId| registration.isr.contains(node);
        let has_copied =
            registration.adding.iter().all(is_in_sync) || is_injected(Bug::EndMoveEarly);
        let (in_sync, all) = (
            registration.target().filter(is_in_sync).count(),
            registration.replication_factor(),
        );
        let before = moving.before.iter().copied().filter(is_in_sync).count();
        let minimum = self.settings(id).min_insync_replicas as usize;
        let has_enough = in_sync >= before.max(minimum).min(all) && registration.leader.is_some()
            || is_injected(Bug::EndMoveBelowMinimum);
        let mut members = registration.target().filter(is_in_sync);
        has_copied && has_enough && members.any(|node| self.image.is_active(node))
    }

    /// Ends the moves that the last command has made ready. It runs after the command, which may change the states of
    /// brokers, too.
    pub(crate) fn finish_moves(&mut self) {
        for id in std::mem::take(&mut self.touched_moves) {
            if let Ok(old) = self.registration(id)
                && self.can_finish(id, &old)
            {
                self.finish_move(id, Registration::clone(&old), false);
            }
        }
    }

    /// Cuts the replicas to the target, and elects its first member that can lead.
    fn finish_move(&mut self, id: TopicPartition, mut new: Registration, has_dropped: bool) {
        let target: Vec<NodeId> = new.target().collect();
        let has_left = has_dropped || !new.removing.is_empty();
        let reason = new.moving.take().map_or(MoveReason::Asked, |it| it.reason);
        (new.adding, new.removing) = (Vec::new(), Vec::new());
        self.set_replicas(&mut new, &target);
        if matches!(reason, MoveReason::Drain(_) | MoveReason::Replace(_)) {
            new.moved_at = None;
        }
        if new.isr.len() >= self.min_isr(id, &new) {
            new.elr.clear();
        }
        let mut elected = new.clone();
        self.elect(id, &mut elected, None, Unclean::Never);
        if new.leader.is_some() && elected.leader != new.leader {
            new = elected;
        } else if has_left {
            self.void_acks(&mut new);
        }
        let last = new.last_known_leader;
        new.last_known_leader = last.filter(|node| target.contains(node));
        let cause = Reason::Move(reason);
        let ended = EventKind::MoveEnded(target.into());
        self.emit(self.subject(id), ended, cause.clone());
        self.update_partition(id, new, cause);
    }

    /// OPS-8: a follower is about to drop its records. The new partition epoch voids proposals that add it to the ISR.
    pub(crate) fn begin_copy(
        &mut self,
        id: TopicPartition,
        (node, broker_epoch): (NodeId, BrokerEpoch),
        leader_epoch: LeaderEpoch,
    ) -> Outcome {
        let checked = self.check_broker_epoch(node, broker_epoch);
        let old = match checked.and_then(|_| self.registration(id)) {
            Ok(old) => old,
            Err(refused) => return refused,
        };
        if old.leader_epoch != leader_epoch || !old.has_replica(node) || old.is_electable(node) {
            let message = "the replica is eligible for election, or is following a former leader";
            return Outcome::refused(ErrorCode::FencedLeaderEpoch, message);
        }
        let mut new = Registration::clone(&old);
        new.add_copy(node);
        self.update_partition(id, new, Reason::Told { node });
        Outcome::Done
    }

    /// OPS-8: a person has chosen a replica to lead, because the complete ones are gone for good.
    pub(crate) fn elect_copy(&mut self, id: TopicPartition, node: NodeId) -> Outcome {
        let old = match self.registration(id) {
            Ok(old) => old,
            Err(refused) => return refused,
        };
        if old.leader.is_some() {
            return Outcome::refused(
                ErrorCode::ElectionNotNeeded,
                "the partition already has a leader",
            );
        }
        let wrong = if !self.settings(id).unclean_leader_election {
            "the topic does not have unclean.leader.election.enable=true".to_owned()
        } else if !self.are_electable_gone(&old, None) {
            "a replica with all acknowledged records is about to return".to_owned()
        } else if !old.has_replica(node) || !self.image.is_active(node) {
            format!("node {node} has no replica that can lead")
        } else {
            let mut new = Registration::clone(&old);
            elect_unclean(&mut new, node);
            self.update_partition(id, new, self.request.clone());
            return Outcome::Done;
        };
        Outcome::refused(ErrorCode::EligibleLeadersNotAvailable, wrong)
    }
}
