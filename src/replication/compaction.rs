//! Decides when a log is compacted (R20).

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_log::{Compacted, SegmentSummary};
use quorate_types::{Bug, Offset, Timestamp, is_injected};

use crate::confirmation::PendingCleanup;

/// When to compact a log again.
#[derive(Debug, Default)]
pub(crate) struct CompactionCheck {
    /// A pass has not ended yet.
    pub(crate) is_running: bool,
    /// How far the log can be compacted, how far it is, and the tombstone horizon, at the last look. If they change, another
    /// look is due.
    pub(crate) seen: Option<(Option<Offset>, Offset, Offset)>,
    pub(crate) next: Option<Duration>,
    /// How far the last pass was to come.
    pub(crate) wanted: Offset,
    /// The next pass while it waits for confirmation (R21), and the generation of the log that it was planned for.
    pub(crate) pending: Option<(PendingCleanup, u64)>,
}

impl CompactionCheck {
    /// Forgets all plans, so that the log is examined again.
    pub(crate) fn reset(&mut self) {
        self.seen = None;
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

/// What a look has found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Due {
    /// Compact the log now, up to this offset at most.
    pub(crate) up_to: Option<Offset>,
    /// Otherwise, look again after this time.
    pub(crate) next: Option<Duration>,
}

/// Whether to compact a log: because enough of it is new, because the oldest new record is too old, because the other
/// replicas are ahead, or to remove tombstones. A log that is behind the horizon is due up to the horizon whatever the settings
/// are. Any other log must belong to a compacted topic.
pub(crate) fn find_due(
    segments: &[SegmentSummary],
    compacted: Compacted,
    horizon: Offset,
    settings: &TopicSettings,
    now: Timestamp,
) -> Due {
    let clean_end = compacted.clean_end;
    let Some((active, closed)) = segments.split_last() else {
        return Due {
            up_to: None,
            next: None,
        };
    };
    if clean_end < horizon {
        // The other replicas have compacted only this far. The settings may protect everything after it.
        let up_to = if is_injected(Bug::CompactPastHorizon) {
            active.base
        } else {
            horizon
        };
        return Due {
            up_to: Some(up_to),
            next: None,
        };
    }

    let age = |segment: &SegmentSummary| {
        let millis = segment
            .newest
            .map_or(0, |newest| now.millis() - newest.millis());
        u64::try_from(millis).unwrap_or(0)
    };
    let bases = closed.iter().skip(1).map(|next| next.base);
    let ends = bases.chain([active.base]);
    let mut total = 0;
    let mut dirty = Vec::new();
    for (segment, end) in closed.iter().zip(ends) {
        total += segment.size;
        if end > clean_end && segment.size > 0 {
            dirty.push((segment, end));
        }
    }
    // Younger records wait, and everything after them.
    let is_young = |segment: &SegmentSummary| age(segment) < settings.min_compaction_lag_ms;
    let young = dirty.iter().position(|(segment, _)| is_young(segment));
    let ready = &dirty[..young.unwrap_or(dirty.len())];
    let bytes: u64 = ready.iter().map(|(segment, _)| segment.size).sum();
    let is_worth_it =
        u128::from(bytes) * 1_000_000 >= u128::from(total) * u128::from(settings.min_dirty_ratio.0);
    let oldest = ready.first().map(|(segment, _)| age(segment));
    let is_late = oldest.is_some_and(|age| age >= settings.max_compaction_lag_ms);
    let removes = compacted.tombstones > 0 && horizon.min(clean_end) > compacted.horizon;
    let up_to = match ready.last() {
        Some((_, end)) if is_worth_it || is_late => Some(*end),
        _ => removes.then_some(clean_end),
    };
    let left = |limit: u64, age: u64| Duration::from_millis(limit.saturating_sub(age) + 1);
    let ripens = young.map(|at| left(settings.min_compaction_lag_ms, age(dirty[at].0)));
    let expires = oldest.map(|age| left(settings.max_compaction_lag_ms, age));
    Due {
        up_to,
        next: ripens
            .into_iter()
            .chain(expires)
            .min()
            .filter(|_| up_to.is_none()),
    }
}
