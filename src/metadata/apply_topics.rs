//! Creates, changes and deletes topics, and allocates producer ids and epochs.

use std::cmp::Reverse;
use std::sync::Arc;

use quorate_config::{TopicSetting, TopicSettings};
use quorate_types::{
    Bug, Durability, ErrorCode, LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId,
    ProducerEpoch, ProducerId, TopicId, TopicPartition, is_injected,
};

use crate::apply::PendingImage;
use crate::apply_marks::describe_settings;
use crate::broker::BrokerState;
use crate::cause::Reason;
use crate::command::{AddPartitions, AlterTopic, CreateTopic, Outcome};
use crate::election::Unclean;
use crate::event::{EventKind, EventSubject};
use crate::ledger::owner_after_use;
use crate::partition::Registration;
use crate::placement::{Candidates, check_assignment, place_replicas};
use crate::producers::CLOSED;
use crate::topic::Topic;

/// The maximum number of partitions of one topic.
const PARTITIONS_MAX: u32 = 10_000;
/// The maximum number of producer ids in one block.
const PRODUCER_IDS_MAX: u32 = 10_000;

impl PendingImage<'_> {
    pub(crate) fn create_topic(&mut self, create: &CreateTopic) -> Outcome {
        if self.image.topic_ids.contains_key(&create.name) {
            let message = format!("topic {} already exists", create.name);
            return Outcome::refused(ErrorCode::TopicAlreadyExists, message);
        }
        if self.image.topics.contains_key(&create.topic_id) {
            let message = format!("topic id {} is already in use", create.topic_id);
            return Outcome::refused(ErrorCode::InvalidRequest, message);
        }
        if create.partitions == 0 || create.partitions > PARTITIONS_MAX {
            let message = format!(
                "cannot create {} partitions: the number must be from 1 to {PARTITIONS_MAX}",
                create.partitions
            );
            return Outcome::refused(ErrorCode::InvalidPartitions, message);
        }
        let settings = match TopicSettings::parse(&create.config) {
            Ok(settings) => settings,
            Err(invalid) => {
                return Outcome::refused(ErrorCode::InvalidConfig, invalid.to_string());
            }
        };
        if let Some(refused) = self.check_assignment(
            &create.assignment,
            create.partitions,
            create.replication_factor,
        ) {
            return refused;
        }
        let factor = create.replication_factor as usize;
        let brokers = self.candidates();
        let is_chosen = !create.assignment.is_empty();
        if !is_chosen && (factor == 0 || factor > brokers.count()) {
            let message = match brokers.count() {
                0 => "no node is active yet; try again".to_owned(),
                count => format!(
                    "replication factor {factor} is not possible with {count} nodes; choose a value from 1 to \
                     {count}, or start more nodes"
                ),
            };
            return Outcome::refused(ErrorCode::InvalidReplicationFactor, message);
        }

        let topic = Topic {
            id: create.topic_id,
            name: create.name.clone(),
            partitions: create.partitions,
            created: self.at.index,
            tenant: create.tenant.clone(),
            replicas: u64::from(create.partitions) * u64::from(create.replication_factor),
            changes: 1,
            settings: settings.clone(),
            config: Arc::new(create.config.clone()),
        };
        if let Err(refused) = self.image.check_topic_limits(&topic, &create.tenant) {
            return refused;
        }

        let placed = if is_chosen {
            create.assignment.clone()
        } else {
            place_replicas(&brokers, create.partitions, factor, create.seed, None)
        };
        self.image.topic_ids.insert(topic.name.clone(), topic.id);
        self.image.store_topic(topic);
        let subject = EventSubject::Topic(create.topic_id, create.name.clone());
        let created = EventKind::TopicCreated(create.partitions);
        self.emit(subject, created, self.request.clone());
        self.create_partitions(create.topic_id, 0, &placed, &settings);
        Outcome::Created {
            topic_id: create.topic_id,
        }
    }

    /// Refuses replicas that somebody has chosen, if they cannot be those of `partitions` partitions.
    fn check_assignment(
        &self,
        assignment: &[Vec<NodeId>],
        partitions: u32,
        factor: u32,
    ) -> Option<Outcome> {
        let refuse = |why| Outcome::refused(ErrorCode::InvalidReplicaAssignment, why);
        let chosen = assignment.len();
        if chosen == 0 {
            return None;
        }
        if chosen != partitions as usize {
            let why = format!(
                "the replica assignment covers {chosen} partitions instead of {partitions}"
            );
            return Some(refuse(why));
        }
        let drains = |node: &&NodeId| self.image.broker(**node).is_some_and(|it| !it.mark.stays());
        if let Some(node) = assignment.iter().flatten().find(drains) {
            return Some(refuse(format!("node {node} is draining; undrain it first")));
        }
        let is_active = |node| {
            self.image
                .brokers
                .get(&node)
                .map(|broker| broker.state == BrokerState::Active)
        };
        let checked = check_assignment(assignment, factor as usize, is_active);
        checked.err().map(refuse)
    }

    /// The brokers that can get replicas. As in Kafka, one that is down may: otherwise a topic that is created meanwhile
    /// would have too few replicas for good.
    fn candidates(&self) -> Candidates<'_> {
        let brokers = self.image.brokers.values().filter(|it| it.mark.stays());
        let (active, mut down): (Vec<_>, Vec<_>) =
            brokers.partition(|broker| broker.state == BrokerState::Active);
        // One that is gone for good has seen less of the metadata log.
        down.sort_by_key(|broker| Reverse((broker.starting, broker.seen)));
        Candidates {
            active: active
                .into_iter()
                .map(|broker| (broker.node, broker.rack.as_deref()))
                .collect(),
            down: down.into_iter().map(|broker| broker.node).collect(),
        }
    }

    /// Creates the partitions from number `first` on, with these replicas.
    fn create_partitions(
        &mut self,
        topic_id: TopicId,
        first: u32,
        placed: &[Vec<NodeId>],
        settings: &TopicSettings,
    ) {
        for (partition, nodes) in (first..).map(PartitionId::new).zip(placed) {
            let registration = self.first_registration(nodes, settings);
            let id = TopicPartition::new(topic_id, partition);
            self.update_partition(id, registration, Reason::Created);
        }
    }

    pub(crate) fn add_partitions(&mut self, add: &AddPartitions) -> Outcome {
        let Some(mut topic) = self.image.topics.get(&add.topic_id).cloned() else {
            let message = format!("there is no topic {}", add.topic_id);
            return Outcome::refused(ErrorCode::UnknownTopicId, message);
        };
        let (name, first) = (topic.name.clone(), topic.partitions);
        if add.partitions <= first || add.partitions > PARTITIONS_MAX {
            let message = format!(
                "topic {name} already has {first} partitions; choose a higher number, up to {PARTITIONS_MAX}"
            );
            return Outcome::refused(ErrorCode::InvalidPartitions, message);
        }
        let last_id = TopicPartition::new(topic.id, PartitionId::new(first - 1));
        let last: Vec<NodeId> = self
            .image
            .partition(&last_id)
            .map(|registration| registration.target().collect())
            .unwrap_or_default();
        let count = add.partitions - first;
        let factor = u32::try_from(last.len()).unwrap_or(0);
        if let Some(refused) = self.check_assignment(&add.assignment, count, factor) {
            return refused;
        }
        let brokers = self.candidates();
        let is_chosen = !add.assignment.is_empty();
        if !is_chosen && (last.is_empty() || last.len() > brokers.count()) {
            let message = format!(
                "the partitions of topic {name} have {} replicas, but there are only {} nodes; start more nodes",
                last.len(),
                brokers.count()
            );
            return Outcome::refused(ErrorCode::InvalidReplicationFactor, message);
        }

        topic.partitions = add.partitions;
        topic.tenant = owner_after_use(&topic.tenant, &add.tenant);
        topic.replicas += u64::from(count) * u64::from(factor);
        topic.changes += 1;
        if let Err(refused) = self.image.check_topic_limits(&topic, &add.tenant) {
            return refused;
        }

        let leader = last.first().copied();
        let placed = if is_chosen {
            add.assignment.clone()
        } else {
            place_replicas(&brokers, count, last.len(), add.seed, leader)
        };
        let settings = topic.settings.clone();
        self.image.store_topic(topic);
        let altered = EventKind::TopicAltered(format!("partitions={}", add.partitions).into());
        let subject = EventSubject::Topic(add.topic_id, name);
        self.emit(subject, altered, self.request.clone());
        self.create_partitions(add.topic_id, first, &placed, &settings);
        self.commit_first_offsets(add.topic_id, first..add.partitions);
        Outcome::Done
    }

    fn first_registration(&self, nodes: &[NodeId], settings: &TopicSettings) -> Registration {
        // Some may be down.
        let (isr, copies): (Vec<_>, Vec<_>) =
            nodes.iter().partition(|node| self.image.is_active(**node));
        Registration {
            replicas: self.assignments(nodes),
            adding: Vec::new(),
            removing: Vec::new(),
            leader: isr.first().copied(),
            isr,
            elr: Vec::new(),
            last_known_leader: None,
            leader_epoch: LeaderEpoch::ZERO,
            partition_epoch: PartitionEpoch::ZERO,
            unclean_epoch: None,
            losses: Vec::new(),
            damaged_end: None,
            // No record has been acknowledged yet.
            fsync_established: settings.durability == Durability::Fsync,
            tombstone_horizon: Offset::ZERO,
            moving: None,
            moved_at: None,
            copies,
            absent: Vec::new(),
        }
    }

    /// Changes a topic's settings, and in the same command the registrations that depend on them.
    /// With `durability = page-cache`, acknowledged records may not be on disk any more (R17). If
    /// the ISR is large enough for a lower `min.insync.replicas`, it acknowledges records that the
    /// ELR lacks (KIP-966).
    pub(crate) fn alter_topic(&mut self, alter: &AlterTopic) -> Outcome {
        let Some(old) = self.image.topics.get(&alter.topic_id) else {
            let message = format!("there is no topic {}", alter.topic_id);
            return Outcome::refused(ErrorCode::UnknownTopicId, message);
        };
        let mut topic = old.clone();
        for key in &alter.unset {
            if TopicSetting::find(key).is_none() {
                let message = format!("{key}: {}", TopicSettings::unknown());
                return Outcome::refused(ErrorCode::InvalidConfig, message);
            }
            if alter.set.contains_key(key) {
                let message = format!("{key}: cannot be both set and unset");
                return Outcome::refused(ErrorCode::InvalidConfig, message);
            }
            Arc::make_mut(&mut topic.config).remove(key);
        }
        Arc::make_mut(&mut topic.config).extend(alter.set.clone());
        topic.settings = match TopicSettings::parse(&topic.config) {
            Ok(settings) => settings,
            Err(invalid) => {
                return Outcome::refused(ErrorCode::InvalidConfig, invalid.to_string());
            }
        };
        if topic == *old {
            return Outcome::Done;
        }

        topic.tenant = owner_after_use(&topic.tenant, &alter.tenant);
        topic.changes += 1;
        if let Err(refused) = self.image.check_topic_limits(&topic, &alter.tenant) {
            return refused;
        }

        let settings = describe_settings(&alter.set, &alter.unset);
        let new_settings = topic.settings.clone();
        // The leader's proposals for `fsync_established` (R17) and the tombstone horizon (R20) depend on these.
        let voids_proposals = new_settings.durability != old.settings.durability
            || new_settings.delete_retention_ms > old.settings.delete_retention_ms;
        let altered = EventKind::TopicAltered(settings.into());
        let subject = EventSubject::Topic(topic.id, topic.name.clone());
        let partitions = (0..topic.partitions).map(PartitionId::new);
        let ids = partitions.map(|number| TopicPartition::new(alter.topic_id, number));
        self.image.store_topic(topic);
        self.emit(subject, altered, self.request.clone());
        for id in ids {
            let Some(old) = self.image.partitions.get(&id).cloned() else {
                continue;
            };
            // The minimum may have fallen.
            self.touched_moves.extend(old.moving.as_ref().map(|_| id));
            let mut new = Registration::clone(&old);
            if new_settings.durability == Durability::PageCache
                && !is_injected(Bug::KeepEstablished)
            {
                new.fsync_established = false;
            }
            if new.isr.len() >= new.effective_min_isr(&new_settings) {
                new.elr.clear();
            }
            self.elect_if_offline(id, &mut new, None, Unclean::AsSet);
            // With a new partition epoch, a proposal that the leader made before the change is refused.
            if voids_proposals || new != *old {
                self.update_partition(id, new, Reason::Altered);
            }
        }
        Outcome::Done
    }

    pub(crate) fn delete_topic(&mut self, topic_id: TopicId) -> Outcome {
        let Some(topic) = self.image.topics.remove(&topic_id) else {
            let message = format!("there is no topic {topic_id}");
            return Outcome::refused(ErrorCode::UnknownTopicId, message);
        };
        self.image.topic_ids.remove(&topic.name);
        self.image.topic_accounts.replace(Some(&topic), None);
        for partition in 0..topic.partitions {
            let id = TopicPartition::new(topic_id, PartitionId::new(partition));
            self.image.partitions.remove(&id);
            self.image.moves.remove(&id);
            self.image.history.remove_partition(&id);
        }
        self.remove_topic_from_groups(topic_id);
        let subject = EventSubject::Topic(topic_id, topic.name);
        self.emit(subject, EventKind::TopicDeleted, self.request.clone());
        // After the event, which is in the topic's history, too.
        self.image.history.remove_topic(topic_id);
        Outcome::Done
    }

    pub(crate) fn allocate_producer_ids(&mut self, count: u32) -> Outcome {
        if count == 0 || count > PRODUCER_IDS_MAX {
            let message = format!(
                "cannot allocate {count} producer ids: the number must be from 1 to {PRODUCER_IDS_MAX}"
            );
            return Outcome::refused(ErrorCode::InvalidRequest, message);
        }
        let first = self.image.next_producer_id;
        self.image.next_producer_id += u64::from(count);
        Outcome::ProducerIds {
            first: ProducerId::new(first),
            count,
        }
    }

    /// Allocates the next epoch of a producer id to a client that knows the newest one. Allocates a
    /// new id instead if the old one has no epochs left, which also closes it, or if its newest
    /// epoch is no longer known.
    pub(crate) fn bump_producer_epoch(&mut self, id: ProducerId, epoch: ProducerEpoch) -> Outcome {
        let owner = match id.owner() {
            Some(owner) if id.serial() < self.image.next_producer_id => owner,
            _ => {
                let message = format!("producer id {id} was never allocated");
                return Outcome::refused(ErrorCode::UnknownProducerId, message);
            }
        };

        let epochs = &mut self.image.producer_epochs;
        if !epochs.is_forgotten(id) {
            let newest = epochs.of(id);
            if newest == CLOSED {
                let message = format!(
                    "producer id {id} has exhausted its epochs and was replaced by a new id"
                );
                return Outcome::refused(ErrorCode::InvalidProducerEpoch, message);
            }
            if epoch != newest {
                let message = format!("producer id {id} is at epoch {newest}, not {epoch}");
                return Outcome::refused(ErrorCode::InvalidProducerEpoch, message);
            }
            let next = newest.next();
            epochs.set(id, next);
            if next != CLOSED {
                return Outcome::ProducerEpoch { id, epoch: next };
            }
        }
        let id = ProducerId::idempotent(owner, self.image.next_producer_id);
        self.image.next_producer_id += 1;
        let epoch = ProducerEpoch::ZERO;
        Outcome::ProducerEpoch { id, epoch }
    }
}
