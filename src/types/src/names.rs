//! Validated names of topics and links.

use std::fmt;
use std::sync::Arc;

/// A valid topic name by Kafka's rules: 1–249 characters of `[a-zA-Z0-9._-]`, but not `.` or `..`.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct TopicName(Arc<str>);

/// Why a topic name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum InvalidTopicName {
    #[error("a topic name must not be empty")]
    Empty,
    #[error(
        "a topic name can have at most {} characters, but this one has {length}",
        TopicName::MAX_LEN
    )]
    TooLong { length: usize },
    #[error("a topic cannot be called \".\" or \"..\"")]
    Dots,
    #[error("{0:?} is not allowed in a topic name; use only a-z, A-Z, 0-9, '.', '_' and '-'")]
    IllegalCharacter(char),
}

impl TopicName {
    /// The maximum length of a name, in characters, as in Kafka.
    pub const MAX_LEN: usize = 249;

    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidTopicName`] says which rule the name breaks.
    pub fn new(name: &str) -> Result<Self, InvalidTopicName> {
        if name.is_empty() {
            return Err(InvalidTopicName::Empty);
        }
        if name == "." || name == ".." {
            return Err(InvalidTopicName::Dots);
        }

        // Check at most `MAX_LEN` characters, because a request may validate the same long name once per partition.
        if let Some(illegal) = name
            .chars()
            .take(Self::MAX_LEN)
            .find(|c| !(c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')))
        {
            return Err(InvalidTopicName::IllegalCharacter(illegal));
        }
        if name.len() > Self::MAX_LEN {
            return Err(InvalidTopicName::TooLong { length: name.len() });
        }

        Ok(Self(name.into()))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl TryFrom<String> for TopicName {
    type Error = InvalidTopicName;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::new(&name)
    }
}

impl From<TopicName> for String {
    fn from(name: TopicName) -> Self {
        name.0.as_ref().into()
    }
}

const LINK_CLIENT_ID_PREFIX: &str = "quorate-link-";

/// The name of a link: 1 to 64 characters of `[a-z0-9_-]`. It also names a directory of credentials (LK-3), so it has no
/// dots and no capital letters.
#[derive(
    Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct LinkName(Arc<str>);

/// A link name is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a link name must have 1 to 64 characters; use only a-z, 0-9, '_' and '-'")]
pub struct InvalidLinkName;

impl LinkName {
    /// Validates a name.
    ///
    /// # Errors
    /// [`InvalidLinkName`].
    pub fn new(name: &str) -> Result<Self, InvalidLinkName> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
        if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
            Ok(Self(name.into()))
        } else {
            Err(InvalidLinkName)
        }
    }

    /// The client ID that the link sends to its source.
    pub fn client_id(&self) -> String {
        format!("{LINK_CLIENT_ID_PREFIX}{self}")
    }

    /// The inverse of [`Self::client_id`], with which a source recognizes its standby.
    pub fn from_client_id(client_id: &str) -> Option<Self> {
        Self::new(client_id.strip_prefix(LINK_CLIENT_ID_PREFIX)?).ok()
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::str::FromStr for LinkName {
    type Err = InvalidLinkName;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::new(name)
    }
}

impl TryFrom<String> for LinkName {
    type Error = InvalidLinkName;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::new(&name)
    }
}

impl From<LinkName> for String {
    fn from(name: LinkName) -> Self {
        name.0.as_ref().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_kafkas_rules() {
        assert!(TopicName::new("orders.v1_eu-west").is_ok());
        assert_eq!(TopicName::new(""), Err(InvalidTopicName::Empty));
        assert_eq!(TopicName::new(".."), Err(InvalidTopicName::Dots));
        assert_eq!(
            TopicName::new("a/b"),
            Err(InvalidTopicName::IllegalCharacter('/'))
        );
        assert!(TopicName::new(&"x".repeat(249)).is_ok());
        assert_eq!(
            TopicName::new(&"x".repeat(250)),
            Err(InvalidTopicName::TooLong { length: 250 })
        );
    }
}
