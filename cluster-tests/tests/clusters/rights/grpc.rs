//! The gRPC methods, on each of three nodes: one carries out a call, and the others pass it on (SEC-25).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use prost::Message;
use prost_types::FileDescriptorSet;
use quorate_auth::Operation::{
    Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write,
};
use quorate_auth::ResourceType::{Cluster, Group, Topic, TransactionalId};
use quorate_client::{Channel, LockoutCheck, ProducerOptions, ProducerRecord};
use quorate_proto::v1;
use quorate_proto::v1::security_change::Change;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::{Request, Status};

use super::{Actor, SESSION_TIMEOUT, assert_none, client_of, grant, sets_of_rights, start};
use crate::grpc_calls::RawCodec;

const PATIENCE: Duration = Duration::from_secs(60);
/// Neither a topic nor a group. The refusal does not depend on that (SEC-26).
const MISSING: &str = "rights-missing";

/// Their answers quote the refusals of other calls.
const REPORTS: [&str; 2] = ["Cluster/DescribeNode", "Security/Describe"];

/// A node needs the quorum to confirm ACLs before it denies a call, and to confirm some answers. If the quorum is slow,
/// the call is neither served nor denied, and the client must send it again.
fn is_undecided(answer: &str) -> bool {
    answer.contains("the metadata quorum") && answer.contains("try again")
}

#[derive(Clone)]
struct Row {
    method: &'static str,
    message: Vec<u8>,
    is_allowed: bool,
    /// What a list shows if it is served.
    item: Option<String>,
}

/// A row from the method, its message with some fields, and whether it is allowed.
macro_rules! row {
    ($method:literal, $message:ident { $($field:ident: $value:expr),* }, $is_allowed:expr) => {{
        #[allow(clippy::needless_update, reason = "some messages have no other fields")]
        let message = v1::$message { $($field: $value.into(),)* ..v1::$message::default() }.encode_to_vec();
        Row { method: $method, message, is_allowed: $is_allowed, item: None }
    }};
}

impl Row {
    fn listing(self, name: &str) -> Self {
        let item = Some(name.to_owned());
        Self { item, ..self }
    }
}

#[rustfmt::skip]
fn rows_of_topics(actor: &Actor) -> Vec<Row> {
    let (topic, may) = (actor.topic.as_str(), |operation| actor.has(Topic, operation));
    let records = v1::RecordList { records: vec![v1::Record::default()] };
    let payload = Some(v1::produce_request::Payload::Records(records));
    let produce = v1::ProduceRequest { topic: topic.into(), payload: payload.clone(), ..Default::default() };
    let fetch = v1::FetchRequest { topic: topic.into(), ..Default::default() };
    let latest = v1::list_offsets_request::Position::Latest(v1::list_offsets_request::Latest {});
    let earliest = v1::consume_request::Start::Position(v1::Position::Earliest.into());
    vec![
        row!("Producer/Produce", ProduceRequest { topic: topic, payload: payload }, may(Write)),
        row!("Producer/ProduceStream", ProduceStreamRequest { request: produce }, may(Write)),
        row!("Producer/InitProducer", InitProducerRequest {}, actor.may_get_producer_id()),
        row!("Consumer/Fetch", FetchRequest { topic: topic }, may(Read)),
        row!("Consumer/FetchStream", FetchStreamRequest { request: fetch }, may(Read)),
        row!("Consumer/Consume", ConsumeRequest { topic: topic, start: earliest }, may(Read)),
        row!("Consumer/ListOffsets", ListOffsetsRequest { topic: topic, position: latest }, may(Describe)),
        row!("Admin/CreateTopic", CreateTopicRequest { name: topic }, actor.may_create()),
        row!("Admin/AlterTopic", AlterTopicRequest { name: topic, unset: ["retention.ms".to_owned()] }, may(AlterConfigs)),
        row!("Admin/PreviewDeletions", PreviewDeletionsRequest { topic: topic }, may(AlterConfigs)),
        row!("Admin/AddPartitions", AddPartitionsRequest { name: topic, partitions: 1u32 }, may(Alter)),
        row!("Admin/DeleteTopic", DeleteTopicRequest { name: MISSING }, may(Delete)),
        row!("Admin/DeleteRecords", DeleteRecordsRequest { topic: topic, before: 0 }, may(Delete)),
        row!("Admin/ListTopics", ListTopicsRequest {}, may(Describe)).listing(topic),
        row!("Admin/DescribeTopic", DescribeTopicRequest { name: topic }, may(Describe)),
        row!("Admin/DescribeTopic", DescribeTopicRequest { name: topic }, may(Describe) && may(DescribeConfigs)).listing("retention.ms"),
        row!("Admin/DescribeTopic", DescribeTopicRequest { name: MISSING }, may(Describe)),
        row!("Cluster/Describe", DescribeClusterRequest { topics: [topic.to_owned()] }, may(Describe)),
        row!("Cluster/Describe", DescribeClusterRequest { all_topics: true }, may(Describe)).listing(topic),
        row!("Cluster/DescribePartitions", DescribePartitionsRequest { topic: topic }, may(Describe)),
        row!("Cluster/DescribeLog", DescribeLogRequest { topic: topic }, may(Describe)),
    ]
}

