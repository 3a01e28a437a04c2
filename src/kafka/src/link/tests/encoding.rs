//! Checks each request and response against `kafka-protocol`, in all versions that links use.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::{self as kafka, BrokerId};
use quorate_link::{Connection, FetchRequest, GroupDefect, LogEdge, SourceErrorKind, SourceGroup};
use quorate_types::{GroupId, LeaderEpoch, NodeId, Offset, TopicName};
use tokio::join;
use uuid::Uuid;

use super::fake::{Age, connect, empty_cluster, partition};

const AGES: [Age; 2] = [Age::Old, Age::Current];
const NOT_LEADER: i16 = 6;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;

fn name(text: &'static str) -> kafka::TopicName {
    kafka::TopicName(text.into())
}

fn group(id: &str, is_queue: bool) -> SourceGroup {
    let id = GroupId::new(id).unwrap();
    SourceGroup { id, is_queue }
}

#[tokio::test]
async fn metadata_orders_partitions_and_never_creates_a_topic() {
    use kafka::metadata_response::{
        MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
    };

    let leader = |index, broker| {
        let partition = MetadataResponsePartition::default().with_partition_index(index);
        partition
            .with_leader_id(BrokerId(broker))
            .with_leader_epoch(7)
            .with_replica_nodes(vec![BrokerId(1); 3])
    };
    let topic = |text| MetadataResponseTopic::default().with_name(Some(name(text)));
    let broker = MetadataResponseBroker::default().with_node_id(BrokerId(1));
    let response = empty_cluster()
        .with_brokers(vec![broker.with_host("::1".into()).with_port(9092)])
        .with_topics(vec![
            topic("a")
                .with_topic_id(Uuid::from_bytes([b'a'; 16]))
                .with_partitions(vec![leader(1, -1), leader(0, 1)]),
            topic("deleted").with_error_code(3),
            topic("denied").with_error_code(TOPIC_AUTHORIZATION_FAILED),
            topic("gaps").with_partitions(vec![leader(i32::MAX, 1)]),
        ]);

    for age in AGES {
        let (mut connection, mut broker) = connect(age).await;
        let names = [TopicName::new("a").unwrap()];
        let (metadata, request) = join!(
            connection.metadata(Some(&names)),
            broker.serve::<kafka::MetadataRequest>(response.clone())
        );
        assert!(!request.allow_auto_topic_creation);
        assert_eq!(request.topics.unwrap()[0].name, Some(name("a")));

        let metadata = metadata.unwrap();
        assert_eq!(metadata.cluster_id, "source");
        assert_eq!(metadata.brokers[&NodeId::new(1)].to_string(), "[::1]:9092");
        let [Ok(topic), Err(denied), Err(gaps)] = Vec::from_iter(metadata.topics.values())[..]
        else {
            panic!("{metadata:?}");
        };
        let leaders: Vec<_> = topic
            .partitions
            .iter()
            .map(|leader| (leader.broker, leader.epoch))
            .collect();
        let epoch = Some(LeaderEpoch::new(7));
        assert_eq!(leaders, [(Some(NodeId::new(1)), epoch), (None, epoch)]);
        assert_eq!(topic.id == partition("a", 0).topic_id, age == Age::Current);
        assert_eq!(
            (denied.kind, gaps.kind),
            (SourceErrorKind::NotAuthorized, SourceErrorKind::Transient)
        );
    }
}

