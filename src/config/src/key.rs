//! The definition of a node setting and the validation of its value. One name serves for the file, the environment
//! and the command line.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_types::{
    Endpoint, InvalidValue, NodeId, format_bytes, format_duration, parse_bytes, parse_duration,
};

use crate::address::parse_advertised;
use crate::kafka_listener;
use crate::store_location;

/// The type of a setting's value, with its range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingKind {
    /// A node id.
    Node,
    /// A path in the file system.
    Path,
    /// `host:port` to listen on; the host may be 0.0.0.0 or ::, for all addresses of the machine.
    Listener,
    /// `host:port` that clients or other nodes connect to.
    Endpoint,
    /// Listeners for Kafka clients: `[name=]host:port[@host:port],…`, or `none`.
    KafkaListeners,
    /// The voters of the metadata quorum: `node@host:port,…`.
    Controllers,
    /// An object store: `s3://BUCKET/PREFIX` or a directory.
    Store,
    /// Any text.
    Text,
    /// A default log level, optionally followed by levels for individual modules.
    Levels,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A duration with a unit. The range is in milliseconds.
    Duration(RangeInclusive<u64>),
    /// A number of bytes.
    Bytes(RangeInclusive<u64>),
    /// A whole number.
    Count(RangeInclusive<u64>),
}

/// The definition of a node setting.
#[derive(Debug, Clone)]
pub struct SettingDefinition {
    /// The name in the config file and on the command line. [`Self::env_var_name`] gives the environment variable.
    pub name: &'static str,
    /// The type and range of its value.
    pub kind: SettingKind,
    /// The default value, in the notation of the config file.
    pub default: Option<&'static str>,
    /// Its description in `quorate server --help`.
    pub help: &'static str,
    /// Whether the help omits the setting.
    pub hidden: bool,
}

/// The effective value of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingValue {
    /// The value, in the notation of the config file.
    pub value: String,
    /// Its source: `default`, a file and line, a variable or a flag.
    pub source: String,
}

impl SettingDefinition {
    /// Returns the name of the environment variable: `QUORATE_DATA_DIR` for `data-dir`.
    pub fn env_var_name(&self) -> String {
        format!("QUORATE_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Validates a value and returns it in canonical form.
    ///
    /// # Errors
    /// A message that says which values are valid.
    pub fn check(&self, value: &str) -> Result<String, InvalidValue> {
        self.kind.check(value)
    }
}

impl SettingKind {
    fn check(&self, value: &str) -> Result<String, InvalidValue> {
        let within = |range: &RangeInclusive<u64>, number: u64| {
            if range.contains(&number) {
                Ok(self.format(number))
            } else {
                Err(format!("must be from {}", self.describe_range(range)).into())
            }
        };

        match self {
            Self::Node => match parse_node_id(value) {
                Some(node) => Ok(node.to_string()),
                None => Err(format!("must be a whole number from 0 to {}", i32::MAX).into()),
            },
            Self::Listener => Ok(value.parse::<Endpoint>()?.to_string()),
            Self::Endpoint => parse_advertised(value).map(|endpoint| endpoint.to_string()),
            Self::KafkaListeners => kafka_listener::check(value),
            Self::Controllers => {
                let controllers = parse_controllers(value)?;
                let items = controllers
                    .iter()
                    .map(|(node, endpoint)| format!("{node}@{endpoint}"));
                Ok(items.collect::<Vec<_>>().join(","))
            }
            Self::Store => store_location::check(value),
            Self::Path | Self::Text if value.is_empty() => Err("must not be empty".into()),
            Self::Path | Self::Text => Ok(value.to_owned()),
            Self::Levels => check_levels(value).map(|()| value.to_owned()),
            Self::Word(words) if words.contains(&value) => Ok(value.to_owned()),
            Self::Word(words) => Err(format!("must be {}", alternatives(words)).into()),
            Self::Duration(range) => {
                let duration = parse_duration(value)?;
                let number = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
                within(range, number)
            }
            Self::Bytes(range) => within(range, parse_bytes(value)?),
            Self::Count(range) => match value.parse() {
                Ok(number) => within(range, number),
                Err(_) => Err(format!(
                    "must be a whole number, from {}",
                    self.describe_range(range)
                )
                .into()),
            },
        }
    }

    /// Formats a range with its unit, as "LOW to HIGH".
    fn describe_range(&self, range: &RangeInclusive<u64>) -> String {
        let low = self.format(*range.start());
        let high = self.format(*range.end());
        format!("{low} to {high}")
    }

    /// Formats a number with its unit: milliseconds as a duration, and bytes as a size.
    pub(crate) fn format(&self, number: u64) -> String {
        match self {
            Self::Duration(_) => format_duration(Duration::from_millis(number)),
            Self::Bytes(_) => format_bytes(number),
            _ => number.to_string(),
        }
    }

    /// The valid range, if the value is numeric.
    pub(crate) fn range(&self) -> Option<&RangeInclusive<u64>> {
        match self {
            Self::Duration(range) | Self::Bytes(range) | Self::Count(range) => Some(range),
            _ => None,
        }
    }

    /// The placeholder for the value in the help text.
    pub fn placeholder(&self) -> &'static str {
        match self {
            Self::Node => "N",
            Self::Path => "PATH",
            Self::Listener | Self::Endpoint => "HOST:PORT",
            Self::KafkaListeners => "LISTENERS",
            Self::Controllers => "N@HOST:PORT,…",
            Self::Store => "LOCATION",
            Self::Text => "TEXT",
            Self::Levels => "LEVELS",
            Self::Word(_) => "WORD",
            Self::Duration(_) => "TIME",
            Self::Bytes(_) => "BYTES",
            Self::Count(_) => "NUMBER",
        }
    }
}

/// Describes the valid range or words. Empty for all other kinds.
impl fmt::Display for SettingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(range) = self.range() {
            return f.write_str(&self.describe_range(range));
        }
        match self {
            Self::Word(words) => f.write_str(&alternatives(words)),
            _ => Ok(()),
        }
    }
}

