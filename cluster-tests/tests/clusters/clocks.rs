//! One node's wall clock is a day ahead, another's a day behind: no broker is fenced, failovers work, every leader takes
//! records and gives them the right time, and no acknowledged record is lost. A clock that is ten years ahead deletes nothing. Only the processes see the wrong time, through libfaketime
//! (`LIBFAKETIME` is its path, see `.ci/clocks`).

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::hostile::batch;
use cluster_tests::{Cluster, MachineLock, acknowledged_after, eventually};
use quorate_proto::v1;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::list_offsets_request::Position;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::Compression;
use quorate_types::{PartitionId, Timestamp};
use quorate_workload::{check, read_all};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "clocks";
/// A topic whose records get the leader's time.
const STAMPED: &str = "clocks-of-leaders";
/// A topic whose records expire.
const AGED: &str = "clocks-and-ages";
const HOUR_MS: i64 = 3_600_000;

/// A script that starts the binary with its node's wall clock, which differs by these days for node 1 and node 2. The
/// monotonic clock is unchanged.
fn under_other_clocks(directory: &Path, days: [i32; 2]) -> PathBuf {
    let variable = std::env::var("LIBFAKETIME");
    let library = variable.expect("LIBFAKETIME names libfaketime.so.1: run .ci/clocks");
    assert!(Path::new(&library).exists(), "{library} is not there");
    let script = directory.join("quorate");
    let binary = BINARY;
    let text = format!(
        "#!/bin/sh\ncase \" $* \" in\n*\" --node-id 1 \"*) FAKETIME={:+}d ;;\n\
         *\" --node-id 2 \"*) FAKETIME={:+}d ;;\n*) FAKETIME=+0 ;;\nesac\n\
         export FAKETIME FAKETIME_DONT_FAKE_MONOTONIC=1 LD_PRELOAD='{library}'\n\
         exec '{binary}' \"$@\"\n",
        days[0], days[1]
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    script
}

/// Kinds of the events that a node remembers.
async fn events(cluster: &Cluster, kind: &str) -> Vec<String> {
    let node = cluster.processes.addresses().pop().unwrap();
    let mut client = ClusterClient::connect(format!("http://{node}"))
        .await
        .unwrap();
    let request = v1::WatchEventsRequest { follow: false };
    let mut stream = client.watch_events(request).await.unwrap().into_inner();
    let mut found = Vec::new();
    while let Some(event) = stream.message().await.unwrap() {
        if event.kind == kind {
            found.push(event.text);
        }
    }
    found
}

/// Appends a record with the leader's timestamp; returns its offset and time.
async fn stamped(cluster: &Cluster) -> (i64, i64) {
    eventually("a record under the leader's time", || async {
        let node = cluster.processes.addresses().pop().unwrap();
        let connected = ProducerClient::connect(format!("http://{node}")).await;
        let mut client = connected.map_err(|error| error.to_string())?;
        let request = v1::ProduceRequest {
            topic: STAMPED.to_owned(),
            partition: Some(0),
            payload: Some(Payload::Batch(
                batch(Compression::None, 0, &[b"now"]).bytes().clone(),
            )),
            ..v1::ProduceRequest::default()
        };
        let response = client.produce(request).await;
        let answer = response.map_err(|error| error.to_string())?.into_inner();
        Ok::<_, String>((answer.base_offset.unwrap(), answer.log_append_time_ms))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn clocks_a_day_apart_fence_nobody_and_lose_nothing() {
    let _machine = MachineLock::exclusive();
    let scripts = TempDir::new().unwrap();
    let mut cluster = Cluster::start(&under_other_clocks(scripts.path(), [1, -1])).await;
    let by_leader = (
        "message.timestamp.type".to_owned(),
        "LogAppendTime".to_owned(),
    );
    let made = cluster
        .client
        .create_topic(STAMPED, 1, 3, BTreeMap::from([by_leader]));
    made.await.unwrap();
    // For the leader whose clock is behind, the records would be from the future.
    let writer = cluster.write_to(TOPIC).await;
    // Longer than two sessions.
    let later = Instant::now() + Duration::from_secs(7);
    acknowledged_after(&writer, later, "every partition to be written for a while").await;
    assert_eq!(
        events(&cluster, "broker-fenced").await,
        Vec::<String>::new()
    );

    // Every node leads the partition in turn, as each leader is killed.
    let mut times = Vec::new();
    for _ in 0..3 {
        let leader = cluster.leader(STAMPED, 0).await;
        let (offset, time) = stamped(&cluster).await;
        times.push((leader.get(), offset, time));
        let at = Instant::now();
        cluster.processes.kill(leader).unwrap();
        acknowledged_after(&writer, at, "every partition to continue").await;
        eventually("another leader", || async {
            let now = cluster.leader(STAMPED, 0).await;
            (now != leader).then_some(()).ok_or("the one before")
        })
        .await;
        cluster.processes.start_node(leader).unwrap();
        cluster.all_active().await;
        cluster.all_in_sync(TOPIC).await;
        cluster.all_in_sync(STAMPED).await;
    }
    println!("leader, offset, its time: {times:?}");
    let now = Timestamp::now().millis();
    assert!(
        times
            .iter()
            .all(|(_, _, time)| now - time < HOUR_MS && *time <= now + HOUR_MS)
    );
    // Times may fall where leadership moves: a lookup still finds what is young enough, the first of it by offset.
    for (_, _, time) in &times {
        let answer = cluster
            .client
            .list_offset(STAMPED, PartitionId::new(0), Position::TimestampMs(*time))
            .await;
        let found = answer.unwrap().unwrap();
        let first = times.iter().filter(|(_, _, other)| other >= time);
        assert_eq!(Some(found), first.map(|(_, offset, _)| *offset).min());
    }
    let history = writer.finish().await.unwrap();
    let stored = read_all(&cluster.client, TOPIC).await.unwrap();
    println!("{} sent, {} stored", history.len(), stored.len());
    let violations = check(&history, &stored);
    assert!(
        violations.is_empty(),
        "{:?}",
        &violations[..violations.len().min(10)]
    );
}

/// Appends a record with this timestamp.
async fn produce_at(cluster: &Cluster, partition: i32, time_ms: i64) {
    eventually("a record", || async {
        let node = cluster.processes.addresses().pop().unwrap();
        let connected = ProducerClient::connect(format!("http://{node}")).await;
        let mut client = connected.map_err(|error| error.to_string())?;
        let batch = batch(Compression::None, time_ms, &[b"aged"]);
        let request = v1::ProduceRequest {
            topic: AGED.to_owned(),
            partition: Some(partition),
            payload: Some(Payload::Batch(batch.bytes().clone())),
            ..v1::ProduceRequest::default()
        };
        let answer = client.produce(request).await;
        answer.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime"]
async fn a_clock_ten_years_ahead_deletes_nothing() {
    let _machine = MachineLock::exclusive();
    const KEEP: Duration = Duration::from_secs(5);
    let scripts = TempDir::new().unwrap();
    let cluster = Cluster::start(&under_other_clocks(scripts.path(), [3_650, 0])).await;
    let keep = ("retention.ms".to_owned(), KEEP.as_millis().to_string());
    let created = cluster
        .client
        .create_topic(AGED, 3, 3, BTreeMap::from([keep]));
    created.await.unwrap();
    let now = Timestamp::now().millis();
    // By the cluster's clock, the first record of each partition expires and the second does not.
    for partition in 0..3 {
        produce_at(&cluster, partition, now).await;
    }
    let starts = || async {
        let answer = cluster.client.describe_topic(AGED).await;
        let topic = answer.map_err(|error| error.to_string())?;
        let logs = topic
            .partitions
            .iter()
            .filter_map(|partition| partition.log);
        Ok::<Vec<i64>, String>(logs.map(|log| log.log_start_offset).collect())
    };
    eventually("the old records to expire", || async {
        let offsets = starts().await?;
        (offsets == [1; 3])
            .then_some(())
            .ok_or(format!("{offsets:?}"))
    })
    .await;
    for partition in 0..3 {
        produce_at(&cluster, partition, now + HOUR_MS / 2).await;
    }
    let described = cluster.client.describe_topic(AGED).await.unwrap();
    let leaders = described
        .partitions
        .iter()
        .filter_map(|partition| partition.leader);
    assert!(
        leaders.collect::<Vec<_>>().contains(&1),
        "its clock is wrong"
    );
    tokio::time::sleep(KEEP * 3).await;
    assert_eq!(starts().await.unwrap(), [1; 3]);
}
