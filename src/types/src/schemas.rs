//! The identifiers and settings of the schema registry. Their text forms are those of Confluent's API.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{InvalidValue, TopicName};

macro_rules! positive_number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "i64", into = "u32")]
        pub struct $name(u32);

        impl $name {
            /// The lowest value, 1.
            pub const MIN: Self = Self(1);
            /// The highest value, 2³¹−1.
            pub const MAX: Self = Self(i32::MAX as u32);

            /// Returns `None` unless the number is in the valid range.
            pub const fn new(number: u32) -> Option<Self> {
                if number >= Self::MIN.0 && number <= Self::MAX.0 {
                    Some(Self(number))
                } else {
                    None
                }
            }

            /// Returns the raw number.
            pub const fn get(self) -> u32 {
                self.0
            }
        }

        impl TryFrom<i64> for $name {
            type Error = InvalidValue;

            fn try_from(number: i64) -> Result<Self, InvalidValue> {
                let number = u32::try_from(number).ok().and_then(Self::new);
                number.ok_or_else(|| format!("must be a number from 1 to {}", Self::MAX).into())
            }
        }

        impl From<$name> for u32 {
            fn from(number: $name) -> Self {
                number.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidValue;

            fn from_str(text: &str) -> Result<Self, InvalidValue> {
                Self::try_from(text.parse().unwrap_or(0))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

positive_number! {
    /// The number by which records name their schema. It is never given to another schema (SR-3).
    SchemaId
}

positive_number! {
    /// The number of a schema within a subject.
    SchemaVersion
}

/// A second name of a schema. Unlike its ID, it is derived from the schema, unless it was imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SchemaGuid(Uuid);

impl SchemaGuid {
    /// Creates a GUID from 16 bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(Uuid::from_bytes(bytes))
    }
}

impl FromStr for SchemaGuid {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

impl fmt::Display for SchemaGuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! keywords {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)+
        }

        impl $name {
            /// All values.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The value's name in the API.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }

        impl FromStr for $name {
            type Err = InvalidValue;

            fn from_str(text: &str) -> Result<Self, InvalidValue> {
                let mut values = Self::ALL.iter().copied();
                let value = values.find(|value| value.name().eq_ignore_ascii_case(text));
                value.ok_or_else(|| format!("must be one of {}", [$($text),+].join(", ")).into())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

keywords! {
    /// The language in which a schema is written.
    SchemaType {
        /// Apache Avro.
        #[default]
        Avro = "AVRO",
        /// Protocol Buffers.
        Protobuf = "PROTOBUF",
        /// JSON Schema.
        Json = "JSON",
    }
}

keywords! {
    /// What a new version of a subject must have in common with the earlier ones.
    CompatibilityLevel {
        /// Nothing.
        None = "NONE",
        /// It can read the records of the latest version.
        #[default]
        Backward = "BACKWARD",
        /// It can read the records of all versions.
        BackwardTransitive = "BACKWARD_TRANSITIVE",
        /// The latest version can read its records.
        Forward = "FORWARD",
        /// All versions can read its records.
        ForwardTransitive = "FORWARD_TRANSITIVE",
        /// Both `BACKWARD` and `FORWARD`.
        Full = "FULL",
        /// Both `BACKWARD_TRANSITIVE` and `FORWARD_TRANSITIVE`.
        FullTransitive = "FULL_TRANSITIVE",
    }
}

impl CompatibilityLevel {
    /// Whether a new version must be able to read the records of an earlier one.
    pub fn is_backward(self) -> bool {
        !matches!(self, Self::None | Self::Forward | Self::ForwardTransitive)
    }

    /// Whether an earlier version must be able to read the records of a new one.
    pub fn is_forward(self) -> bool {
        !matches!(self, Self::None | Self::Backward | Self::BackwardTransitive)
    }

    /// Whether a new version is compared with all earlier ones, and not only with the latest.
    pub fn is_transitive(self) -> bool {
        matches!(
            self,
            Self::BackwardTransitive | Self::ForwardTransitive | Self::FullTransitive
        )
    }
}

keywords! {
    /// Which changes the registry or a subject accepts.
    RegistryMode {
        /// Clients register schemas, and the registry assigns their IDs.
        #[default]
        ReadWrite = "READWRITE",
        /// Nothing can be changed.
        ReadOnly = "READONLY",
        /// Schemas are copied from another registry, with their IDs and versions (SR-15).
        Import = "IMPORT",
    }
}

/// One of the two fields of a record that can have a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RecordPart {
    /// The key.
    Key,
    /// The value.
    Value,
}

impl RecordPart {
    /// `key` or `value`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    /// The record header that can name this part's schema (SR-16).
    pub const fn schema_header(self) -> &'static str {
        match self {
            Self::Key => "__key_schema_id",
            Self::Value => "__value_schema_id",
        }
    }
}

/// How a record or a request names a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SchemaKey {
    /// By its ID.
    Id(SchemaId),
    /// By its GUID.
    Guid(SchemaGuid),
}

impl fmt::Display for SchemaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Guid(guid) => guid.fmt(f),
        }
    }
}

