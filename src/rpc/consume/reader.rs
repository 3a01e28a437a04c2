//! Reads one partition for a stream, in a loop of fetches that survives leader changes.
//!
//! The reader is ahead of the client by at most one fetch. To fetch records it needs a read permit,
//! of which a stream has a few; to wait for new records it needs none.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Holder, OffsetPosition};
use quorate_gateway::{Caller, OffsetLookup, TopicKey, fetch_error};
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_types::{
    ErrorCode, Isolation, LeaderEpoch, Offset, PartitionId, Timestamp, TopicId, TopicName,
    TopicPartition,
};
use quorate_wire::ErrorInfo;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::responses::{
    BuildResult, BuiltResponses, DEFAULT_FETCH_BYTES, MIN_FETCH_BYTES, ResponseBuilder,
    max_ready_bytes, response_limit,
};
use crate::edge::Edge;
use crate::starts::Start;

/// At most this many partitions of a stream are being read, or have records that the client has not
/// received. Each may use 64 KiB without a reservation (`STREAM` in `src/config/node.rs` accounts for
/// it). Anything above that counts against the memory that all streams share.
pub(super) const READ_PERMITS: usize = 4;
/// The most bytes that a client may request in one fetch.
const MAX_FETCH_BYTES: u32 = 8 << 20;
/// A client that reads the next response within `FAST` keeps up; one that needs longer than `SLOW`
/// falls behind.
const FAST: Duration = Duration::from_millis(10);
const SLOW: Duration = Duration::from_millis(200);
/// How long a leader may wait for records before it answers a fetch.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The first pause between attempts. It doubles up to `MAX_BACKOFF`.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// The result of a fetch.
struct FetchOutcome {
    leader_epoch: LeaderEpoch,
    /// At most the reader's offset if nothing was returned, so that the next fetch waits for
    /// records.
    high_watermark: Offset,
    /// The read permit that the fetch took, if the reader had none.
    read_permit: Option<OwnedSemaphorePermit>,
    /// None if no read permit was free: the reader fetches again when it has one.
    responses: Option<Result<BuiltResponses, ErrorInfo>>,
}

/// What a fetch uses until the client has received all responses made of it: a read permit, memory
/// for the fetched bytes, and memory for the decoded records.
#[derive(Debug, Default)]
pub(crate) struct FetchPermits(Mutex<(Option<OwnedSemaphorePermit>, [Option<SharedPermit>; 2])>);

impl FetchPermits {
    /// Releases everything now, because nobody reads the responses any more.
    pub(crate) fn release(&self) {
        *self.0.lock() = Default::default();
    }
}

pub(crate) struct ReadyResponse {
    pub(crate) response: v1::ConsumeResponse,
    /// The epoch of the last record up to the response's end (KIP-320).
    pub(crate) last_epoch: Option<LeaderEpoch>,
    /// To be kept until the client has received the response.
    pub(crate) permits: Arc<FetchPermits>,
}

/// The most bytes of one fetch, for a client that requests this many (0: the default).
pub(crate) fn max_fetch_bytes(requested: u32) -> u32 {
    match requested {
        0 => DEFAULT_FETCH_BYTES,
        requested => requested.min(MAX_FETCH_BYTES),
    }
}

/// The read permits that the partitions of one stream share.
pub(crate) fn read_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(READ_PERMITS))
}

/// Reads one partition, fetch after fetch.
pub(crate) struct PartitionReader {
    edge: Edge,
    caller: Caller,
    topic: String,
    topic_id: TopicId,
    partition: PartitionId,
    /// Where to start, until the offset is known.
    start: Option<Start>,
    next: Offset,
    last_epoch: Option<LeaderEpoch>,
    /// The leader epoch when reading began. It lets the leader report records that later unclean
    /// elections lost (R7).
    seen_epoch: Option<LeaderEpoch>,
    /// The end offset, if the client wants no records beyond the current ones.
    until: Option<Offset>,
    pub(super) until_end: bool,
    pub(super) as_batches: bool,
    pub(crate) isolation: Isolation,
    /// Most bytes of records in one response.
    pub(crate) response_limit: usize,
    fetch_bytes: u32,
    max_fetch_bytes: u32,
    /// Responses that the client has not received, each with the epoch of its last record.
    ready: VecDeque<(v1::ConsumeResponse, Option<LeaderEpoch>)>,
    /// When the last response was handed over, until the client asks for the next one.
    sent_at: Option<Instant>,
    /// Whether the client knows the start offset.
    is_announced: bool,
    /// As of the last fetch: records below it can be read now, later ones are waited for.
    high_watermark: Offset,
    /// Shared by the partitions of the stream.
    read_permits: Arc<Semaphore>,
    /// Whether the stream has a read permit for each of its partitions.
    pub(super) has_permit_each: bool,
    /// This partition's permit, until a fetch returns records.
    read_permit: Option<OwnedSemaphorePermit>,
    /// Permits of the last fetch.
    fetch_permits: Arc<FetchPermits>,
}

