//! Disks fill up while clients write (R19). If one node's disk is full, the others continue without it. If all
//! are full, writes get a typed error and everything else works. The cluster recovers without a restart
//! once there is free space. With retention, a small disk takes writes forever. The disks are small tmpfs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::hostile::batch;
use cluster_tests::{Cluster, MachineLock, acknowledged_after, by_tier, eventually};
use quorate::NodeState;
use quorate_client::ProducerOptions;
use quorate_proto::v1;
use quorate_proto::v1::produce_request::Payload;
use quorate_proto::v1::producer_client::ProducerClient;
use quorate_record::Compression;
use quorate_types::NodeId;
use quorate_workload::{Plan, ProduceOptions, Writer, check, produce, read_all};
use tokio::time::{Instant, timeout};

use crate::BINARY;

const TOPIC: &str = "on-a-full-disk";
const BALLAST: &str = "ballast";
const FULL: NodeId = NodeId::new(1);
/// A quarter of it is the reserve.
const SIZE: u64 = 64 << 20;
/// Space for records on the one full disk when the load begins.
const LEFT: u64 = 6 << 20;
const STOP: Duration = Duration::from_secs(60);

/// A tmpfs that is unmounted with the test.
struct Mount(PathBuf);

impl Mount {
    fn tmpfs(at: &Path) -> Self {
        Self::of_size(at, SIZE)
    }

    fn of_size(at: &Path, size: u64) -> Self {
        fs::create_dir(at).unwrap();
        let options = format!("size={size},mode=0755");
        let mut mount = Command::new("mount");
        let mounted = mount.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at);
        assert!(mounted.status().unwrap().success(), "a tmpfs takes root");
        Self(at.to_owned())
    }

    fn available(&self) -> u64 {
        let root = std::fs::File::open(&self.0).unwrap();
        quorate_os::capacity(&root).unwrap().free
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // After the nodes: what is left of the cluster's directory goes too.
        let _unmounted = Command::new("umount").arg("-l").arg(&self.0).status();
        let _removed = self.0.parent().map(fs::remove_dir_all);
    }
}

/// Sends a large batch to each partition of a topic; returns the error codes.
async fn send_large(cluster: &Cluster) -> Vec<Result<(), String>> {
    let value = vec![7; 500 << 10];
    let large = batch(Compression::None, 1_000, &[&value[..]]);
    let nodes = cluster.processes.addresses();
    let mut answers = Vec::new();
    for partition in 0..3 {
        let request = v1::ProduceRequest {
            topic: BALLAST.to_owned(),
            partition: Some(partition),
            payload: Some(Payload::Batch(large.bytes().clone())),
            timeout_ms: 1_000,
            ..v1::ProduceRequest::default()
        };
        let to = nodes.last().unwrap();
        let Ok(mut client) = ProducerClient::connect(format!("http://{to}")).await else {
            continue;
        };
        if let Ok(answer) = timeout(Duration::from_secs(2), client.produce(request)).await {
            answers.push(
                answer
                    .map(drop)
                    .map_err(|status| status.message().to_owned()),
            );
        }
    }
    answers
}

fn all_run(cluster: &mut Cluster) {
    for node in cluster.processes.node_ids() {
        assert_eq!(cluster.processes.state(node).unwrap(), NodeState::Running);
    }
}

