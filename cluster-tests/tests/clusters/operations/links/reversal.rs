//! Two clusters that switch roles, as planned or after a disaster (LK-16, LK-17).

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::{Cluster, CommandResult, acknowledged_after, by_tier, dump, eventually};
use quorate_client::{
    Client, ClientError, GroupEvent, GroupOptions, ProducerRecord, StartPosition,
    TransactionOptions,
};
use quorate_types::{Offset, PartitionId};
use quorate_workload::{Writer, WriterOptions, read_all};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::Instant;

use super::setup::{
    Ending, assert_committed, assert_fails, assert_same, commit, create_link, create_topic,
    describe, joined, quorate, start, sync, write,
};
use crate::BINARY;

const PARTITIONS: u32 = 6;
/// More than any writer's number of records. Each writer's numbers are above those of all earlier ones.
const NUMBERS_PER_WRITER: u64 = 1 << 32;

fn start_writer(cluster: &Cluster, topic: &str, turn: u64) -> Writer {
    let options = WriterOptions {
        topic: topic.to_owned(),
        partitions: PARTITIONS,
        keys: 60,
        records: 8,
        interval: Duration::from_millis(by_tier(25, 10, 2)),
    };
    Writer::start_after(&cluster.client, options, turn * NUMBERS_PER_WRITER)
}

fn reverse_command(source: &Cluster) -> String {
    format!(
        "link reverse dr --source-cluster {}",
        joined(&source.processes.addresses())
    )
}

/// Starts a reversal, and kills the command when it has reported this many steps.
async fn interrupt_reversal(source: &Cluster, standby: &Cluster, steps: u64) {
    let mut process = Command::new(BINARY)
        .args(reverse_command(source).split(' '))
        .args(["--bootstrap", &joined(&standby.processes.addresses())])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut lines = BufReader::new(process.stderr.take().unwrap()).lines();
    for _ in 0..steps {
        let line = lines.next_line().await.unwrap().unwrap();
        assert!(
            !line.starts_with("error") && !line.starts_with("warning"),
            "{line}"
        );
    }
    process.kill().await.unwrap();
}

/// Reverses a link while producers write to both clusters, each of which refuses them for part of the time. Reversals after the
/// fifth are interrupted, each after another step.
async fn reverse_under_load(nodes: u32, reversals: u64) {
    let (east, west) = tokio::join!(start(nodes), start(nodes));
    let mut source = &east;
    let mut standby = &west;
    create_topic(source, "orders", PARTITIONS, &[]).await;
    create_link(standby, source, "").await;
    sync(standby).await;

    let mut history = Vec::new();
    let mut writer = start_writer(source, "orders", 0);
    acknowledged_after(&writer, Instant::now(), "the first records").await;
    for turn in 1..=reversals {
        commit(source, "billing", "orders", turn).await;
        let next_writer = start_writer(standby, "orders", turn);

        let began = Instant::now();
        let interruption = turn.saturating_sub(5);
        if interruption > 0 {
            interrupt_reversal(source, standby, interruption).await;
        }
        quorate(standby, &reverse_command(source)).await.success();
        let duration = began.elapsed();

        acknowledged_after(
            &next_writer,
            Instant::now(),
            "writes to the promoted cluster",
        )
        .await;
        history.extend(
            std::mem::replace(&mut writer, next_writer)
                .finish()
                .await
                .unwrap(),
        );
        assert_committed(standby, "billing", turn).await;
        std::mem::swap(&mut source, &mut standby);
        println!(
            "reversal {turn} took {duration:.2?}, with an interruption after {interruption} steps"
        );
    }
    history.extend(writer.finish().await.unwrap());

    // The order of each key shows that the clusters never accepted writes at the same time (I64).
    sync(standby).await;
    let stored = source.has_all_of(&history, "orders").await.len();
    let acknowledged = history
        .iter()
        .filter(|record| record.acknowledged.is_some())
        .count();
    println!(
        "{} records sent, {acknowledged} acknowledged, {stored} stored",
        history.len()
    );
    assert_eq!(stored, acknowledged, "a refused record was stored");
    assert_eq!(assert_same(source, standby, "orders").await, stored);

    quorate(source, &reverse_command(standby)).await.success();
    assert_eq!(
        quorate(source, "link list -o json").await.success().trim(),
        "[]"
    );
    assert_eq!(describe(standby).await["mirrors"][0]["state"], "copying");
}

