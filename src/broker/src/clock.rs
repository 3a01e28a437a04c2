//! The process's two clocks: monotonic time for every decision, wall time for timestamps.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_types::Timestamp;

/// Monotonic time since the node started. Failure detection and the replication code use the same time base.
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

/// The time at which this node *sent* the last heartbeat that the controller responded to, which is when the current
/// session timeout started. Also holds the cluster's time, as reported by the controller.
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
        // A new controller does not know the brokers' clocks yet, so keep the previous offset in that case.
        if let Some(time) = cluster_time {
            let ahead = time.millis() - millis(now);
            self.cluster_ahead.store(ahead, Ordering::Release);
        }
    }

    /// The median of the brokers' wall clocks, extrapolated from the controller's last report (R15).
    pub(crate) fn cluster_time(&self, now: Duration) -> Option<Timestamp> {
        let ahead = self.cluster_ahead.load(Ordering::Acquire);
        (ahead != 0).then(|| Timestamp::from_millis(ahead + millis(now)))
    }
}
