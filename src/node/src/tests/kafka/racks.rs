//! Consumers that name a rack read from an in-sync follower in it (OPS-44, KIP-392).

use std::time::{Duration, Instant};

use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{
    AlterPartitionReassignmentsRequest, BrokerId, CreateTopicsRequest, FetchRequest,
};
use quorate_record::Batch;
use quorate_types::{Endpoint, ErrorCode};
use tempfile::TempDir;
use uuid::Uuid;

use crate::tests::kafka::logins::SecureNode;
use crate::tests::kafka::produce::{Transactor, write};
use crate::tests::kafka::{KafkaClient, batch, fetch, listener, name, text};
use crate::tests::quotas::connect_with_quota;
use crate::tests::{Running, eventually, finish, plan, reserve_port, start_with, stop};

const NO_REPLICA: BrokerId = BrokerId(-1);
const NOT_LEADER: i16 = ErrorCode::NotLeaderOrFollower.number();
/// Longer than a client of these tests waits for any response, so a fetch with this wait time must be woken.
const FOREVER_MS: i32 = 60_000;

/// Three nodes, of which node N is in rack `rack-N`. Node 1 leads topic `t`, whose first record is committed.
struct Racks {
    running: Vec<Running>,
    addresses: Vec<Endpoint>,
    _root: TempDir,
}

impl Racks {
    async fn start() -> Self {
        let root = TempDir::new().unwrap();
        let plan = plan(3);
        let ports: Vec<_> = plan
            .iter()
            .map(|(_, client, _)| reserve_port(&client.host))
            .collect();
        let addresses: Vec<_> = ports.into_iter().map(|(_, address)| address).collect();
        let running = start_with(&plan, root.path(), |settings| {
            let address = &addresses[settings.node_id.get() as usize - 1];
            settings.kafka_listeners = vec![listener(address)];
            settings.rack = Some(format!("rack-{}", settings.node_id));
        })
        .await;
        let racks = Self {
            running,
            addresses,
            _root: root,
        };

        for node in &racks.running {
            eventually("the node is ready", async || node.ready()).await;
        }
        let mut leader = racks.connect(1).await;
        create_topic(&mut leader, &[1, 2, 3]).await;
        eventually("the leader has the topic", async || {
            let response = read(&mut leader, &request("", 0)).await;
            check(response.error_code == 0, &response)
        })
        .await;
        assert_eq!(write(&mut leader, batch(&[b"v"])).await.error_code, 0);
        for node in [2, 3] {
            let request = request(&format!("rack-{node}"), 0);
            read_until(&mut racks.connect(node).await, &request, 1).await;
        }
        racks
    }

    async fn connect(&self, node: usize) -> KafkaClient {
        KafkaClient::connect(&self.addresses[node - 1]).await
    }
}

async fn create_topic(client: &mut KafkaClient, replicas: &[i32]) {
    let brokers = replicas.iter().copied().map(BrokerId).collect();
    let assignment = CreatableReplicaAssignment::default().with_broker_ids(brokers);
    let topic = CreatableTopic::default()
        .with_name(name("t"))
        .with_num_partitions(-1)
        .with_replication_factor(-1)
        .with_assignments(vec![assignment]);
    let request = CreateTopicsRequest::default()
        .with_timeout_ms(10_000)
        .with_topics(vec![topic]);
    let response = client.call(7, &request).await;
    assert_eq!(response.topics[0].error_code, 0, "{response:?}");
}

async fn move_replicas(client: &mut KafkaClient, replicas: &[i32]) {
    let brokers = replicas.iter().copied().map(BrokerId).collect();
    let target = ReassignablePartition::default().with_replicas(Some(brokers));
    let topic = ReassignableTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![target]);
    let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
    let response = client.call(1, &request).await;
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
}

fn check(holds: bool, response: &PartitionData) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| format!("{response:?}"))
}

fn request(rack: &str, offset: i64) -> FetchRequest {
    fetch(12, Uuid::nil(), offset).with_rack_id(text(rack))
}

async fn read(client: &mut KafkaClient, request: &FetchRequest) -> PartitionData {
    client.send(12, request).await;
    receive(client).await
}

async fn receive(client: &mut KafkaClient) -> PartitionData {
    let response = client.receive::<FetchRequest>(12, client.correlation).await;
    response.responses[0].partitions[0].clone()
}

