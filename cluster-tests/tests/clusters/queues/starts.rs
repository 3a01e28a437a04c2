//! A queue gets every record that is written after its first worker has joined, wherever and whenever it fetches (Q15).

use std::ops::Range;

use cluster_tests::queues::{Queue, Workers, restart_node};
use cluster_tests::{Cluster, eventually};
use quorate_client::{OffsetToCommit, ProducerOptions, ProducerRecord};
use quorate_proto::v1;
use quorate_proto::v1::groups_client::GroupsClient;
use quorate_types::{Offset, PartitionId, Timestamp};

use crate::queues::setup::{calm_cluster, small_cluster};

/// Joins a queue with each of these subscriptions in turn, and leaves it. Like a Kafka client that never gets to fetch, this
/// talks only to the coordinator.
async fn join_and_leave(cluster: &Cluster, queue: &Queue, subscriptions: &[&str]) {
    let send = async |request: &v1::HeartbeatRequest| {
        let node = cluster.address_of(cluster.controller().await);
        let groups = GroupsClient::connect(format!("http://{node}")).await;
        let mut groups = groups.map_err(|error| error.to_string())?;
        let response = groups.heartbeat(request.clone()).await;
        response.map_err(|status| status.to_string())
    };

    let mut request = v1::HeartbeatRequest {
        group: queue.name.clone(),
        member_id: format!("worker-{}", rand::random::<u64>()),
        ..v1::HeartbeatRequest::default()
    };
    for topic in subscriptions {
        request.profile = Some(v1::MemberProfile {
            topics: vec![(*topic).to_owned()],
            is_worker: true,
            ..v1::MemberProfile::default()
        });
        let response = eventually("a heartbeat", || send(&request)).await;
        request.member_epoch = response.get_ref().member_epoch;
    }

    request.leave = v1::Leave::Permanent.into();
    eventually("the leave", || send(&request)).await;
}

/// Checks that the queue's lag consists of these records, and that a new worker gets exactly them.
async fn assert_backlog(queue: &Queue, numbers: Range<u64>) {
    let count = numbers.end - numbers.start;
    let has_lag = |offsets: &[v1::GroupOffset]| {
        let lags = offsets.iter().map(|offset| offset.lag);
        lags.sum::<Option<i64>>() == Some(count as i64)
    };
    queue.wait_for(&format!("a lag of {count}"), has_lag).await;

    let mut queue = queue.clone();
    queue.start = v1::Position::Latest;
    let mut workers = Workers::accepting(&queue, 1, 10).await;
    workers.settle(count).await;
    assert_eq!(queue.finished().await, 0);
    assert_eq!(workers.stop().await.delivered(), Vec::from_iter(numbers));
}

async fn partitions_are_added_and_offsets_deleted(cluster: &Cluster) {
    let queue = Queue::create(cluster, "extended", 3).await;
    queue.produce(0..6).await;
    join_and_leave(cluster, &queue, &[&queue.name]).await;
    cluster.client.add_partitions(&queue.name, 4).await.unwrap();
    queue.produce(6..14).await;
    assert_backlog(&queue, 6..14).await;

    let deletions = (0..4).map(|number| OffsetToCommit {
        offset: None,
        ..OffsetToCommit::new(&queue.name, PartitionId::new(number), Offset::ZERO)
    });
    let deletions: Vec<_> = deletions.collect();
    eventually("the deletion", || {
        cluster.client.alter_offsets(&queue.name, &deletions)
    })
    .await;
    queue.produce(14..18).await;
    join_and_leave(cluster, &queue, &[&queue.name]).await;
    queue.produce(18..22).await;
    assert_backlog(&queue, 18..22).await;
}

async fn topic_is_created_and_recreated_without_workers(cluster: &Cluster) {
    let queue = Queue::new(cluster, "awaited");
    join_and_leave(cluster, &queue, &[&queue.name]).await;
    queue.create_topic(3, 3, &[]).await;
    queue.produce(0..6).await;
    assert_backlog(&queue, 0..6).await;

    cluster.client.delete_topic(&queue.name).await.unwrap();
    queue.create_topic(2, 3, &[]).await;
    queue.produce(6..12).await;
    assert_backlog(&queue, 6..12).await;
}

async fn subscription_changes(cluster: &Cluster) {
    let queue = Queue::create(cluster, "second", 3).await;
    queue.produce(0..6).await;
    join_and_leave(cluster, &queue, &["first", &queue.name]).await;
    queue.produce(6..12).await;
    assert_backlog(&queue, 6..12).await;
}

/// Writes a record to the first partition that seems to be two hours old.
async fn produce_old(cluster: &Cluster, queue: &Queue, number: u64) {
    let value = number.to_string();
    let record = ProducerRecord {
        value: Some(value.as_bytes()),
        timestamp: Some(Timestamp::from_millis(
            Timestamp::now().millis() - 7_200_000,
        )),
        partition: Some(PartitionId::ZERO),
        ..ProducerRecord::default()
    };
    let producer = cluster.client.producer(ProducerOptions::default());
    let delivery = producer.send(&queue.name, record).await.unwrap();
    delivery.wait().await.unwrap();
}

const LAST_HOUR: (&str, &str) = ("share.auto.offset.reset", "by_duration:PT1H");

async fn later_records_count_whatever_their_timestamps(cluster: &Cluster) {
    let queue = Queue::create(cluster, "recent", 2).await;
    queue.configure(&[LAST_HOUR]).await;
    produce_old(cluster, &queue, 0).await;
    queue.produce(1..2).await;
    join_and_leave(cluster, &queue, &[&queue.name]).await;
    produce_old(cluster, &queue, 2).await;
    assert_backlog(&queue, 1..3).await;
}

/// The cases share a cluster, because starting one takes most of the time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_starts_everywhere_when_its_first_worker_joins() {
    let cluster = calm_cluster().await;
    tokio::join!(
        partitions_are_added_and_offsets_deleted(&cluster),
        topic_is_created_and_recreated_without_workers(&cluster),
        subscription_changes(&cluster),
        later_records_count_whatever_their_timestamps(&cluster)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: restarts a node"]
async fn a_queue_starts_in_partitions_whose_leader_is_down() {
    let mut cluster = small_cluster().await;
    let replicated = Queue::create(&cluster, "replicated", 3).await;
    let offline = Queue::new(&cluster, "offline");
    let recent = Queue::new(&cluster, "recent");
    offline.create_topic(3, 1, &[]).await;
    recent.create_topic(3, 1, &[]).await;
    recent.configure(&[LAST_HOUR]).await;
    produce_old(&cluster, &recent, 100).await;
    let queues = [&replicated, &offline, &recent];
    for queue in queues {
        queue.produce(0..6).await;
    }

    let node = cluster.leader(&recent.name, 0).await;
    cluster.processes.kill(node).unwrap();
    for queue in queues {
        join_and_leave(&cluster, queue, &[&queue.name]).await;
    }
    restart_node(&mut cluster, node, &offline.name).await;
    for queue in queues {
        queue.produce(6..12).await;
    }

    assert_backlog(&replicated, 6..12).await;
    assert_backlog(&offline, 6..12).await;
    // The search by time waits for a worker, so the lag is too low until then.
    let mut workers = Workers::accepting(&recent, 1, 10).await;
    workers.settle(12).await;
    assert_eq!(recent.finished().await, 0);
    assert_eq!(workers.stop().await.delivered(), Vec::from_iter(0..12));
}
