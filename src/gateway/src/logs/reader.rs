//! Reads one partition for a stream, in a loop of fetches that survives leader changes.
//!
//! The reader is at most one fetch ahead of the client. Fetching records requires a read permit, of which each stream
//! has a few. Waiting for new records does not require one.
//!
//! The first response for a partition *announces* its start offset to the client, even if it has no records.

pub(crate) mod decoding;
pub(crate) mod options;
mod polls;
pub(crate) mod responses;
pub(crate) mod shared_waits;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Holder, OffsetPosition};
use quorate_macros::boxed;
use quorate_metadata::Topic;
use quorate_types::{
    ErrorCode, LeaderEpoch, Offset, PartitionId, TopicId, TopicName, TopicPartition,
};
use quorate_wire::ErrorInfo;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, Span};

use self::options::{ReadOptions, Start, Waiting};
use self::polls::{MAX_WAIT, wait_for_news};
use self::responses::{
    BuildResult, BuiltResponses, DEFAULT_FETCH_BYTES, MIN_FETCH_BYTES, ReadResponse,
    ResponseBuilder, max_ready_bytes,
};
use crate::caller::Caller;
use crate::calls::{OffsetLookup, TopicKey};
use crate::forward::retry::Backoff;
use crate::logs::fetch_error;

/// The number of read permits of a stream. At most this many of its partitions are being read, or have records that the
/// client has not received. Each of those partitions may use 64 KiB without a reservation (`STREAM_MEMORY` in
/// `src/config/src/node.rs` accounts for it). Anything above that counts against the memory that all streams share.
pub const READ_PERMITS: usize = 4;
/// The most bytes that a client may request in one fetch.
const MAX_FETCH_BYTES: u32 = 8 << 20;
/// A client that reads the next response within this time is keeping up.
const FAST_CLIENT_TIME: Duration = Duration::from_millis(10);
/// A client that takes longer than this to read the next response is falling behind.
const SLOW_CLIENT_TIME: Duration = Duration::from_millis(200);
/// The first pause between attempts.
const MIN_BACKOFF: Duration = Duration::from_millis(10);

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

/// Creates the readers of one stream, which share its options and read permits.
#[derive(Clone)]
pub struct StreamReaders {
    caller: Caller,
    span: Span,
    options: ReadOptions,
    read_permits: Arc<Semaphore>,
}

impl StreamReaders {
    /// Starts a stream, which fetches from other nodes the partitions that they lead. Its fetches run in the current span.
    pub fn new(caller: &Caller, mut options: ReadOptions) -> Self {
        options.max_fetch_bytes = match options.max_fetch_bytes {
            0 => DEFAULT_FETCH_BYTES,
            requested => requested.min(MAX_FETCH_BYTES),
        };
        Self {
            caller: caller.forwarding(),
            span: Span::current(),
            options,
            read_permits: Arc::new(Semaphore::new(READ_PERMITS)),
        }
    }

    /// Creates the reader of a partition.
    pub fn reader(&self, topic: &Topic, partition: PartitionId, start: Start) -> PartitionReader {
        PartitionReader {
            caller: self.caller.clone(),
            span: self.span.clone(),
            options: self.options,
            topic: topic.name.clone(),
            topic_id: topic.id,
            partition,
            start: Some(start),
            next: Offset::ZERO,
            last_epoch: None,
            seen_epoch: None,
            until: None,
            fetch_bytes: MIN_FETCH_BYTES.min(self.options.max_fetch_bytes),
            ready: VecDeque::new(),
            sent_at: None,
            has_sent_response: false,
            high_watermark: Offset::ZERO,
            read_permits: Arc::clone(&self.read_permits),
            read_permit: None,
        }
    }
}

/// Reads one partition in a sequence of fetches.
pub struct PartitionReader {
    caller: Caller,
    span: Span,
    options: ReadOptions,
    topic: TopicName,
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
    fetch_bytes: u32,
    /// Responses that the client has not received.
    ready: VecDeque<ReadResponse>,
    /// The time at which the last response was returned, until the client asks for the next one.
    sent_at: Option<Instant>,
    /// Whether the client knows the start offset.
    has_sent_response: bool,
    /// The high watermark of the last fetch. Records below it can be read without waiting.
    high_watermark: Offset,
    /// Shared by the partitions of the stream.
    read_permits: Arc<Semaphore>,
    /// The read permit that this reader has acquired for its next fetch. It then moves to that fetch's responses.
    read_permit: Option<OwnedSemaphorePermit>,
}

