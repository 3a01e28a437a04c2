//! The size and the upload lag of the remote logs that this node leads, by topic, and the failures of the store (TS-30).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_broker::Broker;
use quorate_insight::{led_remote_logs, upload_lag_limit};
use quorate_metadata::MetadataImage;
use quorate_store::STORE_OPERATIONS;
use quorate_types::TopicId;

use super::exposition::Exposition;

/// The maximum number of topics that a node reports. Those with overdue uploads come first, and then the largest.
const MAX_TOPICS: usize = 2_000;

#[derive(Default)]
struct RemoteUsage {
    bytes: u64,
    upload_lag: Duration,
}

/// Each node reports only the partitions that it leads, so that the sum over all nodes counts each object once.
pub(super) fn write(out: &mut Exposition, image: &MetadataImage, broker: &Broker) {
    let mut topics = BTreeMap::<TopicId, RemoteUsage>::new();
    for (id, status) in led_remote_logs(broker, image) {
        let usage = topics.entry(id.topic_id).or_default();
        usage.bytes += image.remote_log(&id).map_or(0, |log| log.size());
        usage.upload_lag = usage.upload_lag.max(status.upload_lag);
    }

    let lag_limit = upload_lag_limit(image);
    let labeled = topics
        .into_iter()
        .filter_map(|(id, usage)| Some((format!("topic=\"{}\"", image.topic(id)?.name), usage)));
    let mut topics: Vec<_> = labeled.collect();
    topics.sort_by_key(|(_, usage)| Reverse((usage.upload_lag >= lag_limit, usage.bytes)));
    topics.truncate(MAX_TOPICS);

    let name = "quorate_remote_bytes";
    out.gauge(
        name,
        "Size of a topic's records in the object store, in the partitions led by this node",
    );
    for (label, usage) in &topics {
        out.value(name, label, usage.bytes);
    }

    let name = "quorate_upload_lag_seconds";
    out.gauge(
        name,
        "Longest time that a record of a topic has been waiting for its upload, in the partitions led by this node",
    );
    for (label, usage) in &topics {
        out.value(name, label, usage.upload_lag.as_secs_f64());
    }

    out.single(
        "quorate_upload_lag_limit_seconds",
        "Upload lag from which uploads are overdue: three times store-interval, but at least 30 s",
        lag_limit.as_secs_f64(),
    );

    out.single(
        "quorate_remote_undeleted_bytes",
        "Upper bound on the size of expired records and deleted topics that wait for their deletion from the object store, cluster-wide",
        image.store().undeleted_size(),
    );

    let name = "quorate_store_failing_seconds";
    out.gauge(
        name,
        "Longest time for which a request of this node to the object store has kept failing, by operation",
    );
    let failing = broker.failing_store_requests();
    for operation in STORE_OPERATIONS {
        let request = failing
            .iter()
            .find(|request| request.operation == operation);
        let duration = request.map_or(Duration::ZERO, |request| request.duration);
        out.value(
            name,
            &format!("operation=\"{operation}\""),
            duration.as_secs_f64(),
        );
    }
}
