//! The CPU time, memory and open files of the processes of a test.

use std::time::Duration;

use cluster_tests::{Cluster, resident};
use quorate_types::NodeId;
use tokio::time::{Instant, sleep};

/// The CPU seconds of all nodes since their start.
pub fn cpu_seconds(cluster: &Cluster) -> f64 {
    let nodes = cluster.processes.node_ids().into_iter();
    nodes.map(|node| cluster.cpu(node)).sum()
}

/// Waits for `window`, and returns the CPU time of all nodes meanwhile, as a percentage of one core.
pub async fn measure_cpu(cluster: &Cluster, window: Duration) -> f64 {
    let started = Instant::now();
    let before = cpu_seconds(cluster);
    sleep(window).await;
    100.0 * (cpu_seconds(cluster) - before) / started.elapsed().as_secs_f64()
}

/// The resident memory of each node in bytes. All nodes must be running.
pub fn memory(cluster: &Cluster) -> Vec<u64> {
    let nodes = cluster.processes.node_ids().into_iter();
    let pids = nodes.map(|node| cluster.processes.pid(node).unwrap().unwrap());
    pids.map(|pid| resident(pid).unwrap()).collect()
}

/// The most bytes by which a node has grown since [`memory`] returned `initial`.
pub fn memory_growth(cluster: &Cluster, initial: &[u64]) -> u64 {
    let nodes = memory(cluster).into_iter().zip(initial);
    let growths = nodes.map(|(now, initial)| now.saturating_sub(*initial));
    growths.max().unwrap()
}

/// A number from a file of a running node in `/proc`, such as `rchar` in `io`, or `VmHWM` in `status`.
pub fn process_figure(cluster: &Cluster, node: NodeId, file: &str, name: &str) -> u64 {
    let pid = cluster.processes.pid(node).unwrap().unwrap();
    let text = std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let prefix = format!("{name}:");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    let number = value.unwrap().split_whitespace().next();
    number.unwrap().parse().unwrap()
}

/// The sum of a counter in `/proc/PID/io` over all nodes.
pub fn io_bytes(cluster: &Cluster, name: &str) -> u64 {
    let nodes = cluster.processes.node_ids().into_iter();
    nodes
        .map(|node| process_figure(cluster, node, "io", name))
        .sum()
}

pub fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
