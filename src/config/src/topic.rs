//! The settings of a topic, which have the same names as in Kafka.
//!
//! [`TOPIC_SETTINGS`] contains the settings that control a topic's logs. Kafka's remaining settings are in
//! `other_settings.rs`: a topic stores them, but [`TopicSettings`] has no field for them.

pub(crate) mod defaults;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use quorate_types::{
    Compression, Durability, InvalidValue, TimestampType, parse_bytes, parse_duration,
};

use crate::fields::{CleanupPolicy, Millionths, ValidationSubject, settings};
use crate::other_settings::{
    INTERNAL_SEGMENT_BYTES, KAFKA_SETTINGS, OLDER_AND_NEWER_SETTINGS, TIMESTAMP_DIFFERENCE,
    check_supported,
};
use crate::topic_setting::{
    INT_MAX, InvalidSetting, LONG_MAX, NEVER, TopicSetting, TopicValue, key, list_items,
};

const CODECS: [&str; 6] = ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];
/// The largest batch that nodes replicate, regardless of `max.message.bytes`.
pub const MAX_BATCH_BYTES: u32 = 64 << 20;
/// The smallest `segment.bytes`.
const MIN_SEGMENT_BYTES: u64 = 1 << 10;
/// The value with which a local retention limit equals the limit of the whole partition.
const SAME_AS_TOTAL: i64 = -2;

/// The limits after which old records are deleted. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    /// The maximum age in milliseconds.
    pub ms: Option<u64>,
    /// The maximum size in bytes.
    pub bytes: Option<u64>,
}