#[rustfmt::skip]
fn rows_of_groups(actor: &Actor) -> Vec<Row> {
    let (topic, group) = (actor.topic.clone(), actor.group.as_str());
    let (may, reads) = (|operation| actor.has(Group, operation), actor.has(Topic, Read));
    let profile = v1::MemberProfile { topics: vec![topic.clone()], ..Default::default() };
    let fresh = || format!("rights-{}", rand::random::<u64>());
    let start = v1::Position::Earliest.into();
    let join = v1::subscribe_request::Join { group: fresh(), profile: Some(profile.clone()), start, ..Default::default() };
    let work = v1::work_request::Join { group: fresh(), topics: vec![topic.clone()], ..Default::default() };
    let offset = v1::OffsetToCommit { topic: topic.clone(), offset: Some(0), ..Default::default() };
    let partitions = v1::TopicPartitions { topic: topic.clone(), topic_id: actor.topic_id.clone().into(), partitions: vec![0] };
    let sees_both = may(Describe) && actor.has(Topic, Describe);
    let lists = may(Describe) || actor.has(Cluster, Describe);
    vec![
        row!("Groups/Subscribe", SubscribeRequest { message: v1::subscribe_request::Message::Join(join) }, may(Read) && reads),
        row!("Groups/Work", WorkRequest { message: v1::work_request::Message::Join(work) }, may(Read) && reads),
        row!("Groups/Heartbeat", HeartbeatRequest { group: fresh(), member_id: "m", member_epoch: 7u32 }, may(Read)),
        row!("Groups/CommitOffsets", CommitOffsetsRequest { group: group, offsets: [offset] }, may(Read) && reads),
        row!("Groups/FetchOffsets", FetchOffsetsRequest { group: group, partitions: [partitions] }, sees_both),
        row!("Groups/FetchOffsets", FetchOffsetsRequest { group: group }, sees_both).listing(&topic),
        row!("Groups/List", ListGroupsRequest {}, lists).listing(group),
        row!("Groups/Describe", DescribeGroupRequest { group: group }, may(Describe)),
        row!("Groups/Delete", DeleteGroupRequest { group: MISSING }, may(Delete)),
        row!("Groups/Describe", DescribeGroupRequest { group: group }, may(Describe) && may(DescribeConfigs)).listing(SESSION_TIMEOUT),
        row!("Groups/DescribeSettings", DescribeGroupSettingsRequest { group: MISSING }, may(DescribeConfigs)),
        row!("Groups/AlterSettings", AlterGroupSettingsRequest { group: MISSING, unset: [SESSION_TIMEOUT.to_owned()] }, may(AlterConfigs)),
        row!("Groups/CreateQueue", CreateQueueRequest { group: fresh(), topics: [topic.clone()] }, may(Read) && reads),
        row!("Groups/RetryDeadLetters", RetryDeadLettersRequest { group: MISSING }, may(Read)),
        row!("Groups/ListSettings", ListGroupSettingsRequest {}, may(DescribeConfigs)).listing(group),
    ]
}

