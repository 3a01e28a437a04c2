//! Three nodes lose power at the same instant, several times, while clients write. With `durability=fsync`
//! no acknowledged record is lost, moved or repeated, no ISR is ever empty, no election is unclean, and
//! all replicas get back in sync by themselves (R9, R13). `SEED` repeats the random choices.
//!
//! The nodes' disks are those of [`cluster_tests::power`], which are tested here too, through the kernel.
//! A topic without syncs must lose acknowledged records: otherwise these tests could not fail.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Duration;

use cluster_tests::power::{PowerCluster, PowerDisk};
use cluster_tests::{MachineLock, acknowledged_after, by_tier, eventually, seed};
use quorate_client::{Client, EventRange};
use quorate_workload::{History, Violation, Writer, WriterOptions, check, read_all, read_from};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "power-loss";
const PARTITIONS: u32 = 6;
/// How long a round writes before the power fails, in milliseconds.
const LOAD: std::ops::Range<u64> = 300..1_500;
/// Time from a start to a second power loss, in milliseconds.
const AGAIN: std::ops::Range<u64> = 0..3_000;
/// Durations of a sync in milliseconds, one drawn for each round. A longer one leaves more unsynced data.
const SYNCS: [u64; 4] = [0, 2, 10, 40];

fn binary() -> &'static Path {
    Path::new(BINARY)
}

async fn make_topic(client: &Client, durability: &str) {
    // Small segments, so that many files are created and deleted.
    let settings = [("durability", durability), ("segment.bytes", "32768")];
    let config = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let made = client
        .create_topic(TOPIC, PARTITIONS, 3, config.into())
        .await;
    made.unwrap();
}

fn write_after(client: &Client, topic: &str, last: u64) -> Writer {
    let options = WriterOptions {
        topic: topic.to_owned(),
        partitions: PARTITIONS,
        keys: 60,
        records: 8,
        interval: Duration::from_millis(2),
    };
    Writer::start_after(client, options, last)
}

/// Polls the topic's state forever, and fails if an ISR is empty.
async fn no_isr_is_empty(client: &Client) {
    let mut again = tokio::time::interval(Duration::from_millis(20));
    loop {
        again.tick().await;
        // No node may answer right now.
        let Ok(described) = client.describe_topic(TOPIC).await else {
            continue;
        };
        let empty = described.partitions.iter().find(|p| p.isr.is_empty());
        assert!(empty.is_none(), "an ISR is empty: {empty:?}");
    }
}

/// Waits until all replicas are in sync again. No ISR may be empty meanwhile.
async fn whole_and_never_without_isr(cluster: &PowerCluster) {
    tokio::select! {
        () = no_isr_is_empty(&cluster.client) => {}
        () = async {
            cluster.all_active().await;
            cluster.all_in_sync(TOPIC).await;
        } => {}
    }
}

