//! Builds responses from fetched batches. Decodes the batches unless the client asks for whole
//! ones, and keeps to the memory budget.

use bytes::Bytes;
use quorate_broker::Fetched;
use quorate_gateway::Caller;
use quorate_net::SharedPermit;
use quorate_proto::v1;
use quorate_record::{Batch, BatchError, Compression};
use quorate_types::{ErrorCode, LeaderEpoch, Offset, PartitionId};
use quorate_wire::ErrorInfo;

use crate::edge::Edge;
use crate::records::{DecodedRecords, decode_batch};

/// Bytes of the first fetch, and of those for a client that falls behind.
pub(super) const MIN_FETCH_BYTES: u32 = 64 << 10;
/// The most bytes of one fetch, unless the client requests another limit.
pub(super) const DEFAULT_FETCH_BYTES: u32 = 512 << 10;
/// Bytes of records in one response. Common gRPC clients accept messages of 4 MiB by default.
const RESPONSE_BYTES: usize = 1 << 20;
/// A partition's part of the stream's own share of memory.
const OWN_SHARE: usize = MIN_FETCH_BYTES as usize;
/// Most bytes of responses built from one fetch; the rest is read again.
const MAX_READY_BYTES: usize = 4 << 20;
/// Decompressed records may be this many times as large as the fetch that they come from.
const MAX_EXPANSION: usize = 16;

/// The largest message that gRPC clients accept by default, in bytes.
const DEFAULT_MESSAGE_LIMIT: u32 = 4 << 20;
/// Bytes of a response besides its records.
const RESPONSE_OVERHEAD: usize = 1 << 10;

/// Most bytes of records in one response, for a client that accepts messages of this size (0: the
/// default).
pub(crate) fn response_limit(message_limit: u32) -> usize {
    let limit = match message_limit {
        0 => DEFAULT_MESSAGE_LIMIT,
        limit => limit,
    };
    usize::try_from(limit)
        .unwrap_or(usize::MAX)
        .saturating_sub(RESPONSE_OVERHEAD)
}

/// Most bytes of decoded records that may wait for a client that fetches `fetch_bytes` at a time.
pub(super) fn max_ready_bytes(fetch_bytes: u32) -> usize {
    usize::try_from(fetch_bytes)
        .unwrap_or(MAX_READY_BYTES)
        .saturating_mul(MAX_EXPANSION)
        .clamp(OWN_SHARE, MAX_READY_BYTES)
}

/// Builds the responses of one fetch.
pub(super) struct ResponseBuilder {
    pub(super) edge: Edge,
    pub(super) caller: Caller,
    pub(super) topic: String,
    pub(super) partition: PartitionId,
    /// The next offset for the client.
    pub(super) next: Offset,
    /// The end offset, if the client wants only the records below it.
    pub(super) until: Option<Offset>,
    pub(super) as_batches: bool,
    /// Whether the client has had a response for this partition.
    pub(super) is_announced: bool,
    /// The epoch of the record before `next`, if it is known.
    pub(super) last_epoch: Option<LeaderEpoch>,
    /// Most bytes of decoded records that may wait for the client.
    pub(super) max_ready_bytes: usize,
    /// Most bytes of records in one response.
    pub(super) response_limit: usize,
}

/// The responses, or the memory that is missing to build them.
pub(super) enum BuildResult {
    Ready(BuiltResponses),
    /// Memory for the decompressed records plus the compressed batch, in bytes. Reserve it and
    /// fetch again.
    NeedsMemory(usize),
}

/// Responses for the client, and where to read on.
#[derive(Default)]
pub(super) struct BuiltResponses {
    /// Each with the epoch of the last record up to its end.
    pub(super) ready: Vec<(v1::ConsumeResponse, Option<LeaderEpoch>)>,
    /// Where the next fetch starts.
    pub(super) next: Offset,
    /// The epoch of the record before `next`, if it is known.
    pub(super) last_epoch: Option<LeaderEpoch>,
    /// Memory for the fetched bytes, until the client has received the responses.
    pub(super) fetch_memory: Option<SharedPermit>,
    /// Memory for the decoded records, until then.
    pub(super) decoded_memory: Option<SharedPermit>,
}

fn is_compressed(batch: &Batch) -> bool {
    batch.header().compression != Compression::None
}

