//! The acknowledgment, durability and timestamp modes of producers and topics.

use serde::{Deserialize, Serialize};

/// When a produce request is acknowledged (R3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Acks {
    /// When the high watermark has passed the batch: enough in-sync replicas have it.
    #[default]
    All,
    /// When the leader has appended the batch.
    Leader,
    /// As soon as the leader has received the batch. The response has no offset.
    None,
}

/// Determines when a replica's copy of a record counts toward the high watermark.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord, Serialize, Deserialize,
)]
pub enum Durability {
    /// Once the record is flushed to disk. The high watermark follows the replicas' flushed offsets.
    #[default]
    Fsync,
    /// Once the record is in the page cache. The high watermark follows the replicas' log end offsets, as in Kafka.
    PageCache,
}

/// The source of a batch's timestamps (`message.timestamp.type`).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord, Serialize, Deserialize,
)]
pub enum TimestampType {
    /// The producer sets them.
    #[default]
    CreateTime,
    /// The leader sets them when it appends the batch.
    LogAppendTime,
}
