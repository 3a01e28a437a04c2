//! The settings of a topic, by Kafka's names. Settings that would have no effect are refused.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use quorate_types::{Compression, Durability, TimestampType};

use crate::fields::{CleanupPolicy, Millionths, settings};
use crate::other_settings::find_other;

/// An unknown topic setting, or an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}={value}: {reason}")]
#[allow(missing_docs)] // Fields without a comment are named after what they hold.
pub struct InvalidSetting {
    pub key: String,
    pub value: String,
    /// Why it is invalid, and which values are valid.
    pub reason: String,
}

/// The type of a topic setting's value, with its range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicValue {
    /// A number without a unit.
    Count(RangeInclusive<u64>),
    /// A number of bytes.
    Bytes(RangeInclusive<u64>),
    /// A number of milliseconds.
    Millis(RangeInclusive<u64>),
    /// A number of bytes, or -1 for no limit.
    MaxBytes,
    /// A number of milliseconds, or -1 for no limit.
    MaxMillis,
    /// `true` or `false`.
    Bool,
    /// A number from 0 to 1.
    Ratio,
    /// How hard a codec compresses; -1 for the codec's default, which is in the range for others than gzip.
    Level(RangeInclusive<i32>),
    /// One of these words.
    Word(&'static [&'static str]),
}

/// A setting of topics.
#[derive(Debug, Clone)]
pub struct TopicSetting {
    /// The name, Kafka's if Kafka has the setting.
    pub name: &'static str,
    /// The type and range of its value.
    pub kind: TopicValue,
    /// The default.
    pub default: &'static str,
    /// What it means.
    pub help: &'static str,
    /// The lowest feature level of a cluster where it can be set.
    since: u32,
    /// Its value below that level.
    before: &'static str,
}

impl TopicSetting {
    /// The value that a topic without this setting has at a feature level.
    fn default_at(&self, level: u32) -> &'static str {
        if self.is_known_at(level) {
            self.default
        } else {
            self.before
        }
    }

    fn is_known_at(&self, level: u32) -> bool {
        level >= self.since
    }
}

/// A setting that every version knows. A new one needs [`since`]: older nodes would not know it.
const fn key(
    name: &'static str,
    help: &'static str,
    kind: TopicValue,
    default: &'static str,
) -> TopicSetting {
    TopicSetting {
        name,
        kind,
        default,
        help,
        since: 0,
        before: default,
    }
}