impl ResponseBuilder {
    /// Builds the responses of a fetch, for whose bytes `memory` was reserved. If `reserved` is given,
    /// it covers these bytes and everything decoded from them.
    ///
    /// # Errors
    /// The log was truncated below the client's offset, or the records cannot be decoded or are too
    /// large for the client.
    pub(super) async fn build(
        &mut self,
        fetched: Fetched,
        memory: Option<SharedPermit>,
        reserved: Option<SharedPermit>,
    ) -> Result<BuildResult, ErrorInfo> {
        if let Some((_epoch, end)) = fetched.diverging {
            return Err(self.truncated(end));
        }
        let mut built = BuiltResponses {
            next: self.next,
            last_epoch: self.last_epoch,
            fetch_memory: memory,
            ..BuiltResponses::default()
        };
        let template = v1::ConsumeResponse {
            partition: self.partition.to_signed(),
            next_offset: self.next.to_signed(),
            high_watermark: fetched.high_watermark.to_signed(),
            log_start_offset: fetched.log_start.to_signed(),
            leader_epoch: fetched.leader_epoch.to_signed(),
            ..v1::ConsumeResponse::default()
        };
        if fetched.bytes.is_empty() {
            if fetched.next > self.next {
                // The records up to there were removed from the log.
                (built.next, built.last_epoch) = (fetched.next, fetched.last_epoch);
            }
            if !self.is_announced || built.next > self.next {
                let empty = v1::ConsumeResponse {
                    next_offset: built.next.to_signed(),
                    ..template
                };
                built.ready.push((empty, built.last_epoch));
            }
            return Ok(BuildResult::Ready(built));
        }
        let split = Batch::split(Bytes::clone(&fetched.bytes));
        let batches = split.map_err(|error| self.corrupt(&error.to_string(), None))?;
        if self.as_batches {
            self.add_batches(&mut built, template, &fetched.bytes, &batches)?;
            return Ok(BuildResult::Ready(built));
        }
        self.add_records(built, template, batches, reserved).await
    }

    /// Adds a response with the whole batches that the client can receive in one message.
    fn add_batches(
        &self,
        built: &mut BuiltResponses,
        template: v1::ConsumeResponse,
        fetched: &Bytes,
        batches: &[Batch],
    ) -> Result<(), ErrorInfo> {
        let mut bytes = 0;
        for batch in batches {
            if bytes + batch.size() > self.response_limit {
                break;
            }
            bytes += batch.size();
            built.next = batch.end_offset();
            built.last_epoch = Some(batch.leader_epoch());
        }
        if let Some(first) = batches.first().filter(|_| bytes == 0) {
            return Err(self.too_large("batch", first.base_offset(), first.size()));
        }
        let response = v1::ConsumeResponse {
            next_offset: built.next.to_signed(),
            batches: fetched.slice(..bytes),
            ..template
        };
        built.ready.push((response, built.last_epoch));
        Ok(())
    }

    /// Adds responses with the decoded records of the batches, as far as the memory allows.
    async fn add_records(
        &mut self,
        mut built: BuiltResponses,
        template: v1::ConsumeResponse,
        batches: Vec<Batch>,
        reserved: Option<SharedPermit>,
    ) -> Result<BuildResult, ErrorInfo> {
        let fetch_memory = built.fetch_memory.as_ref();
        let fetched_bytes = fetch_memory.map_or(0, SharedPermit::units);
        // If memory is scarce, a large batch is not kept while the client is slow to read. The records
        // that fit into the budget are copied out, and the rest is read again.
        let caller = self.caller.clone();
        let budget = caller.logs().fetch_memory();
        let is_scarce = fetched_bytes > OWN_SHARE && budget.is_scarce(fetched_bytes);
        let all_copied = is_scarce || batches.iter().all(is_compressed);
        // Copied and decompressed records need memory of their own.
        let has_reserved = reserved.is_some();
        let (limit, mut memory) = if has_reserved {
            (self.max_ready_bytes, reserved)
        } else if is_scarce || batches.iter().any(is_compressed) {
            budget.try_reserve(self.max_ready_bytes)
        } else {
            (MAX_READY_BYTES, None)
        };
        let mut copied = 0;
        for batch in batches {
            if copied >= limit {
                break;
            }
            let (left, is_first) = (limit - copied, built.ready.is_empty());
            let (epoch, end, size) = (batch.leader_epoch(), batch.end_offset(), batch.size());
            let is_compressed = is_compressed(&batch);
            let copies = is_scarce || is_compressed;
            let Some(decoded) = self.decode(batch, copies, left, is_first).await? else {
                break;
            };
            if copies {
                let bytes: usize = decoded.iter().map(|chunk| chunk.bytes).sum();
                if bytes > left && !has_reserved {
                    // A single record is larger than the budget.
                    if !is_first {
                        break;
                    }
                    if is_compressed {
                        // A fetch that waits for memory must not keep any.
                        return Ok(BuildResult::NeedsMemory(bytes.saturating_add(size)));
                    }
                    memory = built.fetch_memory.take();
                }
                copied += bytes;
            }
            self.push_records(&mut built, &template, decoded, epoch);
            if self.next < end {
                // The next fetch returns the rest of the batch, or reports why it cannot be decoded.
                break;
            }
        }
        shrink(&mut memory, copied);
        built.decoded_memory = memory;
        if all_copied {
            // The records do not refer to the fetched bytes any more.
            built.fetch_memory = None;
        }
        built.next = self.next;
        Ok(BuildResult::Ready(built))
    }