#[rustfmt::skip]
fn rows_of_the_cluster(actor: &Actor) -> Vec<Row> {
    let may = |operation| actor.has(Cluster, operation);
    let one = |change| [v1::SecurityChange { change: Some(change) }];
    let quota = v1::Quota { user: Some("other".into()), name: "producer_byte_rate".into(), ..Default::default() };
    let off = v1::SecurityPolicy { mode: v1::SecurityMode::Off.into(), ..Default::default() };
    vec![
        row!("Cluster/Describe", DescribeClusterRequest {}, true),
        row!("Cluster/Describe", DescribeClusterRequest { state: true }, may(Describe)),
        row!("Cluster/DescribeNode", DescribeNodeRequest { node_id: 1u32 }, may(Describe)),
        row!("Cluster/ReadHistory", ReadHistoryRequest {}, may(Describe)),
        row!("Cluster/ListClients", ListClientsRequest {}, may(Describe)),
        row!("Cluster/ListIncidents", ListIncidentsRequest {}, may(Describe)),
        row!("Cluster/SetVoters", SetVotersRequest {}, may(Alter)),
        row!("Cluster/WatchEvents", WatchEventsRequest {}, may(Describe)),
        row!("Cluster/LogLevel", LogLevelRequest { node_id: 1u32 }, may(DescribeConfigs)),
        row!("Cluster/LogLevel", LogLevelRequest { node_id: 1u32, recent_lines: true }, may(AlterConfigs)),
        row!("Cluster/LogLevel", LogLevelRequest { node_id: 1u32, level: "info".to_owned() }, may(AlterConfigs)),
        row!("Cluster/SetFeature", SetFeatureRequest { level: 1u32 }, may(Alter)),
        row!("Cluster/Backup", BackupRequest {}, false),
        row!("Cluster/DescribeProtection", DescribeProtectionRequest {}, may(Describe)),
        row!("Cluster/UploadRecords", UploadRecordsRequest {}, may(Alter)),
        row!("Cluster/UploadMetadata", UploadMetadataRequest {}, may(Alter)),
        row!("Admin/RestoreTopic", RestoreTopicRequest { name: MISSING }, may(Alter)),
        row!("Admin/ListDeletedTopics", ListDeletedTopicsRequest {}, may(Describe)),
        row!("Replicas/RecoverPartition", RecoverPartitionRequest { topic: actor.topic.clone() }, may(Alter) && actor.has(Topic, Describe)),
        row!("Replicas/Reassign", ReassignRequest {}, may(Alter)),
        row!("Replicas/SetReplicationFactor", SetReplicationFactorRequest { topic: actor.topic.clone(), dry_run: true }, may(Alter) && actor.has(Topic, Describe)),
        row!("Replicas/MarkBroker", MarkBrokerRequest { node_id: 1u32 }, may(Alter)),
        row!("Replicas/ListMoves", ListMovesRequest {}, may(Describe)),
        row!("Replicas/DescribeBalance", DescribeBalanceRequest {}, may(Describe)),
        row!("Replicas/DescribeLoad", DescribeLoadRequest {}, may(Describe)),
        row!("Admin/PreviewDeletions", PreviewDeletionsRequest {}, may(AlterConfigs)),
        row!("Replicas/Settings", ClusterSettingsRequest {}, may(DescribeConfigs)),
        row!("Replicas/Settings", ClusterSettingsRequest { unset: vec!["balance".to_owned()] }, may(AlterConfigs)),
        row!("Security/Describe", DescribeSecurityRequest { nodes: true }, may(Describe)),
        row!("Security/Alter", AlterSecurityRequest { changes: one(grant("other", (Topic, Read))) }, may(Alter)),
        row!("Security/Alter", AlterSecurityRequest { changes: one(Change::SetQuota(quota)) }, may(AlterConfigs)),
        row!("Security/Alter", AlterSecurityRequest { changes: one(Change::SetPolicy(off)) }, false),
        row!("Security/Alter", AlterSecurityRequest { changes: one(Change::DeleteUser("admin".into())) }, false),
    ]
}

#[rustfmt::skip]
fn rows_of_transactions(actor: &Actor) -> Vec<Row> {
    let (topic, name) = (actor.topic.clone(), actor.group.clone());
    let (writes, owns) = (actor.has(Topic, Write), actor.has(TransactionalId, Write));
    let payload = Some(v1::produce_request::Payload::Records(v1::RecordList { records: vec![v1::Record::default()] }));
    let write = v1::ProduceRequest { topic: topic.clone(), payload, ..Default::default() };
    let offsets = vec![v1::OffsetToCommit { topic, offset: Some(0), ..Default::default() }];
    let commit = v1::CommitOffsetsRequest { group: name.clone(), offsets, ..Default::default() };
    let reads = actor.has(Topic, Read) && actor.has(Group, Read);
    vec![
        row!("Producer/InitProducer", InitProducerRequest { transactional_id: name.clone() }, owns),
        row!("Transactions/ProduceTransaction", ProduceTransactionRequest { writes: [write.clone()] }, writes),
        row!("Transactions/ProduceTransaction", ProduceTransactionRequest { writes: [write], writer: name, number: 1u64 }, writes && owns),
        row!("Transactions/ProduceTransaction", ProduceTransactionRequest { offsets: commit.clone() }, reads),
        row!("Transactions/EndTransaction", EndTransactionRequest { commit: true, offsets: commit }, reads),
        row!("Transactions/List", ListTransactionsRequest {}, actor.user.is_some()),
        row!("Transactions/Abort", AbortTransactionRequest {}, actor.has(Cluster, Alter)),
    ]
}

