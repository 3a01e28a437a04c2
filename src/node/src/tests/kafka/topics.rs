//! What tools of Apache Kafka do with topics that other clients do not: they choose replicas, and copy the settings of
//! topics from another cluster.

use kafka_protocol::messages::create_partitions_request::{
    CreatePartitionsAssignment, CreatePartitionsTopic,
};
use kafka_protocol::messages::create_topics_request::{CreatableReplicaAssignment, CreatableTopic};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::*;
use quorate_types::ErrorCode;

use crate::tests::kafka::{KafkaClient, name, text};

/// Kafka's number for a topic among the kinds of resources.
const TOPIC: i8 = 2;
/// What to do with a setting.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Replicas that the client chooses: of a new topic, and of more partitions.
pub(crate) async fn chosen_replicas(client: &mut KafkaClient) {
    let create = |partitions: &[(i32, i32)], count: i32| {
        let assignments = partitions.iter().map(|(partition, broker)| {
            CreatableReplicaAssignment::default()
                .with_partition_index(*partition)
                .with_broker_ids(vec![BrokerId(*broker)])
        });
        let topic = CreatableTopic::default()
            .with_name(name("chosen"))
            .with_num_partitions(count)
            .with_replication_factor(-1)
            .with_assignments(assignments.collect());
        CreateTopicsRequest::default()
            .with_timeout_ms(10_000)
            .with_topics(vec![topic])
    };
    let invalid = ErrorCode::InvalidReplicaAssignment.number();
    for (partitions, count, expected) in [
        (&[(0, 1)][..], 1, ErrorCode::InvalidRequest.number()),
        (&[(1, 1)], -1, invalid),
        (&[(0, 1), (0, 1)], -1, invalid),
        (&[(0, 7)], -1, invalid),
        (&[(1, 1), (0, 1)], -1, 0),
    ] {
        let created = client.call(7, &create(partitions, count)).await;
        assert_eq!(created.topics[0].error_code, expected, "{created:?}");
    }
    for (brokers, expected) in [(&[1, 1][..], invalid), (&[9], invalid), (&[1], 0)] {
        let assign = |broker: &i32| {
            CreatePartitionsAssignment::default().with_broker_ids(vec![BrokerId(*broker)])
        };
        let topic = CreatePartitionsTopic::default()
            .with_name(name("chosen"))
            .with_count(3)
            .with_assignments(Some(brokers.iter().map(assign).collect()));
        let request = CreatePartitionsRequest::default()
            .with_timeout_ms(10_000)
            .with_topics(vec![topic]);
        let added = client.call(3, &request).await;
        assert_eq!(added.results[0].error_code, expected, "{added:?}");
    }
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("chosen")]);
    client.call(1, &delete).await;
}

pub(crate) async fn settings(client: &mut KafkaClient) {
    for version in 0..=1 {
        let change = AlterableConfig::default()
            .with_name(text("max.message.bytes"))
            .with_value(Some(text("70000")));
        let resource = AlterConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("t"))
            .with_configs(vec![change]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        let altered = client.call(version, &request).await;
        assert_eq!(altered.responses[0].error_code, 0);
    }
    for version in 1..=4 {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("t"))
            .with_configuration_keys(Some(vec![text("max.message.bytes")]));
        let request = DescribeConfigsRequest::default()
            .with_resources(vec![resource])
            .with_include_synonyms(true)
            .with_include_documentation(version >= 3);
        let described = client.call(version, &request).await;
        let configs = &described.results[0].configs;
        assert_eq!(
            (configs.len(), configs[0].value.as_deref()),
            (1, Some("70000"))
        );
        let documentation = configs[0].documentation.as_deref().unwrap_or_default();
        assert_eq!(documentation.is_empty(), version < 3);
    }
    for version in 0..=2 {
        use alter_configs_request::{AlterConfigsResource, AlterableConfig};
        let set = AlterableConfig::default()
            .with_name(text("segment.ms"))
            .with_value(Some(text("1000000")));
        let resource = AlterConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("t"))
            .with_configs(vec![set]);
        let request = AlterConfigsRequest::default().with_resources(vec![resource]);
        let altered = client.call(version, &request).await;
        let answer = &altered.responses[0];
        assert_eq!(answer.error_code, 0, "{:?}", answer.error_message);
    }
    for version in 0..=1 {
        let request = match version {
            0 => ListConfigResourcesRequest::default(),
            _ => ListConfigResourcesRequest::default().with_resource_types(vec![TOPIC]),
        };
        let listed = client.call(version, &request).await;
        assert_eq!(listed.error_code, 0);
    }
    let request = ListConfigResourcesRequest::default().with_resource_types(vec![0]);
    let code = client.call(1, &request).await.error_code;
    assert_eq!(code, ErrorCode::UnsupportedVersion.number());
}

/// MirrorMaker 2 deletes every setting that has its default in the other cluster, whether this one has it or not.
pub(crate) async fn settings_of_other_clusters(client: &mut KafkaClient) {
    let policy = "cleanup.policy";
    for (key, operation, value, expected) in [
        ("remote.storage.enable", DELETE, None, Ok("delete")),
        ("preallocate", SET, Some("false"), Ok("delete")),
        ("remote.storage.enable", SET, Some("true"), Err(())),
        (policy, APPEND, Some("compact"), Ok("delete,compact")),
        (policy, APPEND, Some("delete"), Ok("delete,compact")),
        (policy, SUBTRACT, Some("delete"), Ok("compact")),
        (policy, SUBTRACT, Some("compact"), Ok("")),
        (policy, SET, Some(" compact, delete"), Ok("compact,delete")),
        ("segment.ms", APPEND, Some("1"), Err(())),
        (policy, DELETE, None, Ok("delete")),
    ] {
        let change = AlterableConfig::default()
            .with_name(text(key))
            .with_config_operation(operation)
            .with_value(value.map(text));
        let resource = AlterConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("t"))
            .with_configs(vec![change]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        let altered = client.call(1, &request).await;
        let code = altered.responses[0].error_code;
        let Ok(policies) = expected else {
            assert_eq!(code, ErrorCode::InvalidConfig.number(), "{key} {value:?}");
            continue;
        };
        assert_eq!(code, 0, "{altered:?}");
        let resource = DescribeConfigsResource::default()
            .with_resource_type(TOPIC)
            .with_resource_name(text("t"))
            .with_configuration_keys(Some(vec![text(policy)]));
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let described = client.call(4, &request).await;
        let found = described.results[0].configs[0].value.as_deref();
        assert_eq!(found, Some(policies), "{key} {value:?}");
    }
}
