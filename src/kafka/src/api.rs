//! The request handlers, with one module for each API or family of APIs. A handler decodes the request, calls the
//! gateway (the node's protocol-independent API), and encodes the response.

mod admin;
pub(crate) mod api_versions;
mod describe_transactions;
mod fetch;
mod find_coordinator;
mod groups;
mod init_producer_id;
mod list_offsets;
mod metadata;
mod offset_for_leader_epoch;
pub(crate) mod produce;
mod queues;
pub(crate) mod security;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use quorate_gateway::TopicKey;
use quorate_metadata::CommittedPosition;
use quorate_types::{
    ErrorCode, GroupId, Isolation, LeaderEpoch, NodeId, Offset, RequestError, TopicId,
};

use crate::errors::{self, ApiFamily};
use crate::reader::{Decoded, Malformed, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::versions::ApiKey;

/// Dispatches a request to its handler. `closed` resolves when the client closes the connection.
///
/// Produce is not handled here, because its records are read directly from the connection.
pub(crate) async fn dispatch(
    session: &mut Session,
    key: ApiKey,
    version: i16,
    request: Reader<'_>,
    closed: impl Future<Output = ()>,
) -> Decoded<Body> {
    use ApiKey as K;

    match key {
        K::Produce => Err(Malformed {
            at: 0,
            what: "records cannot be read here",
        }),
        K::Fetch => fetch::handle(session, version, request).await,
        K::ListOffsets => list_offsets::handle(session, version, request).await,
        K::Metadata => metadata::handle(session, version, request).await,
        K::OffsetCommit => groups::offset_commit::handle(session, version, request).await,
        K::OffsetFetch => groups::offset_fetch::handle(session, version, request).await,
        K::FindCoordinator => find_coordinator::handle(session, version, request).await,
        K::JoinGroup => groups::classic::join(session, version, request, closed).await,
        K::SyncGroup => groups::classic::sync(session, version, request).await,
        K::Heartbeat => groups::classic::heartbeat(session, version, request).await,
        K::LeaveGroup => groups::classic::leave(session, version, request).await,
        K::ConsumerGroupHeartbeat => groups::consumer::heartbeat(session, version, request).await,
        K::ConsumerGroupDescribe => {
            groups::consumer_describe::handle(session, version, request).await
        }
        K::ListGroups => groups::list(session, version, request).await,
        K::DescribeGroups => groups::describe(session, version, request).await,
        K::DeleteGroups => groups::delete(session, version, request).await,
        K::OffsetDelete => groups::offset_delete::delete_offsets(session, version, request).await,
        K::ApiVersions => api_versions::handle(session, version, request),
        K::SaslHandshake => security::sasl::handshake(session, version, request),
        K::SaslAuthenticate => security::sasl::authenticate(session, version, request).await,
        K::CreateTopics => admin::create_topics::handle(session, version, request).await,
        K::DeleteTopics => admin::delete_topics::handle(session, version, request).await,
        K::DeleteRecords => admin::delete_records::handle(session, version, request).await,
        K::InitProducerId => init_producer_id::handle(session, version, request).await,
        K::OffsetForLeaderEpoch => offset_for_leader_epoch::handle(session, version, request).await,
        K::AddPartitionsToTxn => transactions::add_partitions(session, version, request).await,
        K::AddOffsetsToTxn => transactions::add_offsets(session, version, request).await,
        K::EndTxn => transactions::end(session, version, request).await,
        K::TxnOffsetCommit => {
            groups::offset_commit::in_transaction(session, version, request).await
        }
        K::WriteTxnMarkers => describe_transactions::write_markers(session, version, request).await,
        K::DescribeProducers => {
            describe_transactions::describe_producers(session, version, request).await
        }
        K::DescribeTransactions => describe_transactions::describe(session, version, request).await,
        K::ListTransactions => describe_transactions::list(session, version, request).await,
        K::DescribeAcls => security::acls::describe(session, version, request).await,
        K::CreateAcls => security::acls::create(session, version, request).await,
        K::DeleteAcls => security::acls::delete(session, version, request).await,
        K::DescribeConfigs => admin::describe_configs::handle(session, version, request).await,
        K::AlterConfigs => admin::alter_configs::handle_legacy(session, version, request).await,
        K::CreatePartitions => admin::create_partitions::handle(session, version, request).await,
        K::IncrementalAlterConfigs => {
            admin::alter_configs::handle_incremental(session, version, request).await
        }
        K::AlterReplicaLogDirs => admin::alter_log_dirs::handle(session, version, request).await,
        K::DescribeLogDirs => admin::describe_log_dirs::handle(session, version, request).await,
        K::ElectLeaders => admin::elect_leaders::handle(session, version, request).await,
        K::AlterPartitionReassignments => {
            admin::reassignments::alter(session, version, request).await
        }
        K::ListPartitionReassignments => {
            admin::reassignments::list(session, version, request).await
        }
        K::DescribeClientQuotas => {
            security::client_quotas::describe(session, version, request).await
        }
        K::AlterClientQuotas => security::client_quotas::alter(session, version, request).await,
        K::DescribeUserScramCredentials => {
            security::scram_users::describe(session, version, request).await
        }
        K::AlterUserScramCredentials => {
            security::scram_users::alter(session, version, request).await
        }
        K::DescribeQuorum => admin::describe_quorum::handle(session, version, request).await,
        K::DescribeCluster => admin::describe_cluster::handle(session, version, request),
        K::ListConfigResources => {
            admin::list_config_resources::handle(session, version, request).await
        }
        K::DescribeTopicPartitions => {
            admin::describe_topic_partitions::handle(session, version, request).await
        }
        K::ShareGroupHeartbeat => queues::heartbeat::handle(session, version, request).await,
        K::ShareGroupDescribe => queues::describe::handle(session, version, request).await,
        K::ShareFetch => queues::fetch::fetch(session, version, request, closed).await,
        K::ShareAcknowledge => queues::fetch::acknowledge(session, version, request).await,
        K::DescribeShareGroupOffsets => queues::offsets::describe(session, version, request).await,
        K::AlterShareGroupOffsets => queues::offsets::alter(session, version, request).await,
        K::DeleteShareGroupOffsets => queues::offsets::delete(session, version, request).await,
    }
}

/// Maximum number of items of a request that are processed concurrently.
const CONCURRENT_ITEMS: usize = 256;
/// Maximum number of errors per request that keep their message. A message is about a hundred times larger than the
/// item that caused it.
const MAX_ERROR_MESSAGES: usize = 1_000;
/// Maximum total size of a request's error messages. Many messages may quote the same long name, although that name
/// appears only once in the request.
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// Limits the error messages for the items of one request (SEC-34).
#[derive(Default)]
struct MessageBudget {
    errors: usize,
    used_bytes: usize,
}

impl MessageBudget {
    /// Clears the error's message once [`MAX_ERROR_MESSAGES`] or [`MAX_MESSAGE_BYTES`] is exceeded. The code is kept.
    fn limit<T>(&mut self, mut result: Result<T, RequestError>) -> Result<T, RequestError> {
        if let Err(error) = &mut result {
            self.errors += 1;
            if self.errors > MAX_ERROR_MESSAGES || self.used_bytes >= MAX_MESSAGE_BYTES {
                error.message = String::new();
            }
            self.used_bytes += error.message.len();
        }
        result
    }

    /// Collects the results of all items of a request, and applies the limits to them.
    fn collect<T>(
        results: impl Iterator<Item = Result<T, RequestError>>,
    ) -> Vec<Result<T, RequestError>> {
        let mut messages = Self::default();
        results.map(|result| messages.limit(result)).collect()
    }
}

/// Processes the items of a request concurrently, and returns the results in request order. Items that need to confirm
/// that this node's metadata is current can then share one round trip to the metadata quorum.
///
/// Box a large `T`, because the result of a failed item takes as much memory as that of a successful one (SEC-34).
async fn map_concurrently<'a, I, T, F: Future<Output = Result<T, RequestError>>>(
    items: &'a [I],
    work: impl Fn(&'a I) -> F,
) -> Vec<Result<T, RequestError>> {
    let mut results = Vec::with_capacity(items.len());
    let mut messages = MessageBudget::default();

    for items in items.chunks(CONCURRENT_ITEMS) {
        for result in join_all(items.iter().map(&work)).await {
            results.push(messages.limit(result));
        }
    }
    results
}

/// The topic names of a request, each with its partition indexes.
type TopicPartitions<'a> = Vec<(&'a str, Vec<i32>)>;

