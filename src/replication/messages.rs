//! The messages between followers and leaders.

#![allow(missing_docs)] // Fields without a comment are named after what they hold.

use bytes::Bytes;
use quorate_log::{Compacted, LogStart};
use quorate_types::{BrokerEpoch, ErrorCode, LeaderEpoch, Offset, SubscriptionId, TopicPartition};

/// Requests all records from an offset on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscribe {
    pub partition: TopicPartition,
    /// A new id. Messages with older ids are void.
    pub subscription: SubscriptionId,
    pub leader_epoch: LeaderEpoch,
    pub broker_epoch: BrokerEpoch,
    /// The follower's log end.
    pub fetch_offset: Offset,
    /// The epoch of the follower's last record; `None` if it has no records.
    pub last_fetched_epoch: Option<LeaderEpoch>,
    /// What the follower's log may lack because of compaction (R20).
    pub compacted: Compacted,
    /// The free bytes of the follower's disk, if it is full. The leader then sends no records until
    /// the follower subscribes without this field.
    pub full_disk: Option<u64>,
}

/// Reports the follower's positions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    /// The follower's log end.
    pub leo: Offset,
    /// The end of the records that the follower has flushed to disk.
    pub flushed_leo: Offset,
    /// The follower's log start, as far as it is on disk.
    pub log_start: Offset,
    /// How far the follower's log is compacted.
    pub clean_end: Offset,
}

/// Ends a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unsubscribe {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
}

/// Shows that a leader's node is alive, and which subscriptions of the follower's node it has (R5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Beat {
    /// Rises with each beat.
    pub number: u64,
    /// The number of subscriptions on the stream.
    pub subscriptions: u64,
    /// A checksum of their ids.
    pub checksum: u64,
}

/// The answer of a follower's node, sent after the acks that its replicas owed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BeatAnswer {
    /// The beat's number.
    pub number: u64,
    /// The follower has exactly the same subscriptions.
    pub has_all: bool,
}

/// What a follower's node sends on its stream to a leader's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToLeader {
    /// To the leader of one partition.
    Replica(FollowerMessage),
    Beat(BeatAnswer),
}

/// What a leader's node sends on the stream of a follower's node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToFollower {
    /// To the follower of one partition.
    Replica(LeaderMessage),
    Beat(Beat),
}

/// A message from a follower to its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowerMessage {
    Subscribe(Subscribe),
    Ack(Ack),
    Unsubscribe(Unsubscribe),
}

/// The histories agree, and records will follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    pub log_start: LogStart,
    /// How far the leader's log is compacted (OPS-10).
    pub clean_end: Offset,
}

/// Batches, byte for byte as in the leader's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batches {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    pub high_watermark: Offset,
    pub log_start: LogStart,
    /// The range that the batches cover. It begins at the follower's log end, and the next message continues at its
    /// end. Offsets without a record were removed (S34).
    pub from: Offset,
    pub to: Offset,
    /// Whole batches; none if all records of the range were removed.
    pub bytes: Bytes,
    /// What may be missing in this range (R20). `None` if it is complete.
    pub compacted: Option<Compacted>,
    /// Bytes appended to the leader's log since it was opened (OPS-9).
    pub appended_bytes: u64,
}

/// Sent to an idle follower, with the same positions as [`Batches`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    pub high_watermark: Offset,
    pub log_start: LogStart,
}

/// The histories diverge (R4).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diverged {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    /// The leader's largest epoch ≤ the follower's; `None` if all its epochs are newer.
    pub epoch: Option<LeaderEpoch>,
    /// The end of that epoch in the leader's log.
    pub end_offset: Offset,
}

/// The leader has already deleted the requested records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutOfRange {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    pub log_start: LogStart,
}

/// The leader refuses the subscription. The follower may try again later.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionError {
    pub partition: TopicPartition,
    pub subscription: SubscriptionId,
    pub code: ErrorCode,
}

/// A message from a leader to its follower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderMessage {
    Accepted(Accepted),
    Batches(Batches),
    Heartbeat(Heartbeat),
    Diverged(Diverged),
    OutOfRange(OutOfRange),
    Error(SubscriptionError),
}

impl FollowerMessage {
    pub fn partition(&self) -> TopicPartition {
        match self {
            Self::Subscribe(message) => message.partition,
            Self::Ack(message) => message.partition,
            Self::Unsubscribe(message) => message.partition,
        }
    }
}

impl LeaderMessage {
    pub fn partition(&self) -> TopicPartition {
        match self {
            Self::Accepted(message) => message.partition,
            Self::Batches(message) => message.partition,
            Self::Heartbeat(message) => message.partition,
            Self::Diverged(message) => message.partition,
            Self::OutOfRange(message) => message.partition,
            Self::Error(message) => message.partition,
        }
    }

    pub fn subscription(&self) -> SubscriptionId {
        match self {
            Self::Accepted(message) => message.subscription,
            Self::Batches(message) => message.subscription,
            Self::Heartbeat(message) => message.subscription,
            Self::Diverged(message) => message.subscription,
            Self::OutOfRange(message) => message.subscription,
            Self::Error(message) => message.subscription,
        }
    }
}
