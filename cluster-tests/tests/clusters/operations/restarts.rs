//! A restarted node is not ready until it has caught up (OPS-26), and meanwhile the next node's shutdown waits (OPS-27).
//! A cut link keeps the restarted node from catching up for as long as a test needs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cluster_tests::{Cluster, CommandResult, Network, describe_raw, eventually, produce_raw};
use quorate::NodeState;
use quorate_proto::v1;
use quorate_types::NodeId;
use tokio::time::Instant;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::BINARY;

const TOPIC: &str = "orders";

/// Three nodes. `restarted` is active again, but cannot reach `leader`, which leads `partition`.
struct StalledRestart {
    cluster: Cluster,
    network: Network,
    controller: NodeId,
    leader: NodeId,
    restarted: NodeId,
    partition: usize,
}

impl StalledRestart {
    async fn begin(shutdown_timeout: &str) -> Self {
        let flags = ["--shutdown-timeout", shutdown_timeout];
        let (mut cluster, network) =
            Cluster::start_apart(Path::new(BINARY), &flags, 3, Duration::ZERO).await;
        let config = BTreeMap::from([("min.insync.replicas".to_owned(), "2".to_owned())]);
        let topic = cluster
            .client
            .create_topic(TOPIC, 3, 3, config)
            .await
            .unwrap();
        cluster.all_in_sync(TOPIC).await;

        let controller = cluster.controller().await;
        let mut others = cluster.processes.node_ids();
        others.retain(|node| *node != controller);
        let [leader, restarted] = others[..] else {
            panic!("{others:?}");
        };
        let mut partitions = topic.partitions.iter();
        let partition = partitions
            .position(|partition| partition.leader == Some(leader.get()))
            .unwrap();

        cluster.processes.kill(restarted).unwrap();
        network.separate(leader, restarted);
        cluster.processes.start_node(restarted).unwrap();
        let test = Self {
            cluster,
            network,
            controller,
            leader,
            restarted,
            partition,
        };

        let name = format!("{TOPIC}-{partition}");
        eventually(
            "the node to name the replica that is catching up",
            || async {
                let result = test.healthcheck("").await;
                let is_named =
                    result.stderr.contains("catching up") && result.stderr.contains(&name);
                is_named.then_some(()).ok_or(format!("{result:?}"))
            },
        )
        .await;
        test
    }

    fn healthcheck(&self, flags: &str) -> impl Future<Output = CommandResult> + use<> {
        let address = self.cluster.address_of(self.restarted);
        let arguments = format!("healthcheck --bootstrap {address} {flags}");
        async move { CommandResult::of(Path::new(BINARY), &arguments).await }
    }

    /// Waits until the gRPC health service of the restarted node reports that it serves clients.
    async fn wait_until_serving(&self) {
        let address = self.cluster.address_of(self.restarted);
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let channel = endpoint.connect().await.unwrap();
        eventually("the gRPC health service to report SERVING", || async {
            let mut client = HealthClient::new(channel.clone());
            let response = client.check(HealthCheckRequest::default()).await;
            let status = response.unwrap().into_inner().status();
            (status == ServingStatus::Serving)
                .then_some(())
                .ok_or(status.as_str_name())
        })
        .await;
    }

    async fn partition(&self) -> v1::PartitionDescription {
        let topic = describe_raw(&self.cluster.address_of(self.controller), TOPIC).await;
        topic.unwrap().partitions.swap_remove(self.partition)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(
    not(target_os = "linux"),
    ignore = "needs Linux: cuts the network between two nodes"
)]
async fn readiness_and_the_next_shutdown_wait_until_a_restarted_node_is_in_sync() {
    let mut test = StalledRestart::begin("2m").await;
    let leader = test.leader;
    let until_ready = tokio::spawn(test.healthcheck("--wait"));
    test.wait_until_serving().await;

    test.cluster.processes.terminate(leader).unwrap();
    let reason = format!("until node {} has caught up", test.restarted);
    eventually("the shutdown to be delayed", || async {
        let is_delayed = test.cluster.log_of(leader).contains(&reason);
        is_delayed.then_some(()).ok_or("the log does not say so")
    })
    .await;

    let timed_out = test.healthcheck("--wait --timeout 1s").await;
    assert_eq!(timed_out.code, Some(1), "{timed_out:?}");
    assert!(!until_ready.is_finished());
    assert_eq!(
        test.cluster.processes.state(leader).unwrap(),
        NodeState::Running
    );
    let address = test.cluster.address_of(leader);
    let place = (TOPIC, test.partition as u32);
    let write = produce_raw(&address, place, 1, v1::Acks::All, Duration::from_secs(30)).await;
    assert_eq!(
        write.unwrap(),
        Some(0),
        "the waiting node still accepts writes"
    );

    let restored = Instant::now();
    test.network.restore();
    test.cluster.stopped_cleanly(leader).await;
    println!(
        "the node stopped {:?} after the other one could catch up",
        restored.elapsed()
    );
    assert!(until_ready.await.unwrap().success().contains("is ready"));
    assert_eq!(test.partition().await.isr.len(), 2);
    assert!(!test.cluster.log_of(leader).contains("no longer waits"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for the timeout of a shutdown"]
async fn a_delayed_shutdown_begins_in_time_to_move_the_leaders() {
    let mut test = StalledRestart::begin("4s").await;
    let leader = test.leader;

    let asked = Instant::now();
    test.cluster.processes.terminate(leader).unwrap();
    test.cluster.stopped_cleanly(leader).await;
    println!("the node stopped after {:?}", asked.elapsed());
    assert!(asked.elapsed() >= Duration::from_secs(1));

    let log = test.cluster.log_of(leader);
    assert!(
        log.contains("no longer waits") && !log.contains("stopping anyway"),
        "{log}"
    );
    assert_eq!(test.partition().await.leader, Some(test.controller.get()));
}
