//! Conversions between protobuf messages and the types of the node.

pub(crate) mod clients;
pub(crate) mod describe;
pub(crate) mod history;
pub(crate) mod links;
pub(crate) mod loads;
pub(crate) mod open_transactions;
pub(crate) mod queues;
pub(crate) mod records;
pub(crate) mod remote_logs;
pub(crate) mod status;

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::PartitionMetadata;

pub(crate) fn milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Returns the topic ID to put into a forwarded request. It prevents the other node from confusing the topic with an
/// older one of the same name.
pub(crate) fn topic_id_of(partition: &PartitionMetadata) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(partition.id.topic_id.as_bytes()))
}
