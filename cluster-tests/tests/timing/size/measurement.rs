//! Measures the latency of a steady producer beside other work, and prints the figures that explain it:
//!
//! | If this figure rises | the producer waits for |
//! | --- | --- |
//! | The probe's `sync` | The disk, as every program on this machine does. |
//! | The probe's `wakeup`, with a busy machine | A CPU, as every program on this machine does. |
//! | A node's `queue` | The replica loop of that node, as the leader. |
//! | A node's `flush` | The syncs of that node. The figure includes those of large batches. |
//! | A node's `commit`, but none of the above | The stream to a follower, or the follower's replica loop. |
//! | Only the producer's maximum, with new leaders | A leader change. |

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_tests::{Cluster, metrics_page};
use quorate_types::NodeId;
use quorate_workload::{Monitor, Percentiles};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::probe::probe_machine;
use super::{STOP, write_steadily};

/// The length of one measurement. With fewer records, one slow sync would decide the 99th percentile.
const WINDOW: Duration = Duration::from_secs(4);
/// A produce can wait for a sync that is in progress, for the leader's sync and for a follower's.
const SYNCS_PER_PRODUCE: f64 = 3.0;
const STAGES: &str = "quorate_produce_stage_duration_seconds";
const FLUSHES: &str = "quorate_log_flush_duration_seconds";

/// The producer's latency in one or more consecutive windows, in milliseconds.
///
/// After gigabytes of writes, a virtual disk can stall every sync for a quarter of a second now and then, even with no node
/// running. A few such stalls would decide the percentile of a single long window.
pub struct Measurement {
    /// The 99th percentile of each window, in ascending order.
    p99s: Vec<f64>,
    /// The largest [`Window::unexplained_delay`].
    pub unexplained_delay: f64,
}

struct Window {
    p99: f64,
    /// The longest produce, less [`SYNCS_PER_PRODUCE`] times the probe's longest sync.
    unexplained_delay: f64,
}

impl Measurement {
    pub fn median(&self) -> f64 {
        self.p99s[self.p99s.len() / 2]
    }

    /// For a constant load that is heavy enough to make the disk stall in half of the windows.
    pub fn lower_quartile(&self) -> f64 {
        self.p99s[self.p99s.len() / 4]
    }
}

/// Runs `work` while it measures a steady producer in consecutive windows.
pub async fn measure<T>(
    cluster: &Cluster,
    name: &str,
    work: impl Future<Output = T>,
) -> (T, Measurement) {
    let is_done = Cell::new(false);
    let work = async {
        let result = work.await;
        is_done.set(true);
        result
    };
    let windows = async {
        let mut windows = vec![measure_window(cluster, name).await];
        while !is_done.get() {
            windows.push(measure_window(cluster, name).await);
        }
        windows
    };
    let (result, windows) = tokio::join!(work, windows);

    let mut p99s: Vec<f64> = windows.iter().map(|window| window.p99).collect();
    // The window in which the work ends is partly idle, so it counts only if there is no other.
    if p99s.len() > 1 {
        p99s.pop();
    }
    p99s.sort_by(f64::total_cmp);
    let delays = windows.iter().map(|window| window.unexplained_delay);
    let measurement = Measurement {
        p99s,
        unexplained_delay: delays.fold(0.0, f64::max),
    };
    (result, measurement)
}

/// Measures a steady producer for one [`WINDOW`], and prints the figures.
async fn measure_window(cluster: &Cluster, name: &str) -> Window {
    let before = Snapshot::take(cluster).await;
    let monitor = Arc::<Monitor>::default();
    // After a panic, the runtime waits for the threads of the producer and the probe.
    let stop_guard = monitor.stop.clone().drop_guard();
    let client = cluster.client.clone();
    let producer = tokio::spawn(write_steadily(client, STOP * 10, Arc::clone(&monitor)));
    let file = tempfile::tempfile_in(cluster.processes.directory()).unwrap();
    let probe = spawn_blocking(move || probe_machine(&file, &monitor));

    sleep(WINDOW).await;
    drop(stop_guard);
    let report = producer.await.unwrap();
    let probe = probe.await.unwrap();
    let syncs = probe.sync_latencies();
    let after = Snapshot::take(cluster).await;

    println!("{name}, {:.1} s:", report.seconds);
    println!("  produce: {}", describe(report.latency));
    println!("  probe's sync: {}", describe(syncs.percentiles()));
    println!(
        "  probe's wakeup: {}",
        describe(probe.wakeups.percentiles())
    );
    after.print_since(&before);

    let longest_sync = syncs.percentiles().max_ms.unwrap();
    Window {
        p99: report.latency.p99_ms.unwrap(),
        unexplained_delay: report.latency.max_ms.unwrap() - SYNCS_PER_PRODUCE * longest_sync,
    }
}

