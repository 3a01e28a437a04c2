//! Changes the cluster's defaults for topics, and with them every topic that inherits them (M34, M35).

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_config::{InvalidSetting, REMOTE_STORAGE, TopicDefaults, TopicSettings};
use quorate_types::ErrorCode;

use crate::apply::PendingImage;
use crate::apply::marks::describe_settings;
use crate::command::Outcome;
use crate::event::{EventKind, EventSubject};
use crate::image::store::state::DeletedTopic;
use crate::image::topic::Topic;

/// The settings that decide whether a restored topic keeps its records.
const KEPT_ON_RESTORE: [&str; 4] = [
    REMOTE_STORAGE,
    "cleanup.policy",
    "retention.bytes",
    "retention.ms",
];

fn refuse(message: String) -> Outcome {
    Outcome::refused(ErrorCode::InvalidConfig, message)
}

impl PendingImage<'_> {
    /// Adopts what it may from the configuration files of the nodes. Call it when they, or the set of nodes, have changed.
    pub(crate) fn adopt_configured_defaults(&mut self) {
        self.try_adoption(&Arc::clone(&self.image.topic_defaults));
    }

    /// Replaces the dynamic defaults.
    ///
    /// # Errors
    /// The refusal, if a value is invalid or contradicts the settings of a topic.
    pub(crate) fn set_dynamic_defaults(
        &mut self,
        dynamic: BTreeMap<String, String>,
    ) -> Result<(), Outcome> {
        let enables_remote_storage = |values: &BTreeMap<String, String>| {
            values
                .get(REMOTE_STORAGE)
                .is_some_and(|value| value == "true")
        };
        // Without a store, this default would prevent the creation of topics.
        if enables_remote_storage(&dynamic)
            && !enables_remote_storage(&self.image.topic_defaults.dynamic)
        {
            let check = self.image.check_store();
            check.map_err(|why| refuse(format!("{REMOTE_STORAGE}: {why}")))?;
        }

        let defaults = TopicDefaults {
            dynamic,
            configured: self.image.topic_defaults.configured.clone(),
        };
        // Both layers change in one step, so that no topic passes through a value that nobody has asked for.
        if self.try_adoption(&defaults) {
            return Ok(());
        }
        self.replace_defaults(defaults)
    }

    /// Switches to `defaults` with the changes of the configuration files. Returns `false` and changes nothing if the files
    /// have no change that can be adopted.
    fn try_adoption(&mut self, defaults: &TopicDefaults) -> bool {
        let adopted = self.image.with_adopted_defaults(defaults.clone());
        if adopted == *defaults {
            return false;
        }

        let mut removed: Vec<String> = defaults.configured.keys().cloned().collect();
        removed.retain(|name| !adopted.configured.contains_key(name));
        let mut changed = adopted.configured.clone();
        changed.retain(|name, value| defaults.configured.get(name) != Some(value));

        // The command that has caused the adoption must succeed even if a topic contradicts the files.
        let image = self.image.clone();
        let event_count = self.events.len();
        if self.replace_defaults(adopted).is_err() {
            *self.image = image;
            self.events.truncate(event_count);
            self.last_cause = None;
            return false;
        }

        let kind = EventKind::ClusterAltered(describe_settings(&changed, &removed).into());
        let cause = "the configuration files of the nodes set the defaults for topics";
        self.emit(EventSubject::Cluster, kind, cause);
        true
    }

    /// Replaces the defaults, and changes each topic as if its settings had been altered. This visits every topic. After a
    /// refusal, the image must be discarded.
    fn replace_defaults(&mut self, defaults: TopicDefaults) -> Result<(), Outcome> {
        if defaults == *self.image.topic_defaults {
            return Ok(());
        }
        for (name, value) in defaults.dynamic.iter().chain(&defaults.configured) {
            TopicDefaults::check(name, value).map_err(|error| refuse(error.to_string()))?;
        }
        defaults
            .resolve(&BTreeMap::new())
            .map_err(|error| refuse(error.to_string()))?;
        self.image.topic_defaults = Arc::new(defaults);

        for old in self.image.topics.clone().values() {
            let mut topic = old.clone();
            topic.settings = self.resolve_keeping_remote_logs(&mut topic).map_err(|error| {
                refuse(format!(
                    "topic {} cannot inherit the new defaults: {error}; change that topic first",
                    old.name
                ))
            })?;
            if topic != *old {
                self.check_remote_storage(Some(old), &topic)?;
                self.replace_settings(old, topic);
            }
        }
        Ok(())
    }

    /// Returns the settings that result from a topic's overrides and the current defaults. `topic.settings` must still be
    /// the previous ones. If the topic would stop inheriting remote storage, it gets an override, because no default may
    /// delete a remote log (TS-25).
    pub(super) fn resolve_keeping_remote_logs(
        &self,
        topic: &mut Topic,
    ) -> Result<TopicSettings, InvalidSetting> {
        let defaults = &self.image.topic_defaults;
        let settings = defaults.resolve(&topic.config)?;
        let loses_remote_storage = topic.settings.remote_storage && !settings.remote_storage;
        if !loses_remote_storage || topic.config.contains_key(REMOTE_STORAGE) {
            return Ok(settings);
        }

        Arc::make_mut(&mut topic.config).insert(REMOTE_STORAGE.to_owned(), "true".to_owned());
        defaults.resolve(&topic.config)
    }

    /// The overrides of a topic that is restored. They include the former value of each default that has changed since the
    /// deletion in a way that would remove the restored records (TS-24).
    pub(crate) fn restored_overrides(&self, deleted: &DeletedTopic) -> BTreeMap<String, String> {
        let mut overrides = BTreeMap::clone(&deleted.topic.config);
        for setting in KEPT_ON_RESTORE.into_iter().filter_map(TopicDefaults::find) {
            let former = setting.value_in(&deleted.remains.defaults);
            let (current, _) = self.image.topic_defaults.get(setting);
            if setting.is_risky_change(former, current) {
                overrides
                    .entry(setting.name.to_owned())
                    .or_insert_with(|| former.to_owned());
            }
        }
        overrides
    }
}
