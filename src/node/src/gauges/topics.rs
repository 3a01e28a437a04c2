//! The traffic and the size of each topic on this node (OPS-48).

use std::cmp::Reverse;

use quorate_broker::TopicUsage;
use quorate_metadata::MetadataImage;

use super::exposition::Exposition;

/// The maximum number of topics that a node reports.
const MAX_TOPICS: usize = 2_000;

/// Writes the metrics of the topics that still exist.
pub(super) fn write(out: &mut Exposition, image: &MetadataImage, topics: Vec<TopicUsage>) {
    let topics = busiest(topics);
    let mut per_topic = |name: &str, kind: &str, help: &str, value: fn(&TopicUsage) -> u64| {
        out.header(name, kind, help);
        for usage in &topics {
            if let Some(topic) = image.topic(usage.id) {
                out.value(name, &format!("topic=\"{}\"", topic.name), value(usage));
            }
        }
    };

    per_topic(
        "quorate_topic_written_bytes_total",
        "counter",
        "Bytes of the batches that producers have sent to this node's replicas of a topic",
        |usage| usage.written_bytes,
    );
    per_topic(
        "quorate_topic_read_bytes_total",
        "counter",
        "Bytes of batches read for consumers from this node's replicas of a topic",
        |usage| usage.read_bytes,
    );
    per_topic(
        "quorate_topic_size_bytes",
        "gauge",
        "Size of this node's replicas of a topic",
        |usage| usage.size,
    );
}

/// Selects the [`MAX_TOPICS`] topics with the most bytes written, read and stored.
fn busiest(mut topics: Vec<TopicUsage>) -> Vec<TopicUsage> {
    topics.sort_by_key(|usage| Reverse(usage.written_bytes + usage.read_bytes + usage.size));
    topics.truncate(MAX_TOPICS);
    topics
}

#[cfg(test)]
mod tests {
    use quorate_types::TopicId;

    use super::*;

    #[test]
    fn only_the_busiest_topics_are_reported() {
        let topics = (0..10_000u64).map(|number| TopicUsage {
            id: TopicId::from_bytes(u128::from(number).to_be_bytes()),
            written_bytes: number,
            read_bytes: 0,
            size: 0,
        });

        let reported = busiest(topics.collect());

        assert_eq!(reported.len(), MAX_TOPICS);
        assert!(reported.iter().all(|usage| usage.written_bytes >= 8_000));
    }
}
