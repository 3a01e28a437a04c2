//! Gaps in the service after a node was killed: their percentiles, and the logs of the surviving nodes.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_types::NodeId;

use crate::harness::Cluster;
use crate::measurement::record_duration;

/// The most lines to print.
const LINES: usize = 120;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Lengths of the pauses that a client noticed.
#[derive(Debug, Default)]
pub struct GapStats(Vec<Duration>);

impl GapStats {
    /// Adds a gap.
    pub fn add(&mut self, gap: Duration) {
        self.0.push(gap);
    }

    /// The shortest gap that `percent` of all gaps do not exceed; zero if there are none.
    pub fn percentile(&mut self, percent: usize) -> Duration {
        self.0.sort_unstable();
        let rank = (self.0.len() * percent).div_ceil(100);
        let gap = self.0.get(rank.saturating_sub(1));
        gap.copied().unwrap_or_default()
    }

    /// Records the median, the 99th percentile and the maximum as figures, unless there are no gaps.
    pub fn record(&mut self, name: &str) {
        if self.0.is_empty() {
            return;
        }
        for (label, percent) in [("p50", 50), ("p99", 99), ("max", 100)] {
            record_duration(&format!("{name}, {label}"), self.percentile(percent));
        }
    }
}

impl FromIterator<Duration> for GapStats {
    fn from_iter<I: IntoIterator<Item = Duration>>(gaps: I) -> Self {
        Self(gaps.into_iter().collect())
    }
}

/// The logs of the surviving nodes from the moment of a kill on.
#[derive(Debug)]
pub struct SurvivorLogs {
    killed: Duration,
    logs: Vec<(NodeId, PathBuf, u64)>,
}

impl SurvivorLogs {
    /// Call this right before the kill.
    ///
    /// # Panics
    /// If a log cannot be read.
    pub fn begin(cluster: &Cluster, killed: NodeId) -> Self {
        let nodes = cluster.processes.node_ids().into_iter();
        let logs = nodes.filter(|node| *node != killed).map(|node| {
            let path = cluster.processes.log_path(node).expect("the node is known");
            let length = fs::metadata(&path).expect("it has a log").len();
            (node, path, length)
        });
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            killed: Duration::from_nanos((now.as_nanos() % DAY.as_nanos()) as u64),
            logs: logs.collect(),
        }
    }

    /// The lines logged within `after_kill`, in order and with the time since the kill; 120 at most.
    ///
    /// # Panics
    /// If a log cannot be read.
    pub fn lines_until(&self, after_kill: Duration) -> Vec<String> {
        let mut lines = Vec::new();
        for (node, path, from) in &self.logs {
            let bytes = fs::read(path).expect("a log can be read");
            let log = String::from_utf8_lossy(&bytes[*from as usize..]).into_owned();
            let timed = log.lines().filter_map(|line| {
                let (time, said) = line.split_once(' ')?;
                let since_kill = (time_of_day(time)? + DAY).checked_sub(self.killed)?;
                let after = since_kill.checked_sub(DAY).unwrap_or(since_kill);
                (after <= after_kill)
                    .then(|| (after, format!("node {node}: {}", said.trim_start())))
            });
            lines.extend(timed);
        }
        lines.sort();
        let shown = lines.into_iter().take(LINES);
        shown
            .map(|(after, said)| format!("{:7.1} ms {said}", after.as_secs_f64() * 1e3))
            .collect()
    }
}

/// The time of day in a timestamp such as `2026-01-31T23:59:59.999999Z`.
fn time_of_day(time: &str) -> Option<Duration> {
    let clock = time.split_once('T')?.1.strip_suffix('Z')?;
    let mut parts = clock.splitn(3, ':');
    let mut part = || parts.next()?.parse::<f64>().ok();
    Some(Duration::from_secs_f64(
        part()? * 3600.0 + part()? * 60.0 + part()?,
    ))
}
