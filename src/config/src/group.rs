//! The settings of a group, which have the same names as in Kafka (G10).
//!
//! To add a setting, declare it in the table below and list it in `deploy/configuration.md`. The metadata, the APIs,
//! the command line and the console all work from [`GROUP_SETTINGS`].

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

use crate::fields::{RawValues, settings};
use crate::topic::normalized;
use crate::topic_setting::{InvalidSetting, TopicValue};

const SESSION_TIMEOUT: &str = "consumer.session.timeout.ms";
const HEARTBEAT_INTERVAL: &str = "consumer.heartbeat.interval.ms";

settings! {
    /// The settings of one group. A field is `None` if the group uses the node's default.
    GroupSettings {}
    /// The definitions of all group settings.
    GROUP_SETTINGS: GroupSetting;

    /// How long a Kafka consumer with group.protocol=consumer may go without a heartbeat before it
    /// is removed from the group
    consumer_session_timeout: Option<Duration> = key("consumer.session.timeout.ms",
        TopicValue::Millis(100..=3_600_000), GroupDefault::OfNode(|node| node.session_timeout));
    /// Interval between the heartbeats of a Kafka consumer with group.protocol=consumer
    consumer_heartbeat_interval: Option<Duration> = key("consumer.heartbeat.interval.ms",
        TopicValue::Millis(50..=60_000), GroupDefault::OfNode(|node| node.heartbeat_interval));
}

/// The node settings that provide the defaults and bounds of group settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeGroupSettings {
    /// `group-session-timeout`.
    pub session_timeout: Duration,
    /// From `group-session-timeout-min` to `group-session-timeout-max`.
    pub session_timeout_range: RangeInclusive<Duration>,
    /// `group-heartbeat-interval`.
    pub heartbeat_interval: Duration,
}

/// The value of a group setting that has not been set.
#[derive(Debug, Clone, Copy)]
pub enum GroupDefault {
    /// The same value on every node.
    Fixed(&'static str),
    /// A duration from the node's settings. The field in [`GroupSettings`] must be an `Option`.
    OfNode(fn(&NodeGroupSettings) -> Duration),
}

/// The definition of a group setting.
#[derive(Debug, Clone)]
pub struct GroupSetting {
    /// The setting's name, which is the same as in Kafka.
    pub name: &'static str,
    /// The type and range of its value. Groups use the same types as topics.
    pub kind: TopicValue,
    /// The default value.
    pub default: GroupDefault,
    /// The help text.
    pub help: &'static str,
}

const fn key(
    name: &'static str,
    help: &'static str,
    kind: TopicValue,
    default: GroupDefault,
) -> GroupSetting {
    GroupSetting {
        name,
        kind,
        default,
        help,
    }
}

impl GroupSetting {
    /// Finds a setting by its name.
    pub fn find(name: &str) -> Option<&'static Self> {
        GROUP_SETTINGS.iter().find(|setting| setting.name == name)
    }

    /// The value that applies on a node to a group that does not set it.
    pub fn default_on(&self, node: &NodeGroupSettings) -> String {
        match self.default {
            GroupDefault::Fixed(value) => value.to_owned(),
            GroupDefault::OfNode(duration) => duration(node).as_millis().to_string(),
        }
    }
}

fn unknown_setting_reason() -> String {
    let names: Vec<_> = GROUP_SETTINGS.iter().map(|setting| setting.name).collect();
    format!(
        "unknown setting; the supported settings of a group are {}",
        names.join(", ")
    )
}

fn invalid_duration(key: &str, value: Duration, reason: String) -> InvalidSetting {
    InvalidSetting::new(key, &value.as_millis().to_string(), reason)
}

impl Default for GroupSettings {
    fn default() -> Self {
        // Coordinators ask for the settings at every heartbeat, and most groups have none.
        static DEFAULTS: LazyLock<GroupSettings> = LazyLock::new(|| {
            GroupSettings::parse(&BTreeMap::new()).expect("the defaults are valid")
        });
        DEFAULTS.clone()
    }
}

