//! The settings of a queue.

use std::time::Duration;

/// How long a record waits after a failed delivery (KIP-1395).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReleaseBackoff {
    /// It can be delivered again at once.
    #[default]
    Off,
    /// It always waits this long.
    Fixed(Duration),
    /// The wait doubles with each failure.
    Exponential {
        /// The wait after the first failure.
        initial: Duration,
        /// The longest wait.
        max: Duration,
    },
}

impl ReleaseBackoff {
    /// The wait after this many failures, counted from 1.
    pub(super) fn after(self, failures: u16) -> Duration {
        match self {
            Self::Off => Duration::ZERO,
            Self::Fixed(wait) => wait,
            Self::Exponential { initial, max } => {
                let factor = 2_u32.saturating_pow(failures.saturating_sub(1).into());
                initial.saturating_mul(factor).min(max)
            }
        }
    }
}

/// The settings of a queue. They may change at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueSettings {
    /// How long a worker may keep a record without acknowledging or renewing it (Q5).
    pub lock_duration: Duration,
    /// The maximum number of locked records in one partition (Q5).
    pub max_locks: usize,
    /// A record is given up after this many failed deliveries (Q6).
    pub delivery_limit: u16,
    /// How long a record waits after a failed delivery (Q6).
    pub backoff: ReleaseBackoff,
    /// Whether a record waits until all earlier records with its key are done (Q7).
    pub has_key_order: bool,
}

impl Default for QueueSettings {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            lock_duration: Duration::from_secs(30),
            max_locks: 2_000,
            delivery_limit: 5,
            backoff: ReleaseBackoff::Off,
            has_key_order: false,
        }
    }
}
