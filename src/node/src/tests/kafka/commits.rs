//! What Kafka clients may commit, and how a member that gives up is forgotten.

use bytes::Bytes;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::*;
use quorate_client::{Client, ClientOptions, GroupEvent, GroupOptions, StartPosition};
use quorate_types::ErrorCode;
use tokio::time::timeout;

use crate::tests::kafka::{KafkaClient, listener, name, start_kafka, text};
use crate::tests::{
    DEADLINE, create_of, eventually, plan, produce, reserve_port, start_with, stop,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_end_of_the_log_can_be_committed_and_a_wrong_offset_refuses_only_itself() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let running = start_with(&plan, root.path(), |settings| {
        settings.kafka_listeners = vec![listener(&at)];
    })
    .await;
    let native = &plan[0].1;
    eventually("a topic", || create_of(native, 4, 1)).await;
    for partition in 0..4 {
        eventually("a record", || produce(native, partition, "a")).await;
    }
    commit_and_fetch(&mut KafkaClient::connect(&at).await).await;

    // Other clients see the offsets behind it, and members start there.
    let client = Client::new(vec![native.clone()], ClientOptions::default()).unwrap();
    let described = client.describe_group("g").await.unwrap().offsets;
    let lags: Vec<_> = described
        .iter()
        .map(|offset| (offset.committed, offset.lag))
        .collect();
    assert_eq!(lags, [(Some(0), Some(1)), (Some(1), Some(0))]);
    let mut member = client
        .group(GroupOptions {
            start: StartPosition::Latest,
            ..GroupOptions::new("g", ["t"])
        })
        .unwrap();
    let assigned = loop {
        let event = timeout(DEADLINE, member.poll()).await.unwrap();
        if let GroupEvent::Assigned(assigned) = event.unwrap() {
            break assigned;
        }
    };
    let starts: Vec<u64> = assigned.iter().map(|start| start.offset.get()).collect();
    assert_eq!(starts, [0, 1, 1, 1]);
    member.close().await.unwrap();
    stop(running).await;
}

async fn commit_and_fetch(client: &mut KafkaClient) {
    let partition = |number, offset, metadata: &str| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(number)
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text(metadata)))
    };
    let topic = |topic: &str, partitions| {
        OffsetCommitRequestTopic::default()
            .with_name(name(topic))
            .with_partitions(partitions)
    };
    // Kafka counts characters.
    let (long, longest) = ("x".repeat(4_097), "ж".repeat(4_096));
    let partitions = vec![
        partition(0, -2, ""),
        partition(1, -1, &longest),
        partition(2, 0, &long),
        partition(3, -3, ""),
        partition(4, 0, ""),
        partition(-1, 0, ""),
    ];
    let topics = vec![
        topic("/", vec![partition(0, 0, "")]),
        topic("t", partitions),
    ];
    let group = || GroupId(text("g"));
    let commit = OffsetCommitRequest::default()
        .with_group_id(group())
        .with_generation_id_or_member_epoch(-1)
        .with_topics(topics);
    let answered = client.call(8, &commit).await;
    let partitions = answered.topics.iter().flat_map(|topic| &topic.partitions);
    let codes: Vec<i16> = partitions.map(|partition| partition.error_code).collect();
    let unknown = ErrorCode::UnknownTopicOrPartition.number();
    let (too_long, invalid) = (
        ErrorCode::OffsetMetadataTooLarge.number(),
        ErrorCode::InvalidRequest.number(),
    );
    assert_eq!(codes, [unknown, 0, 0, too_long, invalid, unknown, unknown]);
    let fetch = OffsetFetchRequest::default().with_group_id(group());
    let fetched = client.call(7, &fetch.with_topics(None)).await;
    let committed = fetched.topics[0].partitions.iter();
    let offsets: Vec<_> = committed
        .map(|partition| (partition.partition_index, partition.committed_offset))
        .collect();
    assert_eq!(offsets, [(0, -2), (1, -1)]);
}

/// Old clients learn their member id only from the answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_that_closes_its_connection_before_it_is_answered_is_forgotten() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(Bytes::from_static(b"says"));
    let join = JoinGroupRequest::default()
        .with_group_id(GroupId(text("g")))
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);
    let mut client = KafkaClient::connect(&at).await;
    let joined = client.call(3, &join).await;
    assert_eq!((joined.error_code, joined.members.len()), (0, 1));
    let beat = HeartbeatRequest::default()
        .with_group_id(GroupId(text("g")))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone());
    let mut hasty = KafkaClient::connect(&at).await;
    hasty.send(3, &join).await;
    eventually("the other one joins", async || {
        match client.call(3, &beat).await.error_code {
            code if code == ErrorCode::RebalanceInProgress.number() => Ok(()),
            code => Err(format!("{code}")),
        }
    })
    .await;
    drop(hasty);
    let again = join.with_member_id(joined.member_id);
    eventually("the group has one member", async || {
        match client.call(3, &again).await.members.len() {
            1 => Ok(()),
            count => Err(format!("{count} members")),
        }
    })
    .await;
    stop(running).await;
}
