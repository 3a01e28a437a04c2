//! A record is given up only if workers have failed on it, also when they have records from several nodes (Q6, Q14).

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::Cluster;
use cluster_tests::queues::{Queue, WorkAction, WorkCall, Workers, number_of};
use quorate_client::{QueueStart, WorkerOptions};
use quorate_proto::v1::QueueStatus;
use quorate_proto::v1::work_request::{Message as Request, Outcome};
use tokio::time::{Instant, timeout_at};

use crate::queues::setup::{LONG_LOCKS, calm_cluster};

/// A queue with a partition on each node.
async fn spread_queue(cluster: &Cluster, name: &str) -> Queue {
    let queue = Queue::create(cluster, name, 3).await;
    let mut leaders = BTreeSet::new();
    for partition in 0..3 {
        leaders.insert(cluster.leader(name, partition).await);
    }
    assert_eq!(leaders.len(), 3);
    queue
}

/// Like Kafka's Java client, the worker collects records from all nodes before it processes any.
async fn one_worker_with_records_from_all_nodes(cluster: &Cluster) {
    const POISON: [u64; 2] = [0, 4];
    const COLLECTION_TIME: Duration = Duration::from_millis(50);

    let queue = spread_queue(cluster, "neighbors").await;
    queue.produce(0..6).await;
    let node = &cluster.processes.addresses()[0];
    let mut accepted = BTreeSet::new();
    let work = async {
        loop {
            let call = WorkCall::open(&cluster.client, node, queue.join(10)).await;
            let mut call = call.unwrap();
            loop {
                let mut deliveries = vec![call.delivery().await.unwrap()];
                let deadline = Instant::now() + COLLECTION_TIME;
                while let Ok(delivery) = timeout_at(deadline, call.delivery()).await {
                    deliveries.push(delivery.unwrap());
                }

                let records = deliveries.iter().flat_map(|delivery| &delivery.record);
                let numbers: Vec<_> = records.map(number_of).collect();
                if numbers.iter().any(|number| POISON.contains(number)) {
                    break;
                }
                accepted.extend(numbers);
                for delivery in deliveries {
                    let ids = vec![delivery.id];
                    let error = call.ask(Request::Accept(Outcome { ids })).await;
                    assert_eq!(error.unwrap(), None);
                }
            }
        }
    };
    let given_up = tokio::select! {
        given_up = queue.finished() => given_up,
        never = work => never,
    };

    assert_eq!(given_up, 2);
    assert_eq!(accepted, BTreeSet::from([1, 2, 3, 5]));
}

async fn many_workers_and_poison_in_every_partition(cluster: &Cluster) {
    let is_poison = |number| number % 100 == 50;

    let queue = spread_queue(cluster, "crowd").await;
    queue.produce(0..600).await;
    let crash_on_poison = move |number, _| {
        if is_poison(number) {
            (WorkAction::Crash, Duration::ZERO)
        } else {
            (WorkAction::Accept, Duration::from_millis(1))
        }
    };
    let mut workers = Workers::start(&queue, 3, 100, crash_on_poison).await;

    assert_eq!(queue.finished().await, 6);
    workers.settle(594).await;
    let history = workers.stop().await;
    history.assert_accepted((0..600).filter(|number| !is_poison(*number)));
}

/// Each worker is sent several records, accepts one, and closes.
async fn workers_that_close_after_one_job(cluster: &Cluster) {
    let queue = spread_queue(cluster, "closing").await;
    queue
        .configure(&[("share.delivery.count.limit", "3")])
        .await;
    queue.produce(0..9).await;

    let mut accepted = BTreeSet::new();
    while accepted.len() < 9 {
        let options = WorkerOptions {
            max_records: 10,
            start: Some(QueueStart::Earliest),
            ..WorkerOptions::new("closing", ["closing"])
        };
        let mut worker = cluster.client.worker(options).unwrap();
        let records = tokio::select! {
            records = worker.poll() => records.unwrap().unwrap(),
            given_up = queue.finished() => panic!("{given_up} records were given up"),
        };
        worker.accept([records[0].id]).await.unwrap();
        accepted.insert(records[0].record.value.clone());
        worker.close().await.unwrap();
    }
    assert_eq!(queue.finished().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn poison_records_take_no_others_with_them() {
    let cluster = calm_cluster().await;
    tokio::join!(
        one_worker_with_records_from_all_nodes(&cluster),
        many_workers_and_poison_in_every_partition(&cluster)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits until locks expire"]
async fn a_worker_that_hangs_gives_up_none_of_its_other_records() {
    let cluster = calm_cluster().await;
    let queue = spread_queue(&cluster, "hanging").await;
    let settings = [
        ("share.delivery.count.limit", "2"),
        ("share.record.lock.duration.ms", "3000"),
    ];
    queue.configure(&settings).await;

    let hang = |_, _| (WorkAction::Keep, Duration::ZERO);
    let mut hanging = Workers::start(&queue, 1, 10, hang).await;
    queue.produce(0..3).await;
    for number in 0..3 {
        hanging.attempt(number, 1).await;
    }
    queue.configure(&[LONG_LOCKS]).await;
    let is_idle = |status: &QueueStatus| status.in_progress == 0;
    queue.wait_for_status("the locks expire", is_idle).await;
    // The first worker has been waiting for longer, and would be asked first.
    let mut working = Workers::accepting(&queue, 1, 10).await;

    assert_eq!(queue.finished().await, 0);
    working.settle(3).await;
    working.stop().await.assert_accepted(0..3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: starts one worker after another"]
async fn workers_that_close_give_up_no_record() {
    let cluster = calm_cluster().await;
    workers_that_close_after_one_job(&cluster).await;
}
