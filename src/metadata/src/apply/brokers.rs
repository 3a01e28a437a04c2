//! Registers, unfences, fences and shuts down brokers (M14, M19, R8, R9).
//!
//! A broker's *seen index* is the highest metadata log index that it has durably recorded in its data directory. A
//! directory that reports a lower index than it did before is an *older copy*, such as a restored backup.

use std::sync::Arc;

use quorate_types::{BrokerEpoch, Bug, ErrorCode, NodeId, RaftIndex, TopicPartition, is_injected};

use crate::apply::PendingImage;
use crate::apply::election::{
    Unclean, in_assignment_order, remove_from_isr, remove_from_isr_and_elr,
};
use crate::command::{Outcome, RegisterBroker};
use crate::event::EventKind;
use crate::event::cause::{self, Cause, Reason, truncated};
use crate::image::broker::{Broker, BrokerState, DiskState};
use crate::image::partition::{AbsentReplica, Registration};

/// The controller also fences a broker whose heartbeats (pulses) most other nodes have stopped receiving. If the broker
/// is unfenced within this time, it was merely slow, and the fencing is reported as a false alarm (M30).
const FALSE_ALARM_MS: u64 = 10_000;

/// Refuses an older copy of a data directory. It must not keep the directory's ID, because it lacks records that the
/// original has acknowledged since the copy was made (R9).
fn refuse_older_copy(node: NodeId, seen: RaftIndex, expected: RaftIndex) -> Outcome {
    let message = format!(
        "the data directory of node {node} is an older copy of itself: it has seen the metadata log up to \
         entry {seen}, but the node had already seen entry {expected}"
    );
    Outcome::refused(ErrorCode::StaleBrokerEpoch, message)
}

/// The disk state of a new registration. The same directory keeps its previous state until the broker reports a change.
fn initial_disk_state(previous: Option<&Broker>, register: &RegisterBroker) -> DiskState {
    match previous {
        Some(broker) if broker.directory == register.directory => broker.disk,
        _ => DiskState::default(),
    }
}

/// Remembers the data directory with which `broker` was registered, before a different one replaces it. This is done
/// only for an offline partition whose replica in that directory could have become the leader (R9).
fn remember_directory(registration: &mut Registration, broker: &Broker) {
    let was_electable = registration.is_electable(broker.node);
    let was_last_leader = registration.last_known_leader == Some(broker.node);
    if registration.leader.is_some() || !(was_electable || was_last_leader) {
        return;
    }

    registration
        .absent
        .retain(|replica| replica.node != broker.node);
    registration.absent.push(AbsentReplica {
        node: broker.node,
        directory: broker.directory,
        broker_epoch: broker.epoch,
        boot: broker.boot,
        seen_index: broker.seen_index,
        was_electable,
        was_last_leader,
    });
}

/// If the broker has returned with a remembered directory, gives its replica the status that it would have after an
/// ordinary restart (R9).
fn restore_directory(
    registration: &mut Registration,
    register: &RegisterBroker,
    is_damaged: bool,
    min_isr: usize,
) {
    let node = register.node;
    let is_back =
        |replica: &AbsentReplica| replica.node == node && replica.directory == register.directory;
    let Some(position) = registration.absent.iter().position(is_back) else {
        return;
    };
    let replica = registration.absent.remove(position);
    assert!(
        registration.leader.is_none(),
        "a replaced directory may be restored only while no leader can have accepted records without it"
    );

    // An older copy of the directory is restored only if the partition has no other replica.
    let is_older_copy = register
        .seen_index
        .is_some_and(|seen| seen < replica.seen_index);
    if is_older_copy && registration.nodes_before().any(|other| other != node) {
        return;
    }

    registration.incomplete.retain(|copy| *copy != node);
    if replica.was_last_leader {
        registration.last_known_leader = Some(node);
    }

    let stopped_cleanly = register.clean_epoch == Some(replica.broker_epoch);
    let kept_cache = stopped_cleanly || register.boot == replica.boot;
    let is_intact = !is_older_copy && !is_damaged && (kept_cache || registration.fsync_established);
    if replica.was_electable && is_intact && registration.isr.len() < min_isr {
        registration.elr.push(node);
        registration.elr = in_assignment_order(registration, &registration.elr);
    }
}

