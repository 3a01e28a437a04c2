//! Groups of Kafka's clients may be as large, and have the same names and timeouts, as in Kafka.

use bytes::Bytes;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::*;
use quorate_config::{MAX_GROUP_BYTES, NodeSettings};
use quorate_types::ErrorCode;

use crate::tests::kafka::{KafkaClient, listener, name, start_kafka, text};
use crate::tests::{create_of, eventually, finish, plan, reserve_port, start_with};

const UNKNOWN_TOPIC: i16 = ErrorCode::UnknownTopicOrPartition.number();

fn group() -> GroupId {
    GroupId(text("g"))
}

/// A request of version 3, which needs no member id.
pub(crate) fn join(metadata: Bytes) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(metadata);
    JoinGroupRequest::default()
        .with_group_id(group())
        .with_session_timeout_ms(600_000)
        .with_rebalance_timeout_ms(600_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol])
}

/// The request of a leader that is the only member.
fn sync(joined: &JoinGroupResponse, assignment: Bytes) -> SyncGroupRequest {
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id.clone())
        .with_assignment(assignment);
    SyncGroupRequest::default()
        .with_group_id(group())
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_assignments(vec![assignment])
}

/// Commits offset 7 in the first partitions of topic `t`, without a generation.
pub(crate) fn commit(group: &str, partitions: i32) -> OffsetCommitRequest {
    let partitions = (0..partitions).map(|number| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(number)
            .with_committed_offset(7)
    });
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(partitions.collect());
    OffsetCommitRequest::default()
        .with_group_id(GroupId(text(group)))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic])
}

async fn describe(client: &mut KafkaClient) -> describe_groups_response::DescribedGroup {
    let request = DescribeGroupsRequest::default().with_groups(vec![group()]);
    client.call(5, &request).await.groups.remove(0)
}

