//! The cluster's defaults for topics, with and without remote storage: a restart deletes nothing, and `quorate` says what a
//! change deletes (M34, M35).

use cluster_tests::eventually;
use cluster_tests::queues::restart_node;
use cluster_tests::store::{RECORD_BYTES, TieredCluster, to_map, write_records};
use quorate_client::TopicPartition;
use quorate_types::words::with_commas;
use quorate_types::{NodeId, PartitionId};

use crate::store::setup::{ROUND, SMALL_TAIL, binary, fill, start_cluster};

async fn log_start(cluster: &TieredCluster, topic: &str) -> u64 {
    let partition = TopicPartition::new(topic, PartitionId::ZERO);
    let start = eventually("the log start", || cluster.client.start_offset(&partition));
    start.await.get()
}

/// The value of a topic's `retention.ms`, and its source.
async fn retention_of(cluster: &TieredCluster, topic: &str) -> String {
    let description = cluster
        .quorate(&format!("topic describe {topic} --all"))
        .await;
    let description = description.success();
    let row = description
        .lines()
        .find(|line| line.starts_with("retention.ms"));
    let words: Vec<&str> = row.unwrap().split_whitespace().skip(1).collect();
    words.join(" ")
}

#[tokio::test]
async fn a_change_that_deletes_records_says_how_many_and_needs_consent() {
    let cluster = start_cluster(3).await;
    cluster.create_topic("tiered", 1, 3, &SMALL_TAIL).await;
    // Several leaders take part in the count.
    let small_segments = to_map(&SMALL_TAIL[1..]);
    for (topic, partitions) in [("plain", 3), ("sized", 1)] {
        let creation = cluster
            .client
            .create_topic(topic, partitions, 3, small_segments.clone());
        creation.await.unwrap();
        cluster.all_in_sync(topic).await;
        write_records(&cluster.client, topic, partitions, 0..ROUND, None).await;
    }
    fill(&cluster, "tiered", 1, 3).await;

    let longer = cluster.quorate("cluster set retention.ms=30d").await;
    assert_eq!((longer.code, longer.stderr.as_str()), (Some(0), ""));

    // The tiered topic overrides this default.
    let refusal = cluster.quorate("cluster set retention.ms=0").await;
    assert_eq!(refusal.code, Some(2), "{}", refusal.stderr);
    let words: Vec<&str> = refusal.stderr.split_whitespace().collect();
    for text in ["deletes 2,000 records at once", "plain,", "--yes"] {
        assert!(words.join(" ").contains(text), "{}", refusal.stderr);
    }
    assert_eq!(retention_of(&cluster, "plain").await, "2592000000 cluster");

    // By size, whole segments or objects are deleted. The announced number is exactly what disappears. The
    // timestamps are years old, so the limit by age has to go.
    for (topic, records) in [("sized", ROUND / 2), ("tiered", 2 * ROUND)] {
        let limit = records * RECORD_BYTES;
        let command = format!(
            "topic alter {topic} --config retention.bytes={limit} --config retention.ms=-1"
        );
        let notice = cluster.quorate(&command).await.stderr;
        eventually("the announced deletion", || async {
            let start = log_start(&cluster, topic).await;
            let is_announced =
                notice.contains(&format!("deletes {} records at once", with_commas(start)));
            is_announced
                .then_some(())
                .ok_or(format!("{topic} starts at {start}: {notice}"))
        })
        .await;
    }

    let notice = cluster
        .quorate("topic alter plain --config cleanup.policy=compact,delete")
        .await
        .stderr;
    assert!(
        notice.contains("compaction delete up to 1,500 records"),
        "{notice}"
    );

    cluster
        .quorate("cluster set retention.ms=0 --yes")
        .await
        .success();
    eventually("the deletion", || async {
        let start = log_start(&cluster, "plain").await;
        (start == ROUND).then_some(()).ok_or(start)
    })
    .await;
}

#[tokio::test]
async fn configuration_files_that_differ_are_findings_and_shorten_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("quorate.toml");
    std::fs::write(&path, "\"retention.ms\" = -1").unwrap();
    let mut cluster =
        TieredCluster::start(&binary(), 3, &["--config", path.to_str().unwrap()]).await;
    cluster.create_in_sync("orders", 1).await;
    assert_eq!(
        retention_of(&cluster, "orders").await,
        "-1 configuration file"
    );

    std::fs::write(&path, "\"retention.ms\" = \"1h\"\nnum-partitions = 6").unwrap();
    for node in (1..=3).map(NodeId::new) {
        cluster.processes.kill(node).unwrap();
        restart_node(&mut cluster, node, "orders").await;
        if node.get() == 1 {
            let findings = [
                "disagree about the default of retention.ms",
                "-1 on nodes 2 and 3; 3600000 on node 1",
                "disagree about num-partitions",
            ];
            cluster.wait_for_status(&findings).await;
        }
    }
    let remedy = "cluster set retention.ms=3600000";
    cluster.wait_for_status(&["is not in effect", remedy]).await;
    assert_eq!(
        retention_of(&cluster, "orders").await,
        "-1 configuration file"
    );

    cluster.quorate(remedy).await.success();
    cluster
        .quorate("cluster set --unset retention.ms")
        .await
        .success();
    eventually("the end of the findings", || async {
        let status = cluster.status().await;
        let retention = retention_of(&cluster, "orders").await;
        let has_finding = status.contains("retention.ms") || status.contains("disagree");
        let is_done = !has_finding && retention == "3600000 configuration file";
        is_done
            .then_some(())
            .ok_or(format!("{retention}: {status}"))
    })
    .await;
}
