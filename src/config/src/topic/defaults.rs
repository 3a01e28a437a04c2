//! The cluster's defaults for topic settings, and how a topic inherits them (M34).

use std::collections::BTreeMap;

use super::{TOPIC_SETTINGS, TopicSettings};
use crate::other_settings::{KAFKA_SETTINGS, TIMESTAMP_DIFFERENCE};
use crate::topic_setting::{InvalidSetting, TopicSetting, list_items};

/// The name of [`TopicSettings::remote_storage`].
pub const REMOTE_STORAGE: &str = "remote.storage.enable";
const POLICY: &str = "cleanup.policy";
/// The maximum length of a default in bytes. Every deleted topic keeps a copy of the defaults (TS-24).
const MAX_VALUE_LEN: usize = 32;

type Values = BTreeMap<String, String>;

/// Where the value of a topic setting comes from, in order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingSource {
    /// The topic overrides the default.
    Topic,
    /// [`TopicDefaults::dynamic`].
    Dynamic,
    /// [`TopicDefaults::configured`].
    Configured,
    /// [`TopicSetting::default`].
    BuiltIn,
}

impl SettingSource {
    /// The name under which the command line and the console show the source.
    pub fn label(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Dynamic => "cluster",
            Self::Configured => "configuration file",
            Self::BuiltIn => "default",
        }
    }
}

/// A setting of a topic, with its effective value and the source of that value.
pub type EffectiveSetting = (&'static TopicSetting, String, SettingSource);

/// The values that topics inherit unless they override them, by the names of the topic settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TopicDefaults {
    /// The defaults that were set at run time, which Kafka calls dynamic broker defaults. They take precedence.
    pub dynamic: Values,
    /// The defaults that the cluster has adopted from the configuration files of its nodes (M35).
    pub configured: Values,
}