/// The group passes every limit on its way: the request, the entry of the metadata log, and the calls between voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_at_the_highest_limit_is_replicated() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let addresses = [(); 3]
        .map(|()| reserve_port(&quorate_net::loopback_host(23)))
        .map(|(_, at)| at);
    let max_bytes = usize::try_from(MAX_GROUP_BYTES).unwrap();
    let running = start_with(&plan, root.path(), |settings: &mut NodeSettings| {
        let at = &addresses[settings.node_id.get() as usize - 1];
        settings.kafka_listeners = vec![listener(at)];
        settings.group_max_bytes = max_bytes;
    })
    .await;
    eventually("a topic", || create_of(&plan[0].1, 3, 3)).await;

    let large = Bytes::from(vec![b'x'; max_bytes - 1_000]);
    let joined = eventually("the member has joined", async || {
        let mut client = KafkaClient::connect(&addresses[0]).await;
        let request = FindCoordinatorRequest::default().with_key(text("g"));
        let coordinator = client.call(3, &request).await.node_id;
        let at = usize::try_from(*coordinator - 1).map_err(|error| error.to_string())?;

        // A static member takes its own place if it has to try again.
        let request = join(large.clone()).with_group_instance_id(Some(text("one")));
        let joined = KafkaClient::connect(&addresses[at])
            .await
            .call(9, &request)
            .await;
        match joined.error_code {
            0 => Ok(joined),
            code => Err(format!("error {code}")),
        }
    })
    .await;
    assert!(joined.members[0].metadata == large);

    for at in &addresses {
        eventually("each node has the group", async || {
            let group = describe(&mut KafkaClient::connect(at).await).await;
            match group.members.first() {
                Some(member) if member.member_id == joined.member_id => Ok(()),
                _ => Err(format!("error {}", group.error_code)),
            }
        })
        .await;
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offsets_are_committed_wherever_kafka_commits_them() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;

    for id in [String::new(), "g".repeat(4_096)] {
        let find = FindCoordinatorRequest::default().with_key(text(&id));
        assert_eq!(client.call(2, &find).await.error_code, 0);

        // The consumer has been a member, and now assigns its partitions itself.
        let request = commit(&id, 1).with_member_id(text("former"));
        assert_eq!(
            client.call(7, &request).await.topics[0].partitions[0].error_code,
            0
        );

        let fetch = OffsetFetchRequest::default().with_group_id(GroupId(text(&id)));
        let offsets = client.call(5, &fetch.with_topics(None)).await;
        assert_eq!(offsets.topics[0].partitions[0].committed_offset, 7);

        let delete = DeleteGroupsRequest::default().with_groups_names(vec![GroupId(text(&id))]);
        assert_eq!(client.call(1, &delete).await.results[0].error_code, 0);
    }

    let response = client.call(8, &commit("g", 10_001)).await;
    let partitions = &response.topics[0].partitions;
    assert_eq!(partitions[0].error_code, 0);
    assert!(
        partitions[1..]
            .iter()
            .all(|it| it.error_code == UNKNOWN_TOPIC)
    );

    let partitions = [0, 0, -1]
        .map(|number| OffsetDeleteRequestPartition::default().with_partition_index(number));
    let topics = ["t", "a/b"].map(|topic| {
        OffsetDeleteRequestTopic::default()
            .with_name(name(topic))
            .with_partitions(partitions.to_vec())
    });
    let request = OffsetDeleteRequest::default()
        .with_group_id(group())
        .with_topics(topics.into());
    let response = client.call(0, &request).await;
    let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    let codes: Vec<_> = partitions.map(|partition| partition.error_code).collect();
    assert_eq!(response.error_code, 0);
    assert_eq!(
        codes,
        [
            0,
            0,
            UNKNOWN_TOPIC,
            UNKNOWN_TOPIC,
            UNKNOWN_TOPIC,
            UNKNOWN_TOPIC
        ]
    );
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tools_see_a_group_through_its_rebalance_and_after_its_last_member() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut tool = KafkaClient::connect(&at).await;

    // Kafka Streams has client ids like this one.
    let client_id = format!(
        "application-{}-StreamThread-1-consumer",
        uuid::Uuid::new_v4()
    );
    let mut first = KafkaClient::connect(&at).await;
    first.client_id = client_id.clone();
    let joined = first.call(3, &join(Bytes::new())).await;
    assert_eq!(
        first.call(3, &sync(&joined, Bytes::new())).await.error_code,
        0
    );
    assert!(joined.member_id.starts_with(&client_id));
    assert_eq!(
        describe(&mut tool).await.members[0].client_id,
        text(&client_id)
    );

    let hasty_join = join(Bytes::new()).with_rebalance_timeout_ms(500);
    let mut second = KafkaClient::connect(&at).await;
    second.send(3, &hasty_join).await;
    eventually("the group waits for the first member", async || {
        let state = describe(&mut KafkaClient::connect(&at).await)
            .await
            .group_state;
        match &*state {
            "PreparingRebalance" => Ok(()),
            state => Err(state.to_owned()),
        }
    })
    .await;

    let leave = |joined: &JoinGroupResponse| {
        let member = MemberIdentity::default().with_member_id(joined.member_id.clone());
        LeaveGroupRequest::default()
            .with_group_id(group())
            .with_members(vec![member])
    };
    let without_group = leave(&joined).with_group_id(GroupId(text("")));
    let code = first.call(4, &without_group).await.error_code;
    assert_eq!(code, ErrorCode::InvalidGroupId.number());
    first.call(4, &leave(&joined)).await;
    assert_eq!(second.receive::<JoinGroupRequest>(3, 1).await.error_code, 0);

    // The second member never sends its SyncGroup. Its rebalance timeout counts, although its session is much longer.
    eventually("the group is empty", async || {
        let state = describe(&mut KafkaClient::connect(&at).await)
            .await
            .group_state;
        match &*state {
            "Empty" => Ok(()),
            state => Err(state.to_owned()),
        }
    })
    .await;
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group()]);
    assert_eq!(tool.call(2, &delete).await.results[0].error_code, 0);
    finish(running).await;
}

/// Tools remove all members of a group by describing it, and then naming each one in LeaveGroup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebalancing_group_lists_joining_members_and_not_those_that_have_left() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let mut tool = KafkaClient::connect(&at).await;
    let join_as = |instance| join(Bytes::new()).with_group_instance_id(Some(text(instance)));
    let await_members = async |expected: &[&str]| {
        eventually("the members are listed", async || {
            let members = describe(&mut KafkaClient::connect(&at).await).await.members;
            let instances = members
                .iter()
                .flat_map(|member| member.group_instance_id.as_deref());
            let mut instances: Vec<&str> = instances.collect();
            instances.sort_unstable();
            (instances == expected)
                .then_some(())
                .ok_or(format!("{instances:?}"))
        })
        .await;
    };

    let mut first = KafkaClient::connect(&at).await;
    let joined = first.call(5, &join_as("a")).await;
    let mut second = KafkaClient::connect(&at).await;
    second.send(5, &join_as("b")).await;
    await_members(&["a", "b"]).await;
    let joined = first
        .call(5, &join_as("a").with_member_id(joined.member_id))
        .await;

    // The second member does not rejoin, so this rebalance does not end.
    let member = MemberIdentity::default().with_member_id(joined.member_id.clone());
    let leave = LeaveGroupRequest::default()
        .with_group_id(group())
        .with_members(vec![member]);
    assert_eq!(tool.call(4, &leave).await.members[0].error_code, 0);
    await_members(&["b"]).await;

    let request = commit("g", 1)
        .with_member_id(joined.member_id)
        .with_generation_id_or_member_epoch(joined.generation_id);
    let code = first.call(7, &request).await.topics[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::UnknownMemberId.number());
    finish(running).await;
}
