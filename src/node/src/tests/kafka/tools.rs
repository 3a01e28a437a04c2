//! What the tools of Apache Kafka ask about leaders, logs and the metadata quorum.

use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::*;
use quorate_config::NodeSettings;
use quorate_types::ErrorCode;

use crate::tests::kafka::{KafkaClient, listener, name, text};
use crate::tests::{
    create_of, eventually, finish, plan, reserve_port, start_some, start_with, stop,
};

/// The topic `t` has one partition with records, on one node.
pub(crate) async fn tools(client: &mut KafkaClient) {
    elections(client).await;
    reassignments(client).await;
    moves_between_directories(client).await;
    for version in 1..=4 {
        let topic = DescribableLogDirTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![0]);
        let request = DescribeLogDirsRequest::default();
        for request in [
            request.clone().with_topics(None),
            request.with_topics(Some(vec![topic])),
        ] {
            let described = client.call(version, &request).await;
            let directory = &described.results[0];
            let topic = directory
                .topics
                .iter()
                .find(|topic| topic.name == name("t"));
            assert!(topic.unwrap().partitions[0].partition_size > 0);
            let is_known = directory.total_bytes >= directory.usable_bytes;
            assert!(is_known && (version < 4 || directory.usable_bytes > 0));
        }
    }
    for version in 0..=2 {
        use describe_quorum_request::{PartitionData, TopicData};
        let topic = TopicData::default()
            .with_topic_name(name("__cluster_metadata"))
            .with_partitions(vec![PartitionData::default()]);
        let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
        let described = client.call(version, &request).await;
        let log = &described.topics[0].partitions[0];
        assert_eq!((log.error_code, *log.leader_id), (0, 1));
        let leader = &log.current_voters[0];
        assert!(leader.log_end_offset >= log.high_watermark && log.high_watermark > 0);
        assert_eq!(described.nodes.len(), usize::from(version >= 2));
    }
    for version in 0..=2 {
        let partitions = [(0, 0), (0, 1 << 40), (700, 0)].map(|(partition, before)| {
            DeleteRecordsPartition::default()
                .with_partition_index(partition)
                .with_offset(before)
        });
        let topic = DeleteRecordsTopic::default()
            .with_name(name("t"))
            .with_partitions(partitions.into());
        let request = DeleteRecordsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(5_000);
        let deleted = client.call(version, &request).await;
        let answers = deleted.topics[0].partitions.iter();
        let results = answers.map(|partition| (partition.low_watermark, partition.error_code));
        let unknown = ErrorCode::UnknownTopicOrPartition.number();
        let out_of_range = ErrorCode::OffsetOutOfRange.number();
        let expected = [(0, 0), (-1, out_of_range), (-1, unknown)];
        assert!(results.eq(expected), "{deleted:?}");
    }
    // A typing error in a group's name creates no group.
    let ghost = || GroupId(text("ghost"));
    let topic = OffsetDeleteRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![OffsetDeleteRequestPartition::default()]);
    let delete = OffsetDeleteRequest::default()
        .with_group_id(ghost())
        .with_topics(vec![topic]);
    let refused = client.call(0, &delete).await.error_code;
    assert_eq!(refused, ErrorCode::GroupIdNotFound.number());
    let listed = client.call(5, &ListGroupsRequest::default()).await;
    assert!(listed.groups.iter().all(|group| group.group_id != ghost()));
}

async fn moves_between_directories(client: &mut KafkaClient) {
    use kafka_protocol::ResponseError::{LogDirNotFound, ReplicaNotAvailable};
    use kafka_protocol::messages::alter_replica_log_dirs_request::{
        AlterReplicaLogDir, AlterReplicaLogDirTopic,
    };

    let description = client.call(4, &DescribeLogDirsRequest::default()).await;
    let own_path = description.results[0].log_dir.clone();
    for (version, path, expected) in [
        (1, own_path, [0, ReplicaNotAvailable.code()]),
        (2, text("/other"), [LogDirNotFound.code(); 2]),
    ] {
        let topic = AlterReplicaLogDirTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![0, 700]);
        let directory = AlterReplicaLogDir::default()
            .with_path(path)
            .with_topics(vec![topic]);
        let request = AlterReplicaLogDirsRequest::default().with_dirs(vec![directory]);
        let response = client.call(version, &request).await;
        let codes = response.results[0]
            .partitions
            .iter()
            .map(|it| it.error_code);
        assert!(codes.eq(expected), "{response:?}");
    }
}