/// A setting that came with a feature level, and its value before. It can be set when every node knows it.
const fn since(
    name: &'static str,
    help: &'static str,
    kind: TopicValue,
    default: &'static str,
    (since, before): (u32, &'static str),
) -> TopicSetting {
    TopicSetting {
        since,
        before,
        ..key(name, help, kind, default)
    }
}

const CODECS: [&str; 6] = ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"];
const MILLIS_MAX: u64 = i64::MAX as u64;
/// [`MILLIS_MAX`] as text.
const NEVER: &str = "9223372036854775807";
const RETENTION: u32 = TopicSettings::RETENTION_LEVEL;
const COMPRESSION: u32 = TopicSettings::COMPRESSION_LEVEL;

settings! {
    /// The settings of one topic.
    TopicSettings {}
    /// Every setting of topics.
    TOPIC_SETTINGS: TopicSetting;

    /// In-sync replicas that acks=all needs; all replicas if there are fewer
    min_insync_replicas: u32 = key("min.insync.replicas", TopicValue::Count(1..=32), "2");
    /// Largest batch that is accepted, in bytes
    max_message_bytes: u32 = key("max.message.bytes", TopicValue::Bytes(61..=64 << 20), "1048588");
    /// Size at which a file of the log is closed and the next one begins
    segment_bytes: u64 = key("segment.bytes", TopicValue::Bytes(1 << 10..=2 << 30), "1073741824");
    /// Age at which a file of the log is closed and the next one begins
    segment_ms: u64 = key("segment.ms", TopicValue::Millis(1_000..=MILLIS_MAX), "604800000");
    /// Whether the producer or the leader sets the time of records
    timestamp_type: TimestampType = key("message.timestamp.type",
        TopicValue::Word(&["CreateTime", "LogAppendTime"]), "CreateTime");
    /// How far the time of a record may be ahead of the leader's clock, with CreateTime
    timestamp_after_max_ms: u64 = key("message.timestamp.after.max.ms", TopicValue::Millis(0..=MILLIS_MAX), "3600000");
    /// Codec of stored batches; producer keeps the one that the producer chose
    compression: Option<Compression> = key("compression.type", TopicValue::Word(&CODECS), "producer");
    /// Whether acknowledged records are on the disks of all in-sync replicas, or only in their memory
    durability: Durability = key("durability", TopicValue::Word(&["fsync", "page-cache"]), "fsync");
    /// Whether a replica may lead that lacks acknowledged records, if no other one is alive
    unclean_leader_election: bool = key("unclean.leader.election.enable", TopicValue::Bool, "false");
    /// Whether old records are deleted, or replaced by later ones with the same key, or both
    cleanup: CleanupPolicy = since("cleanup.policy",
        TopicValue::Word(&["", "delete", "compact", "compact,delete", "delete,compact"]), "delete", (RETENTION, "delete"));
    /// Age at which records are deleted, a whole segment at a time; -1 keeps them
    retention_ms: Option<u64> = since("retention.ms", TopicValue::MaxMillis, "604800000", (RETENTION, "-1"));
    /// Size of a partition above which its oldest segments are deleted; -1 keeps them
    retention_bytes: Option<u64> = since("retention.bytes", TopicValue::MaxBytes, "-1", (RETENTION, "-1"));
    /// Share of a log that is new when it is compacted again
    min_dirty_ratio: Millionths = since("min.cleanable.dirty.ratio", TopicValue::Ratio, "0.5", (RETENTION, "0.5"));
    /// Age from which records are compacted
    min_compaction_lag_ms: u64 = since("min.compaction.lag.ms",
        TopicValue::Millis(0..=MILLIS_MAX), "0", (RETENTION, "0"));
    /// Age at which records are compacted even if little of the log is new
    max_compaction_lag_ms: u64 = since("max.compaction.lag.ms",
        TopicValue::Millis(1..=MILLIS_MAX), NEVER, (RETENTION, NEVER));
    /// How long compaction keeps tombstones, for consumers that read slowly
    delete_retention_ms: u64 = since("delete.retention.ms",
        TopicValue::Millis(0..=MILLIS_MAX), "86400000", (RETENTION, "86400000"));
    /// How hard the leader compresses with gzip, if compression.type says so
    gzip_level: i32 = since("compression.gzip.level", TopicValue::Level(1..=9), "-1", (COMPRESSION, "-1"));
    /// How hard the leader compresses with lz4, if compression.type says so; 9 is the fastest
    lz4_level: i32 = since("compression.lz4.level", TopicValue::Level(1..=17), "9", (COMPRESSION, "9"));
    /// How hard the leader compresses with zstd, if compression.type says so
    zstd_level: i32 = since("compression.zstd.level", TopicValue::Level(-131_072..=22), "3", (COMPRESSION, "3"));
}

impl TopicSetting {
    /// Finds a setting by its name.
    pub fn find(name: &str) -> Option<&'static Self> {
        TOPIC_SETTINGS.iter().find(|key| key.name == name)
    }
}

/// A value without spaces around it, and `true` and `false` in lower case. Kafka takes the others, too.
fn normalized(text: &str) -> String {
    let value = text.trim();
    let mut words = ["true", "false"].into_iter();
    let word = words.find(|word| word.eq_ignore_ascii_case(value));
    word.unwrap_or(value).to_owned()
}

/// The items of a setting that is a list, each once.
pub fn list_items(value: &str) -> Vec<&str> {
    let mut items = Vec::new();
    for item in value.split(',').map(str::trim) {
        if !item.is_empty() && !items.contains(&item) {
            items.push(item);
        }
    }
    items
}

impl TopicValue {
    /// Whether the value is a list of words with commas between them.
    pub fn is_list(&self) -> bool {
        matches!(self, Self::Word(words) if words.iter().any(|word| word.contains(',')))
    }

