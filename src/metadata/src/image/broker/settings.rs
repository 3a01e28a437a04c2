//! Compares the settings that the nodes have registered with each other and with the cluster's defaults (M35).

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_config::{TopicDefaults, TopicSetting};
use quorate_types::{NodeId, parse_duration};

use crate::features::LEVEL_2;
use crate::image::MetadataImage;
use crate::image::broker::Broker;

impl MetadataImage {
    /// Groups the nodes by the default that their configuration files give a topic setting. A file that omits the setting
    /// stands for the built-in default.
    pub fn nodes_by_default(&self, setting: &TopicSetting) -> BTreeMap<&str, Vec<NodeId>> {
        let mut nodes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for broker in self
            .brokers
            .values()
            .filter(|broker| broker.has_registered())
        {
            let value = setting.value_in(&broker.topic_defaults);
            nodes.entry(value).or_default().push(broker.node);
        }
        nodes
    }

    /// Whether the configuration file of any node has a default for the setting.
    pub fn is_default_in_files(&self, setting: &TopicSetting) -> bool {
        let mut brokers = self.brokers.values();
        brokers.any(|broker| broker.topic_defaults.contains_key(setting.name))
    }

    /// The longest `offsets-retention` of any node. Using it keeps one node's wrong setting from deleting offsets.
    pub fn longest_offsets_retention(&self) -> Duration {
        // After a restore from the object store, the settings of the nodes that have not started yet are unknown.
        if !self.brokers.values().all(Broker::has_registered) {
            return Duration::MAX;
        }

        let retentions = self.brokers.values().filter_map(|broker| {
            parse_duration(broker.shared_settings.get("offsets-retention")?).ok()
        });
        retentions.max().unwrap_or_default()
    }

    /// Returns `defaults` with those changes of the configuration files that the cluster may adopt.
    pub(crate) fn with_adopted_defaults(&self, mut defaults: TopicDefaults) -> TopicDefaults {
        for setting in TopicDefaults::settings() {
            let Some(value) = self.adoptable_default(setting, &defaults) else {
                continue;
            };
            if self.is_default_in_files(setting) {
                defaults
                    .configured
                    .insert(setting.name.to_owned(), value.to_owned());
            } else {
                defaults.configured.remove(setting.name);
            }
        }
        defaults
    }

    /// The value from the files that keeps the most records, if that is more than `current` keeps. An omitted setting counts
    /// only for a majority of the nodes, because one missing file would otherwise lift every size limit.
    fn longer_retention(&self, setting: &TopicSetting, current: &str) -> Option<&str> {
        let is_stated =
            |node: &NodeId| self.brokers[node].topic_defaults.contains_key(setting.name);
        let mut candidates = self.nodes_by_default(setting);
        candidates.retain(|value, nodes| {
            let is_intended = nodes.iter().any(is_stated) || 2 * nodes.len() > self.brokers.len();
            is_intended && setting.keeps_more_records(current, value)
        });
        candidates
            .into_keys()
            .max_by_key(|value| setting.protection(value))
    }

    /// The value from the files that becomes the configured default, or `None` if that stays as it is.
    fn adoptable_default(&self, setting: &TopicSetting, defaults: &TopicDefaults) -> Option<&str> {
        let candidates = self.nodes_by_default(setting);
        let (value, _) = candidates
            .iter()
            .max_by_key(|(value, nodes)| (setting.protection(value), nodes.len()))?;

        // Records would be deleted while such a value waits for a node that is down.
        let current = setting.value_in(&defaults.configured);
        let dynamic = defaults.dynamic.get(setting.name);
        if self.feature_level >= LEVEL_2
            && dynamic.is_none()
            && let Some(value) = self.longer_retention(setting, current)
        {
            return Some(value);
        }

        // After a restore from the object store, the files of the nodes that have not started yet are unknown.
        if !self.brokers.values().all(Broker::has_registered) {
            return None;
        }
        // Nothing can be lost yet. The choice is repeated as each node registers, so their order does not matter.
        if self.topics.is_empty() && self.store.deleted.is_empty() {
            return Some(value);
        }
        if candidates.len() > 1 {
            return None;
        }

        let may_adopt = match dynamic {
            // An operator who sets the same value confirms the files. Any other value hides them, and adopting them would
            // end the finding that says so.
            Some(dynamic) => value == dynamic || *value == current,
            None => !setting.is_risky_change(current, value),
        };
        may_adopt.then_some(value)
    }
}
