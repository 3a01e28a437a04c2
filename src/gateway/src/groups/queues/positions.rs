//! Computes where a queue starts in a partition in which it has no state yet (Q15).

use std::time::Duration;

use quorate_metadata::{CommittedOffset, CommittedPosition};
use quorate_replication::ReadView;
use quorate_types::{LeaderEpoch, Offset, Timestamp};

/// The position of a queue that has no state yet, as far as it is known without a search by time. `common_end` is
/// [`ReadView::common_end`].
pub(super) fn known_position(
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
pub(super) fn time_before(now: Timestamp, age: Duration) -> Timestamp {
    let age = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
    Timestamp::from_millis(now.millis().saturating_sub(age).max(0))
}
