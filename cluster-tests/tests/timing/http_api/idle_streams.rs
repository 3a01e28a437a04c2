//! Idle event streams stay within their memory budget, and keep following their topic. The test records what they cost.

use std::time::{Duration, Instant};

use cluster_tests::http::{EventStream, HttpRequest};
use cluster_tests::{MachineLock, by_tier, record_duration, record_figure};
use tokio::time::sleep;

use super::setup::{PARTITIONS, TOPIC, start};
use crate::resources::{measure_cpu, mebibytes, memory};

const STREAMS: usize = 2_000;
/// The budget of a stream and of its connection in bytes (`deploy/manual/sizing.md`).
const STREAM_BUDGET: u64 = (320 + 48) << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_event_streams_keep_following() {
    let _machine = MachineLock::exclusive();
    // The longest window covers two keep-alive comments.
    let window = Duration::from_secs(by_tier(2, 4, 30));

    let cluster = start().await;
    let nodes = cluster.processes.addresses();
    // The work of starting would raise the baseline, and so hide some of the cost.
    sleep(Duration::from_secs(by_tier(1, 2, 5))).await;
    let cpu_without = measure_cpu(&cluster, window).await;
    let initial_memory: u64 = memory(&cluster).iter().sum();

    let mut streams = Vec::new();
    for node in nodes.iter().cycle().take(STREAMS) {
        let stream = EventStream::start(node, HttpRequest::read(TOPIC, "")).await;
        streams.push(stream.unwrap());
    }
    let cpu_with = measure_cpu(&cluster, window).await;
    let final_memory: u64 = memory(&cluster).iter().sum();
    let growth = final_memory.saturating_sub(initial_memory);

    // Every stream must still follow every partition.
    let start = Instant::now();
    for partition in 0..PARTITIONS {
        let query = format!("partition={partition}");
        let write = HttpRequest::write(TOPIC, &query, "text/plain", "wake up");
        write.send(&nodes[0]).await.ok();
    }
    for stream in &mut streams {
        for _ in 0..PARTITIONS {
            assert_eq!(stream.record().await["value"], "wake up");
        }
    }

    record_duration("time until all streams have new records", start.elapsed());
    record_figure("CPU without streams", cpu_without, "% of a core");
    record_figure("CPU with idle streams", cpu_with, "% of a core");
    record_figure("memory of all streams", mebibytes(growth), "MiB");
    assert!(growth < STREAMS as u64 * STREAM_BUDGET, "{growth} bytes");
}
