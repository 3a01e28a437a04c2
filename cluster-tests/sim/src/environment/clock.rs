//! Each node's clocks: the monotonic clock drifts, the wall clock jumps.

use quorate_types::Timestamp;
use std::time::Duration;

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn us(micros: u64) -> Duration {
    Duration::from_micros(micros)
}

/// What a correct wall clock shows at the simulated time `world`.
pub(crate) fn true_time(world: Duration) -> Timestamp {
    Timestamp::from_millis(1_000_000 + world.as_millis() as i64)
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeClock {
    /// Drift of the monotonic clock against simulated time, in parts per thousand.
    fast: i64,
    /// The monotonic time at which the run began.
    start: Duration,
    /// Error of the wall clock, in milliseconds.
    pub(crate) wall_off: i64,
}

impl NodeClock {
    pub(crate) fn new(fast: i64, start: Duration) -> Self {
        Self {
            fast,
            start,
            wall_off: 0,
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
        let millis = true_time(world).millis() + self.wall_off;
        Timestamp::from_millis(millis.max(0))
    }
}
