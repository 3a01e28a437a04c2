//! The life of a share group (KIP-932), with one request of each API.

mod fetches;
mod locks;
mod workers;

use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup;
use kafka_protocol::messages::share_acknowledge_request::{
    AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch,
};
use kafka_protocol::messages::share_fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::*;
use uuid::Uuid;

use crate::tests::kafka::{KafkaClient, name, text};

/// The API keys and versions that these tests do not send. `clusters/rights.rs` and `.ci/kafka queues` try them.
pub(crate) const NEWER_VERSIONS: [(i16, i16); 6] = [
    (ApiKey::ListOffsets as i16, 11),
    (ApiKey::WriteTxnMarkers as i16, 2),
    (ApiKey::DescribeLogDirs as i16, 5),
    (ApiKey::ShareFetch as i16, 2),
    (ApiKey::ShareAcknowledge as i16, 2),
    (ApiKey::DescribeShareGroupOffsets as i16, 1),
];

const MEMBER: &str = "worker";
const ACCEPT: i8 = 1;

fn queue() -> GroupId {
    GroupId(text("queue"))
}

async fn heartbeat(client: &mut KafkaClient, epoch: i32) {
    let request = ShareGroupHeartbeatRequest::default()
        .with_group_id(queue())
        .with_member_id(text(MEMBER))
        .with_member_epoch(epoch)
        .with_subscribed_topic_names((epoch == 0).then(|| vec![name("t")]));
    assert_eq!(client.call(1, &request).await.error_code, 0);
}

async fn set_start(client: &mut KafkaClient, offset: i64) {
    let partition = AlterShareGroupOffsetsRequestPartition::default().with_start_offset(offset);
    let topic = AlterShareGroupOffsetsRequestTopic::default()
        .with_topic_name(name("t"))
        .with_partitions(vec![partition]);
    let request = AlterShareGroupOffsetsRequest::default()
        .with_group_id(queue())
        .with_topics(vec![topic]);
    let response = client.call(0, &request).await;
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
}

async fn start_offset(client: &mut KafkaClient) -> Option<i64> {
    let group = DescribeShareGroupOffsetsRequestGroup::default()
        .with_group_id(queue())
        .with_topics(None);
    let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![group]);
    let response = client.call(0, &request).await;
    Some(response.groups[0].topics.first()?.partitions[0].start_offset)
}

/// Accepts the records of one fetch and closes the session. Returns their first and last offset.
async fn fetch_and_accept(client: &mut KafkaClient, id: Uuid) -> (i64, i64) {
    let topic = FetchTopic::default()
        .with_topic_id(id)
        .with_partitions(vec![FetchPartition::default()]);
    let request = ShareFetchRequest::default()
        .with_group_id(Some(queue()))
        .with_member_id(Some(text(MEMBER)))
        .with_max_wait_ms(10_000)
        .with_max_records(2)
        .with_topics(vec![topic]);
    let response = client.call(1, &request).await;
    let acquired = &response.responses[0].partitions[0].acquired_records[0];
    assert_eq!(acquired.delivery_count, 1);

    let batch = AcknowledgementBatch::default()
        .with_first_offset(acquired.first_offset)
        .with_last_offset(acquired.last_offset)
        .with_acknowledge_types(vec![ACCEPT]);
    let partition = AcknowledgePartition::default().with_acknowledgement_batches(vec![batch]);
    let topic = AcknowledgeTopic::default()
        .with_topic_id(id)
        .with_partitions(vec![partition]);
    let request = ShareAcknowledgeRequest::default()
        .with_group_id(Some(queue()))
        .with_member_id(Some(text(MEMBER)))
        .with_share_session_epoch(-1)
        .with_topics(vec![topic]);
    let response = client.call(1, &request).await;
    assert_eq!(response.responses[0].partitions[0].error_code, 0);
    (acquired.first_offset, acquired.last_offset)
}

/// Works on the topic `t`, which must have at least six records, and leaves no group behind.
pub(crate) async fn queues(client: &mut KafkaClient, id: Uuid) {
    set_start(client, 4).await;
    heartbeat(client, 0).await;
    let request = ShareGroupDescribeRequest::default().with_group_ids(vec![queue()]);
    let described = client.call(1, &request).await;
    assert_eq!(&*described.groups[0].members[0].member_id, MEMBER);

    let (first, last) = fetch_and_accept(client, id).await;
    assert_eq!(first, 4);
    assert_eq!(start_offset(client).await, Some(last + 1));
    heartbeat(client, -1).await;

    let topic = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(name("t"));
    let request = DeleteShareGroupOffsetsRequest::default()
        .with_group_id(queue())
        .with_topics(vec![topic]);
    assert_eq!(client.call(0, &request).await.responses[0].error_code, 0);
    assert_eq!(start_offset(client).await, None);

    let request = DeleteGroupsRequest::default().with_groups_names(vec![queue()]);
    assert_eq!(client.call(2, &request).await.results[0].error_code, 0);
}
