//! The basic types that all crates share: offsets, epochs, identifiers, names and error codes.
//!
//! Invariant: every value of these types is valid by construction. There is no arithmetic between
//! different types, and no sentinel value such as `-1` for "unknown". Offsets are exclusive ends
//! unless a name ends in `_inclusive`.

mod bugs;
mod cluster_time;
mod compression;
mod endpoint;
mod errors;
mod formats;
mod groups;
mod ids;
mod json;
mod lanes;
mod modes;
mod names;
mod numbers;
mod schemas;
mod time;
mod transactions;
mod units;
pub mod words;

pub use bugs::{Bug, BugGuard, is_injected};
pub use cluster_time::ClusterTime;
pub use compression::{Compression, UnknownCompression};
pub use endpoint::{Endpoint, InvalidEndpoint};
pub use errors::error_code::ErrorCode;
pub use errors::invalid_value::InvalidValue;
pub use errors::request_error::{CurrentLeader, LostRange, RequestError};
pub use formats::{StoredFormat, UnsupportedFormat};
pub use groups::{Assignor, GroupId, InstanceId, InvalidName, MemberId, TransactionalId};
pub use ids::{BootId, ClusterId, DirectoryId, Incarnation, NodeId, TopicId};
pub use json::parse_json;
pub use lanes::{Lanes, LoopCount};
pub use modes::{Acks, Durability, TimestampType};
pub use names::{InvalidLinkName, InvalidTopicName, LinkName, TopicName};
pub use numbers::{
    BrokerEpoch, CommitSeq, CoordinatorEpoch, GroupEpoch, GroupShard, LeaderEpoch, NegativeNumber,
    Offset, PartitionEpoch, PartitionId, ProducerEpoch, ProducerId, RaftIndex, Sequence,
    SubscriptionId, Term, Timestamp,
};
pub use schemas::{
    CompatibilityLevel, Fingerprint, InvalidSubjectName, RecordPart, RegistryMode, SchemaGuid,
    SchemaId, SchemaKey, SchemaReference, SchemaType, SchemaVersion, SubjectName,
};
pub use transactions::{Decision, Isolation, ProducerOwner, TransactionKey};
pub use units::byte_size::ByteSize;
pub use units::{format_bytes, format_duration, parse_bytes, parse_duration};

/// The record header that delays a record's first delivery in a queue. Its value is a time in milliseconds since the Unix
/// epoch, as decimal text (Q9).
pub const DELIVER_AT_HEADER: &str = "quorate.deliver-at";

/// A partition of a topic, identified by the topic's id. A topic that is deleted and created again has a different id.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub struct TopicPartition {
    /// The topic's id, which is never reused.
    pub topic_id: TopicId,
    /// The partition's number within the topic.
    pub partition: PartitionId,
}

impl TopicPartition {
    /// Creates the identifier of a topic's partition.
    pub const fn new(topic_id: TopicId, partition: PartitionId) -> Self {
        Self {
            topic_id,
            partition,
        }
    }
}

impl std::fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.topic_id, self.partition)
    }
}
