//! Decides when a log is due for compaction, and up to which offset (R20).
//!
//! A log's *clean end* is the offset up to which it is compacted. The *tombstone horizon* is the offset below which the
//! partition's replicas may remove tombstones.

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Compacted, SegmentSummary};
use quorate_types::{Bug, Offset, Timestamp, is_injected};

use crate::cleanup::confirmation::PendingCleanup;
use crate::cleanup::retention::CHECK_INTERVAL;

/// The offsets on which a [`CompactionPlan`] depends. If one of them changes, the log is checked again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CompactionInputs {
    /// How far the log can be compacted.
    pub(crate) compactable_end: Option<Offset>,
    pub(crate) clean_end: Offset,
    pub(crate) horizon: Offset,
}

/// A replica's compaction schedule.
#[derive(Debug, Default)]
pub(crate) struct CompactionCheck {
    /// Whether a pass is queued or running.
    pub(crate) is_running: bool,
    /// The inputs of the last check.
    pub(crate) inputs: Option<CompactionInputs>,
    /// When to check again even if the inputs stay the same.
    pub(crate) next: Option<Duration>,
    /// The offset that the last pass was meant to reach.
    pub(crate) target: Offset,
    /// The next pass while it waits for the controller to confirm the topic's settings (R21), and the generation of the
    /// log that it was planned for. A truncation starts a new generation.
    pub(crate) pending: Option<(PendingCleanup, u64)>,
}

impl CompactionCheck {
    /// Forgets all plans, so that the log is examined again.
    pub(crate) fn reset(&mut self) {
        self.inputs = None;
        self.next = None;
        self.pending = None;
    }

    /// When the replica has to check again.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        match self.pending {
            Some((pass, _)) => Some(pass.next_check),
            None => self.next,
        }
    }
}

/// The result of a check for compaction.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CompactionPlan {
    /// Compact the log now, up to this offset at most.
    pub(crate) up_to: Option<Offset>,
    /// If no pass is due: the delay until one may be.
    pub(crate) next: Option<Duration>,
}

/// Decides whether to compact a log, and how far.
///
/// A log that is not clean up to the tombstone horizon is always compacted up to there, whatever the settings are. Any
/// other log must belong to a compacted topic. It is due if its dirty ratio is high enough, if its oldest dirty record
/// has reached `max.compaction.lag.ms`, or if it has tombstones that may be removed. If `now` is `None`, every record
/// counts as new.
pub(crate) fn plan_pass(
    segments: &[SegmentSummary],
    compacted: Compacted,
    horizon: Offset,
    settings: &TopicSettings,
    now: Option<Timestamp>,
) -> CompactionPlan {
    let clean_end = compacted.clean_end;
    let Some((active, closed_segments)) = segments.split_last() else {
        return CompactionPlan {
            up_to: None,
            next: None,
        };
    };

    if clean_end < horizon {
        // Stop at the horizon. The other replicas may have compacted only that far, and the settings may protect later
        // records.
        let up_to = if is_injected(Bug::CompactPastHorizon) {
            active.base
        } else {
            horizon
        };
        return CompactionPlan {
            up_to: Some(up_to),
            next: None,
        };
    }

    let age = |segment: &SegmentSummary| {
        let millis = segment
            .newest
            .zip(now)
            .map_or(0, |(newest, now)| now.millis() - newest.millis());
        u64::try_from(millis).unwrap_or(0)
    };

    let bases = closed_segments.iter().skip(1).map(|next| next.base);
    let ends = bases.chain([active.base]);
    let mut total_bytes = 0;
    let mut dirty_segments = Vec::new();
    for (segment, end) in closed_segments.iter().zip(ends) {
        total_bytes += segment.size;
        if end > clean_end && segment.size > 0 {
            dirty_segments.push((segment, end));
        }
    }

    // The first segment that is younger than `min.compaction.lag.ms` must wait, and so must all later ones.
    let first_young = dirty_segments
        .iter()
        .position(|(segment, _)| age(segment) < settings.min_compaction_lag_ms);
    let ready_segments = &dirty_segments[..first_young.unwrap_or(dirty_segments.len())];
    let ready_bytes: u64 = ready_segments.iter().map(|(segment, _)| segment.size).sum();
    let oldest_age = ready_segments.first().map(|(segment, _)| age(segment));

    let is_dirty_enough = u128::from(ready_bytes) * 1_000_000
        >= u128::from(total_bytes) * u128::from(settings.min_dirty_ratio.0);
    let is_overdue = oldest_age.is_some_and(|age| age >= settings.max_compaction_lag_ms);
    let has_old_tombstones = compacted.tombstones > 0 && horizon.min(clean_end) > compacted.horizon;
    let up_to = match ready_segments.last() {
        Some((_, end)) if is_dirty_enough || is_overdue => Some(*end),
        _ => has_old_tombstones.then_some(clean_end),
    };
    if up_to.is_some() {
        return CompactionPlan { up_to, next: None };
    }

    let time_until = |lag_ms: u64, age: u64| {
        let delay = Duration::from_millis(lag_ms.saturating_sub(age) + 1);
        // Without the time, the records may be much older than they count.
        if now.is_some() {
            delay
        } else {
            delay.min(CHECK_INTERVAL)
        }
    };
    let until_min_lag = first_young
        .map(|index| time_until(settings.min_compaction_lag_ms, age(dirty_segments[index].0)));
    let until_max_lag = oldest_age.map(|age| time_until(settings.max_compaction_lag_ms, age));
    CompactionPlan {
        up_to: None,
        next: until_min_lag.into_iter().chain(until_max_lag).min(),
    }
}