/// Asserts that no event reports an unclean election, lost records, a replica that lost data, or an empty
/// ISR.
async fn no_unclean_election(client: &Client) {
    let mut events = client.watch_events(EventRange::Past).await.unwrap();
    let mut seen = 0;
    while let Some(event) = events.message().await.unwrap() {
        seen += 1;
        let bad = ["unclean-leader-elected", "data-lost", "replica-damaged"];
        assert!(!bad.contains(&event.kind.as_str()), "{}", event.text);
        let told_isr = ["leader-elected", "partition-offline", "isr-changed"];
        let empty = told_isr.contains(&event.kind.as_str()) && event.isr.is_empty();
        assert!(!empty, "{}", event.text);
    }
    assert!(seen > 0, "a start makes events");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and FUSE"]
async fn topics_that_differ_only_in_case_share_no_files() {
    let _machine = MachineLock::exclusive();
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster = PowerCluster::start(binary(), &mut random).await;
    let directory = cluster.processes.directory();
    assert!(directory.join("node-1/META.PROPERTIES").exists());

    // Each topic gets other record numbers, so that a record in the wrong topic is noticed.
    let mut histories = Vec::new();
    for (topic, last) in [("Orders", 0), ("orders", 1_000_000)] {
        let client = &cluster.client;
        let created = client.create_topic(topic, PARTITIONS, 3, BTreeMap::new());
        created.await.unwrap();
        let writer = write_after(client, topic, last);
        acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
        histories.push(writer.finish().await.unwrap());
    }

    cluster.lose_power(true, &mut random);
    cluster.power_on(&mut random);
    cluster.all_active().await;
    cluster.has_all_of(&histories[0], "Orders").await;
    cluster.has_all_of(&histories[1], "orders").await;

    cluster.client.delete_topic("Orders").await.unwrap();
    cluster.lose_power(true, &mut random);
    cluster.power_on(&mut random);
    cluster.all_active().await;
    cluster.all_in_sync("orders").await;
    cluster.has_all_of(&histories[1], "orders").await;
    no_unclean_election(&cluster.client).await;
}

/// The log end offset of each partition.
async fn ends(client: &Client) -> BTreeMap<u32, i64> {
    eventually("every high watermark", || async {
        let answer = client.describe_topic(TOPIC).await;
        let described = answer.map_err(|error| error.to_string())?;
        let partitions = described.partitions.iter();
        let each = partitions.map(|p| Some((p.partition.unsigned_abs(), p.high_watermark?)));
        let ends: Option<BTreeMap<u32, i64>> = each.collect();
        ends.ok_or_else(|| "a leader tells none".to_owned())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and FUSE"]
async fn acknowledged_records_survive_a_power_loss_of_all_nodes() {
    let _machine = MachineLock::exclusive();
    let rounds = by_tier(3, 8, 20);
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster = PowerCluster::start(binary(), &mut random).await;
    make_topic(&cluster.client, "fsync").await;
    whole_and_never_without_isr(&cluster).await;
    let mut all = History::new();
    for round in 1..=rounds {
        let starts = ends(&cluster.client).await;
        let last = all.last().map_or(0, |sent| sent.number);
        let sync = Duration::from_millis(SYNCS[random.random_range(0..SYNCS.len())]);
        cluster.set_sync_time(sync);
        let writer = write_after(&cluster.client, TOPIC, last);
        acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
        tokio::time::sleep(Duration::from_millis(random.random_range(LOAD))).await;
        // One power loss in four loses all unsynced data.
        let some = random.random_ratio(3, 4);
        let before = writer.acknowledged();
        let mut losses = cluster.lose_power(some, &mut random);
        // Sometimes the power fails again while the nodes start.
        let again = random.random_ratio(1, 3);
        if again {
            cluster.power_on(&mut random);
            tokio::time::sleep(Duration::from_millis(random.random_range(AGAIN))).await;
            for (node, lost) in cluster.lose_power(some, &mut random) {
                *losses.entry(node).or_default() += lost;
            }
        }
        let started = Instant::now();
        cluster.power_on(&mut random);
        acknowledged_after(&writer, started, "every partition to be written again").await;
        let written = started.elapsed();
        // Every write waits for a sync that is under way (see `power`), and the load continues: a replica
        // that is behind would catch up in its own time.
        cluster.set_sync_time(Duration::ZERO);
        whole_and_never_without_isr(&cluster).await;
        let in_sync = started.elapsed();
        no_unclean_election(&cluster.client).await;
        let history = writer.finish().await.unwrap();
        let stored = read_from(&cluster.client, TOPIC, &starts).await.unwrap();
        let dropped: Vec<String> = losses
            .iter()
            .map(|(node, lost)| {
                format!(
                    "node {node}: {} bytes of {} files, {} names",
                    lost.bytes, lost.files, lost.names
                )
            })
            .collect();
        println!(
            "round {round} (syncs of {sync:?}, twice {again}): {before} acknowledged before; {}; written \
             after {} ms, in sync after {} ms; {} sent, {} stored",
            dropped.join("; "),
            written.as_millis(),
            in_sync.as_millis(),
            history.len(),
            stored.len()
        );
        let violations = check(&history, &stored);
        assert!(
            violations.is_empty(),
            "{} violations: {:?}",
            violations.len(),
            &violations[..violations.len().min(10)]
        );
        all.extend(history);
    }
    let stored = read_all(&cluster.client, TOPIC).await.unwrap();
    let violations = check(&all, &stored);
    println!("{} sent in all, {} stored", all.len(), stored.len());
    assert!(
        violations.is_empty(),
        "{} violations: {:?}",
        violations.len(),
        &violations[..violations.len().min(10)]
    );
}

/// Counts the acknowledged records that a topic loses with a power loss that keeps no unsynced data.
/// Calls `before` under load, right before it.
async fn lost_at(durability: &str, before: impl FnOnce(&mut PowerCluster)) -> usize {
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster = PowerCluster::start(binary(), &mut random).await;
    make_topic(&cluster.client, durability).await;
    whole_and_never_without_isr(&cluster).await;
    let writer = write_after(&cluster.client, TOPIC, 0);
    acknowledged_after(&writer, Instant::now(), "every partition to be written").await;
    before(&mut cluster);
    // What is acknowledged then was written after that.
    let later = Instant::now() + Duration::from_millis(200);
    acknowledged_after(&writer, later, "every partition to be written still").await;
    cluster.lose_power(false, &mut random);
    let started = Instant::now();
    cluster.power_on(&mut random);
    acknowledged_after(&writer, started, "every partition to be written again").await;
    let history = writer.finish().await.unwrap();
    let stored = read_all(&cluster.client, TOPIC).await.unwrap();
    let violations = check(&history, &stored);
    let missing = violations
        .iter()
        .filter(|violation| matches!(violation, Violation::Lost(_)));
    let lost = missing.count();
    println!("{lost} of {} sent at {durability} are lost", history.len());
    lost
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and FUSE"]
async fn what_is_acknowledged_from_the_page_cache_is_lost_and_the_checker_sees_it() {
    let _machine = MachineLock::exclusive();
    // As if the power went before anything of the page cache was written: a broker flushes it every
    // now and then, and that little is in danger is no proof.
    let unwritten = |cluster: &mut PowerCluster| cluster.lie();
    assert!(lost_at("page-cache", unwritten).await > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and FUSE"]
async fn what_a_lying_disk_has_synced_is_lost_and_the_checker_sees_it() {
    let _machine = MachineLock::exclusive();
    let lie = |cluster: &mut PowerCluster| cluster.lie();
    assert!(lost_at("fsync", lie).await > 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_disk_keeps_what_was_synced_and_nothing_else() {
    let _machine = MachineLock::exclusive();
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    let mut disk = PowerDisk::mount(at).unwrap();
    let synced = |path: &str| File::open(at.join(path)).unwrap().sync_all().unwrap();
    fs::create_dir(at.join("kept")).unwrap();
    fs::write(at.join("kept/content"), b"synced").unwrap();
    fs::write(
        at.join("kept/name"),
        b"of a file whose content was not synced",
    )
    .unwrap();
    fs::write(at.join("kept/renamed"), b"old").unwrap();
    synced("kept/content");
    synced("kept/renamed");
    synced("kept");
    synced("");
    // From here on nothing is made durable, but for one file whose name is not.
    let mut content = File::options()
        .write(true)
        .open(at.join("kept/content"))
        .unwrap();
    content.write_all(b"SYN").unwrap();
    content.seek(SeekFrom::End(0)).unwrap();
    content.write_all(&[1; 10_000]).unwrap();
    fs::write(at.join("kept/new"), b"new").unwrap();
    synced("kept/new");
    fs::rename(at.join("kept/new"), at.join("kept/renamed")).unwrap();
    fs::remove_file(at.join("kept/name")).unwrap();
    fs::create_dir(at.join("new")).unwrap();
    assert_eq!(fs::read(at.join("kept/renamed")).unwrap(), b"new");
    assert_eq!(fs::read(at.join("kept/content")).unwrap().len(), 10_006);
    drop(content);
    let lost = disk
        .lose_power(false, &mut StdRng::seed_from_u64(1))
        .unwrap();
    println!("{lost:?}");
    assert!(lost.bytes >= 10_003 && lost.names == 4, "{lost:?}");
    disk.power_on().unwrap();
    let names = |path: &str| {
        let entries = fs::read_dir(at.join(path)).unwrap();
        let each = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<_> = each.collect();
        names.sort();
        names
    };
    assert_eq!(names(""), ["kept"]);
    assert_eq!(names("kept"), ["content", "name", "renamed"]);
    assert_eq!(fs::read(at.join("kept/content")).unwrap(), b"synced");
    assert_eq!(fs::read(at.join("kept/name")).unwrap(), b"");
    assert_eq!(fs::read(at.join("kept/renamed")).unwrap(), b"old");
}
