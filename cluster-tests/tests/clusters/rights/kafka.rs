//! Every version of every API that ApiVersions lists.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use cluster_tests::hostile::batch;
use futures::future::join_all;
use kafka_protocol::messages::{self as m, ApiKey, BrokerId, GroupId, TopicName};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use quorate_auth::Operation::{
    Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write,
};
use quorate_auth::ResourceType::{Cluster, Group, Topic, TransactionalId};
use quorate_record::Compression;
use quorate_types::Endpoint;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use uuid::Uuid;

use super::{Actor, PASSWORD, assert_none, sets_of_rights, start};

/// The error codes for a topic, a group, the cluster and a transactional id.
const REFUSALS: [i16; 4] = [29, 30, 31, 53];

/// A message with some fields. Those that a version lacks must be left at their defaults.
macro_rules! with {
    ($message:ty { $($field:ident: $value:expr),* }) => {{
        #[allow(unused_mut, reason = "some messages get no fields")]
        let mut message = <$message>::default();
        $(message.$field = $value.into();)*
        message
    }};
}

pub fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// The value from a version on, and the default before.
fn since<T: Default>(is_there: bool, value: T) -> T {
    if is_there { value } else { T::default() }
}

/// An actor's connection, and what it has found.
struct Probe<'a> {
    actor: &'a Actor,
    /// An actor that may read all topics and groups.
    reader: &'a Actor,
    node: &'a Endpoint,
    stream: Option<TcpStream>,
    version: i16,
    tried: BTreeSet<(i16, i16)>,
    wrong: Vec<String>,
}

/// The response without its size, or `None` if the node has closed the connection.
async fn exchange(stream: &mut TcpStream, request: &[u8]) -> Option<Bytes> {
    let frame = [&(request.len() as u32).to_be_bytes()[..], request].concat();
    stream.write_all(&frame).await.ok()?;
    let mut response = vec![0; stream.read_u32().await.ok()? as usize];
    stream.read_exact(&mut response).await.ok()?;
    Some(response.into())
}

pub async fn call<R: Request>(
    stream: &mut TcpStream,
    version: i16,
    request: &R,
) -> Option<R::Response> {
    let mut bytes = BytesMut::new();
    let header = with!(m::RequestHeader {
        request_api_key: R::KEY,
        request_api_version: version
    });
    header
        .encode(&mut bytes, R::header_version(version))
        .unwrap();
    request
        .encode(&mut bytes, version)
        .unwrap_or_else(|why| panic!("API {} version {version}: {why}", R::KEY));
    let mut response = exchange(stream, &bytes).await?;
    m::ResponseHeader::decode(&mut response, R::Response::header_version(version)).unwrap();
    Some(R::Response::decode(&mut response, version).unwrap())
}

async fn connect(node: &Endpoint, actor: &Actor) -> TcpStream {
    let mut stream = TcpStream::connect(node.to_string()).await.unwrap();
    if let Some(user) = &actor.user {
        call(
            &mut stream,
            1,
            &with!(m::SaslHandshakeRequest {
                mechanism: text("PLAIN")
            }),
        )
        .await
        .unwrap();
        let login = with!(m::SaslAuthenticateRequest {
            auth_bytes: format!("\0{user}\0{PASSWORD}")
        });
        assert_eq!(call(&mut stream, 2, &login).await.unwrap().error_code, 0);
    }
    stream
}

