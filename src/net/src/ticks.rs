//! Timers that fire together. On an idle node, waking a thread costs more than the work that the thread then does.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Creates an interval that ticks immediately, and then at each multiple of `period` on the wall clock. All timers whose
/// periods are multiples of 50 ms therefore wake up together with the timer for the heartbeats between nodes (M27).
///
/// The wall clock is read only once. Missed ticks are skipped.
///
/// # Panics
/// If `period` is zero.
pub fn aligned_interval(period: Duration) -> Interval {
    let wall_time = SystemTime::now().duration_since(UNIX_EPOCH);
    let phase = wall_time.unwrap_or_default().as_nanos() % period.as_nanos();
    let now = Instant::now();
    let previous_multiple =
        now.checked_sub(Duration::from_nanos(u64::try_from(phase).unwrap_or(0)));

    let mut ticks = interval_at(previous_multiple.unwrap_or(now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
