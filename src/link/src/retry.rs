//! Spaces out the attempts of work that fails, and remembers since when it has been failing.

use std::time::Duration;

use crate::source::SourceError;
use crate::status::Problem;

const MIN_DELAY: Duration = Duration::from_millis(100);
const MAX_DELAY: Duration = Duration::from_secs(5);

/// The failures of one piece of work since its last success.
#[derive(Debug, Clone, Default)]
pub(crate) struct Retry {
    /// The time of the first failure, and the last error.
    failure: Option<(Duration, SourceError)>,
    delay: Duration,
    next_at: Duration,
}

impl Retry {
    /// Records a failure. Returns whether it is the first one, or of another kind than the last.
    pub(crate) fn fail(&mut self, error: SourceError, now: Duration) -> bool {
        let previous = self.failure.take();
        let is_new = previous
            .as_ref()
            .is_none_or(|(_, old)| old.kind != error.kind);

        self.failure = Some((previous.map_or(now, |(since, _)| since), error));
        self.delay = (self.delay * 2).clamp(MIN_DELAY, MAX_DELAY);
        self.next_at = now + self.delay;
        is_new
    }

    pub(crate) fn succeed(&mut self) {
        *self = Self::default();
    }

    /// Allows the next attempt at once, because the cause of the failures may be gone.
    pub(crate) fn reset_delay(&mut self) {
        self.delay = Duration::ZERO;
        self.next_at = Duration::ZERO;
    }

    /// The earliest time of the next attempt.
    pub(crate) fn next_at(&self) -> Duration {
        self.next_at
    }

    pub(crate) fn problem(&self, now: Duration) -> Option<Problem> {
        let (since, error) = self.failure.as_ref()?;
        Some(Problem {
            kind: error.kind,
            message: error.message.clone(),
            duration: now.saturating_sub(*since),
        })
    }
}
