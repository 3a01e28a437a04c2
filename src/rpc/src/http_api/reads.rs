//! The parts that a page of records and an event stream share: the request, the readers of the partitions, and the encoding
//! of records.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use http::request::Parts;
use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_gateway::{Caller, fetch_error};
use quorate_metadata::Topic;
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_record::{Record, RecordHeader, record_as_json};
use quorate_types::{
    ErrorCode, Isolation, LeaderEpoch, Offset, PartitionId, Timestamp, TopicPartition,
};
use quorate_wire::ErrorInfo;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::cursor::{Cursor, MAX_PARTITIONS, topic_tag};
use super::parameters::Parameters;
use super::problem::Problem;
use super::topics::find_topic;
use crate::consumer::consume::{
    FetchPermits, PartitionReader, ReadyResponse, max_fetch_bytes, read_permits,
};
use crate::consumer::starts::Start;
use crate::services::GrpcServices;

const MAX_LIMIT: usize = 10_000;
const MAX_WAIT_MS: u64 = 30_000;
/// How long a request waits for the leaders of its partitions.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of partitions whose start is looked up at a time.
const CONCURRENT_LOOKUPS: usize = 4;
/// An upper bound for the JSON of a record without its topic and content, and of a header without its content.
const RECORD_JSON_BYTES: usize = 192;
const HEADER_JSON_BYTES: usize = 40;

/// An authorized and validated `GET /v1/topics/{topic}/records`.
pub(super) struct ReadRequest {
    topic: Topic,
    partition: Option<PartitionId>,
    start: Option<Start>,
    cursor: Option<Cursor>,
    isolation: Isolation,
    pub(super) limit: Option<usize>,
    pub(super) wait: Duration,
}

impl ReadRequest {
    pub(super) async fn parse(
        caller: &Caller,
        name: &str,
        head: &Parts,
        mut parameters: Parameters,
    ) -> Result<Self, Problem> {
        let mut topic = find_topic(caller, Operation::Read, name).await?;

        let partition = parameters.partition()?;
        let start = parse_start(&mut parameters)?;
        let event_id = head
            .headers
            .get("last-event-id")
            .map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
        let cursor = event_id
            .filter(|id| !id.is_empty())
            .or(parameters.take("cursor")?)
            .map(|text| {
                Cursor::parse(&text).ok_or_else(|| {
                    Problem::invalid(
                        "the cursor or Last-Event-ID is not one that this API has returned",
                    )
                })
            });
        let cursor = cursor.transpose()?;
        let isolations = [
            ("read_committed", Isolation::Committed),
            ("read_uncommitted", Isolation::Uncommitted),
        ];
        let isolation = parameters
            .choice("isolation", isolations)?
            .unwrap_or(Isolation::Committed);
        let limit = parameters.number("limit", 1..=MAX_LIMIT)?;
        let wait =
            Duration::from_millis(parameters.number("wait_ms", 0..=MAX_WAIT_MS)?.unwrap_or(0));
        parameters.finish()?;

        // The request may come from a node whose image is newer than this one's.
        let last_partition = cursor
            .as_ref()
            .map(|cursor| cursor.partition(cursor.positions.len() - 1))
            .or(partition);
        let is_other_topic = |topic: &Topic| {
            cursor
                .as_ref()
                .is_some_and(|cursor| cursor.topic_tag != topic_tag(topic.id))
        };
        if is_other_topic(&topic)
            || last_partition.is_some_and(|last| last.get() >= topic.partitions)
        {
            caller.fresh_metadata().await.ok_or_else(unavailable)?;
            topic = find_topic(caller, Operation::Read, name).await?;
        }
        if is_other_topic(&topic) {
            let message = format!(
                "the cursor belongs to another topic, or {name} was deleted and created again; start without it"
            );
            return Err(Problem::new(ErrorCode::InconsistentTopicId, message));
        }
        if let Some(last) = last_partition {
            caller.topics().find_cached_partition(topic.clone(), last)?;
        }

        Ok(Self {
            topic,
            partition,
            start,
            cursor,
            isolation,
            limit,
            wait,
        })
    }

