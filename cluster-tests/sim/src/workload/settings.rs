//! Changes every topic setting at random and in both directions, in every third run. Half of those runs also change the
//! cluster's defaults (M34). Some changes happen while a node is down, and replicas learn of all of them late. The choices
//! come from a random stream of their own.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::LogOptions;
use quorate_metadata::{AlterTopic, Command, Outcome, Registration, Tenant};
use quorate_record::Batch;
use quorate_replication::log_options;
use quorate_types::{NodeId, Timestamp, TopicId, TopicPartition};
use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::checks::observed_batch::MAX_BATCH_BYTES;
use crate::environment::clock::{ms, true_time};
use crate::events::SimEvent;
use crate::trace::note;
use crate::workload::settings_plan::{ChangeTarget, POLICY};
use crate::world::World;

impl World {
    pub(crate) fn schedule_setting_change(&mut self) {
        if let Some(changes) = &mut self.setting_changes {
            let wait = ms(changes.rng.random_range(5..changes.longest_pause_ms));
            self.schedule(wait, SimEvent::ChangeSettings);
        }
    }

    /// Changes some settings of a topic. Sometimes it also kills a node, which then misses the next changes.
    pub(crate) fn change_settings(&mut self) {
        let nodes = self.node_ids();
        let Some(changes) = &mut self.setting_changes else {
            return;
        };
        if self.is_converging {
            return;
        }

        let topic_id = self.topics.choose(&mut changes.rng).map(|topic| topic.id);
        let values = changes.draw_values();
        let victim = nodes.choose(&mut changes.rng).copied();
        let target = changes.draw_target();

        if changes.rng.random_bool(0.1)
            && let Some(node) = victim
        {
            self.kill_temporarily(node);
        }

        if let Some(topic_id) = topic_id {
            match target {
                ChangeTarget::Overrides => self.alter_topic(topic_id, values, Vec::new()),
                ChangeTarget::Defaults => {
                    // The topic first inherits the former defaults, so that their change is what reaches its replicas.
                    self.alter_topic(topic_id, BTreeMap::new(), values.keys().cloned().collect());
                    self.alter_defaults(values, Vec::new());
                }
                ChangeTarget::DefaultsRemoved => {
                    self.alter_defaults(BTreeMap::new(), values.into_keys().collect());
                }
            }
        }
        self.schedule_setting_change();
    }

    fn alter_defaults(&mut self, set: BTreeMap<String, String>, unset: Vec<String>) {
        note!(self, None, "defaults: {set:?}, built-in {unset:?}");
        let outcome = self.apply_now(Command::AlterCluster { set, unset });
        assert_eq!(outcome, Outcome::Done, "the defaults are valid");

        // The checkers take a topic's effective settings from the image, so those must follow the defaults.
        let image = self.quorum.latest();
        for topic in image.topics().values() {
            let mut values = image.topic_defaults().merged();
            values.extend(BTreeMap::clone(&topic.config));
            assert_eq!(TopicSettings::parse(&values).as_ref(), Ok(&topic.settings));
        }
    }

    /// Often stops compaction soon after the tombstone horizon has passed a replica that is away. That replica must still
    /// compact, but only up to the horizon (R20).
    pub(crate) fn on_horizon_raised(&mut self, id: TopicPartition, registration: &Registration) {
        note!(
            self,
            Some(id),
            "tombstone horizon {}",
            registration.tombstone_horizon
        );

        if let Some(changes) = &mut self.setting_changes
            && registration.out_of_sync().next().is_some()
            && changes.rng.random_bool(0.7)
        {
            let topic_id = id.topic_id;
            self.schedule(ms(1), SimEvent::StopCompaction { topic_id });
        }
    }

    pub(crate) fn stop_compaction(&mut self, topic_id: TopicId) {
        if self.quorum.latest().topic(topic_id).is_none() {
            return;
        }
        let Some(changes) = &mut self.setting_changes else {
            return;
        };

        let (name, value) = if changes.rng.random_bool(0.7) {
            (POLICY, "delete")
        } else {
            ("min.compaction.lag.ms", "3600000")
        };
        self.alter_topic(
            topic_id,
            [(name.to_owned(), value.to_owned())].into(),
            Vec::new(),
        );
    }

    /// Kills a node and starts it again later, unless another node is down.
    pub(crate) fn kill_temporarily(&mut self, node: NodeId) {
        let are_all_up = self.nodes.values().all(|node| node.process.is_some());
        if let Some(changes) = &mut self.setting_changes
            && are_all_up
            && !self.is_converging
        {
            let downtime = ms(changes.rng.random_range(20..100));
            self.kill(node);
            self.schedule(downtime, SimEvent::Start { node });
        }
    }

