//! The batches of one partition that are sent and not yet acknowledged.

use quorate_record::{Batch, BatchBuilder, ProducerTag, Record};
use quorate_wire::ErrorInfo;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::producer::accumulator::SealedBatch;
use crate::producer::delivery::DeliveryPromise;

/// An in-flight batch. Its sequence numbers stay the same across retries.
pub(crate) struct InFlightBatch {
    /// The handle through which the outcome of its records is reported to the application.
    pub(crate) promise: DeliveryPromise,
    /// When its records fail if they are not delivered.
    pub(crate) deadline: Instant,
    /// Its share of the producer's buffer.
    permit: OwnedSemaphorePermit,
    /// The encoded batch, with producer ID, epoch and sequence number.
    pub(crate) batch: Batch,
    /// The ID of the request that carries it, or 0 if it has to be sent again.
    pub(crate) request_id: u64,
    /// When it was sent on the current stream; `None` if it was not.
    pub(crate) sent_at: Option<Instant>,
    /// Whether it was sent on an earlier stream, and so may already be in the log.
    pub(crate) maybe_appended: bool,
    /// How many later batches have been acknowledged before this one.
    pub(crate) overtaken_by: usize,
    /// A permanent error. The batch fails with it as soon as it is the oldest.
    pub(crate) refused: Option<ErrorInfo>,
}

impl InFlightBatch {
    /// Encodes a batch that has not been sent yet. `tag` is `None` while the producer has no ID.
    pub(crate) fn new(sealed: SealedBatch, tag: Option<ProducerTag>) -> Self {
        let builder = match tag {
            Some(tag) => sealed.builder.producer(tag),
            None => sealed.builder,
        };
        Self {
            promise: sealed.promise,
            deadline: sealed.deadline,
            permit: sealed.permit,
            batch: builder.build(),
            request_id: 0,
            sent_at: None,
            maybe_appended: false,
            overtaken_by: 0,
            refused: None,
        }
    }
}

/// Runs [`InFlightBatch::new`] on a blocking thread. Returns `None` if the runtime is shutting down.
pub(crate) async fn encode_on_blocking_thread(
    sealed: SealedBatch,
    tag: Option<ProducerTag>,
) -> Option<InFlightBatch> {
    let result = tokio::task::spawn_blocking(move || InFlightBatch::new(sealed, tag)).await;
    match result {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        result => result.ok(),
    }
}

/// Splits a batch into two that keep its records and sequence numbers.
///
/// # Errors
/// Returns the batch unchanged if it has a single record or cannot be decoded.
pub(crate) fn split_in_half(
    mut entry: InFlightBatch,
) -> Result<(InFlightBatch, InFlightBatch), Box<InFlightBatch>> {
    let records = entry.batch.records().unwrap_or_default();
    if records.len() < 2 {
        return Err(Box::new(entry));
    }

    let header = entry.batch.header();
    let build_half = |records: &[Record], sequence_delta: u32, promise, permit| {
        let mut builder = BatchBuilder::new(header.compression);
        for record in records {
            let key = record.key.as_deref();
            let value = record.value.as_deref();
            builder.push(record.timestamp, key, value, &record.headers.to_vec());
        }

        let tag = header.producer.map(|tag| ProducerTag {
            base_sequence: tag.base_sequence.plus(sequence_delta),
            ..tag
        });
        let sealed = SealedBatch {
            builder,
            promise,
            deadline: entry.deadline,
            permit,
        };
        InFlightBatch {
            maybe_appended: entry.maybe_appended,
            overtaken_by: entry.overtaken_by,
            ..InFlightBatch::new(sealed, tag)
        }
    };

    let (first, second) = records.split_at(records.len() / 2);
    let first_count = u32::try_from(first.len()).unwrap_or(u32::MAX);
    let first_promise = entry.promise.split_off_first(first_count);
    let split = entry.permit.split(entry.permit.num_permits() / 2);
    let first_permit = split.expect("a permit can give up half of itself");

    Ok((
        build_half(first, 0, first_promise, first_permit),
        build_half(second, first_count, entry.promise, entry.permit),
    ))
}
