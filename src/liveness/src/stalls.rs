//! Measures for how long this process has recently been unable to run (OPS-49).
//!
//! A node measures its own timer, because a gap between another node's pulses could be the fault of either node or of the
//! network. Stalls only inform operators, and never affect fencing.

use std::collections::VecDeque;
use std::time::Duration;

/// The time for which a stall counts as recent.
pub const STALL_WINDOW: Duration = Duration::from_secs(30);
/// Shorter delays are normal on a busy machine.
const MIN_STALL: Duration = Duration::from_millis(100);
/// A longer stall counts as this long, so that a single pause does not look like a lasting problem.
const MAX_STALL: Duration = Duration::from_secs(1);

/// The end and the length of each recent stall. There are at most 300, because they do not overlap.
#[derive(Debug, Default)]
pub(crate) struct Stalls(VecDeque<(Duration, Duration)>);

impl Stalls {
    /// Records that the timer has fired `delay` too late.
    pub(crate) fn on_tick(&mut self, delay: Duration, now: Duration) {
        while self
            .0
            .front()
            .is_some_and(|(end, _)| *end + STALL_WINDOW < now)
        {
            self.0.pop_front();
        }
        if delay >= MIN_STALL {
            self.0.push_back((now, delay.min(MAX_STALL)));
        }
    }

    /// The total length of the stalls within [`STALL_WINDOW`] before the last tick.
    pub(crate) fn total(&self) -> Duration {
        self.0.iter().map(|(_, length)| *length).sum()
    }
}
