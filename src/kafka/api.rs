//! One file for each API, or for some that belong together. It decodes the request, calls the gateway, and encodes the
//! response.

mod acls;
mod alter_configs;
pub(crate) mod api_versions;
mod classic;
mod client_quotas;
mod create_partitions;
mod create_topics;
mod delete_records;
mod delete_topics;
mod describe_cluster;
mod describe_configs;
mod describe_log_dirs;
mod describe_quorum;
mod describe_topic_partitions;
mod describe_transactions;
mod elect_leaders;
mod fetch;
mod find_coordinator;
mod groups;
mod init_producer_id;
mod list_config_resources;
mod list_offsets;
mod metadata;
mod offset_commit;
mod offset_delete;
mod offset_fetch;
mod offset_for_leader_epoch;
pub(crate) mod produce;
mod reassignments;
pub(crate) mod sasl;
mod scram_users;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use quorate_metadata::CommittedPosition;
use quorate_types::{
    ErrorCode, GroupId, Isolation, LeaderEpoch, NodeId, Offset, RequestError, TopicId,
};

use crate::errors::{self, ErrorsOf};
use crate::reader::{Decoded, Malformed, Reader};
use crate::response::Body;
use crate::session::Session;
use crate::versions::ApiKey;

/// Answers a request other than Produce, whose records are read from the connection one by one. `closed` returns when
/// the client has closed the connection.
pub(crate) async fn answer(
    session: &mut Session,
    key: ApiKey,
    version: i16,
    request: Reader<'_>,
    closed: impl Future<Output = ()>,
) -> Decoded<Body> {
    match key {
        ApiKey::Produce => Err(Malformed {
            at: 0,
            what: "records cannot be read here",
        }),
        ApiKey::Fetch => fetch::handle(session, version, request).await,
        ApiKey::ListOffsets => list_offsets::handle(session, version, request).await,
        ApiKey::Metadata => metadata::handle(session, version, request).await,
        ApiKey::OffsetCommit => offset_commit::handle(session, version, request).await,
        ApiKey::OffsetFetch => offset_fetch::handle(session, version, request).await,
        ApiKey::FindCoordinator => find_coordinator::handle(session, version, request).await,
        ApiKey::JoinGroup => classic::join(session, version, request, closed).await,
        ApiKey::SyncGroup => classic::sync(session, version, request).await,
        ApiKey::Heartbeat => classic::heartbeat(session, version, request).await,
        ApiKey::LeaveGroup => classic::leave(session, version, request).await,
        ApiKey::ListGroups => groups::list(session, version, request).await,
        ApiKey::DescribeGroups => groups::describe(session, version, request).await,
        ApiKey::DeleteGroups => groups::delete(session, version, request).await,
        ApiKey::OffsetDelete => offset_delete::delete_offsets(session, version, request).await,
        ApiKey::ApiVersions => api_versions::handle(session, version, request),
        ApiKey::SaslHandshake => sasl::handshake(session, version, request),
        ApiKey::SaslAuthenticate => sasl::authenticate(session, version, request).await,
        ApiKey::CreateTopics => create_topics::handle(session, version, request).await,
        ApiKey::DeleteTopics => delete_topics::handle(session, version, request).await,
        ApiKey::DeleteRecords => delete_records::handle(session, version, request).await,
        ApiKey::InitProducerId => init_producer_id::handle(session, version, request).await,
        ApiKey::OffsetForLeaderEpoch => {
            offset_for_leader_epoch::handle(session, version, request).await
        }
        ApiKey::AddPartitionsToTxn => transactions::add_partitions(session, version, request).await,
        ApiKey::AddOffsetsToTxn => transactions::add_offsets(session, version, request).await,
        ApiKey::EndTxn => transactions::end(session, version, request).await,
        ApiKey::TxnOffsetCommit => offset_commit::in_transaction(session, version, request).await,
        ApiKey::WriteTxnMarkers => {
            describe_transactions::write_markers(session, version, request).await
        }
        ApiKey::DescribeProducers => {
            describe_transactions::describe_producers(session, version, request).await
        }
        ApiKey::DescribeTransactions => {
            describe_transactions::describe(session, version, request).await
        }
        ApiKey::ListTransactions => describe_transactions::list(session, version, request).await,
        ApiKey::DescribeAcls => acls::describe(session, version, request).await,
        ApiKey::CreateAcls => acls::create(session, version, request).await,
        ApiKey::DeleteAcls => acls::delete(session, version, request).await,
        ApiKey::DescribeConfigs => describe_configs::handle(session, version, request).await,
        ApiKey::AlterConfigs => alter_configs::handle_all(session, version, request).await,
        ApiKey::CreatePartitions => create_partitions::handle(session, version, request).await,
        ApiKey::IncrementalAlterConfigs => {
            alter_configs::handle_incremental(session, version, request).await
        }
        ApiKey::DescribeLogDirs => describe_log_dirs::handle(session, version, request).await,
        ApiKey::ElectLeaders => elect_leaders::handle(session, version, request).await,
        ApiKey::AlterPartitionReassignments => {
            reassignments::alter(session, version, request).await
        }
        ApiKey::ListPartitionReassignments => reassignments::list(session, version, request).await,
        ApiKey::DescribeClientQuotas => client_quotas::describe(session, version, request).await,
        ApiKey::AlterClientQuotas => client_quotas::alter(session, version, request).await,
        ApiKey::DescribeUserScramCredentials => {
            scram_users::describe(session, version, request).await
        }
        ApiKey::AlterUserScramCredentials => scram_users::alter(session, version, request).await,
        ApiKey::DescribeQuorum => describe_quorum::handle(session, version, request).await,
        ApiKey::DescribeCluster => describe_cluster::handle(session, version, request),
        ApiKey::ListConfigResources => {
            list_config_resources::handle(session, version, request).await
        }
        ApiKey::DescribeTopicPartitions => {
            describe_topic_partitions::handle(session, version, request).await
        }
    }
}

