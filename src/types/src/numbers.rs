//! Offsets, epochs and other numbers. Each has its own type, so that an epoch cannot be added to an
//! offset.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A number from a request or a file is negative, which its type does not allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{what} must not be negative, got {value}")]
pub struct NegativeNumber {
    /// The kind of number.
    pub what: &'static str,
    /// The received value.
    pub value: i64,
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $raw:ty, $signed:ty, $what:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name($raw);

        impl $name {
            /// The smallest value.
            pub const ZERO: Self = Self(0);

            /// Wraps a raw number.
            pub const fn new(value: $raw) -> Self {
                Self(value)
            }

            /// Returns the raw number.
            pub const fn get(self) -> $raw {
                self.0
            }

            /// Returns the next value. Panics on overflow.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.checked_add(1).expect(concat!($what, " space is not exhausted")))
            }

            /// Returns the next value, or `None` on overflow.
            pub const fn checked_next(self) -> Option<Self> {
                match self.0.checked_add(1) {
                    Some(next) => Some(Self(next)),
                    None => None,
                }
            }

            /// The signed form that Kafka's formats and protobuf carry.
            pub const fn to_signed(self) -> $signed {
                self.0 as $signed
            }

            /// Converts from the signed form that Kafka's formats and protobuf carry.
            ///
            /// # Errors
            /// [`NegativeNumber`] for a negative value.
            pub const fn from_signed(value: $signed) -> Result<Self, NegativeNumber> {
                if value < 0 {
                    return Err(NegativeNumber { what: $what, value: value as i64 });
                }
                Ok(Self(value as $raw))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// A record's position in a partition, 0 … 2⁶³−1.
    Offset,
    u64,
    i64,
    "offset"
);
number!(
    /// The epoch of a partition's leader. It increases with every leader change (KIP-101).
    LeaderEpoch,
    u32,
    i32,
    "leader epoch"
);
number!(
    /// The version of a partition's metadata. An update carries it as the expected value of a compare-and-set.
    PartitionEpoch,
    u32,
    i32,
    "partition epoch"
);
number!(
    /// Identifies one registration of a broker. It is the metadata log index of the `RegisterBroker` (KIP-903).
    BrokerEpoch,
    u64,
    i64,
    "broker epoch"
);
number!(
    /// A partition's number within its topic, from 0.
    PartitionId,
    u32,
    i32,
    "partition"
);
number!(
    /// The id of an idempotent producer (KIP-98).
    ProducerId,
    u64,
    i64,
    "producer id"
);
number!(
    /// Fences earlier instances of the same producer.
    ProducerEpoch,
    u16,
    i16,
    "producer epoch"
);
number!(
    /// A producer's record counter in one partition. It wraps to 0 after 2³¹−1.
    Sequence,
    u32,
    i32,
    "sequence"
);
number!(
    /// An index in the metadata log.
    RaftIndex,
    u64,
    i64,
    "raft index"
);
number!(
    /// A Raft term.
    Term,
    u64,
    i64,
    "term"
);
number!(
    /// Identifies a follower's standing request for one partition's records. A process never reuses such an id.
    SubscriptionId,
    u64,
    i64,
    "subscription id"
);
number!(
    /// A shard of the consumer groups. All groups whose ids hash to the same shard have the same coordinator.
    GroupShard,
    u32,
    i32,
    "group shard"
);
number!(
    /// The epoch of a group shard's coordinator. It increases whenever the coordinator changes or becomes unavailable.
    CoordinatorEpoch,
    u32,
    i32,
    "coordinator epoch"
);
number!(
    /// The version of a group's members and assignments. A member's epoch is the group's epoch at the last change
    /// that affected the member (KIP-848).
    GroupEpoch,
    u32,
    i32,
    "group epoch"
);
number!(
    /// The sequence number that orders the offset commits of one group member.
    CommitSeq,
    u64,
    i64,
    "commit sequence"
);

impl PartitionId {
    /// Formats the error message for a topic that has `count` partitions and therefore lacks this one.
    pub fn missing_message(self, topic: &str, count: impl fmt::Display) -> String {
        format!("topic {topic} has no partition {self}: its partition count is {count}")
    }
}

impl Offset {
    /// The offset `count` records later.
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(
            self.0
                .checked_add(count)
                .expect("offset space is not exhausted"),
        )
    }

    /// The number of offsets from `earlier` to this one, or 0 if `earlier` is greater.
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl ProducerEpoch {
    /// The largest epoch that a batch can carry.
    pub const LAST: Self = Self(i16::MAX as u16);
}

impl Sequence {
    /// The sequence `count` records later. It wraps after 2³¹−1 as in Kafka.
    #[must_use]
    pub const fn plus(self, count: u32) -> Self {
        Self(((self.0 as u64 + count as u64) % (1 << 31)) as u32)
    }
}

/// The time of a record: milliseconds since 1970-01-01 UTC, negative before that.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Timestamp(i64);

impl Timestamp {
    /// Creates a timestamp from milliseconds since 1970-01-01 UTC.
    pub const fn from_millis(millis: i64) -> Self {
        Self(millis)
    }

    /// The time on this machine's wall clock.
    pub fn now() -> Self {
        let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let millis = since_epoch.unwrap_or_default().as_millis();
        Self(i64::try_from(millis).unwrap_or(i64::MAX))
    }

    /// The milliseconds since 1970-01-01 UTC.
    pub const fn millis(self) -> i64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_wraps_after_two_to_the_thirty_one() {
        assert_eq!(Sequence::new(i32::MAX as u32).plus(1), Sequence::ZERO);
        assert_eq!(Sequence::new(i32::MAX as u32 - 1).plus(3), Sequence::new(1));
    }

    #[test]
    fn a_negative_number_is_refused_by_name() {
        let error = Offset::from_signed(-1).unwrap_err();
        assert_eq!(error.to_string(), "offset must not be negative, got -1");
    }
}
