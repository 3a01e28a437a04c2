//! Converts the state of a queue to its message and back.

use quorate_proto::internal::describe_queue_response::Partition;
use quorate_proto::v1;
use quorate_queue::QueueStatus;
use quorate_types::{Offset, PartitionId, TopicPartition};

pub(crate) fn status_to_proto(status: QueueStatus) -> v1::QueueStatus {
    let (offset, reason) = status.oldest.unzip();
    v1::QueueStatus {
        waiting: status.waiting,
        in_progress: status.in_progress,
        delayed: status.delayed,
        held_back: status.held_back,
        dead: status.dead,
        given_up: status.given_up,
        oldest_offset: offset.map(Offset::to_signed),
        oldest_reason: reason.unwrap_or_default(),
    }
}

/// Returns `None` if the message is malformed.
pub(crate) fn partition_status_from_proto(
    partition: Partition,
) -> Option<(TopicPartition, QueueStatus)> {
    let topic = quorate_wire::topic_id_from_proto(&partition.topic_id).ok()?;
    let id = TopicPartition::new(topic, PartitionId::from_signed(partition.partition).ok()?);
    let status = partition.status?;
    let oldest = status
        .oldest_offset
        .map(Offset::from_signed)
        .transpose()
        .ok()?;
    let status = QueueStatus {
        waiting: status.waiting,
        in_progress: status.in_progress,
        delayed: status.delayed,
        held_back: status.held_back,
        dead: status.dead,
        given_up: status.given_up,
        oldest: oldest.map(|offset| (offset, status.oldest_reason)),
    };
    Some((id, status))
}
