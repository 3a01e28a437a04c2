//! A replica removes records because of a topic's settings only after the controller has confirmed these settings
//! (R21).
//!
//! The replica's image may be old, and removal is final. So the replica first decides what to remove, then waits for an
//! image that is known to have been up to date at some time after that decision. It proceeds only if that image has the
//! same settings.

use std::time::Duration;

use quorate_config::TopicSettings;
use quorate_types::{Bug, Offset, TopicId, is_injected};

use crate::events::{Context, Timing};

/// The maximum interval between checks. The interval grows to this value while the controller is unreachable.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A decision to compact or delete the records below an offset, which waits for confirmation. The owner must drop it
/// when the settings that it depends on change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingCleanup {
    pub(crate) end: Offset,
    decided_at: Duration,
    /// How much older than the decision a confirmation may be.
    tolerance: Duration,
    /// When to check again, unless another event arrives first.
    pub(crate) next_check: Duration,
}

impl PendingCleanup {
    pub(crate) fn new(end: Offset, now: Duration) -> Self {
        Self {
            end,
            decided_at: now,
            tolerance: Duration::ZERO,
            next_check: now,
        }
    }

    /// Also accepts a confirmation from up to `tolerance` before the decision, so that there is usually no wait.
    pub(crate) fn with_tolerance(self, tolerance: Duration) -> Self {
        Self { tolerance, ..self }
    }

    /// Returns whether the topic still had `settings` at some time after the decision. If not, schedules the next
    /// check.
    pub(crate) fn confirm(
        &mut self,
        cx: &Context<'_>,
        topic_id: TopicId,
        settings: &TopicSettings,
        timing: &Timing,
    ) -> bool {
        let waiting_time = cx.now.saturating_sub(self.decided_at);
        let interval = waiting_time.max(timing.heartbeat_interval / 2);
        self.next_check = cx.now + interval.min(MAX_CHECK_INTERVAL);

        let is_confirmed = cx.confirmed_image.is_some_and(|confirmation| {
            let topic = confirmation.image.topic(topic_id);
            confirmation.as_of + self.tolerance >= self.decided_at
                && topic.is_some_and(|topic| topic.settings == *settings)
        });
        is_confirmed || is_injected(Bug::UnconfirmedSettings)
    }
}
