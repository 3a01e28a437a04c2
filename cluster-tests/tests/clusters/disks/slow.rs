//! A follower whose disk is too slow to join the ISR under constant writes (R2, R6).

use std::path::Path;
use std::time::Duration;

use cluster_tests::{Cluster, CommandResult, eventually};
use quorate_workload::{Writer, WriterOptions};

use crate::BINARY;

const TOPIC: &str = "orders";

#[tokio::test]
#[ignore = "slow: a follower counts as stuck after 15 s"]
async fn the_status_names_a_disk_that_keeps_a_follower_out_of_the_isr() {
    let binary = Path::new(BINARY);
    let mut cluster = Cluster::start(binary).await;
    cluster.create_in_sync(TOPIC, 1).await;
    let leader = cluster.leader(TOPIC, 0).await;
    let mut nodes = cluster.processes.node_ids().into_iter();
    let follower = nodes.find(|node| *node != leader).unwrap();

    let options = WriterOptions {
        topic: TOPIC.to_owned(),
        partitions: 1,
        keys: 1,
        records: 1,
        interval: Duration::from_millis(20),
    };
    let _writer = Writer::start(&cluster.client, options);
    cluster.processes.kill(follower).unwrap();
    // If the writes pause and let the follower join, such a flush gets it removed again.
    let flags = ["--test-fsync-delay-ms", "1100"];
    cluster
        .processes
        .start_node_with(follower, binary, &flags)
        .unwrap();

    let arguments = format!(
        "cluster status --output json --bootstrap {}",
        cluster.address_of(leader)
    );
    let finding = format!("The disk of node {follower} is too slow");
    let status = eventually(&finding, || async {
        let status = CommandResult::of(binary, &arguments).await.stdout;
        if status.contains(&finding) {
            Ok(status)
        } else {
            Err(status)
        }
    })
    .await;

    let (_, rest) = status
        .split_once(&format!("node-{follower} takes "))
        .expect(&status);
    let (millis, _) = rest.split_once(" ms").unwrap();
    assert!(
        millis.replace(',', "").parse::<u64>().unwrap() >= 1_100,
        "{status}"
    );
}
