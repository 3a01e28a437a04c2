//! Produce: appends one batch to each of the listed partitions. The Produce requests of a connection run concurrently.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, ready};
use quorate_auth::{Operation, QuotaKind};
use quorate_broker::{FirstSequence, ProduceCall};
use quorate_gateway::{Caller, KeptClient, PartitionBatch, StartedProduce, TopicKey, batch_error};
use quorate_record::{Batch, BatchHeader, InvalidRecord, ProducerTag};
use quorate_replication::Produced;
use quorate_types::{
    Acks, Compression, Endpoint, ErrorCode, NodeId, Offset, RequestError, TopicId, TopicName,
};
use tokio::io::AsyncRead;
use tokio::sync::Semaphore;
use tracing::Instrument;

use crate::api::map_concurrently;
use crate::batch_order::{BatchOrder, TrackedBatch};
use crate::errors::{self, ApiFamily, NONE};
use crate::frames::{Frames, ReadError};
use crate::response::{Body, MAX_PENDING_BYTES, Reply};
use crate::session::{Session, address_of, node_number};
use crate::versions::ApiKey;
use crate::writer::Writer;

/// The first version that may carry zstd.
const ZSTD_FROM: i16 = 7;
/// The first version that has one record batch per partition instead of a message set.
const BATCHES_FROM: i16 = 3;
/// The first version whose clients use a new producer epoch for each transaction (KIP-890).
const NEW_EPOCHS_FROM: i16 = 12;
/// Maximum number of invalid records per response that have their own error message. For further invalid records,
/// clients use the error message of the batch.
const MAX_RECORD_MESSAGES: usize = 1_000;
/// Maximum number of batches for the same partition in one request. Clients send only one, and every waiting batch
/// slows down the leader (SEC-34).
const MAX_PARTITION_BATCHES: usize = 1_000;

pub(crate) struct ProduceRequest {
    transactional_id: Option<String>,
    acks: i16,
    timeout_ms: i32,
    topics: Vec<TopicRecords>,
}

struct TopicRecords {
    name: String,
    id: Option<TopicId>,
    /// The index and the records of each partition.
    partitions: Vec<(i32, Bytes)>,
}

/// Reads a request from the connection. Each partition's records get their own buffer.
pub(crate) async fn read<R: AsyncRead + Unpin>(
    frames: &mut Frames<R>,
    version: i16,
) -> Result<ProduceRequest, ReadError> {
    let encoding = ApiKey::Produce.encoding(version);
    let transactional_id = match version {
        BATCHES_FROM.. => frames.nullable_string(encoding).await?,
        _ => None,
    };
    let mut request = ProduceRequest {
        transactional_id,
        acks: frames.i16().await?,
        timeout_ms: frames.i32().await?,
        topics: Vec::new(),
    };

    for _ in 0..frames.items(encoding).await? {
        let (name, id) = match version {
            13.. => (String::new(), Some(frames.topic_id().await?)),
            _ => (
                frames.nullable_string(encoding).await?.unwrap_or_default(),
                None,
            ),
        };

        let mut partitions = Vec::new();
        for _ in 0..frames.items(encoding).await? {
            let number = frames.i32().await?;
            let size = frames.count(encoding).await?.unwrap_or(0);
            let records = frames.take(size).await?.freeze();
            frames.tags(encoding).await?;
            partitions.push((number, records));
        }
        frames.tags(encoding).await?;
        request.topics.push(TopicRecords {
            name,
            id,
            partitions,
        });
    }

    frames.tags(encoding).await?;
    // Like Kafka, ignore any bytes after the last field.
    frames.take(frames.remaining()).await?;
    Ok(request)
}

