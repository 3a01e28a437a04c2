//! What the calls of the gateway take.

use std::sync::Arc;

use quorate_broker::OffsetPosition;
use quorate_metadata::{CommittedPosition, Registration, Topic};
use quorate_types::{
    Endpoint, ErrorCode, Isolation, LeaderEpoch, PartitionId, RequestError, TopicId, TopicPartition,
};

/// Where a request has to go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// To this node.
    Local,
    /// To the node with this internal address.
    Remote(Endpoint),
}

/// How a request names a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicKey<'a> {
    /// By its name.
    Name(&'a str),
    /// By its id, which another topic of the same name does not have.
    Id(TopicId),
    /// By both: the topic of that name must have the id.
    Both(&'a str, TopicId),
}

impl<'a> TopicKey<'a> {
    /// The name, with the id if there is one.
    pub fn new(name: &'a str, id: Option<TopicId>) -> Self {
        id.map_or(Self::Name(name), |known| Self::Both(name, known))
    }
}

/// A partition as the current image has it.
#[derive(Debug, Clone)]
pub struct PartitionMetadata {
    /// Its id.
    pub id: TopicPartition,
    /// Its topic.
    pub topic: Topic,
    /// Its replicas and its leader.
    pub registration: Arc<Registration>,
}

/// An offset to look up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffsetLookup {
    /// Which one.
    pub position: OffsetPosition,
    /// Whether the log ends at the last stable offset or at the high watermark.
    pub isolation: Isolation,
    /// The leader epoch that the client knows; another one is refused.
    pub current_epoch: Option<LeaderEpoch>,
    /// Whether a quorum has to confirm the leadership. A client that starts to read at the offset, and may
    /// commit it, needs that.
    pub is_confirmed: bool,
}

impl OffsetLookup {
    /// Looks up an offset to read committed records from, at any leader epoch.
    pub fn of(position: OffsetPosition) -> Self {
        Self {
            position,
            isolation: Isolation::Committed,
            current_epoch: None,
            is_confirmed: true,
        }
    }
}

/// An offset to commit, with its partition as the client names it.
#[derive(Debug, Clone)]
pub struct NamedOffset<'a> {
    /// The topic.
    pub topic: TopicKey<'a>,
    /// The partition's number.
    pub partition: PartitionId,
    /// The next record to read; `None` deletes the committed offset.
    pub offset: Option<CommittedPosition>,
    /// The leader epoch of the last record that was read, if known (KIP-320).
    pub leader_epoch: Option<LeaderEpoch>,
    /// A text that the client stores with the offset.
    pub metadata: &'a str,
}

/// Most characters of metadata for one offset, in UTF-16 as Kafka counts them.
const MAX_METADATA: usize = 4_096;

impl NamedOffset<'_> {
    /// # Errors
    /// `OFFSET_METADATA_TOO_LARGE`.
    pub fn check_metadata(&self) -> Result<(), RequestError> {
        let is_short = self.metadata.len() <= MAX_METADATA;
        if is_short || self.metadata.encode_utf16().count() <= MAX_METADATA {
            return Ok(());
        }
        let place = self.place();
        let message = format!("{place}: metadata can have at most {MAX_METADATA} characters");
        Err(RequestError::new(
            ErrorCode::OffsetMetadataTooLarge,
            message,
        ))
    }

    /// The partition as the client names it.
    pub(crate) fn place(&self) -> String {
        let partition = self.partition;
        match self.topic {
            TopicKey::Name(name) | TopicKey::Both(name, _) => format!("{name}-{partition}"),
            TopicKey::Id(id) => format!("{id}-{partition}"),
        }
    }
}
