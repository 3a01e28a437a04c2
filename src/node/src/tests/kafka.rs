//! Every version of every API of the Kafka port, with requests and responses of another implementation of the
//! protocol.

mod acls;
mod admin;
mod bounds;
mod commits;
mod connections;
mod consumer_protocol;
mod exactly_once;
pub(crate) mod groups;
pub(crate) mod logins;
mod members;
mod old_versions;
pub(crate) mod produce;
mod queues;
mod racks;
mod reads;
mod restarts;
mod security;
mod tools;
mod topics;
mod transactions;

use std::collections::BTreeSet;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_delete_request::{
    OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use quorate_config::{KafkaListener, NodeSettings};
use quorate_record::{BatchBuilder, Compression};
use quorate_types::{Endpoint, ErrorCode, Timestamp};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::tests::kafka::consumer_protocol::consumer_protocol;
use crate::tests::kafka::old_versions::OLD_VERSIONS;
use crate::tests::kafka::queues::{NEWER_VERSIONS, queues};
use crate::tests::kafka::security::{login_out_of_order, security};
use crate::tests::kafka::tools::tools;
use crate::tests::kafka::topics::{chosen_replicas, settings, settings_of_other_clusters};
use crate::tests::kafka::transactions::transactions;
use crate::tests::{
    DEADLINE, Running, create_of, eventually, plan, reserve_port, start_with, stop,
};

/// A Kafka client that notes the API versions that it has used.
pub(crate) struct KafkaClient {
    pub(crate) stream: TcpStream,
    pub(crate) client_id: String,
    pub(crate) correlation: i32,
    used: BTreeSet<(i16, i16)>,
}

impl KafkaClient {
    pub(crate) async fn connect(at: &Endpoint) -> Self {
        let connect = async || {
            let stream = TcpStream::connect((&*at.host, at.port)).await;
            stream.map_err(|error| error.to_string())
        };
        let stream = eventually("the Kafka port is open", connect).await;
        // Otherwise each request would wait 40 ms for the acknowledgment of its size.
        stream.set_nodelay(true).unwrap();
        Self {
            stream,
            client_id: "a test".to_owned(),
            correlation: 0,
            used: BTreeSet::new(),
        }
    }

    pub(crate) async fn send<R: Request>(&mut self, version: i16, request: &R) {
        let mut body = BytesMut::new();
        request.encode(&mut body, version).unwrap();
        self.send_body::<R>(version, &body).await;
    }

    /// Sends a request that is already encoded, except for its header.
    pub(crate) async fn send_body<R: Request>(&mut self, version: i16, body: &[u8]) {
        self.correlation += 1;
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation)
            .with_client_id(Some(text(&self.client_id)));
        let mut bytes = BytesMut::new();
        header
            .encode(&mut bytes, R::header_version(version))
            .unwrap();
        bytes.extend_from_slice(body);
        let size = i32::try_from(bytes.len()).unwrap();
        self.stream.write_i32(size).await.unwrap();
        self.stream.write_all(&bytes).await.unwrap();
        self.used.insert((R::KEY, version));
    }

    /// Reads the next response and checks that it answers request number `correlation` of this connection.
    pub(crate) async fn receive<R: Request>(
        &mut self,
        version: i16,
        correlation: i32,
    ) -> R::Response {
        let receive = async {
            let size = self.stream.read_i32().await?;
            let mut bytes = vec![0; usize::try_from(size).unwrap()];
            self.stream.read_exact(&mut bytes).await?;
            std::io::Result::Ok(Bytes::from(bytes))
        };
        let received = timeout(DEADLINE, receive).await.unwrap();
        let mut bytes = received.unwrap_or_else(|error| {
            panic!("API {} version {version} got no response: {error}", R::KEY)
        });
        let header = ResponseHeader::decode(&mut bytes, R::Response::header_version(version));
        assert_eq!(header.unwrap().correlation_id, correlation);
        let response = R::Response::decode(&mut bytes, version).unwrap();
        assert!(!bytes.has_remaining(), "API {} version {version}", R::KEY);
        response
    }

    pub(crate) async fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.send(version, request).await;
        self.receive::<R>(version, self.correlation).await
    }
}

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

pub(crate) fn name(name: &str) -> TopicName {
    text(name).into()
}

pub(crate) fn listener(at: &Endpoint) -> KafkaListener {
    KafkaListener {
        name: "kafka".into(),
        listen: at.clone(),
        advertise: at.clone(),
    }
}

