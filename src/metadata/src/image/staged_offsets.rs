//! Offsets that an open transaction has sent, and that take effect if it commits (TX-2).

use std::collections::BTreeSet;

use quorate_types::{GroupEpoch, RaftIndex, TopicPartition};
use serde::{Deserialize, Serialize};

use crate::command::transaction::TransactionOffsets;

/// Offsets of one group that an open transaction has staged in one entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StagedOffsets {
    pub(crate) commit: TransactionOffsets,
    /// The log index at which the offsets were staged.
    pub(crate) index: RaftIndex,
    /// The group epoch when the offsets were staged.
    pub(crate) group_epoch: GroupEpoch,
    /// Whether the sender is a gRPC member (M22). If so, it must still own the partitions when the transaction commits.
    pub(crate) needs_ownership: bool,
    /// The partitions whose offset a later request has committed or deleted. As in Kafka, the later request wins.
    pub(crate) superseded: BTreeSet<TopicPartition>,
}

impl StagedOffsets {
    pub(crate) fn partitions(&self) -> impl Iterator<Item = TopicPartition> {
        self.commit.offsets.iter().map(|offset| offset.partition)
    }

    /// Whether an offset is staged for the partition. This relies on `commit.offsets` being sorted by partition.
    pub(crate) fn contains(&self, partition: TopicPartition) -> bool {
        let offsets = &self.commit.offsets;
        offsets
            .binary_search_by_key(&partition, |offset| offset.partition)
            .is_ok()
    }
}