/// Items of a request that are worked on at a time.
const CONCURRENT_ITEMS: usize = 256;
/// Errors of a request that keep their message. A message is about a hundred times as large as the item that causes it.
const MAX_ERROR_MESSAGES: usize = 1_000;
/// Bytes of those messages. Each may quote a long name that the request has only once.
const MAX_MESSAGE_BYTES: usize = 256 << 10;

/// Limits the error messages for the items of one request (SEC-34).
#[derive(Default)]
struct MessageBudget {
    errors: usize,
    used_bytes: usize,
}

impl MessageBudget {
    /// Removes the message of an error beyond [`MAX_ERROR_MESSAGES`] or [`MAX_MESSAGE_BYTES`]. The code remains.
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

    /// Collects the results of all items of a request.
    fn collect<T>(
        results: impl Iterator<Item = Result<T, RequestError>>,
    ) -> Vec<Result<T, RequestError>> {
        let mut messages = Self::default();
        results.map(|result| messages.limit(result)).collect()
    }
}

/// Works on the items of a request together, and returns the results in their order. Items that need to know whether
/// this node's image is current share a question to the metadata quorum.
///
/// A large `T` should be boxed, because every failed item takes as much memory (SEC-34).
async fn for_each<'a, I, T, F: Future<Output = Result<T, RequestError>>>(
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

/// The topics of a request by name, with the numbers of their partitions.
type TopicPartitions<'a> = Vec<(&'a str, Vec<i32>)>;

/// Reads the partitions that a request asks for; `None` stands for all.
fn requested_partitions<'a>(request: &mut Reader<'a>) -> Decoded<Option<TopicPartitions<'a>>> {
    request.nullable_structs(|topic| Ok((topic.string()?, topic.list(Reader::i32)?)))
}

/// Keeps only the first mention of each name, so that a response does not grow with repetitions (SEC-34).
fn distinct(mut names: Vec<&str>) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(*name));
    names
}

/// [`distinct`] for partitions.
fn distinct_partitions(mut topics: TopicPartitions<'_>) -> TopicPartitions<'_> {
    let mut seen = BTreeMap::<&str, BTreeSet<i32>>::new();
    for (name, numbers) in &mut topics {
        let seen = seen.entry(*name).or_default();
        numbers.retain(|number| seen.insert(*number));
    }
    topics
}

/// The partitions that a request asks about; `None` stands for all.
struct Wanted<'a>(Option<BTreeSet<(&'a str, i32)>>);