/// One node with a listener for Kafka clients, and topic `t` with one partition. Returns the topic's id.
pub(crate) async fn start_kafka(root: &std::path::Path) -> (Vec<Running>, Endpoint, uuid::Uuid) {
    start_kafka_with(root, |_| {}).await
}

pub(crate) async fn start_kafka_with(
    root: &std::path::Path,
    change: impl Fn(&mut NodeSettings),
) -> (Vec<Running>, Endpoint, uuid::Uuid) {
    let plan = plan(1);
    let (reserved, at) = reserve_port(&quorate_net::loopback_host(21));
    drop(reserved);
    let running = start_with(&plan, root, |settings| {
        settings.kafka_listeners = vec![listener(&at)];
        settings.default_replication_factor = 1;
        settings.auto_create_topics = true;
        change(settings);
    })
    .await;
    let topic = eventually("a topic", || create_of(&plan[0].1, 1, 1)).await;
    let id = uuid::Uuid::from_slice(&topic.topic_id).unwrap();
    eventually("its leader is ready", async || {
        let mut client = KafkaClient::connect(&at).await;
        let fetched = client.call(12, &fetch(12, id, 0)).await;
        match fetched.responses[0].partitions[0].error_code {
            0 => Ok(()),
            code => Err(format!("error {code}")),
        }
    })
    .await;
    (running, at, id)
}

pub(crate) fn batch(values: &[&[u8]]) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    for (time, value) in (1..).zip(values) {
        builder.push(Timestamp::from_millis(time), None, Some(value), &[]);
    }
    builder.build().bytes().clone()
}

pub(crate) fn produce(version: i16, id: uuid::Uuid, records: Bytes) -> ProduceRequest {
    let data = PartitionProduceData::default().with_records(Some(records));
    let unnamed = TopicProduceData::default().with_partition_data(vec![data]);
    let topic = match version {
        13.. => unnamed.with_topic_id(id),
        _ => unnamed.with_name(name("t")),
    };
    ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(10_000)
        .with_topic_data(vec![topic])
}

pub(crate) fn fetch(version: i16, id: uuid::Uuid, offset: i64) -> FetchRequest {
    let partition = FetchPartition::default()
        .with_fetch_offset(offset)
        .with_partition_max_bytes(1 << 20);
    let unnamed = FetchTopic::default().with_partitions(vec![partition]);
    let topic = match version {
        13.. => unnamed.with_topic_id(id),
        _ => unnamed.with_topic(name("t")),
    };
    FetchRequest::default()
        .with_max_wait_ms(100)
        .with_min_bytes(1)
        .with_max_bytes(1 << 20)
        .with_session_epoch(if version >= 7 { -1 } else { 0 })
        .with_topics(vec![topic])
}

async fn records(client: &mut KafkaClient, id: uuid::Uuid) {
    let mut end = 0;
    for version in 3..=13 {
        let request = produce(version, id, batch(&[b"a", b"b"]));
        let produced = client.call(version, &request).await;
        let answer = &produced.responses[0].partition_responses[0];
        assert_eq!(
            (answer.error_code, answer.base_offset),
            (0, end),
            "version {version}"
        );
        end += 2;
    }
    for version in 4..=18 {
        let fetched = client.call(version, &fetch(version, id, 2)).await;
        let answer = &fetched.responses[0].partitions[0];
        assert_eq!(
            (answer.error_code, answer.high_watermark),
            (0, end),
            "version {version}"
        );
        let records = answer.records.as_ref().unwrap();
        assert_eq!(records.get_i64_at(0), 2, "version {version}");
        let beyond = client.call(version, &fetch(version, id, end + 1)).await;
        let code = beyond.responses[0].partitions[0].error_code;
        assert_eq!(code, ErrorCode::OffsetOutOfRange.number());
    }
    for version in 1..=10 {
        for (time, offset) in [(-1, end), (-2, 0), (2, 1), (3, -1)] {
            let partition = ListOffsetsPartition::default().with_timestamp(time);
            let topic = ListOffsetsTopic::default()
                .with_name(name("t"))
                .with_partitions(vec![partition]);
            let request = ListOffsetsRequest::default().with_topics(vec![topic]);
            let listed = client.call(version, &request).await;
            let answer = &listed.topics[0].partitions[0];
            assert_eq!(
                (answer.error_code, answer.offset),
                (0, offset),
                "{version}: {time}"
            );
        }
    }
    for version in 2..=4 {
        let partition = OffsetForLeaderPartition::default()
            .with_current_leader_epoch(-1)
            .with_leader_epoch(1_000);
        let topic = OffsetForLeaderTopic::default()
            .with_topic(name("t"))
            .with_partitions(vec![partition]);
        let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
        let described = client.call(version, &request).await;
        let answer = &described.topics[0].partitions[0];
        assert_eq!(
            (answer.error_code, answer.end_offset),
            (0, -1),
            "version {version}"
        );
    }
    for version in 0..=5 {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(None)
            .with_transaction_timeout_ms(1_000);
        let given = client.call(version, &request).await;
        assert_eq!((given.error_code, given.producer_epoch), (0, 0));
    }
}

