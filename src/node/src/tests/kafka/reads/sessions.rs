//! Fetch sessions (G12, KIP-227), and full fetches that repeat on one connection.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic, ForgottenTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use quorate_auth::{Acl, Operation, Permission, Principal, Resource};
use quorate_client::{Client, LockoutCheck};
use quorate_proto::v1::security_change::Change;
use quorate_types::{Endpoint, ErrorCode};
use tempfile::TempDir;
use tokio::time::sleep;
use uuid::Uuid;

use crate::tests::kafka::logins::SecureNode;
use crate::tests::kafka::produce::{Transactor, native_client};
use crate::tests::kafka::reads::wait_for_high_watermark;
use crate::tests::kafka::{KafkaClient, batch, name, produce, start_kafka};
use crate::tests::{Running, eventually, stop};

const PARTITIONS: i32 = 4;
const BY_NAME: i16 = 12;
const BY_ID: i16 = 17;
/// Longer than a client of these tests waits for any response, so a fetch with this wait time must not wait it out.
const FOREVER_MS: i32 = 60_000;

const SESSION_ID_NOT_FOUND: i16 = 70;
const INVALID_SESSION_EPOCH: i16 = 71;
const SESSION_TOPIC_ID_ERROR: i16 = 106;

/// One node whose topic `t` has [`PARTITIONS`] empty partitions.
struct Node {
    running: Vec<Running>,
    at: Endpoint,
    topic_id: Uuid,
    producer: KafkaClient,
    _root: TempDir,
}

impl Node {
    async fn start() -> Self {
        let root = TempDir::new().unwrap();
        let (running, at, topic_id) = start_kafka(root.path()).await;
        let mut node = Self {
            running,
            producer: KafkaClient::connect(&at).await,
            at,
            topic_id,
            _root: root,
        };
        node.recreate_topic().await;
        node
    }

    async fn recreate_topic(&mut self) {
        let admin = native_client(&self.running[0]);
        admin.delete_topic("t").await.unwrap();
        self.topic_id = create_topic(&admin, KafkaClient::connect(&self.at).await).await;
    }

    async fn write(&mut self, partition: i32, value: &[u8]) {
        let mut request = produce(9, self.topic_id, batch(&[value]));
        request.topic_data[0].partition_data[0].index = partition;
        let response = self.producer.call(9, &request).await;
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    }

    async fn consumer(&self, version: i16) -> Consumer {
        Consumer::new(KafkaClient::connect(&self.at).await, version, self.topic_id)
    }

    /// A consumer whose session has all partitions at offset 0.
    async fn session(&self, version: i16) -> Consumer {
        let mut consumer = self.consumer(version).await;
        let response = consumer.fetch(&from_start(PARTITIONS)).await;
        assert_eq!(indexes(&response), [0, 1, 2, 3]);
        assert!(response.session_id > 0);
        consumer
    }
}

/// Creates topic `t`, and waits until all its partitions can be read.
async fn create_topic(admin: &Client, client: KafkaClient) -> Uuid {
    let created = admin.create_topic("t", PARTITIONS.cast_unsigned(), 1, BTreeMap::new());
    let topic_id = Uuid::from_slice(&created.await.unwrap().topic_id).unwrap();

    let mut consumer = Consumer::new(client, BY_ID, topic_id);
    eventually("the node leads all partitions", async || {
        let response = consumer.fetch(&from_start(PARTITIONS)).await;
        let is_ready = partitions(&response).all(|partition| partition.error_code == 0);
        is_ready.then_some(()).ok_or(format!("{response:?}"))
    })
    .await;
    topic_id
}

/// A client of topic `t` that keeps track of its session's ID and epoch.
struct Consumer {
    client: KafkaClient,
    version: i16,
    topic_id: Uuid,
    session_id: i32,
    epoch: i32,
}

impl Consumer {
    fn new(client: KafkaClient, version: i16, topic_id: Uuid) -> Self {
        Self {
            client,
            version,
            topic_id,
            session_id: 0,
            epoch: 0,
        }
    }

    /// The session's next request, which lists these partitions with their offsets and does not wait.
    fn request(&self, offsets: &[(i32, i64)]) -> FetchRequest {
        let partitions = offsets.iter().map(|(index, offset)| {
            FetchPartition::default()
                .with_partition(*index)
                .with_fetch_offset(*offset)
                .with_partition_max_bytes(1 << 20)
        });
        let topic = FetchTopic::default().with_partitions(partitions.collect());
        let topic = match self.version {
            13.. => topic.with_topic_id(self.topic_id),
            _ => topic.with_topic(name("t")),
        };

        FetchRequest::default()
            .with_min_bytes(1)
            .with_max_bytes(1 << 20)
            .with_session_id(self.session_id)
            .with_session_epoch(self.epoch)
            .with_topics(Vec::from_iter((!offsets.is_empty()).then_some(topic)))
    }

