//! How long a producer waits while a cluster goes from one voter to three, to five and to another one, and its first
//! node is removed (OPS-21, OPS-22).

use std::time::Duration;

use cluster_tests::{Cluster, MachineLock, eventually, record_duration};
use quorate::{NodePlan, controllers};
use quorate_proto::v1;
use quorate_types::NodeId;
use quorate_workload::Writer;
use tokio::time::Instant;

use crate::steady::{self, FLAGS, binary};

/// How long the producer is observed after each step.
const OBSERVED: Duration = Duration::from_millis(700);

/// Records the longest gap of any partition during a step that began at `began`.
async fn record_gap(writer: &Writer, began: Instant, step: &str) {
    let duration = began.elapsed();
    steady::write_for(writer, OBSERVED).await;
    let gap = writer.gaps(began).into_values().max().unwrap();
    record_duration(&format!("{step}, duration"), duration);
    record_duration(&format!("{step}, longest gap"), gap);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_outgrows_its_first_node_under_load() {
    let _machine = MachineLock::exclusive();
    let plans = NodePlan::on_free_ports(5).unwrap();
    let first = plans[0].node;
    let list = controllers(&plans[..1]);
    let flags = [FLAGS, ["--controllers", &list]].concat();
    let mut cluster = Cluster::start_at(&binary(), &flags, plans).await;
    let writer = steady::write(&cluster).await;
    steady::write_for(&writer, OBSERVED).await;

    for ids in [&[1, 2, 3][..], &[1, 2, 3, 4, 5], &[5]] {
        let began = Instant::now();
        let voters: Vec<NodeId> = ids.iter().copied().map(NodeId::new).collect();
        let quorum = cluster.client.set_voters(&voters).await.unwrap();
        record_gap(&writer, began, &format!("voters {ids:?}")).await;

        let voting: Vec<u32> = quorum.voters.iter().map(|voter| voter.node_id).collect();
        assert_eq!(voting, ids);
        assert_eq!(quorum.observers.len(), 5 - ids.len());
        let warning = quorum.controller_list_warning.unwrap_or_default();
        assert!(warning.contains("node 1 lists only itself"), "{warning}");
    }
    assert_eq!(cluster.controller().await, NodeId::new(5));

    let began = Instant::now();
    let request = v1::MarkBrokerRequest {
        node_id: first.get(),
        mark: v1::BrokerMark::Leaving.into(),
        dry_run: false,
    };
    cluster.client.mark_broker(&request).await.unwrap();
    let exit = cluster.processes.wait_down(first, Duration::from_secs(60));
    assert!(exit.await.unwrap().unwrap().success());
    record_gap(&writer, began, "node 1 removed").await;

    let description = eventually("a description", || cluster.client.describe_nodes()).await;
    assert_eq!(description.brokers.len(), 4);
    let acknowledged = writer.acknowledged();
    assert_eq!(steady::violations(&cluster, writer, &[]).await, []);
    println!("none of {acknowledged} acknowledged records was lost");
}