/// Reads the partitions that a request selects. `None` means all partitions.
fn requested_partitions<'a>(request: &mut Reader<'a>) -> Decoded<Option<TopicPartitions<'a>>> {
    request.nullable_structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))
}

/// Removes duplicate names, so that repeating a name does not make the response larger (SEC-34).
fn distinct(mut names: Vec<&str>) -> Vec<&str> {
    let mut unique = BTreeSet::new();
    names.retain(|name| unique.insert(*name));
    names
}

/// Removes duplicate partitions, for the same reason as [`distinct`].
fn distinct_partitions<K: Ord + Copy>(mut topics: Vec<(K, Vec<i32>)>) -> Vec<(K, Vec<i32>)> {
    let mut unique = BTreeMap::<K, BTreeSet<i32>>::new();
    for (topic, indexes) in &mut topics {
        let unique = unique.entry(*topic).or_default();
        indexes.retain(|index| unique.insert(*index));
    }
    topics
}

/// How a version of a request identifies topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TopicNaming {
    Name,
    Id,
}

impl TopicNaming {
    fn at(version: i16, ids_from: i16) -> Self {
        if version >= ids_from {
            Self::Id
        } else {
            Self::Name
        }
    }
}

/// Reads the topic of an offset request. From version 10 on, OffsetCommit and OffsetFetch identify it by ID.
fn read_topic_key<'a>(request: &mut Reader<'a>, naming: TopicNaming) -> Decoded<TopicKey<'a>> {
    if naming == TopicNaming::Name {
        return request.string().map(TopicKey::Name);
    }
    let id = request.topic_id()?;
    Ok(TopicKey::Id(id.unwrap_or(TopicId::from_bytes([0; 16]))))
}

