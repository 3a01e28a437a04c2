//! Groups with members of both of Kafka's protocols, and the conversion of a running classic group (G8, G9).

use bytes::{Buf, Bytes};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::Decodable;
use quorate_types::ErrorCode;

use super::{
    Committer, GROUP_NOT_FOUND, ILLEGAL_GENERATION, LEAVE, LOADING, PARTITIONS, TOPIC, TestNode,
    UNKNOWN_MEMBER, UNSTABLE, call_until_decided, commit, describe, group, join_request,
    other_partitions, remove_member, stable_offsets, stage, static_join_request,
};
use crate::tests::kafka::members::versioned;
use crate::tests::kafka::{KafkaClient, name, text, transactions};

const REBALANCING: i16 = ErrorCode::RebalanceInProgress.number();
const FENCED_INSTANCE: i16 = ErrorCode::FencedInstanceId.number();

fn subscription(owned: &[i32]) -> Bytes {
    let owned = consumer_protocol_subscription::TopicPartition::default()
        .with_topic(name(TOPIC))
        .with_partitions(owned.to_vec());
    let subscription = ConsumerProtocolSubscription::default()
        .with_topics(vec![text(TOPIC)])
        .with_owned_partitions(vec![owned]);
    versioned(3, &subscription)
}

fn assignment(user_data: Option<&'static str>) -> Bytes {
    let topic = consumer_protocol_assignment::TopicPartition::default()
        .with_topic(name(TOPIC))
        .with_partitions(PARTITIONS.into());
    let assignment = ConsumerProtocolAssignment::default()
        .with_assigned_partitions(vec![topic])
        .with_user_data(user_data.map(Bytes::from));
    versioned(3, &assignment)
}

/// A member of the classic protocol. It is cooperative: it keeps reading its partitions while it rejoins.
struct ClassicConsumer {
    client: KafkaClient,
    protocol_type: &'static str,
    assignor: &'static str,
    instance: Option<&'static str>,
    id: String,
    generation: i32,
    partitions: Vec<i32>,
}

impl ClassicConsumer {
    async fn connect(node: &TestNode) -> Self {
        Self {
            client: node.connect().await,
            protocol_type: "consumer",
            assignor: "cooperative-sticky",
            instance: None,
            id: String::new(),
            generation: -1,
            partitions: Vec::new(),
        }
    }

