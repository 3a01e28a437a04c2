//! The macro that declares settings, and the conversion of their string values to typed fields.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_types::{
    Compression, Durability, Endpoint, LoopCount, NodeId, TimestampType, parse_bytes,
    parse_duration,
};

use crate::kafka_listener::KafkaListener;
use crate::key::parse_controllers;

/// Declares a table of settings, and a struct with a field for each. The doc comment of a field is the setting's help
/// text. The fields in the braces after the struct's name are not settings, and start with their default values.
///
/// Each setting is written as `field: Type = constructor("name", arguments…);`. Its row in the table is
/// `constructor("name", help, arguments…)`.
macro_rules! settings {
    (
        $(#[$attribute:meta])* $settings:ident { $($(#[$comment:meta])* $other:ident: $other_type:ty,)* }
        $(#[$table_attribute:meta])* $table:ident: $row:ty;
        $($(#[doc = $help:literal])+ $field:ident: $type:ty = $new:ident($name:literal $(, $part:expr)+);)+
    ) => {
        $(#[$table_attribute])*
        pub static $table: [$row; [$($name),+].len()] =
            [$($new($name, concat!($($help),+).trim_ascii_start() $(, $part)+)),+];

        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $settings {
            $($(#[$comment])* pub $other: $other_type,)*
            $($(#[doc = $help])+ pub $field: $type,)+
        }

        impl $settings {
            /// Converts values that have already been validated.
            ///
            /// # Errors
            /// The name of a required setting that is missing.
            pub(crate) fn read(values: &$crate::fields::RawValues<'_>) -> Result<Self, &'static str> {
                Ok(Self {
                    $($other: Default::default(),)*
                    $($field: $crate::fields::Field::read(values, $name).ok_or($name)?,)+
                })
            }
        }
    };
}
pub(crate) use settings;

/// The validated string values of settings, by name.
pub(crate) type RawValues<'a> = BTreeMap<&'a str, &'a str>;

/// The key in [`RawValues`] of the machine's host name, which a node that listens on a wildcard address advertises.
pub(crate) const HOST_NAME: &str = "machine";

/// Determines what users may do in the web console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsoleMode {
    /// Users can view and change the cluster.
    On,
    /// Users can only view the cluster.
    ReadOnly,
    /// The console is disabled.
    Off,
}

/// What happens to the old records of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Whether records are deleted according to their age and the partition's size.
    pub deletes: bool,
    /// Whether only the latest record of each key is retained.
    pub compacts: bool,
}

/// The subjects whose schemas a topic with schema validation accepts (SR-18).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValidationSubject {
    /// `TOPIC-key` for keys, and `TOPIC-value` for values.
    Topic,
    /// Any subject.
    Any,
}

/// A ratio in millionths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Millionths(pub u64);

/// A type that a field of the settings can have.
pub(crate) trait Field: Sized {
    /// Reads the setting `name`, or returns `None` if it has no value.
    fn read(values: &RawValues<'_>, name: &str) -> Option<Self>;
}

/// Implements [`Field`] for types that need no other setting. Each line is `expression => types;`, where the
/// expression parses `text`, the setting's value.
macro_rules! fields {
    ($text:ident; $($value:expr => $($type:ty),+;)+) => {
        $($(impl Field for $type {
            fn read(values: &RawValues<'_>, name: &str) -> Option<Self> {
                let $text: &str = values.get(name)?;
                $value
            }
        })+)+
    };
}

fields! { text;
    text.parse().ok() => NodeId, LoopCount, PathBuf, String, bool, i32, i64, u32;
    text.parse().ok().or_else(|| parse_bytes(text).ok()) => u64;
    parse_bytes(text).ok()?.try_into().ok() => usize;
    text.parse().ok().map(Duration::from_millis).or_else(|| parse_duration(text).ok()) => Duration;
    parse_controllers(text).ok() => Vec<(NodeId, Endpoint)>;
    Some(match text {
        "on" => Self::On,
        "read-only" => Self::ReadOnly,
        _ => Self::Off,
    }) => ConsoleMode;
    Some(if text == "CreateTime" { Self::CreateTime } else { Self::LogAppendTime }) => TimestampType;
    Some(if text == "fsync" { Self::Fsync } else { Self::PageCache }) => Durability;
    Some(if text == "any" { Self::Any } else { Self::Topic }) => ValidationSubject;
    Some(Self { deletes: text.contains("delete"), compacts: text.contains("compact") }) => CleanupPolicy;
    text.parse().ok().map(|ratio: f64| Self((ratio * 1e6) as u64)) => Millionths;
    if text == "uncompressed" { Some(Self::None) } else { text.parse().ok() } => Compression;
}

/// An optional setting. A value that `T` cannot parse also becomes `None`, such as -1, which means no limit.
impl<T: Field> Field for Option<T> {
    fn read(values: &RawValues<'_>, name: &str) -> Option<Self> {
        Some(T::read(values, name))
    }
}

/// A comma-separated list, converted to lowercase.
impl Field for Vec<String> {
    fn read(values: &RawValues<'_>, name: &str) -> Option<Self> {
        let items = values.get(name).copied().unwrap_or_default().split(',');
        let parts = items.map(|item| item.trim().to_ascii_lowercase());
        Some(parts.filter(|part| !part.is_empty()).collect())
    }
}

/// An advertised address. `advertise` defaults to `listen`, and `internal-advertise` to `internal-listen`.
impl Field for Endpoint {
    fn read(values: &RawValues<'_>, name: &str) -> Option<Self> {
        if let Some(value) = values.get(name) {
            return value.parse().ok();
        }

        let listener = name.replace("advertise", "listen");
        let mut address: Self = values.get(&*listener)?.parse().ok()?;
        if address.is_unspecified() {
            address.host = (*values.get(HOST_NAME)?).to_owned();
        }
        Some(address)
    }
}

impl Field for Vec<KafkaListener> {
    fn read(values: &RawValues<'_>, name: &str) -> Option<Self> {
        let listen = values.get("listen")?.parse().ok()?;
        let advertise = Endpoint::read(values, "advertise")?;
        let value = values.get(name).copied();
        Some(KafkaListener::resolve(value, &listen, &advertise))
    }
}
