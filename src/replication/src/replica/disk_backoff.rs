//! The delay before a replica uses its log again after repeated disk failures (R13).

use std::time::Duration;

/// An exponential backoff. It is needed because a replica that keeps returning and failing again forces a new leader
/// epoch on the partition each time.
#[derive(Debug, Default)]
pub(crate) struct DiskBackoff {
    failures: u32,
    until: Duration,
}

/// The delay after the second failure. There is none after the first, and each further failure doubles it.
const BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// After this long without a failure, the backoff starts over.
const RESET_AFTER: Duration = Duration::from_secs(60);

impl DiskBackoff {
    pub(crate) fn on_failure(&mut self, now: Duration) {
        if now > self.until + RESET_AFTER {
            self.failures = 0;
        }

        let wait = match self.failures {
            0 => Duration::ZERO,
            failures => {
                let doublings = (failures - 1).min(5);
                (BACKOFF * (1 << doublings)).min(MAX_BACKOFF)
            }
        };

        self.failures += 1;
        self.until = now + wait;
    }

    pub(crate) fn is_over(&self, now: Duration) -> bool {
        now >= self.until
    }
}