impl<'a> Wanted<'a> {
    fn read(request: &mut Reader<'a>) -> Decoded<Self> {
        let requested = requested_partitions(request)?;
        Ok(Self(requested.map(|topics| {
            let partitions = topics.into_iter().flat_map(|(topic, numbers)| {
                numbers.into_iter().map(move |number| (topic, number))
            });
            partitions.collect()
        })))
    }

    fn contains(&self, topic: &str, number: i32) -> bool {
        self.0
            .as_ref()
            .is_none_or(|wanted| wanted.contains(&(topic, number)))
    }
}

/// The partitions of all topics of a request, each with the name of its topic.
fn with_topics<'a, P>(topics: &'a [(&'a str, Vec<P>)]) -> Vec<(&'a str, &'a P)> {
    let partitions = topics
        .iter()
        .flat_map(|(name, partitions)| partitions.iter().map(move |partition| (*name, partition)));
    partitions.collect()
}

/// The id of a group that has or gets members.
///
/// # Errors
/// `INVALID_GROUP_ID`.
fn group_id(name: &str) -> Result<GroupId, RequestError> {
    let invalid = |error| RequestError::new(ErrorCode::InvalidGroupId, format!("{error}"));
    GroupId::new(name).map_err(invalid)
}

/// The id of a group that may only have offsets. As in Kafka, it can be empty.
///
/// # Errors
/// `INVALID_GROUP_ID`.
fn group_id_or_empty(name: &str) -> Result<GroupId, RequestError> {
    let invalid = |error| RequestError::new(ErrorCode::InvalidGroupId, format!("{error}"));
    GroupId::new_or_empty(name).map_err(invalid)
}

/// The keys that a request names more than once.
fn duplicates<K: Ord + Clone>(keys: impl IntoIterator<Item = K>) -> BTreeSet<K> {
    let mut seen = BTreeSet::new();
    let keys = keys.into_iter();
    keys.filter(|key| !seen.insert(key.clone())).collect()
}

/// Kafka's error for a topic or another resource that a request changes more than once.
fn named_twice() -> RequestError {
    let why = "the request lists it more than once";
    RequestError::new(ErrorCode::InvalidRequest, why)
}

/// Kafka's error for a change of a topic that the client has named: a topic with an illegal name does not exist, and
/// neither does one that was deleted during the request.
fn by_name(error: RequestError) -> RequestError {
    match error.code {
        ErrorCode::InvalidTopic | ErrorCode::UnknownTopicId => {
            RequestError::new(ErrorCode::UnknownTopicOrPartition, error.message)
        }
        _ => error,
    }
}

/// The code and the message of an outcome, for tools.
fn outcome(result: Result<(), RequestError>) -> (i16, Option<StrBytes>) {
    match result.map_err(|error| errors::told(ErrorsOf::Admin, error)) {
        Ok(()) => (errors::NONE, None),
        Err((code, message)) => (code, Some(text(&message))),
    }
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// The replicas of partitions that a client has chosen.
fn nodes<'a>(
    assignments: impl Iterator<Item = &'a Vec<i32>>,
) -> Result<Vec<Vec<NodeId>>, RequestError> {
    let node = |number: &i32| match u32::try_from(*number) {
        Ok(id) if id > 0 => Ok(NodeId::new(id)),
        _ => {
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

/// What clients commit for the beginning and the end of a log. ListOffsets has the same numbers.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

/// # Errors
/// `INVALID_REQUEST` for other negative numbers.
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

fn committed_number(position: CommittedPosition) -> i64 {
    match position {
        CommittedPosition::Offset(offset) => offset.to_signed(),
        CommittedPosition::Earliest => EARLIEST,
        CommittedPosition::Latest => LATEST,
    }
}

/// The isolation level that a client sends.
fn isolation(number: i8) -> Isolation {
    match number {
        1 => Isolation::Committed,
        _ => Isolation::Uncommitted,
    }
}

/// The leader epoch that a client sends; −1 for none.
fn leader_epoch(number: i32) -> Option<LeaderEpoch> {
    LeaderEpoch::from_signed(number).ok()
}
