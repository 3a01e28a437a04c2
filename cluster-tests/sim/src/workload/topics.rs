//! The simulated operator, who creates topics, changes their settings, and deletes and recreates them under the same
//! name.

use std::collections::BTreeMap;

use quorate_metadata::{AlterTopic, Command, CreateTopic, Outcome, Tenant};
use quorate_types::{TopicId, TopicName, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::cluster::quorum::Delivery;
use crate::environment::clock::ms;
use crate::events::SimEvent;
use crate::plan::{SimTopic, TopicPlan};
use crate::trace::note;
use crate::workload::clients::Load;
use crate::world::World;

impl World {
    pub(crate) fn next_topic_id(&mut self) -> TopicId {
        self.topics_created += 1;
        let mut bytes = [5; 16];
        bytes[14..].copy_from_slice(&self.topics_created.to_be_bytes());
        TopicId::from_bytes(bytes)
    }

    /// Creates a topic and its producers.
    pub(crate) fn create_topic(&mut self, name: &TopicName, plan: TopicPlan) {
        let id = self.next_topic_id();
        let mut config =
            BTreeMap::from(plan.settings().map(|(key, value)| (key.to_owned(), value)));
        if let Some(remote) = &mut self.remote {
            config.extend(remote.draw_settings());
        }

        let seed = self.rng.random();
        let outcome = self.apply_now(Command::CreateTopic(CreateTopic {
            name: name.clone(),
            topic_id: id,
            partitions: plan.partitions,
            replication_factor: plan.replication_factor,
            seed,
            config,
            assignment: Vec::new(),
            tenant: Tenant::Privileged,
        }));
        if matches!(outcome, Outcome::Refused(_)) {
            note!(self, None, "no topic {name}: {outcome:?}");
            return;
        }
        self.add_topic(name, id, plan);
    }

    /// Starts the producers of a topic that the quorum has created.
    pub(crate) fn add_topic(&mut self, name: &TopicName, id: TopicId, plan: TopicPlan) {
        let partitions = self.quorum.latest().partitions().keys().copied();
        let ids: Vec<TopicPartition> = partitions
            .filter(|partition| partition.topic_id == id)
            .collect();
        let is_first_topic = self.topics.is_empty();
        for id in ids {
            let load = if is_first_topic && id.partition.get() == 0 {
                Load::Heavy
            } else {
                Load::Light
            };
            self.add_producers(id, load);
        }

        self.topics.push(SimTopic {
            name: name.clone(),
            id,
            plan,
        });
    }

    pub(crate) fn schedule_operator(&mut self) {
        let wait = ms(self.rng.random_range(15..120));
        self.schedule(wait, SimEvent::OperatorTurn);
    }

    /// Changes a topic's setting, or deletes and recreates the topic.
    pub(crate) fn operator_turn(&mut self) {
        if self.is_converging {
            return;
        }

        self.schedule_operator();
        if self.topics.is_empty() {
            return;
        }

        let index = self.rng.random_range(0..self.topics.len());
        match self.rng.random_range(0..10) {
            0..6 => self.toggle_durability(index),
            6 if !self.topics[index].plan.compacts && self.setting_changes.is_none() => {
                self.alter_settings(index, |topic| topic.unclean = !topic.unclean);
            }
            6..=8 => self.alter_settings(index, |topic| topic.min_isr = 3 - topic.min_isr),
            _ => {
                let topic = self.topics.remove(index);
                note!(self, None, "topic {} is deleted", topic.name);
                self.counts.topics_deleted += 1;
                self.apply_now(Command::DeleteTopic { topic_id: topic.id });
                if !self.maybe_restore(&topic) {
                    self.create_topic(&topic.name, topic.plan.clone());
                }
                if let Some(recoveries) = &mut self.recoveries {
                    recoveries.deleted_topics.push(topic);
                }
            }
        }
    }

    fn alter_settings(&mut self, index: usize, change: impl FnOnce(&mut TopicPlan)) {
        let topic = &mut self.topics[index];
        let before = topic.plan.settings();
        change(&mut topic.plan);
        let after = topic.plan.settings().into_iter();
        let changed = after.filter(|setting| !before.contains(setting));
        let command = Command::AlterTopic(AlterTopic {
            topic_id: topic.id,
            set: changed
                .map(|(key, value)| (key.to_owned(), value))
                .collect(),
            unset: Vec::new(),
            tenant: Tenant::Privileged,
        });
        self.propose_as_operator(command, Delivery::Prompt);
    }

    /// Toggles a topic's durability (R17). A change to `fsync` is often followed by a stalled disk and a power loss of
    /// all nodes, because the records must be on disk once the registration says `fsync_established`.
    fn toggle_durability(&mut self, index: usize) {
        self.alter_settings(index, |topic| topic.page_cache = !topic.page_cache);
        if !self.topics[index].plan.page_cache && self.rng.random_bool(0.7) {
            let nodes = self.node_ids();
            if let Some(node) = nodes.choose(&mut self.rng).copied() {
                let delay = ms(self.rng.random_range(2..40));
                self.stall_disk(node, self.now + delay * 2);
                self.schedule(delay, SimEvent::CutPowerEverywhere);
            }
        }
    }
}
