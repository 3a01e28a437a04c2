//! What members of classic groups get for wrong requests, and what tools see of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::Encodable;
use quorate_client::{Client, ClientOptions};
use quorate_proto::v1;
use quorate_types::ErrorCode;

use crate::tests::kafka::{KafkaClient, listener, name, start_kafka, text};
use crate::tests::{create_of, eventually, plan, reserve_port, start_with, stop};

const GROUP: &str = "members";

fn group() -> GroupId {
    GroupId(text(GROUP))
}

fn join(assignor: &str, metadata: Bytes) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text(assignor))
        .with_metadata(metadata);
    JoinGroupRequest::default()
        .with_group_id(group())
        .with_session_timeout_ms(30_000)
        .with_rebalance_timeout_ms(30_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol])
}

fn sync(joined: &JoinGroupResponse, generation: i32, to: &str) -> SyncGroupRequest {
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(text(to))
        .with_assignment(Bytes::from_static(b"all"));
    SyncGroupRequest::default()
        .with_group_id(group())
        .with_generation_id(generation)
        .with_member_id(joined.member_id.clone())
        .with_group_instance_id(Some(text("one")))
        .with_assignments(vec![assignment])
}

fn beat(joined: &JoinGroupResponse, generation: i32) -> HeartbeatRequest {
    HeartbeatRequest::default()
        .with_group_id(group())
        .with_generation_id(generation)
        .with_member_id(joined.member_id.clone())
        .with_group_instance_id(Some(text("one")))
}

/// A member's metadata or assignment, with its version before it.
pub(crate) fn versioned(version: i16, message: &impl Encodable) -> Bytes {
    let mut bytes = version.to_be_bytes().to_vec();
    message.encode(&mut bytes, version).unwrap();
    bytes.into()
}

/// A witness in the same group notices nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_requests_of_members_get_kafkas_errors_and_disturb_nobody() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    let mut other = KafkaClient::connect(&at).await;
    let says = || Bytes::from_static(b"says");
    let of_one = |join: JoinGroupRequest| join.with_group_instance_id(Some(text("one")));
    let joined = client.call(9, &of_one(join("range", says()))).await;
    let generation = joined.generation_id;
    assert_eq!(joined.error_code, 0);

    // Assignments to members that do not exist are ignored, as in Kafka.
    let synced = client.call(5, &sync(&joined, generation, "nobody")).await;
    assert_eq!((synced.error_code, synced.assignment), (0, Bytes::new()));

    for wrong in [generation - 1, generation + 1, -1] {
        let refused = other.call(4, &beat(&joined, wrong)).await;
        assert_eq!(refused.error_code, ErrorCode::IllegalGeneration.number());
        let refused = other.call(5, &sync(&joined, wrong, "nobody")).await;
        assert_eq!(refused.error_code, ErrorCode::IllegalGeneration.number());
    }
    let stranger = beat(&joined, generation)
        .with_group_instance_id(None)
        .with_member_id(text("stranger"));
    let refused = other.call(4, &stranger).await;
    assert_eq!(refused.error_code, ErrorCode::UnknownMemberId.number());

    let refused = other.call(9, &join("another", says())).await;
    let code = ErrorCode::InconsistentGroupProtocol.number();
    assert_eq!(refused.error_code, code);
    let large = Bytes::from(vec![b'x'; 10 << 20]);
    let refused = other.call(9, &join("range", large)).await;
    let code = ErrorCode::MessageTooLarge.number();
    assert_eq!(refused.error_code, code);
    let brief = join("range", says()).with_session_timeout_ms(1);
    let refused = other.call(9, &brief).await;
    let code = ErrorCode::InvalidSessionTimeout.number();
    assert_eq!(refused.error_code, code);

    // The witness still belongs to the same generation.
    assert_eq!(
        client.call(4, &beat(&joined, generation)).await.error_code,
        0
    );

    // A second program with the same instance id takes the place of the first.
    let taken = other.call(9, &of_one(join("range", says()))).await;
    assert_eq!((taken.error_code, taken.generation_id), (0, generation));
    let fenced = client.call(4, &beat(&joined, generation)).await;
    assert_eq!(fenced.error_code, ErrorCode::FencedInstanceId.number());
    assert_eq!(other.call(4, &beat(&taken, generation)).await.error_code, 0);
    stop(running).await;
}

