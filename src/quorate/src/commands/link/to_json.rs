//! Links as JSON, with the field names of the gRPC API.

use quorate_proto::v1;
use serde_json::{Value, json};

use crate::commands::link::shared::{group_state, mirror_state};
use crate::commands::topic::hex;

pub(super) fn link(link: &v1::LinkDescription) -> Value {
    json!({
        "name": link.name,
        "settings": link.settings.as_ref().map(settings),
        "coordinator": link.coordinator,
        "recovery_point_ms": link.recovery_point_ms,
        "lag": link.lag,
        "progress": link.progress,
        "bytes_per_second": link.bytes_per_second,
        "time_left_ms": link.time_left_ms,
        "mirrors": Value::from_iter(link.mirrors.iter().map(mirror)),
        "groups": Value::from_iter(link.groups.iter().map(group)),
        "skipped_topics": Value::from_iter(link.skipped_topics.iter().map(skipped_topic)),
        "promotion_blockers": link.promotion_blockers,
        "problems": link.problems,
        "limitations": link.limitations,
    })
}

fn settings(settings: &v1::LinkSettings) -> Value {
    json!({
        "bootstrap": settings.bootstrap,
        "source_cluster_id": settings.source_cluster_id,
        "topics": settings.topics,
        "exclude": settings.exclude,
        "groups": settings.groups,
        "replication_factor": settings.replication_factor,
        "topic_config": settings.topic_config,
        "max_rate": settings.max_rate,
        "registry": settings.registry,
    })
}

fn mirror(mirror: &v1::MirrorDescription) -> Value {
    json!({
        "name": mirror.name,
        "topic_id": hex(&mirror.topic_id),
        "source_topic_id": hex(&mirror.source_topic_id),
        "state": mirror_state(mirror),
        "partition_count": mirror.partition_count,
        "failed_partitions": mirror.failed_partitions,
        "pending_handovers": mirror.pending_handovers,
        "lag": mirror.lag,
        "may_have_deleted_keys": mirror.may_have_deleted_keys,
        "partitions": Value::from_iter(mirror.partitions.iter().map(partition)),
    })
}

fn partition(partition: &v1::MirrorPartition) -> Value {
    json!({
        "partition": partition.partition,
        "leader": partition.leader,
        "high_watermark": partition.high_watermark,
        "source": partition.source.map(range),
        "lag": partition.lag,
        "open_transaction": partition.open_transaction,
        "problem": partition.problem,
        "failure": partition.failure,
        "behind_since_ms": partition.behind_since_ms,
        "missed": partition.missed.map(range),
        "handover": partition.handover.map(|handover| json!({ "end": handover.end, "last_epoch": handover.last_epoch })),
        "late_records": partition.late_records.map(range),
    })
}

pub(super) fn range(range: v1::OffsetRange) -> Value {
    json!({ "start": range.start, "end": range.end })
}

fn group(group: &v1::LinkGroup) -> Value {
    json!({ "group": group.group, "state": group_state(group), "reason": group.reason })
}

fn skipped_topic(topic: &v1::SkippedTopic) -> Value {
    json!({ "name": topic.name, "reason": topic.reason })
}

pub(super) fn sync(sync: &v1::SyncLinkResponse) -> Value {
    json!({
        "recovery_point_ms": sync.recovery_point_ms,
        "groups": Value::from_iter(sync.groups.iter().map(group)),
        "left_out": sync.left_out,
        "skipped_topics": Value::from_iter(sync.skipped_topics.iter().map(skipped_topic)),
    })
}
