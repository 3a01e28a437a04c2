//! Measures the latency of a steady producer beside other work.

use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, record_figure};
use quorate_workload::Monitor;
use tokio::time::sleep;

use super::{STOP, write_steadily};

/// The producer runs for at least this long, so that it has latencies even if the work ends at once.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// Runs `work` beside a steady producer, and records that producer's latency under `name`. No write may fail.
pub async fn record_latency<T>(cluster: &Cluster, name: &str, work: impl Future<Output = T>) -> T {
    let monitor = Arc::<Monitor>::default();
    // The producer also stops after a panic.
    let stop_guard = monitor.stop.clone().drop_guard();
    let producer = tokio::spawn(write_steadily(cluster.client.clone(), STOP * 10, monitor));

    let (result, ()) = tokio::join!(work, sleep(MIN_DURATION));
    drop(stop_guard);

    let latency = producer.await.unwrap().latency;
    for (label, millis) in [
        ("p50", latency.p50_ms),
        ("p99", latency.p99_ms),
        ("max", latency.max_ms),
    ] {
        record_figure(&format!("{name}, {label}"), millis.unwrap(), "ms");
    }
    result
}
