//! Requests of Kafka's admin clients for topics, settings and the cluster get Kafka's answers, and what they write
//! reads back as it was written.

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_partition_reassignments_request::{
    ReassignablePartition, ReassignableTopic,
};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::*;
use quorate_client::{Client, ClientOptions};
use quorate_config::NodeSettings;
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{ErrorCode, Timestamp};

use crate::tests::kafka::{KafkaClient, listener, name, produce, start_kafka, text};
use crate::tests::{create_of, eventually, finish, plan, reserve_port, start_with, stop};

/// A kind of resource by Kafka's number, and its name.
type ConfigResource = (i8, &'static str);

const TOPIC_T: ConfigResource = (2, "t");
const GROUP_G: ConfigResource = (32, "g");
const BROKER_1: ConfigResource = (4, "1");
const ALL_BROKERS: ConfigResource = (4, "");

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;

/// The sources of values, by Kafka's numbers.
const FROM_TOPIC: i8 = 1;
const FROM_BROKER: i8 = 2;
const FROM_ALL_BROKERS: i8 = 3;
const FROM_NODE: i8 = 4;
const FROM_DEFAULTS: i8 = 5;
const FROM_GROUP: i8 = 8;

const INVALID_CONFIG: i16 = ErrorCode::InvalidConfig.number();
const INVALID_REQUEST: i16 = ErrorCode::InvalidRequest.number();
const UNKNOWN_TOPIC: i16 = ErrorCode::UnknownTopicOrPartition.number();

/// Sends IncrementalAlterConfigs with (key, operation, value) for each change, and returns the error code.
async fn alter(
    client: &mut KafkaClient,
    resource: ConfigResource,
    changes: &[(&str, i8, Option<&str>)],
) -> i16 {
    let changes = changes.iter().map(|(key, operation, value)| {
        AlterableConfig::default()
            .with_name(text(key))
            .with_config_operation(*operation)
            .with_value(value.map(text))
    });
    let resource = AlterConfigsResource::default()
        .with_resource_type(resource.0)
        .with_resource_name(text(resource.1))
        .with_configs(changes.collect());
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    client.call(1, &request).await.responses[0].error_code
}

/// Asks for all settings with an empty list of names, as kafkajs does.
async fn describe(
    client: &mut KafkaClient,
    resource: ConfigResource,
) -> BTreeMap<String, DescribeConfigsResourceResult> {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(resource.0)
        .with_resource_name(text(resource.1))
        .with_configuration_keys(Some(Vec::new()));
    let request = DescribeConfigsRequest::default()
        .with_resources(vec![resource])
        .with_include_synonyms(true)
        .with_include_documentation(true);
    let result = client.call(4, &request).await.results.remove(0);
    assert_eq!(result.error_code, 0, "{result:?}");

    let entries = result.configs.into_iter();
    entries
        .map(|entry| (entry.name.to_string(), entry))
        .collect()
}

/// Asserts the value of a setting and its source, or that it is not listed.
async fn assert_setting(
    client: &mut KafkaClient,
    resource: ConfigResource,
    key: &str,
    expected: Option<(&str, i8)>,
) {
    let settings = describe(client, resource).await;
    let entry = settings.get(key);
    let actual = entry.map(|entry| (entry.value.as_deref().unwrap(), entry.config_source));
    assert_eq!(actual, expected, "{key} of {resource:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_settings_read_back_as_they_were_written() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let client = &mut KafkaClient::connect(&at).await;
    assert_setting(
        client,
        TOPIC_T,
        "preallocate",
        Some(("false", FROM_DEFAULTS)),
    )
    .await;

    for (key, value) in [
        ("flush.ms", "1000"),
        ("file.delete.delay.ms", "0"),
        ("segment.ms", "100"),
        ("max.message.bytes", "104857600"),
        ("leader.replication.throttled.replicas", "0:1"),
        // The topic has one replica.
        ("min.insync.replicas", "2"),
    ] {
        assert_eq!(
            alter(client, TOPIC_T, &[(key, SET, Some(value))]).await,
            0,
            "{key}"
        );
        assert_setting(client, TOPIC_T, key, Some((value, FROM_TOPIC))).await;
    }
    let settings = describe(client, TOPIC_T).await;
    let documentation = settings["flush.ms"].documentation.as_deref().unwrap();
    assert!(
        documentation.starts_with("Has no effect"),
        "{documentation}"
    );
    assert_eq!(
        alter(client, TOPIC_T, &[("flush.ms", DELETE, None)]).await,
        0
    );
    let never = Some(("9223372036854775807", FROM_DEFAULTS));
    assert_setting(client, TOPIC_T, "flush.ms", never).await;

    // Malformed changes reset nothing.
    let null = [("segment.ms", SET, None)];
    assert_eq!(alter(client, TOPIC_T, &null).await, INVALID_REQUEST);
    let twice = [
        ("segment.ms", SET, Some("5")),
        ("segment.ms", SET, Some("6")),
    ];
    assert_eq!(alter(client, TOPIC_T, &twice).await, INVALID_REQUEST);
    assert_setting(client, TOPIC_T, "segment.ms", Some(("100", FROM_TOPIC))).await;
    assert_eq!(alter(client, (2, "missing"), &[]).await, UNKNOWN_TOPIC);

    // The oldest record counts, wherever it is in its batch. A time of -1 means none.
    let hour = [("message.timestamp.before.max.ms", SET, Some("3600000"))];
    assert_eq!(alter(client, TOPIC_T, &hour).await, 0);
    for (second_time, expected) in [(1, ErrorCode::InvalidTimestamp.number()), (-1, 0)] {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.push(Timestamp::now(), None, Some(b"a"), &[]);
        builder.push(Timestamp::from_millis(second_time), None, Some(b"b"), &[]);
        let request = produce(9, id, builder.build().bytes().clone());
        let response = client.call(9, &request).await;
        assert_eq!(
            response.responses[0].partition_responses[0].error_code,
            expected
        );
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topics_inherit_the_defaults_of_all_brokers() {
    const RETENTION: &str = "retention.ms";
    const DEFAULT: &str = "log.retention.ms";
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let running = start_with(&plan, root.path(), |settings| {
        settings.kafka_listeners = vec![listener(&at)];
        settings.topic_defaults = [(RETENTION.to_owned(), "-1".to_owned())].into();
    })
    .await;
    eventually("a topic", || create_of(&plan[0].1, 1, 1)).await;
    let client = &mut KafkaClient::connect(&at).await;
    let configured = Some(("-1", FROM_NODE));
    assert_setting(client, TOPIC_T, RETENTION, configured).await;
    assert_setting(client, BROKER_1, DEFAULT, configured).await;
    assert_setting(client, ALL_BROKERS, DEFAULT, None).await;

    let changes = [
        (DEFAULT, SET, Some("5000")),
        ("log.cleanup.policy", APPEND, Some("compact")),
    ];
    assert_eq!(alter(client, ALL_BROKERS, &changes).await, 0);
    let dynamic = Some(("5000", FROM_ALL_BROKERS));
    assert_setting(client, TOPIC_T, RETENTION, dynamic).await;
    assert_setting(client, BROKER_1, DEFAULT, dynamic).await;
    assert_setting(client, ALL_BROKERS, DEFAULT, dynamic).await;
    let policy = Some(("delete,compact", FROM_ALL_BROKERS));
    assert_setting(client, TOPIC_T, "cleanup.policy", policy).await;
    for (key, value) in [
        (DEFAULT, "3d"),
        (DEFAULT, "0"),
        ("log.retention.hours", "1"),
    ] {
        let code = alter(client, ALL_BROKERS, &[(key, SET, Some(value))]).await;
        assert_eq!(code, INVALID_REQUEST, "{key}");
    }

    let topic = CreatableTopic::default()
        .with_name(name("new"))
        .with_num_partitions(1)
        .with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]);
    let configs = client.call(7, &request).await.topics.remove(0).configs;
    let mut configs = configs.unwrap().into_iter();
    let entry = configs.find(|entry| &*entry.name == RETENTION).unwrap();
    assert_eq!(
        entry.value.as_deref().zip(Some(entry.config_source)),
        dynamic
    );

    // Kafka 4.3 lists these synonyms.
    assert_eq!(
        alter(client, TOPIC_T, &[(RETENTION, SET, Some("7000"))]).await,
        0
    );
    let settings = describe(client, TOPIC_T).await;
    let synonyms = settings[RETENTION].synonyms.iter();
    let synonyms = synonyms.map(|it| (&*it.name, it.value.as_deref().unwrap(), it.source));
    assert_eq!(
        synonyms.collect::<Vec<_>>(),
        [
            (RETENTION, "7000", FROM_TOPIC),
            (DEFAULT, "5000", FROM_ALL_BROKERS),
            (DEFAULT, "-1", FROM_NODE),
            ("log.retention.hours", "168", FROM_DEFAULTS),
        ]
    );

    // The older API removes whatever it does not name, which uncovers the next default.
    for ((kind, name), expected) in [(TOPIC_T, dynamic), (ALL_BROKERS, configured)] {
        let resource = alter_configs_request::AlterConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(name));
        let request = AlterConfigsRequest::default().with_resources(vec![resource]);
        assert_eq!(client.call(2, &request).await.responses[0].error_code, 0);
        assert_setting(client, TOPIC_T, RETENTION, expected).await;
    }
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttles_read_back_and_leave_move_bytes_alone() {
    const RATE: &str = "leader.replication.throttled.rate";
    const LOG_DIRS_RATE: &str = "replica.alter.log.dirs.io.max.bytes.per.second";
    let root = tempfile::tempdir().unwrap();
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let running = start_with(&plan, root.path(), |settings| {
        settings.kafka_listeners = vec![listener(&at)];
    })
    .await;
    eventually("a topic", || create_of(&plan[0].1, 1, 1)).await;
    let client = &mut KafkaClient::connect(&at).await;
    let native = Client::new(vec![plan[0].1.clone()], ClientOptions::default()).unwrap();
    let cluster_settings = async |set: &[(&str, &str)]| {
        let set = set
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let request = quorate_proto::v1::ClusterSettingsRequest {
            set: set.collect(),
            unset: Vec::new(),
        };
        let settings = native.cluster_settings(&request).await.unwrap().settings;
        let settings = settings.into_iter().filter(|setting| setting.is_set);
        settings
            .map(|it| format!("{}={}", it.name, it.value))
            .collect::<Vec<_>>()
    };
    cluster_settings(&[("move-bytes", "200MiB")]).await;

    assert_eq!(
        alter(client, ALL_BROKERS, &[(RATE, SET, Some("500"))]).await,
        0
    );
    assert_setting(client, BROKER_1, RATE, Some(("500", FROM_ALL_BROKERS))).await;
    let own = [
        (RATE, SET, Some("1000000")),
        (LOG_DIRS_RATE, SET, Some("0")),
    ];
    assert_eq!(alter(client, BROKER_1, &own).await, 0);
    assert_setting(client, BROKER_1, RATE, Some(("1000000", FROM_BROKER))).await;
    assert_setting(client, BROKER_1, LOG_DIRS_RATE, Some(("0", FROM_BROKER))).await;
    assert_setting(client, ALL_BROKERS, RATE, Some(("500", FROM_ALL_BROKERS))).await;
    let listed = cluster_settings(&[]).await;
    assert!(
        listed.contains(&format!("broker.1.{RATE}=1000000")),
        "{listed:?}"
    );

    for (resource, key, value) in [
        (BROKER_1, RATE, "-1"),
        (BROKER_1, "log.retention.ms", "1"),
        ((4, "9"), RATE, "1"),
        ((4, "one"), RATE, "1"),
    ] {
        let code = alter(client, resource, &[(key, SET, Some(value))]).await;
        assert_eq!(code, INVALID_REQUEST, "{resource:?} {key}={value}");
    }

    // The older API removes whatever it does not name.
    let resource = alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(BROKER_1.0)
        .with_resource_name(text(BROKER_1.1));
    let request = AlterConfigsRequest::default().with_resources(vec![resource]);
    assert_eq!(client.call(2, &request).await.responses[0].error_code, 0);
    assert_setting(client, BROKER_1, RATE, Some(("500", FROM_ALL_BROKERS))).await;

    assert_eq!(alter(client, ALL_BROKERS, &[(RATE, DELETE, None)]).await, 0);
    assert_setting(client, BROKER_1, RATE, None).await;
    assert_eq!(cluster_settings(&[]).await, ["move-bytes=200MiB"]);
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_for_topics_and_the_cluster_get_kafkas_answers() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let client = &mut KafkaClient::connect(&at).await;

    // A validation describes the topic, and a short timeout does not fail the creation.
    let setting = CreatableTopicConfig::default()
        .with_name(text("flush.ms"))
        .with_value(Some(text("5")));
    let topic = CreatableTopic::default()
        .with_name(name("new"))
        .with_num_partitions(3)
        .with_replication_factor(-1)
        .with_configs(vec![setting]);
    for validate_only in [true, false] {
        let request = CreateTopicsRequest::default()
            .with_topics(vec![topic.clone()])
            .with_timeout_ms(1)
            .with_validate_only(validate_only);
        let result = client.call(7, &request).await.topics.remove(0);
        let shape = (
            result.error_code,
            result.num_partitions,
            result.replication_factor,
        );
        assert_eq!(shape, (0, 3, 1));
        let mut configs = result.configs.iter().flatten();
        assert!(configs.any(|it| it.name == text("flush.ms") && it.value == Some(text("5"))));
    }

    let more = |topic: &str| {
        CreatePartitionsTopic::default()
            .with_name(name(topic))
            .with_count(5)
            .with_assignments(None)
    };
    let request =
        CreatePartitionsRequest::default().with_topics(["t", "t", "a/b"].map(more).into());
    let results = client.call(3, &request).await.results;
    let codes: Vec<_> = results.iter().map(|result| result.error_code).collect();
    assert_eq!(codes, [INVALID_REQUEST, INVALID_REQUEST, UNKNOWN_TOPIC]);

    // The first of these has the name of one topic and the id of another.
    let by_name = |topic: &str| DeleteTopicState::default().with_name(Some(name(topic)));
    let topics = vec![
        by_name("new").with_topic_id(id),
        by_name("t"),
        by_name("t"),
        by_name("a/b"),
    ];
    let request = DeleteTopicsRequest::default().with_topics(topics);
    let results = client.call(6, &request).await.responses;
    let codes: Vec<_> = results.iter().map(|result| result.error_code).collect();
    assert_eq!(
        codes,
        [
            INVALID_REQUEST,
            INVALID_REQUEST,
            INVALID_REQUEST,
            UNKNOWN_TOPIC
        ]
    );

    let request = DescribeTopicPartitionsRequest::default();
    let topics = client.call(0, &request).await.topics;
    assert_eq!(topics.len(), 2);
    assert!(topics[0].topic_authorized_operations > 0);

    let controllers = DescribeClusterRequest::default().with_endpoint_type(2);
    let mismatched = kafka_protocol::ResponseError::MismatchedEndpointType.code();
    assert_eq!(client.call(1, &controllers).await.error_code, mismatched);

    let loggers = (8, "1");
    assert!(describe(client, loggers).await.is_empty());
    assert_setting(
        client,
        BROKER_1,
        "delete.topic.enable",
        Some(("true", FROM_DEFAULTS)),
    )
    .await;
    finish(running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_to_a_broker_that_is_down_waits_for_it() {
    let root = tempfile::tempdir().unwrap();
    let plan = plan(3);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(22));
    drop(reserved);
    let mut running = start_with(&plan, root.path(), |settings: &mut NodeSettings| {
        let is_first = settings.node_id == plan[0].0;
        settings.kafka_listeners = is_first.then(|| listener(&at)).into_iter().collect();
    })
    .await;
    let topic = eventually("a topic", || create_of(&plan[0].1, 3, 1)).await;
    let partition_on = |node: u32| {
        let mut partitions = topic.partitions.iter();
        partitions
            .find(|it| it.replicas == [node])
            .unwrap()
            .partition
    };
    let client = &mut KafkaClient::connect(&at).await;

    stop(vec![running.remove(2)]).await;
    eventually("node 3 is fenced", async || {
        let image = running[0].quorum.image();
        let broker = image.broker(plan[2].0).unwrap();
        broker
            .is_gone()
            .then_some(())
            .ok_or(format!("{:?}", broker.state))
    })
    .await;
    let request = DescribeTopicPartitionsRequest::default();
    let topics = client.call(0, &request).await.topics;
    let offline = &topics[0].partitions[partition_on(3) as usize];
    assert_eq!((*offline.leader_id, offline.error_code), (-1, 0));

    let target = ReassignablePartition::default()
        .with_partition_index(partition_on(1))
        .with_replicas(Some(vec![BrokerId(3)]));
    let target = ReassignableTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![target]);
    let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![target]);
    let response = client.call(1, &request).await;
    assert_eq!(
        response.responses[0].partitions[0].error_code, 0,
        "{response:?}"
    );

    let request = ListPartitionReassignmentsRequest::default().with_topics(None);
    let moves = client.call(0, &request).await.topics;
    assert_eq!(moves[0].partitions[0].adding_replicas, [BrokerId(3)]);
    finish(running).await;
}

const SESSION: &str = "consumer.session.timeout.ms";
const HEARTBEAT: &str = "consumer.heartbeat.interval.ms";

async fn groups_with_settings(client: &mut KafkaClient) -> Vec<String> {
    let request = ListConfigResourcesRequest::default().with_resource_types(vec![GROUP_G.0]);
    let resources = client.call(1, &request).await.config_resources.into_iter();
    resources
        .map(|resource| resource.resource_name.to_string())
        .collect()
}

/// G10.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_settings_read_back_and_invalid_ones_change_nothing() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, _) = start_kafka(root.path()).await;
    let client = &mut KafkaClient::connect(&at).await;
    assert_setting(client, GROUP_G, SESSION, Some(("45000", FROM_DEFAULTS))).await;
    assert!(groups_with_settings(client).await.is_empty());

    let both = [(SESSION, SET, Some("3000")), (HEARTBEAT, SET, Some("500"))];
    assert_eq!(alter(client, GROUP_G, &both).await, 0);
    assert_eq!(groups_with_settings(client).await, ["g"]);
    let before = describe(client, GROUP_G).await;
    assert_eq!(before[SESSION].config_type, 3, "Kafka's type INT");

    for (resource, change, expected) in [
        (GROUP_G, (SESSION, SET, Some("0")), INVALID_CONFIG),
        (GROUP_G, (SESSION, SET, Some("1800001")), INVALID_CONFIG),
        (GROUP_G, (HEARTBEAT, SET, Some("3000")), INVALID_CONFIG),
        // The default interval is longer than this group's session.
        (GROUP_G, (HEARTBEAT, DELETE, None), INVALID_CONFIG),
        (GROUP_G, (SESSION, APPEND, Some("6000")), INVALID_CONFIG),
        (GROUP_G, ("retention.ms", SET, Some("1")), INVALID_CONFIG),
        (GROUP_G, ("retention.ms", DELETE, None), 0),
        ((32, ""), (SESSION, SET, Some("6000")), INVALID_REQUEST),
    ] {
        let code = alter(client, resource, &[change]).await;
        println!("{change:?} of group {:?}: error code {code}", resource.1);
        assert_eq!(code, expected, "{change:?}");
        assert_eq!(describe(client, GROUP_G).await, before, "{change:?}");
    }

    // The older API removes whatever it does not name.
    for (validate_only, session, heartbeat) in [
        (true, "3000", ("500", FROM_GROUP)),
        (false, "6000", ("5000", FROM_DEFAULTS)),
    ] {
        let setting = alter_configs_request::AlterableConfig::default()
            .with_name(text(SESSION))
            .with_value(Some(text("6000")));
        let resource = alter_configs_request::AlterConfigsResource::default()
            .with_resource_type(GROUP_G.0)
            .with_resource_name(text(GROUP_G.1))
            .with_configs(vec![setting]);
        let request = AlterConfigsRequest::default()
            .with_resources(vec![resource])
            .with_validate_only(validate_only);
        assert_eq!(client.call(2, &request).await.responses[0].error_code, 0);
        assert_setting(client, GROUP_G, SESSION, Some((session, FROM_GROUP))).await;
        assert_setting(client, GROUP_G, HEARTBEAT, Some(heartbeat)).await;
    }

    assert_eq!(alter(client, GROUP_G, &[(SESSION, DELETE, None)]).await, 0);
    assert!(groups_with_settings(client).await.is_empty());
    finish(running).await;
}