settings! {
    /// The settings of one topic.
    TopicSettings {}
    /// The definitions of the topic settings that have a field in [`TopicSettings`].
    TOPIC_SETTINGS: TopicSetting;

    /// Minimum number of in-sync replicas for a write with acks=all, limited to the replication
    /// factor
    min_insync_replicas: u32 = key("min.insync.replicas", TopicValue::Count(1..=INT_MAX), "2");
    /// Maximum size of a record batch in bytes; batches above 64 MiB are always refused
    max_message_bytes: u32 = key("max.message.bytes", TopicValue::Bytes(0..=INT_MAX), "1048588");
    /// Size at which a log segment is closed and a new one is started
    segment_bytes: u64 = key("segment.bytes", TopicValue::Bytes(MIN_SEGMENT_BYTES..=2 << 30), "1073741824");
    /// Age at which a log segment is closed and a new one is started
    segment_ms: u64 = key("segment.ms", TopicValue::Millis(1..=LONG_MAX), "604800000");
    /// Whether record timestamps are set by the producer (CreateTime) or by the leader
    /// (LogAppendTime)
    timestamp_type: TimestampType = key("message.timestamp.type",
        TopicValue::Word(&["CreateTime", "LogAppendTime"]), "CreateTime");
    /// How far a record's timestamp may be ahead of the leader's clock; applies to CreateTime
    timestamp_after_max_ms: u64 = key("message.timestamp.after.max.ms", TopicValue::Millis(0..=LONG_MAX), "3600000");
    /// How far a record's timestamp may be behind the leader's clock; applies to CreateTime
    timestamp_before_max_ms: u64 = key("message.timestamp.before.max.ms", TopicValue::Millis(0..=LONG_MAX), NEVER);
    /// Compression codec for stored batches; the value producer keeps the codec that the producer
    /// used
    compression: Option<Compression> = key("compression.type", TopicValue::Word(&CODECS), "producer");
    /// Whether records are acknowledged after all in-sync replicas have flushed them to disk, or as
    /// soon as the replicas have them in memory
    durability: Durability = key("durability", TopicValue::Word(&["fsync", "page-cache"]), "fsync");
    /// Whether a replica that may be missing acknowledged records can become leader when no other
    /// replica is available
    unclean_leader_election: bool = key("unclean.leader.election.enable", TopicValue::Bool, "false");
    /// Whether old records are deleted, compacted to the latest record per key, or both
    cleanup: CleanupPolicy = key("cleanup.policy",
        TopicValue::Word(&["", "delete", "compact", "compact,delete", "delete,compact"]), "delete");
    /// How long records are kept before they are deleted, one segment at a time; -1 means no limit
    retention_ms: Option<u64> = key("retention.ms", TopicValue::MaxMillis, "604800000");
    /// Maximum size of a partition before its oldest segments are deleted; -1 means no limit
    retention_bytes: Option<u64> = key("retention.bytes", TopicValue::MaxBytes, "-1");
    /// Whether records are uploaded to the object store, so that the nodes need to keep only the
    /// newest ones
    remote_storage: bool = key("remote.storage.enable", TopicValue::Bool, "false");
    /// How long uploaded records are also kept on the nodes; -2 means retention.ms
    local_retention_ms: i64 = key("local.retention.ms", TopicValue::Signed(-2..=i64::MAX), "-2");
    /// Size of a replica above which uploaded records are deleted from it; -2 means retention.bytes
    local_retention_bytes: i64 = key("local.retention.bytes", TopicValue::Signed(-2..=i64::MAX), "-2");
    /// Whether remote.storage.enable may be switched off, which deletes all uploaded records
    delete_on_disable: bool = key("remote.log.delete.on.disable", TopicValue::Bool, "false");
    /// Fraction of the log that must be uncompacted before compaction runs again
    min_dirty_ratio: Millionths = key("min.cleanable.dirty.ratio", TopicValue::Ratio, "0.5");
    /// Minimum time before a record is compacted
    min_compaction_lag_ms: u64 = key("min.compaction.lag.ms", TopicValue::Millis(0..=LONG_MAX), "0");
    /// Maximum time before a record is compacted, regardless of min.cleanable.dirty.ratio
    max_compaction_lag_ms: u64 = key("max.compaction.lag.ms", TopicValue::Millis(1..=LONG_MAX), NEVER);
    /// How long compaction keeps tombstones, so that slow consumers can still read them
    delete_retention_ms: u64 = key("delete.retention.ms", TopicValue::Millis(0..=LONG_MAX), "86400000");
    /// Compression level that the leader uses when compression.type is gzip
    gzip_level: i32 = key("compression.gzip.level", TopicValue::Level(1..=9), "-1");
    /// Compression level that the leader uses when compression.type is lz4; 9 is the fastest
    lz4_level: i32 = key("compression.lz4.level", TopicValue::Level(1..=17), "9");
    /// Compression level that the leader uses when compression.type is zstd
    zstd_level: i32 = key("compression.zstd.level", TopicValue::Level(-131_072..=22), "3");
    /// Whether a key that is not null must name a schema that is registered for the topic
    key_schema_validation: bool = key("confluent.key.schema.validation", TopicValue::Bool, "false");
    /// Whether a value that is not null must name a schema that is registered for the topic
    value_schema_validation: bool = key("confluent.value.schema.validation", TopicValue::Bool, "false");
    /// Whether schema validation accepts only the subjects TOPIC-key and TOPIC-value, or any subject
    validation_subject: ValidationSubject = key("schema.validation.subject", TopicValue::Word(&["topic", "any"]), "topic");
    /// Whether schema validation also checks that each key or value matches its schema
    payload_validation: bool = key("schema.validation.payload", TopicValue::Bool, "false");
}

impl TopicSetting {
    /// Finds a setting by its name, including the settings that have no effect.
    pub fn find(name: &str) -> Option<&'static Self> {
        let mut settings = TOPIC_SETTINGS.iter().chain(other_settings());
        settings.find(|setting| setting.name == name)
    }
}

/// The settings for which [`TopicSettings`] has no field.
fn other_settings() -> impl Iterator<Item = &'static TopicSetting> {
    KAFKA_SETTINGS.iter().chain(&OLDER_AND_NEWER_SETTINGS)
}

/// Trims a value and lowercases `true` and `false`, because Kafka accepts these spellings too.
pub(crate) fn normalized(text: &str) -> String {
    let value = text.trim();
    let mut words = ["true", "false"].into_iter();
    let word = words.find(|word| word.eq_ignore_ascii_case(value));
    word.unwrap_or(value).to_owned()
}