fn describe(percentiles: Percentiles) -> String {
    format!(
        "p50 {:.1}, p99 {:.1}, p99.9 {:.1}, max {:.1} ms",
        percentiles.p50_ms.unwrap(),
        percentiles.p99_ms.unwrap(),
        percentiles.p999_ms.unwrap(),
        percentiles.max_ms.unwrap()
    )
}

/// The counters of the machine and the cluster at one time.
struct Snapshot {
    at: Instant,
    /// Clock ticks of all CPUs: user, nice, system, idle, iowait, irq, softirq and steal.
    ticks: Vec<f64>,
    /// The leaders of the partitions that the producer writes to.
    leaders: Vec<Option<u32>>,
    /// The running nodes.
    nodes: BTreeMap<NodeId, NodeSnapshot>,
}

impl Snapshot {
    async fn take(cluster: &Cluster) -> Self {
        let mut nodes = BTreeMap::new();
        for node in cluster.processes.node_ids() {
            if cluster.processes.pid(node).unwrap().is_some() {
                nodes.insert(node, NodeSnapshot::take(cluster, node).await);
            }
        }

        let topic = cluster.client.describe_topic("steady").await.unwrap();
        let stat = fs::read_to_string("/proc/stat").unwrap();
        let ticks = stat.split_whitespace().skip(1).take(8);
        Self {
            at: Instant::now(),
            ticks: ticks.map(|field| field.parse().unwrap()).collect(),
            leaders: topic.partitions.iter().map(|state| state.leader).collect(),
            nodes,
        }
    }

    fn print_since(&self, before: &Self) {
        let ticks = |field: usize| self.ticks[field] - before.ticks[field];
        let total: f64 = (0..self.ticks.len()).map(ticks).sum();
        let idle = ticks(3) + ticks(4);
        let stolen = ticks(7);
        println!(
            "  CPUs: {:.0} % busy, {:.0} % stolen by the host",
            (total - idle - stolen) / total * 100.0,
            stolen / total * 100.0
        );

        let leaders = self.leaders.iter().zip(&before.leaders);
        let new_leaders = leaders.filter(|(new, old)| new != old).count();
        println!("  new leaders: {new_leaders}");

        let seconds = (self.at - before.at).as_secs_f64();
        for (node, snapshot) in &self.nodes {
            let before = &before.nodes[node];
            println!(
                "  node {node}: {:.2} cores; queue {}; commit {}; flush {}",
                (snapshot.cpu_seconds - before.cpu_seconds) / seconds,
                snapshot.describe_since(before, STAGES, "stage=\"queue\""),
                snapshot.describe_since(before, STAGES, "stage=\"commit\""),
                snapshot.describe_since(before, FLUSHES, "")
            );
        }
    }
}

struct NodeSnapshot {
    cpu_seconds: f64,
    /// The values of the node's metrics, by name with labels.
    series: BTreeMap<String, f64>,
}

impl NodeSnapshot {
    async fn take(cluster: &Cluster, node: NodeId) -> Self {
        let page = metrics_page(&cluster.address_of(node)).await.unwrap();
        let series = page.lines().filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse::<f64>().ok()?))
        });
        Self {
            cpu_seconds: cluster.cpu(node),
            series: series.collect(),
        }
    }

    /// Describes the new values of a histogram: their number, their mean, and the bucket of their 99th percentile.
    fn describe_since(&self, before: &Self, histogram: &str, label: &str) -> String {
        let increases = |suffix: &str| {
            let mut increases = Vec::new();
            let name = format!("{histogram}_{suffix}");
            for (series, value) in &self.series {
                if series.starts_with(&name) && series.contains(label) {
                    let earlier = before.series.get(series).copied().unwrap_or(0.0);
                    increases.push((series.as_str(), value - earlier));
                }
            }
            increases
        };
        let total = |suffix: &str| increases(suffix).first().map_or(0.0, |(_, value)| *value);
        let count = total("count");
        if count == 0.0 {
            return "none".to_owned();
        }

        let mut p99 = f64::INFINITY;
        for (series, values) in increases("bucket") {
            let (_, bound) = series.split_once("le=\"").unwrap();
            let (bound, _) = bound.split_once('"').unwrap();
            if values >= count * 0.99 {
                p99 = p99.min(bound.parse().unwrap());
            }
        }
        let mean = total("sum") / count;
        format!("{count} x {:.2} ms, p99 <= {:.2}", mean * 1e3, p99 * 1e3)
    }
}