#[tokio::test]
async fn a_fetch_keeps_its_order_whatever_the_order_of_the_response() {
    use kafka::fetch_response::{AbortedTransaction, FetchableTopicResponse, PartitionData};

    let order = [("a", 1), ("b", 0), ("a", 0), ("a", 2), ("a", 3)];
    let fetch = FetchRequest {
        partitions: order
            .map(|(topic, index)| (partition(topic, index), Offset::new(5)))
            .into(),
        max_bytes: 1_000,
        max_wait: Duration::from_millis(500),
    };
    let data = |index| PartitionData::default().with_partition_index(index);
    let aborted = AbortedTransaction::default()
        .with_producer_id(9.into())
        .with_first_offset(4);
    let with_records = data(1)
        .with_log_start_offset(2)
        .with_last_stable_offset(8)
        .with_high_watermark(10);
    let with_records = with_records
        .with_aborted_transactions(Some(vec![aborted]))
        .with_records(Some(Bytes::from("batch")));
    let topic = |text: &'static str, partitions| {
        let topic = FetchableTopicResponse::default().with_topic(name(text));
        topic
            .with_topic_id(Uuid::from_bytes([text.as_bytes()[0]; 16]))
            .with_partitions(partitions)
    };
    let response = kafka::FetchResponse::default().with_responses(vec![
        topic("b", vec![data(0).with_error_code(1), data(99)]),
        topic(
            "a",
            vec![
                data(0).with_error_code(NOT_LEADER),
                with_records,
                data(3).with_preferred_read_replica(BrokerId(2)),
            ],
        ),
    ]);

    for age in AGES {
        let (mut connection, mut broker) = connect(age).await;
        let (response, request) = join!(
            connection.fetch(&fetch),
            broker.serve::<kafka::FetchRequest>(response.clone())
        );

        assert_eq!(
            (
                request.isolation_level,
                request.session_epoch,
                request.min_bytes
            ),
            (1, -1, 1)
        );
        assert_eq!((request.max_wait_ms, request.max_bytes), (500, 1_000));
        let mut sent = Vec::new();
        for topic in &request.topics {
            let letter = match age {
                Age::Old => topic.topic.as_bytes()[0],
                Age::Current => topic.topic_id.as_bytes()[0],
            };
            for partition in &topic.partitions {
                assert_eq!(
                    (
                        partition.fetch_offset,
                        partition.current_leader_epoch,
                        partition.partition_max_bytes
                    ),
                    (5, 7, 1_000)
                );
                sent.push((letter, partition.partition as u32));
            }
        }
        assert_eq!(
            sent,
            order.map(|(topic, index)| (topic.as_bytes()[0], index))
        );

        let mut results = response.unwrap().partitions.into_iter();
        let fetched = results.next().unwrap().unwrap();
        let offsets = [
            fetched.log_start,
            fetched.records.last_stable,
            fetched.high_watermark,
        ];
        assert_eq!(offsets.map(Offset::get), [2, 8, 10]);
        assert_eq!(fetched.records.aborted, [(9, Offset::new(4))]);
        assert_eq!(fetched.records.bytes, "batch");

        use SourceErrorKind::{OffsetOutOfRange, Rejected, Transient};
        let kinds: Vec<_> = results.map(|result| result.unwrap_err().kind).collect();
        assert_eq!(kinds, [OffsetOutOfRange, Transient, Transient, Rejected]);
    }
}

#[tokio::test]
async fn the_ends_of_logs_include_open_transactions() {
    use kafka::list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse};

    let result = |index, offset| {
        ListOffsetsPartitionResponse::default()
            .with_partition_index(index)
            .with_offset(offset)
    };
    let topic = ListOffsetsTopicResponse::default().with_name(name("a"));
    let response = kafka::ListOffsetsResponse::default().with_topics(vec![
        topic.with_partitions(vec![result(1, -1), result(0, 42)]),
    ]);
    let partitions = [partition("a", 0), partition("a", 1)];

    let (mut connection, mut broker) = connect(Age::Old).await;
    for (edge, timestamp) in [(LogEdge::Start, -2), (LogEdge::HighWatermark, -1)] {
        let (offsets, request) = join!(
            connection.list_offsets(&partitions, edge),
            broker.serve::<kafka::ListOffsetsRequest>(response.clone())
        );
        let sent = &request.topics[0].partitions[1];
        assert_eq!(
            (request.replica_id, request.isolation_level),
            (BrokerId(-1), 0)
        );
        assert_eq!(
            (
                sent.partition_index,
                sent.current_leader_epoch,
                sent.timestamp
            ),
            (1, 7, timestamp)
        );
        assert!(matches!(offsets.unwrap()[..], [Ok(offset), Err(_)] if offset.get() == 42));
    }
}

#[tokio::test]
async fn an_unknown_epoch_is_told_from_an_error() {
    use kafka::offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult};

    let result = |index| EpochEndOffset::default().with_partition(index);
    let results = vec![
        result(0).with_leader_epoch(3).with_end_offset(42),
        result(1),
        result(2).with_error_code(NOT_LEADER),
    ];
    let topic = OffsetForLeaderTopicResult::default()
        .with_topic(name("a"))
        .with_partitions(results);
    let partitions = [0, 1, 2].map(|index| (partition("a", index), LeaderEpoch::new(4)));

    let (mut connection, mut broker) = connect(Age::Old).await;
    let (ends, request) = join!(
        connection.end_of_epochs(&partitions),
        broker.serve::<kafka::OffsetForLeaderEpochRequest>(
            kafka::OffsetForLeaderEpochResponse::default().with_topics(vec![topic])
        )
    );
    let sent = &request.topics[0].partitions[2];
    assert_eq!(
        (sent.partition, sent.current_leader_epoch, sent.leader_epoch),
        (2, 7, 4)
    );

    let ends = ends.unwrap();
    assert_eq!(
        ends[..2],
        [Ok(Some((LeaderEpoch::new(3), Offset::new(42)))), Ok(None)]
    );
    assert!(ends[2].is_err());
}

