//! Members that use ConsumerGroupHeartbeat (KIP-848): their responses, their commits, and how tools describe them (G1 to G7,
//! G11).

mod mixed;
mod patterns;
mod versions;
mod wrong_input;

use std::collections::BTreeSet;
use std::time::Duration;

use kafka_protocol::messages::consumer_group_describe_response::DescribedGroup;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use kafka_protocol::messages::*;
use quorate_config::NodeSettings;
use quorate_types::{Endpoint, ErrorCode};
use tempfile::TempDir;
use uuid::Uuid;

pub(crate) use self::versions::consumer_protocol;
use crate::tests::kafka::transactions::{self, Key};
use crate::tests::kafka::{KafkaClient, name, start_kafka_with, text};
use crate::tests::{Running, eventually, stop};

const GROUP: &str = "consumers";
const TOPIC: &str = "orders";
const PARTITIONS: [i32; 4] = [0, 1, 2, 3];

const LEAVE: i32 = -1;
const STATIC_LEAVE: i32 = -2;

const LOADING: i16 = ErrorCode::CoordinatorLoadInProgress.number();
const UNKNOWN_MEMBER: i16 = ErrorCode::UnknownMemberId.number();
const FENCED_EPOCH: i16 = ErrorCode::FencedMemberEpoch.number();
const ILLEGAL_GENERATION: i16 = ErrorCode::IllegalGeneration.number();
const GROUP_NOT_FOUND: i16 = ErrorCode::GroupIdNotFound.number();
const UNSTABLE: i16 = ErrorCode::UnstableOffsetCommit.number();

fn group() -> GroupId {
    GroupId(text(GROUP))
}

/// One node with the topics `t` and [`TOPIC`].
struct TestNode {
    running: Vec<Running>,
    at: Endpoint,
    _root: TempDir,
}

impl TestNode {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    async fn start_with(change: impl Fn(&mut NodeSettings)) -> Self {
        let root = TempDir::new().unwrap();
        let (running, at, _) = start_kafka_with(root.path(), change).await;
        let mut client = KafkaClient::connect(&at).await;
        create_topics(&mut client, &[TOPIC], PARTITIONS.len()).await;
        Self {
            running,
            at,
            _root: root,
        }
    }

    async fn connect(&self) -> KafkaClient {
        KafkaClient::connect(&self.at).await
    }

    async fn join(&self, request: ConsumerGroupHeartbeatRequest) -> Consumer {
        Consumer::join(self.connect().await, request).await
    }

    /// Lets two members join, and returns them when each has half of the partitions.
    async fn join_two(&self, requests: [ConsumerGroupHeartbeatRequest; 2]) -> [Consumer; 2] {
        let [first, second] = requests;
        let mut first = self.join(first).await;
        let mut second = self.join(second).await;
        first.await_partitions(2).await;
        second.await_partitions(2).await;
        first.await_partitions(2).await;
        [first, second]
    }

    async fn stop(self) {
        stop(self.running).await;
    }
}

async fn create_topics(
    client: &mut KafkaClient,
    names: &[impl AsRef<str>],
    partitions: usize,
) -> Vec<Uuid> {
    let topics = names.iter().map(|topic| {
        CreatableTopic::default()
            .with_name(name(topic.as_ref()))
            .with_num_partitions(partitions.try_into().unwrap())
            .with_replication_factor(1)
    });
    let request = CreateTopicsRequest::default().with_topics(topics.collect());
    let topics = client.call(7, &request).await.topics;

    let ids = topics.iter().map(|topic| {
        assert_eq!(topic.error_code, 0, "{topic:?}");
        topic.topic_id
    });
    ids.collect()
}

/// A heartbeat in which all optional fields are null.
fn partial_request(member: &str, epoch: i32) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group())
        .with_member_id(text(member))
        .with_member_epoch(epoch)
}

/// The first heartbeat of a member that subscribes to [`TOPIC`].
fn join_request(member: &str) -> ConsumerGroupHeartbeatRequest {
    partial_request(member, 0)
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(vec![name(TOPIC)]))
        .with_topic_partitions(Some(Vec::new()))
}

fn static_join_request(member: &str, instance: &str) -> ConsumerGroupHeartbeatRequest {
    join_request(member).with_instance_id(Some(text(instance)))
}

fn pattern_join_request(member: &str, pattern: &str) -> ConsumerGroupHeartbeatRequest {
    join_request(member)
        .with_subscribed_topic_names(Some(Vec::new()))
        .with_subscribed_topic_regex(Some(text(pattern)))
}

