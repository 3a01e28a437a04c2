//! Converts records for clients that know only the message formats 0 and 1 (Kafka before 0.11, PyKafka).
//!
//! Bounds: [`AT_ONCE`] conversions at a time, each of at most [`MAX_BYTES`].

use bytes::Bytes;
use quorate_broker::{FetchBudget, Fetched, Holder};
use quorate_net::{SharedPermit, WorkQueue};
use quorate_record::{Batch, BatchError, to_message_set};
use quorate_types::{ErrorCode, Offset, RequestError, Timestamp};

const AT_ONCE: usize = 4;
const MAX_BYTES: usize = 64 << 20;

/// Runs conversions.
pub(crate) struct Conversions(WorkQueue);

impl Default for Conversions {
    fn default() -> Self {
        Self(WorkQueue::new(AT_ONCE))
    }
}

impl Conversions {
    /// Makes a batch of the message set that an old client has sent. Messages without a timestamp get `now`.
    pub(crate) async fn batch_of(&self, set: Bytes, now: Timestamp) -> Result<Batch, BatchError> {
        let converted = self
            .0
            .run(move || Batch::from_message_set(&set, now, MAX_BYTES));
        let stopped = Err(BatchError::Records("the conversion was stopped"));
        converted.await.unwrap_or(stopped)
    }

    /// Whether converting these batches gives any message from offset `from` on. Also true if they cannot be converted,
    /// so that the client gets the error.
    pub(crate) async fn has_messages(&self, batches: Bytes, from: Offset) -> bool {
        let converted = self
            .0
            .run(move || to_message_set(batches, from, 0, MAX_BYTES));
        !matches!(converted.await, Ok(Ok(set)) if set.is_empty())
    }

    /// Replaces the batches of a response by message sets, from the requested offsets on. Returns the memory reserved
    /// for them.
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
            let (batches, start) = (std::mem::take(&mut fetched.bytes), *from);
            if batches.is_empty() || total >= MAX_BYTES {
                continue;
            }
            let limit = MAX_BYTES - total;
            let converting = self
                .0
                .run(move || to_message_set(batches, start, format, limit));
            match converting.await {
                Ok(Ok(set)) => {
                    // The first set may wait for memory. A response that already holds some must not.
                    let reserved = if total == 0 {
                        let waiting = budget.reserve_exact(set.len(), Holder::Response);
                        waiting.await.ok().flatten()
                    } else {
                        budget.try_reserve_exact(total + set.len())
                    };

                    // Without records, the client asks again.
                    if reserved.is_some() {
                        memory = reserved;
                        total += set.len();
                        fetched.bytes = set;
                    } else {
                        total = MAX_BYTES;
                    }
                }
                // The next response begins with this partition.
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
