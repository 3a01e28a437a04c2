//! Converts the state and the problems of remote logs to the descriptions of the gRPC API, and back.

use std::time::Duration;

use quorate_broker::{FailingRequest, RemoteLogDescription, UnreadableObject};
use quorate_insight::UploadBacklog;
use quorate_proto::v1;
use quorate_types::{Offset, PartitionId, TopicId, TopicPartition};

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn partition_from_proto(topic_id: &[u8], partition: i32) -> Option<TopicPartition> {
    let partition = PartitionId::from_signed(partition).ok()?;
    Some(TopicPartition::new(
        TopicId::from_slice(topic_id)?,
        partition,
    ))
}

pub(crate) fn log(log: RemoteLogDescription) -> v1::RemoteLogDescription {
    v1::RemoteLogDescription {
        size: log.size,
        end_offset: log.end.to_signed(),
        local_start_offset: log.local_start.to_signed(),
        pending_bytes: log.pending_bytes,
        upload_lag_ms: millis(log.upload_lag),
    }
}

/// The inverse of [`log`]. Returns `None` if an offset is invalid.
pub(crate) fn log_from_proto(log: v1::RemoteLogDescription) -> Option<RemoteLogDescription> {
    Some(RemoteLogDescription {
        size: log.size,
        end: Offset::from_signed(log.end_offset).ok()?,
        local_start: Offset::from_signed(log.local_start_offset).ok()?,
        pending_bytes: log.pending_bytes,
        upload_lag: Duration::from_millis(log.upload_lag_ms),
    })
}

pub(crate) fn backlog(backlog: UploadBacklog) -> v1::UploadBacklog {
    v1::UploadBacklog {
        partitions: backlog.partitions,
        pending_bytes: backlog.pending_bytes,
        topic_id: backlog.slowest.topic_id.as_bytes().to_vec().into(),
        partition: backlog.slowest.partition.to_signed(),
        lag_ms: millis(backlog.lag),
        error: backlog.error,
    }
}

/// The inverse of [`backlog`]. Returns `None` if the partition is invalid.
pub(crate) fn backlog_from_proto(backlog: v1::UploadBacklog) -> Option<UploadBacklog> {
    Some(UploadBacklog {
        partitions: backlog.partitions,
        pending_bytes: backlog.pending_bytes,
        slowest: partition_from_proto(&backlog.topic_id, backlog.partition)?,
        lag: Duration::from_millis(backlog.lag_ms),
        error: backlog.error,
    })
}

pub(crate) fn failing(request: FailingRequest) -> v1::FailingStoreRequest {
    v1::FailingStoreRequest {
        operation: request.operation,
        path: request.path,
        error: request.error,
        duration_ms: millis(request.duration),
    }
}

/// The inverse of [`failing`].
pub(crate) fn failing_from_proto(request: v1::FailingStoreRequest) -> FailingRequest {
    FailingRequest {
        operation: request.operation,
        path: request.path,
        error: request.error,
        duration: Duration::from_millis(request.duration_ms),
    }
}

pub(crate) fn unreadable(id: TopicPartition, object: UnreadableObject) -> v1::UnreadableObject {
    v1::UnreadableObject {
        topic_id: id.topic_id.as_bytes().to_vec().into(),
        partition: id.partition.to_signed(),
        from: object.offsets.start.to_signed(),
        to: object.offsets.end.to_signed(),
        error: object.error,
    }
}

/// The inverse of [`unreadable`]. Returns `None` if the partition or an offset is invalid.
pub(crate) fn unreadable_from_proto(
    object: v1::UnreadableObject,
) -> Option<(TopicPartition, UnreadableObject)> {
    let id = partition_from_proto(&object.topic_id, object.partition)?;
    let offsets = Offset::from_signed(object.from).ok()?..Offset::from_signed(object.to).ok()?;
    let error = object.error;
    Some((id, UnreadableObject { error, offsets }))
}
