//! The progress and the failures of links. A cluster without links has none of these metrics.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_link::{NodeStatus, Problem};
use quorate_metadata::{MetadataImage, MirrorPartition, MirrorState};
use quorate_types::{LinkName, Timestamp, TopicId};

use super::exposition::Exposition;

/// The maximum number of mirrors whose lag a node reports. Those with the highest lag come first.
const MAX_TOPICS: usize = 2_000;

const PARTITION_STATES: [&str; 6] = [
    "copying",
    "first_copy",
    "failed",
    "handover",
    "promoted",
    "closed",
];

/// Writes the cluster-wide state from `image`, and this node's part from `statuses`.
pub(super) fn write(
    out: &mut Exposition,
    image: &MetadataImage,
    statuses: &[(LinkName, NodeStatus)],
    now: Timestamp,
) {
    if image.links().all().next().is_none() {
        return;
    }

    write_partitions(out, image);
    write_recovery_points(out, image, now);
    write_mirror_lags(out, image, statuses);

    let mut per_link = |name: &str, kind: &str, help: &str, value: fn(&NodeStatus) -> u64| {
        out.header(name, kind, help);
        for (link, status) in statuses {
            out.value(name, &format!("link=\"{link}\""), value(status));
        }
    };
    per_link(
        "quorate_link_lag",
        "gauge",
        "Offsets that the source had at the last fetch and the mirrors lack, in the partitions led by this node",
        |status| {
            let lags = status
                .fetch
                .partitions
                .iter()
                .filter_map(|(_, partition)| partition.lag());
            lags.fold(0, u64::saturating_add)
        },
    );
    per_link(
        "quorate_link_copied_bytes_total",
        "counter",
        "Bytes that this node has appended to mirrors",
        |status| status.fetch.copied_bytes,
    );
    per_link(
        "quorate_link_copied_records_total",
        "counter",
        "Records that this node has appended to mirrors",
        |status| status.fetch.copied_records,
    );
    per_link(
        "quorate_link_failing_seconds",
        "gauge",
        "Longest time for which this node's connections or requests to the source have kept failing",
        |status| {
            problems(status)
                .map(|problem| problem.duration.as_secs())
                .max()
                .unwrap_or(0)
        },
    );
}

fn problems(status: &NodeStatus) -> impl Iterator<Item = &Problem> {
    let partitions = status.fetch.partitions.iter();
    partitions
        .flat_map(|(_, partition)| &partition.problem)
        .chain(&status.fetch.problem)
        .chain(status.rounds.iter().flat_map(|rounds| &rounds.problem))
}

fn partition_state(state: MirrorState, partition: &MirrorPartition) -> &'static str {
    match state {
        MirrorState::Copying if partition.failure.is_some() => "failed",
        MirrorState::Copying if partition.behind_since.is_some() => "first_copy",
        MirrorState::Copying => "copying",
        _ if partition.handover.is_none() => "handover",
        MirrorState::Promoted | MirrorState::Forced => "promoted",
        MirrorState::Closed => "closed",
    }
}

fn write_partitions(out: &mut Exposition, image: &MetadataImage) {
    let name = "quorate_link_partitions";
    out.gauge(name, "Partitions of a link's topics by state, cluster-wide");

    let links = image.links();
    for link in links.all() {
        let mut counts = BTreeMap::from(PARTITION_STATES.map(|state| (state, 0_u64)));
        for (topic, mirror) in links.mirrors_of(&link.name) {
            for (_, partition) in links.partitions_of(topic) {
                *counts
                    .entry(partition_state(mirror.state, partition))
                    .or_default() += 1;
            }
        }
        for (state, count) in counts {
            out.value(
                name,
                &format!("link=\"{}\",state=\"{state}\"", link.name),
                count,
            );
        }
    }
}

fn write_recovery_points(out: &mut Exposition, image: &MetadataImage, now: Timestamp) {
    let name = "quorate_link_recovery_point_age_seconds";
    out.gauge(
        name,
        "Time since the moment up to which a link's mirrors have everything, cluster-wide",
    );

    let links = image.links();
    for link in links.all() {
        // After the promotion of all topics, the source may be shut down without an alert.
        let mut mirrors = links.mirrors_of(&link.name);
        if let Some(recovery_point) = link.recovery_point
            && mirrors.any(|(_, mirror)| mirror.state == MirrorState::Copying)
        {
            let age_ms = now.millis().saturating_sub(recovery_point.millis()).max(0);
            out.value(
                name,
                &format!("link=\"{}\"", link.name),
                age_ms as f64 / 1_000.0,
            );
        }
    }
}

fn write_mirror_lags(
    out: &mut Exposition,
    image: &MetadataImage,
    statuses: &[(LinkName, NodeStatus)],
) {
    let mut lags = BTreeMap::<(&LinkName, TopicId), u64>::new();
    for (link, status) in statuses {
        for (id, partition) in &status.fetch.partitions {
            if let Some(lag) = partition.lag() {
                let total = lags.entry((link, id.topic_id)).or_default();
                *total = total.saturating_add(lag);
            }
        }
    }
    let mut lags: Vec<_> = lags.into_iter().collect();
    lags.sort_by_key(|(_, lag)| Reverse(*lag));

    let name = "quorate_mirror_lag";
    out.gauge(name, "The part of quorate_link_lag that belongs to a topic");
    for ((link, topic), lag) in lags.into_iter().take(MAX_TOPICS) {
        if let Some(topic) = image.topic(topic) {
            out.value(
                name,
                &format!("link=\"{link}\",topic=\"{}\"", topic.name),
                lag,
            );
        }
    }
}
