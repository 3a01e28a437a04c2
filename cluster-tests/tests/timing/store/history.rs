//! Writes a long history while nodes are killed, and then measures reads of the same records.

use std::time::Duration;

use cluster_tests::queues::restart_node;
use cluster_tests::store::{TieredCluster, check_records, wait_until_uploaded, write_records};
use cluster_tests::{MachineLock, by_tier, eventually, record_duration, record_figure};
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, sleep_until};

use crate::store::reads;
use crate::store::setup::{
    MEGABYTE, TOPIC, local_bytes, megabytes, records_per_partition, start_cluster, total_bytes,
};

const PARTITIONS: u32 = 3;
const RATE: u64 = 30 * MEGABYTE;

async fn write_with_kills(cluster: &mut TieredCluster, end: u64) {
    let kills: u32 = by_tier(3, 3, 20);
    let started = Instant::now();
    let client = cluster.client.clone();
    let writer = tokio::spawn(async move {
        write_records(&client, TOPIC, PARTITIONS, 0..end, Some(RATE)).await;
        let written_at = Instant::now();
        wait_until_uploaded(&client, TOPIC, PARTITIONS, end).await;
        (written_at, written_at.elapsed())
    });

    let pause = Duration::from_secs_f64(total_bytes() as f64 / RATE as f64) / (kills + 1);
    for kill in 1..=kills {
        sleep_until(started + pause * kill).await;
        let node = *cluster
            .processes
            .node_ids()
            .choose(&mut rand::rng())
            .unwrap();
        cluster.processes.kill(node).unwrap();
        sleep(Duration::from_secs(1)).await;
        restart_node(cluster, node, TOPIC).await;
    }

    let (written_at, upload_time) = writer.await.unwrap();
    let seconds = (written_at - started).as_secs_f64();
    record_figure("write rate", megabytes(total_bytes()) / seconds, "MB/s");
    record_duration("uploads after the last write", upload_time);

    // Retention deletes whole segments, so a replica keeps more than its limit, but less than twice as much.
    eventually("the uploaded segments to be deleted", || async {
        let bytes = cluster.largest_replica(TOPIC);
        if bytes > 2 * local_bytes() {
            return Err(format!("a replica has {bytes} bytes"));
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an S3 server: .ci/store timing"]
async fn records_are_uploaded_despite_kills_and_read_back() {
    let _machine_lock = MachineLock::exclusive();
    let mut cluster = start_cluster(PARTITIONS).await;
    let end = records_per_partition(PARTITIONS);
    write_with_kills(&mut cluster, end).await;

    // Each partition is read once, so no measurement profits from a cache.
    reads::measure_throughput(&cluster, 0, end, Duration::ZERO).await;
    reads::measure_throughput(&cluster, 1, end, Duration::from_millis(30)).await;
    check_records(&cluster.client, TOPIC, 2, 0..end).await;
    println!(
        "each of {} records was read once",
        end * u64::from(PARTITIONS)
    );

    reads::count_lookup_requests(&cluster, end).await;
    reads::measure_new_records_beside_old_ones(&cluster).await;
    reads::measure_many_readers(&mut cluster).await;

    cluster.store.clear().await;
}
