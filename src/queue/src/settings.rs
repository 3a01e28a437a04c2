//! The settings of a queue.

use std::time::Duration;

use quorate_config::{BackoffMode, GroupSettings};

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
    pub(crate) fn after(self, failures: u16) -> Duration {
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
    /// Whether a record that is given up stays open until it has been written to a dead-letter topic (Q10).
    pub has_dead_letters: bool,
}

impl From<&GroupSettings> for QueueSettings {
    fn from(settings: &GroupSettings) -> Self {
        Self {
            lock_duration: settings.lock_duration,
            max_locks: settings.max_locks as usize,
            delivery_limit: u16::try_from(settings.delivery_limit).unwrap_or(u16::MAX),
            backoff: match settings.backoff_mode {
                BackoffMode::Off => ReleaseBackoff::Off,
                BackoffMode::Fixed => ReleaseBackoff::Fixed(settings.backoff),
                BackoffMode::Exponential => ReleaseBackoff::Exponential {
                    initial: settings.backoff,
                    max: settings.max_backoff,
                },
            },
            has_key_order: settings.has_key_order,
            has_dead_letters: settings.dead_letter_topic.is_some(),
        }
    }
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self::from(&GroupSettings::default())
    }
}