    fn push_records(
        &mut self,
        built: &mut BuiltResponses,
        template: &v1::ConsumeResponse,
        decoded: Vec<DecodedRecords>,
        epoch: LeaderEpoch,
    ) {
        for DecodedRecords { records, next, .. } in decoded {
            self.next = self.next.max(next);
            let response = v1::ConsumeResponse {
                records,
                next_offset: self.next.to_signed(),
                ..template.clone()
            };
            built.ready.push((response, Some(epoch)));
        }
        built.last_epoch = Some(epoch);
    }

    /// Decodes the wanted records of a batch, up to about `max_bytes`, but at least one record. Stops
    /// before a record that cannot be decoded or is too large for the client.
    ///
    /// If that is the first one, the result is an error for the first batch. For a later batch it is
    /// none: the client gets the responses built so far, and the next fetch starts with this batch.
    async fn decode(
        &self,
        batch: Batch,
        copies: bool,
        max_bytes: usize,
        is_first: bool,
    ) -> Result<Option<Vec<DecodedRecords>>, ErrorInfo> {
        let end = batch.end_offset();
        let mut decoded = match self.decode_chunks(batch, copies, max_bytes).await {
            Ok(decoded) => decoded,
            Err(_) if !is_first => return Ok(None),
            Err(error) => return Err(self.corrupt(&error.to_string(), Some(end))),
        };
        let is_too_large = |chunk: &DecodedRecords| chunk.bytes > self.response_limit;
        let Some(index) = decoded.iter().position(is_too_large) else {
            return Ok(Some(decoded));
        };
        if index == 0 && is_first {
            let chunk = &decoded[0];
            let first = chunk.records.first();
            let known = first.and_then(|record| Offset::from_signed(record.offset).ok());
            let offset = known.unwrap_or(self.next);
            return Err(self.too_large("record", offset, chunk.bytes));
        }
        decoded.truncate(index);
        Ok(Some(decoded).filter(|chunks| !chunks.is_empty()))
    }

    /// Decodes on a thread for blocking work if the batch has to be decompressed.
    async fn decode_chunks(
        &self,
        batch: Batch,
        copies: bool,
        max_bytes: usize,
    ) -> Result<Vec<DecodedRecords>, BatchError> {
        let (from, until) = (self.next, self.until);
        let chunk_bytes = RESPONSE_BYTES.min(max_bytes).min(self.response_limit);
        let is_compressed = is_compressed(&batch);
        let decode = move || decode_batch(&batch, from, until, chunk_bytes, max_bytes, copies);
        if !is_compressed {
            return decode();
        }
        let decoding = self.edge.decompressions().run(decode);
        decoding.await.unwrap_or_else(|ended| {
            Err(BatchError::Records(if ended.is_panic() {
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
        let offset = end.to_string();
        error.metadata.insert("diverging_offset".to_owned(), offset);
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

    /// The error for records that cannot be decoded. With their `end` it says how to skip them.
    fn corrupt(&self, why: &str, end: Option<Offset>) -> ErrorInfo {
        let message = format!(
            "{}-{}, offset {}: the records cannot be decoded: {why}",
            self.topic, self.partition, self.next
        );
        let mut error = ErrorInfo::new(ErrorCode::CorruptMessage, message);
        if let Some(next) = end {
            let offset = next.to_string();
            error.message = format!(
                "{}; continue from offset {offset} to skip them",
                error.message
            );
            error.metadata.insert("next_offset".to_owned(), offset);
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