/// Asserts that no acknowledged record is missing.
async fn judge(cluster: &Cluster, writer: Writer) {
    let history = writer.finish().await.unwrap();
    let stored = read_all(&cluster.client, TOPIC).await.unwrap();
    println!("{} sent, {} stored", history.len(), stored.len());
    let violations = check(&history, &stored);
    let shown = &violations[..violations.len().min(10)];
    assert!(violations.is_empty(), "{shown:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn the_others_go_on_without_a_node_whose_disk_is_full_and_it_heals() {
    let _machine = MachineLock::exclusive();
    let mut mounted = None;
    let binary = Path::new(BINARY);
    let mut cluster = Cluster::start_in(binary, &[], |directory| {
        mounted = Some(Mount::tmpfs(&directory.join(format!("node-{FULL}"))));
    })
    .await;
    let mount = mounted.unwrap();
    let writer = cluster.write_to(TOPIC).await;
    cluster.create_in_sync(BALLAST, 3).await;
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    let filler = mount.0.join("filler");
    let take = mount.available().saturating_sub(SIZE / 4 + LEFT);
    assert!(take > 0, "{} bytes are left", mount.available());
    fs::write(&filler, vec![0; usize::try_from(take).unwrap()]).unwrap();

    let begun = Instant::now();
    eventually("every partition without the full node", || async {
        send_large(&cluster).await;
        let answer = cluster.client.describe_topic(BALLAST).await;
        let topic = answer.map_err(|error| error.to_string())?;
        let isrs = topic.partitions.iter().map(|partition| &partition.isr);
        let with = isrs.filter(|isr| isr.contains(&FULL.get())).count();
        (with == 0).then_some(()).ok_or(format!("in {with} ISRs"))
    })
    .await;
    acknowledged_after(&writer, Instant::now(), "every partition to continue").await;
    let longest = writer.gaps(begun).into_values().max().unwrap();
    println!("longest gap {longest:?}");
    assert!(mount.available() > SIZE / 8, "the reserve is there");
    all_run(&mut cluster);

    fs::remove_file(&filler).unwrap();
    cluster.all_in_sync(TOPIC).await;
    cluster.all_in_sync(BALLAST).await;
    let later = Instant::now();
    acknowledged_after(&writer, later, "every partition to be written again").await;
    all_run(&mut cluster);
    judge(&cluster, writer).await;
    drop(cluster);
    drop(mount);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn when_all_disks_are_full_nodes_live_and_start_and_a_deleted_topic_makes_room() {
    let _machine = MachineLock::exclusive();
    let mut mounts = Vec::new();
    let binary = Path::new(BINARY);
    let flags = ["--delete-grace", "1s"];
    let mut cluster = Cluster::start_in(binary, &flags, |directory| {
        let disks = (1..=3).map(|node| Mount::tmpfs(&directory.join(format!("node-{node}"))));
        mounts.extend(disks);
    })
    .await;
    let writer = cluster.write_to(TOPIC).await;
    cluster.create_in_sync(BALLAST, 3).await;
    let refusal = eventually("typed errors for all partitions", || async {
        let answers = send_large(&cluster).await;
        let full = |answer: &&Result<(), String>| {
            answer
                .as_ref()
                .is_err_and(|error| error.contains("is full"))
        };
        let refused: Vec<_> = answers.iter().filter(full).collect();
        match refused[..] {
            [Err(first), _, _] => Ok(first.clone()),
            _ => Err(format!("{answers:?}")),
        }
    })
    .await;
    println!("{refusal}");
    // The metadata log has room, and a start finds enough.
    for node in cluster.processes.node_ids() {
        cluster.processes.terminate(node).unwrap();
        cluster.processes.wait_down(node, STOP).await.unwrap();
        cluster.processes.start_node(node).unwrap();
        cluster.all_active().await;
    }
    assert!(!read_all(&cluster.client, TOPIC).await.unwrap().is_empty());
    cluster.client.delete_topic(BALLAST).await.unwrap();
    let deleted = Instant::now();
    acknowledged_after(&writer, deleted, "every partition to be written again").await;
    println!("healed after {:?}", deleted.elapsed());
    cluster.all_in_sync(TOPIC).await;
    all_run(&mut cluster);
    judge(&cluster, writer).await;
    drop(cluster);
    drop(mounts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn with_retention_a_small_disk_takes_writes_at_full_rate() {
    let _machine = MachineLock::exclusive();
    const RECORD_BYTES: u64 = 1_000;
    let size = by_tier(256, 256, 512) << 20;
    let bytes_to_write = by_tier(2, 10, 100) * size;
    let mut mounts = Vec::new();
    let binary = Path::new(BINARY);
    let mut cluster = Cluster::start_in(binary, &[], |directory| {
        let disks =
            (1..=3).map(|node| Mount::of_size(&directory.join(format!("node-{node}")), size));
        mounts.extend(disks);
    })
    .await;
    let bytes = [("retention.bytes", size / 5), ("segment.bytes", size / 32)];
    let settings = bytes.map(|(name, value)| (name.to_owned(), value.to_string()));
    let created = cluster.client.create_topic(TOPIC, 1, 3, settings.into());
    created.await.unwrap();
    let options = ProduceOptions {
        topic: TOPIC.to_owned(),
        plan: Plan {
            warm_up: Duration::ZERO,
            duration: Duration::from_secs(3_600),
            records: Some(bytes_to_write / RECORD_BYTES),
            rate: None,
        },
        record_bytes: RECORD_BYTES as usize,
        max_in_flight: 10_000,
        producer: ProducerOptions::default(),
        one_per_request: false,
    };
    let clients = [cluster.client.clone()];
    let report = produce(&clients, &options, &Arc::default()).await.unwrap();
    let written = report.records * RECORD_BYTES;
    let least = mounts.iter().map(Mount::available).min().unwrap();
    println!(
        "{} MB written to disks of {} MB, {} MB are free",
        written >> 20,
        size >> 20,
        least >> 20
    );
    assert_eq!((report.failed, report.first_error), (0, None));
    assert!(written > size, "the disks were never full");
    cluster.all_in_sync(TOPIC).await;
    eventually("the log to be within its limit", || async {
        let topic = cluster.client.describe_topic(TOPIC).await.unwrap();
        match topic.partitions[0].log {
            Some(log) if log.size <= size / 5 + 2 * (size / 32) => Ok(()),
            log => Err(format!("{log:?}")),
        }
    })
    .await;
    all_run(&mut cluster);
    drop(cluster);
    drop(mounts);
}