/// Sends a heartbeat again for as long as the coordinator says that it has not decided yet.
async fn call_until_decided(
    client: &mut KafkaClient,
    request: &ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    eventually("the coordinator has decided", async || {
        let response = client.call(1, request).await;
        match response.error_code {
            LOADING => Err(format!("{response:?}")),
            _ => Ok(response),
        }
    })
    .await
}

/// A member that sends each field once and reports its partitions only when they change, as Kafka's clients do.
struct Consumer {
    client: KafkaClient,
    join_request: ConsumerGroupHeartbeatRequest,
    epoch: i32,
    assignment: Vec<TopicPartitions>,
    must_report: bool,
}

impl Consumer {
    async fn join(mut client: KafkaClient, request: ConsumerGroupHeartbeatRequest) -> Self {
        let response = call_until_decided(&mut client, &request).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        assert!(response.assignment.is_some());

        let mut consumer = Self {
            client,
            join_request: request,
            epoch: 0,
            assignment: Vec::new(),
            must_report: false,
        };
        consumer.on_response(&response);
        consumer
    }

    fn on_response(&mut self, response: &ConsumerGroupHeartbeatResponse) {
        self.epoch = response.member_epoch;
        if let Some(assignment) = &response.assignment {
            let topics = assignment.topic_partitions.iter().map(|topic| {
                TopicPartitions::default()
                    .with_topic_id(topic.topic_id)
                    .with_partitions(topic.partitions.clone())
            });
            let assignment: Vec<_> = topics.collect();
            self.must_report |= assignment != self.assignment;
            self.assignment = assignment;
        }
    }

    fn id(&self) -> String {
        self.join_request.member_id.to_string()
    }

    fn topics(&self) -> BTreeSet<Uuid> {
        self.assignment.iter().map(|topic| topic.topic_id).collect()
    }

    fn partitions(&self) -> Vec<i32> {
        let topics = self.assignment.iter();
        topics.flat_map(|topic| topic.partitions.clone()).collect()
    }

    fn partial_request(&self) -> ConsumerGroupHeartbeatRequest {
        partial_request(&self.id(), self.epoch)
    }

    fn full_request(&self) -> ConsumerGroupHeartbeatRequest {
        self.join_request
            .clone()
            .with_member_epoch(self.epoch)
            .with_topic_partitions(Some(self.assignment.clone()))
    }

    async fn send(
        &mut self,
        request: ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let response = self.client.call(1, &request).await;
        if response.error_code == 0 {
            self.must_report &= request.topic_partitions.is_none();
            self.on_response(&response);
        }
        response
    }

    /// Sends a heartbeat that must succeed.
    async fn heartbeat(&mut self) -> ConsumerGroupHeartbeatResponse {
        let report = self.must_report.then(|| self.assignment.clone());
        let request = self.partial_request().with_topic_partitions(report);
        let response = self.send(request).await;
        assert_eq!(response.error_code, 0, "{response:?}");
        response
    }

    /// Sends heartbeats until the member has this many partitions and has reported them.
    async fn await_partitions(&mut self, count: usize) {
        eventually("the member has its partitions", async || {
            self.heartbeat().await;
            match self.partitions().len() {
                actual if actual == count && !self.must_report => Ok(()),
                actual => Err(format!("it has {actual} instead of {count}")),
            }
        })
        .await;
    }

    /// Checks that neither the member's epoch nor its assignment has changed.
    async fn assert_undisturbed(&mut self) {
        let epoch = self.epoch;
        let response = self.heartbeat().await;
        assert_eq!((response.member_epoch, response.assignment), (epoch, None));
    }

    async fn leave(&mut self, epoch: i32) {
        let request = self.partial_request().with_member_epoch(epoch);
        let response = self.client.call(1, &request).await;
        assert_eq!((response.error_code, response.member_epoch), (0, epoch));
        assert_eq!(response.member_id, Some(request.member_id));
    }
}

async fn describe(client: &mut KafkaClient) -> DescribedGroup {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group()]);
    client.call(1, &request).await.groups.remove(0)
}

/// The partitions that are not in `partitions`.
fn other_partitions(partitions: &[i32]) -> Vec<i32> {
    let all = PARTITIONS.into_iter();
    all.filter(|number| !partitions.contains(number)).collect()
}

/// A member ID with a member epoch or a generation.
#[derive(Clone, Copy)]
struct Committer<'a>(&'a str, i32);

