//! Detects that something blocks the node, such as a hanging disk or a bug. Other threads still answer
//! heartbeats and probes then, and must not report a healthy node.
//!
//! The replica loop runs its loop every few milliseconds, even without work, and notes the time in each turn.
//! The metadata log reports how long its current write has taken: without that log the node does not
//! learn what the cluster decides. Slow flushes have a rule of their own (R6).

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use tokio::runtime::Handle;
use tracing::{error, info};

use crate::clock::Clock;

/// How often [`Progress::log_stalls`] looks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Knows when the node last made progress. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Progress {
    clock: Clock,
    /// When the replica loop last made progress, in nanoseconds of `clock`.
    replica_loop_nanos: Arc<AtomicU64>,
    replica_loop_runtime: Arc<OnceLock<Handle>>,
    /// See [`Self::set_disk_wait`]; `u64::MAX` if nothing waits.
    disk_nanos: Arc<AtomicU64>,
    quorum: QuorumHandle,
    /// A metadata write may take this long before it counts as a stall: a disk may be slow.
    metadata_write_max: Duration,
    recovery: Arc<OpenedCount>,
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// How many logs the start of the node has opened.
#[derive(Default)]
struct OpenedCount {
    opened: AtomicUsize,
    all: AtomicUsize,
    /// When it was last logged, in whole seconds of the clock.
    logged_at: AtomicU64,
}

/// The part of the node that has gone longest without progress. Only a long stall means trouble.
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
    /// The replica loop cannot stall before its first [`Self::record`]: until then it recovers the logs, which
    /// may take long.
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

    /// Another log is open. Logs the progress once a second.
    pub(crate) fn on_log_opened(&self) {
        self.recovery.opened.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.now().as_secs();
        let before = self.recovery.logged_at.swap(now, Ordering::Relaxed);
        if before != now && before != 0 {
            info!("{}", self.recovery());
        }
    }

    /// For people who wait for the node.
    pub(crate) fn recovery(&self) -> String {
        let load = |count: &AtomicUsize| count.load(Ordering::Relaxed);
        let (opened, all) = (load(&self.recovery.opened), load(&self.recovery.all));
        format!("recovering the logs: {opened} of {all} partitions")
    }

    /// Whether the start of the node still opens logs.
    pub(crate) fn is_recovering(&self) -> bool {
        self.replica_loop_nanos.load(Ordering::Relaxed) == u64::MAX
    }

    /// Notes that the replica loop has finished a turn of its loop, or one step of a long turn.
    pub(crate) fn record(&self) {
        self.record_at(self.clock.now());
    }

    /// [`Self::record`] for a caller that has just read the clock.
    pub(crate) fn record_at(&self, now: Duration) {
        self.replica_loop_nanos.store(nanos(now), Ordering::Relaxed);
    }

    /// Since when replicas have waited for the disk on other threads, and none of them has got on.
    pub(crate) fn set_disk_wait(&self, since: Option<Duration>) {
        let started = since.map_or(u64::MAX, nanos);
        self.disk_nanos.store(started, Ordering::Relaxed);
    }

    /// The replica loop begins to run.
    pub(crate) fn set_replica_loop_runtime(&self, runtime: Handle) {
        self.replica_loop_runtime.get_or_init(|| runtime);
    }

    /// The replica loop's runtime, unless the replica loop has not begun to run, or stands still.
    pub(crate) fn running_replica_loop(&self) -> Option<&Handle> {
        let is_running = self.since(&self.replica_loop_nanos) < Duration::from_secs(1);
        self.replica_loop_runtime.get().filter(|_| is_running)
    }

    fn since(&self, nanos: &AtomicU64) -> Duration {
        let at = Duration::from_nanos(nanos.load(Ordering::Relaxed));
        self.clock.now().saturating_sub(at)
    }

    /// How long nothing has moved. Some milliseconds are normal.
    pub(crate) fn stall(&self) -> Stall {
        let writing = self.quorum.write_stall();
        if writing > self.metadata_write_max {
            return Stall {
                what: "a write to the metadata log has not finished",
                duration: writing,
            };
        }
        let (replica_loop, disk) = (
            self.since(&self.replica_loop_nanos),
            self.since(&self.disk_nanos),
        );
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
        let mut stalled = false;
        loop {
            check.tick().await;
            let stall = self.stall();
            if !stalled && stall.duration > limit {
                error!(why = %stall, "this node is blocked, so the controller will fence it and other nodes \
                     will take over its partitions");
            } else if stalled && stall.duration <= limit {
                info!("this node is no longer blocked");
            }
            stalled = stall.duration > limit;
        }
    }
}