/// Lists words as in `a, b or c`.
fn alternatives(words: &[&str]) -> String {
    match words {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => words.concat(),
    }
}

/// Accepts `info` and `info,quorate_broker=debug`. Rejects a misspelled level, which the log filter would mistake for
/// the name of a module.
fn check_levels(text: &str) -> Result<(), InvalidValue> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    for part in text.split(',') {
        let (name, level) = part.split_once('=').unwrap_or(("all", part));
        let is_valid_name = !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'));
        if !is_valid_name || !LEVELS.contains(&level) {
            return Err(format!(
                "{part:?} is not a log level; use {}, or module=level as in quorate_broker=debug",
                LEVELS.join(", ")
            )
            .into());
        }
    }
    Ok(())
}

/// Parses a node ID. It must fit into Kafka's broker ID, which is a signed number.
fn parse_node_id(text: &str) -> Option<NodeId> {
    let number: i32 = text.parse().ok()?;
    u32::try_from(number).ok().map(NodeId::new)
}

/// Parses `1@host:port,2@host:port,…`.
///
/// # Errors
/// A message that says what is wrong with the list.
pub fn parse_controllers(text: &str) -> Result<Vec<(NodeId, Endpoint)>, InvalidValue> {
    let mut controllers: Vec<(NodeId, Endpoint)> = Vec::new();
    for part in text.split(',').map(str::trim) {
        let malformed =
            || format!("{part:?} must have the form node@host:port, such as 1@127.0.0.1:7071");
        let (id, address) = part.split_once('@').ok_or_else(malformed)?;
        let node = parse_node_id(id).ok_or_else(malformed)?;
        let endpoint = parse_advertised(address).map_err(|why| format!("node {node}: {why}"))?;

        if controllers
            .iter()
            .any(|(other_node, other_endpoint)| *other_node == node || *other_endpoint == endpoint)
        {
            return Err(
                format!("{part:?}: this node ID or address appears in the list twice").into(),
            );
        }
        controllers.push((node, endpoint));
    }

    if ![1, 3, 5].contains(&controllers.len()) {
        let count = controllers.len();
        return Err(
            format!("the list has {count} controllers, but a quorum must have 1, 3 or 5").into(),
        );
    }
    Ok(controllers)
}