#[tokio::test]
async fn a_reversal_names_the_groups_whose_settings_differ() {
    let (east, west) = tokio::join!(start(1), start(1));
    create_topic(&east, "jobs", 1, &[]).await;
    create_link(&west, &east, "").await;
    sync(&west).await;
    let groups = [
        (&east, "mailers"),
        (&west, "printers"),
        (&east, "same"),
        (&west, "same"),
    ];
    for (cluster, group) in groups {
        let command = format!("group alter {group} --config share.key.order=true");
        quorate(cluster, &command).await.success();
    }

    let reversal = quorate(&west, &reverse_command(&east)).await;
    let is_named = |group| reversal.stderr.contains(group);
    assert!(is_named("mailers") && is_named("printers"), "{reversal:?}");
    assert!(!is_named("same"), "{reversal:?}");
    reversal.success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_switch_roles() {
    reverse_under_load(1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly: runs six nodes under load"]
async fn ten_reversals_under_load_lose_and_duplicate_nothing() {
    reverse_under_load(3, 10).await;
}

#[tokio::test]
async fn a_reversal_is_refused_while_a_group_is_not_copied() {
    let (east, west) = tokio::join!(start(1), start(1));
    create_topic(&east, "orders", 1, &[]).await;
    write(&east.client, "orders", 0..10, Ending::Commit).await;
    create_link(&west, &east, "").await;
    sync(&west).await;
    commit(&west, "billing", "orders", 2).await;
    commit(&east, "billing", "orders", 7).await;

    let command = reverse_command(&east);
    assert_fails(&west, &command, "--ignore-groups").await;
    let links = quorate(&east, "link list -o json").await.success();
    assert_eq!(links.trim(), "[]");

    let command = format!("{command} --ignore-groups");
    quorate(&west, &command).await.success();
    assert_committed(&west, "billing", 2).await;
}

#[tokio::test]
async fn a_reversal_says_what_to_do_about_an_offset_below_the_log_start() {
    let (east, west) = tokio::join!(start(1), start(1));
    create_topic(&east, "orders", 1, &[]).await;
    write(&east.client, "orders", 0..10, Ending::Commit).await;
    commit(&east, "billing", "orders", 2).await;
    let start = Some(Offset::new(5));
    let deletion = east
        .client
        .delete_records("orders", PartitionId::ZERO, start);
    deletion.await.unwrap();
    create_link(&west, &east, "").await;
    sync(&west).await;

    let command = reverse_command(&east);
    assert_fails(&west, &command, "reset").await;

    commit(&east, "billing", "orders", 5).await;
    quorate(&west, &command).await.success();
    assert_committed(&west, "billing", 5).await;
}

/// Copies `input` to `output` in transactions that also commit the group's offsets.
async fn run_pipeline(client: Client) -> Result<(), ClientError> {
    let mut member = client.group(GroupOptions {
        auto_commit: None,
        start: StartPosition::Earliest,
        ..GroupOptions::new("pipeline", ["input"])
    })?;
    let mut producer = client.transactional_producer("pipeline", TransactionOptions::default());

    loop {
        let GroupEvent::Records(batch) = member.poll().await? else {
            continue;
        };
        let mut transaction = producer.begin().await?;
        for record in &batch.records {
            let record = ProducerRecord {
                key: record.key.as_deref(),
                value: record.value.as_deref(),
                ..ProducerRecord::default()
            };
            transaction.send("output", record).await?;
        }
        transaction.commit_offsets(&member)?;
        transaction.commit().await?;
    }
}

/// The number of input records that the pipeline has committed.
async fn pipeline_position(cluster: &Cluster) -> usize {
    let result = cluster.client.committed_offsets("pipeline").await;
    let offsets = result.unwrap_or_default();
    offsets.iter().map(|stored| stored.offset as usize).sum()
}

async fn numbers(client: &Client, topic: &str) -> Vec<u64> {
    let records = eventually("the topic to be read", || read_all(client, topic)).await;
    records.iter().map(|record| record.number).collect()
}

/// Runs the commands that a reversal has printed, and returns the numbers of the records of `input` that they save.
async fn save_uncopied_input(report: &Value) -> Vec<u64> {
    let mut numbers = Vec::new();
    let conflicts = report["conflicts"].as_array().unwrap();
    for conflict in conflicts
        .iter()
        .filter(|conflict| conflict["topic"] == "input")
    {
        let command = conflict["command"]
            .as_str()
            .unwrap()
            .strip_prefix("quorate ")
            .unwrap();
        let (arguments, _file) = command.split_once(" > ").unwrap();
        for line in CommandResult::of(Path::new(BINARY), arguments)
            .await
            .success()
            .lines()
        {
            let record: Value = serde_json::from_str(line).unwrap();
            numbers.push(record["value"].as_str().unwrap().parse().unwrap());
        }
    }
    numbers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "nightly: runs six nodes under load, and waits for several rounds"]
async fn after_the_loss_of_the_source_a_pipeline_skips_no_input() {
    let (mut source, standby) = tokio::join!(start(3), start(3));
    for topic in ["input", "output", "quiet"] {
        create_topic(&source, topic, PARTITIONS, &[]).await;
    }
    write(&source.client, "quiet", 0..10, Ending::Commit).await;
    create_link(&standby, &source, "").await;

    // The source dies while the pipeline runs, and after the standby has some of its offsets.
    let writer = start_writer(&source, "input", 0);
    let pipeline = tokio::spawn(run_pipeline(source.client.clone()));
    let copied_offsets = eventually("the pipeline's offsets at the standby", || async {
        let sum = pipeline_position(&standby).await;
        if sum >= 200 || pipeline.is_finished() {
            return Ok(sum);
        }
        Err(describe(&standby).await)
    })
    .await;
    acknowledged_after(&writer, Instant::now(), "more input").await;
    assert!(!pipeline.is_finished(), "{:?}", pipeline.await);
    for node in source.processes.node_ids() {
        source.processes.kill(node).unwrap();
    }
    pipeline.abort();

    let began = Instant::now();
    let promotion = quorate(&standby, "link promote dr --force").await;
    assert!(promotion.stderr.contains("recovery point"), "{promotion:?}");
    promotion.success();
    println!("the forced promotion took {:.2?}", began.elapsed());

    // A group that had started over would skip nothing either, but would process all input twice.
    let input = BTreeSet::from_iter(numbers(&standby.client, "input").await);
    let pipeline = tokio::spawn(run_pipeline(standby.client.clone()));
    eventually("the pipeline to reach the end of its input", || async {
        let sum = pipeline_position(&standby).await;
        if sum == input.len() {
            Ok(())
        } else {
            Err(format!("{sum} of {}", input.len()))
        }
    })
    .await;
    let output = eventually("all input in the output", || async {
        let output = numbers(&standby.client, "output").await;
        let processed = BTreeSet::from_iter(output.iter().copied());
        match input.difference(&processed).count() {
            0 => Ok(output),
            skipped => Err(format!("{skipped} records were skipped")),
        }
    })
    .await;
    pipeline.abort();
    let repeated = output.len() - BTreeSet::from_iter(&output).len();
    println!(
        "{} input records at the standby, 0 skipped, {repeated} processed twice",
        input.len()
    );
    assert!(repeated <= input.len() - copied_offsets);

    // The source returns, and its producer continues there.
    for node in source.processes.node_ids() {
        source.processes.start_node(node).unwrap();
    }
    acknowledged_after(&writer, Instant::now(), "writes to the old source").await;
    writer.finish().await.unwrap();

    // The reversal would wait for the timeout of a transaction that the pipeline has left open.
    quorate(&source, "transaction abort pipeline").await;

    let reversal = quorate(&standby, &format!("{} -o json", reverse_command(&source))).await;
    assert_eq!(reversal.code, Some(1), "{reversal:?}");
    let report: Value =
        serde_json::from_str(&reversal.stdout).unwrap_or_else(|_| panic!("{reversal:?}"));
    let saved = save_uncopied_input(&report).await;
    let at_source = BTreeSet::from_iter(numbers(&source.client, "input").await);
    assert_eq!(BTreeSet::from_iter(saved), &at_source - &input);

    let conflicts = report["conflicts"].as_array().unwrap().iter();
    let topics = BTreeSet::from_iter(conflicts.map(|conflict| conflict["topic"].as_str().unwrap()));
    assert!(!topics.contains("quiet"), "{report}");
    for topic in topics {
        source.client.delete_topic(topic).await.unwrap();
    }
    quorate(&standby, &reverse_command(&source)).await.success();

    write(&standby.client, "quiet", 10..20, Ending::Commit).await;
    sync(&source).await;
    for topic in ["input", "quiet"] {
        assert_same(&standby, &source, topic).await;
    }
    assert_eq!(dump(&source.client, "quiet").await[0].records.len(), 20);
}
