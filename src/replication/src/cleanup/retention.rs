//! Decides which records have expired under `retention.ms` and `retention.bytes`, and when to check again (R15).

use std::time::Duration;

use quorate_config::Retention;
use quorate_log::SegmentSummary;
use quorate_types::{LeaderEpoch, Offset, Timestamp};

use crate::cleanup::confirmation::PendingCleanup;

/// The delay before the next check if the oldest records have expired but are not committed yet.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The result of a retention check.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expired {
    /// All records before this offset have expired.
    pub(crate) before: Offset,
    /// When the next records expire by age, if they do.
    pub(crate) next: Option<Timestamp>,
    /// Whether further records have expired but are not committed yet.
    pub(crate) has_more_uncommitted: bool,
}

/// The minimum interval between checks by age, unless `retention.ms` is shorter. Corresponds to Kafka's
/// `log.retention.check.interval.ms`.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The maximum interval between checks by age. It is limited because wall clocks may jump.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// The delay until the next check, if the next records expire at `expires_at`.
pub(crate) fn check_delay(
    expires_at: Timestamp,
    now: Option<Timestamp>,
    retention_ms: Option<u64>,
) -> Duration {
    let retention = Duration::from_millis(retention_ms.unwrap_or(u64::MAX));
    let min_delay = CHECK_INTERVAL.min(retention);
    let Some(now) = now else {
        return min_delay;
    };

    let remaining_ms = expires_at
        .millis()
        .saturating_sub(now.millis())
        .saturating_add(1);
    let delay = Duration::from_millis(u64::try_from(remaining_ms).unwrap_or(0));
    delay.clamp(min_delay, MAX_CHECK_INTERVAL)
}

/// Finds the expired segments at the start of a log.
///
/// A segment has expired if its newest record is older than `retention.ms`, or if the later segments alone hold at
/// least `retention.bytes`. The active segment expires only by age, and nothing expires by age if `now` is `None`.
/// Records at or above `committed_end` are never deleted.
pub(crate) fn find_expired(
    segments: &[SegmentSummary],
    log_end: Offset,
    committed_end: Offset,
    retention: Retention,
    now: Option<Timestamp>,
) -> Expired {
    let ends = segments.iter().skip(1).map(|next| next.base);
    let last_index = segments.len().saturating_sub(1);
    let mut remaining_bytes: u64 = segments.iter().map(|segment| segment.size).sum();
    let mut before = segments.first().map_or(log_end, |first| first.base);

    for ((index, segment), end) in segments.iter().enumerate().zip(ends.chain([log_end])) {
        let is_active = index == last_index;
        let is_empty = segment.size == 0;
        remaining_bytes -= segment.size;

        let expires_at = match (segment.newest, retention.ms) {
            (Some(newest), Some(retention_ms)) => {
                let retention_ms = i64::try_from(retention_ms).unwrap_or(i64::MAX);
                Some(Timestamp::from_millis(
                    newest.millis().saturating_add(retention_ms),
                ))
            }
            _ => None,
        };
        let exceeds_age = match (expires_at, now) {
            (Some(expires_at), Some(now)) => expires_at < now,
            _ => false,
        };
        let exceeds_size = !is_active
            && retention
                .bytes
                .is_some_and(|limit| remaining_bytes >= limit);

        if is_empty && !is_active && !exceeds_size {
            // Compaction has left no batch here, so the segment has no age. It expires together with the next one.
            continue;
        }
        if (is_empty && is_active) || (!exceeds_age && !exceeds_size) {
            let next = if is_empty { None } else { expires_at };
            return Expired {
                before,
                next,
                has_more_uncommitted: false,
            };
        }
        if end > committed_end {
            return Expired {
                before,
                next: None,
                has_more_uncommitted: true,
            };
        }
        before = end;
    }

    Expired {
        before,
        next: None,
        has_more_uncommitted: false,
    }
}

/// The inputs of a retention check, other than the time. If one of them changes, the log is checked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RetentionInputs {
    pub(crate) epoch: LeaderEpoch,
    /// Where the active segment begins, and whether it has records.
    pub(crate) active: (Offset, bool),
    pub(crate) log_start: Offset,
    pub(crate) limits: Retention,
    /// The offset up to which records may be deleted, if the partition has a remote log.
    pub(crate) max_local_start: Option<Offset>,
}

