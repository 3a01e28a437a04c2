//! The process's two clocks: monotonic time for every decision, wall time for timestamps.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_types::Timestamp;

/// Monotonic time since the start of the node, as pulses count it; the pure replication code takes time in this form.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn since(start: Instant) -> Self {
        Self { start }
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    pub(crate) fn wall() -> Timestamp {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Timestamp::from_millis(millis(since))
    }
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// The time at which the last answered heartbeat was *sent*: the session with the controller runs from
/// then. Also what the controller says of the time.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControllerContact {
    nanos: Arc<AtomicU64>,
    /// Milliseconds by which the cluster's time is ahead of this process's monotonic clock; 0 if it is unknown.
    cluster_ahead: Arc<AtomicI64>,
}

impl ControllerContact {
    pub(crate) fn record(&self, sent: Duration) {
        let nanos = u64::try_from(sent.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_max(nanos, Ordering::AcqRel);
    }

    pub(crate) fn last(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Ordering::Acquire))
    }

    pub(crate) fn set_cluster_time(&self, now: Duration, cluster_time: Option<Timestamp>) {
        // A new controller does not know the clocks yet.
        if let Some(time) = cluster_time {
            let ahead = time.millis() - millis(now);
            self.cluster_ahead.store(ahead, Ordering::Release);
        }
    }

    /// The middle one of the brokers' wall clocks, as the controller last knew them (R15).
    pub(crate) fn cluster_time(&self, now: Duration) -> Option<Timestamp> {
        let ahead = self.cluster_ahead.load(Ordering::Acquire);
        (ahead != 0).then(|| Timestamp::from_millis(ahead + millis(now)))
    }
}