/// Converts a duration or size with a unit, such as `3d`, to the milliseconds or bytes that the topic or group setting
/// `name` expects. Any other value is returned unchanged, and is not validated.
pub fn convert_units(name: &str, value: String) -> String {
    let is_size = TopicSetting::find(name).is_some_and(|setting| {
        matches!(setting.kind, TopicValue::Bytes(_) | TopicValue::MaxBytes)
            || name.ends_with(".bytes")
    });
    if is_size && let Ok(bytes) = parse_bytes(&value) {
        return bytes.to_string();
    }
    if name.ends_with(".ms")
        && let Ok(duration) = parse_duration(&value)
    {
        return duration.as_millis().to_string();
    }
    value
}

impl Default for TopicSettings {
    fn default() -> Self {
        Self::parse(&BTreeMap::new()).expect("the defaults are valid")
    }
}

impl TopicSettings {
    /// The compression level for the codec in `compression.type`, or `None` for the codec's default.
    pub fn compression_level(&self) -> Option<i32> {
        let level = match self.compression? {
            Compression::Gzip => self.gzip_level,
            Compression::Lz4 => self.lz4_level,
            Compression::Zstd => self.zstd_level,
            Compression::None | Compression::Snappy => -1,
        };
        (level != -1).then_some(level)
    }

    /// Whether the keys or the values of new records must name a registered schema (SR-18).
    pub fn validates_schemas(&self) -> bool {
        self.key_schema_validation || self.value_schema_validation
    }

