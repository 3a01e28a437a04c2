//! The difference between two images. The time to compute it is proportional to the number of changes, not to the size
//! of the images.

use imbl::ordmap::DiffItem;
use quorate_types::{NodeId, TopicPartition};

use crate::image::MetadataImage;

/// The brokers and partitions that differ between two images.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Delta {
    /// Brokers that are new, have changed or were removed.
    pub brokers: Vec<NodeId>,
    /// Partitions that are new, or whose registration, settings, remote log or state as a mirror have changed. Sorted.
    pub partitions: Vec<TopicPartition>,
    /// Partitions that were deleted.
    pub deleted: Vec<TopicPartition>,
}

impl Delta {
    /// The difference from `old` to `new`. There may have been other images in between.
    pub fn between(old: &MetadataImage, new: &MetadataImage) -> Self {
        let mut delta = Self::default();

        for item in old.brokers.diff(&new.brokers) {
            match item {
                DiffItem::Add(node, _) | DiffItem::Remove(node, _) => delta.brokers.push(*node),
                DiffItem::Update { new: (node, _), .. } => delta.brokers.push(*node),
            }
        }

        for item in old.topics.diff(&new.topics) {
            // New settings affect every partition of the topic.
            if let DiffItem::Update {
                new: (_, topic), ..
            } = item
            {
                delta.partitions.extend(topic.partition_ids());
            }
        }

        for item in old.partitions.diff(&new.partitions) {
            match item {
                DiffItem::Add(id, _) => delta.partitions.push(*id),
                DiffItem::Update { new: (id, _), .. } => delta.partitions.push(*id),
                DiffItem::Remove(id, _) => delta.deleted.push(*id),
            }
        }

        // A remote log is added or removed only with a change of its topic, which is covered above.
        for item in old.store.logs.diff(&new.store.logs) {
            if let DiffItem::Update { new: (id, _), .. } = item {
                delta.partitions.push(*id);
            }
        }

        for item in old.links.mirrors.diff(&new.links.mirrors) {
            let (DiffItem::Add(id, _)
            | DiffItem::Remove(id, _)
            | DiffItem::Update { new: (id, _), .. }) = item;
            if let Some(topic) = new.topic(*id) {
                delta.partitions.extend(topic.partition_ids());
            }
        }
        for item in old.links.partitions.diff(&new.links.partitions) {
            if let DiffItem::Update { old, new } = item
                && old.1.handover != new.1.handover
            {
                delta.partitions.push(*new.0);
            }
        }

        // The cluster's `move-bytes` or a throttle may have changed, which affects all moving partitions.
        if old.config != new.config {
            delta.partitions.extend(&new.moves);
        }

        delta.partitions.sort_unstable();
        delta.partitions.dedup();
        delta
    }
}