/// Submits the batches to the leaders on this node, in request order. The returned future waits for the
/// acknowledgments.
pub(crate) async fn begin(
    session: &mut Session,
    version: i16,
    request: ProduceRequest,
    pending_bytes: &Arc<Semaphore>,
) -> BoxFuture<'static, Reply> {
    let partitions = list_partitions(&request);
    let mut prepared = map_concurrently(&partitions, |entry| {
        prepare(session, version, &request, entry)
    })
    .await;

    let mut tracked = Vec::with_capacity(partitions.len());
    for (entry, prepared) in partitions.iter().zip(&mut prepared) {
        let tag = continuing_producer(version, entry.records);
        let batch = tag.map(|tag| session.batch_order.begin(entry.key(), tag));
        // If the partition does not know the producer, only its oldest outstanding batch may start at any sequence.
        if let Ok(prepared) = prepared
            && batch.is_some_and(|batch| batch.is_oldest_in_flight)
        {
            prepared.call.first_sequence = FirstSequence::Any;
        }
        tracked.push(batch);
    }

    if version < NEW_EPOCHS_FROM
        && let Some(name) = request.transactional_id.as_deref()
    {
        match Box::pin(join_open_transaction(session, name, prepared)).await {
            Some(batches) => prepared = batches,
            None => return ready(Reply::Close).boxed(),
        }
    }

    let is_acks_zero = request.acks == 0;
    // To make librdkafka refresh its metadata after a broker has become unreachable, one batch is rejected. Never do
    // that with `acks=0`, because the rejected batch would be lost.
    if !is_acks_zero && let Some(prompt) = &mut session.refresh {
        let image = session.caller.metadata();
        for result in &mut prepared {
            if let Ok(PartitionBatch { partition, call }) = result.as_deref()
                && let Err(error) =
                    prompt.check(&image, partition.id, call.batch.header().base_timestamp)
            {
                *result = Err(error);
            }
        }
    }

    // Drop the request's references to the records, so that the leader can modify the batches in place.
    let topics = request.topics.into_iter().map(TopicResult::of).collect();
    let size: usize = prepared
        .iter()
        .flatten()
        .map(|prepared| prepared.call.batch.size())
        .sum();

    // This applies backpressure: nothing more is read from the connection while a request waits here.
    let permits = u32::try_from(size.min(MAX_PENDING_BYTES)).unwrap_or(u32::MAX);
    let pending = Arc::clone(pending_bytes).acquire_many_owned(permits).await;
    let submissions = session.caller.writes().start_all(prepared).await;

    let response = PendingResponse {
        caller: session.caller.clone(),
        listener: Arc::clone(&session.listener),
        version,
        topics,
        batch_order: Arc::clone(&session.batch_order),
        tracked,
    };
    async move {
        let results = response.wait(submissions).await;
        drop(pending);
        if results.iter().any(Result::is_err) {
            response.caller.usage.count_error();
        }
        match is_acks_zero {
            true if results.iter().all(Result::is_ok) => Reply::Nothing,
            true => Reply::Close,
            false => Reply::Response(response.encode(results)),
        }
    }
    .instrument(session.span.clone())
    .boxed()
}

/// Returns the producer of a batch, if the batch may start at a nonzero sequence number in a partition that has no
/// state for that producer (R11). As in Kafka, that is not allowed for a transactional client that uses a new epoch
/// for each transaction. Its sequence starts at 0 in each transaction, so earlier batches would be missing.
fn continuing_producer(version: i16, records: &[u8]) -> Option<ProducerTag> {
    let header = BatchHeader::read(records).ok()?;
    if header.is_transactional && version >= NEW_EPOCHS_FROM {
        return None;
    }
    header.producer
}

fn acks(number: i16) -> Option<Acks> {
    match number {
        -1 => Some(Acks::All),
        0 => Some(Acks::None),
        1 => Some(Acks::Leader),
        _ => None,
    }
}

type Prepared = Result<Box<PartitionBatch>, RequestError>;

/// The records for one partition in a request, which may list a partition more than once.
struct PartitionEntry<'a> {
    topic: &'a TopicRecords,
    index: i32,
    records: &'a Bytes,
    /// Whether [`MAX_PARTITION_BATCHES`] entries for the same partition precede this one.
    is_excess: bool,
}

impl<'a> PartitionEntry<'a> {
    /// Identifies the partition. The name is hashed for each entry, so an overlong one is truncated to bound the cost.
    fn key(&self) -> (&'a [u8], Option<TopicId>, i32) {
        let name = self.topic.name.as_bytes();
        let name = &name[..name.len().min(TopicName::MAX_LEN + 1)];
        (name, self.topic.id, self.index)
    }
}

