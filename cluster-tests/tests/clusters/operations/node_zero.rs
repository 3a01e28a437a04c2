//! Node ID 0, with which many Kafka clusters start, is an ID like any other and never means "no node".

use std::path::Path;

use cluster_tests::{Cluster, CommandResult, acknowledged_after, eventually};
use quorate::NodePlan;
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::BINARY;

const TOPIC: &str = "zero";
const ZERO: NodeId = NodeId::new(0);

async fn quorate(cluster: &Cluster, arguments: &str) -> String {
    let address = cluster.address_of(NodeId::new(1));
    let arguments = format!("{arguments} --bootstrap {address}");
    let result = CommandResult::of(Path::new(BINARY), &arguments).await;
    result.success()
}

async fn wait_until_zero_leads(cluster: &Cluster, is_expected: bool) {
    eventually("node 0 to take or lose its partitions", || async {
        let topic = cluster.client.describe_topic(TOPIC).await;
        let partitions = topic.map_err(|error| error.to_string())?.partitions;
        let leads = partitions.iter().any(|it| it.leader == Some(0));
        (leads == is_expected)
            .then_some(())
            .ok_or(format!("{partitions:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for a preferred leader election and a drain"]
async fn node_0_controls_leads_fails_returns_and_leaves() {
    let mut plans = NodePlan::on_free_ports(4).unwrap();
    for (number, plan) in (0..).zip(&mut plans) {
        plan.node = NodeId::new(number);
    }
    let controllers = format!("0@{}", plans[0].internal_advertised);
    let flags = ["--controllers", &controllers];
    let mut cluster = Cluster::start_at(Path::new(BINARY), &flags, plans).await;
    assert_eq!(cluster.controller().await, ZERO);

    let writer = cluster.write_to(TOPIC).await;
    wait_until_zero_leads(&cluster, true).await;
    acknowledged_after(&writer, Instant::now(), "writes with node 0").await;
    quorate(&cluster, "cluster voters 0,1,2").await;

    cluster.processes.kill(ZERO).unwrap();
    wait_until_zero_leads(&cluster, false).await;
    acknowledged_after(&writer, Instant::now(), "writes without node 0").await;
    // With one of three voters down, a late heartbeat on a busy machine causes another election.
    let status = eventually("a status with a controller", || async {
        let address = cluster.address_of(NodeId::new(1));
        let arguments = format!("cluster status --bootstrap {address}");
        let result = CommandResult::of(Path::new(BINARY), &arguments).await;
        match result.code {
            Some(0) => Ok(result.stdout),
            _ => Err(result.stdout),
        }
    })
    .await;
    assert!(status.contains("Node 0 is"), "{status}");

    cluster.processes.start_node(ZERO).unwrap();
    cluster.all_active().await;
    cluster.all_in_sync(TOPIC).await;
    wait_until_zero_leads(&cluster, true).await;

    quorate(&cluster, "broker drain 0 --wait").await;
    wait_until_zero_leads(&cluster, false).await;
    quorate(&cluster, "broker remove 0 --yes --wait").await;
    acknowledged_after(&writer, Instant::now(), "writes after the removal").await;
    let history = writer.finish().await.unwrap();
    cluster.has_all_of(&history, TOPIC).await;
}
