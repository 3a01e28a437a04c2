//! Builds a stream's responses from fetched batches, within the memory budget. The batches are decoded into records
//! unless the client requests whole batches.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_broker::Fetched;
use quorate_net::SharedPermit;
use quorate_record::{Batch, BatchError, Compression, Record};
use quorate_types::{ErrorCode, LeaderEpoch, Offset, PartitionId, TopicName};
use quorate_wire::ErrorInfo;
use tokio::sync::OwnedSemaphorePermit;

use super::decoding::{DecodedRecords, decode_batch};
use super::options::{ReadOptions, ResponseFormat};
use crate::caller::Caller;

/// The size of the first fetch, and of the fetches for a client that falls behind.
pub(super) const MIN_FETCH_BYTES: u32 = 64 << 10;
/// The maximum size of a fetch, unless the client requests a different limit.
pub(super) const DEFAULT_FETCH_BYTES: u32 = 512 << 10;
/// The target size of the records in one response. Common gRPC clients accept messages of 4 MiB by default.
const RESPONSE_BYTES: usize = 1 << 20;
/// The memory that a partition may use without reserving it from the shared budget.
const UNRESERVED_BYTES: usize = MIN_FETCH_BYTES as usize;
/// Maximum bytes of responses that are built from one fetch. Any remaining records are fetched again.
const MAX_READY_BYTES: usize = 4 << 20;
/// Decompressed records may be this many times as large as the fetch that they come from.
const MAX_EXPANSION: usize = 16;

/// The resources that a fetch holds until the client has received all of its responses: a read permit, the memory for
/// the fetched bytes, and the memory for the decoded records.
#[derive(Debug, Default)]
pub struct FetchPermits(Mutex<(Option<OwnedSemaphorePermit>, [Option<SharedPermit>; 2])>);

impl FetchPermits {
    pub(super) fn hold(
        &self,
        read_permit: Option<OwnedSemaphorePermit>,
        memory: [Option<SharedPermit>; 2],
    ) {
        *self.0.lock() = (read_permit, memory);
    }

    /// Releases the resources early, because the responses will never be read.
    pub fn release(&self) {
        *self.0.lock() = Default::default();
    }
}

/// The next records of a partition. It has none if it only announces the start offset, or passes offsets without records.
#[derive(Debug, Clone)]
pub struct ReadResponse {
    /// The partition.
    pub partition: PartitionId,
    /// The records, for [`ResponseFormat::Records`].
    pub records: Vec<Record>,
    /// The batches, for [`ResponseFormat::Batches`]. The first may start before the reader's position.
    pub batches: Bytes,
    /// The offset at which the next response starts.
    pub next: Offset,
    /// The epoch of the record before `next`, if it is known (KIP-320).
    pub last_epoch: Option<LeaderEpoch>,
    /// The offset at which the reader's isolation level currently ends the log.
    pub high_watermark: Offset,
    /// The first offset of the log.
    pub log_start: Offset,
    /// The epoch of the leader that has served the fetch.
    pub leader_epoch: LeaderEpoch,
    /// Must be held until the client has received the response. All responses of a fetch share it.
    pub permits: Arc<FetchPermits>,
}

/// Returns the maximum bytes of decoded records that may wait for a client that fetches `fetch_bytes` at a time.
pub(super) fn max_ready_bytes(fetch_bytes: u32) -> usize {
    usize::try_from(fetch_bytes)
        .unwrap_or(MAX_READY_BYTES)
        .saturating_mul(MAX_EXPANSION)
        .clamp(UNRESERVED_BYTES, MAX_READY_BYTES)
}

/// Builds the responses of one fetch.
pub(super) struct ResponseBuilder {
    pub(super) caller: Caller,
    pub(super) topic: TopicName,
    pub(super) partition: PartitionId,
    /// The next offset for the client.
    pub(super) next: Offset,
    /// The end offset, if the client wants only the records below it.
    pub(super) until: Option<Offset>,
    pub(super) options: ReadOptions,
    /// Whether the client has had a response for this partition.
    pub(super) has_sent_response: bool,
    /// The epoch of the record before `next`, if it is known.
    pub(super) last_epoch: Option<LeaderEpoch>,
    /// Maximum bytes of decoded records that may wait for the client.
    pub(super) max_ready_bytes: usize,
}

