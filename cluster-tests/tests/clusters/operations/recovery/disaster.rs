//! Five secure nodes lose two of their three voters under load, and are recovered as the manual describes.
//!
//! The survivors fail first, so the lost voters have both records and metadata entries that no survivor has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::{by_tier, eventually, record_duration};
use parking_lot::Mutex;
use quorate_client::{
    Client, ClientError, Detail, GroupEvent, GroupOptions, ProducerRecord, StartPosition,
    Transaction, TransactionOptions, TransactionalProducer,
};
use quorate_proto::v1;
use quorate_types::PartitionId;
use quorate_workload::read_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::machines::{Machines, files_in};
use super::{create_topic, wait_for_isr};

/// The topic for plain records. Partition 0 is on nodes 1, 2 and 5.
const LEDGER: &str = "ledger";
/// The topic for transactions, each of which writes one record to every partition.
const PAYMENTS: &str = "payments";
const PARTITIONS: u32 = 5;
const GROUP: &str = "audit";
const SURVIVORS: [u32; 3] = [3, 4, 5];
/// The key of a record is this prefix and its number with eight digits, so that it can be found in a segment file.
const KEY_PREFIX: &str = "record-";
const PAUSE: Duration = Duration::from_millis(20);

/// What the clients have done, and what the cluster has acknowledged to them.
#[derive(Default)]
struct Progress {
    last_number: u64,
    /// The acknowledged records of the ledger by partition, each with its number and offset.
    records: BTreeMap<u32, Vec<(u64, i64)>>,
    /// The transactions for which a commit was requested. All others were aborted or left open.
    commit_requests: BTreeSet<u64>,
    commits: BTreeSet<u64>,
    offset_commits: usize,
}

type Shared = Arc<Mutex<Progress>>;

fn next_number(progress: &Shared) -> u64 {
    let mut progress = progress.lock();
    progress.last_number += 1;
    progress.last_number
}

fn key_and_value(number: u64) -> [String; 2] {
    [format!("{KEY_PREFIX}{number:08}"), number.to_string()]
}

fn record([key, value]: &[String; 2], partition: u32) -> ProducerRecord<'_> {
    ProducerRecord {
        key: Some(key.as_bytes()),
        value: Some(value.as_bytes()),
        partition: Some(PartitionId::new(partition)),
        ..ProducerRecord::default()
    }
}

async fn write_ledger(client: Client, partition: u32, progress: Shared) {
    loop {
        let number = next_number(&progress);
        let fields = key_and_value(number);
        let record = record(&fields, partition);
        if let Ok(response) = client.produce_record(LEDGER, None, &record).await {
            let offset = response.base_offset.unwrap();
            let mut progress = progress.lock();
            let records = progress.records.entry(partition).or_default();
            records.push((number, offset));
        }
        sleep(PAUSE).await;
    }
}

async fn write_payment(
    producer: &mut TransactionalProducer,
    number: u64,
) -> Result<Transaction<'_>, ClientError> {
    let fields = key_and_value(number);
    let mut transaction = producer.begin().await?;
    for partition in 0..PARTITIONS {
        transaction
            .send(PAYMENTS, record(&fields, partition))
            .await?;
    }
    transaction.flush().await?;
    Ok(transaction)
}

/// Commits and aborts transactions in turn.
async fn write_payments(client: Client, progress: Shared) {
    let mut producer = client.transactional_producer("payer", TransactionOptions::default());
    for commits in [true, false].into_iter().cycle() {
        sleep(PAUSE).await;
        let number = next_number(&progress);
        let Ok(transaction) = write_payment(&mut producer, number).await else {
            continue;
        };
        if !commits {
            // It never commits, even if the abort fails.
            let _result = transaction.abort().await;
            continue;
        }

        progress.lock().commit_requests.insert(number);
        if transaction.commit().await.is_ok() {
            progress.lock().commits.insert(number);
        }
    }
}