/// Commits an offset in partitions of a topic, and returns the error code of each.
async fn commit(
    client: &mut KafkaClient,
    committer: Committer<'_>,
    topic: &str,
    partitions: &[i32],
    offset: i64,
) -> Vec<i16> {
    let partitions = partitions.iter().map(|number| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(*number)
            .with_committed_offset(offset)
    });
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name(topic))
        .with_partitions(partitions.collect());
    let request = OffsetCommitRequest::default()
        .with_group_id(group())
        .with_member_id(text(committer.0))
        .with_generation_id_or_member_epoch(committer.1)
        .with_topics(vec![topic]);

    let response = client.call(9, &request).await;
    let partitions = response.topics[0].partitions.iter();
    partitions.map(|partition| partition.error_code).collect()
}

/// Adds an offset for partitions of [`TOPIC`] to a transaction, and returns the error code.
async fn stage(
    client: &mut KafkaClient,
    key: Key,
    committer: Committer<'_>,
    partitions: &[i32],
    offset: i64,
) -> i16 {
    let partitions = partitions.iter().map(|number| {
        TxnOffsetCommitRequestPartition::default()
            .with_partition_index(*number)
            .with_committed_offset(offset)
    });
    let topic = TxnOffsetCommitRequestTopic::default()
        .with_name(name(TOPIC))
        .with_partitions(partitions.collect());
    let request = TxnOffsetCommitRequest::default()
        .with_transactional_id(transactions::id())
        .with_producer_id(key.0)
        .with_producer_epoch(key.1)
        .with_group_id(group())
        .with_member_id(text(committer.0))
        .with_generation_id_or_member_epoch(committer.1)
        .with_topics(vec![topic]);
    client.call(5, &request).await.topics[0].partitions[0].error_code
}

/// The stable offset or the error code for each of these partitions of a topic.
async fn stable_offsets(
    client: &mut KafkaClient,
    topic: &str,
    partitions: &[i32],
) -> Vec<Result<i64, i16>> {
    let topic = OffsetFetchRequestTopic::default()
        .with_name(name(topic))
        .with_partition_indexes(partitions.to_vec());
    let request = OffsetFetchRequest::default()
        .with_group_id(group())
        .with_topics(Some(vec![topic]))
        .with_require_stable(true);

    let response = client.call(7, &request).await;
    let partitions = response.topics[0].partitions.iter();
    let offsets = partitions.map(|partition| match partition.error_code {
        0 => Ok(partition.committed_offset),
        code => Err(code),
    });
    offsets.collect()
}

/// Deletes the offset of each topic's first partition, and returns the error code of each.
async fn delete_offsets(client: &mut KafkaClient, topics: &[&str]) -> Vec<i16> {
    let topics = topics.iter().map(|topic| {
        OffsetDeleteRequestTopic::default()
            .with_name(name(topic))
            .with_partitions(vec![OffsetDeleteRequestPartition::default()])
    });
    let request = OffsetDeleteRequest::default()
        .with_group_id(group())
        .with_topics(topics.collect());

    let response = client.call(0, &request).await;
    assert_eq!(response.error_code, 0);
    let topics = response.topics.iter();
    topics.map(|topic| topic.partitions[0].error_code).collect()
}

