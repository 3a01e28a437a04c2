//! Computes consumer group lag for the partitions that this node leads. The leader knows their end offsets and every
//! node knows the committed offsets, so no other node has to be asked.

use std::collections::{BTreeMap, BTreeSet};

use quorate_broker::{Broker, HostedPartition};
use quorate_metadata::{CommittedPosition, MetadataImage};
use quorate_types::{GroupId, Offset, TopicPartition};

use crate::history::Quantity;
use crate::insight::Insight;

/// The maximum number of committed offsets that are examined.
const MAX_OFFSETS: usize = 100_000;

/// The lag of one group in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionLag<'a> {
    /// The group.
    pub group: &'a GroupId,
    /// The partition.
    pub partition: TopicPartition,
    /// The offset that the group reads next. For a queue, this is its oldest unfinished record.
    pub next: Offset,
    /// The number of offsets from `next` to the high watermark, not counting trailing markers and aborted records (TX-7).
    /// For a queue, records that it has finished do not count either.
    pub lag: u64,
}

impl PartitionLag<'_> {
    /// Narrows the lag of a queue to the `waiting` records that wait for a worker, assuming that they are the last ones
    /// before `end`. Delayed and held-back records can be very old although the workers keep up.
    pub(crate) fn of_waiting(self, waiting: u64, end: Offset) -> Self {
        let lag = self.lag.min(waiting);
        let next = Offset::new(end.get().saturating_sub(lag));
        Self { next, lag, ..self }
    }
}

/// The logs that this node leads.
pub fn led_logs(broker: &Broker) -> BTreeMap<TopicPartition, HostedPartition> {
    let hosted = broker.hosted().into_iter();
    hosted
        .filter(|log| log.leading)
        .map(|log| (log.id, log))
        .collect()
}

/// The groups in the order in which their offsets are examined. Groups with members come first.
fn groups(image: &MetadataImage) -> impl Iterator<Item = &GroupId> {
    let groups = |has_members: bool| {
        let groups = image.groups().iter();
        groups.filter(move |(_, group)| group.members.is_empty() != has_members)
    };
    let with_members = groups(true);
    let without_members = groups(false);
    with_members.chain(without_members).map(|(id, _)| id)
}

/// The committed offsets of all groups, up to [`MAX_OFFSETS`], each with the number of later offsets that a queue has
/// finished.
fn offsets(
    image: &MetadataImage,
) -> impl Iterator<Item = (&GroupId, TopicPartition, CommittedPosition, u64)> {
    let all_offsets = groups(image).flat_map(|group| {
        let offsets = image.offsets(group).into_iter();
        offsets.map(move |(partition, committed)| {
            (group, partition, committed.offset, committed.done_ahead())
        })
    });
    all_offsets.take(MAX_OFFSETS)
}

/// The groups that have offsets beyond [`MAX_OFFSETS`], so that their lag is not measured.
pub(crate) fn unexamined_groups(image: &MetadataImage) -> impl Iterator<Item = &GroupId> {
    let mut total = 0;
    groups(image).filter(move |group| {
        let count = image.offsets(group).len();
        total += count;
        count > 0 && total > MAX_OFFSETS
    })
}

/// The lag of every group in the partitions of `logs`, for at most 100,000 offsets. Leaves out the partitions whose end is
/// not known.
pub fn lags<'a>(
    image: &'a MetadataImage,
    logs: &'a BTreeMap<TopicPartition, HostedPartition>,
) -> impl Iterator<Item = PartitionLag<'a>> {
    offsets(image).filter_map(|(group, partition, committed, done_ahead)| {
        let log = logs.get(&partition)?;
        let next = committed.next_in(&(log.log_start..log.high_watermark));
        let lag = log.lag_end?.since(next).saturating_sub(done_ahead);
        Some(PartitionLag {
            group,
            partition,
            next,
            lag,
        })
    })
}

/// The quantities to which a group's lag in a partition contributes.
fn sums_of(
    image: &MetadataImage,
    group: &GroupId,
    partition: TopicPartition,
) -> impl Iterator<Item = Quantity> {
    let topic = image.topic(partition.topic_id);
    let topic_lag = topic.map(|topic| Quantity::TopicLag(topic.name.clone()));
    [Quantity::Lag, Quantity::GroupLag(group.clone())]
        .into_iter()
        .chain(topic_lag)
}

/// The sums of lag that include a partition for which `is_unknown` holds.
pub(crate) fn unknown_sums(
    image: &MetadataImage,
    is_unknown: impl Fn(&TopicPartition) -> bool,
) -> BTreeSet<Quantity> {
    let offsets = offsets(image).filter(|(_, partition, ..)| is_unknown(partition));
    let sums = offsets.flat_map(|(group, partition, ..)| sums_of(image, group, partition));
    sums.collect()
}

impl Insight {
    /// Adds up the `entries` of this node's `logs` by group, by topic and in total. A sum is NaN if it includes a partition
    /// that has no leader, or that this node should lead but whose end it does not know yet.
    pub(crate) fn lag_sums(
        &self,
        image: &MetadataImage,
        logs: &BTreeMap<TopicPartition, HostedPartition>,
        entries: &[PartitionLag<'_>],
    ) -> BTreeMap<Quantity, f32> {
        let mut sums = BTreeMap::new();
        for entry in entries {
            for quantity in sums_of(image, entry.group, entry.partition) {
                *sums.entry(quantity).or_default() += entry.lag as f32;
            }
        }

        let me = self.state.me;
        let leader = |id: &TopicPartition| image.partition(id)?.leader;
        let is_measured = |id: &TopicPartition| {
            leader(id) == Some(me) && logs.get(id).is_some_and(|log| log.lag_end.is_some())
        };
        let counts = self.counts(image);
        let measured_count = logs.keys().filter(|id| is_measured(id)).count();
        if counts.all.offline > 0 || measured_count < counts.node(me).leads as usize {
            let unknown = unknown_sums(image, |id| {
                leader(id).is_none_or(|leader| leader == me) && !is_measured(id)
            });
            sums.extend(unknown.into_iter().map(|quantity| (quantity, f32::NAN)));
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{PartitionId, TopicId};

    use super::*;

    #[test]
    fn an_old_delayed_record_is_not_among_the_waiting_ones() {
        let unfinished = PartitionLag {
            group: &GroupId::new("mail").unwrap(),
            partition: TopicPartition::new(TopicId::from_bytes([7; 16]), PartitionId::ZERO),
            next: Offset::new(17),
            lag: 11,
        };
        let end = Offset::new(1_000);

        let waiting = unfinished.of_waiting(10, end);
        assert_eq!((waiting.next, waiting.lag), (Offset::new(990), 10));
        assert_eq!(unfinished.of_waiting(0, end).lag, 0);
    }
}