trait At {
    fn get_i64_at(&self, at: usize) -> i64;
}

impl At for Bytes {
    fn get_i64_at(&self, at: usize) -> i64 {
        self.slice(at..).get_i64()
    }
}

async fn groups(client: &mut KafkaClient) {
    for version in 0..=6 {
        let request = match version {
            4.. => FindCoordinatorRequest::default().with_coordinator_keys(vec![text("g")]),
            _ => FindCoordinatorRequest::default().with_key(text("g")),
        };
        let found = client.call(version, &request).await;
        let node = match version {
            4.. => found.coordinators[0].node_id,
            _ => found.node_id,
        };
        assert_eq!(node, BrokerId(1), "version {version}");
    }
    for version in 2..=9 {
        let offset = i64::from(version);
        let partition = OffsetCommitRequestPartition::default()
            .with_committed_offset(offset)
            .with_committed_metadata(Some(text("note")));
        let topic = OffsetCommitRequestTopic::default()
            .with_name(name("t"))
            .with_partitions(vec![partition]);
        let request = OffsetCommitRequest::default()
            .with_group_id(text("g").into())
            .with_generation_id_or_member_epoch(-1)
            .with_topics(vec![topic]);
        let committed = client.call(version, &request).await;
        let code = committed.topics[0].partitions[0].error_code;
        assert_eq!(code, 0, "version {version}");
        let read = version.min(7);
        let topic = OffsetFetchRequestTopic::default()
            .with_name(name("t"))
            .with_partition_indexes(vec![0]);
        let request = OffsetFetchRequest::default()
            .with_group_id(text("g").into())
            .with_topics(Some(vec![topic]));
        let fetched = client.call(read, &request).await;
        let answer = &fetched.topics[0].partitions[0];
        assert_eq!((answer.error_code, answer.committed_offset), (0, offset));
        assert_eq!(answer.metadata, Some(text("note")));
    }
    let mut all = OffsetFetchRequest::default().with_group_id(text("g").into());
    all.topics = Some(Vec::new());
    client.call(1, &all).await;
    for version in 8..=9 {
        let topic = OffsetFetchRequestTopics::default()
            .with_name(name("t"))
            .with_partition_indexes(vec![0]);
        for topics in [Some(vec![topic]), None] {
            let group = OffsetFetchRequestGroup::default()
                .with_group_id(text("g").into())
                .with_topics(topics);
            let request = OffsetFetchRequest::default().with_groups(vec![group]);
            let fetched = client.call(version, &request).await;
            let answer = &fetched.groups[0].topics[0].partitions[0];
            assert_eq!((answer.error_code, answer.committed_offset), (0, 9));
        }
    }
}