fn list_partitions(request: &ProduceRequest) -> Vec<PartitionEntry<'_>> {
    let mut entries = Vec::new();
    for topic in &request.topics {
        for (index, records) in &topic.partitions {
            entries.push(PartitionEntry {
                topic,
                index: *index,
                records,
                is_excess: false,
            });
        }
    }

    if entries.len() > MAX_PARTITION_BATCHES {
        let mut counts = HashMap::new();
        for entry in &mut entries {
            let count = counts.entry(entry.key()).or_insert(0);
            *count += 1;
            entry.is_excess = *count > MAX_PARTITION_BATCHES;
        }
    }
    entries
}

/// Rewrites the batches of a client that keeps its epoch across transactions, so that they carry the producer ID and
/// epoch that identify its open transaction (TX-12). Returns `None` if the client has moved on to a newer connection.
/// This connection must then be closed, because its batches may belong to an earlier transaction (TX-13).
async fn join_open_transaction(
    session: &mut Session,
    name: &str,
    prepared: Vec<Prepared>,
) -> Option<Vec<Prepared>> {
    let first = prepared
        .iter()
        .flatten()
        .find_map(|prepared| prepared.call.batch.header().transaction());
    let Some(named) = first else {
        return Some(prepared);
    };

    let client = KeptClient {
        name,
        named,
        connection: &mut session.connection,
    };
    let transactions = session.caller.transactions();
    let open = transactions.resolve_records(client).await.transpose()?;

    let join = |batch: Prepared| {
        let PartitionBatch {
            partition,
            mut call,
        } = *batch?;
        let header = call.batch.header();
        let sequence = match header.producer {
            Some(tag) if header.transaction() == Some(named) => tag.base_sequence,
            _ => {
                let why = "the batches of a request must belong to one transaction";
                return Err(RequestError::new(ErrorCode::InvalidRecord, why));
            }
        };
        call.batch = call
            .batch
            .with_producer(ProducerTag::of(open.clone()?, sequence));
        Ok(Box::new(PartitionBatch { partition, call }))
    };
    Some(prepared.into_iter().map(join).collect())
}

/// Looks up the partition and validates the batch header. The broker validates the records later.
async fn prepare(
    session: &Session,
    version: i16,
    request: &ProduceRequest,
    entry: &PartitionEntry<'_>,
) -> Prepared {
    let PartitionEntry { topic, index, .. } = *entry;
    let invalid_acks = || {
        RequestError::new(
            ErrorCode::InvalidRequiredAcks,
            "acks must be -1 (all), 0 or 1",
        )
    };
    let required_acks = acks(request.acks).ok_or_else(invalid_acks)?;

    // Authorize and apply the limit before decoding, because converting an old message format decompresses it.
    let key = topic.id.map_or(TopicKey::Name(&topic.name), TopicKey::Id);
    let partition = session.find_partition(Operation::Write, key, index).await?;
    if entry.is_excess {
        let why = format!("a request may have {MAX_PARTITION_BATCHES} batches for a partition");
        return Err(RequestError::new(ErrorCode::InvalidRecord, why));
    }

    let records = entry.records.clone();
    let decoded = match version {
        BATCHES_FROM.. => Batch::parse_produced(records),
        _ => {
            let now = session.caller.writes().record_time().await?;
            session.shared.conversions.batch_of(records, now).await
        }
    };
    let batch = decoded.map_err(|error| batch_error(&error))?;

    if batch.header().compression == Compression::Zstd && version < ZSTD_FROM {
        let why = format!("zstd requires Produce version {ZSTD_FROM} or later");
        let code = ErrorCode::UnsupportedCompressionType;
        return Err(RequestError::new(code, why));
    }
    if batch.header().is_transactional && request.transactional_id.is_none() {
        let why = "a transactional batch needs a request with a transactional id";
        return Err(RequestError::new(
            ErrorCode::TransactionalIdAuthorizationFailed,
            why,
        ));
    }

    let timeout_ms = u32::try_from(request.timeout_ms).unwrap_or(0);
    let timeout = session.gateway().request_timeout(timeout_ms);
    let call = ProduceCall {
        acks: required_acks,
        ..ProduceCall::new(partition.id, batch, timeout)
    };
    Ok(Box::new(PartitionBatch { partition, call }))
}

