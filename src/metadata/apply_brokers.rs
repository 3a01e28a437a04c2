//! Registers, unfences, fences and stops brokers (R8, R9).

use std::sync::Arc;

use quorate_types::{BrokerEpoch, Bug, ErrorCode, NodeId, RaftIndex, TopicPartition, is_injected};

use crate::apply::PendingImage;
use crate::broker::{Broker, BrokerState, DiskState};
use crate::cause::{self, Cause, Reason, truncated};
use crate::command::{Outcome, RegisterBroker};
use crate::election::{Unclean, in_order, remove_from_isr, remove_from_isr_and_elr};
use crate::event::EventKind;
use crate::partition::{AbsentReplica, Registration};

/// A broker that is unfenced at most this long after a fencing for silence was only slow (M30).
const FALSE_ALARM_MS: u64 = 10_000;

/// An older copy of a data directory may not keep the directory's id, because it lacks records that
/// the directory has acknowledged since.
fn refuse_older_copy(node: NodeId, seen: RaftIndex, known: RaftIndex) -> Outcome {
    let message = format!(
        "the data directory of node {node} is an older copy of itself: it has seen the metadata log up to \
         entry {seen}, but the node had already seen entry {known}"
    );
    Outcome::refused(ErrorCode::StaleBrokerEpoch, message)
}

/// The state of the same disk before the restart. The broker reports any change.
fn disk_of(known: Option<&Broker>, register: &RegisterBroker) -> DiskState {
    let same = known.filter(|broker| broker.directory == register.directory);
    same.map_or(DiskState::default(), |broker| broker.disk)
}

/// R9: remembers the directory that `broker` is about to give up, if the partition is offline and would wait for it.
fn remember_directory(registration: &mut Registration, broker: &Broker) {
    let was_electable = registration.is_electable(broker.node);
    let led_last = registration.last_known_leader == Some(broker.node);
    if registration.leader.is_some() || !(was_electable || led_last) {
        return;
    }

    registration.absent.retain(|it| it.node != broker.node);
    registration.absent.push(AbsentReplica {
        node: broker.node,
        directory: broker.directory,
        broker_epoch: broker.epoch,
        boot: broker.boot,
        seen: broker.seen,
        was_electable,
        led_last,
    });
}

/// R9: if the broker has returned with a remembered directory, gives its replica the standing that it would have after an
/// ordinary restart.
fn restore_directory(
    registration: &mut Registration,
    register: &RegisterBroker,
    is_damaged: bool,
    min_isr: usize,
) {
    let node = register.node;
    let is_back = |it: &AbsentReplica| it.node == node && it.directory == register.directory;
    let Some(position) = registration.absent.iter().position(is_back) else {
        return;
    };
    let replica = registration.absent.remove(position);

    // An older copy is better than nothing only if there is no other replica.
    let is_older_copy = register.seen.is_some_and(|seen| seen < replica.seen);
    if is_older_copy && registration.nodes_before().any(|other| other != node) {
        return;
    }
    registration.copies.retain(|copy| *copy != node);
    if replica.led_last {
        registration.last_known_leader = Some(node);
    }

    let stopped_cleanly = register.clean_epoch == Some(replica.broker_epoch);
    let kept_cache = stopped_cleanly || register.boot == replica.boot;
    let is_intact = !is_older_copy && !is_damaged && (kept_cache || registration.fsync_established);
    if replica.was_electable && is_intact && registration.isr.len() < min_isr {
        registration.elr.push(node);
        registration.elr = in_order(registration, &registration.elr);
    }
}

