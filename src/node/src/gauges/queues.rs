//! The records of queues (share groups) by their state, summed over the partitions that this node leads (OPS-48).

use std::collections::BTreeMap;

use quorate_metadata::MetadataImage;
use quorate_queue::QueueStatus;
use quorate_types::{GroupId, TopicId, TopicPartition};

use super::exposition::{Exposition, escape_label};

/// The maximum number of pairs of a queue and a topic. With five states each, `quorate_queue_records` has at most as
/// many series as `quorate_group_lag`.
const MAX_PAIRS: usize = 400;

/// The status of a queue in one topic.
type TopicStatus = ((GroupId, TopicId), QueueStatus);

/// Writes the gauges of the queues in the topics that still exist.
pub(super) fn write(
    out: &mut Exposition,
    image: &MetadataImage,
    statuses: Vec<(GroupId, TopicPartition, QueueStatus)>,
) {
    let has_workers = |id: &GroupId| {
        let group = image.group(id);
        group.is_some_and(|group| !group.members.is_empty())
    };
    let sums = sum_by_topic(statuses, has_workers).into_iter();
    let rows = sums.filter_map(|((group, topic_id), status)| {
        let group = escape_label(group.as_str());
        let topic = &image.topic(topic_id)?.name;
        Some((format!("group=\"{group}\",topic=\"{topic}\""), status))
    });
    let rows: Vec<_> = rows.collect();

    let name = "quorate_queue_records";
    out.gauge(
        name,
        "Unfinished records of a queue in the partitions that this node leads, by state",
    );
    for (labels, status) in &rows {
        for (state, count) in [
            ("waiting", status.waiting),
            ("in_progress", status.in_progress),
            ("delayed", status.delayed),
            ("held_back", status.held_back),
            ("dead", status.dead),
        ] {
            out.value(name, &format!("{labels},state=\"{state}\""), count);
        }
    }

    let name = "quorate_queue_given_up_records";
    out.gauge(
        name,
        "Records that a queue has given up since it started or was reset, in the partitions that this node leads",
    );
    for (labels, status) in &rows {
        out.value(name, labels, status.given_up);
    }
}

/// Adds up the partitions of each topic. Returns at most [`MAX_PAIRS`] sums, starting with the queues that have workers.
fn sum_by_topic(
    statuses: Vec<(GroupId, TopicPartition, QueueStatus)>,
    has_workers: impl Fn(&GroupId) -> bool,
) -> Vec<TopicStatus> {
    let mut sums = BTreeMap::<_, QueueStatus>::new();
    for (group, partition, status) in statuses {
        let sum = sums.entry((group, partition.topic_id)).or_default();
        sum.waiting += status.waiting;
        sum.in_progress += status.in_progress;
        sum.delayed += status.delayed;
        sum.held_back += status.held_back;
        sum.dead += status.dead;
        sum.given_up += status.given_up;
    }

    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_cached_key(|((group, _), _)| !has_workers(group));
    sums.truncate(MAX_PAIRS);
    sums
}

#[cfg(test)]
mod tests {
    use quorate_types::PartitionId;

    use super::*;

    #[test]
    fn partitions_are_added_up_and_queues_with_workers_come_first() {
        let topic_id = TopicId::from_bytes([7; 16]);
        let mut statuses = Vec::new();
        for number in 0..1_000 {
            for partition in [0, 1].map(PartitionId::new) {
                let group = GroupId::new(&format!("queue-{number}")).unwrap();
                let status = QueueStatus {
                    waiting: number,
                    given_up: 1,
                    ..QueueStatus::default()
                };
                statuses.push((group, TopicPartition::new(topic_id, partition), status));
            }
        }

        let sums = sum_by_topic(statuses, |group| group.as_str() == "queue-999");

        assert_eq!(sums.len(), MAX_PAIRS);
        let (_, first) = &sums[0];
        assert_eq!((first.waiting, first.given_up), (1_998, 2));
    }
}
