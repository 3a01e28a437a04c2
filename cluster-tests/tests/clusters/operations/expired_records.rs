//! Records that are deleted before a group or a queue has processed them (M26).

use std::collections::BTreeMap;
use std::path::Path;

use cluster_tests::{Cluster, CommandResult, eventually, metrics_page};
use quorate_client::{
    Client, OffsetToCommit, ProducerRecord, QueueStart, TransactionOptions, WorkerOptions,
};
use quorate_record::RecordHeader;
use quorate_types::{NodeId, Offset, PartitionId, Timestamp};

use crate::BINARY;

const TOPIC: &str = "orders";

async fn start() -> Cluster {
    let cluster = Cluster::start_one_in(Path::new(BINARY), &[], |_| {}).await;
    let creation = cluster.client.create_topic(TOPIC, 1, 1, BTreeMap::new());
    creation.await.unwrap();
    cluster
}

async fn produce(client: &Client, count: usize, headers: &[RecordHeader]) {
    let record = ProducerRecord {
        headers,
        ..ProducerRecord::default()
    };
    for _ in 0..count {
        eventually("a record", || client.produce_record(TOPIC, None, &record)).await;
    }
}

async fn commit(client: &Client, group: &str, offset: u64) {
    let offsets = [OffsetToCommit::new(
        TOPIC,
        PartitionId::ZERO,
        Offset::new(offset),
    )];
    eventually("a commit", || client.alter_offsets(group, &offsets)).await;
}

async fn delete_before(client: &Client, offset: u64) {
    let offset = Some(Offset::new(offset));
    eventually("a deletion", || {
        client.delete_records(TOPIC, PartitionId::ZERO, offset)
    })
    .await;
}

/// Waits until the metric has exactly these counts, by group.
async fn wait_for_counts(cluster: &Cluster, counts: &[(&str, u64)]) {
    const NAME: &str = "quorate_group_expired_records";
    let line = |(group, count): &(&str, u64)| {
        format!("{NAME}{{group=\"{group}\",topic=\"{TOPIC}\"}} {count}")
    };
    let expected: Vec<_> = counts.iter().map(line).collect();
    eventually(&format!("{expected:?}"), || async {
        let page = metrics_page(&cluster.processes.addresses()[0])
            .await
            .unwrap_or_default();
        let lines: Vec<_> = page.lines().filter(|line| line.starts_with(NAME)).collect();
        (lines == expected)
            .then_some(())
            .ok_or(format!("{lines:?}"))
    })
    .await;
}

#[tokio::test]
async fn the_report_names_the_group_and_outlasts_a_reset_and_a_restart() {
    let mut cluster = start().await;
    let client = cluster.client.clone();

    // Offsets 0 to 4 are records, 5 and 6 are an aborted transaction, and 7 to 9 are records.
    produce(&client, 5, &[]).await;
    let mut producer = client.transactional_producer("writer", TransactionOptions::default());
    let mut transaction = producer.begin().await.unwrap();
    transaction
        .send(TOPIC, ProducerRecord::default())
        .await
        .unwrap();
    transaction.flush().await.unwrap();
    transaction.abort().await.unwrap();
    commit(&client, "current", 5).await;
    eventually("the marker", || async {
        let end = client.describe_group("current").await.unwrap().offsets[0].high_watermark;
        (end == Some(7)).then_some(()).ok_or(format!("{end:?}"))
    })
    .await;
    produce(&client, 3, &[]).await;

    commit(&client, "stopped", 2).await;
    delete_before(&client, 7).await;
    wait_for_counts(&cluster, &[("stopped", 3)]).await;

    // The node may have no time to report this deletion before it is killed.
    commit(&client, "current", 10).await;
    commit(&client, "stopped", 7).await;
    delete_before(&client, 9).await;
    cluster.processes.kill(NodeId::new(1)).unwrap();
    cluster.processes.start_node(NodeId::new(1)).unwrap();
    wait_for_counts(&cluster, &[("stopped", 5)]).await;
    cluster.all_active().await;

    commit(&client, "stopped", 10).await;
    let address = &cluster.processes.addresses()[0];
    for (command, text) in [
        ("cluster status", "Records expired unread in group stopped"),
        (
            "group describe stopped",
            "MEMBER EXPIRED orders 0 10 10 0 - 5",
        ),
    ] {
        let arguments = format!("{command} --bootstrap {address}");
        let output = CommandResult::of(Path::new(BINARY), &arguments)
            .await
            .stdout;
        let words: Vec<_> = output.split_whitespace().collect();
        assert!(words.join(" ").contains(text), "{output}");
    }
}

#[tokio::test]
async fn the_delayed_records_of_a_running_queue_are_counted() {
    let cluster = start().await;
    let client = &cluster.client;
    let in_an_hour = RecordHeader {
        key: "quorate.deliver-at".to_owned(),
        value: Some((Timestamp::now().millis() + 3_600_000).to_string().into()),
    };
    produce(client, 3, &[in_an_hour]).await;
    produce(client, 1, &[]).await;

    let options = WorkerOptions {
        start: Some(QueueStart::Earliest),
        ..WorkerOptions::new("mail", [TOPIC])
    };
    let mut worker = client.worker(options).unwrap();
    let records = worker.poll().await.unwrap().unwrap();
    worker.accept([records[0].id]).await.unwrap();

    delete_before(client, 4).await;
    wait_for_counts(&cluster, &[("mail", 3)]).await;
}