/// A topic in the response, with its partition indexes.
struct TopicResult {
    name: String,
    id: Option<TopicId>,
    partitions: Vec<i32>,
}

impl TopicResult {
    fn of(topic: TopicRecords) -> Self {
        let numbers = topic.partitions.into_iter().map(|(number, _)| number);
        Self {
            partitions: numbers.collect(),
            name: topic.name,
            id: topic.id,
        }
    }
}

/// A request whose batches have been submitted to their leaders.
struct PendingResponse {
    caller: Caller,
    listener: Arc<str>,
    version: i16,
    topics: Vec<TopicResult>,
    batch_order: Arc<BatchOrder>,
    /// One item for each batch of the request.
    tracked: Vec<Option<TrackedBatch>>,
}

/// The outcome of a batch, with the partition's log start offset.
type PartitionResult = Result<(Produced, Offset), BatchFailure>;

/// The reason why a batch was not acknowledged.
struct BatchFailure {
    error: RequestError,
    log_start: Option<Offset>,
    /// The records that caused the error (KIP-467).
    invalid_records: Vec<InvalidRecord>,
}

#[expect(clippy::result_large_err, reason = "the result is moved only once")]
async fn wait_for_batch(mut started: Box<StartedProduce>) -> PartitionResult {
    let mut invalid_records = started.take_invalid_records();

    match started.wait().await {
        (Ok(produced), log_start) => Ok((produced, log_start.unwrap_or_default())),
        (Err(error), log_start) => {
            use ErrorCode::{InvalidRecord, InvalidTimestamp};
            if !matches!(error.code, InvalidRecord | InvalidTimestamp) {
                invalid_records.clear();
            }
            Err(BatchFailure {
                error,
                log_start,
                invalid_records,
            })
        }
    }
}

impl PendingResponse {
    async fn wait(
        &self,
        submissions: Vec<Result<Box<StartedProduce>, RequestError>>,
    ) -> Vec<PartitionResult> {
        // Only submitted batches get a future, because a future is much larger than an error (SEC-34).
        let mut batches = Vec::with_capacity(submissions.len());
        let mut errors = Vec::with_capacity(submissions.len());
        for submission in submissions {
            match submission {
                Ok(started) => {
                    batches.push(started);
                    errors.push(None);
                }
                Err(error) => errors.push(Some(error)),
            }
        }

        // Most requests have one partition.
        let outcomes = match batches.len() {
            1 => vec![wait_for_batch(batches.remove(0)).await],
            _ => join_all(batches.into_iter().map(wait_for_batch)).await,
        };

        let mut outcomes = outcomes.into_iter();
        let mut results = Vec::with_capacity(errors.len());
        for error in errors {
            match error {
                Some(error) => results.push(Err(BatchFailure {
                    error,
                    log_start: None,
                    invalid_records: Vec::new(),
                })),
                None => results.extend(outcomes.next()),
            }
        }

        for (batch, result) in self.tracked.iter().zip(&mut results) {
            if let Some(batch) = batch {
                let error = result.as_mut().err().map(|refusal| &mut refusal.error);
                self.batch_order.end(*batch, error);
            }
        }
        results
    }

    fn encode(&self, results: Vec<PartitionResult>) -> Body {
        let version = self.version;
        let encoding = ApiKey::Produce.encoding(version);
        let mut out = Writer::new(encoding);
        let mut leaders: Vec<NodeId> = Vec::new();
        let mut messages_left = MAX_RECORD_MESSAGES;
        let mut remaining = results.into_iter();

        out.count(Some(self.topics.len()));
        for topic in &self.topics {
            match topic.id {
                Some(id) => out.topic_id(id),
                None => out.string(&topic.name),
            }
            out.count(Some(topic.partitions.len()));
            for (number, result) in topic.partitions.iter().zip(remaining.by_ref()) {
                out.i32(*number);
                leaders.extend(encode_result(&mut out, version, result, &mut messages_left));
            }
            out.tags(&[]);
        }

        if version >= 1 {
            out.i32(throttle_time(&self.caller, QuotaKind::ProducerByteRate));
        }
        let endpoints = node_endpoints(&self.caller, &self.listener, leaders);
        out.tags(&endpoints);
        Body::new(out, None)
    }
}