impl PendingImage<'_> {
    pub(crate) fn register(&mut self, register: &RegisterBroker) -> Outcome {
        let node = register.node;
        if let Err(refusal) = self.check_membership(register) {
            return refusal;
        }

        let previous = self.image.broker(node).cloned();
        let mut cause = Cause::from(Reason::FirstStart);
        let mut seen_index = RaftIndex::ZERO;
        if let Some(previous) = &previous {
            if previous.incarnation == register.incarnation {
                // This is a retry, because the process did not receive the first outcome.
                return Outcome::Registered {
                    epoch: previous.epoch,
                };
            }

            if previous.directory == register.directory {
                seen_index = previous.seen_index;
                if let Some(reported_seen) = register.seen_index
                    && reported_seen < seen_index
                    && !is_injected(Bug::AnyCopy)
                {
                    return refuse_older_copy(node, reported_seen, seen_index);
                }
            }

            // The lock on the directory proves that its previous process has exited. With a different directory, the
            // previous process may still be running.
            if previous.directory != register.directory && !previous.is_gone() {
                return Outcome::refused(
                    ErrorCode::DuplicateBrokerRegistration,
                    format!(
                        "node {node} is already running with a different data directory; stop that process first"
                    ),
                );
            }

            cause = Reason::Restart {
                node,
                clean: register.clean_epoch == Some(previous.epoch),
                rebooted: register.boot != previous.boot,
                other_directory: register.directory != previous.directory,
            }
            .into();
            self.remove_roles(node, &cause, Unclean::Never);
            self.release_transactions_of(node);
            self.remove_lost_replicas(previous, register, &cause);
        }

        let epoch = BrokerEpoch::new(self.at.index.get());
        let broker = Broker {
            node,
            directory: register.directory,
            incarnation: register.incarnation,
            boot: register.boot,
            epoch,
            state: BrokerState::Fenced,
            starting: true,
            seen_index,
            client: register.client.clone(),
            internal: register.internal.clone(),
            rack: register.rack.clone(),
            min_level: register.min_level,
            max_level: register.max_level,
            listeners: register.listeners.clone(),
            topic_defaults: register.topic_defaults.clone(),
            shared_settings: register.shared_settings.clone(),
            disk: initial_disk_state(previous.as_ref(), register),
            mark: previous.map(|broker| broker.mark).unwrap_or_default(),
            recovered_logs: register.recovered_logs,
            replica_loops: register.replica_loops,
        };

        self.image.brokers.insert(node, broker);
        self.track_upgrade();
        self.assign_shards();
        self.emit(node, EventKind::BrokerRegistered(epoch), cause);
        self.adopt_configured_defaults();
        Outcome::Registered { epoch }
    }

    /// Refuses a binary that does not support the cluster's feature level, and the directory of a removed broker.
    fn check_membership(&self, register: &RegisterBroker) -> Result<(), Outcome> {
        let level = self.image.feature_level;
        let min = register.min_level;
        let max = register.max_level;
        if !(min..=max).contains(&level) {
            let message = format!(
                "the cluster is at feature level {level}, but the node supports only levels {min} to {max}"
            );
            return Err(Outcome::refused(ErrorCode::UnsupportedVersion, message));
        }

        if self.image.removed_at(register.directory).is_some() {
            let message = format!("node {} was removed from the cluster", register.node);
            return Err(Outcome::refused(ErrorCode::BrokerIdNotRegistered, message));
        }
        Ok(())
    }

    /// Removes each replica that may have lost records in this restart from the ISR and the ELR, even if it is the last
    /// member (R9).
    fn remove_lost_replicas(
        &mut self,
        previous: &Broker,
        register: &RegisterBroker,
        restart: &Cause,
    ) {
        let node = register.node;
        let other_directory = previous.directory != register.directory;
        let stopped_cleanly = register.clean_epoch == Some(previous.epoch);
        let cache_lost = !stopped_cleanly && previous.boot != register.boot;

        for (id, old) in self.partitions_of(node) {
            let mut new = Registration::clone(&old);
            let damaged = register
                .damaged
                .iter()
                .find(|replica| replica.partition == id);

            let may_have_lost_records =
                other_directory || damaged.is_some() || (cache_lost && !old.fsync_established);
            if other_directory {
                remember_directory(&mut new, previous);
            }
            if may_have_lost_records {
                remove_from_isr_and_elr(&mut new, node);
            }

            // Record the former log end, because after an unclean election no replica may know it anymore (R7).
            new.damaged_end = new
                .damaged_end
                .max(damaged.and_then(|replica| replica.previous_end));

            // A replica in a different directory is treated as empty. The exception is an older copy of the directory
            // that has the partition's only replica, because old records are better than none.
            let is_only_replica = old
                .nodes()
                .all(|other| other == node || old.is_added_copy(other));
            let is_replaced = other_directory && !(register.was_older_copy && is_only_replica);
            let is_empty = is_replaced || damaged.is_some_and(|replica| replica.is_missing);
            if is_empty {
                new.last_known_leader = new.last_known_leader.filter(|last| *last != node);
                new.add_copy(node);
            }

            if other_directory && !damaged.is_some_and(|replica| replica.is_missing) {
                let min_isr = self.min_isr(id, &old);
                restore_directory(&mut new, register, damaged.is_some(), min_isr);
            }
            if other_directory {
                for replica in new
                    .replicas
                    .iter_mut()
                    .filter(|replica| replica.node == node)
                {
                    replica.directory = register.directory;
                }
            }

            // The restart may have changed the log, so an earlier report no longer counts. A node that was given up as lost
            // takes part again if it still has its directory (OPS-34).
            if let Some(election) = &mut new.election
                && (!other_directory || election.has_log_of(node))
            {
                election.await_report(node);
            }

            // A broker that has kept its directory is about to return, so the partition waits for it.
            let unclean = if other_directory {
                Unclean::IfTopicAllows
            } else {
                Unclean::Never
            };
            self.elect_if_offline(id, &mut new, Some(node), unclean);

            let description = damaged.map(|replica| replica.description.as_str());
            if let Some(description) = description {
                self.emit(
                    self.subject(id),
                    EventKind::ReplicaDamaged(node),
                    cause::damage(description),
                );
            }

            let cause = match description.map(truncated) {
                _ if other_directory => restart.clone(),
                Some(description) => Reason::Damaged { node, description }.into(),
                None => Reason::PageCacheLost { node }.into(),
            };
            if new != *old {
                self.update_partition(id, new, cause);
            }
        }
    }

    pub(crate) fn unfence(&mut self, node: NodeId, epoch: BrokerEpoch) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refusal) => return refusal,
            Ok(BrokerState::Active) => return Outcome::Done,
            Ok(BrokerState::ShuttingDown) => {
                let message = format!("node {node} is shutting down");
                return Outcome::refused(ErrorCode::InvalidRequest, message);
            }
            Ok(BrokerState::Fenced) => {}
        }

        self.set_state(node, BrokerState::Active);
        self.raise_seen(node, RaftIndex::new(epoch.get()));

        let vanished_at = self.image.history.vanished_at(node);
        let downtime_ms = vanished_at.map(|time| self.time.millis().abs_diff(time.millis()));
        if downtime_ms.is_some_and(|millis| millis <= FALSE_ALARM_MS) {
            self.emit(node, EventKind::FalseAlarm, Reason::Ready);
        }
        self.emit(node, EventKind::BrokerUnfenced, Reason::Ready);

        for (id, old) in self.partitions_of(node) {
            let mut new = Registration::clone(&old);
            self.elect_if_offline(id, &mut new, None, Unclean::IfTopicAllows);
            if new != *old {
                let cause = if new.unclean_epoch == old.unclean_epoch {
                    Reason::ReplicaReturned { node }
                } else {
                    Reason::NoCompleteReplica { node }
                };
                self.update_partition(id, new, cause);
            }
            self.finish_election_by_report(id);
        }

        Outcome::Done
    }

    pub(crate) fn fence(&mut self, node: NodeId, epoch: BrokerEpoch, cause: &str) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refusal) => return refusal,
            // A broker that has just registered is also in the fenced state. Its partitions still wait for it, so fencing
            // it has an effect. Only a broker that was already fenced by the controller needs nothing more.
            Ok(BrokerState::Fenced) if self.image.broker(node).is_some_and(Broker::is_gone) => {
                return Outcome::Done;
            }
            Ok(_) => {}
        }

        self.set_state(node, BrokerState::Fenced);
        self.emit(node, EventKind::BrokerFenced, cause);

        let reason = truncated(cause);
        let cause = Reason::Fenced { node, reason }.into();
        self.remove_roles(node, &cause, Unclean::IfTopicAllows);
        self.release_transactions_of(node);
        Outcome::Done
    }

    pub(crate) fn begin_shutdown(&mut self, node: NodeId, epoch: BrokerEpoch) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refusal) => return refusal,
            Ok(BrokerState::ShuttingDown) => return Outcome::Done,
            Ok(BrokerState::Fenced) => {
                let message = format!("node {node} is fenced");
                return Outcome::refused(ErrorCode::InvalidRequest, message);
            }
            Ok(BrokerState::Active) => {}
        }

        self.set_state(node, BrokerState::ShuttingDown);
        self.emit(node, EventKind::BrokerShuttingDown, Reason::Requested);

        let cause = Reason::ShuttingDown { node }.into();
        self.remove_roles(node, &cause, Unclean::Never);
        Outcome::Done
    }

    /// Removes a broker from every ISR of which it is not the last member, and elects new leaders for the partitions
    /// that it leads (R8). The leader epoch of such a partition increases even if no other replica can lead.
    fn remove_roles(&mut self, node: NodeId, cause: &Cause, unclean: Unclean) {
        for (id, old) in self.partitions_of(node) {
            let mut new = Registration::clone(&old);
            remove_from_isr(&mut new, node, self.min_isr(id, &old));
            if is_injected(Bug::DropLastMember) {
                new.isr.retain(|member| *member != node);
            }

            if old.leader == Some(node) {
                self.elect(id, &mut new, Some(node), unclean);
            } else {
                self.elect_if_offline(id, &mut new, Some(node), unclean);
            }

            if new != *old {
                self.update_partition(id, new, cause.clone());
            }
        }
    }

    /// The partitions that have a replica on `node`. This scans all partitions.
    pub(crate) fn partitions_of(&self, node: NodeId) -> Vec<(TopicPartition, Arc<Registration>)> {
        let partitions = self.image.partitions.iter();
        partitions
            .filter(|(_, registration)| registration.has_replica(node))
            .map(|(id, registration)| (*id, Arc::clone(registration)))
            .collect()
    }

    /// Returns the broker's state, or a refusal if `epoch` is not its current registration.
    pub(crate) fn check_broker_epoch(
        &self,
        node: NodeId,
        epoch: BrokerEpoch,
    ) -> Result<BrokerState, Outcome> {
        match self.image.broker(node) {
            None => Err(Outcome::refused(
                ErrorCode::BrokerIdNotRegistered,
                format!("node {node} is not registered"),
            )),
            Some(broker) if broker.epoch != epoch => Err(Outcome::refused(
                ErrorCode::StaleBrokerEpoch,
                format!("node {node} is at epoch {}, not {epoch}", broker.epoch),
            )),
            Some(broker) => Ok(broker.state),
        }
    }

    pub(crate) fn note_seen(
        &mut self,
        node: NodeId,
        epoch: BrokerEpoch,
        seen: RaftIndex,
    ) -> Outcome {
        if let Err(refusal) = self.check_broker_epoch(node, epoch) {
            return refusal;
        }
        self.raise_seen(node, seen.min(self.at.index));
        Outcome::Done
    }

    /// Records that the broker's directory has durably stored `index` as its seen index (M2).
    fn raise_seen(&mut self, node: NodeId, index: RaftIndex) {
        if let Some(broker) = self.image.brokers.get_mut(&node) {
            broker.seen_index = broker.seen_index.max(index);
        }
    }

    fn set_state(&mut self, node: NodeId, state: BrokerState) {
        if let Some(broker) = self.image.brokers.get_mut(&node) {
            broker.state = state;
            broker.starting = false;
        }
        self.assign_shards();
    }
}