impl PartitionReader {
    /// Reads from `start` on without an end, up to `max_fetch_bytes` in each fetch.
    pub(crate) fn new(
        (edge, caller): (&Edge, &Caller),
        topic: &TopicName,
        id: TopicPartition,
        start: Start,
        max_fetch_bytes: u32,
        read_permits: &Arc<Semaphore>,
    ) -> Self {
        Self {
            edge: edge.clone(),
            caller: caller.clone(),
            topic: topic.to_string(),
            topic_id: id.topic_id,
            partition: id.partition,
            start: Some(start),
            next: Offset::ZERO,
            last_epoch: None,
            seen_epoch: None,
            until: None,
            until_end: false,
            as_batches: false,
            isolation: Isolation::Committed,
            response_limit: response_limit(0),
            fetch_bytes: MIN_FETCH_BYTES.min(max_fetch_bytes),
            max_fetch_bytes,
            ready: VecDeque::new(),
            sent_at: None,
            is_announced: false,
            high_watermark: Offset::ZERO,
            read_permits: Arc::clone(read_permits),
            has_permit_each: false,
            read_permit: None,
            fetch_permits: Arc::default(),
        }
    }

    /// Finds the start offset without reading, and retries until a leader answers. The first response
    /// then does not have to announce the offset.
    pub(crate) async fn start(&mut self) -> Result<Offset, ErrorInfo> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let started = self.find_start().await;
            self.release_permits();
            match started {
                Ok(()) => {
                    self.is_announced = true;
                    return Ok(self.next);
                }
                Err(error) if error.code.is_retriable() && self.topic_exists() => {
                    sleep(backoff).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
                Err(error) => return Err(self.with_position(error)),
            }
        }
    }

    /// The next response; none at the end offset that the client asked for.
    pub(crate) async fn next_response(&mut self) -> Result<Option<ReadyResponse>, ErrorInfo> {
        self.adapt_fetch_size();
        let mut backoff = MIN_BACKOFF;
        loop {
            if let Some((response, last_epoch)) = self.ready.pop_front() {
                self.sent_at = Some(Instant::now());
                self.is_announced = true;
                let permits = if self.ready.is_empty() {
                    std::mem::take(&mut self.fetch_permits)
                } else {
                    Arc::clone(&self.fetch_permits)
                };
                return Ok(Some(ReadyResponse {
                    response,
                    last_epoch,
                    permits,
                }));
            }
            self.release_permits();
            if self.is_announced && self.until.is_some_and(|end| self.next >= end) {
                return Ok(None);
            }
            match self.fetch_next().await {
                Ok(()) => backoff = MIN_BACKOFF,
                Err(error) if error.code.is_retriable() && self.topic_exists() => {
                    self.release_permits();
                    sleep(backoff).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                }
                Err(error) => return Err(self.with_position(error)),
            }
        }
    }

    fn release_permits(&mut self) {
        (self.fetch_permits, self.read_permit) = (Arc::default(), None);
    }

    async fn acquire_read_permit(&mut self) {
        if self.read_permit.is_none() {
            // Permits are granted in the order of the calls. The semaphore is never closed.
            self.read_permit = Arc::clone(&self.read_permits).acquire_owned().await.ok();
        }
    }

    /// Fetches more at a time for a client that keeps up, and less for one that falls behind, so
    /// that a client that hangs uses little memory.
    fn adapt_fetch_size(&mut self) {
        let Some(sent_at) = self.sent_at.take() else {
            return;
        };
        let reading_time = sent_at.elapsed();
        if reading_time < FAST {
            self.fetch_bytes = (self.fetch_bytes * 2).min(self.max_fetch_bytes);
        } else if reading_time > SLOW {
            self.fetch_bytes = (self.fetch_bytes / 2)
                .max(MIN_FETCH_BYTES)
                .min(self.max_fetch_bytes);
        }
    }

    fn topic_exists(&self) -> bool {
        self.caller.metadata().topic(self.topic_id).is_some()
    }

    /// Adds to an error the partition and the offset at which reading ended.
    fn with_position(&self, error: ErrorInfo) -> ErrorInfo {
        // This node's image had the topic, so it is missing only if it was deleted.
        let key = TopicKey::Both(&self.topic, self.topic_id);
        let deleted = self
            .caller
            .topics()
            .known(key)
            .err()
            .filter(|it| !it.code.is_access_refused());
        let mut reported = deleted.map_or(error, ErrorInfo::from);
        let mut add = |key: &str, value: String| {
            reported.metadata.entry(key.to_owned()).or_insert(value);
        };
        add("topic", self.topic.clone());
        add("partition", self.partition.to_string());
        add("offset", self.next.to_string());
        reported
    }

    async fn find_start(&mut self) -> Result<(), ErrorInfo> {
        if let Some(start) = self.start {
            // A known offset needs no lookup.
            if self.until_end || !matches!(start, Start::Offset(..)) {
                self.acquire_read_permit().await;
            }
            (self.next, self.last_epoch) = self.start_offset(start).await?;
            if self.until_end {
                self.until = Some(self.end_offset().await?);
            }
            self.seen_epoch = self.last_epoch;
            self.start = None;
        }
        Ok(())
    }

    async fn fetch_next(&mut self) -> Result<(), ErrorInfo> {
        self.find_start().await?;
        // The first fetch does not wait for records, because its response announces the start offset.
        let waits = self.is_announced && self.next >= self.high_watermark;
        if self.has_permit_each || !waits {
            self.acquire_read_permit().await;
        }
        let max_bytes = match self.read_permit {
            Some(_) if !self.is_memory_scarce() => self.fetch_bytes,
            _ => self.fetch_bytes.min(MIN_FETCH_BYTES),
        };
        let position = FetchPosition {
            offset: self.next,
            max_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX),
            current_epoch: None,
            last_fetched_epoch: self.last_epoch,
            seen_epoch: self.seen_epoch,
            ignores_losses: false,
            isolation: self.isolation,
        };
        let limits = FetchLimits {
            min_bytes: usize::from(waits),
            max_bytes: position.max_bytes,
            max_wait: if waits { MAX_WAIT } else { Duration::ZERO },
        };
        let has_permit = self.read_permit.is_some();
        // On a task of its own: if a client does not read, the fetched bytes must not stay on the
        // connection to another node, where they would block other requests. They are also decoded at
        // once, because the responses may need less memory.
        let fetch = Box::pin(self.fetch_and_build(position, limits, has_permit));
        let fetch = tokio::spawn(self.caller.quotas().metered(fetch));
        let joined = AbortOnDropHandle::new(fetch).await;
        let fetched = joined.map_err(|error| {
            if error.is_panic() {
                ErrorInfo::new(ErrorCode::UnknownServerError, "the fetch has panicked")
            } else {
                ErrorInfo::new(ErrorCode::LeaderNotAvailable, "the fetch was cancelled")
            }
        })??;
        if self.seen_epoch.is_none() {
            self.seen_epoch = Some(fetched.leader_epoch);
        }
        self.high_watermark = fetched.high_watermark;
        let Some(built) = fetched.responses else {
            return Ok(());
        };
        let responses = built?;
        self.next = responses.next;
        self.last_epoch = responses.last_epoch;
        self.ready.extend(responses.ready);
        let read_permit = self.read_permit.take().or(fetched.read_permit);
        let memory = [responses.fetch_memory, responses.decoded_memory];
        self.fetch_permits = Arc::new(FetchPermits(Mutex::new((read_permit, memory))));
        Ok(())
    }

    /// Whether memory is scarce. If so, a fetch requests only what the stream's own share can hold;
    /// the rest would be dropped and read again.
    fn is_memory_scarce(&self) -> bool {
        let bytes = usize::try_from(self.fetch_bytes).unwrap_or(usize::MAX);
        self.caller.logs().fetch_memory().is_scarce(bytes)
    }

    /// Fetches, and builds responses if there is a read permit.
    fn fetch_and_build(
        &self,
        mut position: FetchPosition,
        mut limits: FetchLimits,
        has_permit: bool,
    ) -> impl Future<Output = Result<FetchOutcome, ErrorInfo>> + Send + 'static {
        let (caller, read_permits) = (self.caller.clone(), Arc::clone(&self.read_permits));
        let mut builder = ResponseBuilder {
            edge: self.edge.clone(),
            caller: self.caller.clone(),
            topic: self.topic.clone(),
            partition: self.partition,
            next: self.next,
            until: self.until,
            as_batches: self.as_batches,
            is_announced: self.is_announced,
            last_epoch: self.last_epoch,
            max_ready_bytes: max_ready_bytes(self.fetch_bytes),
            response_limit: self.response_limit,
        };
        let (topic, number) = (TopicKey::Id(self.topic_id), self.partition);
        async move {
            let logs = caller.logs();
            let (mut read_permit, mut reserved) = (None, None);
            loop {
                let holder = match reserved {
                    Some(_) => Holder::ReservedStream,
                    None => Holder::Stream,
                };
                let readable = caller.topics().to(Operation::Read);
                let partition = readable.find_partition(topic, number).await?;
                let fetch = logs.fetch(&partition, position, limits, holder);
                let (answer, memory) = fetch.await?;
                let is_empty = answer.bytes.is_empty();
                let mut fetched = FetchOutcome {
                    leader_epoch: answer.leader_epoch,
                    high_watermark: answer.high_watermark,
                    read_permit: None,
                    responses: None,
                };
                if is_empty {
                    // The next fetch has to wait for records.
                    fetched.high_watermark = answer.high_watermark.min(answer.next);
                } else if !has_permit && read_permit.is_none() {
                    read_permit = Arc::clone(&read_permits).try_acquire_owned().ok();
                    if read_permit.is_none() {
                        return Ok(fetched);
                    }
                }
                match builder.build(answer, memory, reserved.take()).await {
                    Ok(BuildResult::NeedsMemory(bytes)) => {
                        let budget = logs.fetch_memory();
                        let memory = budget.reserve_exact(bytes, Holder::Response);
                        reserved = memory.await.map_err(|error| fetch_error(&error))?;
                        (position.max_bytes, limits.max_bytes) = (1, 1);
                        limits.max_wait = Duration::ZERO;
                    }
                    Ok(BuildResult::Ready(responses)) => {
                        fetched.read_permit = read_permit;
                        fetched.responses = Some(Ok(responses));
                        return Ok(fetched);
                    }
                    Err(error) => {
                        fetched.responses = Some(Err(error));
                        return Ok(fetched);
                    }
                }
            }
        }
    }

    async fn start_offset(&self, start: Start) -> Result<(Offset, Option<LeaderEpoch>), ErrorInfo> {
        let position = match start {
            Start::Offset(offset, epoch) => return Ok((offset, epoch)),
            Start::Position(v1::Position::Earliest) => OffsetPosition::Earliest,
            Start::Position(v1::Position::Latest) => OffsetPosition::Latest,
            Start::Timestamp(millis) => OffsetPosition::Timestamp(Timestamp::from_millis(millis)),
        };
        let offset = match self.list_offset(position).await? {
            Some(offset) => offset,
            // There is no record at or after this time: start at the end.
            None => self.end_offset().await?,
        };
        Ok((offset, None))
    }

    async fn end_offset(&self) -> Result<Offset, ErrorInfo> {
        let end = self.list_offset(OffsetPosition::Latest).await?;
        Ok(end.unwrap_or_default())
    }

    async fn list_offset(&self, position: OffsetPosition) -> Result<Option<Offset>, ErrorInfo> {
        let key = TopicKey::Id(self.topic_id);
        let found = self.caller.topics().find_partition(key, self.partition);
        let lookup = OffsetLookup {
            isolation: self.isolation,
            ..OffsetLookup::of(position)
        };
        let partition = found.await?;
        let listed = self.caller.logs().list_offset(&partition, lookup);
        Ok(listed.await?.offset)
    }
}
