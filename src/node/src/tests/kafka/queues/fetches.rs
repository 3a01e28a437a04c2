//! What a ShareFetch request returns, and how long it waits (Q5, Q17).

use std::path::Path;
use std::time::Duration;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::{CreatePartitionsRequest, ShareFetchRequest};
use quorate_types::{GroupId, NodeId, PartitionId, TopicId, TopicPartition};
use uuid::Uuid;

use crate::tests::kafka::queues::queue;
use crate::tests::kafka::queues::workers::{
    KafkaWorker, acquired, configure_queue, name_software, write, write_to,
};
use crate::tests::kafka::{KafkaClient, name, start_kafka};
use crate::tests::{DEADLINE, Running, create_of, eventually, finish, plan, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_fetch_is_small_only_if_there_are_other_workers() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic) = start_kafka(root.path()).await;
    let mut admin = KafkaClient::connect(&at).await;
    configure_queue(&mut admin).await;
    write(&mut admin, topic, &[&b"job"[..]; 200]).await;

    let mut clients = Vec::new();
    for (member, expected) in [("first", (0, 99)), ("second", (100, 115))] {
        let mut client = KafkaClient::connect(&at).await;
        let mut worker = KafkaWorker::new(member, topic);
        worker.join(&mut client).await;
        let request = worker.fetch_request(DEADLINE).with_max_records(100);
        assert_eq!(acquired(&client.call(1, &request).await), [expected]);
        clients.push(client);
    }

    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acquired_ranges_have_the_batch_size() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    configure_queue(&mut client).await;
    write(&mut client, topic, &[&b"job"[..]; 10]).await;

    let mut worker = KafkaWorker::new("worker", topic);
    worker.join(&mut client).await;
    let request = worker.fetch_request(DEADLINE);
    let request = request.with_max_records(5).with_batch_size(2);
    let response = client.call(1, &request).await;
    assert_eq!(acquired(&response), [(0, 1), (2, 3), (4, 4)]);

    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_assignment_comes_with_a_higher_member_epoch() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, topic) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    let worker = KafkaWorker::new("worker", topic);
    let epoch = worker.join(&mut client).await;

    let growth = CreatePartitionsTopic::default()
        .with_name(name("t"))
        .with_count(2)
        .with_assignments(None);
    let request = CreatePartitionsRequest::default().with_topics(vec![growth]);
    assert_eq!(client.call(3, &request).await.results[0].error_code, 0);

    let response = client.call(1, &worker.heartbeat_request(epoch)).await;
    let assignment = response.assignment.unwrap();
    assert_eq!(assignment.topic_partitions[0].partitions, [0, 1]);
    assert!(response.member_epoch > epoch);

    finish(running).await;
}

/// Starts three nodes, and joins a worker to a queue. Returns connections to the leaders of partitions 0 and 1.
async fn start_with_two_leaders(
    root: &Path,
    software: &str,
) -> (Vec<Running>, Uuid, KafkaWorker, [KafkaClient; 2]) {
    let plan = plan(3);
    let running = start(&plan, root).await;
    let description = eventually("a topic", || create_of(&plan[0].1, 3, 3)).await;
    let topic = Uuid::from_slice(&description.topic_id).unwrap();

    let image = running[0].quorum.image();
    let connect = async |node: NodeId| {
        let mut client = KafkaClient::connect(&image.broker(node).unwrap().client).await;
        name_software(&mut client, software).await;
        client
    };
    let leader = |partition| {
        let topic = TopicId::from_bytes(*topic.as_bytes());
        let id = TopicPartition::new(topic, PartitionId::new(partition));
        image.partition(&id).unwrap().leader.unwrap()
    };
    assert_ne!(leader(0), leader(1));
    let leaders = [connect(leader(0)).await, connect(leader(1)).await];
    let coordinator = image.coordinator(&GroupId::new(&queue()).unwrap());
    let mut at_coordinator = connect(coordinator.coordinator.unwrap()).await;

    configure_queue(&mut at_coordinator).await;
    let worker = KafkaWorker::new("worker", topic);
    worker.join(&mut at_coordinator).await;
    (running, topic, worker, leaders)
}

/// Java's client closes its session at a node only when its fetch there has returned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_closes_at_one_leader_gets_no_suspect_from_another() {
    let root = tempfile::tempdir().unwrap();
    let (running, topic, worker, [mut at_first, mut at_second]) =
        start_with_two_leaders(root.path(), "java").await;
    write(&mut at_first, topic, &[b"suspect"]).await;
    write_to(&mut at_second, topic, 1, &[b"poison"]).await;
    for _ in 0..3 {
        let mut session = worker.clone();
        assert_eq!(session.fetch(&mut at_first).await, 0);
        session.close(&mut at_first).await;
    }

    let (mut first, mut second) = (worker.clone(), worker);
    second.partition = 1;
    assert_eq!(second.fetch(&mut at_second).await, 0);
    at_first.send(1, &first.fetch_request(2 * DEADLINE)).await;
    second.close(&mut at_second).await;
    let correlation = at_first.correlation;
    let response = at_first.receive::<ShareFetchRequest>(1, correlation).await;
    assert_eq!(acquired(&response), []);
    assert_eq!(first.fetch(&mut at_first).await, 0);

    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn librdkafka_waits_at_a_leader_only_until_another_one_has_records() {
    let root = tempfile::tempdir().unwrap();
    let (running, topic, mut busy, [mut at_busy, mut at_idle]) =
        start_with_two_leaders(root.path(), "librdkafka").await;
    let mut idle = busy.clone();
    idle.partition = 1;
    for (session, client) in [(&mut busy, &mut at_busy), (&mut idle, &mut at_idle)] {
        let response = client.call(1, &session.fetch_request(Duration::ZERO)).await;
        assert_eq!(response.responses[0].partitions.len(), 1);
    }
    write(&mut at_busy, topic, &[b"first"]).await;
    assert_eq!(busy.fetch(&mut at_busy).await, 0);

    at_idle.send(1, &idle.fetch_request(2 * DEADLINE)).await;
    write(&mut at_busy, topic, &[b"second"]).await;
    let correlation = at_idle.correlation;
    let response = at_idle.receive::<ShareFetchRequest>(1, correlation).await;
    assert_eq!(acquired(&response), []);
    assert_eq!(busy.fetch(&mut at_busy).await, 1);

    finish(running).await;
}