    fn forgetting(&self, indexes: &[i32]) -> FetchRequest {
        let topic = ForgottenTopic::default().with_partitions(indexes.to_vec());
        let topic = match self.version {
            13.. => topic.with_topic_id(self.topic_id),
            _ => topic.with_topic(name("t")),
        };
        self.request(&[]).with_forgotten_topics_data(vec![topic])
    }

    async fn call(&mut self, request: FetchRequest) -> FetchResponse {
        let response = self.client.call(self.version, &request).await;
        if response.error_code == 0 && response.session_id != 0 {
            self.session_id = response.session_id;
            self.epoch = request.session_epoch + 1;
        }
        response
    }

    /// Sends [`Self::request`], which must have no session error.
    async fn fetch(&mut self, offsets: &[(i32, i64)]) -> FetchResponse {
        let response = self.call(self.request(offsets)).await;
        assert_eq!(response.error_code, 0);
        response
    }
}

fn from_start(count: i32) -> Vec<(i32, i64)> {
    (0..count).map(|index| (index, 0)).collect()
}

fn partitions(response: &FetchResponse) -> impl Iterator<Item = &PartitionData> {
    let topics = response.responses.iter();
    topics.flat_map(|topic| &topic.partitions)
}

fn indexes(response: &FetchResponse) -> Vec<i32> {
    partitions(response).map(|it| it.partition_index).collect()
}

fn codes(response: &FetchResponse) -> Vec<i16> {
    partitions(response).map(|it| it.error_code).collect()
}

fn high_watermarks(response: &FetchResponse) -> Vec<i64> {
    partitions(response).map(|it| it.high_watermark).collect()
}

