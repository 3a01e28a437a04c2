//! No lock or budget serializes the replica loops of a node (R24).
//!
//! Real work would need a core for each loop. Each append therefore sleeps instead, which limits a loop's rate in the same
//! way on any machine.

use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, by_tier, record_figure};
use quorate_client::ProducerOptions;
use quorate_workload::{Monitor, Plan, ProduceOptions, produce};

use crate::steady::binary;

const TOPIC: &str = "load";
/// Each of four loops gets six.
const PARTITIONS: u32 = 24;

/// The rate of one-record batches that three nodes reach with this many loops each.
async fn batches_per_second(loops: usize) -> f64 {
    // The sleep must be much longer than the real work, which takes longer in the debug build of the quick tier.
    let delay_us = by_tier("2000", "500", "500");
    let count = loops.to_string();
    let flags = [
        "--replica-loops",
        &count,
        "--test-append-delay-us",
        delay_us,
    ];
    let cluster = Cluster::start_with(&binary(), &flags).await;
    cluster.create_in_sync(TOPIC, PARTITIONS).await;

    let options = ProduceOptions {
        topic: TOPIC.to_owned(),
        plan: Plan {
            warm_up: Duration::from_secs(2),
            duration: Duration::from_secs(by_tier(5, 10, 30)),
            records: None,
            rate: None,
        },
        record_bytes: 100,
        // Enough to keep the loops busy during flushes, and too few to get a follower removed from the ISR (R6).
        max_in_flight: 48 * loops,
        producer: ProducerOptions::default(),
        one_per_request: true,
    };
    // Each client writes to the partitions of one leader.
    let clients = vec![cluster.client.clone(); 3];
    let report = produce(&clients, &options, &Arc::<Monitor>::default()).await;
    let report = report.unwrap();

    assert_eq!(report.first_error, None);
    record_figure(
        &format!("rate with {loops} loops"),
        report.records_per_second,
        "batches/s",
    );
    report.records_per_second
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_loops_reach_three_times_the_rate_of_one() {
    let _machine = MachineLock::exclusive();
    let one = batches_per_second(1).await;
    let four = batches_per_second(4).await;

    assert!(
        four >= 3.0 * one,
        "{four:.0} batches a second with four loops, and {one:.0} with one"
    );
}