    /// Lets the records of a topic expire within the run, and sometimes lets its leaders choose their timestamps.
    pub(crate) fn shorten_retention(&mut self) {
        let Some(changes) = &mut self.setting_changes else {
            return;
        };

        let topic_id = self.topics.choose(&mut changes.rng).map(|topic| topic.id);
        let timestamp_type = ["CreateTime", "LogAppendTime"][changes.rng.random_range(0..2)];
        let values = [
            (POLICY, "delete"),
            ("retention.ms", "100"),
            ("retention.bytes", "-1"),
            ("message.timestamp.type", timestamp_type),
        ];
        if let Some(topic_id) = topic_id {
            let values = values.map(|(name, value)| (name.to_owned(), value.to_owned()));
            self.alter_topic(topic_id, values.into(), Vec::new());
        }
    }

    /// Resets the limits by which leaders refuse batches, so that every producer can finish.
    pub(crate) fn lift_produce_limits(&mut self) {
        if self.setting_changes.is_none() {
            return;
        }

        let topic_ids: Vec<TopicId> = self.topics.iter().map(|topic| topic.id).collect();
        let limits = ["max.message.bytes", "message.timestamp.after.max.ms"];
        if !self.quorum.latest().topic_defaults().dynamic.is_empty() {
            self.alter_defaults(BTreeMap::new(), limits.map(str::to_owned).into());
        }
        for topic_id in topic_ids {
            self.alter_topic(topic_id, BTreeMap::new(), limits.map(str::to_owned).into());
        }
    }

    fn alter_topic(
        &mut self,
        topic_id: TopicId,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
    ) {
        note!(
            self,
            None,
            "settings of {topic_id}: {set:?}, default {unset:?}"
        );

        let outcome = self.apply_now(Command::AlterTopic(AlterTopic {
            topic_id,
            set,
            unset,
            tenant: Tenant::Privileged,
        }));
        assert_eq!(outcome, Outcome::Done, "the settings are valid");
    }

    /// The timestamp of a new record, which is sometimes in the future.
    pub(crate) fn record_time(&mut self) -> Timestamp {
        if let Some(remote) = &mut self.remote {
            let ahead = if remote.rng.random_bool(0.03) { 80 } else { 0 };
            let behind = ms(remote.rng.random_range(0..20));
            return true_time((self.now + ms(ahead)).saturating_sub(behind));
        }
        let Some(changes) = &mut self.setting_changes else {
            return if self.queue.is_some() || self.link.is_some() {
                true_time(self.now)
            } else {
                Timestamp::from_millis(1)
            };
        };
        let ahead = if changes.rng.random_bool(0.05) { 50 } else { 0 };
        true_time(self.now + ms(ahead))
    }

    /// Draws how long a compaction pass waits behind others, so that settings can change in the meantime. Some
    /// followers are killed while they wait. They then keep records that the others compact, and fall behind the
    /// tombstone horizon.
    pub(crate) fn queue_compaction(&mut self, node: NodeId, id: TopicPartition) -> Duration {
        let registration = self.quorum.latest().partition(&id);
        let is_leader = registration.is_some_and(|registration| registration.leader == Some(node));
        let is_in_sync = registration.is_some_and(|registration| registration.isr.contains(&node));
        let Some(changes) = &mut self.setting_changes else {
            return Duration::ZERO;
        };

        let kill_probability = if is_in_sync { 0.25 } else { 0.5 };
        let is_killed = !is_leader && changes.rng.random_bool(kill_probability);
        let wait = if !is_in_sync {
            // The replica copies what it has missed in the meantime.
            ms(40)
        } else if is_killed {
            Duration::ZERO
        } else {
            ms([0, 0, 0, 0, 20, 60][changes.rng.random_range(0..6)])
        };

        if is_killed {
            self.schedule(wait, SimEvent::InterruptCompaction { node });
        }
        wait
    }

    /// The options for the logs of a topic, with sizes that a run reaches.
    pub(crate) fn log_options(&self, settings: &TopicSettings) -> LogOptions {
        let mut options = LogOptions {
            segment_bytes: self.plan.segment_bytes,
            index_interval_bytes: 200,
            tail_cache_bytes: 1_000,
            save_bytes: self.plan.segment_bytes / 4,
            ..LogOptions::default()
        };
        if self.setting_changes.is_none() {
            return options;
        }

        let topic_options = log_options(settings);
        options.segment_ms = topic_options.segment_ms;
        // No run would fill a larger segment.
        if topic_options.segment_bytes < LogOptions::EARLY_BYTES {
            options.segment_bytes = topic_options.segment_bytes;
        }
        options
    }

    /// Applies `compression.type` to a batch, as the broker does before the replica gets it.
    pub(crate) fn recompress(&self, node: NodeId, id: TopicPartition, batch: Batch) -> Batch {
        let image = self
            .process(node)
            .map(|process| &self.quorum.images[process.image]);
        let Some(topic) = image.and_then(|image| image.topic(id.topic_id)) else {
            return batch;
        };
        let Some(codec) = topic.settings.compression else {
            return batch;
        };

        let batch = batch.recompressed(codec, topic.settings.compression_level(), MAX_BATCH_BYTES);
        batch.expect("producers send valid records")
    }
}
