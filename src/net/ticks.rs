//! Timers that fire together. At rest, waking a thread costs more than the work that it is woken for.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Ticks at once, and then at each multiple of `period` on the wall clock, which it reads only now. So all timers whose
/// periods are multiples of 50 ms share their wake-ups with the pulses (M27). Missed ticks are skipped.
///
/// # Panics
/// If `period` is zero.
pub fn aligned_interval(period: Duration) -> Interval {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH);
    let late = wall.unwrap_or_default().as_nanos() % period.as_nanos();
    let now = Instant::now();
    let previous = now.checked_sub(Duration::from_nanos(u64::try_from(late).unwrap_or(0)));
    let mut ticks = interval_at(previous.unwrap_or(now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