/// Only super users may change links, or make nodes connect to a source (LK-3).
#[rustfmt::skip]
fn rows_of_links(actor: &Actor) -> Vec<Row> {
    vec![
        row!("Links/Describe", DescribeLinksRequest {}, actor.has(Cluster, Describe)),
        row!("Links/CheckSource", LinkRequest { name: MISSING }, false),
        row!("Links/Create", LinkRequest { name: MISSING }, false),
        row!("Links/Alter", LinkRequest { name: MISSING }, false),
        row!("Links/Delete", LinkName { name: MISSING }, false),
        row!("Links/Sync", SyncLinkRequest { name: MISSING }, false),
        row!("Links/Retry", RetryLinkRequest { name: MISSING }, false),
        row!("Links/Promote", PromoteLinkRequest { name: MISSING }, false),
        row!("Links/ListSourceAcls", LinkName { name: MISSING }, false),
        row!("Links/CloseTopics", CloseTopicsRequest { name: MISSING }, false),
        row!("Links/CheckHandovers", LinkName { name: MISSING }, false),
        row!("Links/ResumeTopics", ResumeTopicsRequest { name: MISSING }, false),
    ]
}

fn rows(actor: &Actor) -> impl Iterator<Item = Row> {
    [
        rows_of_topics,
        rows_of_groups,
        rows_of_transactions,
        rows_of_the_cluster,
        rows_of_links,
    ]
    .into_iter()
    .flat_map(|part| part(actor))
}

/// The first message of the answer, or its error.
async fn first_answer(channel: &Channel, row: Row) -> Result<Vec<u8>, Status> {
    let mut client = Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let path = format!("/quorate.v1.{}", row.method).parse().unwrap();
    let stays_open = usize::from(matches!(row.method, "Groups/Subscribe" | "Groups/Work"));
    let messages = stream::iter([row.message]).chain(stream::pending().take(stays_open));
    let answer = client
        .streaming(Request::new(messages), path, RawCodec)
        .await?;
    Ok(answer.into_inner().message().await?.unwrap_or_default())
}

async fn try_all(connect: impl AsyncFn() -> Channel, actor: &Actor) -> Vec<String> {
    let (mut wrong, mut channel) = (Vec::new(), connect().await);
    for row in rows(actor) {
        let Row {
            method,
            is_allowed,
            item,
            ..
        } = row.clone();
        let decided = async {
            loop {
                // SEC-20: a connection of a caller without any right ends after 10 s, and all rows may take longer.
                if actor.rights.is_empty() {
                    channel = connect().await;
                }
                let answer = first_answer(&channel, row.clone()).await;
                let is_report = answer.is_ok() && REPORTS.contains(&method);
                let text = answer.map_or_else(
                    |status| status.to_string(),
                    |bytes| String::from_utf8_lossy(&bytes).into_owned(),
                );
                if is_report || !is_undecided(&text) {
                    return (is_report, text);
                }
            }
        };
        let (is_report, text) = timeout(PATIENCE, decided).await.expect(method);
        let is_refused = text.contains(" may not ") || text.contains("AUTHORIZATION_FAILED");
        let is_served = (is_report || !is_refused) && item.is_none_or(|name| text.contains(&name));
        wrong.extend(actor.judge(method, (is_allowed, is_served), &text));
    }
    wrong
}

