//! Remembers how long the latest flushes took, so that a finding can name a slow disk (R6).

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

/// The number of flushes that are remembered.
const MAX_SAMPLES: usize = 15;
/// The number of flushes below which a single slow one could decide the result.
const MIN_SAMPLES: usize = 3;
/// Older flushes say nothing about the disk's current state.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The end and the duration of each of the latest group commits, oldest first.
#[derive(Default)]
pub(crate) struct FlushTimes(Mutex<VecDeque<(Duration, Duration)>>);

impl FlushTimes {
    pub(crate) fn add(&self, now: Duration, duration: Duration) {
        let mut samples = self.0.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back((now, duration));
    }

    /// The median duration. `None` if there were too few flushes in the last minute.
    pub(crate) fn median(&self, now: Duration) -> Option<Duration> {
        let samples = self.0.lock().clone().into_iter();
        let recent = samples.filter(|(end, _)| now.saturating_sub(*end) < MAX_AGE);
        let mut durations: Vec<_> = recent.map(|(_, duration)| duration).collect();
        durations.sort_unstable();
        (durations.len() >= MIN_SAMPLES).then(|| durations[durations.len() / 2])
    }
}
