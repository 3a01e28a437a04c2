//! The times at which replicas need a tick.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::TopicPartition;

/// At most one deadline for each replica, as a time of the node's clock. The replica's slot remembers it.
#[derive(Default)]
pub(super) struct Deadlines {
    by_time: BTreeSet<(Duration, TopicPartition)>,
}

impl Deadlines {
    /// Moves the `deadline` of a replica to `at`, unless it is earlier already.
    pub(super) fn schedule(
        &mut self,
        partition: TopicPartition,
        deadline: &mut Option<Duration>,
        at: Duration,
    ) {
        if deadline.is_none_or(|deadline| at < deadline) {
            self.cancel(partition, deadline.replace(at));
            self.by_time.insert((at, partition));
        }
    }

    pub(super) fn cancel(&mut self, partition: TopicPartition, deadline: Option<Duration>) {
        if let Some(at) = deadline {
            self.by_time.remove(&(at, partition));
        }
    }

    /// The earliest deadline.
    pub(super) fn next_at(&self) -> Option<Duration> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes the deadlines that have passed, and returns their partitions. The caller must clear them in the slots.
    pub(super) fn take_due(&mut self, now: Duration) -> BTreeSet<TopicPartition> {
        let mut due = BTreeSet::new();
        while let Some(&(at, partition)) = self.by_time.first()
            && at <= now
        {
            self.by_time.pop_first();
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
            let mut deadline = None;
            deadlines.schedule(partition, &mut deadline, now + hour);
            deadlines.schedule(partition, &mut deadline, now);
            deadlines.schedule(partition, &mut deadline, now + 2 * hour);
            assert_eq!(deadlines.take_due(now), [partition].into());
        }
        assert_eq!(deadlines.next_at(), None);
    }
}
