//! Elects the leaders of partitions (R7) and maintains the ISR and the ELR (R8, KIP-966).

use quorate_config::TopicSettings;
use quorate_types::{Bug, NodeId, Offset, TopicPartition, is_injected};

use crate::apply::PendingImage;
use crate::broker::Broker;
use crate::cause::Cause;
use crate::event::{EventKind, EventSubject};
use crate::partition::Registration;

/// Whether an election may be unclean, that is, choose a replica that may lack acknowledged
/// records. This concerns only elections that need the topic's permission (see [`elect_among`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unclean {
    /// No, because a replica with all acknowledged records is expected back or not gone yet.
    Never,
    /// If the topic's `unclean.leader.election.enable` is set.
    AsSet,
}

/// R7: elects the first replica that may lead, in the order of assignment: from the ISR, else from
/// the ELR. If there is none, an unclean election takes the last known leader if ISR and ELR are
/// empty, or any replica if `unclean` is set. Otherwise the partition has no leader. The leader
/// epoch rises in every case.
fn elect_among(
    registration: &mut Registration,
    min_isr: usize,
    unclean: bool,
    may_lead: impl Fn(NodeId) -> bool,
    avoids_leading: impl Fn(NodeId) -> bool,
) {
    let first = |among: &[NodeId]| {
        let nodes = registration.nodes();
        let mut able = nodes.filter(|node| among.contains(node) && may_lead(*node));
        let first = able.next()?;
        Some(if avoids_leading(first) {
            able.find(|node| !avoids_leading(*node)).unwrap_or(first)
        } else {
            first
        })
    };
    if let Some(leader) = first(&registration.isr) {
        return set_leader(registration, Some(leader));
    }
    if let Some(leader) = first(&registration.elr) {
        let mut others = std::mem::take(&mut registration.elr);
        others.append(&mut registration.isr);
        others.retain(|node| *node != leader);
        registration.isr = vec![leader];
        if registration.isr.len() < min_isr {
            registration.elr = in_order(registration, &others);
        }
        return set_leader(registration, Some(leader));
    }
    let none_is_complete = registration.isr.is_empty() && registration.elr.is_empty();
    let last = registration
        .last_known_leader
        .filter(|node| registration.has_replica(*node) && may_lead(*node));
    let leader = if unclean {
        last.or_else(|| registration.nodes().find(|node| may_lead(*node)))
    } else {
        last.filter(|_| none_is_complete)
    };
    match leader {
        Some(elected) => elect_unclean(registration, elected),
        None => set_leader(registration, None),
    }
}

/// Makes a replica that may lack acknowledged records the leader and the whole ISR.
pub(crate) fn elect_unclean(registration: &mut Registration, leader: NodeId) {
    set_leader(registration, Some(leader));
    registration.isr = vec![leader];
    registration.elr.clear();
    registration.unclean_epoch = Some(registration.leader_epoch);
    // The new leader may append other records below it.
    registration.tombstone_horizon = Offset::ZERO;
    // This leader may have records in its page cache only (R17).
    registration.fsync_established = false;
}

/// Sets the leader and starts a new leader epoch, even if the leader stays the same.
pub(crate) fn set_leader(registration: &mut Registration, leader: Option<NodeId>) {
    if registration.leader.is_some() {
        registration.last_known_leader = registration.leader;
    }
    if leader.is_some() {
        // The new leader accepts records that these directories lack.
        registration.absent.clear();
    }
    registration.leader = leader;
    registration.leader_epoch = registration.leader_epoch.next();
}

/// Takes a node out of the ISR, unless it is the last member.
pub(crate) fn remove_from_isr(registration: &mut Registration, node: NodeId, min_isr: usize) {
    if registration.isr.len() > 1 && registration.isr.contains(&node) {
        let mut isr = registration.isr.clone();
        isr.retain(|member| *member != node);
        set_isr(registration, isr, min_isr);
    }
}

/// Sets the ISR and updates the ELR (R8). Members that leave an ISR smaller than `min_isr` move to
/// the ELR. They have every acknowledged record, because a smaller ISR acknowledges none. Once the
/// ISR is large enough, the ELR is empty.
pub(crate) fn set_isr(registration: &mut Registration, isr: Vec<NodeId>, min_isr: usize) {
    let before = std::mem::replace(&mut registration.isr, isr);
    let mut eligible = std::mem::take(&mut registration.elr);
    if registration.isr.len() < min_isr {
        eligible.extend(before);
        eligible.retain(|node| !registration.isr.contains(node));
        registration.elr = in_order(registration, &eligible);
    }
}

/// Takes a replica that has lost records out of the ISR and the ELR, even if it is the last member.
pub(crate) fn remove_from_isr_and_elr(registration: &mut Registration, node: NodeId) {
    registration.isr.retain(|member| *member != node);
    registration.elr.retain(|member| *member != node);
}

