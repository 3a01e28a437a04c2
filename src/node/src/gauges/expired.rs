//! The records that were deleted before a group had processed them (M26). They are counted in the metadata, so every node
//! reports the same values.

use std::cmp::Reverse;

use quorate_metadata::MetadataImage;

use super::exposition::{Exposition, escape_label};

/// The maximum number of pairs of a group and a topic. Those with the most recent loss come first.
const MAX_PAIRS: usize = 2_000;

pub(super) fn write(out: &mut Exposition, image: &MetadataImage) {
    let mut rows = Vec::new();
    for (group, partitions) in image.expired_records() {
        for partitions in partitions.chunk_by(|(a, _), (b, _)| a.topic_id == b.topic_id) {
            let count: u64 = partitions.iter().map(|(_, expired)| expired.count).sum();
            let last = partitions.iter().map(|(_, expired)| expired.time).max();
            let topic = image.topic(partitions[0].0.topic_id);
            rows.extend(topic.map(|topic| (last, group, &topic.name, count)));
        }
    }
    rows.sort_by_key(|(last, ..)| Reverse(*last));

    let name = "quorate_group_expired_records";
    out.gauge(
        name,
        "Records that were deleted before a group had committed them, or before a queue had finished them",
    );
    for (_, group, topic, count) in rows.into_iter().take(MAX_PAIRS) {
        let group = escape_label(group.as_str());
        out.value(name, &format!("group=\"{group}\",topic=\"{topic}\""), count);
    }
}