impl TopicDefaults {
    /// The settings that can have a default: [`TOPIC_SETTINGS`], and the others for which Kafka has a broker setting.
    pub fn settings() -> impl Iterator<Item = &'static TopicSetting> {
        let others = KAFKA_SETTINGS
            .iter()
            .filter(|setting| setting.broker_name().is_some());
        TOPIC_SETTINGS.iter().chain(others)
    }

    /// Finds a setting that can have a default.
    pub fn find(name: &str) -> Option<&'static TopicSetting> {
        Self::settings().find(|setting| setting.name == name)
    }

    /// Validates one default.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a setting that cannot have a default, or a value out of range.
    pub fn check(name: &str, value: &str) -> Result<(), InvalidSetting> {
        let result = match Self::find(name) {
            None => Err(TopicSettings::unknown_setting_reason().into()),
            Some(_) if value.len() > MAX_VALUE_LEN => {
                Err(format!("a default must not be longer than {MAX_VALUE_LEN} bytes").into())
            }
            Some(setting) => setting.kind.check(value),
        };
        result.map_err(|reason| InvalidSetting::new(name, value, reason))
    }

    /// The defaults of a setting in order of precedence. The last one is the built-in default.
    pub fn layers(&self, setting: &TopicSetting) -> impl Iterator<Item = (&str, SettingSource)> {
        let layers = [
            (self.dynamic.get(setting.name), SettingSource::Dynamic),
            (self.configured.get(setting.name), SettingSource::Configured),
        ];
        layers
            .into_iter()
            .filter_map(|(value, source)| Some((value?.as_str(), source)))
            .chain([(setting.default, SettingSource::BuiltIn)])
    }

    /// The default of a setting that is in effect.
    pub fn get(&self, setting: &TopicSetting) -> (&str, SettingSource) {
        self.layers(setting)
            .next()
            .expect("every setting has a built-in default")
    }

    /// The default of each setting. A setting without effect is listed only if its default was changed.
    pub fn all(&self) -> impl Iterator<Item = EffectiveSetting> {
        Self::settings().filter_map(|setting| {
            let (value, source) = self.get(setting);
            let is_listed = setting.has_effect || source != SettingSource::BuiltIn;
            is_listed.then(|| (setting, value.to_owned(), source))
        })
    }

    /// All defaults that are in effect, except for the built-in ones.
    pub fn merged(&self) -> Values {
        let mut values = self.configured.clone();
        values.extend(self.dynamic.clone());
        values
    }

    /// A topic's overrides, together with the defaults that it inherits.
    ///
    /// Defaults for remote storage yield to the topic's other settings, because applications such as Kafka Streams create
    /// compacted and short-lived topics without knowing of them (TS-25).
    pub fn complete(&self, overrides: &Values) -> Values {
        let mut values = self.merged();
        if overrides.contains_key(TIMESTAMP_DIFFERENCE) {
            values.remove("message.timestamp.after.max.ms");
            values.remove("message.timestamp.before.max.ms");
        }
        values.extend(overrides.clone());
        if values
            .get(REMOTE_STORAGE)
            .is_none_or(|value| value != "true")
        {
            return values;
        }

        let policy = values.get(POLICY);
        let compacts = policy.is_some_and(|policy| list_items(policy).contains(&"compact"));
        for name in [
            REMOTE_STORAGE,
            "local.retention.ms",
            "local.retention.bytes",
        ] {
            if !overrides.contains_key(name) && (compacts || exceeds_total_limit(&values, name)) {
                values.remove(name);
            }
        }
        values
    }

    /// The settings of a topic with these overrides.
    ///
    /// # Errors
    /// Those of [`TopicSettings::parse`].
    pub fn resolve(&self, overrides: &Values) -> Result<TopicSettings, InvalidSetting> {
        TopicSettings::parse(&self.complete(overrides))
    }

    /// Lists the effective settings of a topic: all of [`TOPIC_SETTINGS`], followed by the other Kafka settings that it
    /// overrides or inherits.
    pub fn effective(&self, overrides: &Values) -> Vec<EffectiveSetting> {
        let values = self.complete(overrides);
        let settings = TopicSettings::effective(&values).map(|(setting, value, is_set)| {
            let source = if overrides.contains_key(setting.name) {
                SettingSource::Topic
            } else if is_set {
                self.get(setting).1
            } else {
                SettingSource::BuiltIn
            };
            (setting, value.to_owned(), source)
        });
        settings.collect()
    }

    /// [`Self::effective`], followed by the remaining settings that Kafka 4.3 lists for every topic.
    pub fn listed_by_kafka(&self, overrides: &Values) -> Vec<EffectiveSetting> {
        let mut settings = self.effective(overrides);
        for setting in &KAFKA_SETTINGS {
            if settings
                .iter()
                .all(|(other, ..)| other.name != setting.name)
            {
                settings.push((setting, setting.default.to_owned(), SettingSource::BuiltIn));
            }
        }
        settings
    }
}

/// Whether `name` is a `local.retention` setting that is above the corresponding limit of the whole partition.
fn exceeds_total_limit(values: &Values, name: &str) -> bool {
    let Some(total) = name.strip_prefix("local.") else {
        return false;
    };

    let mut limits = values.clone();
    limits.retain(|key, _| [REMOTE_STORAGE, name, total].contains(&key.as_str()));
    limits.contains_key(name) && TopicSettings::parse(&limits).is_err()
}