/// Returns the replicas that are in `nodes`, in the order of assignment and without duplicates.
pub(crate) fn in_order(registration: &Registration, nodes: &[NodeId]) -> Vec<NodeId> {
    let replicas = registration.nodes();
    replicas.filter(|node| nodes.contains(node)).collect()
}

fn has_same_members(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}

impl PendingImage<'_> {
    /// R7: elects a leader among the active brokers except `leaving`. The leader epoch rises even
    /// if none can lead.
    pub(crate) fn elect(
        &self,
        id: TopicPartition,
        registration: &mut Registration,
        leaving: Option<NodeId>,
        unclean: Unclean,
    ) {
        // OPS-8: any complete replica is worth waiting for.
        let has_complete = registration.copies.len() < registration.replicas.len()
            && !is_injected(Bug::ElectAnyCopy);
        let copies = registration.copies.clone();
        let may_lead = |node| {
            Some(node) != leaving
                && self.image.is_active(node)
                && !(has_complete && copies.contains(&node))
        };
        let settings = self.settings(id);
        let min_isr = registration.effective_min_isr(settings);
        let is_unclean = unclean == Unclean::AsSet
            && settings.unclean_leader_election
            && self.are_electable_gone(registration, leaving);
        let avoids_leading = |node| self.image.avoids_leading(node);
        elect_among(registration, min_isr, is_unclean, may_lead, avoids_leading);
    }

    /// While a member of the ISR or ELR may come back, or is still shutting down, the partition waits for it.
    pub(crate) fn are_electable_gone(
        &self,
        registration: &Registration,
        leaving: Option<NodeId>,
    ) -> bool {
        let mut members = registration.isr.iter().chain(&registration.elr);
        members.all(|node| {
            Some(*node) == leaving || self.image.broker(*node).is_none_or(Broker::is_gone)
        })
    }

    /// Elects a leader if the partition has none. If no replica can lead, nothing changes.
    pub(crate) fn elect_if_offline(
        &self,
        id: TopicPartition,
        registration: &mut Registration,
        leaving: Option<NodeId>,
        unclean: Unclean,
    ) {
        if registration.leader.is_none() {
            let mut elected = registration.clone();
            self.elect(id, &mut elected, leaving, unclean);
            if elected.leader.is_some() {
                *registration = elected;
            }
        }
    }

    /// The number of in-sync replicas that `acks=all` needs.
    pub(crate) fn min_isr(&self, id: TopicPartition, registration: &Registration) -> usize {
        registration.effective_min_isr(self.settings(id))
    }

    pub(crate) fn settings(&self, id: TopicPartition) -> &TopicSettings {
        let topic = self.image.topics.get(&id.topic_id);
        &topic.expect("a partition's topic is in the image").settings
    }

    /// Stores a new or changed registration, bumps its partition epoch, and reports an event if the
    /// leader, leader epoch or ISR has changed.
    pub(crate) fn update_partition(
        &mut self,
        id: TopicPartition,
        mut new: Registration,
        cause: impl Into<Cause>,
    ) {
        let before = self.image.partitions.get(&id).cloned();
        new.partition_epoch = new.partition_epoch.next();
        new.copies.retain(|node| !new.isr.contains(node));
        if new.moving.is_some() {
            self.image.moves.insert(id);
            self.touched_moves.insert(id);
        } else if before.as_ref().is_some_and(|old| old.moving.is_some()) {
            self.image.moves.remove(&id);
        }
        let epoch = new.leader_epoch;
        let isr = || new.isr.as_slice().into();
        let elected = before
            .as_ref()
            .is_none_or(|old| old.leader_epoch != new.leader_epoch);
        if elected {
            self.void_settlements();
        }
        let kind = match new.leader {
            Some(leader) if elected && new.unclean_epoch == Some(epoch) => {
                EventKind::UncleanLeaderElected(leader, epoch)
            }
            Some(leader) if elected => EventKind::LeaderElected(leader, epoch, isr()),
            None if elected => EventKind::PartitionOffline(epoch, isr()),
            // No event: the change matters only to the protocol.
            _ if before.is_some_and(|old| has_same_members(&old.isr, &new.isr)) => {
                self.image.partitions.insert(id, new.into());
                return;
            }
            leader => EventKind::IsrChanged(leader, epoch, isr()),
        };
        self.emit(self.subject(id), kind, cause);
        self.image.partitions.insert(id, new.into());
    }

    /// What events of a partition are about.
    pub(crate) fn subject(&self, id: TopicPartition) -> EventSubject {
        let topic = self.image.topics.get(&id.topic_id);
        let known = topic.expect("a partition's topic is in the image");
        EventSubject::Partition(id, known.name.clone())
    }
}
