//! The pauses between the retries of a request.

use std::time::Duration;

use rand::RngExt;
use tokio::time::Instant;

const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// The backoff starts over after an attempt that lasted this long. Such attempts cannot flood a node, and a node that
/// was unresponsive often refuses the first requests after its return and is ready a few milliseconds later.
const SLOW_ATTEMPT: Duration = Duration::from_millis(500);

/// Exponential backoff from 10 to 250 ms.
#[derive(Debug)]
pub(crate) struct Backoff {
    pause: Duration,
    /// When the last pause ends, which is the start of the current attempt.
    retry_at: Instant,
    has_jitter: bool,
}

impl Backoff {
    /// Creates a backoff that shortens each pause by up to half at random, so that clients do not all retry at once.
    pub(crate) fn new() -> Self {
        Self {
            has_jitter: true,
            ..Self::without_jitter()
        }
    }

    /// Creates a backoff for the task of one partition. Partitions that retry at the same time share one attempt to open
    /// the stream to their leader.
    pub(crate) fn without_jitter() -> Self {
        Self {
            pause: MIN_BACKOFF,
            retry_at: Instant::now(),
            has_jitter: false,
        }
    }

    /// Returns the pause after an attempt that has just failed.
    pub(crate) fn next(&mut self) -> Duration {
        if self.retry_at.elapsed() >= SLOW_ATTEMPT {
            self.reset();
        }

        let mut pause = self.pause;
        self.pause = (pause * 2).min(MAX_BACKOFF);
        if self.has_jitter {
            pause = pause.mul_f64(rand::rng().random_range(0.5..1.0));
        }
        self.retry_at = Instant::now() + pause;
        pause
    }

    /// Starts over with the shortest pause.
    pub(crate) fn reset(&mut self) {
        self.pause = MIN_BACKOFF;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// The pauses after attempts that fail after these times, all in milliseconds.
    async fn pauses(attempts: &[u64]) -> Vec<u128> {
        let mut backoff = Backoff::without_jitter();
        let mut pauses = Vec::new();
        for attempt in attempts {
            sleep(Duration::from_millis(*attempt)).await;
            let pause = backoff.next();
            pauses.push(pause.as_millis());
            sleep(pause).await;
        }
        pauses
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_double_up_to_the_maximum() {
        assert_eq!(pauses(&[400; 7]).await, [10, 20, 40, 80, 160, 250, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_after_a_long_silence_is_retried_soon() {
        let attempts = [1, 1, 1_000, 1_000, 1_000, 1];
        assert_eq!(pauses(&attempts).await, [10, 20, 10, 10, 10, 20]);
    }
}
