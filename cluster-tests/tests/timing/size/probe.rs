//! Measures the delays that every program on this machine has, so that a test can tell them from those that nodes add.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::Duration;

use quorate_workload::{Latencies, Monitor};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub struct ProbeReport {
    /// How late the probe woke up from its sleeps.
    pub wakeups: Latencies,
    /// The start and end of each sync.
    syncs: Vec<Range<Instant>>,
}

impl ProbeReport {
    pub fn sync_latencies(&self) -> Latencies {
        let mut latencies = Latencies::default();
        for sync in &self.syncs {
            latencies.record(sync.end - sync.start);
        }
        latencies
    }

    /// The part of `period` that the probe spent in syncs that took longer than `threshold`.
    pub fn stalled_time(&self, period: &Range<Instant>, threshold: Duration) -> Duration {
        let overlap = |sync: &Range<Instant>| {
            let end = sync.end.min(period.end);
            end.saturating_duration_since(sync.start.max(period.start))
        };
        let syncs = self.syncs.iter();
        let stalls = syncs.filter(|sync| sync.end - sync.start > threshold);
        stalls.map(overlap).sum()
    }
}

/// Alternately sleeps and syncs one block of `file`, until the monitor stops it. Blocks the thread.
pub fn probe_machine(file: &File, monitor: &Monitor) -> ProbeReport {
    let mut report = ProbeReport::default();
    while !monitor.stop.is_cancelled() {
        let start = Instant::now();
        thread::sleep(INTERVAL);
        let delay = start.elapsed().saturating_sub(INTERVAL);
        report.wakeups.record(delay);

        let start = Instant::now();
        file.write_all_at(&[1; 4 << 10], 0).unwrap();
        file.sync_data().unwrap();
        report.syncs.push(start..Instant::now());
    }
    report
}
