//! Reads one partition for a stream, in a loop of fetches that survives leader changes.
//!
//! The reader is at most one fetch ahead of the client. Fetching records requires a read permit, of which each stream
//! has a few. Waiting for new records does not require one.
//!
//! The first response for a partition *announces* its start offset to the client, even if it has no records.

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
use crate::consumer::starts::Start;
use crate::services::GrpcServices;

/// The number of read permits of a stream. At most this many of its partitions are being read, or have records that the
/// client has not received. Each of those partitions may use 64 KiB without a reservation (`STREAM_MEMORY` in
/// `src/config/src/node.rs` accounts for it). Anything above that counts against the memory that all streams share.
pub(crate) const READ_PERMITS: usize = 4;
/// The most bytes that a client may request in one fetch.
const MAX_FETCH_BYTES: u32 = 8 << 20;
/// A client that reads the next response within this time is keeping up.
const FAST_CLIENT_TIME: Duration = Duration::from_millis(10);
/// A client that takes longer than this to read the next response is falling behind.
const SLOW_CLIENT_TIME: Duration = Duration::from_millis(200);
/// How long a leader may wait for records before it answers a fetch.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The first pause between attempts. It doubles up to `MAX_BACKOFF`.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// The result of a fetch.
struct FetchOutcome {
    leader_epoch: LeaderEpoch,
    /// The leader's high watermark. If the fetch returned nothing, it is lowered to the reader's offset, so that the
    /// next fetch waits for records.
    high_watermark: Offset,
    /// The read permit that the fetch acquired, if the reader did not have one.
    read_permit: Option<OwnedSemaphorePermit>,
    /// `None` if no read permit was available. The reader then fetches again once it has one.
    responses: Option<Result<BuiltResponses, ErrorInfo>>,
}

/// The resources that a fetch holds until the client has received all of its responses: a read permit, the memory for
/// the fetched bytes, and the memory for the decoded records.
#[derive(Debug, Default)]
pub(crate) struct FetchPermits(Mutex<(Option<OwnedSemaphorePermit>, [Option<SharedPermit>; 2])>);

impl FetchPermits {
    /// Releases the resources early, because the responses will never be read.
    pub(crate) fn release(&self) {
        *self.0.lock() = Default::default();
    }
}

pub(crate) struct ReadyResponse {
    pub(crate) response: v1::ConsumeResponse,
    /// The epoch of the last record up to the response's end (KIP-320).
    pub(crate) last_epoch: Option<LeaderEpoch>,
    /// Must be held until the client has received the response.
    pub(crate) permits: Arc<FetchPermits>,
}

/// Returns the maximum size of a fetch for a client that requests this many bytes. 0 selects the default.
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

/// Reads one partition in a sequence of fetches.
pub(crate) struct PartitionReader {
    services: GrpcServices,
    caller: Caller,
    topic: String,
    topic_id: TopicId,
    partition: PartitionId,
    /// The start position, until it has been resolved to an offset.
    start: Option<Start>,
    next: Offset,
    last_epoch: Option<LeaderEpoch>,
    /// The leader epoch at which reading started. It lets the leader report records that were lost in later unclean
    /// elections (R7).
    seen_epoch: Option<LeaderEpoch>,
    /// The offset at which to stop, if the client wants only the records that already exist.
    until: Option<Offset>,
    pub(super) until_end: bool,
    pub(super) as_batches: bool,
    pub(crate) isolation: Isolation,
    /// Whether the reader waits for records together with other streams, instead of in a long poll of its own.
    pub(crate) shares_waits: bool,
    /// Maximum bytes of records in one response.
    pub(crate) response_limit: usize,
    fetch_bytes: u32,
    max_fetch_bytes: u32,
    /// Responses that the client has not received, each with the epoch of its last record.
    ready: VecDeque<(v1::ConsumeResponse, Option<LeaderEpoch>)>,
    /// The time at which the last response was returned, until the client asks for the next one.
    sent_at: Option<Instant>,
    /// Whether the client knows the start offset.
    has_sent_response: bool,
    /// The high watermark of the last fetch. Records below it can be read without waiting.
    high_watermark: Offset,
    /// Shared by the partitions of the stream.
    read_permits: Arc<Semaphore>,
    /// Whether the stream has at least as many read permits as partitions. A reader then keeps its permit while it waits.
    pub(super) has_permit_per_partition: bool,
    /// The read permit that this reader has acquired for its next fetch. It then moves to `fetch_permits`.
    read_permit: Option<OwnedSemaphorePermit>,
    /// Permits of the last fetch.
    fetch_permits: Arc<FetchPermits>,
}