    /// The first partition to read, and the start of that and of each following one.
    fn starts(&self, default: v1::Position) -> Result<(PartitionId, Vec<Start>), Problem> {
        let (first, count) = match (self.partition, &self.cursor) {
            (Some(partition), Some(cursor))
                if cursor.first_partition != partition || cursor.positions.len() > 1 =>
            {
                return Err(Problem::invalid(
                    "the cursor belongs to a read of other partitions",
                ));
            }
            (None, Some(cursor)) if cursor.first_partition != PartitionId::ZERO => {
                return Err(Problem::invalid(format!(
                    "the cursor belongs to a read with partition={}",
                    cursor.first_partition
                )));
            }
            (Some(partition), _) => (partition, 1),
            (None, _) => (PartitionId::ZERO, self.topic.partitions as usize),
        };
        if count > MAX_PARTITIONS {
            return Err(Problem::invalid(format!(
                "the topic has {count} partitions, but a request can read at most {MAX_PARTITIONS}; specify the partition"
            )));
        }

        let starts = match (&self.cursor, self.start) {
            (Some(cursor), _) => {
                let positions = cursor
                    .positions
                    .iter()
                    .map(|(offset, epoch)| Start::Offset(*offset, *epoch));
                let added = std::iter::repeat(Start::Position(v1::Position::Earliest));
                positions.chain(added).take(count).collect()
            }
            (None, Some(Start::Offset(..))) if count > 1 => {
                return Err(Problem::invalid(
                    "an offset refers to one partition; specify the partition, or use a cursor",
                ));
            }
            (None, start) => vec![start.unwrap_or(Start::Position(default)); count],
        };
        Ok((first, starts))
    }
}

fn parse_start(parameters: &mut Parameters) -> Result<Option<Start>, Problem> {
    let positions = [
        ("earliest", v1::Position::Earliest),
        ("latest", v1::Position::Latest),
    ];
    let starts = [
        parameters.choice("from", positions)?.map(Start::Position),
        parameters
            .number("offset", 0..=i64::MAX as u64)?
            .map(|offset| Start::Offset(Offset::new(offset), None)),
        parameters
            .number("timestamp_ms", 0..=i64::MAX)?
            .map(Start::Timestamp),
    ];
    let mut starts = starts.into_iter().flatten();
    match (starts.next(), starts.next()) {
        (start, None) => Ok(start),
        _ => Err(Problem::invalid(
            "specify only one of from, offset and timestamp_ms",
        )),
    }
}

pub(super) fn unavailable() -> Problem {
    Problem::new(
        ErrorCode::LeaderNotAvailable,
        "a partition's leader, the metadata quorum or the object store did not respond in time; try again",
    )
}

type PendingRead = BoxFuture<
    'static,
    (
        usize,
        Box<PartitionReader>,
        Result<Option<ReadyResponse>, ErrorInfo>,
    ),
>;

/// The records of one fetch that have not been taken yet.
struct CurrentResponse {
    index: usize,
    reader: Box<PartitionReader>,
    records: VecDeque<v1::ConsumedRecord>,
    end: Offset,
    last_epoch: Option<LeaderEpoch>,
    _permits: Arc<FetchPermits>,
}

/// Reads the partitions of a request concurrently, and returns their records one by one.
pub(super) struct TopicReader {
    services: GrpcServices,
    caller: Caller,
    topic: Topic,
    isolation: Isolation,
    reads_all_partitions: bool,
    read_permits: Arc<Semaphore>,
    pending: FuturesUnordered<PendingRead>,
    current: Option<CurrentResponse>,
    /// The position after the records that have been taken.
    pub(super) cursor: Cursor,
    /// For each partition whose leader has responded, the offset at which reads end.
    pub(super) high_watermarks: Vec<Option<Offset>>,
}

impl TopicReader {
    /// Finds the start offsets. Without `start` or a cursor, the request starts at `default`.
    pub(super) async fn open(
        services: &GrpcServices,
        caller: &Caller,
        request: &ReadRequest,
        default: v1::Position,
    ) -> Result<Self, Problem> {
        let (first_partition, starts) = request.starts(default)?;
        let mut reader = Self {
            services: services.clone(),
            caller: caller.clone(),
            topic: request.topic.clone(),
            isolation: request.isolation,
            reads_all_partitions: request.partition.is_none(),
            read_permits: read_permits(),
            pending: FuturesUnordered::new(),
            current: None,
            cursor: Cursor {
                topic_tag: topic_tag(request.topic.id),
                first_partition,
                positions: Vec::new(),
            },
            high_watermarks: Vec::new(),
        };

        let readers: Vec<_> = starts
            .into_iter()
            .enumerate()
            .map(|(index, start)| (start, reader.partition_reader(index, start)))
            .collect();
        let lookups = stream::iter(readers).map(|(start, mut reader)| async move {
            let offset = timeout(LEADER_TIMEOUT, reader.start())
                .await
                .map_err(|_| unavailable())??;
            let epoch = match start {
                Start::Offset(_, epoch) => epoch,
                Start::Position(_) | Start::Timestamp(_) => None,
            };
            Ok::<_, Problem>((reader, offset, epoch))
        });
        let started: Vec<_> = lookups.buffered(CONCURRENT_LOOKUPS).try_collect().await?;
        for (mut partition_reader, offset, epoch) in started {
            partition_reader.announce_again();
            reader.add(partition_reader, offset, epoch);
        }
        Ok(reader)
    }