/// Creates the topics `t` and `old`.
async fn create_topics(at: &quorate_types::Endpoint) -> Client {
    eventually("a topic", || create_of(at, 2, 1)).await;
    let client = Client::new(vec![at.clone()], ClientOptions::default()).unwrap();
    client
        .create_topic("old", 1, 1, BTreeMap::new())
        .await
        .unwrap();
    client
}

/// The only member subscribes to `t`, gets its partition 1, and commits offsets of both topics.
async fn read_and_commit(client: &mut KafkaClient) {
    let subscription = ConsumerProtocolSubscription::default().with_topics(vec![text("t")]);
    let join = join("range", versioned(3, &subscription)).with_group_instance_id(Some(text("one")));
    let joined = client.call(9, &join).await;
    let partition = TopicPartition::default()
        .with_topic(name("t"))
        .with_partitions(vec![1]);
    let assignment =
        ConsumerProtocolAssignment::default().with_assigned_partitions(vec![partition]);
    let mut sync = sync(&joined, joined.generation_id, &joined.member_id);
    sync.assignments[0].assignment = versioned(3, &assignment);
    assert_eq!(client.call(5, &sync).await.error_code, 0);
    let topics = ["t", "old"].map(|topic| {
        OffsetCommitRequestTopic::default()
            .with_name(name(topic))
            .with_partitions(vec![OffsetCommitRequestPartition::default()])
    });
    let commit = OffsetCommitRequest::default()
        .with_group_id(group())
        .with_generation_id_or_member_epoch(joined.generation_id)
        .with_member_id(joined.member_id)
        .with_topics(topics.to_vec());
    client.call(8, &commit).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_group_shows_its_partitions_and_gives_up_offsets_of_topics_it_does_not_read() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let running = start_with(&plan, root.path(), |settings| {
        settings.kafka_listeners = vec![listener(&at)];
    })
    .await;
    let native = create_topics(&plan[0].1).await;
    let mut client = KafkaClient::connect(&at).await;
    read_and_commit(&mut client).await;
    let described = native.describe_group(GROUP).await.unwrap();
    let member = &described.members[0];
    assert_eq!((&member.topics[0][..], member.member_epoch), ("t", 1));
    assert_eq!(member.partitions[0].partitions, [1]);
    // With the partitions that are read.
    let places = |described: v1::DescribeGroupResponse| {
        let offsets = described.offsets.into_iter();
        let mut each: Vec<_> = offsets
            .map(|offset| (offset.topic, offset.partition, offset.member_id.is_some()))
            .collect();
        each.sort();
        each
    };
    let place = |topic: &str, partition, read| (topic.to_owned(), partition, read);
    let kept = [place("t", 0, false), place("t", 1, true)];
    let all = [&[place("old", 0, false)], &kept[..]].concat();
    assert_eq!(places(described), all);

    let topics = ["t", "old"].map(|topic| {
        OffsetDeleteRequestTopic::default()
            .with_name(name(topic))
            .with_partitions(vec![OffsetDeleteRequestPartition::default()])
    });
    let delete = OffsetDeleteRequest::default()
        .with_group_id(group())
        .with_topics(topics.to_vec());
    let deleted = client.call(0, &delete).await;
    let codes = deleted
        .topics
        .iter()
        .map(|topic| topic.partitions[0].error_code);
    let refused = ErrorCode::GroupSubscribedToTopic.number();
    assert_eq!((deleted.error_code, codes.collect()), (0, vec![refused, 0]));
    let described = native.describe_group(GROUP).await.unwrap();
    assert_eq!(places(described), kept);
    stop(running).await;
}
