//! The definition of a topic setting: its name, the type and range of its value, and its default.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::RangeInclusive;

use quorate_types::InvalidValue;

/// The largest value of Kafka's type `int`.
pub(crate) const INT_MAX: u64 = i32::MAX as u64;
/// The largest value of Kafka's type `long`.
pub(crate) const LONG_MAX: u64 = i64::MAX as u64;
/// [`LONG_MAX`] as text, which Kafka uses for "never".
pub(crate) const NEVER: &str = "9223372036854775807";

/// An unknown setting, or an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}={value}: {reason}")]
#[allow(missing_docs)] // Fields without a comment are named after what they hold.
pub struct InvalidSetting {
    pub key: String,
    pub value: String,
    /// Why it is invalid, and which values are valid.
    pub reason: String,
}

impl InvalidSetting {
    /// Creates the error. A long key or value is truncated, because the message must fit into a Kafka protocol string.
    pub(crate) fn new(key: &str, value: &str, reason: impl ToString) -> Self {
        const MAX_CHARACTERS: usize = 200;
        let shortened = |text: &str| match text.char_indices().nth(MAX_CHARACTERS) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text.to_owned(),
        };

        Self {
            key: shortened(key),
            value: shortened(value),
            reason: reason.to_string(),
        }
    }
}

/// The type of the value of a topic or group setting, with its range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicValue {
    /// A number without a unit.
    Count(RangeInclusive<u64>),
    /// A number of bytes.
    Bytes(RangeInclusive<u64>),
    /// A number of milliseconds.
    Millis(RangeInclusive<u64>),
    /// A number of bytes, or a negative number for no limit.
    MaxBytes,
    /// A number of milliseconds, or -1 for no limit.
    MaxMillis,
    /// A number that may be negative.
    Signed(RangeInclusive<i64>),
    /// `true` or `false`.
    Bool,
    /// A number from 0 to 1.
    Ratio,
    /// A compression level. -1 is always accepted, and selects the codec's default.
    Level(RangeInclusive<i32>),
    /// One of these words.
    Word(&'static [&'static str]),
    /// Any text.
    Text,
    /// `*`, or a list of `partition:broker` pairs such as `0:1,0:2` (KIP-73).
    Replicas,
}

/// The definition of a topic setting.
#[derive(Debug, Clone)]
pub struct TopicSetting {
    /// The setting's name, which is the same as in Kafka if Kafka has the setting.
    pub name: &'static str,
    /// The type and range of its value.
    pub kind: TopicValue,
    /// The default value.
    pub default: &'static str,
    /// The help text. It begins with "Has no effect" unless [`Self::has_effect`] is set.
    pub help: &'static str,
    /// False for a Kafka setting that is stored and listed, but otherwise ignored.
    pub has_effect: bool,
}

/// Declares a setting that has an effect.
pub(crate) const fn key(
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
        has_effect: true,
    }
}

/// Splits a comma-separated value into its items, preserving their order and dropping duplicates and empty items.
pub fn list_items(value: &str) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    let mut items = Vec::new();
    for item in value.split(',').map(str::trim) {
        if !item.is_empty() && seen.insert(item) {
            items.push(item);
        }
    }
    items
}

impl TopicValue {
    /// The maximum length of a value in bytes, as in Kafka.
    pub(crate) const MAX_LEN: usize = i16::MAX as usize;

    /// Rejects a value that is longer than [`Self::MAX_LEN`].
    pub(crate) fn check_len(key: &str, value: &str) -> Result<(), InvalidSetting> {
        if value.len() > Self::MAX_LEN {
            let reason = format!("the value must not be longer than {} bytes", Self::MAX_LEN);
            return Err(InvalidSetting::new(key, value, reason));
        }
        Ok(())
    }

    /// Whether the value is a comma-separated list.
    pub fn is_list(&self) -> bool {
        match self {
            Self::Word(words) => words.iter().any(|word| word.contains(',')),
            Self::Replicas => true,
            _ => false,
        }
    }

    /// Validates a value.
    ///
    /// # Errors
    /// A message that says which values are valid.
    pub(crate) fn check(&self, value: &str) -> Result<(), InvalidValue> {
        let within = |range: &RangeInclusive<u64>, unit: &str| match value.parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(()),
            _ => Err(format!("must be a number{unit} {}", format_range(range)).into()),
        };
        let within_or_no_limit = |unit: &str| {
            within(&(0..=LONG_MAX), unit)
                .map_err(|why: InvalidValue| format!("{why}, or -1 for no limit").into())
        };

        match self {
            Self::Count(range) => within(range, ""),
            Self::MaxBytes if value.parse::<i64>().is_ok() => Ok(()),
            Self::MaxBytes => within_or_no_limit(" of bytes"),
            Self::MaxMillis if value == "-1" => Ok(()),
            Self::MaxMillis => within_or_no_limit(" of milliseconds (1 hour is 3600000)"),
            Self::Bytes(range) => within(range, " of bytes (1 MiB is 1048576)"),
            Self::Millis(range) => within(range, " of milliseconds (1 hour is 3600000)"),
            Self::Signed(range) => match value.parse::<i64>() {
                Ok(number) if range.contains(&number) => Ok(()),
                _ => Err(format!("must be a number {}", format_range(range)).into()),
            },
            Self::Ratio => match value.parse::<f64>() {
                Ok(number) if (0.0..=1.0).contains(&number) => Ok(()),
                _ => Err("must be a number from 0 to 1".into()),
            },
            Self::Level(range) => match value.parse::<i32>() {
                Ok(level) if level == -1 || range.contains(&level) => Ok(()),
                _ => Err(format!("must be a level {}", format_range(range)).into()),
            },
            Self::Bool if matches!(value, "true" | "false") => Ok(()),
            Self::Bool => Err("must be true or false".into()),
            Self::Word(words) if words.contains(&value) => Ok(()),
            Self::Word(words) => {
                let (last, rest) = words.split_last().unwrap_or((&"", &[]));
                let others: Vec<&str> = rest
                    .iter()
                    .copied()
                    .filter(|word| !word.is_empty())
                    .collect();
                let hint = match value {
                    "none" if words.contains(&"uncompressed") => {
                        "; to disable compression, use uncompressed"
                    }
                    _ => "",
                };
                Err(format!("must be {} or {last}{hint}", others.join(", ")).into())
            }
            Self::Text => Ok(()),
            Self::Replicas if value == "*" || list_items(value).into_iter().all(is_replica) => {
                Ok(())
            }
            Self::Replicas => {
                Err("must be *, or a list of partition:broker such as 0:1,0:2".into())
            }
        }
    }
}

fn format_range<T: Display>(range: &RangeInclusive<T>) -> String {
    format!("from {} to {}", range.start(), range.end())
}

/// Whether an item of a list has the form `partition:broker`.
fn is_replica(item: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    item.split_once(':')
        .is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}
