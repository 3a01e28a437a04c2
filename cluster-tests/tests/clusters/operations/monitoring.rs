//! What a node tells its operator through metrics and its log (OPS-47, OPS-48). `.ci/monitoring` tests the alerts and
//! the dashboard.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::time::Duration;

use cluster_tests::{DevCluster, eventually, metric, produce_raw};
use quorate::NodePlan;
use quorate_client::OffsetToCommit;
use quorate_proto::v1;
use quorate_types::{Endpoint, Offset, PartitionId};
use tempfile::TempDir;
use tokio::process::Command;

use crate::BINARY;
use crate::console::answer_to_form;

async fn lines_with(node: &Endpoint, text: &str) -> Vec<String> {
    let page = answer_to_form(node, &format!("GET /metrics\nHost: {node}"), "").await;
    assert!(page.starts_with("HTTP/1.1 200"), "{page}");
    let lines = page.lines().filter(|line| line.contains(text));
    lines.map(str::to_owned).collect()
}

#[tokio::test]
async fn topic_metrics_add_up_the_partitions_and_end_with_the_topic() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let client = cluster.client();
    client
        .create_topic("orders", 3, 1, BTreeMap::new())
        .await
        .unwrap();
    for partition in 0..3 {
        let timeout = Duration::from_secs(30);
        let produce = produce_raw(node, ("orders", partition), 1, v1::Acks::All, timeout);
        produce.await.unwrap();
    }
    let consume = Command::new(BINARY)
        .args(["consume", "orders", "--from", "beginning", "--exit-at-end"])
        .args(["--bootstrap", &node.to_string()])
        .output();
    assert!(consume.await.unwrap().status.success());

    let written = metric(node, "quorate_produced_bytes_total").await.unwrap();
    let read = metric(node, "quorate_fetched_bytes_total").await.unwrap();
    assert!(written > 0 && read >= written, "{written} and {read}");
    let lines = lines_with(node, "quorate_topic_").await;
    for line in [
        format!("quorate_topic_written_bytes_total{{topic=\"orders\"}} {written}"),
        format!("quorate_topic_read_bytes_total{{topic=\"orders\"}} {read}"),
        format!("quorate_topic_size_bytes{{topic=\"orders\"}} {written}"),
        "quorate_topic_written_bytes_total{topic=\"demo\"} 0".to_owned(),
    ] {
        assert!(lines.contains(&line), "{line} is not in {lines:#?}");
    }

    client.delete_topic("orders").await.unwrap();
    assert_eq!(lines_with(node, "orders").await, Vec::<String>::new());
}

#[tokio::test]
async fn an_open_page_that_shows_a_lag_does_not_keep_reading() {
    let cluster = DevCluster::start(BINARY, 1).await;
    let node = &cluster.addresses[0];
    let client = cluster.client();
    let timeout = Duration::from_secs(30);
    eventually("a record", || {
        produce_raw(node, ("demo", 0), 1, v1::Acks::All, timeout)
    })
    .await;
    let offsets = [OffsetToCommit::new("demo", PartitionId::ZERO, Offset::ZERO)];
    eventually("a commit", || client.alter_offsets("readers", &offsets)).await;

    let read_after_visit = || async {
        answer_to_form(node, &format!("GET /topics/demo\nHost: {node}"), "").await;
        metric(node, "quorate_fetched_bytes_total").await.unwrap()
    };
    // A lookup that times out is repeated by the next visit.
    eventually("a visit that reads nothing", || async {
        let before = read_after_visit().await;
        let after = read_after_visit().await;
        let is_unchanged = before > 0 && after == before;
        is_unchanged
            .then_some(())
            .ok_or(format!("{before} bytes, then {after}"))
    })
    .await;
}

#[tokio::test]
async fn a_node_without_a_certificate_says_that_it_is_rejected() {
    let cluster = DevCluster::start_secure(BINARY, 1).await;
    let controller = &cluster.addresses[0];
    let controllers = format!("1@{}:{}", controller.host, controller.port + 1);
    let plan = NodePlan::on_free_ports(1).unwrap().remove(0);
    let directory = TempDir::new().unwrap();
    let log_path = directory.path().join("log");

    let _node = Command::new(BINARY)
        .args(["server", "--node-id", "2", "--controllers", &controllers])
        .args(["--listen", &plan.client.to_string()])
        .args(["--internal-listen", &plan.internal.to_string()])
        .args(["--kafka-listen", &plan.kafka.unwrap().to_string()])
        .arg("--data-dir")
        .arg(directory.path().join("data"))
        .stderr(File::create(&log_path).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let has_warning = || async {
        let log = fs::read_to_string(&log_path).unwrap();
        let mut warnings = log.lines().filter(|line| line.contains("WARN"));
        if warnings.any(|line| line.contains("node 1 accepted a connection and then closed it")) {
            Ok(())
        } else {
            Err(log)
        }
    };
    eventually("a warning about the certificate", has_warning).await;
}