/// The responses, or the memory that is missing to build them.
pub(super) enum BuildResult {
    Ready(BuiltResponses),
    /// The bytes needed for the decompressed records plus the compressed batch. The caller must reserve them and fetch
    /// again.
    NeedsMemory(usize),
}

/// Responses for the client, and the position at which to continue reading.
#[derive(Default)]
pub(super) struct BuiltResponses {
    pub(super) ready: Vec<ReadResponse>,
    /// Where the next fetch starts.
    pub(super) next: Offset,
    /// The epoch of the record before `next`, if it is known.
    pub(super) last_epoch: Option<LeaderEpoch>,
    /// Memory for the fetched bytes, until the client has received the responses.
    pub(super) fetch_memory: Option<SharedPermit>,
    /// Memory for the decoded records, until the client has received the responses.
    pub(super) decoded_memory: Option<SharedPermit>,
}

impl BuiltResponses {
    /// Adds a response that ends at the current position.
    fn push(&mut self, response: ReadResponse) {
        self.ready.push(ReadResponse {
            next: self.next,
            last_epoch: self.last_epoch,
            ..response
        });
    }
}

fn is_compressed(batch: &Batch) -> bool {
    batch.header().compression != Compression::None
}

impl ResponseBuilder {
    /// Builds the responses for a fetch whose bytes are covered by `memory`. If there is a `reservation`, it covers
    /// both these bytes and everything that is decoded from them.
    ///
    /// # Errors
    /// The log was truncated below the client's offset, or the records cannot be decoded or are too
    /// large for the client.
    pub(super) async fn build(
        &mut self,
        fetched: Fetched,
        memory: Option<SharedPermit>,
        reservation: Option<SharedPermit>,
    ) -> Result<BuildResult, ErrorInfo> {
        if let Some((_epoch, end)) = fetched.diverging {
            return Err(self.truncated(end));
        }

        let mut responses = BuiltResponses {
            next: self.next,
            last_epoch: self.last_epoch,
            fetch_memory: memory,
            ..BuiltResponses::default()
        };
        let template = ReadResponse {
            partition: self.partition,
            records: Vec::new(),
            batches: Bytes::new(),
            next: self.next,
            last_epoch: self.last_epoch,
            high_watermark: fetched.high_watermark,
            log_start: fetched.log_start,
            leader_epoch: fetched.leader_epoch,
            permits: Arc::default(),
        };

        if fetched.bytes.is_empty() {
            if fetched.next > self.next {
                // The records before the fetch's next offset have been removed from the log.
                responses.next = fetched.next;
                responses.last_epoch = fetched.last_epoch;
            }
            if !self.has_sent_response || responses.next > self.next {
                responses.push(template);
            }
            return Ok(BuildResult::Ready(responses));
        }

        let batches = Batch::split(Bytes::clone(&fetched.bytes));
        let batches = batches.map_err(|error| self.corrupt(&error.to_string(), None))?;
        if self.options.format == ResponseFormat::Batches {
            self.add_batches(&mut responses, template, &fetched.bytes, &batches)?;
            return Ok(BuildResult::Ready(responses));
        }

        let batches_end = batches.last().map(Batch::end_offset);
        let mut result = self
            .add_records(responses, template.clone(), batches, reservation)
            .await?;
        // Pass the markers and aborted records at the end now, because the client may stop after its last record.
        if let BuildResult::Ready(responses) = &mut result
            && Some(responses.next) == batches_end
            && fetched.next > responses.next
            && fetched.last_epoch.is_some()
            && self.until.is_none()
        {
            responses.next = fetched.next;
            responses.last_epoch = fetched.last_epoch;
            responses.push(template);
        }
        Ok(result)
    }

