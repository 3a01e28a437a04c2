//! How far groups are behind in the partitions that this node leads. It knows their ends, and every node knows the
//! committed offsets, so this takes no calls to others.

use std::collections::BTreeMap;

use quorate_broker::{Broker, HostedPartition};
use quorate_metadata::{CommittedPosition, MetadataImage};
use quorate_types::{GroupId, Offset, TopicPartition};

/// The most committed offsets that are examined.
const MAX_OFFSETS: usize = 100_000;

/// A group in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionLag<'a> {
    /// The group.
    pub group: &'a GroupId,
    /// The partition.
    pub partition: TopicPartition,
    /// The offset that the group reads next.
    pub next: Offset,
    /// Offsets from there to the last record below the high watermark (TX-7).
    pub lag: u64,
}

/// The logs that this node leads.
pub fn led_logs(broker: &Broker) -> BTreeMap<TopicPartition, HostedPartition> {
    let hosted = broker.hosted().into_iter();
    let led = hosted.filter(|partition| partition.leading);
    led.map(|log| (log.id, log)).collect()
}

/// The committed offsets of all groups. Groups with members come first; of very many offsets, the rest is left out.
pub(crate) fn offsets(
    image: &MetadataImage,
) -> impl Iterator<Item = (&GroupId, TopicPartition, CommittedPosition)> {
    let groups = |has_members: bool| {
        let groups = image.groups().iter();
        groups.filter(move |(_, group)| group.members.is_empty() != has_members)
    };
    let each = groups(true).chain(groups(false)).flat_map(|(group, _)| {
        let offsets = image.offsets(group).into_iter();
        offsets.map(move |(partition, committed)| (group, partition, committed.offset))
    });
    each.take(MAX_OFFSETS)
}

/// The lag of every group in the partitions of `logs`, as far as [`offsets`] has them.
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