/// Converts a request's topic to the name and the ID in a response. The one that the request lacks is empty.
fn topic_key_to_wire(topic: TopicKey<'_>) -> (TopicName, uuid::Uuid) {
    match topic {
        TopicKey::Name(name) | TopicKey::Both(name, _) => (topic_name(name), uuid::Uuid::nil()),
        TopicKey::Id(id) => (TopicName::default(), uuid(id)),
    }
}

/// The partitions that a request selects. `None` means all partitions.
struct PartitionFilter<'a>(Option<BTreeSet<(&'a str, i32)>>);

impl<'a> PartitionFilter<'a> {
    fn read(request: &mut Reader<'a>) -> Decoded<Self> {
        let topics = requested_partitions(request)?;
        Ok(Self(topics.map(|topics| {
            let partitions = topics
                .into_iter()
                .flat_map(|(topic, indexes)| indexes.into_iter().map(move |index| (topic, index)));
            partitions.collect()
        })))
    }

    fn contains(&self, topic: &str, index: i32) -> bool {
        self.0
            .as_ref()
            .is_none_or(|partitions| partitions.contains(&(topic, index)))
    }
}

/// Flattens the topics of a request into pairs of topic and partition.
fn with_topics<K: Copy, P>(topics: &[(K, Vec<P>)]) -> Vec<(K, &P)> {
    let partitions = topics
        .iter()
        .flat_map(|(name, partitions)| partitions.iter().map(move |partition| (*name, partition)));
    partitions.collect()
}

