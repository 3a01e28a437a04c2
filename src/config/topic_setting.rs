//! What a setting of topics is: its name, the type and range of its value, and its default.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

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
    /// Shortens a long key or value: the message must fit into a string of Kafka's protocol.
    pub(crate) fn new(key: &str, value: &str, reason: String) -> Self {
        const MAX_CHARACTERS: usize = 200;
        let shortened = |text: &str| match text.char_indices().nth(MAX_CHARACTERS) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text.to_owned(),
        };

        Self {
            key: shortened(key),
            value: shortened(value),
            reason,
        }
    }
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
    /// How hard a codec compresses; -1 for the codec's default, which is in the range for others than gzip.
    Level(RangeInclusive<i32>),
    /// One of these words.
    Word(&'static [&'static str]),
    /// Any text.
    Text,
    /// `*`, or a list of replicas such as `0:1,0:2`: each is a partition and a broker (KIP-73).
    Replicas,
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
    /// What it means. Begins with "Has no effect" unless [`Self::has_effect`].
    pub help: &'static str,
    /// False for a setting of Kafka that is only stored and listed.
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

/// The items of a setting that is a list, each once and in their order.
pub fn list_items(value: &str) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    let items = value.split(',').map(str::trim);
    items
        .filter(|item| !item.is_empty() && seen.insert(*item))
        .collect()
}

impl TopicValue {
    /// The longest value in bytes, as in Kafka.
    pub(crate) const MAX_LEN: usize = i16::MAX as usize;

    /// Whether the value is a list of items with commas between them.
    pub fn is_list(&self) -> bool {
        match self {
            Self::Word(words) => words.iter().any(|word| word.contains(',')),
            Self::Replicas => true,
            _ => false,
        }
    }

    /// # Errors
    /// Says which values are valid.
    pub(crate) fn check(&self, value: &str) -> Result<(), String> {
        let within = |range: &RangeInclusive<u64>, unit: &str| match value.parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(()),
            _ => {
                let (low, high) = (range.start(), range.end());
                Err(format!("must be a number{unit} from {low} to {high}"))
            }
        };
        let within_or_no_limit = |unit: &str| {
            within(&(0..=LONG_MAX), unit).map_err(|why| format!("{why}, or -1 for no limit"))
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
                _ => {
                    let (low, high) = (range.start(), range.end());
                    Err(format!("must be a number from {low} to {high}"))
                }
            },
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
                    "none" if words.contains(&"uncompressed") => {
                        "; to disable compression, use uncompressed"
                    }
                    _ => "",
                };
                Err(format!("must be {} or {last}{more}", others.join(", ")))
            }
            Self::Text => Ok(()),
            Self::Replicas if value == "*" || list_items(value).into_iter().all(is_replica) => {
                Ok(())
            }
            Self::Replicas => {
                Err("must be *, or a list of partition:broker such as 0:1,0:2".to_owned())
            }
        }
    }
}

/// Whether an item of a list has the form `partition:broker`.
fn is_replica(item: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    item.split_once(':')
        .is_some_and(|(partition, broker)| is_number(partition) && is_number(broker))
}
