//! How soon a restarted node leads its share of many partitions again (M20).

use std::time::Duration;

use cluster_tests::{
    Cluster, MachineLock, acknowledged_after, by_tier, metric, record_duration, record_figure,
};
use quorate_workload::{Writer, WriterOptions};
use tokio::time::{Instant, sleep};

use crate::steady::{self, FLAGS, binary};

const WRITTEN_PARTITIONS: u32 = 60;
/// Twelve rounds. A third of 10,000 partitions needs eight.
const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_leads_its_share_within_a_minute() {
    let _machine = MachineLock::exclusive();
    let partitions = by_tier(300, 1_000, 10_000);
    let mut cluster = Cluster::start_with(&binary(), &FLAGS).await;
    cluster
        .create_in_sync("idle", partitions - WRITTEN_PARTITIONS)
        .await;
    cluster.create_in_sync("written", WRITTEN_PARTITIONS).await;
    let options = WriterOptions {
        topic: "written".to_owned(),
        partitions: WRITTEN_PARTITIONS,
        keys: u64::from(WRITTEN_PARTITIONS) * 10,
        records: WRITTEN_PARTITIONS,
        interval: Duration::from_millis(50),
    };
    let writer = Writer::start(&cluster.client, options);
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;

    let node = steady::controller_first(&cluster).await[1];
    let mut share = 0;
    for topic in ["idle", "written"] {
        share += steady::led(&cluster, topic, node).await.len() as u64;
    }
    cluster.processes.terminate(node).unwrap();
    cluster.stopped_cleanly(node).await;
    cluster.processes.start_node(node).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync("idle").await;
    cluster.all_in_sync("written").await;

    let in_sync_at = Instant::now();
    let address = cluster.address_of(node);
    let mut led = 0;
    while led < share && in_sync_at.elapsed() < LIMIT {
        sleep(Duration::from_millis(500)).await;
        led = metric(&address, "quorate_partitions_led").await.unwrap();
    }
    let percent = 100.0 * led as f64 / share as f64;
    record_figure(
        "leaderships after at most a minute",
        percent,
        "% of the share",
    );
    if led >= share {
        record_duration("from in sync until the share is back", in_sync_at.elapsed());
    }

    acknowledged_after(&writer, Instant::now(), "every partition to continue").await;
    let gap = steady::longest(&writer.gaps(in_sync_at), |_| true);
    record_duration("longest gap", gap);
    let history = writer.finish().await.unwrap();
    let failed = history.iter().filter(|sent| sent.acknowledged.is_none());
    assert_eq!(failed.count(), 0, "writes have failed");
    cluster.has_all_of(&history, "written").await;
    assert!(led >= share, "the node leads {led} of {share} partitions");
}