/// A member joins, fetches its assignment and leaves, in each version of each request.
async fn members(client: &mut KafkaClient) {
    for version in 0..=9 {
        let id = || GroupId(text("members"));
        let protocol = JoinGroupRequestProtocol::default()
            .with_name(text("range"))
            .with_metadata(Bytes::from_static(b"says"));
        let join = JoinGroupRequest::default()
            .with_group_id(id())
            .with_session_timeout_ms(10_000)
            .with_rebalance_timeout_ms(if version == 0 { -1 } else { 10_000 })
            .with_protocol_type(text("consumer"))
            .with_protocols(vec![protocol]);
        let mut joined = client.call(version, &join).await;
        if version >= 4 {
            assert_eq!(joined.error_code, ErrorCode::MemberIdRequired.number());
            let rejoin = join.clone().with_member_id(joined.member_id.clone());
            joined = client.call(version, &rejoin).await;
        }
        assert_eq!(joined.error_code, 0, "version {version}");
        assert_eq!(joined.leader, joined.member_id);
        assert_eq!(&joined.members[0].metadata[..], b"says");
        let (member, generation) = (joined.member_id, joined.generation_id);
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(member.clone())
            .with_assignment(Bytes::from_static(b"all"));
        let sync = SyncGroupRequest::default()
            .with_group_id(id())
            .with_generation_id(generation)
            .with_member_id(member.clone())
            .with_assignments(vec![assignment]);
        let synced = client.call(version.min(5), &sync).await;
        assert_eq!(
            (synced.error_code, &synced.assignment[..]),
            (0, &b"all"[..])
        );
        let beat = HeartbeatRequest::default()
            .with_group_id(id())
            .with_generation_id(generation)
            .with_member_id(member.clone());
        assert_eq!(client.call(version.min(4), &beat).await.error_code, 0);
        let stale = beat.with_generation_id(generation - 1);
        let late = client.call(version.min(4), &stale).await;
        assert_eq!(late.error_code, ErrorCode::IllegalGeneration.number());
        describe_members(client, version, id()).await;
        let request = LeaveGroupRequest::default().with_group_id(id());
        let leave = match version {
            ..3 => request.with_member_id(member),
            _ => request.with_members(vec![MemberIdentity::default().with_member_id(member)]),
        };
        assert_eq!(client.call(version.min(5), &leave).await.error_code, 0);
    }
    let partition = OffsetDeleteRequestPartition::default();
    let topic = OffsetDeleteRequestTopic::default()
        .with_name(name("t"))
        .with_partitions(vec![partition]);
    let request = OffsetDeleteRequest::default()
        .with_group_id(GroupId(text("g")))
        .with_topics(vec![topic]);
    let deleted = client.call(0, &request).await;
    let answer = &deleted.topics[0].partitions[0];
    assert_eq!((deleted.error_code, answer.error_code), (0, 0));
}

/// Tools see a group with one member, and cannot delete it.
async fn describe_members(client: &mut KafkaClient, version: i16, id: GroupId) {
    let describe = DescribeGroupsRequest::default().with_groups(vec![id.clone()]);
    let described = client.call(version.min(6), &describe).await;
    let group = &described.groups[0];
    assert_eq!((&*group.group_state, group.members.len()), ("Stable", 1));
    let listed = client
        .call(version.min(5), &ListGroupsRequest::default())
        .await;
    assert!(listed.groups.iter().any(|group| group.group_id == id));
    let request = DeleteGroupsRequest::default().with_groups_names(vec![id.clone()]);
    let busy = client.call(version.min(2), &request).await;
    let code = busy.results[0].error_code;
    assert_eq!(code, ErrorCode::NonEmptyGroup.number());
}