/// The name of a sequence of schema versions: 1 to 1,024 bytes without control characters (SR-5).
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SubjectName(Arc<str>);

/// Why a subject's name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum InvalidSubjectName {
    #[error("a subject's name must have 1 to {} bytes", SubjectName::MAX_LEN)]
    Length,
    #[error("a subject's name must not contain control characters")]
    ControlCharacter,
    #[error("contexts (`:.name:`) are not supported; use a subject's name without one")]
    Context,
}

impl SubjectName {
    /// The maximum length of a name, in bytes.
    pub const MAX_LEN: usize = 1_024;

    /// Validates a name. The prefix `:.:`, which stands for the default context, is removed.
    ///
    /// # Errors
    /// [`InvalidSubjectName`].
    pub fn new(name: &str) -> Result<Self, InvalidSubjectName> {
        let name = name.strip_prefix(":.:").unwrap_or(name);
        if name.is_empty() || name.len() > Self::MAX_LEN {
            return Err(InvalidSubjectName::Length);
        }
        if name.contains(char::is_control) {
            return Err(InvalidSubjectName::ControlCharacter);
        }
        if name.starts_with(":.") || name.starts_with(":*:") {
            return Err(InvalidSubjectName::Context);
        }
        Ok(Self(name.into()))
    }

    /// The subject that serializers use by default for a topic's keys or values, such as `orders-value`.
    pub fn for_topic(topic: &TopicName, part: RecordPart) -> Self {
        Self(format!("{topic}-{}", part.name()).into())
    }

    /// The name of the topic whose ACLs apply to this subject (SR-14). It need not be a valid topic name.
    pub fn topic(&self) -> &str {
        let name = self.as_str();
        let topic = name.strip_suffix("-value").or(name.strip_suffix("-key"));
        topic.unwrap_or(name)
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SubjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for SubjectName {
    type Err = InvalidSubjectName;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::new(name)
    }
}

impl TryFrom<String> for SubjectName {
    type Error = InvalidSubjectName;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::new(&name)
    }
}

impl From<SubjectName> for String {
    fn from(name: SubjectName) -> Self {
        name.0.as_ref().into()
    }
}

/// A schema's dependency on a version of a subject.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SchemaReference {
    /// What the schema calls it: an Avro type, a Protobuf file, or the target of a JSON Schema `$ref`.
    pub name: String,
    /// The subject.
    pub subject: SubjectName,
    /// The version within that subject.
    pub version: SchemaVersion,
}

/// The SHA-256 of a schema's type, canonical form and references. Equal schemas have equal fingerprints (SR-6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// The GUID of a new schema with this fingerprint: its first 16 bytes.
    pub fn guid(&self) -> SchemaGuid {
        SchemaGuid::from_bytes(std::array::from_fn(|index| self.0[index]))
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = InvalidValue;

    fn try_from(text: String) -> Result<Self, InvalidValue> {
        let byte_at = |index| u8::from_str_radix(text.get(index..index + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..text.len()).step_by(2).map(byte_at).collect();
        let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Self)
            .ok_or("must have 64 hexadecimal digits".into())
    }
}

impl From<Fingerprint> for String {
    fn from(fingerprint: Fingerprint) -> Self {
        let digits = fingerprint.0.iter().map(|byte| format!("{byte:02x}"));
        digits.collect()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    #[test]
    fn ids_are_positive_and_have_31_bits() {
        assert_eq!("2147483647".parse(), Ok(SchemaId::MAX));
        for text in ["0", "-1", "2147483648", "x", ""] {
            assert!(text.parse::<SchemaId>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_the_default_context_is_accepted() {
        assert_eq!(SubjectName::new(":.:a/b"), SubjectName::new("a/b"));
        assert_eq!(
            SubjectName::new(":.east:a"),
            Err(InvalidSubjectName::Context)
        );
        assert_eq!(
            SubjectName::new(":.::.:a"),
            Err(InvalidSubjectName::Context)
        );
        assert_eq!(SubjectName::new(":.:"), Err(InvalidSubjectName::Length));
        assert_eq!(
            SubjectName::new("a\n"),
            Err(InvalidSubjectName::ControlCharacter)
        );
    }

    #[test]
    fn a_subject_loses_one_suffix_to_become_a_topic() {
        for (subject, topic) in [
            ("a-key-value", "a-key"),
            ("a-key", "a"),
            ("shop.Order", "shop.Order"),
        ] {
            assert_eq!(SubjectName::new(subject).unwrap().topic(), topic);
        }
    }

    #[test]
    fn a_fingerprint_survives_its_text_form() {
        let fingerprint = Fingerprint(std::array::from_fn(|index| index as u8 * 8));
        assert_eq!(String::from(fingerprint).try_into(), Ok(fingerprint));
        assert!(Fingerprint::try_from("é".repeat(32)).is_err());
    }
}
