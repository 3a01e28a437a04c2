//! The settings of a group, which have the same names as in Kafka (G10).
//!
//! To add a setting, declare it in the table below and run `.ci/docs --generate`. The metadata, the APIs,
//! the command line and the console all work from [`GROUP_SETTINGS`].

#[cfg(test)]
mod tests;
pub(crate) mod values;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_types::{InvalidValue, Isolation, TopicName};

use crate::fields::{RawValues, settings};
use crate::group::values::{BackoffMode, QueueStart};
use crate::topic::normalized;
use crate::topic_setting::{InvalidSetting, TopicValue};

const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
const QUEUE_START: &str = "share.auto.offset.reset";
/// The longest backoff, which is 30 days.
const MAX_BACKOFF_MS: u64 = 30 * 24 * 3_600_000;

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
    /// How long a worker of a queue may go without a heartbeat before it is removed from the group
    share_session_timeout: Option<Duration> = key("share.session.timeout.ms",
        TopicValue::Millis(100..=3_600_000), GroupDefault::OfNode(|node| node.session_timeout));
    /// Interval between the heartbeats of a Kafka share consumer
    share_heartbeat_interval: Option<Duration> = key("share.heartbeat.interval.ms",
        TopicValue::Millis(50..=60_000), GroupDefault::OfNode(|node| node.heartbeat_interval));
    /// Where a queue starts in a partition in which it has no position: latest, earliest, or
    /// by_duration: followed by an ISO 8601 duration such as PT1H
    queue_start: QueueStart = key("share.auto.offset.reset", TopicValue::Text, GroupDefault::Fixed("latest"));
    /// Whether a queue delivers only the records of committed transactions, or all records
    isolation: Isolation = key("share.isolation.level",
        TopicValue::Word(&["read_committed", "read_uncommitted"]), GroupDefault::Fixed("read_committed"));
    /// How long a worker may keep a record without acknowledging or renewing it
    lock_duration: Duration = key("share.record.lock.duration.ms",
        TopicValue::Millis(100..=43_200_000), GroupDefault::Fixed("30000"));
    /// Whether workers may renew their locks
    allows_renewal: bool = key("share.renew.acknowledge.enable", TopicValue::Bool, GroupDefault::Fixed("true"));
    /// Maximum number of records of one partition that workers have at the same time
    max_locks: u32 = key("share.partition.max.record.locks", TopicValue::Count(1..=10_000), GroupDefault::Fixed("2000"));
    /// Number of failed deliveries after which a record is given up
    delivery_limit: u32 = key("share.delivery.count.limit", TopicValue::Count(1..=10_000), GroupDefault::Fixed("5"));
    /// Whether a record waits after a failed delivery, and whether that wait doubles with each
    /// failure
    backoff_mode: BackoffMode = key("share.release.backoff.mode",
        TopicValue::Word(&["off", "fixed", "exponential"]), GroupDefault::Fixed("off"));
    /// How long a record waits after its first failed delivery, unless the backoff mode is off
    backoff: Duration = key("share.release.backoff.ms", TopicValue::Millis(0..=MAX_BACKOFF_MS), GroupDefault::Fixed("2000"));
    /// Longest wait of an exponential backoff
    max_backoff: Duration = key("share.release.backoff.max.ms",
        TopicValue::Millis(0..=MAX_BACKOFF_MS), GroupDefault::Fixed("60000"));
    /// Whether a record is delivered only after all earlier records with its key are done
    has_key_order: bool = key("share.key.order", TopicValue::Bool, GroupDefault::Fixed("false"));
    /// Topic to which a queue writes the records that it gives up; if empty, they are dropped
    dead_letter_topic: Option<TopicName> = key("errors.deadletterqueue.topic.name", TopicValue::Text, GroupDefault::Fixed(""));
    /// Whether a dead letter contains the key, value and headers of the original record
    copies_dead_records: bool = key("errors.deadletterqueue.copy.record.enable", TopicValue::Bool, GroupDefault::Fixed("false"));
}