    fn partition_reader(&self, index: usize, start: Start) -> Box<PartitionReader> {
        let id = TopicPartition::new(self.topic.id, self.cursor.partition(index));
        let max_bytes = max_fetch_bytes(0);
        let mut reader = PartitionReader::new(
            &self.services,
            &self.caller,
            &self.topic.name,
            id,
            start,
            max_bytes,
            &self.read_permits,
        );
        reader.isolation = self.isolation;
        reader.response_limit = usize::MAX;
        reader.shares_waits = true;
        Box::new(reader)
    }

    fn add(&mut self, reader: Box<PartitionReader>, offset: Offset, epoch: Option<LeaderEpoch>) {
        self.read_next(self.cursor.positions.len(), reader);
        self.cursor.positions.push((offset, epoch));
        self.high_watermarks.push(None);
    }

    fn read_next(&mut self, index: usize, mut reader: Box<PartitionReader>) {
        self.pending.push(Box::pin(async move {
            let result = reader.next_response().await;
            (index, reader, result)
        }));
    }

    /// Starts reading the partitions that have been added to the topic, if the request is for all partitions.
    pub(super) fn add_new_partitions(&mut self) -> Result<(), Problem> {
        let count = self
            .caller
            .metadata()
            .topic(self.topic.id)
            .map_or(0, |topic| topic.partitions as usize);
        while self.reads_all_partitions && self.cursor.positions.len() < count {
            if count > MAX_PARTITIONS {
                return Err(Problem::invalid(format!(
                    "the topic now has more than {MAX_PARTITIONS} partitions; specify the partition"
                )));
            }
            let reader = self.partition_reader(
                self.cursor.positions.len(),
                Start::Offset(Offset::ZERO, None),
            );
            self.add(reader, Offset::ZERO, None);
        }
        Ok(())
    }

    /// Fails if a position in the cursor cannot be read, because its records are gone or it was never valid. A partition
    /// whose leader does not respond is not checked.
    pub(super) async fn check_positions(&mut self) -> Result<(), Problem> {
        let topics = self.caller.topics().for_operation(Operation::Read);
        let logs = self.caller.logs();
        let limits = FetchLimits {
            min_bytes: 0,
            max_bytes: 1,
            max_wait: Duration::ZERO,
        };
        let mut checks = Vec::new();
        for (index, (offset, epoch)) in self.cursor.positions.iter().enumerate() {
            let position = FetchPosition {
                offset: *offset,
                max_bytes: 1,
                last_fetched_epoch: *epoch,
                isolation: self.isolation,
                ..FetchPosition::default()
            };
            checks.push((self.cursor.partition(index), position));
        }

        let topic = &self.topic;
        let checks = stream::iter(checks).map(|(number, position)| async move {
            let partition = topics.find_cached_partition(topic.clone(), number)?;
            let fetch = logs.fetch(&partition, position, limits, Holder::Stream);
            let mut error = match timeout(LEADER_TIMEOUT, fetch).await {
                Ok(Ok((fetched, _))) if fetched.diverging.is_some() => ErrorInfo::new(
                    ErrorCode::DataLoss,
                    "the log no longer has the records before the cursor",
                ),
                Ok(Err(error)) if !error.code.is_retriable() => error.into(),
                _ => return Ok(()),
            };
            error
                .metadata
                .insert("partition".to_owned(), number.to_string());
            error
                .metadata
                .insert("offset".to_owned(), position.offset.to_string());
            Err(Problem::from(error))
        });
        checks
            .buffer_unordered(CONCURRENT_LOOKUPS)
            .try_collect()
            .await
    }