impl PartitionReader {
    /// Finds the start offset without reading, and retries until a leader answers. The first response
    /// then does not have to announce the offset.
    #[boxed]
    pub async fn start(&mut self) -> Result<Offset, ErrorInfo> {
        let mut backoff = Backoff(MIN_BACKOFF);
        loop {
            let result = self.find_start().await;
            self.read_permit = None;
            match result {
                Ok(()) => {
                    self.has_sent_response = true;
                    return Ok(self.next);
                }
                Err(error) if error.code.is_retriable() && self.topic_exists() => {
                    backoff.wait().await;
                }
                Err(error) => return Err(self.with_position(error)),
            }
        }
    }

    /// Like [`Self::next_response`], but combines all remaining responses of a fetch into one.
    #[boxed]
    pub async fn next_fetch(&mut self) -> Result<Option<ReadResponse>, ErrorInfo> {
        let Some(mut combined) = self.next_response().await? else {
            return Ok(None);
        };
        for response in self.ready.drain(..) {
            combined.records.extend(response.records);
            combined.next = response.next;
            combined.last_epoch = response.last_epoch;
        }
        self.read_permit = None;
        Ok(Some(combined))
    }

    /// Returns the next response, or `None` once the end offset that the client requested has been reached.
    #[boxed]
    pub async fn next_response(&mut self) -> Result<Option<ReadResponse>, ErrorInfo> {
        self.adapt_fetch_size();

        let mut backoff = Backoff(MIN_BACKOFF);
        loop {
            if let Some(response) = self.ready.pop_front() {
                self.sent_at = Some(Instant::now());
                self.has_sent_response = true;
                return Ok(Some(response));
            }

            self.read_permit = None;
            if self.has_sent_response && self.until.is_some_and(|end| self.next >= end) {
                return Ok(None);
            }

            match self.fetch_next().await {
                Ok(()) => backoff = Backoff(MIN_BACKOFF),
                Err(error) if error.code.is_retriable() && self.topic_exists() => {
                    self.read_permit = None;
                    backoff.wait().await;
                }
                Err(error) => return Err(self.with_position(error)),
            }
        }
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
            self.fetch_bytes = (self.fetch_bytes * 2).min(self.options.max_fetch_bytes);
        } else if reading_time > SLOW_CLIENT_TIME {
            self.fetch_bytes = (self.fetch_bytes / 2)
                .max(MIN_FETCH_BYTES)
                .min(self.options.max_fetch_bytes);
        }
    }

    fn topic_exists(&self) -> bool {
        self.caller.metadata().topic(self.topic_id).is_some()
    }

    /// Adds the partition and the offset at which reading stopped to an error.
    fn with_position(&self, error: ErrorInfo) -> ErrorInfo {
        // The topic was in this node's image, so it can be missing now only because it was deleted.
        let key = TopicKey::Both(self.topic.as_str(), self.topic_id);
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
        add("topic", self.topic.to_string());
        add("partition", self.partition.to_string());
        add("offset", self.next.to_string());
        error
    }

    async fn find_start(&mut self) -> Result<(), ErrorInfo> {
        if let Some(start) = self.start {
            // A known offset needs no lookup.
            if self.options.until_end || !matches!(start, Start::Offset(..)) {
                self.acquire_read_permit().await;
            }
            (self.next, self.last_epoch) = self.start_offset(start).await?;
            if self.options.until_end {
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
            isolation: self.options.isolation,
        };
        if should_wait && self.options.waiting == Waiting::Shared {
            let id = TopicPartition::new(self.topic_id, self.partition);
            wait_for_news(&self.caller, id, position).await;
            should_wait = false;
        }
        if self.options.waiting == Waiting::PollingWithPermit || !should_wait {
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
        let fetch = self.caller.quotas().metered(fetch);
        let fetch = tokio::spawn(fetch.instrument(self.span.clone()));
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
        let read_permit = self.read_permit.take().or(outcome.read_permit);
        let memory = [responses.fetch_memory, responses.decoded_memory];
        if let Some(response) = responses.ready.first() {
            response.permits.hold(read_permit, memory);
        }
        self.ready.extend(responses.ready);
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
            caller: self.caller.clone(),
            topic: self.topic.clone(),
            partition: self.partition,
            next: self.next,
            until: self.until,
            options: self.options,
            has_sent_response: self.has_sent_response,
            last_epoch: self.last_epoch,
            max_ready_bytes: max_ready_bytes(self.fetch_bytes),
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
            Start::Earliest => OffsetPosition::Earliest,
            Start::Latest => OffsetPosition::Latest,
            Start::Timestamp(time) => OffsetPosition::Timestamp(time),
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
            isolation: self.options.isolation,
            ..OffsetLookup::of(position)
        };
        let entry = self.caller.logs().list_offset(&partition, lookup).await?;
        Ok(entry.offset)
    }
}