    /// Adds one response with as many whole batches as the client can receive in one message.
    fn add_batches(
        &self,
        responses: &mut BuiltResponses,
        template: ReadResponse,
        fetched: &Bytes,
        batches: &[Batch],
    ) -> Result<(), ErrorInfo> {
        let mut bytes = 0;
        for batch in batches {
            if bytes + batch.size() > self.options.response_limit {
                break;
            }
            bytes += batch.size();
            responses.next = batch.end_offset();
            responses.last_epoch = Some(batch.leader_epoch());
        }

        if bytes == 0
            && let Some(first) = batches.first()
        {
            return Err(self.too_large("batch", first.base_offset(), first.size()));
        }

        responses.push(ReadResponse {
            batches: fetched.slice(..bytes),
            ..template
        });
        Ok(())
    }

    /// Adds responses with the decoded records of the batches, for as many as the memory allows.
    async fn add_records(
        &mut self,
        mut responses: BuiltResponses,
        template: ReadResponse,
        batches: Vec<Batch>,
        reservation: Option<SharedPermit>,
    ) -> Result<BuildResult, ErrorInfo> {
        let fetch_memory = responses.fetch_memory.as_ref();
        let fetched_bytes = fetch_memory.map_or(0, SharedPermit::units);
        // If memory is scarce, a large batch must not stay in memory while a slow client reads it. The records that fit
        // into the budget are copied out, and the rest are fetched again.
        let caller = self.caller.clone();
        let budget = caller.logs().fetch_memory();
        let is_memory_scarce =
            fetched_bytes > UNRESERVED_BYTES && budget.is_memory_scarce(fetched_bytes);
        let copies_all_records = is_memory_scarce || batches.iter().all(is_compressed);

        // Copied and decompressed records need memory of their own.
        let has_reservation = reservation.is_some();
        let (limit, mut memory) = if has_reservation {
            (self.max_ready_bytes, reservation)
        } else if is_memory_scarce || batches.iter().any(is_compressed) {
            budget.try_reserve(self.max_ready_bytes)
        } else {
            (MAX_READY_BYTES, None)
        };

        let mut copied_bytes = 0;
        for batch in batches {
            if copied_bytes >= limit {
                break;
            }
            let remaining = limit - copied_bytes;
            let is_first_batch = responses.ready.is_empty();
            let epoch = batch.leader_epoch();
            let end = batch.end_offset();
            let size = batch.size();
            let is_compressed = is_compressed(&batch);
            let copy_records = is_memory_scarce || is_compressed;
            let Some(chunks) = self
                .decode(batch, copy_records, remaining, is_first_batch)
                .await?
            else {
                break;
            };

            if copy_records {
                let bytes: usize = chunks.iter().map(|chunk| chunk.bytes).sum();
                if bytes > remaining && !has_reservation {
                    // A single record is larger than the budget.
                    if !is_first_batch {
                        break;
                    }
                    if is_compressed {
                        // A fetch must not hold memory while it waits for more.
                        return Ok(BuildResult::NeedsMemory(bytes.saturating_add(size)));
                    }
                    // Keep the fetch's reservation, which is large enough for the copy of an uncompressed record.
                    memory = responses.fetch_memory.take();
                }
                copied_bytes += bytes;
            }

            self.push_records(&mut responses, &template, chunks, epoch);
            if self.next < end {
                // The next fetch returns the rest of the batch, or reports why it cannot be decoded.
                break;
            }
        }

        shrink(&mut memory, copied_bytes);
        responses.decoded_memory = memory;
        if copies_all_records {
            // The records no longer refer to the fetched bytes.
            responses.fetch_memory = None;
        }
        Ok(BuildResult::Ready(responses))
    }

    fn push_records(
        &mut self,
        responses: &mut BuiltResponses,
        template: &ReadResponse,
        chunks: Vec<DecodedRecords>,
        epoch: LeaderEpoch,
    ) {
        responses.last_epoch = Some(epoch);
        for DecodedRecords { records, next, .. } in chunks {
            self.next = self.next.max(next);
            responses.next = self.next;
            responses.push(ReadResponse {
                records,
                ..template.clone()
            });
        }
    }