async fn reassignments(client: &mut KafkaClient) {
    use kafka_protocol::messages::alter_partition_reassignments_request as alter;
    use kafka_protocol::messages::{AlterPartitionReassignmentsRequest, BrokerId};
    let target = |number, nodes: Option<&[i32]>| {
        alter::ReassignablePartition::default()
            .with_partition_index(number)
            .with_replicas(nodes.map(|all| all.iter().copied().map(BrokerId).collect()))
    };
    let invalid = ErrorCode::InvalidReplicaAssignment;
    let mut cases = [
        (target(0, None), ErrorCode::NoReassignmentInProgress),
        (target(0, Some(&[])), invalid),
        (target(0, Some(&[-1])), invalid),
        (target(0, Some(&[1, 1])), invalid),
        (target(0, Some(&[77])), invalid),
        (target(700, Some(&[1])), ErrorCode::UnknownTopicOrPartition),
    ];
    for version in 0..=1 {
        let (targets, expected): (Vec<_>, Vec<_>) = cases.iter().cloned().unzip();
        let topic = alter::ReassignableTopic::default()
            .with_name(name("t"))
            .with_partitions(targets);
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        let answer = client.call(version, &request).await;
        let codes = answer.responses[0]
            .partitions
            .iter()
            .map(|it| it.error_code);
        assert!(
            codes.eq(expected.iter().map(|it| it.number())),
            "{answer:?}"
        );
        cases.reverse();
    }
    let moving = ListPartitionReassignmentsRequest::default().with_topics(None);
    assert_eq!(client.call(0, &moving).await.topics, []);
}

async fn elections(client: &mut KafkaClient) {
    for version in 0..=2 {
        let topic = TopicPartitions::default()
            .with_topic(name("t"))
            .with_partitions(vec![0, 700]);
        for kind in 0..=i8::from(version > 0) {
            let request = ElectLeadersRequest::default()
                .with_election_type(kind)
                .with_timeout_ms(5_000);
            let some = request
                .clone()
                .with_topic_partitions(Some(vec![topic.clone()]));
            let elected = client.call(version, &some).await;
            let results = &elected.replica_election_results[0].partition_result;
            let codes: Vec<i16> = results.iter().map(|result| result.error_code).collect();
            let expected = [
                ErrorCode::ElectionNotNeeded,
                ErrorCode::UnknownTopicOrPartition,
            ];
            assert_eq!(codes, expected.map(ErrorCode::number));
            let all = request.with_topic_partitions(None);
            let elected = client.call(version, &all).await;
            assert_eq!(
                (elected.error_code, elected.replica_election_results),
                (0, vec![])
            );
        }
    }
}

/// One node has the listener for Kafka clients, and another one stops and starts again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_election_returns_a_leadership_to_the_first_replica() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(22));
    drop(reserved);
    let with_kafka = |settings: &mut NodeSettings| {
        let is_first = settings.node_id == plan[0].0;
        settings.kafka_listeners = is_first.then(|| listener(&at)).into_iter().collect();
    };
    let mut running = start_with(&plan, root.path(), with_kafka).await;
    let topic = eventually("a topic", || create_of(&plan[0].1, 3, 3)).await;
    let led_by = |node: u32| {
        topic
            .partitions
            .iter()
            .find(|partition| partition.replicas[0] == node)
    };
    let number = led_by(2).unwrap().partition;
    let mut client = KafkaClient::connect(&at).await;
    let partition = TopicPartitions::default()
        .with_topic(name("t"))
        .with_partitions(vec![number]);
    let request = ElectLeadersRequest::default()
        .with_topic_partitions(Some(vec![partition]))
        .with_timeout_ms(5_000);
    let mut elect = async || {
        let elected = client.call(2, &request).await;
        elected.replica_election_results[0].partition_result[0].error_code
    };
    assert_eq!(elect().await, ErrorCode::ElectionNotNeeded.number());
    stop(vec![running.remove(1)]).await;
    let away = ErrorCode::PreferredLeaderNotAvailable.number();
    assert_eq!(elect().await, away);
    running.extend(start_some(&plan, &plan[1..2], root.path(), with_kafka).await);
    // Long before the controller would do the same.
    let elected = eventually("the node is in sync", async || match elect().await {
        code if code == away => Err("it is not".to_owned()),
        code => Ok(code),
    });
    assert_eq!(elected.await, 0);
    finish(running).await;
}
