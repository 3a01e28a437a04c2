//! Determines whether a committed offset can be relied on while transactions are open (TX-2).

use quorate_types::{GroupId, TopicPartition};

use crate::image::MetadataImage;
use crate::image::staged_offsets::StagedOffsets;

/// Whether an open transaction may still change the committed offset of a partition. Later variants are less stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OffsetStability {
    /// No open transaction has an offset for the partition.
    Stable,
    /// An open transaction has staged an offset for the partition.
    Pending,
    /// An open transaction has staged an offset, and the group has since rebalanced or replaced the member. A member that
    /// started at the committed offset would process that transaction's input a second time.
    PendingAcrossRebalance,
}

impl MetadataImage {
    /// The stability of a group's offset for a partition (KIP-447).
    pub fn offset_stability(&self, id: &GroupId, partition: TopicPartition) -> OffsetStability {
        let stability = |staged: &StagedOffsets| {
            let has_rebalanced = self.group(id).is_some_and(|group| {
                let committer = staged.commit.committer.as_ref();
                group.epoch != staged.group_epoch
                    || committer.is_some_and(|by| !group.members.contains(&by.member))
            });
            if has_rebalanced {
                OffsetStability::PendingAcrossRebalance
            } else {
                OffsetStability::Pending
            }
        };

        self.transactions
            .with_staged_offset(id, partition)
            .flat_map(|producer| &producer.offsets)
            .filter(|staged| staged.commit.group == *id && staged.contains(partition))
            .map(stability)
            .max()
            .unwrap_or(OffsetStability::Stable)
    }
}