async fn audit(client: Client, progress: Shared) {
    let options = GroupOptions {
        instance_id: Some("auditor".to_owned()),
        start: StartPosition::Earliest,
        session_timeout: Duration::from_secs(6),
        auto_commit: None,
        ..GroupOptions::new(GROUP, [LEDGER])
    };
    let mut member = client.group(options).unwrap();
    loop {
        match member.poll().await {
            Ok(GroupEvent::Records(_)) if member.commit().await.is_ok() => {
                progress.lock().offset_commits += 1;
            }
            Ok(_) => {}
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Starts the clients. They stop when the set is dropped.
fn start_load(client: &Client, progress: &Shared) -> JoinSet<()> {
    let mut load = JoinSet::new();
    for partition in 0..PARTITIONS {
        load.spawn(write_ledger(client.clone(), partition, progress.clone()));
    }
    load.spawn(write_payments(client.clone(), progress.clone()));
    load.spawn(audit(client.clone(), progress.clone()));
    load
}

/// The number of acknowledgments for each partition of the ledger, for transactions, and for offset commits.
fn counts(progress: &Shared) -> Vec<usize> {
    let progress = progress.lock();
    let records = (0..PARTITIONS).map(|number| progress.records.get(&number).map_or(0, Vec::len));
    let others = [progress.commits.len(), progress.offset_commits];
    records.chain(others).collect()
}

/// Waits until each of the first `clients` [`counts`] has grown by `more`.
async fn wait_for_progress(progress: &Shared, clients: usize, more: usize) {
    for step in 0..more {
        let before = counts(progress);
        eventually("acknowledgments", || async {
            let now = counts(progress);
            let mut pairs = now.iter().zip(&before).take(clients);
            let has_grown = pairs.all(|(now, before)| now > before);
            has_grown
                .then_some(())
                .ok_or(format!("step {step}: {before:?}, then {now:?}"))
        })
        .await;
    }
}

/// Waits until `witness` has applied the entry that fences `node`.
async fn wait_until_fenced(machines: &Machines, witness: u32, node: u32) {
    eventually("a node to be fenced", || async {
        let result = machines.client(&[witness]).describe_nodes().await;
        let brokers = result.map_err(|error| error.to_string())?.brokers;
        let broker = brokers
            .iter()
            .find(|broker| broker.node_id == node)
            .unwrap();
        let is_fenced = broker.state() == v1::BrokerState::Fenced;
        is_fenced.then_some(()).ok_or(format!("{broker:?}"))
    })
    .await;
}

async fn committed_offsets(client: &Client) -> BTreeMap<i32, i64> {
    let offsets = eventually("the offsets", || client.committed_offsets(GROUP)).await;
    let offsets = offsets.into_iter();
    offsets
        .map(|offset| (offset.partition, offset.offset))
        .collect()
}

/// The numbers of the records in the survivors' segment files, found without the help of any node.
fn numbers_on_survivors(machines: &Machines) -> BTreeSet<u64> {
    let mut numbers = BTreeSet::new();
    for node in SURVIVORS {
        for (path, content) in files_in(&machines.data_dir(node).join("logs")) {
            // A directory that a finished move has marked as deleted is no longer a replica.
            let name = path.to_string_lossy();
            if !name.ends_with(".log") || name.contains(".deleted-") {
                continue;
            }
            let text = String::from_utf8_lossy(&content);
            let keys = text.split(KEY_PREFIX).skip(1);
            numbers.extend(keys.filter_map(|rest| rest.get(..8)?.parse::<u64>().ok()));
        }
    }
    numbers
}

/// The steps of "Recovering a cluster" in deploy/manual/recovery.md.
async fn recover(machines: &mut Machines) {
    let mut last_entries = Vec::new();
    for node in SURVIVORS {
        print!("{}", machines.recover(node, "").await.success());
        let json = machines.recover(node, "--output json").await.success();
        let report: serde_json::Value = serde_json::from_str(&json).unwrap();
        let entry = ["last_term", "last_index"].map(|field| report[field].as_u64().unwrap());
        last_entries.push((entry, node));
    }

    let (_, first) = last_entries.into_iter().max().unwrap();
    let report = machines.recover(first, "--new-quorum --lost 1,2").await;
    print!("{}", report.success());
    machines.start_node(first);

    for node in SURVIVORS.into_iter().filter(|node| *node != first) {
        print!("{}", machines.join(node, first).await.success());
        machines.start_node(node);
    }
}

/// Checks that each acknowledged record is at its offset, or else is on no survivor and lies in a reported range.
async fn check_ledger(client: &Client, progress: &Progress, is_lost: impl Fn(u64) -> bool) {
    let stored = read_all(client, LEDGER).await.unwrap();
    let places: BTreeMap<u64, (u32, i64)> = stored
        .iter()
        .map(|record| (record.number, (record.partition, record.offset)))
        .collect();
    assert_eq!(places.len(), stored.len(), "a record is stored twice");
    let states = client.describe_partitions(LEDGER, None, Detail::Full).await;
    let states = states.unwrap().partitions;

    let mut kept = 0;
    let mut lost = 0;
    for (partition, records) in &progress.records {
        let events = states[*partition as usize].history.iter();
        let reports: Vec<_> = events
            .filter(|event| event.kind == "records-in-doubt")
            .collect();
        for (number, offset) in records {
            if !is_lost(*number) {
                assert_eq!(
                    places.get(number),
                    Some(&(*partition, *offset)),
                    "record {number}"
                );
                kept += 1;
                continue;
            }

            let mut starts = reports.iter().filter_map(|event| event.lost_from);
            assert!(
                starts.any(|from| from <= *offset),
                "{partition}@{offset}: {reports:?}"
            );
            lost += 1;
        }
    }
    assert!(lost > 0, "the test did not lose any record");
    println!("acknowledged records: {kept} kept, {lost} on no survivor and in a reported range");
}

/// Checks that only transactions that asked to commit are visible, and that `safe_commits` are complete.
async fn check_payments(client: &Client, progress: &Progress, safe_commits: &BTreeSet<u64>) {
    let mut visible = BTreeMap::<u64, u32>::new();
    for record in read_all(client, PAYMENTS).await.unwrap() {
        *visible.entry(record.number).or_default() += 1;
    }

    for number in visible.keys() {
        let is_requested = progress.commit_requests.contains(number);
        assert!(is_requested, "transaction {number} was aborted or open");
    }
    for number in safe_commits {
        assert_eq!(
            visible.get(number),
            Some(&PARTITIONS),
            "transaction {number}"
        );
    }
    println!(
        "{} transactions are visible, none of them aborted or open",
        visible.len()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: keeps five nodes under load"]
async fn five_secure_nodes_recover_from_the_loss_of_two_voters() {
    let rounds = by_tier(3, 10, 30);
    let all_clients = PARTITIONS as usize + 2;
    let mut machines = Machines::start_secure(5, 3).await;
    let client = machines.client(&[1, 2, 3, 4, 5]);
    for topic in [LEDGER, PAYMENTS] {
        create_topic(&client, topic, PARTITIONS, 3).await;
    }
    let reassign = "partition reassign ledger --partition 0 --to 1,2,5 --wait";
    machines.quorate(1, reassign).await.success();

    let progress = Shared::default();
    let mut load = start_load(&client, &progress);
    wait_for_progress(&progress, all_clients, rounds).await;
    let options = TransactionOptions {
        timeout: Duration::from_secs(600),
        ..TransactionOptions::default()
    };
    let mut idler = client.transactional_producer("idler", options);
    let open = write_payment(&mut idler, next_number(&progress))
        .await
        .unwrap();
    wait_for_progress(&progress, all_clients, rounds).await;
    for topic in [LEDGER, PAYMENTS] {
        wait_for_isr(&client, topic, 3).await;
    }
    let mut safe_commits = progress.lock().commits.clone();
    let safe_offsets = committed_offsets(&client).await;

    machines.kill(5).await;
    wait_until_fenced(&machines, 4, 5).await;
    wait_for_progress(&progress, all_clients, rounds).await;
    machines.kill(4).await;
    machines.kill(3).await;
    wait_until_fenced(&machines, 1, 3).await;
    wait_for_progress(&progress, 1, rounds).await;
    machines.kill(1).await;
    machines.kill(2).await;
    load.shutdown().await;
    let on_survivors = numbers_on_survivors(&machines);
    let last_old_number = progress.lock().last_number;

    let started = Instant::now();
    recover(&mut machines).await;
    let client = machines.client(&SURVIVORS);
    let offsets = committed_offsets(&client).await;
    for (partition, offset) in &safe_offsets {
        assert!(
            offsets[partition] >= *offset,
            "{offsets:?}, {safe_offsets:?}"
        );
    }
    let mut load = start_load(&client, &progress);
    wait_for_progress(&progress, all_clients, 1).await;
    record_duration("recovery", started.elapsed());
    assert!(
        open.commit().await.is_err(),
        "the open transaction committed"
    );

    // Together, the lost voters are a majority of the former cluster.
    machines.start_node(1);
    machines.start_node(2);
    for node in [1, 2] {
        assert!(!machines.wait_for_exit(node).await.success());
        assert!(machines.log(node).contains("has been recovered as cluster"));
    }
    // A commit becomes visible a moment after its acknowledgment, so only the earlier ones are required below.
    safe_commits.extend(progress.lock().commits.range(last_old_number + 1..));
    wait_for_progress(&progress, all_clients, rounds).await;
    load.shutdown().await;
    println!("both former voters returned and stopped");

    let progress = std::mem::take(&mut *progress.lock());
    let is_lost = |number| number <= last_old_number && !on_survivors.contains(&number);
    check_ledger(&client, &progress, is_lost).await;
    check_payments(&client, &progress, &safe_commits).await;
}