impl PartitionReader {
    /// Creates a reader that starts at `start`, never stops, and fetches at most `max_fetch_bytes` at a time.
    pub(crate) fn new(
        services: &GrpcServices,
        caller: &Caller,
        topic: &TopicName,
        id: TopicPartition,
        start: Start,
        max_fetch_bytes: u32,
        read_permits: &Arc<Semaphore>,
    ) -> Self {
        Self {
            services: services.clone(),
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
            shares_waits: false,
            response_limit: response_limit(0),
            fetch_bytes: MIN_FETCH_BYTES.min(max_fetch_bytes),
            max_fetch_bytes,
            ready: VecDeque::new(),
            sent_at: None,
            has_sent_response: false,
            high_watermark: Offset::ZERO,
            read_permits: Arc::clone(read_permits),
            has_permit_per_partition: false,
            read_permit: None,
            fetch_permits: Arc::default(),
        }
    }

    /// Finds the start offset without reading, and retries until a leader answers. The first response
    /// then does not have to announce the offset.
    pub(crate) async fn start(&mut self) -> Result<Offset, ErrorInfo> {
        let mut backoff = MIN_BACKOFF;
        loop {
            let result = self.find_start().await;
            self.release_permits();
            match result {
                Ok(()) => {
                    self.has_sent_response = true;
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

    /// Like [`Self::next_response`], but combines all remaining responses of a fetch into one.
    pub(crate) async fn next_fetch(&mut self) -> Result<Option<ReadyResponse>, ErrorInfo> {
        let Some(mut ready) = self.next_response().await? else {
            return Ok(None);
        };
        for (response, last_epoch) in self.ready.drain(..) {
            ready.response.records.extend(response.records);
            ready.response.next_offset = response.next_offset;
            ready.last_epoch = last_epoch;
        }
        self.release_permits();
        Ok(Some(ready))
    }

    /// Returns the next response, or `None` once the end offset that the client requested has been reached.
    pub(crate) async fn next_response(&mut self) -> Result<Option<ReadyResponse>, ErrorInfo> {
        self.adapt_fetch_size();

        let mut backoff = MIN_BACKOFF;
        loop {
            if let Some((response, last_epoch)) = self.ready.pop_front() {
                self.sent_at = Some(Instant::now());
                self.has_sent_response = true;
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
            if self.has_sent_response && self.until.is_some_and(|end| self.next >= end) {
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
        self.fetch_permits = Arc::default();
        self.read_permit = None;
    }

    async fn acquire_read_permit(&mut self) {
        if self.read_permit.is_none() {
            // Permits are granted in the order of the calls. The semaphore is never closed.
            self.read_permit = Arc::clone(&self.read_permits).acquire_owned().await.ok();
        }
    }

    /// Increases the fetch size for a client that keeps up, and decreases it for one that falls behind, so that a stuck
    /// client holds little memory.
    fn adapt_fetch_size(&mut self) {
        let Some(sent_at) = self.sent_at.take() else {
            return;
        };
        let reading_time = sent_at.elapsed();
        if reading_time < FAST_CLIENT_TIME {
            self.fetch_bytes = (self.fetch_bytes * 2).min(self.max_fetch_bytes);
        } else if reading_time > SLOW_CLIENT_TIME {
            self.fetch_bytes = (self.fetch_bytes / 2)
                .max(MIN_FETCH_BYTES)
                .min(self.max_fetch_bytes);
        }
    }

    fn topic_exists(&self) -> bool {
        self.caller.metadata().topic(self.topic_id).is_some()
    }

    /// Adds the partition and the offset at which reading stopped to an error.
    fn with_position(&self, error: ErrorInfo) -> ErrorInfo {
        // The topic was in this node's image, so it can be missing now only because it was deleted.
        let key = TopicKey::Both(&self.topic, self.topic_id);
        let deletion_error = self
            .caller
            .topics()
            .find_cached(key)
            .err()
            .filter(|error| !error.code.is_access_refused());

        let mut error = deletion_error.map_or(error, ErrorInfo::from);
        let mut add = |key: &str, value: String| {
            error.metadata.entry(key.to_owned()).or_insert(value);
        };
        add("topic", self.topic.clone());
        add("partition", self.partition.to_string());
        add("offset", self.next.to_string());
        error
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
        let mut should_wait = self.has_sent_response && self.next >= self.high_watermark;
        let mut position = FetchPosition {
            offset: self.next,
            max_bytes: 0,
            current_epoch: None,
            last_fetched_epoch: self.last_epoch,
            seen_epoch: self.seen_epoch,
            skip_data_loss_check: false,
            isolation: self.isolation,
        };
        if should_wait && self.shares_waits {
            let id = TopicPartition::new(self.topic_id, self.partition);
            self.services
                .shared_waits()
                .wait(&self.caller, id, position)
                .await;
            should_wait = false;
        }
        if self.has_permit_per_partition || !should_wait {
            self.acquire_read_permit().await;
        }

        let max_bytes = match self.read_permit {
            Some(_) if !self.is_memory_scarce() => self.fetch_bytes,
            _ => self.fetch_bytes.min(MIN_FETCH_BYTES),
        };
        position.max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let limits = FetchLimits {
            min_bytes: usize::from(should_wait),
            max_bytes: position.max_bytes,
            max_wait: if should_wait {
                MAX_WAIT
            } else {
                Duration::ZERO
            },
        };

        let has_permit = self.read_permit.is_some();
        // The fetch runs on its own task. If the client does not read, the fetched bytes must not stay on the
        // connection to another node, where they would block other requests. They are also decoded right away, because
        // the responses may need less memory.
        let fetch = Box::pin(self.fetch_and_build(position, limits, has_permit));
        let fetch = tokio::spawn(self.caller.quotas().metered(fetch));
        let result = AbortOnDropHandle::new(fetch).await;
        let outcome = result.map_err(|error| {
            if error.is_panic() {
                ErrorInfo::new(ErrorCode::UnknownServerError, "the fetch has panicked")
            } else {
                ErrorInfo::new(ErrorCode::LeaderNotAvailable, "the fetch was cancelled")
            }
        })??;

        if self.seen_epoch.is_none() {
            self.seen_epoch = Some(outcome.leader_epoch);
        }
        self.high_watermark = outcome.high_watermark;
        let Some(responses) = outcome.responses else {
            return Ok(());
        };
        let responses = responses?;

        self.next = responses.next;
        self.last_epoch = responses.last_epoch;
        self.ready.extend(responses.ready);
        let read_permit = self.read_permit.take().or(outcome.read_permit);
        let memory = [responses.fetch_memory, responses.decoded_memory];
        self.fetch_permits = Arc::new(FetchPermits(Mutex::new((read_permit, memory))));
        Ok(())
    }

    /// Whether the shared fetch memory is scarce. If so, a fetch requests only as much as it may hold without a
    /// reservation, because the rest would be dropped and read again.
    fn is_memory_scarce(&self) -> bool {
        let bytes = usize::try_from(self.fetch_bytes).unwrap_or(usize::MAX);
        self.caller.logs().fetch_memory().is_memory_scarce(bytes)
    }

    /// Fetches, and builds responses if there is a read permit.
    fn fetch_and_build(
        &self,
        mut position: FetchPosition,
        mut limits: FetchLimits,
        has_permit: bool,
    ) -> impl Future<Output = Result<FetchOutcome, ErrorInfo>> + Send + 'static {
        let caller = self.caller.clone();
        let read_permits = Arc::clone(&self.read_permits);
        let mut builder = ResponseBuilder {
            services: self.services.clone(),
            caller: self.caller.clone(),
            topic: self.topic.clone(),
            partition: self.partition,
            next: self.next,
            until: self.until,
            as_batches: self.as_batches,
            has_sent_response: self.has_sent_response,
            last_epoch: self.last_epoch,
            max_ready_bytes: max_ready_bytes(self.fetch_bytes),
            response_limit: self.response_limit,
        };
        let topic = TopicKey::Id(self.topic_id);
        let number = self.partition;

        async move {
            let logs = caller.logs();
            let mut read_permit = None;
            let mut reservation = None;

            loop {
                let holder = match reservation {
                    Some(_) => Holder::ReservedStream,
                    None => Holder::Stream,
                };
                let topics = caller.topics().for_operation(Operation::Read);
                let partition = topics.find_partition(topic, number).await?;
                let fetch = logs.fetch(&partition, position, limits, holder);
                let (fetched, memory) = fetch.await?;

                let is_empty = fetched.bytes.is_empty();
                let mut outcome = FetchOutcome {
                    leader_epoch: fetched.leader_epoch,
                    high_watermark: fetched.high_watermark,
                    read_permit: None,
                    responses: None,
                };
                if is_empty {
                    // The next fetch has to wait for records.
                    outcome.high_watermark = fetched.high_watermark.min(fetched.next);
                } else if !has_permit && read_permit.is_none() {
                    read_permit = Arc::clone(&read_permits).try_acquire_owned().ok();
                    if read_permit.is_none() {
                        return Ok(outcome);
                    }
                }

                match builder.build(fetched, memory, reservation.take()).await {
                    Ok(BuildResult::NeedsMemory(bytes)) => {
                        let budget = logs.fetch_memory();
                        let memory = budget.reserve_exact(bytes, Holder::Response);
                        reservation = memory.await.map_err(|error| fetch_error(&error))?;
                        // Fetch only the first batch, for which the memory has been reserved.
                        position.max_bytes = 1;
                        limits.max_bytes = 1;
                        limits.max_wait = Duration::ZERO;
                    }
                    Ok(BuildResult::Ready(responses)) => {
                        outcome.read_permit = read_permit;
                        outcome.responses = Some(Ok(responses));
                        return Ok(outcome);
                    }
                    Err(error) => {
                        outcome.responses = Some(Err(error));
                        return Ok(outcome);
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
        let partition = self
            .caller
            .topics()
            .find_partition(key, self.partition)
            .await?;
        let lookup = OffsetLookup {
            isolation: self.isolation,
            ..OffsetLookup::of(position)
        };
        let entry = self.caller.logs().list_offset(&partition, lookup).await?;
        Ok(entry.offset)
    }
}