async fn topics(client: &mut KafkaClient, id: uuid::Uuid) {
    for version in 0..=13 {
        let mut known = MetadataRequestTopic::default().with_name(Some(name("t")));
        if version >= 12 {
            known = MetadataRequestTopic::default()
                .with_topic_id(id)
                .with_name(None);
        }
        let unknown = MetadataRequestTopic::default().with_name(Some(name("missing")));
        let request = MetadataRequest::default()
            .with_topics(Some(vec![known, unknown]))
            .with_allow_auto_topic_creation(version < 4);
        if version < 4 {
            // Old clients always create what they ask for.
            continue;
        }
        let described = client.call(version, &request).await;
        let [known, unknown] = &described.topics[..] else {
            panic!("{described:?}");
        };
        assert_eq!(known.partitions[0].leader_id, BrokerId(1));
        assert_eq!(
            unknown.error_code,
            ErrorCode::UnknownTopicOrPartition.number()
        );
        assert_eq!(described.brokers.len(), 1);
    }
    for version in 0..=3 {
        let new = format!("new-{version}");
        let topic = MetadataRequestTopic::default().with_name(Some(name(&new)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let created = client.call(version, &request).await;
        assert_eq!(created.topics[0].partitions[0].leader_id, BrokerId(1));
        let all = MetadataRequest::default().with_topics((version == 0).then(Vec::new));
        let described = client.call(version, &all).await;
        assert_eq!(
            described.topics.len(),
            2 + usize::try_from(version).unwrap()
        );
    }
}

async fn changes(client: &mut KafkaClient) {
    for version in 2..=7 {
        let setting = CreatableTopicConfig::default()
            .with_name(text("cleanup.policy"))
            .with_value(Some(text("delete")));
        let topic = CreatableTopic::default()
            .with_name(name("c"))
            .with_num_partitions(2)
            .with_replication_factor(1)
            .with_configs(vec![setting]);
        let request = CreateTopicsRequest::default()
            .with_timeout_ms(10_000)
            .with_topics(vec![topic]);
        let created = client.call(version, &request).await;
        assert_eq!(created.topics[0].error_code, 0, "{created:?}");
        let again = client.call(version, &request).await;
        let code = again.topics[0].error_code;
        assert_eq!(code, ErrorCode::TopicAlreadyExists.number());
        let more = version.min(3);
        let topic = CreatePartitionsTopic::default()
            .with_name(name("c"))
            .with_count(3)
            .with_assignments(None);
        let request = CreatePartitionsRequest::default().with_topics(vec![topic]);
        let added = client.call(more, &request).await;
        assert_eq!(added.results[0].error_code, 0, "{added:?}");
        let fewer = client.call((version - 2) % 4, &request).await;
        let code = fewer.results[0].error_code;
        assert_eq!(code, ErrorCode::InvalidPartitions.number());
        let request = match version {
            6.. => {
                let state = DeleteTopicState::default().with_name(Some(name("c")));
                DeleteTopicsRequest::default().with_topics(vec![state])
            }
            _ => DeleteTopicsRequest::default().with_topic_names(vec![name("c")]),
        };
        let deleted = client.call(version.min(6), &request).await;
        assert_eq!(deleted.responses[0].error_code, 0, "{deleted:?}");
    }
    let missing = DeleteTopicsRequest::default().with_topic_names(vec![name("c")]);
    let refused = client.call(1, &missing).await;
    assert_ne!(refused.responses[0].error_code, 0);
}

/// Clients use each version that ApiVersions lists, so each must work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_listed_version_of_every_api_is_served() {
    let root = tempfile::tempdir().unwrap();
    let (running, at, id) = start_kafka(root.path()).await;
    let mut client = KafkaClient::connect(&at).await;
    records(&mut client, id).await;
    queues(&mut client, id).await;
    groups(&mut client).await;
    members(&mut client).await;
    consumer_protocol(&mut client, id).await;
    settings(&mut client).await;
    topics(&mut client, id).await;
    changes(&mut client).await;
    chosen_replicas(&mut client).await;
    settings_of_other_clusters(&mut client).await;
    tools(&mut client).await;
    security(&mut client).await;
    transactions(&mut client).await;
    for version in 0..=2 {
        let mut request = DescribeClusterRequest::default();
        request.include_fenced_brokers = version == 2;
        let described = client.call(version, &request).await;
        let broker = &described.brokers[0];
        let address = (&*broker.host, broker.port);
        assert_eq!(address, (&*at.host, i32::from(at.port)));
    }
    let request = DescribeTopicPartitionsRequest::default().with_response_partition_limit(1);
    let first = client.call(0, &request).await;
    assert_eq!(first.topics.len(), 1);
    let next = client.call(0, &request.with_cursor(cursor(&first))).await;
    assert_eq!(
        next.topics[0].name,
        first.next_cursor.map(|next| next.topic_name)
    );
    let mut listed = ApiVersionsResponse::default();
    for version in 0..=4 {
        let request = ApiVersionsRequest::default()
            .with_client_software_name(text("a-test"))
            .with_client_software_version(text("1"));
        listed = client.call(version, &request).await;
        let finalized = listed.finalized_features.iter();
        let features: Vec<_> = finalized
            .map(|feature| (&*feature.name, feature.max_version_level))
            .collect();
        // Version 3 is the first with features, and version 4 the first that allows a lowest level of 0.
        let expected = [
            ("metadata.version", 30),
            ("transaction.version", 2),
            ("group.version", 1),
            ("share.version", 1),
        ];
        let count = [0, 0, 0, 1, 4][version as usize];
        assert_eq!(features, expected[..count]);
    }
    login_out_of_order(&mut client).await;
    for api in &listed.api_keys {
        for version in api.min_version..=api.max_version {
            let key = (api.api_key, version);
            let is_tried = client.used.contains(&key)
                || OLD_VERSIONS.contains(&key)
                || NEWER_VERSIONS.contains(&key);
            assert!(is_tried, "{api:?} {version}");
        }
    }
    stop(running).await;
}

fn cursor(
    first: &DescribeTopicPartitionsResponse,
) -> Option<describe_topic_partitions_request::Cursor> {
    let next = first.next_cursor.as_ref()?;
    let cursor = describe_topic_partitions_request::Cursor::default();
    Some(
        cursor
            .with_topic_name(next.topic_name.clone())
            .with_partition_index(next.partition_index),
    )
}