impl GroupSettings {
    /// Parses a group's settings. The result is the same on every node, so it leaves out the checks of
    /// [`Self::check_on`].
    ///
    /// # Errors
    /// [`InvalidSetting`] for an unknown key, a value out of range, or a heartbeat interval that is not shorter than
    /// the session timeout.
    pub fn parse(config: &BTreeMap<String, String>) -> Result<Self, InvalidSetting> {
        let mut values = RawValues::new();
        for setting in &GROUP_SETTINGS {
            if let GroupDefault::Fixed(value) = setting.default {
                values.insert(setting.name, value);
            }
        }

        for (key, value) in config {
            let invalid = |reason| InvalidSetting::new(key, value, reason);
            let setting =
                GroupSetting::find(key).ok_or_else(|| invalid(unknown_setting_reason()))?;
            setting.kind.check(value).map_err(invalid)?;
            values.insert(setting.name, value.as_str());
        }

        let settings = Self::read(&values).expect("a setting without a fixed default is optional");
        if let Some(session_timeout) = settings.consumer_session_timeout
            && let Some(heartbeat_interval) = settings.consumer_heartbeat_interval
        {
            check_heartbeat_interval(heartbeat_interval, session_timeout)?;
        }
        Ok(settings)
    }

    /// Checks the settings against a node's bounds, and against its defaults for the settings that are not set.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a session timeout that the node does not allow, or a heartbeat interval that is not
    /// shorter than the session timeout.
    pub fn check_on(&self, node: &NodeGroupSettings) -> Result<(), InvalidSetting> {
        let range = &node.session_timeout_range;
        if let Some(timeout) = self.consumer_session_timeout
            && !range.contains(&timeout)
        {
            let reason = format!(
                "must be from {} to {}, which are the node's group-session-timeout-min and group-session-timeout-max",
                range.start().as_millis(),
                range.end().as_millis()
            );
            return Err(invalid_duration(SESSION_TIMEOUT, timeout, reason));
        }

        match (
            self.consumer_session_timeout,
            self.consumer_heartbeat_interval,
        ) {
            (timeout, Some(interval)) => {
                check_heartbeat_interval(interval, timeout.unwrap_or(node.session_timeout))
            }
            (Some(timeout), None) if timeout <= node.heartbeat_interval => {
                let reason = format!(
                    "must be greater than {HEARTBEAT_INTERVAL}, which is {}; lower both together",
                    node.heartbeat_interval.as_millis()
                );
                Err(invalid_duration(SESSION_TIMEOUT, timeout, reason))
            }
            (_, None) => Ok(()),
        }
    }

    /// Returns `config` after setting the values in `set`, in their canonical spelling, and removing the keys in
    /// `unset`. Use [`Self::parse`] to validate the result.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a key in `unset` that is unknown or also in `set`, and for a value that is longer than
    /// Kafka allows (32,767 bytes).
    pub fn altered(
        config: &BTreeMap<String, String>,
        set: &BTreeMap<String, String>,
        unset: &[String],
    ) -> Result<BTreeMap<String, String>, InvalidSetting> {
        let mut config = config.clone();
        for key in unset {
            if GroupSetting::find(key).is_none() {
                return Err(InvalidSetting::new(key, "", unknown_setting_reason()));
            }
            if let Some(value) = set.get(key) {
                let reason = "cannot be both set and unset".to_owned();
                return Err(InvalidSetting::new(key, value, reason));
            }
            config.remove(key);
        }

        for (key, value) in set {
            TopicValue::check_len(key, value)?;
            config.insert(key.clone(), normalized(value));
        }
        Ok(config)
    }

    /// Lists the effective settings of a group on a node. Each item is the setting, its value, and whether `config`
    /// sets it explicitly.
    pub fn effective(
        config: &BTreeMap<String, String>,
        node: &NodeGroupSettings,
    ) -> Vec<(&'static GroupSetting, String, bool)> {
        let settings = GROUP_SETTINGS.iter();
        let settings = settings.map(|setting| match config.get(setting.name) {
            Some(value) => (setting, value.clone(), true),
            None => (setting, setting.default_on(node), false),
        });
        settings.collect()
    }
}

fn check_heartbeat_interval(
    interval: Duration,
    session_timeout: Duration,
) -> Result<(), InvalidSetting> {
    if interval < session_timeout {
        return Ok(());
    }

    let reason = format!(
        "must be less than {SESSION_TIMEOUT}, which is {}",
        session_timeout.as_millis()
    );
    Err(invalid_duration(HEARTBEAT_INTERVAL, interval, reason))
}
