//! Detects stalls of the node, such as those caused by a hung disk or a bug. Other threads still respond to heartbeats and
//! probes during a stall, and must not report the node as healthy.
//!
//! Each replica loop runs regularly even when it is idle, and records the time of each *turn* (one iteration). The
//! metadata log reports how long its current write has taken, because the node cannot follow the cluster's decisions
//! while that write is stuck. Slow flushes are not stalls: they get the replica removed from the ISR instead (R6).

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_net::aligned_interval;
use quorate_quorum::QuorumHandle;
use quorate_types::{Lanes, LoopCount};
use tokio::runtime::Handle;
use tracing::{error, info};

use crate::clock::Clock;

/// How often [`Progress::log_stalls`] checks for a stall.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Tracks when the node last made progress. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Progress {
    clock: Clock,
    /// By the index of their lanes.
    loops: Arc<[Arc<LoopProgress>]>,
    /// When the last disk job of any loop ended, in nanoseconds of `clock`.
    disk_job_nanos: Arc<AtomicU64>,
    quorum: QuorumHandle,
    /// How long a metadata write may take before it counts as a stall, which allows for a slow disk.
    metadata_write_max: Duration,
    recovery: Arc<OpenedCount>,
}

/// The progress of one replica loop. It is written for every event, so it has cache lines of its own.
#[repr(align(128))]
pub(crate) struct LoopProgress {
    clock: Clock,
    /// When the loop last made progress, in nanoseconds of `clock`; `u64::MAX` before its first turn, and while it
    /// is [suspended](Self::suspend).
    progress_nanos: AtomicU64,
    /// See [`Self::set_disk_wait`]; `u64::MAX` if nothing waits.
    disk_wait_nanos: AtomicU64,
    runtime: OnceLock<Handle>,
}

impl LoopProgress {
    /// Records that the loop has finished a turn, or has made progress within a long turn.
    pub(crate) fn record(&self) {
        self.record_at(self.clock.now());
    }

    /// [`Self::record`] for a caller that has just read the clock.
    pub(crate) fn record_at(&self, now: Duration) {
        self.progress_nanos.store(nanos(now), Ordering::Relaxed);
    }

    /// Keeps the loop from counting as stalled until it records progress again. It waits for another loop, or has ended.
    pub(crate) fn suspend(&self) {
        self.progress_nanos.store(u64::MAX, Ordering::Relaxed);
    }

    /// Sets when the wait for the disk began: replicas have been syncing files on other threads since then, and none of
    /// them has finished. `None` if no replica is doing that.
    pub(crate) fn set_disk_wait(&self, since: Option<Duration>) {
        let started = since.map_or(u64::MAX, nanos);
        self.disk_wait_nanos.store(started, Ordering::Relaxed);
    }

    /// Stores the loop's runtime when the loop starts.
    pub(crate) fn set_runtime(&self, runtime: Handle) {
        self.runtime.get_or_init(|| runtime);
    }

    /// How long the loop's thread has been working instead of waiting for messages.
    pub(crate) fn busy_time(&self) -> Duration {
        self.runtime.get().map_or(Duration::ZERO, |runtime| {
            runtime.metrics().worker_total_busy_duration(0)
        })
    }

    /// The loop's runtime, unless the loop has not started yet or is stalled.
    pub(crate) fn running_runtime(&self) -> Option<&Handle> {
        let stall = self
            .clock
            .now()
            .saturating_sub(load_time(&self.progress_nanos));
        if stall < Duration::from_secs(1) {
            self.runtime.get()
        } else {
            None
        }
    }
}

fn load_time(nanos: &AtomicU64) -> Duration {
    Duration::from_nanos(nanos.load(Ordering::Relaxed))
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
    /// A loop does not count as stalled before its first [`LoopProgress::record`], because log recovery can take long.
    pub(crate) fn new(
        clock: Clock,
        loop_count: LoopCount,
        quorum: QuorumHandle,
        metadata_write_max: Duration,
    ) -> Self {
        let new_loop = |_| {
            Arc::new(LoopProgress {
                clock,
                progress_nanos: AtomicU64::new(u64::MAX),
                disk_wait_nanos: AtomicU64::new(u64::MAX),
                runtime: OnceLock::new(),
            })
        };

        Self {
            clock,
            loops: loop_count.loops().map(new_loop).collect(),
            disk_job_nanos: Arc::default(),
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
        let mut loops = self.loops.iter();
        loops.any(|progress| progress.runtime.get().is_none())
    }

    pub(crate) fn of_loop(&self, lanes: Lanes) -> &Arc<LoopProgress> {
        &self.loops[lanes.index()]
    }

    pub(crate) fn on_disk_job_done(&self) {
        let now = nanos(self.clock.now());
        self.disk_job_nanos.fetch_max(now, Ordering::Relaxed);
    }

    /// The earliest of the times that the loops have recorded in a field.
    fn earliest(&self, field: impl Fn(&LoopProgress) -> &AtomicU64) -> Duration {
        let times = self.loops.iter().map(|progress| load_time(field(progress)));
        times.min().unwrap_or(Duration::MAX)
    }

    /// The longest current stall of any part. A few milliseconds are normal.
    pub(crate) fn stall(&self) -> Stall {
        let write_stall = self.quorum.write_stall();
        if write_stall > self.metadata_write_max {
            return Stall {
                what: "a write to the metadata log has not finished",
                duration: write_stall,
            };
        }

        let now = self.clock.now();
        let replica_loop = now.saturating_sub(self.earliest(|progress| &progress.progress_nanos));
        // The jobs of one loop may be queued behind thousands of another's, so any finished job shows that the disk works.
        let disk_wait_since = self.earliest(|progress| &progress.disk_wait_nanos);
        let disk = now.saturating_sub(disk_wait_since.max(load_time(&self.disk_job_nanos)));
        let what = if replica_loop >= disk {
            "a thread that owns this node's partitions has not responded"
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
