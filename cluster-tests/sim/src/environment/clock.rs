//! Each node's clocks: the monotonic clock drifts, the wall clock jumps.

use quorate_types::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::time::Duration;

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

/// Whether one node's wall clock is days or years wrong in the run of a seed, if anything in that run depends on the time.
pub(crate) fn has_wrong_clock(seed: u64) -> bool {
    seed % 7 < 2
}

/// The next error of that clock in milliseconds. It is sometimes right, so that it can jump later.
pub(crate) fn draw_clock_error(rng: &mut StdRng) -> i64 {
    let days = [-3_650, -30, -2, 0, 0, 2, 30, 30, 3_650].choose(rng);
    days.expect("there are errors to choose from") * 86_400_000
}

/// What a correct wall clock shows at the simulated time `world`.
pub(crate) fn true_time(world: Duration) -> Timestamp {
    Timestamp::from_millis(START_MS + world.as_millis() as i64)
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeClock {
    /// Drift of the monotonic clock against simulated time, in parts per thousand.
    fast: i64,
    /// The monotonic time at which the run began.
    start: Duration,
    /// Error of the wall clock, in milliseconds.
    pub(crate) wall_error_ms: i64,
}

impl NodeClock {
    pub(crate) fn new(fast: i64, start: Duration) -> Self {
        Self {
            fast,
            start,
            wall_error_ms: 0,
        }
    }

    /// The monotonic time at the simulated time `world`.
    pub(crate) fn now(&self, world: Duration) -> Duration {
        let micros = world.as_micros() as i64;
        self.start + Duration::from_micros((micros + micros * self.fast / 1_000) as u64)
    }

    /// Simulated time until the monotonic clock shows `at`; zero if that has passed.
    pub(crate) fn until(&self, world: Duration, at: Duration) -> Duration {
        let left = at.saturating_sub(self.now(world)).as_micros() as i64;
        Duration::from_micros((left * 1_000 / (1_000 + self.fast)) as u64)
    }

    pub(crate) fn wall(&self, world: Duration) -> Timestamp {
        let millis = true_time(world).millis() + self.wall_error_ms;
        Timestamp::from_millis(millis)
    }
}