impl TopicSetting {
    /// The value of this setting in `values`, or else its built-in default.
    pub fn value_in<'a>(&self, values: &'a Values) -> &'a str {
        values.get(self.name).map_or(self.default, String::as_str)
    }

    /// Ranks a value by how well it protects records from being removed or lost. Higher is safer, and all values of a
    /// setting that has no bearing on that have the same rank.
    pub fn protection(&self, value: &str) -> u64 {
        match self.name {
            // A negative number means "no limit".
            "retention.ms"
            | "retention.bytes"
            | "min.compaction.lag.ms"
            | "delete.retention.ms"
            | "min.insync.replicas" => value.parse().unwrap_or(u64::MAX),
            POLICY => u64::MAX - list_items(value).len() as u64,
            "durability" => u64::from(value == "fsync"),
            // With `CreateTime`, a producer's old timestamps make its records expire at once.
            "message.timestamp.type" => u64::from(value == "LogAppendTime"),
            "unclean.leader.election.enable" | "remote.log.delete.on.disable" => {
                u64::from(value == "false")
            }
            _ => 0,
        }
    }

    /// Whether a change from `old` to `new` makes topics keep more records, and has no other effect (M35).
    pub fn keeps_more_records(&self, old: &str, new: &str) -> bool {
        let is_retention = matches!(
            self.name,
            "retention.ms" | "retention.bytes" | "min.compaction.lag.ms" | "delete.retention.ms"
        );
        is_retention && self.protection(new) > self.protection(old)
    }

    /// Whether a change from `old` to `new` may remove records, makes their loss more likely, or changes where they are
    /// stored. Such a change must never be the side effect of a restart (M35).
    pub fn is_risky_change(&self, old: &str, new: &str) -> bool {
        match self.name {
            POLICY => list_items(new).iter().any(|item| !old.contains(item)),
            REMOTE_STORAGE => new != old,
            _ => self.protection(new) < self.protection(old),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `name=value` pairs that are separated by spaces.
    fn values(text: &str) -> Values {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    fn configured(text: &str) -> TopicDefaults {
        TopicDefaults {
            configured: values(text),
            ..TopicDefaults::default()
        }
    }

    #[test]
    fn defaults_for_remote_storage_yield_to_the_topic() {
        let defaults =
            "remote.storage.enable=true local.retention.ms=5000 local.retention.bytes=900";
        for (overrides, kept) in [
            ("", defaults),
            ("retention.ms=5000", defaults),
            ("cleanup.policy=compact", ""),
            ("cleanup.policy=compact,delete", ""),
            (
                "retention.ms=4999",
                "remote.storage.enable=true local.retention.bytes=900",
            ),
            (
                "retention.bytes=1",
                "remote.storage.enable=true local.retention.ms=5000",
            ),
        ] {
            let complete = configured(defaults).complete(&values(overrides));
            assert_eq!(
                complete,
                values(&format!("{overrides} {kept}")),
                "{overrides}"
            );
            TopicSettings::parse(&complete).unwrap();
        }
    }

    #[test]
    fn contradictions_among_the_overrides_are_refused() {
        let defaults = configured("remote.storage.enable=true");
        for overrides in [
            "cleanup.policy=compact remote.storage.enable=true",
            "retention.ms=1 local.retention.ms=2",
        ] {
            assert!(defaults.resolve(&values(overrides)).is_err(), "{overrides}");
        }
    }

    #[test]
    fn an_override_under_the_name_from_kafka_3_takes_precedence() {
        let defaults = configured("message.timestamp.after.max.ms=5");
        let overrides = values("message.timestamp.difference.max.ms=9");
        let settings = defaults.resolve(&overrides).unwrap();
        assert_eq!(settings.timestamp_after_max_ms, 9);
    }

    #[test]
    fn a_change_is_risky_if_it_protects_records_less() {
        for (name, safe, risky) in [
            ("retention.ms", "-1", "9223372036854775807"),
            ("retention.ms", "10", "9"),
            ("retention.bytes", "-2", "1000"),
            ("cleanup.policy", "compact", "compact,delete"),
            ("cleanup.policy", "", "compact"),
            ("min.compaction.lag.ms", "1", "0"),
            ("delete.retention.ms", "1", "0"),
            ("min.insync.replicas", "2", "1"),
            ("durability", "fsync", "page-cache"),
            ("message.timestamp.type", "LogAppendTime", "CreateTime"),
            ("unclean.leader.election.enable", "false", "true"),
            ("remote.log.delete.on.disable", "false", "true"),
        ] {
            let setting = TopicDefaults::find(name).unwrap();
            assert!(setting.is_risky_change(safe, risky), "{name}={risky}");
            assert!(!setting.is_risky_change(risky, safe), "{name}={safe}");
        }

        let policy = TopicDefaults::find(POLICY).unwrap();
        assert!(policy.is_risky_change("compact", "delete"));
        assert!(policy.is_risky_change("delete", "compact"));
    }
}
