//! Every version of ConsumerGroupHeartbeat and ConsumerGroupDescribe, and the offset requests that identify topics by ID.

use bytes::BytesMut;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::*;
use kafka_protocol::protocol::Request;
use quorate_types::ErrorCode;
use uuid::Uuid;

use super::{
    GROUP_NOT_FOUND, LEAVE, group, join_request, partial_request, pattern_join_request,
    stable_offsets,
};
use crate::tests::kafka::{KafkaClient, name, text};

/// Uses each version with the topic `t`, which has this ID and one partition. Leaves no group behind.
pub(crate) async fn consumer_protocol(client: &mut KafkaClient, id: Uuid) {
    // In version 0, the coordinator chooses the member ID, and there are no patterns.
    let by_name = join_request("").with_subscribed_topic_names(Some(vec![name("t")]));
    for (version, request) in (0..).zip([by_name, pattern_join_request("chosen", "[t]")]) {
        let request = request
            .with_instance_id(Some(text("one")))
            .with_rack_id(Some(text("rack")))
            .with_server_assignor(Some(text("range")));
        let joined = client.call(version, &request).await;
        assert_eq!(joined.error_code, 0, "{joined:?}");
        let member = joined.member_id.clone().unwrap();
        assert!(!member.is_empty() && (version == 0 || member == request.member_id));
        let topics = &joined.assignment.as_ref().unwrap().topic_partitions;
        assert_eq!((topics[0].topic_id, &topics[0].partitions), (id, &vec![0]));

        let partial = partial_request(&member, joined.member_epoch);
        let response = client.call(version, &partial).await;
        assert_eq!((response.error_code, response.assignment), (0, None));
        describe_in_each_version(client, id, &request, &joined).await;

        let left = client
            .call(version, &partial.with_member_epoch(LEAVE))
            .await;
        assert_eq!((left.error_code, left.member_epoch), (0, LEAVE));
    }

    offsets_by_topic_id(client, id).await;
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![group()]);
    assert_eq!(client.call(2, &delete).await.results[0].error_code, 0);
}

async fn describe_in_each_version(
    client: &mut KafkaClient,
    id: Uuid,
    join: &ConsumerGroupHeartbeatRequest,
    joined: &ConsumerGroupHeartbeatResponse,
) {
    for version in 0..=1 {
        let request = ConsumerGroupDescribeRequest::default()
            .with_group_ids(vec![group(), GroupId(text("missing")), group()])
            .with_include_authorized_operations(version == 1);
        let mut groups = client.call(version, &request).await.groups;
        groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
        let codes: Vec<_> = groups.iter().map(|group| group.error_code).collect();
        assert_eq!(codes, [0, GROUP_NOT_FOUND]);

        let described = &groups[0];
        assert_eq!(&*described.group_state, "Stable");
        assert_eq!(&*described.assignor_name, "range");
        assert_eq!(described.group_epoch, joined.member_epoch);
        assert_eq!(described.authorized_operations > 0, version == 1);

        let member = &described.members[0];
        assert_eq!(Some(&member.member_id), joined.member_id.as_ref());
        assert_eq!(member.member_epoch, joined.member_epoch);
        assert_eq!(member.member_type, if version == 1 { 1 } else { -1 });
        assert_eq!(member.instance_id, join.instance_id);
        assert_eq!(&*member.client_id, client.client_id);
        assert_eq!(member.subscribed_topic_names, [name("t")]);
        let pattern = join.subscribed_topic_regex.clone().unwrap_or_default();
        assert_eq!(member.subscribed_topic_regex, Some(pattern));
        assert_eq!(member.target_assignment, member.assignment);
        let topic = &member.assignment.topic_partitions[0];
        assert_eq!((topic.topic_id, &topic.topic_name), (id, &name("t")));
        assert_eq!(topic.partitions, [0]);
    }
}

/// Sends version 10 of an offset request, which the library cannot encode. It is version 9 with IDs instead of names, so
/// `request` names each topic by the text of its ID.
async fn call_with_ids<R: Request>(
    client: &mut KafkaClient,
    request: &R,
    ids: &[Uuid],
) -> R::Response {
    let mut encoded = BytesMut::new();
    request.encode(&mut encoded, 9).unwrap();

    let mut body = encoded.to_vec();
    for id in ids {
        let name = id.to_string();
        let mut windows = body.windows(name.len());
        if let Some(start) = windows.position(|window| window == name.as_bytes()) {
            // One byte with the length precedes the name.
            body.splice(start - 1..start + name.len(), id.into_bytes());
        }
    }
    client.send_body::<R>(10, &body).await;
    client.receive::<R>(10, client.correlation).await
}

async fn offsets_by_topic_id(client: &mut KafkaClient, id: Uuid) {
    let joined = client.call(1, &pattern_join_request("member", "t")).await;
    let ids = [id, Uuid::from_u128(7), Uuid::nil()];
    let unknown = ErrorCode::UnknownTopicId.number();

    let topics = ids.map(|id| {
        let partition = OffsetCommitRequestPartition::default().with_committed_offset(10);
        OffsetCommitRequestTopic::default()
            .with_name(name(&id.to_string()))
            .with_partitions(vec![partition])
    });
    let request = OffsetCommitRequest::default()
        .with_group_id(group())
        .with_member_id(text("member"))
        .with_generation_id_or_member_epoch(joined.member_epoch)
        .with_topics(topics.into());
    let topics = call_with_ids(client, &request, &ids).await.topics;
    let results: Vec<_> = topics
        .iter()
        .map(|topic| (topic.topic_id, topic.partitions[0].error_code))
        .collect();
    assert_eq!(results, [(id, 0), (ids[1], unknown), (ids[2], unknown)]);
    assert_eq!(stable_offsets(client, "t", &[0]).await, [Ok(10)]);

    let topics = ids.map(|id| {
        OffsetFetchRequestTopics::default()
            .with_name(name(&id.to_string()))
            .with_partition_indexes(vec![0])
    });
    let expected = [(id, 0, 10), (ids[1], unknown, -1), (ids[2], unknown, -1)];
    for (topics, expected) in [(Some(topics.into()), &expected[..]), (None, &expected[..1])] {
        let requested = OffsetFetchRequestGroup::default()
            .with_group_id(group())
            .with_member_id(Some(text("member")))
            .with_member_epoch(joined.member_epoch)
            .with_topics(topics);
        let request = OffsetFetchRequest::default().with_groups(vec![requested]);
        let response = call_with_ids(client, &request, &ids).await;
        let results = response.groups[0].topics.iter().map(|topic| {
            let partition = &topic.partitions[0];
            (
                topic.topic_id,
                partition.error_code,
                partition.committed_offset,
            )
        });
        assert_eq!(results.collect::<Vec<_>>(), expected);
    }
    client.call(1, &partial_request("member", LEAVE)).await;
}