    /// Waits until a partition has responded, unless records of the last response remain. It is safe to cancel.
    pub(super) async fn wait(&mut self) -> Result<(), Problem> {
        if self.current.is_some() {
            return Ok(());
        }
        let Some((index, reader, result)) = self.pending.next().await else {
            return Err(unavailable());
        };
        let ready = result?.ok_or_else(unavailable)?;

        let response = ready.response;
        self.high_watermarks[index] = Offset::from_signed(response.high_watermark).ok();
        self.current = Some(CurrentResponse {
            index,
            reader,
            records: response.records.into(),
            end: Offset::from_signed(response.next_offset).unwrap_or_default(),
            last_epoch: ready.last_epoch,
            _permits: ready.permits,
        });
        self.finish_response_if_empty();
        Ok(())
    }

    fn finish_response_if_empty(&mut self) {
        if let Some(response) = self.current.take_if(|response| response.records.is_empty()) {
            // This skips transaction markers and aborted records (R22).
            self.cursor.positions[response.index] = (response.end, response.last_epoch);
            self.read_next(response.index, response.reader);
        }
    }

    /// An upper bound for the JSON of the next record, if one is ready.
    pub(super) fn next_size(&self) -> Option<usize> {
        let record = self.current.as_ref()?.records.front()?;
        let headers = record.headers.iter();
        let headers = headers.map(|header| {
            HEADER_JSON_BYTES
                + json_size(Some(header.key.as_bytes()))
                + json_size(header.value.as_deref())
        });
        let content = json_size(record.key.as_deref())
            + json_size(record.value.as_deref())
            + headers.sum::<usize>();
        Some(RECORD_JSON_BYTES + self.topic.name.as_str().len() + content)
    }

    /// Appends the next record as one line of JSON, and moves the cursor past it. Does nothing if no record is ready.
    pub(super) fn write_next(&mut self, out: &mut Vec<u8>) {
        let Some(response) = &mut self.current else {
            return;
        };
        if let Some(record) = response.records.pop_front() {
            let headers = record.headers.into_iter().map(|header| RecordHeader {
                key: header.key,
                value: header.value,
            });
            let record = Record {
                offset: Offset::from_signed(record.offset).unwrap_or_default(),
                timestamp: Timestamp::from_millis(record.timestamp_ms),
                key: record.key,
                value: record.value,
                headers: headers.collect(),
            };
            let partition = self.cursor.partition(response.index).get();
            let json = record_as_json(self.topic.name.as_str(), partition, &record);
            serde_json::to_writer(out, &json).expect("writing to memory cannot fail");
            self.cursor.positions[response.index] = (record.offset.next(), response.last_epoch);
        }
        self.finish_response_if_empty();
    }

    /// Whether every partition has been read up to the end offset that its leader last reported.
    pub(super) fn is_caught_up(&self) -> bool {
        let mut partitions = self.cursor.positions.iter().zip(&self.high_watermarks);
        partitions.all(|((next, _), end)| end.is_some_and(|end| *next >= end))
    }

    /// Reserves fetch memory for a response of `size` bytes.
    pub(super) async fn reserve(
        &mut self,
        size: usize,
        holder: Holder,
    ) -> Result<Option<SharedPermit>, Problem> {
        let budget = self.caller.logs().fetch_memory();
        Ok(budget
            .reserve_exact(size, holder)
            .await
            .map_err(|error| fetch_error(&error))?)
    }
}

/// An upper bound for bytes as a JSON string, with escapes or in base64.
fn json_size(bytes: Option<&[u8]>) -> usize {
    let bytes = bytes.unwrap_or_default();
    let escapes = bytes
        .iter()
        .filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'))
        .count();
    (bytes.len() + 5 * escapes).max(bytes.len().div_ceil(3) * 4)
}

struct ReservedBytes {
    bytes: Vec<u8>,
    _memory: Option<SharedPermit>,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns bytes whose memory stays reserved until the connection has written them.
pub(super) fn with_memory(mut bytes: Vec<u8>, mut memory: Option<SharedPermit>) -> Bytes {
    bytes.shrink_to_fit();
    if let Some(memory) = &mut memory {
        memory.shrink_to(bytes.len());
    }
    Bytes::from_owner(ReservedBytes {
        bytes,
        _memory: memory,
    })
}