#[tokio::test]
async fn settings_are_selected_by_key_or_by_origin() {
    use kafka::describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult};

    let setting = |key: &'static str, value: Option<&'static str>, source| {
        let setting = DescribeConfigsResourceResult::default().with_name(key.into());
        setting
            .with_value(value.map(Into::into))
            .with_config_source(source)
    };
    let settings = vec![
        setting("own", Some("1"), 1),
        setting("default", Some("2"), 5),
        setting("secret", None, 4),
    ];
    let result = DescribeConfigsResult::default()
        .with_resource_name("1".into())
        .with_configs(settings);
    let response = kafka::DescribeConfigsResponse::default().with_results(vec![result]);
    let pairs = |settings: &BTreeMap<String, String>| {
        Vec::from_iter(settings.iter().map(|(key, value)| format!("{key}={value}")))
    };
    let topics = [TopicName::new("1").unwrap()];
    let (mut connection, mut broker) = connect(Age::Old).await;

    let (settings, request) = join!(
        connection.topic_settings(&topics, &["default", "secret"]),
        broker.serve::<kafka::DescribeConfigsRequest>(response.clone())
    );
    assert_eq!(request.resources[0].resource_type, 2);
    assert_eq!(
        request.resources[0].configuration_keys,
        Some(vec!["default".into(), "secret".into()])
    );
    assert_eq!(pairs(settings.unwrap()[0].as_ref().unwrap()), ["default=2"]);

    let (settings, request) = join!(
        connection.topic_overrides(&topics),
        broker.serve::<kafka::DescribeConfigsRequest>(response.clone())
    );
    assert_eq!(request.resources[0].configuration_keys, None);
    assert_eq!(pairs(settings.unwrap()[0].as_ref().unwrap()), ["own=1"]);

    let (settings, request) = join!(
        connection.broker_overrides(NodeId::new(1)),
        broker.serve::<kafka::DescribeConfigsRequest>(response)
    );
    assert_eq!(request.resources[0].resource_type, 4);
    assert_eq!(pairs(&settings.unwrap()), ["own=1", "secret="]);
}