/// The methods for clients.
fn methods() -> BTreeSet<String> {
    let files = FileDescriptorSet::decode(v1::FILE_DESCRIPTOR_SET)
        .unwrap()
        .file;
    let services = files
        .iter()
        .filter(|file| file.package() == "quorate.v1")
        .flat_map(|file| &file.service);
    services
        .flat_map(|service| {
            service
                .method
                .iter()
                .map(|method| format!("{}/{}", service.name(), method.name()))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_grpc_method_needs_its_right() {
    let (cluster, actors) = start(3, sets_of_rights()).await;
    assert_eq!(
        rows(&actors[0])
            .map(|row| row.method.to_owned())
            .collect::<BTreeSet<_>>(),
        methods()
    );
    let calls = actors
        .iter()
        .flat_map(|actor| cluster.addresses.iter().map(move |node| (actor, node)));
    let tried = calls.map(async |(actor, node)| {
        let connect = async || {
            client_of(&cluster, actor)
                .connect(node, PATIENCE)
                .await
                .unwrap()
        };
        try_all(connect, actor).await
    });
    assert_none(&cluster, join_all(tried).await);
}

/// SEC-19, SEC-24, SEC-25.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_ends_with_its_right_or_its_user_and_nobody_poses_as_a_node() {
    let (cluster, actors) = start(3, vec![vec![(Topic, Read)]; 6]).await;
    let admin = cluster.client();
    for (number, actor) in actors[2..].iter().enumerate() {
        let channel = client_of(&cluster, actor)
            .connect(&cluster.addresses[number % 3], PATIENCE)
            .await
            .unwrap();
        let mut consumer = v1::consumer_client::ConsumerClient::new(channel);
        let message = v1::ConsumeRequest {
            topic: actor.topic.clone(),
            start: Some(v1::consume_request::Start::Position(
                v1::Position::Earliest.into(),
            )),
            ..v1::ConsumeRequest::default()
        };
        let mut posing = Request::new(message.clone());
        let node = quorate_wire::encode_forwarded_login(&quorate_auth::Login::node());
        posing
            .metadata_mut()
            .insert_bin(quorate_wire::FORWARDED_LOGIN, node);
        assert!(
            consumer
                .consume(posing)
                .await
                .unwrap_err()
                .message()
                .contains("only nodes")
        );
        let mut records = consumer.consume(message).await.unwrap().into_inner();
        records.message().await.unwrap();
        let user = actor.user.clone().unwrap();
        let (change, why) = match grant(&user, (Topic, Read)) {
            Change::AddAcl(acl) if number < 3 => (Change::RemoveAcl(acl), "may not "),
            _ => (Change::DeleteUser(user), "has ended"),
        };
        admin
            .alter_security([change], LockoutCheck::Enforce)
            .await
            .unwrap();
        let record = ProducerRecord::default();
        let ended = async {
            loop {
                admin
                    .produce_record(&actor.topic, None, &record)
                    .await
                    .unwrap();
                if let Err(status) = records.message().await {
                    return status;
                }
            }
        };
        let status = timeout(PATIENCE, ended).await.unwrap();
        assert!(status.message().contains(why), "{status}");
    }
    assert!(cluster.logs().contains("only nodes may send"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_fails_when_it_loses_its_right() {
    let (cluster, actors) = start(1, vec![vec![(Topic, Write)]]).await;
    let actor = &actors[2];
    let producer = client_of(&cluster, actor).producer(ProducerOptions::default());
    let send = async || {
        producer
            .send(&actor.topic, ProducerRecord::default())
            .await?
            .wait()
            .await
    };
    send().await.unwrap();
    let Change::AddAcl(acl) = grant(actor.user.as_ref().unwrap(), (Topic, Write)) else {
        unreachable!("it grants a right");
    };
    cluster
        .client()
        .alter_security([Change::RemoveAcl(acl)], LockoutCheck::Enforce)
        .await
        .unwrap();
    for _ in 0..5 {
        let error = timeout(PATIENCE, send()).await.unwrap().unwrap_err();
        assert!(error.to_string().contains(" may not "), "{error}");
    }
}

/// SEC-20.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_without_a_login_take_few_places() {
    let (cluster, actors) = start(1, Vec::new()).await;
    let channel = client_of(&cluster, &actors[0])
        .connect(&cluster.addresses[0], PATIENCE)
        .await
        .unwrap();
    let without_end = (0..100).map(async |_| {
        let mut client = Grpc::new(channel.clone());
        client.ready().await.unwrap();
        let path = "/quorate.v1.Cluster/Describe".parse().unwrap();
        client
            .streaming(Request::new(stream::pending()), path, RawCodec)
            .await
            .map(drop)
    });
    let mut calls: stream::FuturesUnordered<_> = without_end.collect();
    let first = calls.next().await.unwrap().unwrap_err();
    assert!(first.message().contains("unauthenticated calls"), "{first}");
    cluster.client().list_topics().await.unwrap();
}
