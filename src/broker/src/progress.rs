//! Detects stalls of the node, such as those caused by a hung disk or a bug. Other threads still respond to heartbeats and
//! probes during a stall, and must not report the node as healthy.
//!
//! The replica loop runs regularly even when it is idle, and records the time of each *turn* (one iteration). The
//! metadata log reports how long its current write has taken, because the node cannot follow the cluster's decisions
//! while that write is stuck. Slow flushes are not stalls: they get the replica removed from the ISR instead (R6).

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use tokio::runtime::Handle;
use tracing::{error, info};

use crate::clock::Clock;

/// How often [`Progress::log_stalls`] checks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Tracks when the node last made progress. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Progress {
    clock: Clock,
    /// When the replica loop last made progress, in nanoseconds of `clock`.
    replica_loop_nanos: Arc<AtomicU64>,
    replica_loop_runtime: Arc<OnceLock<Handle>>,
    /// See [`Self::set_disk_wait`]; `u64::MAX` if nothing waits.
    disk_nanos: Arc<AtomicU64>,
    quorum: QuorumHandle,
    /// How long a metadata write may take before it counts as a stall, which allows for a slow disk.
    metadata_write_max: Duration,
    recovery: Arc<OpenedCount>,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// The number of logs that recovery has opened at startup.
#[derive(Default)]
struct OpenedCount {
    opened: AtomicUsize,
    all: AtomicUsize,
    /// When it was last logged, in whole seconds of the clock.
    logged_at: AtomicU64,
}

/// The part of the node that has gone the longest without progress. Only a long stall indicates a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stall {
    what: &'static str,
    pub(crate) duration: Duration,
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, duration } = self;
        let ms = duration.as_millis();
        write!(f, "{what} for {ms} ms; check whether the disk is hanging")
    }
}

impl Progress {
    /// The replica loop does not count as stalled before its first [`Self::record`], because log recovery can take long.
    pub(crate) fn new(clock: Clock, quorum: QuorumHandle, metadata_write_max: Duration) -> Self {
        Self {
            clock,
            replica_loop_nanos: Arc::new(AtomicU64::new(u64::MAX)),
            replica_loop_runtime: Arc::default(),
            disk_nanos: Arc::new(AtomicU64::new(u64::MAX)),
            quorum,
            metadata_write_max,
            recovery: Arc::default(),
        }
    }

    pub(crate) fn begin_recovery(&self, logs: usize) {
        self.recovery.all.store(logs, Ordering::Relaxed);
    }

    /// Counts a recovered log, and logs the progress once a second.
    pub(crate) fn on_log_opened(&self) {
        self.recovery.opened.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.now().as_secs();
        let logged_at = self.recovery.logged_at.swap(now, Ordering::Relaxed);
        if logged_at != now && logged_at != 0 {
            info!("{}", self.recovery());
        }
    }

    /// Describes the progress of log recovery for operators.
    pub(crate) fn recovery(&self) -> String {
        let load = |count: &AtomicUsize| count.load(Ordering::Relaxed);
        let open_count = load(&self.recovery.opened);
        let total = load(&self.recovery.all);
        format!("recovering the logs: {open_count} of {total} partitions")
    }

    /// Whether the node is still recovering its logs.
    pub(crate) fn is_recovering(&self) -> bool {
        self.replica_loop_nanos.load(Ordering::Relaxed) == u64::MAX
    }

    /// Records that the replica loop has finished a turn, or has made progress within a long turn.
    pub(crate) fn record(&self) {
        self.record_at(self.clock.now());
    }

    /// [`Self::record`] for a caller that has just read the clock.
    pub(crate) fn record_at(&self, now: Duration) {
        self.replica_loop_nanos.store(nanos(now), Ordering::Relaxed);
    }

    /// Sets when the wait for the disk began: replicas have been syncing files on other threads since then, and none of
    /// them has finished. `None` if no replica is doing that.
    pub(crate) fn set_disk_wait(&self, since: Option<Duration>) {
        let started = since.map_or(u64::MAX, nanos);
        self.disk_nanos.store(started, Ordering::Relaxed);
    }

    /// Stores the replica loop's runtime when the loop starts.
    pub(crate) fn set_replica_loop_runtime(&self, runtime: Handle) {
        self.replica_loop_runtime.get_or_init(|| runtime);
    }

    /// How long the replica loop's thread has been working instead of waiting for messages.
    pub(crate) fn replica_loop_busy_time(&self) -> Duration {
        let runtime = self.replica_loop_runtime.get();
        runtime.map_or(Duration::ZERO, |runtime| {
            runtime.metrics().worker_total_busy_duration(0)
        })
    }

    /// The replica loop's runtime, unless the loop has not started yet or is stalled.
    pub(crate) fn running_replica_loop(&self) -> Option<&Handle> {
        let is_running = self.since(&self.replica_loop_nanos) < Duration::from_secs(1);
        if is_running {
            self.replica_loop_runtime.get()
        } else {
            None
        }
    }

    fn since(&self, nanos: &AtomicU64) -> Duration {
        let at = Duration::from_nanos(nanos.load(Ordering::Relaxed));
        self.clock.now().saturating_sub(at)
    }

    /// The longest current stall. A few milliseconds are normal.
    pub(crate) fn stall(&self) -> Stall {
        let write_stall = self.quorum.write_stall();
        if write_stall > self.metadata_write_max {
            return Stall {
                what: "a write to the metadata log has not finished",
                duration: write_stall,
            };
        }

        let replica_loop = self.since(&self.replica_loop_nanos);
        let disk = self.since(&self.disk_nanos);
        let what = if replica_loop >= disk {
            "the thread that owns this node's partitions has not responded"
        } else {
            "the disk has not finished changing a log"
        };
        Stall {
            what,
            duration: replica_loop.max(disk),
        }
    }

    /// Logs when the node has been blocked for `limit`, and when it runs again.
    pub(crate) async fn log_stalls(self, limit: Duration) {
        let mut check = aligned_interval(CHECK_INTERVAL);
        let mut is_stalled = false;
        loop {
            check.tick().await;
            let stall = self.stall();
            if !is_stalled && stall.duration > limit {
                error!(why = %stall, "this node is blocked, so the controller will fence it and other nodes \
                     will take over its partitions");
            } else if is_stalled && stall.duration <= limit {
                info!("this node is no longer blocked");
            }
            is_stalled = stall.duration > limit;
        }
    }
}
