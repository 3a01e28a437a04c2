//! The times at which replicas need a tick.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::TopicPartition;

/// At most one deadline for each replica, as a time of the node's clock.
#[derive(Default)]
pub(super) struct Deadlines {
    by_partition: BTreeMap<TopicPartition, Duration>,
    by_time: BTreeSet<(Duration, TopicPartition)>,
}

impl Deadlines {
    /// Sets the deadline of a replica, unless it already has an earlier one.
    pub(super) fn schedule(&mut self, partition: TopicPartition, at: Duration) {
        let deadline = self.by_partition.entry(partition).or_insert(Duration::MAX);
        if at < *deadline {
            self.by_time.remove(&(*deadline, partition));
            self.by_time.insert((at, partition));
            *deadline = at;
        }
    }

    /// The earliest deadline.
    pub(super) fn next_at(&self) -> Option<Duration> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes the deadlines that have passed, and returns their partitions.
    pub(super) fn take_due(&mut self, now: Duration) -> BTreeSet<TopicPartition> {
        let mut due = BTreeSet::new();
        while let Some(&(at, partition)) = self.by_time.first()
            && at <= now
        {
            self.by_time.pop_first();
            self.by_partition.remove(&partition);
            due.insert(partition);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{PartitionId, TopicId};

    use super::*;

    #[test]
    fn an_earlier_deadline_replaces_a_later_one() {
        let partition = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::ZERO);
        let hour = Duration::from_secs(3_600);
        let mut deadlines = Deadlines::default();

        for now in (0..100).map(Duration::from_secs) {
            deadlines.schedule(partition, now + hour);
            deadlines.schedule(partition, now);
            deadlines.schedule(partition, now + 2 * hour);
            assert_eq!(deadlines.take_due(now), [partition].into());
        }
        assert_eq!(deadlines.next_at(), None);
    }
}