    /// Why the setting `name` has no effect on a topic with these settings, or `None` if it has one.
    pub fn why_no_effect(&self, name: &str) -> Option<&'static str> {
        let reason = match name {
            "retention.ms" | "retention.bytes" if !self.cleanup.deletes => {
                "cleanup.policy does not include delete"
            }
            "min.cleanable.dirty.ratio"
            | "min.compaction.lag.ms"
            | "max.compaction.lag.ms"
            | "delete.retention.ms"
                if !self.cleanup.compacts =>
            {
                "cleanup.policy does not include compact"
            }
            "local.retention.ms" | "local.retention.bytes" if !self.remote_storage => {
                "remote.storage.enable is false"
            }
            "compression.gzip.level" if self.compression != Some(Compression::Gzip) => {
                "compression.type is not gzip"
            }
            "compression.lz4.level" if self.compression != Some(Compression::Lz4) => {
                "compression.type is not lz4"
            }
            "compression.zstd.level" if self.compression != Some(Compression::Zstd) => {
                "compression.type is not zstd"
            }
            "schema.validation.subject" | "schema.validation.payload"
                if !self.validates_schemas() =>
            {
                "neither confluent.key.schema.validation nor confluent.value.schema.validation is true"
            }
            _ => {
                return TopicSetting::find(name)?
                    .help
                    .strip_prefix("Has no effect: ");
            }
        };
        Some(reason)
    }

    /// The names of the settings in [`TOPIC_SETTINGS`].
    pub fn names() -> impl Iterator<Item = &'static str> {
        TOPIC_SETTINGS.iter().map(|setting| setting.name)
    }

    /// The reason with which an unknown setting is rejected.
    pub fn unknown_setting_reason() -> String {
        let names: Vec<_> = Self::names().collect();
        format!(
            "unknown setting; the supported settings are {}",
            names.join(", ")
        )
    }

    /// Parses a topic's settings. Those that `config` does not contain get their built-in defaults.
    ///
    /// # Errors
    /// [`InvalidSetting`] for an unknown key, a value out of range, or settings that contradict each other.
    pub fn parse(config: &BTreeMap<String, String>) -> Result<Self, InvalidSetting> {
        for (key, value) in config {
            Self::check(config, key, value)
                .map_err(|reason| InvalidSetting::new(key, value, reason))?;
        }

        let effective = Self::effective(config);
        let texts = effective.map(|(setting, value, _)| (setting.name, value));
        let mut settings =
            Self::read(&texts.collect()).expect("every setting of a topic has a value");

        settings.max_message_bytes = settings.max_message_bytes.min(MAX_BATCH_BYTES);
        if let Some(text) = config.get(INTERNAL_SEGMENT_BYTES) {
            settings.segment_bytes = text.parse().unwrap_or(0).max(MIN_SEGMENT_BYTES);
        }
        settings.check_remote_storage()?;
        Ok(settings)
    }

    /// The limits after which records are deleted from the partition, including its remote log.
    pub fn retention(&self) -> Retention {
        if !self.cleanup.deletes {
            return Retention::default();
        }
        Retention {
            ms: self.retention_ms,
            bytes: self.retention_bytes,
        }
    }

    /// The limits after which records are deleted from the replicas (KIP-405). They differ from [`Self::retention`] only
    /// with `remote.storage.enable`.
    pub fn local_retention(&self) -> Retention {
        let total = self.retention();
        if !self.remote_storage {
            return total;
        }

        let limit = |local: i64, total: Option<u64>| match local {
            SAME_AS_TOTAL => total,
            _ => u64::try_from(local).ok(),
        };
        Retention {
            ms: limit(self.local_retention_ms, total.ms),
            bytes: limit(self.local_retention_bytes, total.bytes),
        }
    }

    /// As in Kafka, these checks apply only with `remote.storage.enable`.
    fn check_remote_storage(&self) -> Result<(), InvalidSetting> {
        if !self.remote_storage {
            return Ok(());
        }
        if self.cleanup.compacts {
            let reason = "a compacted topic cannot use the object store; choose cleanup.policy=delete, or leave \
                          remote.storage.enable off";
            return Err(InvalidSetting::new(
                "remote.storage.enable",
                "true",
                reason.to_owned(),
            ));
        }

        let total = self.retention();
        let limits = [
            ("retention.ms", self.local_retention_ms, total.ms),
            ("retention.bytes", self.local_retention_bytes, total.bytes),
        ];
        for (name, local, total) in limits {
            if let Some(total) = total
                && local != SAME_AS_TOTAL
                && u64::try_from(local).unwrap_or(u64::MAX) > total
            {
                let reason = format!(
                    "must not be above {name}, which is {total} and also limits the local records"
                );
                return Err(InvalidSetting::new(
                    &format!("local.{name}"),
                    &local.to_string(),
                    reason,
                ));
            }
        }
        Ok(())
    }

    /// Checks one setting of `config`, and returns the reason if it is invalid.
    fn check(
        config: &BTreeMap<String, String>,
        key: &str,
        value: &str,
    ) -> Result<(), InvalidValue> {
        let setting = TopicSetting::find(key).ok_or_else(Self::unknown_setting_reason)?;
        setting.kind.check(value)?;
        check_supported(config, key, value)
    }

    /// Converts the settings of a request to the canonical spelling in which they are stored.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a value that is longer than Kafka allows (32,767 bytes). Everything else is checked when
    /// the change is applied.
    pub fn normalize(
        mut config: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, InvalidSetting> {
        for (key, value) in &mut config {
            let Some(setting) = TopicSetting::find(key) else {
                continue;
            };

            *value = if setting.kind.is_list() {
                list_items(value).join(",")
            } else {
                normalized(value)
            };
            TopicValue::check_len(key, value)?;
        }

        Ok(config)
    }

    /// Lists the effective settings of a topic: all of [`TOPIC_SETTINGS`], followed by the other Kafka settings that
    /// `config` contains. Each item is the setting, its value, and whether `config` sets it explicitly.
    pub(crate) fn effective(
        config: &BTreeMap<String, String>,
    ) -> impl Iterator<Item = (&'static TopicSetting, &str, bool)> {
        let others = other_settings().filter(|setting| config.contains_key(setting.name));
        TOPIC_SETTINGS.iter().chain(others).map(move |setting| {
            let own_value = config.get(setting.name);
            // Kafka 3 had one limit for both past and future timestamps. The newer settings take precedence (KIP-937).
            let older_value = match setting.name {
                "message.timestamp.after.max.ms" | "message.timestamp.before.max.ms" => {
                    config.get(TIMESTAMP_DIFFERENCE)
                }
                _ => None,
            };
            let value = own_value.or(older_value);
            let value = value.map_or(setting.default, String::as_str);
            (setting, value, own_value.is_some())
        })
    }
}
