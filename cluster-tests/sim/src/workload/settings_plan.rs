//! The plan of runs that change all topic settings, and the values that they choose from. `workload/settings.rs` makes
//! the changes.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::plan::Plan;

pub(crate) const POLICY: &str = "cleanup.policy";
const UNCLEAN: &str = "unclean.leader.election.enable";

/// Each setting, how often it is chosen, and its values. Times fit the length of a run. `durability` is missing because
/// the operator in `workload/topics.rs` changes it, together with the faults that test it.
#[rustfmt::skip]
const SETTINGS: [(&str, u32, &[&str]); 18] = [
    (POLICY, 12, &["compact", "compact", "delete", "delete", "compact,delete", ""]),
    ("min.compaction.lag.ms", 3, &["0", "0", "30", "3600000"]),
    ("max.compaction.lag.ms", 1, &["1", "40", "9223372036854775807"]),
    ("min.cleanable.dirty.ratio", 1, &["0", "0.1", "0.5", "1"]),
    ("delete.retention.ms", 2, &["0", "0", "30", "86400000"]),
    ("retention.ms", 2, &["-1", "-1", "20", "100"]),
    ("retention.bytes", 2, &["-1", "-1", "0", "2000"]),
    ("segment.bytes", 1, &["1024", "4000", "1073741824"]),
    ("segment.ms", 1, &["1000", "604800000"]),
    ("min.insync.replicas", 2, &["1", "2", "2", "3"]),
    (UNCLEAN, 2, &["true", "false"]),
    ("message.timestamp.type", 1, &["CreateTime", "LogAppendTime"]),
    ("message.timestamp.after.max.ms", 1, &["0", "3600000", "3600000"]),
    ("max.message.bytes", 1, &["250", "1048588", "1048588"]),
    ("compression.type", 1, &["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
    ("compression.gzip.level", 1, &["-1", "1"]),
    ("compression.lz4.level", 1, &["1", "9"]),
    ("compression.zstd.level", 1, &["1", "3"]),
];

pub(crate) fn has_setting_changes(seed: u64) -> bool {
    seed % 3 == 2
}

/// What a random change applies to.
#[derive(Clone, Copy)]
pub(crate) enum ChangeTarget {
    /// The overrides of one topic.
    Overrides,
    /// The cluster's defaults. One topic loses its overrides of the same settings.
    Defaults,
    /// The cluster's defaults, which return to the built-in ones.
    DefaultsRemoved,
}

/// How a run changes settings.
pub(crate) struct SettingChanges {
    pub(crate) rng: StdRng,
    /// Whether topics may be compacted. If not, the checkers can compare whole logs, even after unclean elections.
    pub(crate) may_compact: bool,
    /// Whether unclean elections may be enabled.
    pub(crate) may_elect_uncleanly: bool,
    /// Only heartbeats confirm a node's image (R21). Otherwise the latest image counts as confirmed at once, which leaves
    /// more of a short run for compaction.
    pub(crate) waits_for_heartbeats: bool,
    /// The longest time between two random changes, in milliseconds.
    pub(crate) longest_pause_ms: u64,
    /// Whether some changes apply to the cluster's defaults.
    changes_defaults: bool,
}

impl SettingChanges {
    /// The changes of the seed's run, or `None` if it has none. Adapts the plan to them.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Self> {
        if !has_setting_changes(seed) {
            return None;
        }

        let mut rng = StdRng::seed_from_u64(seed ^ 0x7365_7474);
        let may_compact = rng.random_bool(0.8);
        for topic in &mut plan.topics {
            topic.compacts = may_compact && rng.random_bool(0.7);
        }
        plan.segment_bytes = rng.random_range(300..1_200);
        // Logs need time without faults to grow and to be compacted.
        plan.step_factor = 3;
        plan.max_fault_gap *= 6;
        plan.max_pause_us = plan.max_pause_us.min(20_000);

        // Falling behind the tombstone horizon and catching up takes a while, during which little else may happen.
        let is_quiet = may_compact && rng.random_bool(0.25);
        if is_quiet {
            plan.topics.truncate(1);
            let topic = &mut plan.topics[0];
            topic.compacts = true;
            topic.replication_factor = 3;
            plan.max_fault_gap *= 5;
            plan.max_pause_us = 8_000;
        }

        Some(Self {
            longest_pause_ms: if is_quiet { 400 } else { 70 },
            changes_defaults: seed % 2 == 1,
            may_compact,
            may_elect_uncleanly: rng.random_bool(0.3),
            waits_for_heartbeats: rng.random_bool(0.3),
            rng,
        })
    }

    pub(crate) fn draw_target(&mut self) -> ChangeTarget {
        if !self.changes_defaults {
            return ChangeTarget::Overrides;
        }
        match self.rng.random_range(0..10) {
            0 => ChangeTarget::DefaultsRemoved,
            1..5 => ChangeTarget::Defaults,
            _ => ChangeTarget::Overrides,
        }
    }

    /// One to three settings with new values.
    pub(crate) fn draw_values(&mut self) -> BTreeMap<String, String> {
        let mut values = BTreeMap::new();
        for _ in 0..self.rng.random_range(1..=3) {
            let setting = SETTINGS.choose_weighted(&mut self.rng, |(_, weight, _)| *weight);
            let (name, _, choices) = *setting.expect("the weights are positive");
            let value = *choices.choose(&mut self.rng).expect("a setting has values");

            let is_forbidden = match name {
                POLICY => value.contains("compact") && !self.may_compact,
                UNCLEAN => value == "true" && !self.may_elect_uncleanly,
                _ => false,
            };
            if !is_forbidden {
                values.insert(name.to_owned(), value.to_owned());
            }
        }
        values
    }
}