/// Repeats a fetch until its response has this high watermark.
async fn read_until(
    client: &mut KafkaClient,
    request: &FetchRequest,
    high_watermark: i64,
) -> PartitionData {
    eventually("the follower knows the high watermark", async || {
        let response = read(client, request).await;
        check(response.high_watermark == high_watermark, &response).map(|()| response)
    })
    .await
}

/// The base offsets of the batches in a response.
fn offsets(response: &PartitionData) -> Vec<u64> {
    let batches = Batch::split(response.records.clone().unwrap_or_default()).unwrap();
    let offsets = batches.iter().map(|batch| batch.base_offset().get());
    offsets.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_redirects_only_to_an_in_sync_follower_in_the_rack_and_not_in_circles() {
    let mut racks = Racks::start().await;

    // The leader does not wait for records, and sends none.
    let mut client = racks.connect(1).await;
    let long_poll = request("rack-3", 1).with_max_wait_ms(FOREVER_MS);
    let response = read(&mut client, &long_poll).await;
    assert_eq!((response.error_code, response.high_watermark), (0, 1));
    assert_eq!(response.preferred_read_replica, BrokerId(3));
    let response = read(&mut client, &request("rack-3", 0)).await;
    assert_eq!(response.preferred_read_replica, BrokerId(3));
    assert!(offsets(&response).is_empty());

    // The client keeps coming back with the same offset, so it cannot read from the follower.
    let response = eventually("the leader serves the client", async || {
        let response = read(&mut client, &request("rack-3", 0)).await;
        check(response.preferred_read_replica == NO_REPLICA, &response).map(|()| response)
    })
    .await;
    assert_eq!(offsets(&response), [0]);

    let response = read(&mut racks.connect(1).await, &request("rack-2", 9)).await;
    assert_eq!(response.error_code, ErrorCode::OffsetOutOfRange.number());
    assert_eq!(response.preferred_read_replica, NO_REPLICA);

    stop(vec![racks.running.remove(2)]).await;
    eventually("node 3 has left the ISR", async || {
        let image = racks.running[0].quorum.image();
        let isr = &image.partitions().values().next().unwrap().isr;
        (isr.len() == 2).then_some(()).ok_or(format!("{isr:?}"))
    })
    .await;
    for rack in ["", "rack-1", "rack-3", "elsewhere"] {
        let response = read(&mut racks.connect(1).await, &request(rack, 0)).await;
        assert_eq!(response.preferred_read_replica, NO_REPLICA, "{rack}");
        assert_eq!(offsets(&response), [0], "{rack}");
    }
    finish(racks.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_its_rack_and_sends_every_other_fetch_to_the_leader() {
    let racks = Racks::start().await;
    let mut leader = racks.connect(1).await;
    let mut follower = racks.connect(3).await;

    // Nothing is written after this record, so only a heartbeat can bring the high watermark.
    let long_poll = |offset| request("rack-3", offset).with_max_wait_ms(FOREVER_MS);
    follower.send(12, &long_poll(1)).await;
    write(&mut leader, batch(&[b"v"])).await;
    let response = receive(&mut follower).await;
    assert_eq!(offsets(&response), [1]);
    assert_eq!(response.preferred_read_replica, NO_REPLICA);

    let mut newer_epoch = request("rack-3", 0);
    newer_epoch.topics[0].partitions[0].current_leader_epoch = 99;
    let mut diverging = request("rack-3", 1);
    diverging.topics[0].partitions[0].last_fetched_epoch = 99;
    for request in [
        request("", 0),
        request("rack-2", 0),
        request("rack-3", 9),
        newer_epoch,
        diverging,
    ] {
        let response = read(&mut racks.connect(3).await, &request).await;
        assert_eq!(response.error_code, NOT_LEADER, "{request:?}");
        assert_eq!(response.current_leader.leader_id, BrokerId(1));
    }

    // A move that removes the replica ends the fetches that wait there.
    follower.send(12, &long_poll(2)).await;
    move_replicas(&mut leader, &[1, 2]).await;
    assert_eq!(receive(&mut follower).await.error_code, NOT_LEADER);

    eventually(
        "a client that ignores the error is redirected",
        async || {
            let response = read(&mut follower, &long_poll(2)).await;
            let is_redirected = response.preferred_read_replica == BrokerId(1);
            check(is_redirected && response.error_code == 0, &response)
        },
    )
    .await;
    finish(racks.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_is_redirected_and_learns_of_a_new_leader_without_listing_its_partition() {
    let racks = Racks::start().await;
    let open_session = async |node, rack| {
        let mut client = racks.connect(node).await;
        let full = request(rack, 1).with_session_epoch(0);
        let session_id = client.call(12, &full).await.session_id;
        let incremental = full
            .with_session_id(session_id)
            .with_session_epoch(1)
            .with_max_wait_ms(FOREVER_MS)
            .with_topics(Vec::new());
        (client, incremental)
    };

    // The leader repeats its redirect. If the client has come back too late for that, it redirects it after 5 s
    // (OPS-44).
    let (mut client, incremental) = open_session(1, "rack-3").await;
    let mut incremental = incremental.with_max_wait_ms(0);
    eventually("the session is redirected", async || {
        let response = client.call(12, &incremental).await;
        incremental.session_epoch += 1;
        let topic = response.responses.first().ok_or("there is no news")?;
        let partition = &topic.partitions[0];
        check(partition.preferred_read_replica == BrokerId(3), partition)
    })
    .await;

    let mut leader = racks.connect(1).await;
    let (mut follower, incremental) = open_session(3, "rack-3").await;
    write(&mut leader, batch(&[b"v"])).await;
    assert_eq!(offsets(&read(&mut follower, &incremental).await), [1]);

    // The session at the leader is idle when the partition moves away.
    let (mut client, incremental) = open_session(1, "").await;
    let caught_up = incremental.clone().with_topics(request("", 2).topics);
    let response = client.call(12, &caught_up.with_max_wait_ms(0)).await;
    assert!(response.responses.is_empty(), "{response:?}");
    client.send(12, &incremental.with_session_epoch(2)).await;
    move_replicas(&mut leader, &[2, 3]).await;
    let response = receive(&mut client).await;
    assert_eq!(response.error_code, NOT_LEADER);
    assert_ne!(response.current_leader.leader_id, BrokerId(1));
    finish(racks.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stops_at_open_transactions_lists_aborted_ones_and_applies_quotas() {
    let racks = Racks::start().await;
    let mut leader = racks.connect(1).await;
    let mut follower = racks.connect(3).await;
    let committed = |offset| request("rack-3", offset).with_isolation_level(1);

    let producer = Transactor::init(&mut leader, "x").await;
    assert_eq!(producer.write(&mut leader, 9, 0).await, 0);
    let response = read_until(&mut follower, &committed(0), 2).await;
    assert_eq!(response.last_stable_offset, 1);
    assert_eq!(offsets(&response), [0]);
    let response = read(&mut follower, &request("rack-3", 0)).await;
    assert_eq!(offsets(&response), [0, 1]);

    let long_poll = committed(1).with_max_wait_ms(FOREVER_MS);
    follower.send(12, &long_poll).await;
    producer.end(&mut leader, false).await;
    let response = receive(&mut follower).await;
    assert_eq!(offsets(&response)[0], 1);
    let aborted = response.aborted_transactions.unwrap();
    let first_offsets: Vec<_> = aborted.iter().map(|it| it.first_offset).collect();
    assert_eq!(first_offsets, [1]);
    let response = read_until(&mut follower, &committed(1), 3).await;
    assert_eq!(offsets(&response), [1, 2], "the marker follows");

    // These records are worth two seconds of the quota, of which the bucket holds one. The next fetch pays the debt.
    write(&mut leader, batch(&[&[0; 200_000]])).await;
    read_until(&mut follower, &committed(3), 4).await;
    let address = &racks.addresses[2];
    let mut clients = connect_with_quota(&racks.running[2], address, "consumer_byte_rate").await;
    let start = Instant::now();
    for _ in 0..2 {
        assert_eq!(offsets(&read(&mut clients[0], &committed(3)).await), [3]);
    }
    assert!(start.elapsed() >= Duration::from_secs(1));
    finish(racks.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_only_clients_that_may_read_the_topic() {
    let node = SecureNode::start_cluster(3).await;
    for running in &node.running {
        eventually("the node is ready", async || running.ready()).await;
    }
    node.create_user("app", false).await;
    let mut root = node.connect_as("root").await;
    create_topic(&mut root, &[2, 1]).await;
    read_until(&mut root, &request("rack-1", 0), 0).await;

    let response = read(&mut node.connect_as("app").await, &request("rack-1", 0)).await;
    let denied = ErrorCode::TopicAuthorizationFailed.number();
    assert_eq!((response.error_code, response.high_watermark), (denied, -1));
    finish(node.running).await;
}