/// Sends a LeaveGroup request for one member, and returns its error code.
async fn remove_member(client: &mut KafkaClient, member: &str, instance: Option<&str>) -> i16 {
    let member = MemberIdentity::default()
        .with_member_id(text(member))
        .with_group_instance_id(instance.map(text));
    let request = LeaveGroupRequest::default()
        .with_group_id(group())
        .with_members(vec![member]);
    client.call(5, &request).await.members[0].error_code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_moves_only_after_its_owner_has_reported_that_it_stopped_reading() {
    let node = TestNode::start().await;
    let mut first = node.join(join_request("first")).await;
    assert_eq!(first.partitions(), PARTITIONS);
    first.heartbeat().await;
    let at_rest = first.heartbeat().await;
    assert_eq!(
        (at_rest.heartbeat_interval_ms, at_rest.assignment),
        (5_000, None)
    );

    // The first member hears of the revocation, but is slow to act on it.
    let mut second = node.join(join_request("second")).await;
    first.send(first.partial_request()).await;
    assert_eq!(first.partitions().len(), 2);
    for _ in 0..2 {
        let response = first.send(first.partial_request()).await;
        assert_eq!(response.assignment, None);
        assert_eq!(
            &*describe(&mut first.client).await.group_state,
            "Reconciling"
        );
        assert_eq!(second.heartbeat().await.heartbeat_interval_ms, 500);
        assert!(second.partitions().is_empty());
    }

    first.heartbeat().await;
    second.await_partitions(2).await;
    assert_eq!(second.partitions(), other_partitions(&first.partitions()));
    assert_eq!(&*describe(&mut first.client).await.group_state, "Stable");
    assert_eq!(second.heartbeat().await.heartbeat_interval_ms, 5_000);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_is_assigned_and_revoked_between_two_heartbeats_needs_no_report() {
    let node = TestNode::start().await;
    let subscribe = |member, topics: &[&str]| {
        let names = topics.iter().map(|topic| name(topic));
        join_request(member).with_subscribed_topic_names(Some(names.collect()))
    };
    let mut leaving = node.join(subscribe("leaving", &["t"])).await;
    let mut staying = node.join(subscribe("staying", &["t", TOPIC])).await;
    staying.await_partitions(PARTITIONS.len()).await;

    leaving.leave(LEAVE).await;
    let mut joining = node.join(subscribe("joining", &["t"])).await;
    assert!(joining.partitions().is_empty());
    // The first response has the new epoch, and the request with that epoch releases the partition.
    for _ in 0..2 {
        staying.heartbeat().await;
        assert!(!staying.must_report);
    }
    joining.await_partitions(1).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_leave_gets_its_own_epoch_even_if_the_member_is_gone() {
    let node = TestNode::start().await;
    let mut client = node.connect().await;
    for epoch in [LEAVE, STATIC_LEAVE] {
        let response = client.call(1, &partial_request("nobody", epoch)).await;
        assert_eq!((response.error_code, response.member_epoch), (0, epoch));
    }

    let requests = [join_request("first"), join_request("second")];
    let [mut first, mut second] = node.join_two(requests).await;
    // A member may leave on a connection that does not know it.
    second.client = client;
    for _ in 0..2 {
        second.leave(LEAVE).await;
    }
    first.heartbeat().await;
    assert_eq!(first.partitions(), PARTITIONS);
    let response = second.send(second.full_request()).await;
    assert_eq!(response.error_code, UNKNOWN_MEMBER);

    // A member without an instance ID cannot return.
    first.leave(STATIC_LEAVE).await;
    assert_eq!(&*describe(&mut first.client).await.group_state, "Empty");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_static_member_keeps_its_partitions_until_it_returns_or_a_tool_removes_it() {
    let node = TestNode::start().await;
    let requests = [join_request("witness"), static_join_request("old", "one")];
    let [mut witness, mut old] = node.join_two(requests).await;

    old.leave(STATIC_LEAVE).await;
    let members = describe(&mut old.client).await.members;
    let epochs: Vec<_> = members.iter().map(|member| member.member_epoch).collect();
    assert_eq!(epochs, [STATIC_LEAVE, witness.epoch]);
    witness.assert_undisturbed().await;
    let mut new = node.join(static_join_request("new", "one")).await;
    assert_eq!(new.partitions(), old.partitions());
    witness.assert_undisturbed().await;

    let mut tool = node.connect().await;
    let fenced = ErrorCode::FencedInstanceId.number();
    assert_eq!(remove_member(&mut tool, "old", Some("one")).await, fenced);
    assert_eq!(
        remove_member(&mut tool, "", Some("two")).await,
        UNKNOWN_MEMBER
    );
    witness.assert_undisturbed().await;

    new.leave(STATIC_LEAVE).await;
    assert_eq!(remove_member(&mut tool, "", Some("one")).await, 0);
    witness.heartbeat().await;
    assert_eq!(witness.partitions(), PARTITIONS);

    // Tools can also remove a running member.
    assert_eq!(remove_member(&mut tool, "witness", None).await, 0);
    let response = witness.send(witness.partial_request()).await;
    assert_eq!(response.error_code, UNKNOWN_MEMBER);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_exceeds_its_rebalance_timeout_rejoins_without_a_fatal_error() {
    let node = TestNode::start_with(|settings| {
        settings.group_heartbeat_interval = Duration::from_millis(100);
    })
    .await;
    let request = static_join_request("slow", "one").with_rebalance_timeout_ms(100);
    let mut slow = node.join(request).await;
    let mut other = node.join(join_request("other")).await;
    eventually("the member is expelled", async || {
        match slow.send(slow.partial_request()).await.error_code {
            FENCED_EPOCH => Ok(()),
            code => Err(format!("error {code}")),
        }
    })
    .await;

    // Under a new member ID, as after a restart, it must wait for the end of its session.
    let request = static_join_request("renamed", "one");
    assert_eq!(slow.client.call(1, &request).await.error_code, LOADING);

    // Under the old one, it need not. The session would outlast the test's deadline.
    let mut slow = Consumer::join(slow.client, static_join_request("slow", "one")).await;
    other.await_partitions(2).await;
    slow.await_partitions(2).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_commits_revoked_partitions_unless_its_epoch_is_outdated() {
    let node = TestNode::start().await;
    let client = &mut node.connect().await;
    let mut first = node.join(join_request("first")).await;
    let outdated = Committer("first", first.epoch);
    let mut second = node.join(join_request("second")).await;
    first.await_partitions(2).await;
    second.await_partitions(2).await;
    first.heartbeat().await;
    let current = Committer("first", first.epoch);
    let kept = first.partitions();
    let revoked = second.partitions();
    let stale = ErrorCode::StaleMemberEpoch.number();

    assert_eq!(commit(client, current, TOPIC, &PARTITIONS, 1).await, [0; 4]);
    assert_eq!(commit(client, outdated, TOPIC, &kept, 2).await, [0; 2]);
    assert_eq!(
        commit(client, outdated, TOPIC, &revoked, 3).await,
        [stale; 2]
    );
    let future = Committer("first", first.epoch + 1);
    assert_eq!(commit(client, future, TOPIC, &kept, 4).await, [stale; 2]);
    for stranger in [Committer("nobody", first.epoch), Committer("", -1)] {
        let codes = commit(client, stranger, TOPIC, &kept, 5).await;
        assert_eq!(codes, [UNKNOWN_MEMBER; 2]);
    }
    assert_eq!(stable_offsets(client, TOPIC, &kept).await, [Ok(2); 2]);
    assert_eq!(stable_offsets(client, TOPIC, &revoked).await, [Ok(1); 2]);

    // A tool can delete only the offsets of topics to which no member subscribes.
    assert_eq!(commit(client, current, "t", &[0], 1).await, [0]);
    let subscribed = ErrorCode::GroupSubscribedToTopic.number();
    assert_eq!(delete_offsets(client, &[TOPIC, "t"]).await, [subscribed, 0]);
    assert_eq!(stable_offsets(client, "t", &[0]).await, [Ok(-1)]);
    assert_ne!(stable_offsets(client, TOPIC, &[0]).await, [Ok(-1)]);
    first.assert_undisturbed().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_owner_of_a_partition_waits_for_the_transaction_of_the_previous_one() {
    let node = TestNode::start().await;
    let producer = &mut node.connect().await;
    let key = transactions::init(producer, 5).await;
    let mut first = node.join(join_request("first")).await;
    let outdated = Committer("first", first.epoch);
    assert_eq!(stage(producer, key, outdated, &PARTITIONS, 5).await, 0);

    let mut second = node.join(join_request("second")).await;
    first.await_partitions(2).await;
    second.await_partitions(2).await;
    first.heartbeat().await;
    let kept = first.partitions();
    let moved = second.partitions();
    let offsets = stable_offsets(&mut second.client, TOPIC, &moved).await;
    assert_eq!(offsets, [Err(UNSTABLE); 2]);

    let future = Committer("first", first.epoch + 1);
    let stranger = Committer("nobody", first.epoch);
    for (committer, partitions, code) in [
        (outdated, &kept, 0),
        (outdated, &moved, ILLEGAL_GENERATION),
        (future, &kept, ILLEGAL_GENERATION),
        (stranger, &kept, UNKNOWN_MEMBER),
    ] {
        let offset = if code == 0 { 6 } else { 99 };
        assert_eq!(
            stage(producer, key, committer, partitions, offset).await,
            code
        );
    }
    let ended = transactions::end(producer, 5, key).await;
    assert_eq!(ended.error_code, 0);
    assert_eq!(stable_offsets(producer, TOPIC, &kept).await, [Ok(6); 2]);
    assert_eq!(stable_offsets(producer, TOPIC, &moved).await, [Ok(5); 2]);

    // With its current epoch, a member can send offsets for any partition.
    let key = (ended.producer_id, ended.producer_epoch);
    let current = Committer("first", first.epoch);
    assert_eq!(stage(producer, key, current, &PARTITIONS, 7).await, 0);
    assert_eq!(transactions::end(producer, 5, key).await.error_code, 0);
    assert_eq!(
        stable_offsets(producer, TOPIC, &PARTITIONS).await,
        [Ok(7); 4]
    );
    node.stop().await;
}
