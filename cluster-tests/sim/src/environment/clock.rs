//! Each node's clocks: the monotonic clock drifts, the wall clock jumps.

use std::time::Duration;

use quorate_types::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn us(micros: u64) -> Duration {
    Duration::from_micros(micros)
}

/// What a correct wall clock shows when a run begins.
const START_MS: i64 = 1_700_000_000_000;
/// A timestamp from a quarter of an hour before the run.
pub(crate) const BEFORE_START: Timestamp = Timestamp::from_millis(START_MS - 900_000);

/// Whether one node's wall clock is off by days or years in the run of a seed. This applies only to runs that depend on
/// the time.
pub(crate) fn has_wrong_clock(seed: u64) -> bool {
    seed % 7 < 2
}

/// Draws the wrong clock's next error, in milliseconds. It is sometimes zero, so that the clock can jump later.
pub(crate) fn draw_clock_error(rng: &mut StdRng) -> i64 {
    let days = [-3_650, -30, -2, 0, 0, 2, 30, 30, 3_650].choose(rng);
    days.expect("there are errors to choose from") * 86_400_000
}

/// What a correct wall clock shows at a simulated time.
pub(crate) fn true_time(simulated_time: Duration) -> Timestamp {
    Timestamp::from_millis(START_MS + simulated_time.as_millis() as i64)
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeClock {
    /// Drift of the monotonic clock against simulated time, in parts per thousand.
    drift: i64,
    /// The monotonic time at which the run began.
    start: Duration,
    /// Error of the wall clock, in milliseconds.
    pub(crate) wall_error_ms: i64,
}

impl NodeClock {
    pub(crate) fn new(drift: i64, start: Duration) -> Self {
        Self {
            drift,
            start,
            wall_error_ms: 0,
        }
    }

    /// What the monotonic clock shows at a simulated time.
    pub(crate) fn now(&self, simulated_time: Duration) -> Duration {
        let micros = simulated_time.as_micros() as i64;
        self.start + Duration::from_micros((micros + micros * self.drift / 1_000) as u64)
    }

    /// The simulated time until the monotonic clock shows `at`, or zero if that has passed.
    pub(crate) fn until(&self, simulated_time: Duration, at: Duration) -> Duration {
        let remaining = at.saturating_sub(self.now(simulated_time)).as_micros() as i64;
        Duration::from_micros((remaining * 1_000 / (1_000 + self.drift)) as u64)
    }

    pub(crate) fn wall(&self, simulated_time: Duration) -> Timestamp {
        let millis = true_time(simulated_time).millis() + self.wall_error_ms;
        Timestamp::from_millis(millis)
    }
}