    /// Decodes the requested records of a batch, up to about `max_bytes` but at least one record. Stops before a record
    /// that cannot be decoded or is too large for the client.
    ///
    /// If the first requested record is such a record, the result depends on `is_first_batch`. The first batch of a
    /// fetch returns an error. A later batch returns `None`, so that the client gets the responses built so far, and
    /// the next fetch starts with that batch.
    async fn decode(
        &self,
        batch: Batch,
        copy_records: bool,
        max_bytes: usize,
        is_first_batch: bool,
    ) -> Result<Option<Vec<DecodedRecords>>, ErrorInfo> {
        let end = batch.end_offset();
        let mut chunks = match self.decode_chunks(batch, copy_records, max_bytes).await {
            Ok(chunks) => chunks,
            Err(_) if !is_first_batch => return Ok(None),
            Err(error) => return Err(self.corrupt(&error.to_string(), Some(end))),
        };

        let is_too_large = |chunk: &DecodedRecords| chunk.bytes > self.options.response_limit;
        let Some(index) = chunks.iter().position(is_too_large) else {
            return Ok(Some(chunks));
        };
        if index == 0 && is_first_batch {
            let chunk = &chunks[0];
            let offset = chunk
                .records
                .first()
                .map_or(self.next, |record| record.offset);
            return Err(self.too_large("record", offset, chunk.bytes));
        }

        chunks.truncate(index);
        Ok((!chunks.is_empty()).then_some(chunks))
    }

    /// Decodes a batch, on a blocking thread if it has to be decompressed.
    async fn decode_chunks(
        &self,
        batch: Batch,
        copy_records: bool,
        max_bytes: usize,
    ) -> Result<Vec<DecodedRecords>, BatchError> {
        let from = self.next;
        let until = self.until;
        let chunk_bytes = RESPONSE_BYTES
            .min(max_bytes)
            .min(self.options.response_limit);
        let is_compressed = is_compressed(&batch);
        let decode = move || {
            let mut chunks = decode_batch(&batch, from, until, chunk_bytes, max_bytes)?;
            if copy_records {
                // A few records must not keep the whole fetched or decompressed batch alive.
                for chunk in &mut chunks {
                    Record::detach_all(&mut chunk.records);
                }
            }
            Ok(chunks)
        };
        if !is_compressed {
            return decode();
        }

        let decoding = self.caller.gateway.record_work().run(decode);
        decoding.await.unwrap_or_else(|error| {
            Err(BatchError::Records(if error.is_panic() {
                "decoding failed"
            } else {
                "the node is shutting down"
            }))
        })
    }

    /// The error for a log that was truncated to `end`, below the client's offset.
    fn truncated(&self, end: Offset) -> ErrorInfo {
        let message = format!(
            "{}-{}: the log was truncated to offset {end}, which is before the consumer's position (KIP-320)",
            self.topic, self.partition
        );
        let mut error = ErrorInfo::new(ErrorCode::OffsetOutOfRange, message);
        error.set("diverging_offset", end);
        error
    }

    fn too_large(&self, what: &str, offset: Offset, bytes: usize) -> ErrorInfo {
        let message = format!(
            "{}-{}: the {what} at offset {offset} has {bytes} bytes, which exceeds this client's message size \
             limit; raise `grpc.max_receive_message_length` on its channel and pass the same size in \
             `receive_limit_bytes`",
            self.topic, self.partition
        );
        ErrorInfo::new(ErrorCode::MessageTooLarge, message)
    }

    /// The error for records that cannot be decoded. If their `end` is known, it explains how to skip them.
    fn corrupt(&self, why: &str, end: Option<Offset>) -> ErrorInfo {
        let message = format!(
            "{}-{}, offset {}: the records cannot be decoded: {why}",
            self.topic, self.partition, self.next
        );
        let mut error = ErrorInfo::new(ErrorCode::CorruptMessage, message);

        if let Some(next) = end {
            error.message = format!(
                "{}; continue from offset {next} to skip them",
                error.message
            );
            error.set("next_offset", next);
        }
        error
    }
}

/// Releases the memory that exceeds `size` bytes.
fn shrink(memory: &mut Option<SharedPermit>, size: usize) {
    if let Some(permit) = memory {
        permit.shrink_to(size);
    }
}