impl PendingImage<'_> {
    pub(crate) fn register(&mut self, register: &RegisterBroker) -> Outcome {
        let node = register.node;
        if let Err(refused) = self.check_membership(register) {
            return refused;
        }
        let known = self.image.broker(node).cloned();
        let mut cause = Cause::from(Reason::FirstStart);
        let mut seen = RaftIndex::ZERO;
        if let Some(registered) = &known {
            if registered.incarnation == register.incarnation {
                // A repeated registration, whose first outcome the process did not receive.
                return Outcome::Registered {
                    epoch: registered.epoch,
                };
            }
            if registered.directory == register.directory {
                seen = registered.seen;
                if let Some(now) = register.seen
                    && now < seen
                    && !is_injected(Bug::AnyCopy)
                {
                    return refuse_older_copy(node, now, seen);
                }
            }
            // The lock on the same directory proves that its last process is dead. Another
            // directory proves nothing.
            if registered.directory != register.directory && !registered.is_gone() {
                return Outcome::refused(
                    ErrorCode::DuplicateBrokerRegistration,
                    format!(
                        "node {node} is already running with a different data directory; stop that process first"
                    ),
                );
            }
            cause = Reason::Restart {
                node,
                clean: register.clean_epoch == Some(registered.epoch),
                booted: register.boot != registered.boot,
                other_directory: register.directory != registered.directory,
            }
            .into();
            self.remove_roles(node, &cause, Unclean::Never);
            self.release_transactions_of(node);
            self.remove_lost_replicas(registered, register, &cause);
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
            seen,
            client: register.client.clone(),
            internal: register.internal.clone(),
            rack: register.rack.clone(),
            min_level: register.min_level,
            max_level: register.max_level,
            listeners: register.listeners.clone(),
            disk: disk_of(known.as_ref(), register),
            mark: known.map(|broker| broker.mark).unwrap_or_default(),
        };
        self.image.brokers.insert(node, broker);
        self.assign_shards();
        self.emit(node, EventKind::BrokerRegistered(epoch), cause);
        Outcome::Registered { epoch }
    }

    /// Refuses a binary of another feature level, and the directory of a removed broker.
    fn check_membership(&self, register: &RegisterBroker) -> Result<(), Outcome> {
        let (level, min, max) = (
            self.image.feature_level,
            register.min_level,
            register.max_level,
        );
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

    /// R9: takes replicas that may have lost records in this restart out of ISR and ELR, even as
    /// the last member.
    fn remove_lost_replicas(&mut self, known: &Broker, register: &RegisterBroker, restart: &Cause) {
        let node = register.node;
        let other_directory = known.directory != register.directory;
        let clean = register.clean_epoch == Some(known.epoch);
        let cache_lost = !clean && known.boot != register.boot;
        for (id, old) in self.partitions_of(node) {
            let mut new = Registration::clone(&old);
            let damaged = register
                .damaged
                .iter()
                .find(|replica| replica.partition == id);
            let lost =
                other_directory || damaged.is_some() || (cache_lost && !old.fsync_established);
            if other_directory {
                remember_directory(&mut new, known);
            }
            if lost {
                remove_from_isr_and_elr(&mut new, node);
            }
            // Kept because after an unclean election no replica may know it any more (R7).
            new.damaged_end = new.damaged_end.max(damaged.and_then(|replica| replica.had));
            // An older copy still has old records. They are better than none if there is no other
            // replica.
            let is_alone = old.nodes().all(|it| it == node || old.is_added_copy(it));
            let replaced = other_directory && !(register.was_older_copy && is_alone);
            let is_empty = replaced || damaged.is_some_and(|replica| replica.gone);
            if is_empty {
                new.last_known_leader = new.last_known_leader.filter(|last| *last != node);
                new.add_copy(node);
            }
            if other_directory && !damaged.is_some_and(|replica| replica.gone) {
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
            // A broker with its own directory is about to return, so the partition waits for it.
            let unclean = if other_directory {
                Unclean::AsSet
            } else {
                Unclean::Never
            };
            self.elect_if_offline(id, &mut new, Some(node), unclean);
            let finding = damaged.map(|replica| replica.found.as_str());
            if let Some(found) = finding {
                self.emit(
                    self.subject(id),
                    EventKind::ReplicaDamaged(node),
                    cause::damage(found),
                );
            }
            let cause = match finding.map(truncated) {
                _ if other_directory => restart.clone(),
                Some(found) => Reason::Damaged { node, found }.into(),
                None => Reason::CacheLost { node }.into(),
            };
            if new != *old {
                self.update_partition(id, new, cause);
            }
        }
    }

    pub(crate) fn unfence(&mut self, node: NodeId, epoch: BrokerEpoch) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refused) => return refused,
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
        let away_ms = vanished_at.map(|at| self.time.millis().abs_diff(at.millis()));
        if away_ms.is_some_and(|away| away <= FALSE_ALARM_MS) {
            self.emit(node, EventKind::FalseAlarm, Reason::Ready);
        }
        self.emit(node, EventKind::BrokerUnfenced, Reason::Ready);
        for (id, old) in self.partitions_of(node) {
            let mut new = Registration::clone(&old);
            self.elect_if_offline(id, &mut new, None, Unclean::AsSet);
            if new != *old {
                let cause = if new.unclean_epoch == old.unclean_epoch {
                    Reason::Back { node }
                } else {
                    Reason::Unsure { node }
                };
                self.update_partition(id, new, cause);
            }
        }
        Outcome::Done
    }

    pub(crate) fn fence(&mut self, node: NodeId, epoch: BrokerEpoch, cause: &str) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refused) => return refused,
            // A broker that is starting is fenced, too, but partitions still wait for it.
            Ok(BrokerState::Fenced) if self.image.broker(node).is_some_and(Broker::is_gone) => {
                return Outcome::Done;
            }
            Ok(_) => {}
        }
        self.set_state(node, BrokerState::Fenced);
        self.emit(node, EventKind::BrokerFenced, cause);
        let why = truncated(cause);
        let cause = Reason::Fenced { node, why }.into();
        self.remove_roles(node, &cause, Unclean::AsSet);
        self.release_transactions_of(node);
        Outcome::Done
    }

    pub(crate) fn begin_shutdown(&mut self, node: NodeId, epoch: BrokerEpoch) -> Outcome {
        match self.check_broker_epoch(node, epoch) {
            Err(refused) => return refused,
            Ok(BrokerState::ShuttingDown) => return Outcome::Done,
            Ok(BrokerState::Fenced) => {
                let message = format!("node {node} is fenced");
                return Outcome::refused(ErrorCode::InvalidRequest, message);
            }
            Ok(BrokerState::Active) => {}
        }
        self.set_state(node, BrokerState::ShuttingDown);
        self.emit(node, EventKind::BrokerShuttingDown, Reason::Asked);
        let cause = Reason::Stopping { node }.into();
        self.remove_roles(node, &cause, Unclean::Never);
        Outcome::Done
    }

    /// R8: takes a broker out of every ISR in which it is not the last member, and moves its
    /// leaderships. The leader epoch of a partition that it led rises even if no other replica can
    /// lead.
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

    pub(crate) fn partitions_of(&self, node: NodeId) -> Vec<(TopicPartition, Arc<Registration>)> {
        let partitions = self.image.partitions.iter();
        partitions
            .filter(|(_, reg)| reg.has_replica(node))
            .map(|(id, reg)| (*id, Arc::clone(reg)))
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
        if let Err(refused) = self.check_broker_epoch(node, epoch) {
            return refused;
        }
        self.raise_seen(node, seen.min(self.at.index));
        Outcome::Done
    }

    /// Notes that the broker's directory has seen the log up to `index`, and has stored that
    /// durably.
    fn raise_seen(&mut self, node: NodeId, index: RaftIndex) {
        if let Some(broker) = self.image.brokers.get_mut(&node) {
            broker.seen = broker.seen.max(index);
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
