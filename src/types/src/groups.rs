//! The validated ids of consumer groups, their members and transactional producers, and the partition assignors.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Why the name of a group, member or instance is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum InvalidName {
    #[error("a {0} must not be empty")]
    Empty(&'static str),
    #[error("a {what} can have at most {max_len} bytes, but this one has {length}")]
    TooLong {
        /// The kind of name, such as `group id`.
        what: &'static str,
        length: usize,
        max_len: usize,
    },
    /// The name contains a control character, which would be invisible or break a line of output.
    #[error("a {what} must not contain {character:?}")]
    Control { what: &'static str, character: char },
}

/// The maximum length of a name, in bytes of UTF-8.
const MAX_LEN: usize = 249;
/// The maximum length of a group id, in bytes. Every offset commit writes the id to the metadata log.
const MAX_GROUP_ID_LEN: usize = 4_096;

/// Declares a validated name type. `$load` is the constructor that deserialization uses.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        name!($(#[$doc])* $name, $what, MAX_LEN, new);
    };
    ($(#[$doc:meta])* $name:ident, $what:literal, $max_len:ident, $load:ident) => {
        $(#[$doc])*
        #[derive(
            Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize,
        )]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// Validates a name.
            ///
            /// # Errors
            /// [`InvalidName`] says which rule the name breaks.
            pub fn new(name: &str) -> Result<Self, InvalidName> {
                check($what, name, $max_len).map(|()| Self(name.into()))
            }

            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;

            fn try_from(name: String) -> Result<Self, Self::Error> {
                Self::$load(&name)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.as_ref().into()
            }
        }
    };
}

name!(
    /// A consumer group's name: 1–4,096 bytes without control characters. Kafka's clients can also
    /// commit offsets under the empty name.
    GroupId,
    "group id",
    MAX_GROUP_ID_LEN,
    new_or_empty
);

impl GroupId {
    /// Like [`Self::new`], but also accepts the empty name, which was the default `group.id` of Java's
    /// consumer before Kafka 2.2 (KIP-289).
    ///
    /// # Errors
    /// [`InvalidName`] says which rule the name breaks.
    pub fn new_or_empty(name: &str) -> Result<Self, InvalidName> {
        if name.is_empty() {
            return Ok(Self(name.into()));
        }
        Self::new(name)
    }
}

name!(
    /// The id of a group member. The member chooses it at random when it joins, and never uses it
    /// again: 1–249 bytes without control characters (KIP-848).
    MemberId,
    "member id"
);
name!(
    /// The name that a static member keeps when it restarts (KIP-345): 1–249 bytes without control
    /// characters.
    InstanceId,
    "instance id"
);
name!(
    /// The name that a transactional producer keeps when it restarts (KIP-98): 1–249 bytes without control characters.
    TransactionalId,
    "transactional id"
);

fn check(what: &'static str, name: &str, max_len: usize) -> Result<(), InvalidName> {
    if name.is_empty() {
        return Err(InvalidName::Empty(what));
    }
    if name.len() > max_len {
        let length = name.len();
        return Err(InvalidName::TooLong {
            what,
            length,
            max_len,
        });
    }

    match name.chars().find(|c| c.is_control()) {
        Some(character) => Err(InvalidName::Control { what, character }),
        None => Ok(()),
    }
}

/// How a group's partitions are assigned to its members.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub enum Assignor {
    /// Spreads the partitions of all topics evenly. A member keeps its partitions unless balance requires a move
    /// (KIP-848).
    #[default]
    #[serde(rename = "uniform")]
    Uniform,
    /// Gives each member a contiguous range of each topic's partitions. If topics have the same partition count and
    /// the same subscribers, a member gets the same partition numbers of each.
    #[serde(rename = "range")]
    Range,
}

impl Assignor {
    /// Every assignor.
    pub const ALL: [Self; 2] = [Self::Uniform, Self::Range];

    /// The assignor's name in Kafka's `group.consumer.assignors`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Finds an assignor by its name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|assignor| assignor.name() == name)
    }
}

impl fmt::Display for Assignor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_visible_and_not_too_long() {
        assert!(GroupId::new("billing of Köln/1").is_ok());
        assert_eq!(GroupId::new(""), Err(InvalidName::Empty("group id")));
        assert!(GroupId::try_from(String::new()).is_ok(), "can be loaded");
        assert!(GroupId::new(&"x".repeat(4_096)).is_ok());
        assert!(GroupId::new(&"x".repeat(4_097)).is_err());
        assert!(MemberId::new(&"x".repeat(249)).is_ok());
        assert_eq!(
            MemberId::new(&"x".repeat(250)),
            Err(InvalidName::TooLong {
                what: "member id",
                length: 250,
                max_len: 249
            })
        );
        assert!(matches!(
            InstanceId::new("a\nb"),
            Err(InvalidName::Control {
                character: '\n',
                ..
            })
        ));
    }

    #[test]
    fn assignors_are_read_back_from_their_names() {
        for assignor in Assignor::ALL {
            assert_eq!(Assignor::from_name(assignor.name()), Some(assignor));
        }
        assert_eq!(Assignor::from_name("best"), None);
    }
}