/// A leader's retention schedule.
#[derive(Debug, Default)]
pub(crate) struct RetentionCheck {
    /// The inputs of the last check.
    pub(crate) inputs: Option<RetentionInputs>,
    /// When to check the age of the records.
    pub(crate) next: Option<Duration>,
    /// The deletion that the last check has decided on, until the controller confirms the topic's settings (R21).
    pub(crate) pending: Option<PendingCleanup>,
}

impl RetentionCheck {
    /// When the replica has to check again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match self.pending {
            Some(deletion) => Some(deletion.next_check),
            None => self.next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY_AGE: Retention = Retention {
        ms: Some(100),
        bytes: None,
    };

    /// Segments of 10 offsets and 100 bytes. The last one is active.
    fn segments(newest: &[i64]) -> Vec<SegmentSummary> {
        let numbered = newest.iter().enumerate();
        let segments = numbered.map(|(number, newest)| SegmentSummary {
            base: Offset::new(number as u64 * 10),
            size: 100,
            newest: Some(Timestamp::from_millis(*newest)),
        });
        segments.collect()
    }

    fn expired(
        newest: &[i64],
        ms: Option<u64>,
        bytes: Option<u64>,
        now: Option<i64>,
    ) -> (u64, i64) {
        let end = Offset::new(newest.len() as u64 * 10);
        let time = now.map(Timestamp::from_millis);
        let expired = find_expired(&segments(newest), end, end, Retention { ms, bytes }, time);
        assert!(!expired.has_more_uncommitted);
        (
            expired.before.get(),
            expired.next.map_or(-1, Timestamp::millis),
        )
    }

    #[test]
    fn segments_expire_from_the_oldest_on_by_their_newest_record() {
        let times = [5, 900, 40, 1_000];
        assert_eq!(expired(&times, None, None, Some(9_999)), (0, -1));
        assert_eq!(expired(&times, Some(100), None, Some(105)), (0, 105));
        assert_eq!(expired(&times, Some(100), None, Some(106)), (10, 1_000));
        assert_eq!(expired(&times, Some(100), None, Some(1_001)), (30, 1_100));
        assert_eq!(expired(&times, Some(100), None, Some(1_101)), (40, -1));
        assert_eq!(expired(&times, Some(100), None, None), (0, 105));
    }

    #[test]
    fn records_with_old_timestamps_stay_for_minutes_also_while_nobody_knows_the_time() {
        let now = Timestamp::from_millis(1_000_000_000);
        for now in [None, Some(now)] {
            let pause = |keep_ms| check_delay(Timestamp::from_millis(1), now, keep_ms);
            assert_eq!(pause(Some(604_800_000)), CHECK_INTERVAL);
            assert_eq!(pause(Some(1_000)), Duration::from_secs(1));
        }
    }

    #[test]
    fn uncommitted_records_keep_only_their_own_segments() {
        let (end, committed) = (Offset::new(30), Offset::new(25));
        let old = segments(&[1, 1, 1]);
        let now = Some(Timestamp::from_millis(i64::MAX));
        let expired = find_expired(&old, end, committed, BY_AGE, now);
        assert_eq!(
            (expired.before.get(), expired.has_more_uncommitted),
            (20, true)
        );
    }

    #[test]
    fn a_segment_that_compaction_has_emptied_does_not_stop_retention() {
        let mut segments = segments(&[5, 5, 40, 1_000]);
        segments[1].size = 0;
        segments[1].newest = None;

        let end = Offset::new(40);
        for (now, before) in [(106, 10), (141, 30)] {
            let now = Some(Timestamp::from_millis(now));
            let expired = find_expired(&segments, end, end, BY_AGE, now);
            assert_eq!(expired.before, Offset::new(before));
        }
    }

    #[test]
    fn the_rest_is_not_smaller_than_retention_bytes() {
        let times = [1; 4];
        assert_eq!(expired(&times, None, Some(301), None), (0, -1));
        assert_eq!(expired(&times, None, Some(300), None), (10, -1));
        assert_eq!(expired(&times, None, Some(0), None), (30, -1));
        // Both limits: whichever is reached first.
        assert_eq!(expired(&times, Some(100), Some(300), Some(50)), (10, 101));
    }
}