    /// # Errors
    /// Says which values are valid.
    fn check(&self, value: &str) -> Result<(), String> {
        let within = |range: &RangeInclusive<u64>, unit: &str| match value.parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(()),
            _ => {
                let (low, high) = (range.start(), range.end());
                Err(format!("must be a number{unit} from {low} to {high}"))
            }
        };
        let within_or_no_limit = |unit: &str| match value {
            "-1" => Ok(()),
            _ => {
                within(&(0..=MILLIS_MAX), unit).map_err(|why| format!("{why}, or -1 for no limit"))
            }
        };
        match self {
            Self::Count(range) => within(range, ""),
            Self::MaxBytes => within_or_no_limit(" of bytes"),
            Self::MaxMillis => within_or_no_limit(" of milliseconds"),
            Self::Bytes(range) => within(range, " of bytes (1 MiB is 1048576)"),
            Self::Millis(range) => within(range, " of milliseconds (1 hour is 3600000)"),
            Self::Ratio => match value.parse::<f64>() {
                Ok(number) if (0.0..=1.0).contains(&number) => Ok(()),
                _ => Err("must be a number from 0 to 1".to_owned()),
            },
            Self::Level(range) => match value.parse::<i32>() {
                Ok(level) if level == -1 || range.contains(&level) => Ok(()),
                _ => {
                    let (low, high) = (range.start(), range.end());
                    Err(format!("must be a level from {low} to {high}"))
                }
            },
            Self::Bool if matches!(value, "true" | "false") => Ok(()),
            Self::Bool => Err("must be true or false".to_owned()),
            Self::Word(words) if words.contains(&value) => Ok(()),
            Self::Word(words) => {
                let (last, rest) = words.split_last().unwrap_or((&"", &[]));
                let others: Vec<&str> = rest
                    .iter()
                    .copied()
                    .filter(|word| !word.is_empty())
                    .collect();
                let more = match value {
                    "none" if words.contains(&"uncompressed") => "; for none, use uncompressed",
                    _ => "",
                };
                Err(format!("must be {} or {last}{more}", others.join(", ")))
            }
        }
    }
}

impl Default for TopicSettings {
    fn default() -> Self {
        Self::parse(&BTreeMap::new(), Self::NEWEST).expect("nothing is invalid")
    }
}

impl TopicSettings {
    /// A feature level that has every setting.
    pub const NEWEST: u32 = u32::MAX;

    /// The feature level from which topics have retention.
    pub const RETENTION_LEVEL: u32 = 4;

    /// The feature level from which `cleanup.policy` may be empty: then no record is deleted.
    const NO_CLEANUP_LEVEL: u32 = 5;

    /// The feature level from which topics have levels of compression (KIP-390).
    pub const COMPRESSION_LEVEL: u32 = 5;

    /// The level for the codec of `compression.type`; `None` for the codec's default.
    pub fn compression_level(&self) -> Option<i32> {
        let level = match self.compression? {
            Compression::Gzip => self.gzip_level,
            Compression::Lz4 => self.lz4_level,
            Compression::Zstd => self.zstd_level,
            Compression::None | Compression::Snappy => -1,
        };
        (level != -1).then_some(level)
    }