#[tokio::test]
async fn groups_are_listed_with_their_types() {
    let listed = |id: &'static str, kind: &'static str| {
        let group = kafka::list_groups_response::ListedGroup::default()
            .with_group_id(kafka::GroupId(id.into()));
        group
            .with_protocol_type(kind.to_lowercase().into())
            .with_group_type(kind.into())
    };
    let groups = vec![
        listed("a", "Classic"),
        listed("b", "Share"),
        listed("c", "Streams"),
        listed("\n", "Classic"),
    ];
    let response = kafka::ListGroupsResponse::default().with_groups(groups);

    for age in AGES {
        let (mut connection, mut broker) = connect(age).await;
        let (groups, _) = join!(
            connection.list_groups(),
            broker.serve::<kafka::ListGroupsRequest>(response.clone())
        );
        assert_eq!(
            groups.unwrap(),
            [group("a", false), group("b", true), group("c", false)]
        );

        let (defects, _) = join!(
            connection.unsupported_groups(),
            broker.serve::<kafka::ListGroupsRequest>(response.clone())
        );
        let expected = [
            ("c", GroupDefect::StreamsProtocol),
            ("\u{fffd}", GroupDefect::InvalidId),
        ];
        assert_eq!(
            defects.unwrap(),
            expected.map(|(id, defect)| (id.to_owned(), defect))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_offsets_of_all_groups_are_requested_before_the_first_response() {
    use kafka::describe_share_group_offsets_response::{
        DescribeShareGroupOffsetsResponseGroup, DescribeShareGroupOffsetsResponsePartition,
        DescribeShareGroupOffsetsResponseTopic,
    };
    use kafka::offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic};

    let committed = |offset, error| {
        let partition = OffsetFetchResponsePartition::default()
            .with_partition_index(3)
            .with_committed_offset(offset);
        let partitions = vec![
            partition
                .with_metadata(Some("note\n".into()))
                .with_error_code(error),
        ];
        let topic = OffsetFetchResponseTopic::default()
            .with_name(name("a"))
            .with_partitions(partitions);
        kafka::OffsetFetchResponse::default().with_topics(vec![topic])
    };
    let start = DescribeShareGroupOffsetsResponsePartition::default().with_start_offset(9);
    let topic = DescribeShareGroupOffsetsResponseTopic::default()
        .with_topic_name(name("a"))
        .with_partitions(vec![start]);
    let queue = DescribeShareGroupOffsetsResponseGroup::default().with_topics(vec![topic]);
    let queue = kafka::DescribeShareGroupOffsetsResponse::default().with_groups(vec![queue]);
    let groups = [
        group("queue", true),
        group("stable", false),
        group("unstable", false),
        group("none", false),
    ];

    for age in AGES {
        let (mut connection, mut broker) = connect(age).await;
        let script = async {
            if age == Age::Current {
                let request = broker
                    .serve::<kafka::DescribeShareGroupOffsetsRequest>(queue.clone())
                    .await;
                assert_eq!(
                    (
                        request.groups[0].group_id.as_str(),
                        &request.groups[0].topics
                    ),
                    ("queue", &None)
                );
            }

            let mut headers = Vec::new();
            for group in &groups[1..] {
                let (header, request) = broker.receive::<kafka::OffsetFetchRequest>().await;
                assert_eq!(
                    (request.group_id.as_str(), request.topics),
                    (group.id.as_str(), None)
                );
                assert_eq!(request.require_stable, age == Age::Current);
                headers.push(header);
            }
            for (header, response) in
                headers
                    .iter()
                    .zip([committed(42, 0), committed(-1, 88), committed(-1, 0)])
            {
                broker.respond(header, response).await;
            }
        };
        let (results, ()) = join!(connection.group_offsets(&groups, true), script);

        let results = results.unwrap().into_iter().map(|result| match result {
            Ok(offsets) => offsets
                .iter()
                .map(|it| {
                    format!(
                        "{}-{} {} {}",
                        it.topic, it.partition, it.offset, it.metadata
                    )
                })
                .collect(),
            Err(error) => format!("{:?}", error.kind),
        });
        let queue = if age == Age::Old {
            "Unsupported"
        } else {
            "a-0 9 "
        };
        assert_eq!(
            Vec::from_iter(results),
            [queue, "a-3 42 note\n", "UnstableOffsets", ""]
        );
    }
}

#[tokio::test]
async fn acls_users_and_sizes_are_read() {
    use kafka::describe_acls_response::{AclDescription, DescribeAclsResource};
    use kafka::describe_log_dirs_response::{
        DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
    };
    use kafka::describe_user_scram_credentials_response::{
        CredentialInfo, DescribeUserScramCredentialsResult,
    };

    let (mut connection, mut broker) = connect(Age::Current).await;

    let acl = AclDescription::default()
        .with_principal("User:eve".into())
        .with_host("10.0.0.1".into());
    let resource = DescribeAclsResource::default()
        .with_resource_type(3)
        .with_resource_name("app".into());
    let resource = resource
        .with_pattern_type(4)
        .with_acls(vec![acl.with_operation(8).with_permission_type(2)]);
    let response = kafka::DescribeAclsResponse::default().with_resources(vec![resource]);
    let (acls, request) = join!(
        connection.acls(),
        broker.serve::<kafka::DescribeAclsRequest>(response)
    );
    assert_eq!(
        [
            request.resource_type_filter,
            request.pattern_type_filter,
            request.operation,
            request.permission_type
        ],
        [1; 4]
    );
    let acl = acls.unwrap().remove(0).unwrap();
    assert_eq!(
        acl.to_string(),
        "deny eve describe on every group that begins with app from 10.0.0.1"
    );

    let user = DescribeUserScramCredentialsResult::default().with_user("alice".into());
    let users = vec![user.with_credential_infos(vec![CredentialInfo::default(); 2]); 2];
    let response = kafka::DescribeUserScramCredentialsResponse::default().with_results(users);
    let (users, request) = join!(
        connection.users(),
        broker.serve::<kafka::DescribeUserScramCredentialsRequest>(response)
    );
    assert_eq!(request.users, Some(Vec::new()));
    assert_eq!(users.unwrap()[1].as_str(), "alice");

    let replica = DescribeLogDirsPartition::default()
        .with_partition_index(3)
        .with_partition_size(1_000);
    let topic = DescribeLogDirsTopic::default()
        .with_name(name("a"))
        .with_partitions(vec![replica; 2]);
    let response = kafka::DescribeLogDirsResponse::default().with_results(vec![
        DescribeLogDirsResult::default().with_topics(vec![topic]),
    ]);
    let (sizes, request) = join!(
        connection.replica_sizes(),
        broker.serve::<kafka::DescribeLogDirsRequest>(response)
    );
    assert_eq!(request.topics, None);
    let size = &sizes.unwrap()[1];
    assert_eq!(
        (size.topic.as_str(), size.partition.get(), size.bytes),
        ("a", 3, 1_000)
    );
}