/// Encodes the result for one partition. Returns the leader that the client is redirected to, if any (KIP-951).
fn encode_result(
    out: &mut Writer,
    version: i16,
    result: PartitionResult,
    messages_left: &mut usize,
) -> Option<NodeId> {
    let (code, offset, append_time, log_start, failure) = match result {
        Ok((produced, log_start)) => {
            let offset = produced.base_offset.map_or(-1, Offset::to_signed);
            let append_time = produced.append_time.map_or(-1, |time| time.millis());
            (NONE, offset, append_time, log_start.to_signed(), None)
        }
        Err(failure) => {
            let code = errors::code(ApiFamily::Produce(version), failure.error.code);
            let log_start = failure.log_start.map_or(-1, Offset::to_signed);
            (code.number(), -1, -1, log_start, Some(failure))
        }
    };

    out.i16(code);
    out.i64(offset);
    if version >= 2 {
        out.i64(append_time);
    }
    if version >= 5 {
        out.i64(log_start);
    }
    if version >= 8 {
        let records = failure.as_ref().map(|failure| &failure.invalid_records[..]);
        encode_invalid_records(out, records.unwrap_or_default(), messages_left);
        out.nullable_string(
            failure
                .as_ref()
                .map(|failure| failure.error.message.as_str()),
        );
    }

    let not_leader = code == ErrorCode::NotLeaderOrFollower.number();
    let hint = match failure {
        Some(failure) if not_leader && version >= 10 => failure.error.leader,
        _ => None,
    };
    let Some(leader) = hint else {
        out.tags(&[]);
        return None;
    };
    out.tags(&[(0, current_leader(leader.node, leader.epoch.to_signed()))]);
    Some(leader.node)
}

fn encode_invalid_records(out: &mut Writer, records: &[InvalidRecord], messages_left: &mut usize) {
    out.count(Some(records.len()));
    for record in records {
        out.i32(i32::try_from(record.index).unwrap_or(i32::MAX));
        out.nullable_string((*messages_left > 0).then_some(record.defect.message()));
        out.tags(&[]);
        *messages_left = messages_left.saturating_sub(1);
    }
}

/// Returns the time in milliseconds by which the client's next request will be delayed (KIP-219).
pub(crate) fn throttle_time(caller: &Caller, kind: QuotaKind) -> i32 {
    i32::try_from(caller.quotas().delay(kind).as_millis()).unwrap_or(i32::MAX)
}

/// Encodes the content of the tagged field `CurrentLeader`.
pub(crate) fn current_leader(node: NodeId, epoch: i32) -> Writer {
    let mut leader = Writer::for_tagged_field();
    leader.i32(node_number(Some(node)));
    leader.i32(epoch);
    leader.tags(&[]);
    leader
}

/// Encodes the tagged field `NodeEndpoints` with the addresses of these nodes. Returns no field if there are none.
pub(crate) fn node_endpoints(
    caller: &Caller,
    listener: &str,
    mut nodes: Vec<NodeId>,
) -> Vec<(usize, Writer)> {
    nodes.sort_unstable();
    nodes.dedup();

    let image = caller.metadata();
    let address = |node: NodeId| -> Option<(NodeId, &Endpoint, Option<&str>)> {
        let broker = image.broker(node)?;
        let address = address_of(broker, listener)?;
        Some((node, address, broker.rack.as_deref()))
    };
    let endpoints: Vec<_> = nodes.into_iter().filter_map(address).collect();
    if endpoints.is_empty() {
        return Vec::new();
    }

    let mut out = Writer::for_tagged_field();
    out.count(Some(endpoints.len()));
    for (node, address, rack) in endpoints {
        out.i32(node_number(Some(node)));
        out.string(&address.host);
        out.i32(address.port.into());
        out.nullable_string(rack);
        out.tags(&[]);
    }
    vec![(0, out)]
}
