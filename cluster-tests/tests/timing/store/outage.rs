//! The store does not respond, while a producer keeps writing. It returns only after every write has been acknowledged, so
//! a write that waits for the store fails the test.

use std::time::Duration;

use cluster_tests::store::{RECORD_BYTES, check_records, wait_until_uploaded, write_records};
use cluster_tests::{MachineLock, by_tier, eventually, record_duration};
use tokio::time::{Instant, sleep};

use crate::store::setup::{MEGABYTE, TOPIC, start_cluster};

const PARTITIONS: u32 = 3;
const RATE: u64 = 3 * MEGABYTE;
const RECORDS_PER_SECOND: u64 = RATE / RECORD_BYTES / PARTITIONS as u64;
/// The store's error, which the status must show.
const REASON: &str = "no response";
/// The nodes notice an outage when their requests have timed out, which takes about a minute with retries.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(180);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an S3 server: .ci/store timing"]
async fn no_write_fails_and_uploads_catch_up() {
    let _machine_lock = MachineLock::exclusive();
    // The writes outlast the 30 s after which a request to the store times out.
    let seconds = by_tier(35, 35, 120);
    let cluster = start_cluster(PARTITIONS).await;
    let client = &cluster.client;
    write_records(client, TOPIC, PARTITIONS, 0..RECORDS_PER_SECOND, None).await;
    wait_until_uploaded(client, TOPIC, PARTITIONS, RECORDS_PER_SECOND).await;

    cluster.store.disconnect();
    let started = Instant::now();
    let end = (1 + seconds) * RECORDS_PER_SECOND;
    let write = write_records(
        client,
        TOPIC,
        PARTITIONS,
        RECORDS_PER_SECOND..end,
        Some(RATE),
    );
    let watch = async {
        while !cluster.status().await.contains(REASON) {
            assert!(
                started.elapsed() < NOTICE_TIMEOUT,
                "the status does not show the outage"
            );
            sleep(Duration::from_secs(1)).await;
        }
        started.elapsed()
    };
    let ((), time_to_notice) = tokio::join!(write, watch);
    record_duration("time until the status says why", time_to_notice);
    cluster.wait_for_status(&[REASON]).await;

    cluster.store.reconnect();
    let reconnected_at = Instant::now();
    wait_until_uploaded(client, TOPIC, PARTITIONS, end).await;
    record_duration(
        "time until uploads have caught up",
        reconnected_at.elapsed(),
    );
    eventually("the end of the finding", || async {
        let status = cluster.status().await;
        if status.contains(REASON) {
            Err(status)
        } else {
            Ok(())
        }
    })
    .await;
    for partition in 0..PARTITIONS {
        check_records(client, TOPIC, partition, 0..end).await;
    }

    cluster.store.clear().await;
}
