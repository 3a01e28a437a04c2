//! Workers and nodes fail, and the partition moves.

use std::ops::RangeInclusive;
use std::time::Duration;

use cluster_tests::queues::{Queue, WorkAction, Workers, restart_node, timed};
use cluster_tests::{Cluster, by_tier, eventually};
use quorate::NodePlan;
use quorate_client::WorkerOptions;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::queues::setup::{
    FLAGS, NO_DELIVERY_LIMIT, binary, calm_cluster, kill_leader, small_cluster,
};

struct CrowdSize {
    workers: usize,
    max_records: u32,
    work_millis: RangeInclusive<u64>,
    /// The number of records that are written before each fault.
    records_per_step: u64,
    /// Every worker must have had a record after this many steps without a fault.
    steps_until_all_work: u64,
    /// Each round kills workers and the leader, and moves the partition.
    rounds: u64,
}

/// Moves the partition from its leader to the one node that has no replica.
async fn move_partition(cluster: &Cluster, topic: &str) {
    let leader = cluster.leader(topic, 0).await.get();
    let nodes = cluster.processes.node_ids().into_iter();
    let others = nodes.map(|node| node.get()).filter(|node| *node != leader);
    let request = v1::ReassignRequest {
        targets: vec![v1::PartitionTarget {
            topic: topic.to_owned(),
            replicas: others.collect(),
            ..v1::PartitionTarget::default()
        }],
        ..v1::ReassignRequest::default()
    };
    let response = cluster.client.reassign(&request).await.unwrap();
    assert_eq!(response.results[0].error, None, "{response:?}");

    eventually("the move", || async {
        let description = cluster.client.describe_topic(topic).await;
        let partition = &description.map_err(|error| error.to_string())?.partitions[0];
        if partition.replicas.contains(&leader) {
            return Err(format!("{partition:?}"));
        }
        Ok(())
    })
    .await;
}

async fn crowd_on_one_partition(size: CrowdSize) {
    let nodes = NodePlan::on_free_ports(4).unwrap();
    let mut cluster = Cluster::start_at(&binary(), &FLAGS, nodes).await;
    let queue = Queue::create(&cluster, "crowd", 1).await;
    queue.configure(&[NO_DELIVERY_LIMIT]).await;
    let work = move |_, _| {
        let millis = rand::random_range(size.work_millis.clone());
        (WorkAction::Accept, Duration::from_millis(millis))
    };
    let mut workers = Workers::start(&queue, size.workers, size.max_records, work).await;
    let started = Instant::now();

    let step = size.records_per_step;
    let mut produced = 0;
    while workers.history().busy_workers() < size.workers {
        let summary = workers.history().summary();
        assert!(
            produced < size.steps_until_all_work * step,
            "some workers are idle: {summary}"
        );
        queue.produce(produced..produced + step).await;
        produced += step;
        workers.settle(produced).await;
    }

    for fault in 0..3 * size.rounds {
        queue.produce(produced..produced + step).await;
        workers.settle(produced + step / 4).await;
        produced += step;

        match fault % 3 {
            0 => (0..size.workers)
                .step_by(3)
                .for_each(|worker| workers.kill(worker)),
            1 => kill_leader(&mut cluster, &queue).await,
            _ => move_partition(&cluster, &queue.name).await,
        }
    }

    workers.settle(produced).await;
    assert_eq!(queue.finished().await, 0);
    let history = workers.stop().await;
    history.assert_accepted(0..produced);
    println!(
        "{} at a time, {} rounds of faults in {:.1?}: {}",
        size.max_records,
        size.rounds,
        started.elapsed(),
        history.summary()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs many workers while nodes are killed"]
async fn many_workers_share_one_partition() {
    for max_records in by_tier(&[500][..], &[1, 500], &[1, 500]) {
        crowd_on_one_partition(CrowdSize {
            workers: by_tier(12, 100, 100),
            max_records: *max_records,
            work_millis: 10..=by_tier(50, 1_000, 1_000),
            records_per_step: by_tier(120, 1_000, 1_000),
            steps_until_all_work: by_tier(20, 1, 1),
            rounds: by_tier(1, 1, 5),
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_come_again_when_their_worker_or_leader_fails() {
    let mut cluster = small_cluster().await;
    tokio::join!(
        timed::freeze_worker(&cluster, Duration::from_millis(500)),
        timed::kill_workers(&cluster, 3)
    );
    timed::kill_leaders(&mut cluster, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for the delays"]
async fn delays_survive_a_restart_of_all_nodes() {
    let mut cluster = small_cluster().await;
    timed::restart_during_delays(&mut cluster, Duration::from_secs(6)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_whose_node_was_killed_is_listed_once() {
    let mut cluster = small_cluster().await;
    let queue = Queue::create(&cluster, "rejoining", 1).await;
    let options = WorkerOptions::new("rejoining", ["rejoining"]);
    let mut worker = cluster.client.worker(options).unwrap();
    let first_id = worker.joined().await.unwrap();

    for node in cluster.processes.node_ids() {
        cluster.processes.kill(node).unwrap();
        restart_node(&mut cluster, node, &queue.name).await;
        worker.joined().await.unwrap();
    }
    let id = worker.joined().await.unwrap();
    assert_ne!(id, first_id);

    let group = cluster.client.describe_group(&queue.name).await.unwrap();
    let members: Vec<_> = group
        .members
        .iter()
        .map(|member| &member.member_id)
        .collect();
    assert_eq!(members, [&id]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until locks expire"]
async fn a_worker_whose_locks_have_ended_gets_no_more_until_it_catches_up() {
    let cluster = calm_cluster().await;
    let queue = Queue::create(&cluster, "behind", 1).await;
    queue
        .configure(&[NO_DELIVERY_LIMIT, ("share.record.lock.duration.ms", "500")])
        .await;
    queue.produce(0..12).await;
    let mut workers =
        Workers::start(&queue, 1, 500, |_, _| (WorkAction::Keep, Duration::ZERO)).await;
    workers.attempt(11, 1).await;

    // Without the limit, a record would be delivered again after each lock, six times in all.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(workers.history().attempts(11).len(), 1);

    workers.set_policy(|_, _| (WorkAction::Accept, Duration::ZERO));
    assert_eq!(queue.finished().await, 0);
}
