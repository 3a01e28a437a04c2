//! Decides where a queue starts in a partition in which it has no state yet (Q15).
//!
//! The start must never lie above a record that is written after the first worker has joined. Where the exact offset is
//! unknown, the queue starts earlier.

use std::time::Duration;

use quorate_config::QueueStart;
use quorate_metadata::{
    CommittedOffset, CommittedPosition, DeferredStart, MetadataImage, PartitionStart, Topic,
};
use quorate_replication::{OffsetPosition, ReadView};
use quorate_types::{
    Bug, ClusterTime, GroupId, LeaderEpoch, Offset, PartitionId, Timestamp, TopicPartition,
    is_injected,
};

/// Why a queue cannot start yet without the risk of skipping records. Its worker must try to join again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The start depends on the time, and a clock that is ahead would skip records for good.
    #[error("the clocks of the nodes do not agree")]
    TimeUnknown,
    /// Only timestamps could tell which of this leader's records are new, and producers choose those.
    #[error("the leader of partition {0} is not responding")]
    Unanswered(PartitionId),
}

/// Why the lookup of an offset has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LookupFailure {
    /// The partition has no leader in this epoch.
    NoLeader(LeaderEpoch),
    /// The high watermark has not reached the start of this leader epoch yet (R10).
    NotAvailable(LeaderEpoch),
    /// The leader of this epoch does not respond, but may still accept records.
    Unanswered(LeaderEpoch),
}

impl LookupFailure {
    /// The last leader epoch that may have committed records.
    fn last_epoch(self) -> LeaderEpoch {
        match self {
            Self::NoLeader(epoch) | Self::Unanswered(epoch) => epoch,
            Self::NotAvailable(epoch) => LeaderEpoch::new(epoch.get().saturating_sub(1)),
        }
    }
}

/// The next step toward the start in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartStep {
    /// Ask the partition's leader for this offset.
    LookUp(OffsetPosition),
    /// Propose this start.
    Done(PartitionStart),
}

/// How the starts of a queue are looked up before a worker joins.
#[derive(Debug, Clone, Copy)]
pub struct StartPlan {
    start: QueueStart,
    /// The oldest timestamp that a queue with `by_duration` wants.
    since: Option<Timestamp>,
}

impl StartPlan {
    /// Plans the lookups for a value of `share.auto.offset.reset`.
    ///
    /// # Errors
    /// If `start` needs the time and the clocks disagree.
    pub fn new(start: QueueStart, cluster_time: ClusterTime) -> Result<Self, StartError> {
        let now = cluster_time.agreed().ok_or(StartError::TimeUnknown);
        let since = match start {
            QueueStart::ByDuration(age) => Some(time_before(now?, age)),
            QueueStart::Earliest | QueueStart::Latest => None,
        };
        Ok(Self { start, since })
    }

    /// The step that follows the lookups with these `results`.
    ///
    /// # Errors
    /// If the end of the log is unknown, and no deferred start would cover all later records.
    pub fn next_step(
        &self,
        image: &MetadataImage,
        id: TopicPartition,
        cluster_time: ClusterTime,
        results: &[Result<Option<Offset>, LookupFailure>],
    ) -> Result<StartStep, StartError> {
        let deferred = |failure: LookupFailure, since| {
            let remote_log = image.remote_log(&id);
            Some(DeferredStart {
                last_epoch: failure.last_epoch(),
                uploaded_end: remote_log.map_or(Offset::ZERO, |log| log.max_local_start()),
                since,
            })
        };

        let (position, deferred) = match (self.start, results, self.since) {
            (QueueStart::Earliest, [], _) => {
                return Ok(StartStep::LookUp(OffsetPosition::Earliest));
            }
            (QueueStart::Earliest, [Ok(Some(log_start))], _) => ((*log_start).into(), None),
            (QueueStart::Earliest, ..) => (CommittedPosition::Earliest, None),
            // The end is read first, so that no record can arrive between the two lookups and be skipped.
            (_, [], _) => return Ok(StartStep::LookUp(OffsetPosition::Latest)),
            (_, [Err(LookupFailure::Unanswered(_)), ..], _) => {
                return Err(StartError::Unanswered(id.partition));
            }
            // A replaced leader may still append in its old epoch, and be elected again with those records.
            (_, [Err(failure), ..], since) => {
                let since = since.or(cluster_time.undisputed());
                let since = since.ok_or(StartError::TimeUnknown)?;
                (CommittedPosition::Latest, deferred(*failure, Some(since)))
            }
            (_, [Ok(end)], None) => (end.unwrap_or_default().into(), None),
            (_, [Ok(_)], Some(since)) => {
                return Ok(StartStep::LookUp(OffsetPosition::Timestamp(since)));
            }
            (_, [Ok(end), Ok(first_recent), ..], _) => {
                let end = end.unwrap_or_default();
                (
                    first_recent.map_or(end, |first| first.min(end)).into(),
                    None,
                )
            }
            (_, [Ok(end), Err(failure), ..], since) => {
                (end.unwrap_or_default().into(), deferred(*failure, since))
            }
        };

        let leader_epoch = match (position, deferred, image.partition(&id)) {
            (CommittedPosition::Offset(_), None, Some(registration)) => {
                Some(registration.leader_epoch)
            }
            _ => None,
        };
        Ok(StartStep::Done(PartitionStart {
            partition: id.partition,
            position,
            leader_epoch,
            deferred,
        }))
    }
}