    /// Sends JoinGroup, twice if the member must first learn its ID.
    async fn join(&mut self, metadata: Bytes) -> JoinGroupResponse {
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text(self.assignor))
            .with_metadata(metadata);
        let request = JoinGroupRequest::default()
            .with_group_id(group())
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.map(text))
            .with_session_timeout_ms(60_000)
            .with_rebalance_timeout_ms(60_000)
            .with_protocol_type(text(self.protocol_type))
            .with_protocols(vec![protocol]);

        let mut response = self.client.call(9, &request).await;
        if response.error_code == ErrorCode::MemberIdRequired.number() {
            let request = request.with_member_id(response.member_id);
            response = self.client.call(9, &request).await;
        }
        if response.error_code == 0 {
            assert_eq!(response.protocol_name, Some(text(self.assignor)));
            self.id = response.member_id.to_string();
            self.generation = response.generation_id;
        }
        response
    }

    async fn sync(&mut self, assignments: Vec<SyncGroupRequestAssignment>) -> SyncGroupResponse {
        let request = SyncGroupRequest::default()
            .with_group_id(group())
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.map(text))
            .with_generation_id(self.generation)
            .with_protocol_type(Some(text(self.protocol_type)))
            .with_protocol_name(Some(text(self.assignor)))
            .with_assignments(assignments);
        self.client.call(5, &request).await
    }

    /// Becomes the leader and only member of a classic group.
    async fn lead(&mut self, metadata: Bytes, assignment: Bytes) {
        let joined = self.join(metadata).await;
        assert_eq!((joined.error_code, &*joined.leader), (0, &*self.id));

        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id)
            .with_assignment(assignment);
        assert_eq!(self.sync(vec![assignment]).await.error_code, 0);
        self.partitions = PARTITIONS.into();
    }

    /// Joins or rejoins a group whose partitions the coordinator assigns.
    async fn rebalance(&mut self) {
        let joined = self.join(subscription(&self.partitions)).await;
        assert_eq!((joined.error_code, &*joined.leader), (0, ""));
        assert!(joined.members.is_empty());

        let mut synced = self.sync(Vec::new()).await;
        assert_eq!(synced.error_code, 0);
        let version = synced.assignment.get_i16();
        let assignment = ConsumerProtocolAssignment::decode(&mut synced.assignment, version);
        let topics = assignment.unwrap().assigned_partitions.into_iter();
        self.partitions = topics.flat_map(|topic| topic.partitions).collect();
    }

    async fn heartbeat(&mut self) -> i16 {
        let request = HeartbeatRequest::default()
            .with_group_id(group())
            .with_member_id(text(&self.id))
            .with_group_instance_id(self.instance.map(text))
            .with_generation_id(self.generation);
        self.client.call(4, &request).await.error_code
    }

    async fn leave(&mut self) {
        assert_eq!(remove_member(&mut self.client, &self.id, None).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_and_an_open_transaction_stay_valid_when_a_classic_group_is_converted() {
    let node = TestNode::start().await;
    let client = &mut node.connect().await;
    let mut classic = ClassicConsumer::connect(&node).await;
    classic.lead(subscription(&[]), assignment(None)).await;
    assert_eq!(describe(client).await.error_code, GROUP_NOT_FOUND);
    let id = classic.id.clone();
    let before = Committer(&id, classic.generation);
    let key = transactions::init(client, 5).await;
    assert_eq!(stage(client, key, before, &PARTITIONS[2..], 5).await, 0);

    assert_eq!(
        client.call(1, &join_request("new")).await.error_code,
        LOADING
    );
    let mut consumer = node.join(join_request("new")).await;
    let members = describe(client).await.members;
    let is_classic = |member: &consumer_group_describe_response::Member| member.member_type == 0;
    assert_eq!(members.len(), 2);
    assert!(
        members
            .iter()
            .all(|it| is_classic(it) == (*it.member_id == *id))
    );

    // The classic member has noticed nothing yet, and uses its old generation.
    assert_eq!(commit(client, before, TOPIC, &[0], 3).await, [0]);
    assert_eq!(stage(client, key, before, &[1], 5).await, 0);
    assert_eq!(classic.heartbeat().await, REBALANCING);
    assert_eq!(classic.sync(Vec::new()).await.error_code, REBALANCING);

    // In the first round it learns what to revoke, and only in the second does it say that it has done so.
    classic.rebalance().await;
    assert_eq!(classic.partitions.len(), 2);
    assert_eq!(classic.heartbeat().await, REBALANCING);
    consumer.assert_undisturbed().await;
    classic.rebalance().await;
    assert_eq!(classic.heartbeat().await, 0);
    consumer.heartbeat().await;
    let moved = consumer.partitions();
    assert_eq!(moved, other_partitions(&classic.partitions));

    let offsets = stable_offsets(client, TOPIC, &PARTITIONS).await;
    assert_eq!(
        offsets,
        [Ok(3), Err(UNSTABLE), Err(UNSTABLE), Err(UNSTABLE)]
    );
    assert_eq!(transactions::end(client, 5, key).await.error_code, 0);
    let codes = commit(client, before, TOPIC, &moved, 99).await;
    assert_eq!(codes, [ILLEGAL_GENERATION; 2]);
    let future = Committer(&id, classic.generation + 1);
    let codes = commit(client, future, TOPIC, &classic.partitions, 99).await;
    assert_eq!(codes, [ILLEGAL_GENERATION; 2]);
    let offsets = stable_offsets(client, TOPIC, &PARTITIONS).await;
    assert_eq!(offsets, [Ok(3), Ok(5), Ok(5), Ok(5)]);

    // The coordinator keeps assigning the partitions until the group is empty.
    consumer.leave(LEAVE).await;
    assert_eq!(classic.heartbeat().await, REBALANCING);
    classic.rebalance().await;
    assert_eq!(classic.partitions, PARTITIONS);
    classic.leave().await;
    let mut next = ClassicConsumer::connect(&node).await;
    next.lead(subscription(&[]), assignment(None)).await;
    assert_eq!(stable_offsets(client, TOPIC, &PARTITIONS).await, offsets);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_static_member_changes_its_protocol_in_both_directions_and_keeps_its_partitions() {
    let node = TestNode::start().await;
    let requests = [join_request("witness"), static_join_request("old", "one")];
    let [mut witness, mut old] = node.join_two(requests).await;

    let mut classic = ClassicConsumer::connect(&node).await;
    classic.instance = Some("one");
    classic.rebalance().await;
    assert_eq!(classic.partitions, old.partitions());
    assert_eq!(classic.heartbeat().await, 0);
    let response = old.send(old.partial_request()).await;
    assert_eq!(response.error_code, FENCED_INSTANCE);

    let new = node.join(static_join_request("new", "one")).await;
    assert_eq!(new.partitions(), classic.partitions);
    assert_eq!(classic.heartbeat().await, FENCED_INSTANCE);
    let metadata = subscription(&classic.partitions);
    assert_eq!(
        classic.join(metadata.clone()).await.error_code,
        FENCED_INSTANCE
    );

    // A former member that still reads partitions must learn that it has lost them.
    classic.instance = None;
    assert_eq!(classic.join(metadata).await.error_code, UNKNOWN_MEMBER);
    // The response is the same for a partition that does not exist, so it reveals nothing (SEC-26).
    assert_eq!(
        classic.join(subscription(&[99])).await.error_code,
        UNKNOWN_MEMBER
    );
    witness.assert_undisturbed().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_and_connect_neither_are_converted_nor_join_a_group_of_the_new_type() {
    let node = TestNode::start().await;
    let client = &mut node.connect().await;
    let garbage = Bytes::from_static(b"garbage");

    for (protocol_type, assignor, metadata, user_data) in [
        ("connect", "sessioned", subscription(&[]), None),
        ("consumer", "stream", subscription(&[]), None),
        ("consumer", "custom", subscription(&[]), Some("tasks")),
        ("consumer", "range", garbage, None),
    ] {
        let mut classic = ClassicConsumer::connect(&node).await;
        classic.protocol_type = protocol_type;
        classic.assignor = assignor;
        classic.lead(metadata, assignment(user_data)).await;

        let response = call_until_decided(client, &join_request("new")).await;
        assert_eq!(response.error_code, GROUP_NOT_FOUND, "{assignor}");
        assert_eq!(classic.heartbeat().await, 0, "{assignor}");
        assert_eq!(describe(client).await.error_code, GROUP_NOT_FOUND);
        classic.leave().await;
    }

    let mut witness = node.join(join_request("witness")).await;
    for (protocol_type, assignor) in [("connect", "sessioned"), ("consumer", "stream")] {
        let mut classic = ClassicConsumer::connect(&node).await;
        classic.protocol_type = protocol_type;
        classic.assignor = assignor;
        let code = classic.join(subscription(&[])).await.error_code;
        assert_eq!(code, ErrorCode::InconsistentGroupProtocol.number());
    }
    witness.assert_undisturbed().await;
    node.stop().await;
}