    /// The names of all settings that can be changed at a feature level.
    pub fn names(level: u32) -> impl Iterator<Item = &'static str> {
        let known = TOPIC_SETTINGS
            .iter()
            .filter(move |setting| setting.is_known_at(level));
        known.map(|setting| setting.name)
    }

    /// Why a setting is refused that a feature level does not have. Nodes of all versions must agree on this text.
    pub fn unknown(level: u32) -> String {
        let known: Vec<_> = Self::names(level).collect();
        format!("unknown setting; known are {}", known.join(", "))
    }

    /// Parses settings as a cluster at a feature level does; the others get their defaults.
    ///
    /// # Errors
    /// [`InvalidSetting`] for an unknown key or a value out of range.
    pub fn parse(config: &BTreeMap<String, String>, level: u32) -> Result<Self, InvalidSetting> {
        for (key, value) in config {
            let found = TopicSetting::find(key).filter(|setting| setting.is_known_at(level));
            let checked = found
                .ok_or_else(|| Self::unknown(level))
                .and_then(|setting| setting.kind.check(value))
                .and_then(|()| {
                    if value.is_empty() && level < Self::NO_CLEANUP_LEVEL {
                        return Err(format!("needs feature level {}", Self::NO_CLEANUP_LEVEL));
                    }
                    Ok(())
                });
            checked.map_err(|reason| InvalidSetting {
                key: key.clone(),
                value: value.clone(),
                reason,
            })?;
        }
        let in_force = Self::in_force(config, level);
        let texts = in_force.map(|(setting, value, _)| (setting.name, value));
        Ok(Self::read(&texts.collect()).expect("every setting of a topic has a value"))
    }

    /// What must be added to the settings of a topic when the feature level rises from `old` to `new`, so that the topic
    /// goes on as before: an upgrade must delete no records.
    pub fn kept_at(old: u32, new: u32) -> impl Iterator<Item = (&'static str, &'static str)> {
        let settings = TOPIC_SETTINGS.iter();
        let begun = settings.filter(move |setting| {
            let is_new = !setting.is_known_at(old) && setting.is_known_at(new);
            is_new && setting.default_at(old) != setting.default
        });
        begun.map(move |setting| (setting.name, setting.default_at(old)))
    }

    /// The settings of a request as a cluster at a feature level keeps them: without those that say what happens anyway,
    /// such as `retention.ms=-1` below the level of retention.
    ///
    /// # Errors
    /// [`InvalidSetting`] for a setting of Kafka that has no effect here, or not at this level. All others are checked
    /// where they are applied.
    pub fn requested(
        mut config: BTreeMap<String, String>,
        level: u32,
    ) -> Result<BTreeMap<String, String>, InvalidSetting> {
        for value in config.values_mut() {
            *value = normalized(value);
        }
        let without_effect = |key: &str, value: &str| {
            if let Some(known) = TopicSetting::find(key) {
                let (needed, only) = (known.since, known.before);
                return (level < needed && value != only).then(|| {
                    format!(
                        "only {only} is possible at the cluster's feature level, {level}: once every node runs the \
                         new version, raise it with `quorate cluster set-feature {needed}`"
                    )
                });
            }
            let (_, anyway, instead) = find_other(key)?;
            // Kafka's tool sets them for a move. Here, `move-bytes` limits all moves.
            (value != *anyway && !key.ends_with(".throttled.replicas")).then(|| match anyway {
                &"" => format!("has no effect here{instead}; leave it out"),
                _ => format!("only {anyway} is possible here{instead}; leave it out"),
            })
        };
        for (key, value) in &config {
            if let Some(reason) = without_effect(key, value) {
                return Err(InvalidSetting {
                    key: key.clone(),
                    value: value.clone(),
                    reason,
                });
            }
        }
        config.retain(|key, _| Self::is_kept(key, level));
        for (key, value) in &mut config {
            if TopicSetting::find(key).is_some_and(|setting| setting.kind.is_list()) {
                *value = list_items(value).join(",");
            }
        }
        Ok(config)
    }

    /// Whether a cluster at a feature level keeps a setting, or must refuse it. It does not keep the others of Kafka's.
    pub fn is_kept(name: &str, level: u32) -> bool {
        match TopicSetting::find(name) {
            Some(known) => known.is_known_at(level),
            None => find_other(name).is_none(),
        }
    }

    /// The value of every setting that is in force for a topic with this `config` at a feature level, and whether the
    /// topic has it set itself.
    pub fn in_force(
        config: &BTreeMap<String, String>,
        level: u32,
    ) -> impl Iterator<Item = (&'static TopicSetting, &str, bool)> {
        TOPIC_SETTINGS.iter().map(move |key| {
            let set = config.get(key.name);
            let value = set.map_or(key.default_at(level), String::as_str);
            (key, value, set.is_some())
        })
    }
}
