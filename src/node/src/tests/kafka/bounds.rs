//! What a request on the Kafka port may cost (SEC-34).

use std::time::{Duration, Instant};

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::*;
use quorate_types::ErrorCode;

use crate::tests::kafka::groups::join;
use crate::tests::kafka::logins::SecureNode;
use crate::tests::kafka::{KafkaClient, name, start_kafka, text};
use crate::tests::stop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_names_and_long_lists_do_not_multiply_the_work() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;

    responses_describe_everything_once(&mut client, id).await;
    expensive_requests_are_refused(&mut client).await;
    stop(running).await;
}

async fn responses_describe_everything_once(client: &mut KafkaClient, id: uuid::Uuid) {
    let group = GroupId(text("g"));
    let request = DescribeGroupsRequest::default().with_groups(vec![group.clone(); 3]);
    assert_eq!(client.call(5, &request).await.groups.len(), 1);

    let ids = vec![TransactionalId(text("x")); 3];
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    assert_eq!(client.call(0, &request).await.transaction_states.len(), 1);

    let topics = ["a", "b"].map(|ignored| {
        MetadataRequestTopic::default()
            .with_topic_id(id)
            .with_name(Some(name(ignored)))
    });
    let request = MetadataRequest::default().with_topics(Some(topics.into()));
    assert_eq!(client.call(12, &request).await.topics.len(), 1);

    let groups = [vec![0, 0, 1], vec![1, 2]].map(|numbers| {
        let topic = OffsetFetchRequestTopics::default()
            .with_name(name("t"))
            .with_partition_indexes(numbers);
        OffsetFetchRequestGroup::default()
            .with_group_id(group.clone())
            .with_topics(Some(vec![topic]))
    });
    let request = OffsetFetchRequest::default().with_groups(groups.into());
    let groups = client.call(8, &request).await.groups;
    assert_eq!(groups.len(), 1);
    let partitions = groups[0].topics.iter().flat_map(|topic| &topic.partitions);
    let numbers: Vec<_> = partitions.map(|it| it.partition_index).collect();
    assert_eq!(numbers, [0, 1, 2]);
}

async fn expensive_requests_are_refused(client: &mut KafkaClient) {
    let topic = ListOffsetsTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![ListOffsetsPartition::default().with_timestamp(1); 2]);
    let request = ListOffsetsRequest::default().with_topics(vec![topic]);
    let code = client.call(7, &request).await.topics[0].partitions[0].error_code;
    assert_eq!(code, ErrorCode::InvalidRequest.number());

    let topics = (0..1_001).map(|number| {
        CreatableTopic::default()
            .with_name(name(&format!("new-{number}")))
            .with_num_partitions(10)
            .with_replication_factor(1)
    });
    let request = CreateTopicsRequest::default()
        .with_topics(topics.collect())
        .with_validate_only(true);
    let topics = client.call(7, &request).await.topics;
    let code = ErrorCode::PolicyViolation.number();
    assert!(topics.iter().all(|topic| topic.error_code == code));
    assert_ne!(topics[999].error_message, Some(text("")));
    assert_eq!(topics[1_000].error_message, Some(text("")));

    let code = client
        .call(2, &list(&r"\W".repeat(16_000)))
        .await
        .error_code;
    assert_eq!(code, ErrorCode::InvalidRegularExpression.number());

    let mut request = join(bytes::Bytes::new());
    request.protocols = vec![request.protocols[0].clone(); 65];
    let code = client.call(9, &request).await.error_code;
    assert_eq!(code, ErrorCode::InconsistentGroupProtocol.number());
}

fn list(pattern: &str) -> ListTransactionsRequest {
    ListTransactionsRequest::default().with_transactional_id_pattern(Some(text(pattern)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_without_permissions_has_no_pattern_compiled_and_is_paced() {
    let node = SecureNode::start().await;
    node.create_user("guest", false).await;
    let mut guest = node.connect_as("guest").await;

    assert_eq!(guest.call(2, &list("(")).await.error_code, 0);

    // This request has nothing to refuse, but it makes the node ask the quorum.
    let started = Instant::now();
    for _ in 0..5 {
        guest.call(8, &OffsetFetchRequest::default()).await;
    }
    assert!(started.elapsed() >= 4 * Duration::from_millis(50));
    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_confirmation_serves_all_refusals_of_a_request() {
    let node = SecureNode::start().await;
    node.create_user("guest", false).await;
    let mut guest = node.connect_as("guest").await;

    // Confirmations begin 50 ms apart, so one for each group would take longer than the client waits.
    let groups = vec![GroupId(text("g")); 1_000];
    let request = DeleteGroupsRequest::default().with_groups_names(groups);
    let results = guest.call(2, &request).await.results;

    let code = ErrorCode::GroupAuthorizationFailed.number();
    assert_eq!(results.len(), 1_000);
    assert!(results.iter().all(|result| result.error_code == code));
    stop(node.running).await;
}