/// Parses the ID of a group that has members or is being joined.
///
/// # Errors
/// `INVALID_GROUP_ID`.
fn group_id(name: &str) -> Result<GroupId, RequestError> {
    let invalid = |error| RequestError::new(ErrorCode::InvalidGroupId, format!("{error}"));
    GroupId::new(name).map_err(invalid)
}

/// Parses the ID of a group that might have no members and only store offsets. As in Kafka, such an ID can be empty.
///
/// # Errors
/// `INVALID_GROUP_ID`.
fn group_id_or_empty(name: &str) -> Result<GroupId, RequestError> {
    let invalid = |error| RequestError::new(ErrorCode::InvalidGroupId, format!("{error}"));
    GroupId::new_or_empty(name).map_err(invalid)
}

/// Returns the keys that occur more than once.
fn duplicates<K: Ord + Clone>(keys: impl IntoIterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    let mut repeated = BTreeSet::new();
    for key in keys {
        if !seen.insert(key.clone()) {
            repeated.insert(key);
        }
    }
    repeated
}

/// Kafka's error for a topic or another resource that a request changes more than once.
fn duplicate_error() -> RequestError {
    let why = "the request lists it more than once";
    RequestError::invalid(why)
}

/// Translates the error of a change to a topic that was identified by name. In Kafka, a topic with an illegal name does
/// not exist, and neither does a topic that was deleted during the request.
fn unknown_topic_error(error: RequestError) -> RequestError {
    match error.code {
        ErrorCode::InvalidTopic | ErrorCode::UnknownTopicId => {
            RequestError::new(ErrorCode::UnknownTopicOrPartition, error.message)
        }
        _ => error,
    }
}

/// Converts a result to the error code and message of an admin response.
fn outcome(result: Result<(), RequestError>) -> (i16, Option<StrBytes>) {
    match result.map_err(|error| errors::code_and_message(ApiFamily::Admin, error)) {
        Ok(()) => (errors::NONE, None),
        Err((code, message)) => (code, Some(text(&message))),
    }
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Converts a manual replica assignment to node IDs, with one list for each partition.
fn nodes<'a>(
    assignments: impl Iterator<Item = &'a Vec<i32>>,
) -> Result<Vec<Vec<NodeId>>, RequestError> {
    let node = |number: &i32| match u32::try_from(*number) {
        Ok(id) => Ok(NodeId::new(id)),
        Err(_) => {
            let why = format!("there is no broker {number}");
            Err(RequestError::new(ErrorCode::InvalidReplicaAssignment, why))
        }
    };
    assignments
        .map(|replicas| replicas.iter().map(node).collect())
        .collect()
}

fn topic_name(name: &str) -> TopicName {
    text(name).into()
}

fn uuid(id: TopicId) -> uuid::Uuid {
    uuid::Uuid::from_bytes(*id.as_bytes())
}

/// The special offsets that clients commit for the start and the end of a log. ListOffsets uses the same values.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

/// Parses the offset in a commit.
///
/// # Errors
/// `INVALID_REQUEST` for a negative offset other than [`EARLIEST`] and [`LATEST`].
fn committed_position(number: i64) -> Result<CommittedPosition, ErrorCode> {
    match number {
        EARLIEST => Ok(CommittedPosition::Earliest),
        LATEST => Ok(CommittedPosition::Latest),
        _ => {
            let offset = Offset::from_signed(number).map_err(|_| ErrorCode::InvalidRequest)?;
            Ok(offset.into())
        }
    }
}

fn committed_offset_to_wire(position: CommittedPosition) -> i64 {
    match position {
        CommittedPosition::Offset(offset) => offset.to_signed(),
        CommittedPosition::Earliest => EARLIEST,
        CommittedPosition::Latest => LATEST,
    }
}

/// Parses the isolation level of a request.
fn isolation(number: i8) -> Isolation {
    match number {
        1 => Isolation::Committed,
        _ => Isolation::Uncommitted,
    }
}

/// Parses the leader epoch of a request, where -1 means none.
fn leader_epoch(number: i32) -> Option<LeaderEpoch> {
    LeaderEpoch::from_signed(number).ok()
}
