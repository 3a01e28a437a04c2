//! Decides which records have expired (R15).

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::SegmentSummary;
use quorate_types::{LeaderEpoch, Offset, Timestamp};

use crate::confirmation::PendingCleanup;
use crate::events::{Context, Timing};

/// Time until the next look at a log whose oldest records would have expired, but are not committed yet, or whose age
/// nobody knows without the controller.
pub(crate) const RETRY: Duration = Duration::from_secs(5);

/// What retention finds in a log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expired {
    /// All records before this offset have expired.
    pub(crate) before: Offset,
    /// When the next records expire, if that depends on time only.
    pub(crate) next: Option<Timestamp>,
    /// The next records have expired, but are not committed yet.
    pub(crate) is_uncommitted: bool,
}

/// Records are judged by their age this often, or every `retention.ms` if that is shorter (Kafka's
/// `log.retention.check.interval.ms`).
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Wall clocks may jump, so no expiry is awaited for longer.
const MAX_PAUSE: Duration = Duration::from_secs(3_600);

/// How long to wait until the next look, if the next records expire at `at`.
pub(crate) fn pause(at: Timestamp, now: Option<Timestamp>, keep_ms: Option<u64>) -> Duration {
    let keep = Duration::from_millis(keep_ms.unwrap_or(u64::MAX));
    let shortest = CHECK_INTERVAL.min(keep);
    let Some(time) = now else {
        return shortest;
    };
    let left = at.millis().saturating_sub(time.millis()).saturating_add(1);
    let pause = Duration::from_millis(u64::try_from(left).unwrap_or(0));
    pause.clamp(shortest, MAX_PAUSE)
}

/// Decides which of the oldest segments have expired: those whose newest record is older than `retention.ms`, and those
/// without which `retention.bytes` are left. The active segment expires by its age only. `now` is `None` while nobody
/// knows the time.
pub(crate) fn find_expired(
    segments: &[SegmentSummary],
    (log_end, committed): (Offset, Offset),
    settings: &TopicSettings,
    now: Option<Timestamp>,
) -> Expired {
    let ends = segments.iter().skip(1).map(|next| next.base);
    let last = segments.len().saturating_sub(1);
    let mut left: u64 = segments.iter().map(|segment| segment.size).sum();
    let mut before = segments.first().map_or(log_end, |first| first.base);
    for ((number, segment), end) in segments.iter().enumerate().zip(ends.chain([log_end])) {
        let is_active = number == last;
        let newest_and_keep = segment.newest.zip(settings.retention_ms);
        let expires = newest_and_keep.map(|(newest, retention_ms)| {
            let keep = i64::try_from(retention_ms).unwrap_or(i64::MAX);
            Timestamp::from_millis(newest.millis().saturating_add(keep))
        });
        left -= segment.size;
        let is_superfluous =
            !is_active && settings.retention_bytes.is_some_and(|keep| left >= keep);
        let is_old = expires.zip(now).is_some_and(|(at, time)| at < time);
        if segment.size == 0 && !is_active && !is_superfluous {
            // Compaction has left no batch here, so the segment has no age. It expires together with the next one.
            continue;
        }
        if segment.size == 0 && is_active || !is_old && !is_superfluous {
            let next = expires.filter(|_| segment.size > 0);
            return Expired {
                before,
                next,
                is_uncommitted: false,
            };
        }
        if end > committed {
            return Expired {
                before,
                next: None,
                is_uncommitted: true,
            };
        }
        before = end;
    }
    Expired {
        before,
        next: None,
        is_uncommitted: false,
    }
}

/// What a look for expired records depends on, besides the time. If it changes, another look is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) epoch: LeaderEpoch,
    /// Where the active segment begins, and whether it has records.
    pub(crate) active: (Offset, bool),
    pub(crate) log_start: Offset,
    /// `retention.ms` and `retention.bytes`.
    pub(crate) limits: (Option<u64>, Option<u64>),
}

/// When to look for expired records again.
#[derive(Debug, Default)]
pub(crate) struct RetentionCheck {
    pub(crate) seen: Option<Seen>,
    pub(crate) next: Option<Duration>,
    /// The deletion that the last check has decided on, while it waits for confirmation (R21).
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

/// The `retention.ms` and `retention.bytes` that apply under the topic's cleanup policy.
pub(crate) fn limits(settings: &TopicSettings) -> (Option<u64>, Option<u64>) {
    if settings.cleanup.deletes {
        (settings.retention_ms, settings.retention_bytes)
    } else {
        (None, None)
    }
}

/// The time by which records expire: the earlier one of this node's clock and the cluster's. A clock that is ahead then
/// deletes nothing. `None` without contact to the controller.
pub(crate) fn retention_time(cx: &Context<'_>, timing: &Timing) -> Option<Timestamp> {
    let silence = cx.now.saturating_sub(cx.controller_contact);
    let time = cx
        .cluster_time
        .filter(|_| silence <= timing.session_timeout)?;
    Some(time.min(cx.wall))
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let settings = TopicSettings {
            retention_ms: ms,
            retention_bytes: bytes,
            ..TopicSettings::default()
        };
        let end = Offset::new(newest.len() as u64 * 10);
        let time = now.map(Timestamp::from_millis);
        let found = find_expired(&segments(newest), (end, end), &settings, time);
        assert!(!found.is_uncommitted);
        (found.before.get(), found.next.map_or(-1, Timestamp::millis))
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
            let pause = |keep_ms| pause(Timestamp::from_millis(1), now, keep_ms);
            assert_eq!(pause(Some(604_800_000)), CHECK_INTERVAL);
            assert_eq!(pause(Some(1_000)), Duration::from_secs(1));
        }
    }

    #[test]
    fn uncommitted_records_keep_only_their_own_segments() {
        let (end, committed) = (Offset::new(30), Offset::new(25));
        let old = segments(&[1, 1, 1]);
        let now = Some(Timestamp::from_millis(i64::MAX));
        let found = find_expired(&old, (end, committed), &TopicSettings::default(), now);
        assert_eq!((found.before.get(), found.is_uncommitted), (20, true));
    }

    #[test]
    fn a_segment_that_compaction_has_emptied_does_not_stop_retention() {
        let mut segments = segments(&[5, 5, 40, 1_000]);
        segments[1].size = 0;
        segments[1].newest = None;
        let settings = TopicSettings {
            retention_ms: Some(100),
            ..TopicSettings::default()
        };

        let end = Offset::new(40);
        for (now, before) in [(106, 10), (141, 30)] {
            let now = Some(Timestamp::from_millis(now));
            let expired = find_expired(&segments, (end, end), &settings, now);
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