/// The timeouts that a group has set for its consumers or for its workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberTimeouts {
    /// The first word of the settings' names.
    prefix: &'static str,
    /// The session timeout, unless the node's default applies.
    pub session_timeout: Option<Duration>,
    /// The heartbeat interval, unless the node's default applies.
    pub heartbeat_interval: Option<Duration>,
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
            let invalid = |reason: InvalidValue| InvalidSetting::new(key, value, reason);
            let setting =
                GroupSetting::find(key).ok_or_else(|| invalid(unknown_setting_reason().into()))?;
            setting.kind.check(value).map_err(invalid)?;
            check_text(key, value).map_err(invalid)?;
            values.insert(setting.name, value.as_str());
        }

        let settings = Self::read(&values).expect("a setting without a fixed default is optional");
        for timeouts in settings.all_timeouts() {
            if let Some(session_timeout) = timeouts.session_timeout {
                timeouts.check_heartbeat_interval(session_timeout)?;
            }
        }
        Ok(settings)
    }

    /// The timeouts of the workers of a queue, or else those of consumers that use Kafka's consumer protocol.
    pub fn timeouts(&self, is_worker: bool) -> MemberTimeouts {
        let [consumers, workers] = self.all_timeouts();
        if is_worker { workers } else { consumers }
    }

    fn all_timeouts(&self) -> [MemberTimeouts; 2] {
        [
            MemberTimeouts {
                prefix: "consumer",
                session_timeout: self.consumer_session_timeout,
                heartbeat_interval: self.consumer_heartbeat_interval,
            },
            MemberTimeouts {
                prefix: "share",
                session_timeout: self.share_session_timeout,
                heartbeat_interval: self.share_heartbeat_interval,
            },
        ]
    }

    /// Checks the settings against a node's bounds, and against its defaults for the settings that are not set.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a session timeout that the node does not allow, or a heartbeat interval that is not
    /// shorter than the session timeout.
    pub fn check_on(&self, node: &NodeGroupSettings) -> Result<(), InvalidSetting> {
        let mut timeouts = self.all_timeouts().into_iter();
        timeouts.try_for_each(|timeouts| timeouts.check_on(node))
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
                let reason = "cannot be both set and unset";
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

/// Validates the settings whose type is text, but that do not accept any text.
fn check_text(key: &str, value: &str) -> Result<(), InvalidValue> {
    match key {
        QUEUE_START if QueueStart::parse(value).is_none() => Err(
            "must be latest, earliest, or by_duration: followed by a duration such as PT1H".into(),
        ),
        DEAD_LETTER_TOPIC if !value.is_empty() => Ok(TopicName::new(value).map(drop)?),
        _ => Ok(()),
    }
}

impl MemberTimeouts {
    fn session_timeout_name(&self) -> String {
        format!("{}.session.timeout.ms", self.prefix)
    }

    fn heartbeat_interval_name(&self) -> String {
        format!("{}.heartbeat.interval.ms", self.prefix)
    }

    fn check_on(&self, node: &NodeGroupSettings) -> Result<(), InvalidSetting> {
        let Some(timeout) = self.session_timeout else {
            return self.check_heartbeat_interval(node.session_timeout);
        };

        let range = &node.session_timeout_range;
        let reason = if !range.contains(&timeout) {
            format!(
                "must be from {} to {}, which are the node's group-session-timeout-min and group-session-timeout-max",
                range.start().as_millis(),
                range.end().as_millis()
            )
        } else if self.heartbeat_interval.is_none() && timeout <= node.heartbeat_interval {
            format!(
                "must be greater than {}, which is {}; lower both together",
                self.heartbeat_interval_name(),
                node.heartbeat_interval.as_millis()
            )
        } else {
            return self.check_heartbeat_interval(timeout);
        };
        Err(invalid_duration(
            &self.session_timeout_name(),
            timeout,
            reason,
        ))
    }

    fn check_heartbeat_interval(&self, session_timeout: Duration) -> Result<(), InvalidSetting> {
        match self.heartbeat_interval {
            Some(interval) if interval >= session_timeout => {
                let reason = format!(
                    "must be less than {}, which is {}",
                    self.session_timeout_name(),
                    session_timeout.as_millis()
                );
                Err(invalid_duration(
                    &self.heartbeat_interval_name(),
                    interval,
                    reason,
                ))
            }
            _ => Ok(()),
        }
    }
}