/// The partitions of a topic in which a queue has no position.
pub fn partitions_to_start(
    image: &MetadataImage,
    group: &GroupId,
    topic: &Topic,
) -> Vec<TopicPartition> {
    let offsets = image.offsets(group);
    let ids =
        (0..topic.partitions).map(|number| TopicPartition::new(topic.id, PartitionId::new(number)));
    ids.filter(|id| !offsets.contains_key(id) && !is_injected(Bug::StartAtFirstFetch))
        .collect()
}

/// The position of a queue that has no state yet, as far as it is known without a search by time. `common_end` is
/// [`ReadView::common_end`].
pub fn known_position(
    committed: &CommittedOffset,
    view: &ReadView,
    common_end: impl Fn(LeaderEpoch) -> Offset,
) -> CommittedPosition {
    let limit = match (&committed.deferred, committed.leader_epoch) {
        (Some(deferred), _) => match common_end(deferred.last_epoch) {
            // The local log cannot tell where the epoch ends.
            end if end <= view.local_start => end.min(deferred.uploaded_end).max(view.log_start),
            end => end,
        },
        (None, Some(epoch)) => common_end(epoch),
        (None, None) => return committed.offset,
    };
    committed
        .offset
        .next_in(&(view.log_start..limit))
        .min(limit)
        .into()
}

/// The time that lies `age` before `now`.
pub(crate) fn time_before(now: Timestamp, age: Duration) -> Timestamp {
    let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    Timestamp::from_millis(now.millis().saturating_sub(age).max(0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_types::TopicId;

    use super::*;

    const EPOCH: LeaderEpoch = LeaderEpoch::new(6);
    const NOW: Timestamp = Timestamp::from_millis(1_000);

    fn step_after(failure: LookupFailure, time: ClusterTime) -> Result<StartStep, StartError> {
        let plan = StartPlan::new(QueueStart::Latest, time).unwrap();
        let id = TopicPartition::new(TopicId::from_bytes([1; 16]), PartitionId::ZERO);
        plan.next_step(&MetadataImage::new(), id, time, &[Err(failure)])
    }

    #[test]
    fn a_start_without_a_leader_covers_what_a_replaced_one_appends_later() {
        let step = step_after(LookupFailure::NoLeader(EPOCH), ClusterTime::exactly(NOW));
        let Ok(StartStep::Done(start)) = step else {
            panic!("there is no leader to ask");
        };
        assert_eq!(start.deferred.unwrap().since, Some(NOW));
    }

    #[test]
    fn a_start_is_not_deferred_by_a_clock_that_may_be_ahead() {
        for time in [ClusterTime::Unknown, ClusterTime::Disputed(NOW)] {
            let step = step_after(LookupFailure::NoLeader(EPOCH), time);
            assert_eq!(step, Err(StartError::TimeUnknown));
        }
    }

    #[test]
    fn a_start_is_not_deferred_while_a_leader_accepts_records() {
        let step = step_after(LookupFailure::Unanswered(EPOCH), ClusterTime::exactly(NOW));
        assert_eq!(step, Err(StartError::Unanswered(PartitionId::ZERO)));
    }
}
