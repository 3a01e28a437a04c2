//! The argument and result types of the gateway's calls.

pub(crate) mod streams;

use std::sync::Arc;

use quorate_broker::OffsetPosition;
use quorate_metadata::{CommittedPosition, Registration, Topic};
use quorate_types::{
    Endpoint, ErrorCode, Isolation, LeaderEpoch, Offset, PartitionId, RequestError, TopicId,
    TopicPartition,
};

/// The node that must handle a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// This node.
    Local,
    /// The node with this internal address.
    Remote(Endpoint),
}

/// How a request identifies a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicKey<'a> {
    /// By name.
    Name(&'a str),
    /// By ID, which distinguishes it from earlier and later topics with the same name.
    Id(TopicId),
    /// By name and ID. The topic with that name must have that ID.
    Both(&'a str, TopicId),
}

impl<'a> TopicKey<'a> {
    /// Identifies a topic by name, and also by ID if there is one.
    pub fn new(name: &'a str, id: Option<TopicId>) -> Self {
        id.map_or(Self::Name(name), |id| Self::Both(name, id))
    }
}

/// A partition's metadata at the time it was looked up.
#[derive(Debug, Clone)]
pub struct PartitionMetadata {
    /// The partition's ID.
    pub id: TopicPartition,
    /// The topic that it belongs to.
    pub topic: Topic,
    /// Its replicas and its leader.
    pub registration: Arc<Registration>,
}

/// An offset to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetLookup {
    /// The position in the log whose offset is requested.
    pub position: OffsetPosition,
    /// Whether the log ends at the last stable offset or at the high watermark.
    pub isolation: Isolation,
    /// The leader epoch that the client expects. The lookup fails if the leader has a different one.
    pub current_epoch: Option<LeaderEpoch>,
    /// Whether the quorum must confirm that the node is still the leader. This is required if the client will start
    /// reading at the offset: otherwise it might get a stale offset from a deposed leader, and commit it.
    pub needs_leader_confirmation: bool,
}

impl OffsetLookup {
    /// A lookup with `read_committed` isolation, at any leader epoch, for which the quorum must confirm the leadership.
    pub fn of(position: OffsetPosition) -> Self {
        Self {
            position,
            isolation: Isolation::Committed,
            current_epoch: None,
            needs_leader_confirmation: true,
        }
    }
}

/// The records to remove from a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    /// The records before an offset, or all committed records if there is none (KIP-107).
    Before(Option<Offset>),
    /// The missing or damaged objects at an offset of a remote log, which readers then skip (TS-32).
    UnreadableAt(Offset),
}

/// An offset to commit, with its partition identified as in the client's request.
#[derive(Debug, Clone)]
pub struct NamedOffset<'a> {
    /// The topic.
    pub topic: TopicKey<'a>,
    /// The partition's number.
    pub partition: PartitionId,
    /// The offset of the next record to read. `None` deletes the committed offset.
    pub offset: Option<CommittedPosition>,
    /// The leader epoch of the last record that was read, if known (KIP-320).
    pub leader_epoch: Option<LeaderEpoch>,
    /// Arbitrary text that the client stores with the offset.
    pub metadata: &'a str,
}

/// The maximum length of an offset's metadata, in UTF-16 code units as in Kafka.
const MAX_METADATA: usize = 4_096;

impl NamedOffset<'_> {
    /// Checks the length of the metadata.
    ///
    /// # Errors
    /// `OFFSET_METADATA_TOO_LARGE`.
    pub fn check_metadata(&self) -> Result<(), RequestError> {
        let is_short = self.metadata.len() <= MAX_METADATA;
        if is_short || self.metadata.encode_utf16().count() <= MAX_METADATA {
            return Ok(());
        }

        let partition = self.partition_name();
        let message = format!("{partition}: metadata can have at most {MAX_METADATA} characters");
        Err(RequestError::new(
            ErrorCode::OffsetMetadataTooLarge,
            message,
        ))
    }

    /// The partition's name for error messages, using the topic name or ID that the client sent.
    pub fn partition_name(&self) -> String {
        let partition = self.partition;
        match self.topic {
            TopicKey::Name(name) | TopicKey::Both(name, _) => format!("{name}-{partition}"),
            TopicKey::Id(id) => format!("{id}-{partition}"),
        }
    }
}
