//! Offsets that an open transaction has sent, and that count if it commits (TX-2).

use std::collections::BTreeSet;

use quorate_types::{GroupEpoch, RaftIndex, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::transaction_command::TransactionOffsets;

/// Offsets of one group that an open transaction has staged in one entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StagedOffsets {
    pub(crate) commit: TransactionOffsets,
    /// The entry that staged them.
    pub(crate) at: RaftIndex,
    /// The group's epoch at that entry.
    pub(crate) group_epoch: GroupEpoch,
    /// They come from a member whose partitions the coordinator assigns. It must still own them at the commit.
    pub(crate) needs_ownership: bool,
    /// The partitions whose offset was committed or deleted by a later request. That one stays, as in Kafka.
    pub(crate) superseded: BTreeSet<TopicPartition>,
}

impl StagedOffsets {
    pub(crate) fn partitions(&self) -> impl Iterator<Item = TopicPartition> {
        self.commit.offsets.iter().map(|offset| offset.partition)
    }

    /// Relies on `commit.offsets` being sorted by partition.
    pub(crate) fn contains(&self, partition: TopicPartition) -> bool {
        let offsets = &self.commit.offsets;
        offsets
            .binary_search_by_key(&partition, |offset| offset.partition)
            .is_ok()
    }
}
