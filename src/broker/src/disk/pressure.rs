//! Throttles producers while the disk is almost full (R19), which gives retention and operators time to free space before
//! the node starts rejecting records.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// Writes are throttled to the rate at which the remaining space would last this long.
const MIN_TIME_TO_FILL: Duration = Duration::from_secs(10);

/// The longest delay of one produce request.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct DiskPressure {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The bytes that remain for records; `None` while there is enough space.
    left: Option<u64>,
    /// When the next batch may be appended.
    next: Option<Instant>,
}

impl DiskPressure {
    /// Sets the bytes that remain for records; `None` if there is enough space.
    pub(crate) fn set_left(&self, left: Option<u64>) {
        self.state.lock().left = left;
    }

    /// Waits until a batch of this size may be appended.
    pub(crate) async fn wait(&self, bytes: usize) {
        if let Some(until) = self.reserve(bytes, Instant::now()) {
            sleep_until(until).await;
        }
    }

    /// Returns when this batch may be appended, and delays the next batch accordingly. `None` if there is enough space.
    fn reserve(&self, bytes: usize, now: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        let remaining = state.left?;
        let start = state.next.map_or(now, |next| next.max(now));
        let fraction_of_remaining = (bytes as f64 / remaining.max(1) as f64).min(1.0);
        let delay = MIN_TIME_TO_FILL.mul_f64(fraction_of_remaining);
        let latest = now + PAUSE_MAX;
        state.next = Some((start + delay).min(latest));
        Some(start.min(latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn produces_share_what_is_left_and_none_waits_long() {
        let pressure = DiskPressure::default();
        let begun = Instant::now();
        assert_eq!(pressure.reserve(1 << 20, begun), None);
        pressure.set_left(Some(100 << 20));
        let waits = [0, 100, 200].map(Duration::from_millis);
        for wait in waits {
            assert_eq!(pressure.reserve(1 << 20, begun), Some(begun + wait));
        }
        pressure.set_left(Some(0));
        assert!(pressure.reserve(1, begun).is_some());
        assert_eq!(pressure.reserve(1, begun), Some(begun + PAUSE_MAX));
        pressure.set_left(None);
        assert_eq!(pressure.reserve(1, begun), None);
    }
}