/// The indexes of the partitions that have records.
fn with_records(response: &FetchResponse) -> Vec<i32> {
    partitions(response)
        .filter(|it| !it.records.as_ref().unwrap().is_empty())
        .map(|it| it.partition_index)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_response_lists_only_the_partitions_with_news() {
    for version in [7, BY_NAME, BY_ID] {
        let mut node = Node::start().await;
        let mut consumer = node.session(version).await;
        assert!(consumer.fetch(&[]).await.responses.is_empty());

        // A record ends the wait, although the request does not list its partition.
        let long_poll = consumer.request(&[]).with_max_wait_ms(FOREVER_MS);
        let write = async {
            sleep(Duration::from_millis(20)).await;
            node.write(2, b"v").await;
        };
        let (response, ()) = join(consumer.call(long_poll), write).await;
        assert_eq!(indexes(&response), [2]);
        assert_eq!(with_records(&response), [2]);

        // The records are sent again until the client moves on.
        assert_eq!(with_records(&consumer.fetch(&[]).await), [2]);
        assert!(consumer.fetch(&[(2, 1)]).await.responses.is_empty());

        // A forgotten partition is silent, and has news when it returns.
        consumer.call(consumer.forgetting(&[1, 99])).await;
        node.write(1, b"v").await;
        node.write(3, b"v").await;
        assert_eq!(indexes(&consumer.fetch(&[]).await), [3]);
        let response = consumer.fetch(&[(1, 1), (3, 1)]).await;
        assert_eq!(indexes(&response), [1]);
        assert_eq!(high_watermarks(&response), [1]);

        // An error is repeated without a wait, and its end is news.
        let out_of_range = ErrorCode::OffsetOutOfRange.number();
        for offset in [7, -1] {
            assert_eq!(codes(&consumer.fetch(&[(0, offset)]).await), [out_of_range]);
            let long_poll = consumer.request(&[]).with_max_wait_ms(FOREVER_MS);
            assert_eq!(codes(&consumer.call(long_poll).await), [out_of_range]);
            assert_eq!(codes(&consumer.fetch(&[(0, 0)]).await), [0]);
        }

        // The session ends with its last partition.
        let last = consumer.forgetting(&[0, 1, 2, 3]);
        let response = consumer.call(last.with_max_wait_ms(FOREVER_MS)).await;
        assert_eq!((response.error_code, response.session_id), (0, 0));
        stop(node.running).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_session_id_or_epoch_gets_kafkas_code_and_changes_nothing() {
    let mut node = Node::start().await;
    let mut consumer = node.session(BY_NAME).await;
    let mut other = node.session(BY_NAME).await;
    let id = consumer.session_id;

    for (session_id, epoch, version, expected) in [
        (other.session_id, 1, BY_NAME, SESSION_ID_NOT_FOUND),
        (0, 1, BY_NAME, SESSION_ID_NOT_FOUND),
        (-5, 1, BY_NAME, SESSION_ID_NOT_FOUND),
        (id, 2, BY_NAME, INVALID_SESSION_EPOCH),
        (id, -2, BY_NAME, INVALID_SESSION_EPOCH),
        (id, 1, BY_ID, SESSION_TOPIC_ID_ERROR),
    ] {
        consumer.version = version;
        let request = consumer
            .forgetting(&[0])
            .with_session_id(session_id)
            .with_session_epoch(epoch);
        let response = consumer.call(request).await;
        let code = response.error_code;
        println!("session {session_id}, epoch {epoch}, version {version}: error {code}");
        assert_eq!((code, response.session_id), (expected, 0));
        assert!(response.responses.is_empty());
    }

    consumer.version = BY_NAME;
    node.write(0, b"v").await;
    let request = consumer.request(&[]);
    assert_eq!(with_records(&consumer.call(request.clone()).await), [0]);
    let repeated = consumer.call(request).await;
    assert_eq!(repeated.error_code, INVALID_SESSION_EPOCH);

    // A client that reconnects presents its old session, and then starts a new one.
    consumer.client = KafkaClient::connect(&node.at).await;
    let response = consumer.call(consumer.request(&[])).await;
    assert_eq!(response.error_code, SESSION_ID_NOT_FOUND);
    consumer.epoch = 0;
    assert_eq!(indexes(&consumer.fetch(&[(0, 1), (1, 0)]).await), [0, 1]);
    assert_ne!(consumer.session_id, id);

    // Java's consumer closes its session with a request that lists nothing.
    let close = other.request(&[]).with_session_epoch(-1);
    let response = other.call(close.with_max_wait_ms(FOREVER_MS)).await;
    assert_eq!((response.error_code, response.session_id), (0, 0));
    let response = other.call(other.request(&[])).await;
    assert_eq!(response.error_code, SESSION_ID_NOT_FOUND);
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_fetches_list_every_requested_partition_with_current_watermarks() {
    let mut node = Node::start().await;
    let mut consumer = node.consumer(BY_NAME).await;
    consumer.epoch = -1;
    node.write(1, b"v").await;

    let offsets = [(3, 0), (1, 1), (0, 0)];
    for _ in 0..2 {
        let response = consumer.fetch(&offsets).await;
        assert_eq!(response.session_id, 0);
        assert_eq!(indexes(&response), [3, 1, 0]);
        assert_eq!(high_watermarks(&response), [0, 1, 0]);
    }

    node.write(3, b"v").await;
    let response = consumer.fetch(&offsets).await;
    assert_eq!(high_watermarks(&response), [1, 1, 0]);
    assert_eq!(with_records(&response), [3]);

    // A partition that is no longer listed does not use up the response.
    node.write(0, b"v").await;
    for version in [BY_NAME, BY_NAME, BY_ID] {
        consumer.version = version;
        let request = consumer.request(&[(0, 0), (0, 0)]).with_max_bytes(1);
        let response = consumer.call(request).await;
        assert_eq!(high_watermarks(&response), [1, 1]);
        assert_eq!(with_records(&response), [0]);
    }
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_take_turns_when_their_records_do_not_fit() {
    let mut node = Node::start().await;
    let mut consumer = node.session(BY_ID).await;
    for partition in [0, 2, 3] {
        node.write(partition, b"v").await;
    }

    let mut turns = Vec::new();
    for _ in 0..4 {
        let request = consumer.request(&[]).with_max_bytes(1);
        turns.push(with_records(&consumer.call(request).await));
    }
    assert_eq!(turns, [[0], [2], [3], [0]]);

    // Only the first partition of a response may exceed its own limit, so this one must get to be the first.
    node.write(1, &[0; 1_000]).await;
    let mut consumer = node.consumer(BY_ID).await;
    let mut request = consumer.request(&from_start(PARTITIONS));
    request.topics[0].partitions[1].partition_max_bytes = 500;
    assert_eq!(with_records(&consumer.call(request).await), [0, 2, 3]);
    assert_eq!(with_records(&consumer.fetch(&[]).await), [0, 1, 2, 3]);
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_follows_a_recreated_topic_by_name_but_not_by_id() {
    let mut node = Node::start().await;
    let mut by_name = node.session(BY_NAME).await;
    let mut by_id = node.session(BY_ID).await;

    node.recreate_topic().await;
    node.write(2, b"v").await;
    assert_eq!(with_records(&by_name.fetch(&[]).await), [2]);
    node.write(3, b"v").await;
    assert_eq!(with_records(&by_name.fetch(&[(2, 1)]).await), [3]);

    let unknown = ErrorCode::UnknownTopicId.number();
    assert_eq!(codes(&by_id.fetch(&[]).await), [unknown; 4]);

    // Java's consumer replaces the topic in one request.
    let forgotten = by_id.forgetting(&[0, 1, 2, 3]).forgotten_topics_data;
    by_id.topic_id = node.topic_id;
    let request = by_id.request(&from_start(PARTITIONS));
    let response = by_id
        .call(request.with_forgotten_topics_data(forgotten))
        .await;
    assert_eq!(codes(&response), [0; 4]);
    assert_eq!(with_records(&response), [2, 3]);
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_reports_transactions_and_divergence() {
    let mut node = Node::start().await;
    let mut consumer = node.session(BY_NAME).await;
    let committed = |consumer: &Consumer| consumer.request(&[]).with_isolation_level(1);

    // The isolation level also applies to the partitions that earlier requests have added.
    let producer = Transactor::init(&mut node.producer, "x").await;
    assert_eq!(producer.write(&mut node.producer, 9, 0).await, 0);
    let response = consumer.call(committed(&consumer)).await;
    assert_eq!(high_watermarks(&response), [1]);
    assert!(with_records(&response).is_empty());
    let response = consumer.call(committed(&consumer)).await;
    assert!(response.responses.is_empty());
    assert_eq!(with_records(&consumer.fetch(&[]).await), [0]);

    let long_poll = committed(&consumer).with_max_wait_ms(FOREVER_MS);
    let abort = producer.end(&mut node.producer, false);
    let (response, ()) = join(consumer.call(long_poll), abort).await;
    let partition = &response.responses[0].partitions[0];
    assert_eq!(with_records(&response), [0]);
    assert_eq!(partition.aborted_transactions.as_ref().unwrap().len(), 1);
    wait_for_high_watermark(&node.running[0], 2).await;

    // The client claims to have read beyond the end of the log. It gets this response until it seeks back.
    let mut request = consumer.request(&[(0, 5)]);
    request.topics[0].partitions[0].last_fetched_epoch = 0;
    let first = consumer.call(request).await;
    for response in [first, consumer.fetch(&[]).await] {
        let partition = &response.responses[0].partitions[0];
        assert_eq!(partition.diverging_epoch.end_offset, 2);
    }
    assert!(consumer.fetch(&[(0, 2)]).await.responses.is_empty());
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_cannot_accumulate_partitions_that_do_not_exist() {
    let node = Node::start().await;
    let mut consumer = node.consumer(BY_NAME).await;
    let response = consumer.fetch(&from_start(1_000)).await;
    assert_eq!((response.session_id, indexes(&response).len()), (0, 1_000));

    let offsets = from_start(400);
    let (first, second) = offsets.split_at(200);
    assert!(consumer.fetch(first).await.session_id > 0);
    assert_eq!(indexes(&consumer.fetch(second).await).len(), 396);
    let response = consumer.call(consumer.request(&[])).await;
    assert_eq!(response.error_code, SESSION_ID_NOT_FOUND);
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_permission_also_ends_the_reads_of_idle_partitions() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    let topic_id = create_topic(&node.admin, node.connect_as("root").await).await;
    let add_acl = async |permission| {
        let principal = Principal::new("app").unwrap();
        let acl = Acl {
            permission,
            ..Acl::allow(principal, Operation::Read, Resource::topic("t"))
        };
        let change = Change::AddAcl(quorate_wire::acl_to_proto(&acl));
        node.admin
            .alter_security([change], LockoutCheck::Enforce)
            .await
            .unwrap();
    };
    let denied = [ErrorCode::TopicAuthorizationFailed.number(); 2];

    let mut consumer = Consumer::new(node.connect_as("app").await, BY_ID, topic_id);
    assert_eq!(codes(&consumer.fetch(&from_start(2)).await), denied);
    add_acl(Permission::Allow).await;
    assert_eq!(codes(&consumer.fetch(&[]).await), [0, 0]);
    assert!(consumer.fetch(&[]).await.responses.is_empty());
    add_acl(Permission::Deny).await;
    assert_eq!(codes(&consumer.fetch(&[]).await), denied);
    stop(node.running).await;
}
