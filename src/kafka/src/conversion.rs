//! Converts records for clients that support only message formats 0 and 1 (Kafka before 0.11, PyKafka).
//!
//! At most [`MAX_CONCURRENT`] conversions run at a time, and each produces at most [`MAX_BYTES`].

use bytes::Bytes;
use quorate_broker::{FetchBudget, Fetched, Holder};
use quorate_net::{SharedPermit, WorkQueue};
use quorate_record::{Batch, BatchError, to_message_set};
use quorate_types::{ErrorCode, Offset, RequestError, Timestamp};

const MAX_CONCURRENT: usize = 4;
const MAX_BYTES: usize = 64 << 20;

/// The work queue on which conversions run.
pub(crate) struct Conversions(WorkQueue);

impl Default for Conversions {
    fn default() -> Self {
        Self(WorkQueue::new(MAX_CONCURRENT))
    }
}

impl Conversions {
    /// Converts the message set from an old producer to a batch. Messages without a timestamp get `now`.
    pub(crate) async fn batch_of(&self, set: Bytes, now: Timestamp) -> Result<Batch, BatchError> {
        let converted = self
            .0
            .run(move || Batch::from_message_set(&set, now, MAX_BYTES));
        let stopped = Err(BatchError::Records("the conversion was stopped"));
        converted.await.unwrap_or(stopped)
    }

    /// Replaces the batches of a fetch response with message sets that start at the requested offsets. Returns the
    /// memory that is reserved for the message sets.
    pub(crate) async fn message_sets(
        &self,
        budget: &FetchBudget,
        format: u8,
        mut results: Vec<(Offset, &mut Result<Fetched, RequestError>)>,
    ) -> Option<SharedPermit> {
        let mut total = 0;
        let mut memory = None;

        for (from, result) in &mut results {
            let Ok(fetched) = result else { continue };
            let batches = std::mem::take(&mut fetched.bytes);
            let start = *from;
            if batches.is_empty() || total >= MAX_BYTES {
                continue;
            }

            let limit = MAX_BYTES - total;
            let conversion = self
                .0
                .run(move || to_message_set(batches, start, format, limit));
            match conversion.await {
                Ok(Ok(set)) => {
                    // Only the first message set may wait for memory. Responses that waited while they held memory
                    // could deadlock each other.
                    let permit = if total == 0 {
                        let reservation = budget.reserve_exact(set.len(), Holder::Response);
                        reservation.await.ok().flatten()
                    } else {
                        budget.try_reserve_exact(total + set.len())
                    };

                    // Without memory, the partition is returned without records, and the client fetches again.
                    if permit.is_some() {
                        memory = permit;
                        total += set.len();
                        fetched.bytes = set;
                    } else {
                        // Treat the response as full, so that the remaining partitions are not converted.
                        total = MAX_BYTES;
                    }
                }
                // The records do not fit into the rest of this response, so they are left for the next one.
                Ok(Err(BatchError::TooLarge { .. })) if total > 0 => {}
                Ok(Err(error)) => {
                    let why = format!("the records cannot be converted: {error}");
                    **result = Err(RequestError::new(ErrorCode::CorruptMessage, why));
                }
                Err(_stopped) => {}
            }
        }
        memory
    }
}
