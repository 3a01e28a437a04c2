//! What tools write through Kafka's APIs for ACLs, SCRAM credentials and quotas, and what they read back.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::alter_user_scram_credentials_request::{
    ScramCredentialDeletion, ScramCredentialUpsertion,
};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::describe_user_scram_credentials_request::UserName;
use kafka_protocol::messages::*;
use quorate_auth::{Operation, Pattern, Permission, ResourceType};
use quorate_types::ErrorCode;
use tokio::time::Instant;

use crate::tests::kafka::logins::SecureNode;
use crate::tests::kafka::{KafkaClient, name, text};
use crate::tests::{eventually, stop};

const ANY: i8 = 1;

pub(crate) fn grant(kind: ResourceType, name: &str, operation: Operation) -> AclCreation {
    AclCreation::default()
        .with_resource_type(kind as i8)
        .with_resource_name(text(name))
        .with_resource_pattern_type(Pattern::Literal as i8)
        .with_principal(text("User:app"))
        .with_host(text("*"))
        .with_operation(operation as i8)
        .with_permission_type(Permission::Allow as i8)
}

pub(crate) async fn create_acl(client: &mut KafkaClient, acl: &AclCreation) -> i16 {
    let request = CreateAclsRequest::default().with_creations(vec![acl.clone()]);
    client.call(3, &request).await.results[0].error_code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acls_are_listed_and_deleted_as_they_were_written() {
    let node = SecureNode::start().await;
    let mut client = node.connect_as("root").await;
    let read = || grant(ResourceType::Topic, "t", Operation::Read);

    for acl in [
        grant(ResourceType::Group, "g", Operation::Write),
        grant(
            ResourceType::TransactionalId,
            "x",
            Operation::TwoPhaseCommit,
        ),
        grant(ResourceType::DelegationToken, "*", Operation::Describe),
        grant(ResourceType::User, "User:other", Operation::CreateTokens),
        grant(ResourceType::Topic, "*", Operation::Read)
            .with_resource_pattern_type(Pattern::Prefixed as i8),
        read().with_host(text("0:0:0:0:0:0:0:1")),
        read().with_host(text("db.example")),
        read().with_principal(text("Group:admins")),
        read().with_principal(text("User:cn=bob, o=Example")),
        read().with_principal(text("User:system:serviceaccount:a:b")),
    ] {
        assert_eq!(create_acl(&mut client, &acl).await, 0, "{acl:?}");

        let everything = DeleteAclsFilter::default()
            .with_resource_type_filter(ANY)
            .with_resource_name_filter(None)
            .with_pattern_type_filter(ANY)
            .with_principal_filter(None)
            .with_host_filter(None)
            .with_operation(ANY)
            .with_permission_type(ANY);
        let exact = everything
            .clone()
            .with_principal_filter(Some(acl.principal.clone()))
            .with_host_filter(Some(acl.host.clone()));
        let unknown = everything.clone().with_operation(99);
        let request = DeleteAclsRequest::default().with_filters(vec![exact, everything, unknown]);
        let results = client.call(3, &request).await.filter_results;

        for result in &results[..2] {
            let deleted = result.matching_acls.iter().map(|it| {
                AclCreation::default()
                    .with_resource_type(it.resource_type)
                    .with_resource_name(it.resource_name.clone())
                    .with_resource_pattern_type(it.pattern_type)
                    .with_principal(it.principal.clone())
                    .with_host(it.host.clone())
                    .with_operation(it.operation)
                    .with_permission_type(it.permission_type)
            });
            assert_eq!(deleted.collect::<Vec<_>>(), std::slice::from_ref(&acl));
        }
        assert_eq!(results[2].error_code, ErrorCode::InvalidRequest.number());
    }

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_on_the_cluster_mean_what_they_mean_in_kafka() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    eventually("a topic", async || {
        let created = node.admin.create_topic("t", 1, 1, BTreeMap::new()).await;
        created.map_err(|error| error.to_string())
    })
    .await;
    let mut root = node.connect_as("root").await;
    let mut app = node.connect_as("app").await;
    let on_cluster = |operation| grant(ResourceType::Cluster, "kafka-cluster", operation);
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![name("t")]);

    create_acl(&mut root, &on_cluster(Operation::Create)).await;
    let describe =
        DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
    assert_eq!(
        app.call(0, &describe).await.cluster_authorized_operations,
        0
    );
    let refused = ErrorCode::TopicAuthorizationFailed.number();
    assert_eq!(app.call(5, &delete).await.responses[0].error_code, refused);

    create_acl(&mut root, &on_cluster(Operation::Delete)).await;
    assert_eq!(app.call(5, &delete).await.responses[0].error_code, 0);

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_cannot_name_a_credential_twice() {
    let node = SecureNode::start().await;
    let mut client = node.connect_as("root").await;
    let duplicate = ErrorCode::DuplicateResource.number();
    let upsertion = |mechanism| {
        ScramCredentialUpsertion::default()
            .with_name(text("app"))
            .with_mechanism(mechanism)
            .with_iterations(4_096)
            .with_salt(vec![1; 16].into())
            .with_salted_password(vec![1; 32].into())
    };
    let deletion = ScramCredentialDeletion::default()
        .with_name(text("app"))
        .with_mechanism(1);

    for (deletions, upsertions, code) in [
        (vec![], vec![upsertion(1), upsertion(2)], 0),
        (vec![], vec![upsertion(1), upsertion(1)], duplicate),
        (vec![deletion], vec![upsertion(1)], duplicate),
    ] {
        let request = AlterUserScramCredentialsRequest::default()
            .with_deletions(deletions)
            .with_upsertions(upsertions);
        assert_eq!(client.call(0, &request).await.results[0].error_code, code);
    }

    let users = vec![UserName::default().with_name(text("app")); 2];
    let request = DescribeUserScramCredentialsRequest::default().with_users(Some(users));
    let results = client.call(0, &request).await.results;
    assert!(
        results
            .iter()
            .map(|result| result.error_code)
            .eq([duplicate])
    );

    stop(node.running).await;
}

async fn set_quota(client: &mut KafkaClient, kind: &str, name: &str, key: &str, value: f64) -> i16 {
    let entity = EntityData::default()
        .with_entity_type(text(kind))
        .with_entity_name(Some(text(name)));
    let change = OpData::default().with_key(text(key)).with_value(value);
    let entry = EntryData::default()
        .with_entity(vec![entity])
        .with_ops(vec![change]);
    let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
    client.call(1, &request).await.entries[0].error_code
}

async fn describe_quotas(
    client: &mut KafkaClient,
    kind: &str,
    name: &str,
) -> DescribeClientQuotasResponse {
    let filter = ComponentData::default()
        .with_entity_type(text(kind))
        .with_match(Some(text(name)));
    client
        .call(
            1,
            &DescribeClientQuotasRequest::default().with_components(vec![filter]),
        )
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_are_listed_as_they_were_written() {
    let node = SecureNode::start().await;
    let mut client = node.connect_as("root").await;

    for (kind, name, key, value) in [
        ("user", "a", "producer_byte_rate", i64::MAX as f64),
        ("user", "b", "request_percentage", 100.0 / 3.0),
        ("client-id", "c", "controller_mutation_rate", 0.000_5),
        ("ip", "10.0.0.7", "connection_creation_rate", 10.0),
    ] {
        assert_eq!(
            set_quota(&mut client, kind, name, key, value).await,
            0,
            "{key}"
        );
        let entries = describe_quotas(&mut client, kind, name)
            .await
            .entries
            .unwrap();
        let listed = &entries[0].values[0];
        assert_eq!((listed.key.as_str(), listed.value), (key, value));
    }

    for (kind, name, key, value) in [
        ("user", "", "producer_byte_rate", 1.0),
        ("user", "a", "producer_byte_rate", 1.5),
        ("user", "a", "connection_creation_rate", 1.0),
        ("ip", "10.0.0.7", "producer_byte_rate", 1.0),
        ("ip", "10.0.0.*", "connection_creation_rate", 1.0),
    ] {
        let code = set_quota(&mut client, kind, name, key, value).await;
        assert_eq!(
            code,
            ErrorCode::InvalidRequest.number(),
            "{kind} {name} {key}"
        );
    }
    let unknown = describe_quotas(&mut client, "group", "g").await;
    assert_eq!(unknown.error_code, ErrorCode::UnsupportedVersion.number());

    stop(node.running).await;
}

/// Each bucket holds one second, so 1.5 seconds' worth takes at least half a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_slow_down_new_partitions_and_connections() {
    const DELAY: Duration = Duration::from_millis(500);
    let node = SecureNode::start().await;
    let mut client = node.connect_as("root").await;

    set_quota(&mut client, "user", "root", "controller_mutation_rate", 2.0).await;
    let topic = create_topics_request::CreatableTopic::default()
        .with_name(name("t"))
        .with_num_partitions(3)
        .with_replication_factor(1);
    let create = CreateTopicsRequest::default().with_topics(vec![topic]);
    let started = Instant::now();
    assert_eq!(client.call(5, &create).await.topics[0].error_code, 0);
    client.call(5, &create).await;
    assert!(started.elapsed() >= DELAY);

    let address = client.stream.local_addr().unwrap().ip().to_string();
    set_quota(&mut client, "ip", &address, "connection_creation_rate", 2.0).await;
    let started = Instant::now();
    for _ in 0..3 {
        node.connect_as("root").await;
    }
    assert!(started.elapsed() >= DELAY);

    stop(node.running).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_permission_is_reported_before_a_missing_member_id() {
    let node = SecureNode::start().await;
    node.create_user("app", false).await;
    let acl = grant(ResourceType::Group, "g", Operation::Read);
    assert_eq!(
        create_acl(&mut node.connect_as("root").await, &acl).await,
        0
    );

    let request = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(GroupId(text("g")))
        .with_subscribed_topic_names(Some(vec![name("t")]));
    let response = node.connect_as("app").await.call(1, &request).await;
    let expected = ErrorCode::TopicAuthorizationFailed.number();
    assert_eq!(response.error_code, expected);

    stop(node.running).await;
}
