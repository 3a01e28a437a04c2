//! Computes consumer group lag for the partitions that this node leads. The leader knows their end offsets and every
//! node knows the committed offsets, so no other node has to be asked.

use std::collections::BTreeMap;

use quorate_broker::{Broker, HostedPartition};
use quorate_metadata::{CommittedPosition, MetadataImage};
use quorate_types::{GroupId, Offset, TopicPartition};

/// The maximum number of committed offsets that are examined.
const MAX_OFFSETS: usize = 100_000;

/// The lag of one group in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionLag<'a> {
    /// The group.
    pub group: &'a GroupId,
    /// The partition.
    pub partition: TopicPartition,
    /// The offset that the group reads next.
    pub next: Offset,
    /// The number of offsets from `next` to the high watermark, not counting trailing markers and aborted records (TX-7).
    pub lag: u64,
}

/// The logs that this node leads.
pub fn led_logs(broker: &Broker) -> BTreeMap<TopicPartition, HostedPartition> {
    let hosted = broker.hosted().into_iter();
    hosted
        .filter(|log| log.leading)
        .map(|log| (log.id, log))
        .collect()
}

/// The committed offsets of all groups, up to [`MAX_OFFSETS`]. Groups with members come first.
pub(crate) fn offsets(
    image: &MetadataImage,
) -> impl Iterator<Item = (&GroupId, TopicPartition, CommittedPosition)> {
    let groups = |has_members: bool| {
        let groups = image.groups().iter();
        groups.filter(move |(_, group)| group.members.is_empty() != has_members)
    };
    let with_members = groups(true);
    let without_members = groups(false);
    let all_offsets = with_members.chain(without_members).flat_map(|(group, _)| {
        let offsets = image.offsets(group).into_iter();
        offsets.map(move |(partition, committed)| (group, partition, committed.offset))
    });
    all_offsets.take(MAX_OFFSETS)
}

/// The lag of every group in the partitions of `logs`, for the offsets that [`offsets`] returns.
pub fn lags<'a>(
    image: &'a MetadataImage,
    logs: &'a BTreeMap<TopicPartition, HostedPartition>,
) -> impl Iterator<Item = PartitionLag<'a>> {
    offsets(image).filter_map(|(group, partition, committed)| {
        let log = logs.get(&partition)?;
        let next = committed.next_in(&(log.log_start..log.high_watermark));
        let lag = log.lag_end.since(next);
        Some(PartitionLag {
            group,
            partition,
            next,
            lag,
        })
    })
}