impl Probe<'_> {
    async fn connected(&mut self) -> TcpStream {
        // SEC-20: a connection of a caller without any right ends after 10 s, and all requests may take longer.
        if let Some(open) = self.stream.take()
            && !self.actor.rights.is_empty()
        {
            return open;
        }
        connect(self.node, self.actor).await
    }

    fn note(&mut self, key: i16, verdicts: (bool, bool), answer: &str) {
        self.tried.insert((key, self.version));
        let call = format!(
            "{:?} version {}",
            ApiKey::try_from(key).unwrap(),
            self.version
        );
        self.wrong.extend(self.actor.judge(&call, verdicts, answer));
    }

    /// Sends a request whose answer must name `item` if it is allowed, and must not otherwise.
    async fn list<R: Request<Response: std::fmt::Debug>>(
        &mut self,
        request: R,
        item: &str,
        is_allowed: bool,
    ) {
        let mut stream = self.connected().await;
        let response = call(&mut stream, self.version, &request).await;
        // CreateTopics succeeds for a caller that may not see the new topic's settings.
        let shown = format!("{response:?}")
            .replace(" }", ", }")
            .replace("topic_config_error_code", "settings");
        let is_refused = REFUSALS
            .iter()
            .any(|code| shown.contains(&format!("error_code: {code},")));
        self.stream = response.map(|_| stream);
        let is_served = self.stream.is_some() && !is_refused && shown.contains(item);
        self.note(R::KEY, (is_allowed, is_served), &shown);
    }

    async fn ask<R: Request<Response: std::fmt::Debug>>(&mut self, request: R, is_allowed: bool) {
        self.list(request, "", is_allowed).await;
    }

    /// Tries a version from before Kafka 1.0, which the library cannot write. Returns false if it is not one.
    #[rustfmt::skip]
    async fn old(&mut self, key: ApiKey) -> bool {
        let (actor, version) = (self.actor, self.version);
        let string = |it: &str| [&(it.len() as i16).to_be_bytes()[..], it.as_bytes()].concat();
        let (topic, group, one, zeros) = (string(&actor.topic), string(&actor.group), 1i32.to_be_bytes(), [0; 18]);
        let partition = [&one[..], &topic, &one, &zeros[..4]].concat();
        let (none, reads) = ([255; 8], actor.has(Topic, Read));
        let commits = reads && actor.has(Group, Read);
        // The request, where the response has its error code, and whether the request is allowed.
        let (parts, at, is_allowed): (Vec<&[u8]>, _, _) = match (key, version) {
            (ApiKey::Produce, ..3) => (vec![&[0, 1], &one, &partition, &zeros[..4]], partition.len(), actor.has(Topic, Write)),
            (ApiKey::Fetch, ..4) => {
                let limits = &zeros[..if version == 3 { 12 } else { 8 }];
                (vec![&none[..4], limits, &partition, &zeros[..8], &one], partition.len() + since(version > 0, 4), reads)
            }
            (ApiKey::ListOffsets, 0) => (vec![&none[..4], &partition, &none, &one], partition.len(), actor.has(Topic, Describe)),
            (ApiKey::OffsetCommit, 0) => (vec![&group, &partition, &zeros[..10]], partition.len(), commits),
            (ApiKey::OffsetCommit, 1) => (vec![&group, &none[..4], &zeros[..2], &partition, &zeros], partition.len(), commits),
            (ApiKey::OffsetFetch, 0) => (vec![&group, &partition], partition.len() + 10, actor.has(Topic, Describe) && actor.has(Group, Describe)),
            (ApiKey::CreateTopics, ..2) => (vec![&one, &topic, &one, &[0, 1], &zeros[..12 + since(version > 0, 1)]], 4 + topic.len(), actor.may_create()),
            (ApiKey::DeleteTopics, 0) => (vec![&one, b"\0\x08rights-0", &one], 14, actor.has(Topic, Describe)),
            _ => return false,
        };
        let mut request = Vec::new();
        request.put_i16(key as i16);
        request.put_i16(version);
        request.put_slice(&zeros[..6]);
        request.extend(parts.concat());
        let mut stream = self.connected().await;
        let response = exchange(&mut stream, &request).await;
        let code = response.as_ref().map(|bytes| i16::from_be_bytes([bytes[4 + at], bytes[5 + at]]));
        self.stream = code.map(|_| stream);
        self.note(key as i16, (is_allowed, code.is_some_and(|it| !REFUSALS.contains(&it))), &format!("{response:?}"));
        true
    }

    #[rustfmt::skip]
    async fn records(&mut self, key: ApiKey) {
        let (actor, version) = (self.actor, self.version);
        let (may, name) = (|operation| actor.has(Topic, operation), || TopicName(text(&actor.topic)));
        let id = since(version >= 13, Uuid::from_slice(&actor.topic_id).unwrap());
        match key {
            ApiKey::Produce => {
                let data = with!(m::produce_request::PartitionProduceData { records: batch(Compression::None, 1, &[b"a"]).bytes().clone() });
                let topic = with!(m::produce_request::TopicProduceData { name: since(version < 13, name()), topic_id: id, partition_data: [data] });
                self.ask(with!(m::ProduceRequest { acks: 1i16, timeout_ms: 5_000, topic_data: [topic] }), may(Write)).await;
            }
            ApiKey::Fetch => {
                let partitions = [with!(m::fetch_request::FetchPartition { partition_max_bytes: 100 })];
                let topic = with!(m::fetch_request::FetchTopic { topic: since(version < 13, name()), topic_id: id, partitions: partitions });
                self.list(with!(m::FetchRequest { topics: [topic] }), "marked-record", may(Read)).await;
            }
            ApiKey::ListOffsets => {
                let partitions = [with!(m::list_offsets_request::ListOffsetsPartition { timestamp: -1 })];
                let topic = with!(m::list_offsets_request::ListOffsetsTopic { name: name(), partitions: partitions });
                self.ask(with!(m::ListOffsetsRequest { replica_id: BrokerId(-1), topics: [topic] }), may(Describe)).await;
            }
            ApiKey::OffsetForLeaderEpoch => {
                let partitions = [with!(m::offset_for_leader_epoch_request::OffsetForLeaderPartition {})];
                let topic = with!(m::offset_for_leader_epoch_request::OffsetForLeaderTopic { topic: name(), partitions: partitions });
                self.ask(with!(m::OffsetForLeaderEpochRequest { topics: [topic] }), may(Describe)).await;
            }
            ApiKey::DeleteRecords => {
                let partitions = [with!(m::delete_records_request::DeleteRecordsPartition {})];
                let topic = with!(m::delete_records_request::DeleteRecordsTopic { name: name(), partitions: partitions });
                self.ask(with!(m::DeleteRecordsRequest { topics: [topic] }), may(Delete)).await;
            }
            _ => self.transactions(key).await,
        }
    }

    #[rustfmt::skip]
    async fn transactions(&mut self, key: ApiKey) {
        let (actor, topic, group) = (self.actor, TopicName(text(&self.actor.topic)), GroupId(text(&self.actor.group)));
        let (may, name) = (|operation| actor.has(TransactionalId, operation), || m::TransactionalId(text(&actor.group)));
        let init = with!(m::InitProducerIdRequest { transactional_id: name(), transaction_timeout_ms: 60_000 });
        let (mut id, mut epoch) = (m::ProducerId(0), 0);
        if matches!(key, ApiKey::AddPartitionsToTxn | ApiKey::AddOffsetsToTxn | ApiKey::TxnOffsetCommit | ApiKey::EndTxn | ApiKey::ListTransactions) && may(Write) {
            let mut stream = self.connected().await;
            let given = call(&mut stream, 4, &init).await.unwrap();
            (id, epoch, self.stream) = (given.producer_id, given.producer_epoch, Some(stream));
        }
        let commits = may(Write) && actor.has(Group, Read);
        match key {
            ApiKey::InitProducerId => {
                self.ask(with!(m::InitProducerIdRequest { transactional_id: None }), actor.may_get_producer_id()).await;
                self.ask(init, may(Write)).await;
            }
            ApiKey::AddPartitionsToTxn => {
                let topics = [with!(m::add_partitions_to_txn_request::AddPartitionsToTxnTopic { name: topic, partitions: [0] })];
                let request = with!(m::AddPartitionsToTxnRequest { v3_and_below_transactional_id: name(), v3_and_below_producer_id: id, v3_and_below_producer_epoch: epoch, v3_and_below_topics: topics });
                self.ask(request, may(Write) && actor.has(Topic, Write)).await;
            }
            ApiKey::AddOffsetsToTxn => self.ask(with!(m::AddOffsetsToTxnRequest { transactional_id: name(), producer_id: id, producer_epoch: epoch, group_id: group }), commits).await,
            ApiKey::TxnOffsetCommit => {
                let partitions = [with!(m::txn_offset_commit_request::TxnOffsetCommitRequestPartition {})];
                let topics = [with!(m::txn_offset_commit_request::TxnOffsetCommitRequestTopic { name: topic, partitions: partitions })];
                let request = with!(m::TxnOffsetCommitRequest { transactional_id: name(), producer_id: id, producer_epoch: epoch, group_id: group, topics: topics });
                self.ask(request, commits && actor.has(Topic, Read)).await;
            }
            ApiKey::EndTxn => self.ask(with!(m::EndTxnRequest { transactional_id: name(), producer_id: id, producer_epoch: epoch }), may(Write)).await,
            ApiKey::WriteTxnMarkers => {
                let topics = [with!(m::write_txn_markers_request::WritableTxnMarkerTopic { name: topic, partition_indexes: [0] })];
                let marker = with!(m::write_txn_markers_request::WritableTxnMarker { topics: topics });
                self.ask(with!(m::WriteTxnMarkersRequest { markers: [marker] }), actor.has(Cluster, Alter)).await;
            }
            ApiKey::DescribeProducers => {
                let topics = [with!(m::describe_producers_request::TopicRequest { name: topic, partition_indexes: [0] })];
                self.ask(with!(m::DescribeProducersRequest { topics: topics }), actor.has(Topic, Read)).await;
            }
            ApiKey::DescribeTransactions => self.ask(with!(m::DescribeTransactionsRequest { transactional_ids: [name()] }), may(Describe)).await,
            ApiKey::ListTransactions => self.list(with!(m::ListTransactionsRequest {}), "rights-", may(Describe)).await,
            _ => self.topics(key).await,
        }
    }

    #[rustfmt::skip]
    async fn topics(&mut self, key: ApiKey) {
        let (actor, version) = (self.actor, self.version);
        let (may, name) = (|operation| actor.has(Topic, operation), || TopicName(text(&actor.topic)));
        let missing = || TopicName(text("rights-missing"));
        // A topic, then the broker.
        let resources = [(2i8, text(&actor.topic), Topic), (4, text("1"), Cluster), (32, text("rights-missing"), Group)];
        match key {
            ApiKey::Metadata => {
                let topics = vec![with!(m::metadata_request::MetadataRequestTopic { name: name() })];
                self.ask(with!(m::MetadataRequest { topics: topics }), may(Describe)).await;
                self.list(with!(m::MetadataRequest { topics: (version == 0).then(Vec::new) }), &actor.topic, may(Describe)).await;
            }
            ApiKey::DescribeTopicPartitions => {
                let topics = [with!(m::describe_topic_partitions_request::TopicRequest { name: name() })];
                self.ask(with!(m::DescribeTopicPartitionsRequest { topics: topics }), may(Describe)).await;
                self.list(with!(m::DescribeTopicPartitionsRequest {}), &actor.topic, may(Describe)).await;
            }
            ApiKey::CreateTopics => {
                let topic = with!(m::create_topics_request::CreatableTopic { name: name(), num_partitions: 1, replication_factor: 1i16 });
                self.ask(with!(m::CreateTopicsRequest { topics: [topic] }), actor.may_create()).await;
            }
            ApiKey::DeleteTopics => {
                let delete = |name: TopicName| {
                    let topics = since(version >= 6, vec![with!(m::delete_topics_request::DeleteTopicState { name: name.clone() })]);
                    with!(m::DeleteTopicsRequest { topics: topics, topic_names: since(version < 6, vec![name]) })
                };
                // Describe is enough to learn that there is nothing to delete.
                self.ask(delete(missing()), may(Describe)).await;
                if !may(Delete) {
                    self.ask(delete(name()), false).await;
                }
            }
            ApiKey::CreatePartitions => {
                let topic = with!(m::create_partitions_request::CreatePartitionsTopic { name: name(), count: 1, assignments: None });
                self.ask(with!(m::CreatePartitionsRequest { topics: [topic] }), may(Alter)).await;
            }
            ApiKey::DescribeConfigs => for (code, named, kind) in resources {
                let resource = with!(m::describe_configs_request::DescribeConfigsResource { resource_type: code, resource_name: named });
                self.ask(with!(m::DescribeConfigsRequest { resources: [resource] }), actor.has(kind, DescribeConfigs)).await;
            },
            ApiKey::AlterConfigs => for (code, named, kind) in resources {
                let resource = with!(m::alter_configs_request::AlterConfigsResource { resource_type: code, resource_name: named });
                self.ask(with!(m::AlterConfigsRequest { resources: [resource] }), actor.has(kind, AlterConfigs)).await;
            },
            ApiKey::IncrementalAlterConfigs => for (code, named, kind) in resources {
                let resource = with!(m::incremental_alter_configs_request::AlterConfigsResource { resource_type: code, resource_name: named });
                self.ask(with!(m::IncrementalAlterConfigsRequest { resources: [resource] }), actor.has(kind, AlterConfigs)).await;
            },
            _ => self.groups(key).await,
        }
    }

    #[rustfmt::skip]
    async fn groups(&mut self, key: ApiKey) {
        use m::offset_fetch_request as fetch;
        let (actor, version) = (self.actor, self.version);
        let (may, reads) = (|operation| actor.has(Group, operation), actor.has(Topic, Read));
        let (name, group, member) = (TopicName(text(&actor.topic)), || GroupId(text(&actor.group)), text("unknown"));
        let missing = GroupId(text("rights-missing"));
        let id = Uuid::from_slice(&actor.topic_id).unwrap();
        // From version 10 on, offset requests and their responses identify a topic by its ID.
        let offsets_topic = since(version < 10, name.clone());
        let offsets_id = since(version >= 10, id);
        let shown_topic = &if version >= 10 { id.to_string() } else { actor.topic.clone() };
        match key {
            ApiKey::FindCoordinator => {
                let (one, several) = (since(version < 4, group().0), since(version >= 4, vec![group().0]));
                self.ask(with!(m::FindCoordinatorRequest { key: one, coordinator_keys: several }), may(Describe)).await;
            }
            ApiKey::JoinGroup => {
                let protocols = [with!(m::join_group_request::JoinGroupRequestProtocol { name: text("range") })];
                let join = with!(m::JoinGroupRequest { group_id: group(), member_id: member, session_timeout_ms: 10_000, protocol_type: text("consumer"), protocols: protocols });
                self.ask(join, may(Read)).await;
            }
            ApiKey::SyncGroup => self.ask(with!(m::SyncGroupRequest { group_id: group(), member_id: member }), may(Read)).await,
            ApiKey::Heartbeat => self.ask(with!(m::HeartbeatRequest { group_id: group(), member_id: member }), may(Read)).await,
            ApiKey::LeaveGroup => {
                let members = since(version >= 3, vec![with!(m::leave_group_request::MemberIdentity { member_id: member.clone() })]);
                self.ask(with!(m::LeaveGroupRequest { group_id: group(), member_id: since(version < 3, member), members: members }), may(Read)).await;
            }
            ApiKey::OffsetCommit => {
                let partitions = [with!(m::offset_commit_request::OffsetCommitRequestPartition {})];
                let topic = with!(m::offset_commit_request::OffsetCommitRequestTopic { name: offsets_topic, topic_id: offsets_id, partitions: partitions });
                self.ask(with!(m::OffsetCommitRequest { group_id: group(), topics: [topic] }), may(Read) && reads).await;
            }
            ApiKey::OffsetFetch => {
                let old = vec![with!(fetch::OffsetFetchRequestTopic { name: name, partition_indexes: [0] })];
                let new = vec![with!(fetch::OffsetFetchRequestTopics { name: offsets_topic, topic_id: offsets_id, partition_indexes: [0] })];
                for is_named in [true, version < 2] {
                    let request = match version {
                        ..8 => with!(m::OffsetFetchRequest { group_id: group(), topics: is_named.then(|| old.clone()) }),
                        _ => with!(m::OffsetFetchRequest { groups: [with!(fetch::OffsetFetchRequestGroup { group_id: group(), topics: is_named.then(|| new.clone()) })] }),
                    };
                    self.list(request, shown_topic, may(Describe) && actor.has(Topic, Describe)).await;
                }
            }
            ApiKey::OffsetDelete => {
                let partitions = [with!(m::offset_delete_request::OffsetDeleteRequestPartition {})];
                let topic = with!(m::offset_delete_request::OffsetDeleteRequestTopic { name: name, partitions: partitions });
                self.ask(with!(m::OffsetDeleteRequest { group_id: group(), topics: [topic] }), may(Delete) && reads).await;
            }
            ApiKey::ListGroups => self.list(with!(m::ListGroupsRequest {}), &actor.group, may(Describe) || actor.has(Cluster, Describe)).await,
            ApiKey::DeleteGroups => self.ask(with!(m::DeleteGroupsRequest { groups_names: [missing] }), may(Delete)).await,
            _ => self.consumer_groups(key).await,
        }
    }

    /// The APIs whose responses contain the topics of a group whose partitions the coordinator assigns.
    #[rustfmt::skip]
    async fn consumer_groups(&mut self, key: ApiKey) {
        let (actor, version) = (self.actor, self.version);
        let id = Uuid::from_slice(&actor.topic_id).unwrap().to_string();
        let group = |purpose: &str| GroupId(text(&format!("{}-{purpose}-{key:?}-{version}", actor.group)));
        let join = |purpose| with!(m::ConsumerGroupHeartbeatRequest { group_id: group(purpose), member_id: text("member"), rebalance_timeout_ms: 60_000 });
        let join_by_name = join("named").with_subscribed_topic_names(Some(vec![TopicName(text(&actor.topic))]));
        if matches!(key, ApiKey::DescribeGroups | ApiKey::ConsumerGroupDescribe) {
            let mut stream = connect(self.node, self.reader).await;
            assert_eq!(call(&mut stream, 1, &join_by_name).await.unwrap().error_code, 0);
        }

        let (joins, describes) = (actor.has(Group, Read), actor.has(Group, Describe));
        let (subscribes, sees_topic) = (joins && actor.has(Topic, Describe), describes && actor.has(Topic, Describe));
        match key {
            ApiKey::ConsumerGroupHeartbeat => {
                self.ask(join("nothing").with_subscribed_topic_names(Some(Vec::new())), joins).await;
                self.ask(join_by_name, subscribes).await;
                if version >= 1 {
                    self.list(join("pattern").with_subscribed_topic_regex(Some(text(&actor.topic))), &id, subscribes).await;
                }
            }
            ApiKey::ConsumerGroupDescribe => for item in ["", &actor.topic, &id] {
                self.list(with!(m::ConsumerGroupDescribeRequest { group_ids: [group("named")] }), item, sees_topic).await;
            },
            ApiKey::DescribeGroups => for (item, is_allowed) in [("", describes), (actor.topic.as_str(), sees_topic)] {
                self.list(with!(m::DescribeGroupsRequest { groups: [group("named")] }), item, is_allowed).await;
            },
            _ => self.queues(key).await,
        }
    }

    #[rustfmt::skip]
    async fn queues(&mut self, key: ApiKey) {
        use m::{alter_share_group_offsets_request as alter, describe_share_group_offsets_request as describe, share_acknowledge_request as acknowledge};
        let (actor, version) = (self.actor, self.version);
        let (name, id) = (|| TopicName(text(&actor.topic)), Uuid::from_slice(&actor.topic_id).unwrap());
        let group = || GroupId(text(&format!("{}-{key:?}-{version}", actor.group)));
        let join = with!(m::ShareGroupHeartbeatRequest { group_id: group(), member_id: text("member"), subscribed_topic_names: vec![name()] });
        let topic = with!(alter::AlterShareGroupOffsetsRequestTopic { topic_name: name(), partitions: [with!(alter::AlterShareGroupOffsetsRequestPartition {})] });
        let reset = with!(m::AlterShareGroupOffsetsRequest { group_id: group(), topics: [topic] });
        let topic = with!(m::share_fetch_request::FetchTopic { topic_id: id, partitions: [with!(m::share_fetch_request::FetchPartition {})] });
        let fetch = with!(m::ShareFetchRequest { group_id: group(), member_id: text("member"), max_wait_ms: 5_000, min_bytes: 1, max_records: 1, batch_size: 1, topics: [topic] });

        // The queue starts at the topic's first record. A member makes the group a queue, but would prevent a deletion.
        if matches!(key, ApiKey::ShareGroupDescribe | ApiKey::ShareFetch | ApiKey::ShareAcknowledge | ApiKey::DescribeShareGroupOffsets | ApiKey::DeleteShareGroupOffsets) {
            let mut stream = connect(self.node, self.reader).await;
            assert_eq!(call(&mut stream, 0, &reset).await.unwrap().error_code, 0);
            if key != ApiKey::DeleteShareGroupOffsets {
                assert_eq!(call(&mut stream, 1, &join).await.unwrap().error_code, 0);
            }
        }

        let (describes, reads_topic) = (actor.has(Group, Describe), actor.has(Topic, Read));
        let (reads, sees_topic) = (actor.has(Group, Read) && reads_topic, describes && actor.has(Topic, Describe));
        match key {
            ApiKey::ShareGroupHeartbeat => self.ask(join, actor.has(Group, Read) && actor.has(Topic, Describe)).await,
            ApiKey::ShareGroupDescribe => for item in ["", &actor.topic, &id.to_string()] {
                self.list(with!(m::ShareGroupDescribeRequest { group_ids: [group()] }), item, sees_topic).await;
            },
            ApiKey::ShareFetch => self.list(fetch, "marked-record", reads).await,
            ApiKey::ShareAcknowledge => {
                let mut stream = self.connected().await;
                self.stream = call(&mut stream, version, &fetch).await.map(|_| stream);
                let batches = [with!(acknowledge::AcknowledgementBatch { acknowledge_types: [1i8] })];
                let topic = with!(acknowledge::AcknowledgeTopic { topic_id: id, partitions: [with!(acknowledge::AcknowledgePartition { acknowledgement_batches: batches })] });
                self.ask(with!(m::ShareAcknowledgeRequest { group_id: group(), member_id: text("member"), share_session_epoch: 1, topics: [topic] }), reads).await;
            }
            ApiKey::DescribeShareGroupOffsets => for is_named in [true, false] {
                let topics = vec![with!(describe::DescribeShareGroupOffsetsRequestTopic { topic_name: name(), partitions: [0] })];
                let groups = [with!(describe::DescribeShareGroupOffsetsRequestGroup { group_id: group(), topics: is_named.then_some(topics) })];
                self.list(with!(m::DescribeShareGroupOffsetsRequest { groups: groups }), &actor.topic, sees_topic).await;
            },
            ApiKey::AlterShareGroupOffsets => self.ask(reset, reads).await,
            ApiKey::DeleteShareGroupOffsets => {
                let topics = [with!(m::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic { topic_name: name() })];
                self.ask(with!(m::DeleteShareGroupOffsetsRequest { group_id: group(), topics: topics }), actor.has(Group, Delete) && reads_topic).await;
            }
            _ => self.cluster(key).await,
        }
    }

    #[rustfmt::skip]
    async fn cluster(&mut self, key: ApiKey) {
        let (actor, other) = (self.actor, || text("User:other"));
        let may = |operation| actor.has(Cluster, operation);
        match key {
            ApiKey::ApiVersions => self.ask(with!(m::ApiVersionsRequest {}), true).await,
            ApiKey::DescribeCluster => self.ask(with!(m::DescribeClusterRequest {}), true).await,
            ApiKey::SaslHandshake => self.ask(with!(m::SaslHandshakeRequest { mechanism: text("GSSAPI") }), true).await,
            ApiKey::SaslAuthenticate => {
                self.ask(with!(m::SaslAuthenticateRequest {}), true).await;
                self.stream = None;
            }
            ApiKey::DescribeAcls => self.ask(with!(m::DescribeAclsRequest { resource_type_filter: 1i8, pattern_type_filter: 1i8, operation: 1i8, permission_type: 1i8 }), may(Describe)).await,
            ApiKey::CreateAcls => {
                let acl = with!(m::create_acls_request::AclCreation { resource_type: 2i8, resource_name: text("t"), principal: other(), host: text("*"), operation: 3i8, permission_type: 3i8 });
                self.ask(with!(m::CreateAclsRequest { creations: [acl] }), may(Alter)).await;
            }
            ApiKey::DeleteAcls => {
                let filter = with!(m::delete_acls_request::DeleteAclsFilter { resource_type_filter: 1i8, principal_filter: other(), operation: 1i8, permission_type: 1i8 });
                self.ask(with!(m::DeleteAclsRequest { filters: [filter] }), may(Alter)).await;
            }
            ApiKey::DescribeLogDirs => self.list(with!(m::DescribeLogDirsRequest { topics: None }), &actor.topic, may(Describe)).await,
            ApiKey::AlterReplicaLogDirs => {
                let topics = [with!(m::alter_replica_log_dirs_request::AlterReplicaLogDirTopic { name: TopicName(text(&actor.topic)), partitions: [0] })];
                let dirs = [with!(m::alter_replica_log_dirs_request::AlterReplicaLogDir { topics: topics })];
                self.ask(with!(m::AlterReplicaLogDirsRequest { dirs: dirs }), may(Alter)).await;
            }
            ApiKey::ElectLeaders => {
                let topics = vec![with!(m::elect_leaders_request::TopicPartitions { topic: TopicName(text(&actor.topic)), partitions: [0] })];
                self.ask(with!(m::ElectLeadersRequest { topic_partitions: topics }), may(Alter)).await;
            }
            ApiKey::AlterPartitionReassignments => self.ask(with!(m::AlterPartitionReassignmentsRequest {}), may(Alter)).await,
            ApiKey::ListPartitionReassignments => self.ask(with!(m::ListPartitionReassignmentsRequest {}), may(Describe)).await,
            ApiKey::DescribeClientQuotas => self.ask(with!(m::DescribeClientQuotasRequest {}), may(DescribeConfigs)).await,
            ApiKey::AlterClientQuotas => {
                use m::alter_client_quotas_request::{EntityData, EntryData, OpData};
                let entity = [with!(EntityData { entity_type: text("user"), entity_name: text("other") })];
                let entry = with!(EntryData { entity: entity, ops: [with!(OpData { key: text("producer_byte_rate"), remove: true })] });
                self.ask(with!(m::AlterClientQuotasRequest { entries: [entry] }), may(AlterConfigs)).await;
            }
            ApiKey::DescribeUserScramCredentials => self.ask(with!(m::DescribeUserScramCredentialsRequest {}), may(Describe)).await,
            ApiKey::AlterUserScramCredentials => for (user, is_allowed) in [("other", may(Alter)), ("admin", false)] {
                let deletion = with!(m::alter_user_scram_credentials_request::ScramCredentialDeletion { name: text(user), mechanism: 1i8 });
                self.ask(with!(m::AlterUserScramCredentialsRequest { deletions: [deletion] }), is_allowed).await;
            },
            ApiKey::DescribeQuorum => self.ask(with!(m::DescribeQuorumRequest {}), may(Describe)).await,
            ApiKey::ListConfigResources => self.ask(with!(m::ListConfigResourcesRequest {}), may(DescribeConfigs)).await,
            _ => panic!("{key:?} has no row"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_version_of_every_kafka_api_needs_its_right() {
    let (cluster, actors) = start(1, sets_of_rights()).await;
    let node = &cluster.addresses[0];
    let mut first = TcpStream::connect(node.to_string()).await.unwrap();
    let listed = call(&mut first, 0, &m::ApiVersionsRequest::default())
        .await
        .unwrap()
        .api_keys;
    let each = listed
        .iter()
        .flat_map(|api| (api.min_version..=api.max_version).map(|version| (api.api_key, version)));
    let all: BTreeSet<(i16, i16)> = each.collect();
    let may_consume = |actor: &&Actor| actor.has(Topic, Read) && actor.has(Group, Read);
    let reader = actors.iter().find(may_consume).unwrap();
    let tried = actors.iter().map(async |actor| {
        let mut probe = Probe {
            actor,
            reader,
            node,
            stream: None,
            version: 0,
            tried: BTreeSet::new(),
            wrong: Vec::new(),
        };
        for (number, version) in &all {
            probe.version = *version;
            let key = ApiKey::try_from(*number).unwrap();
            if !probe.old(key).await {
                Box::pin(probe.records(key)).await;
            }
        }
        assert_eq!(probe.tried, all);
        probe.wrong
    });
    assert_none(&cluster, join_all(tried).await);
}
