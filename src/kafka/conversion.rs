//! Converts records for clients that know only the message formats 0 and 1 (Kafka before 0.11, PyKafka).
//!
//! Bounds: [`AT_ONCE`] conversions at a time, each of at most [`MAX_BYTES`].

use bytes::Bytes;
use quorate_broker::{FetchBudget, Fetched, Holder};
use quorate_record::{Batch, BatchError, to_message_set};
use quorate_types::{ErrorCode, Offset, RequestError, Timestamp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;

const AT_ONCE: usize = 4;
const MAX_BYTES: usize = 64 << 20;

/// Permits to convert.
pub(crate) struct Conversions(Semaphore);

impl Default for Conversions {
    fn default() -> Self {
        Self(Semaphore::new(AT_ONCE))
    }
}

impl Conversions {
    /// Makes a batch of the message set that an old client has sent. Messages without a timestamp get `now`.
    pub(crate) async fn batch_of(&self, set: Bytes, now: Timestamp) -> Result<Batch, BatchError> {
        // The semaphore is never closed.
        let _permit = self.0.acquire().await;
        let converted = spawn_blocking(move || Batch::from_message_set(&set, now, MAX_BYTES));
        let stopped = Err(BatchError::Records("the conversion was stopped"));
        converted.await.unwrap_or(stopped)
    }

    /// Whether converting these batches gives any message from offset `from` on. Also true if they cannot be converted,
    /// so that the client gets the error.
    pub(crate) async fn has_messages(&self, batches: Bytes, from: Offset) -> bool {
        let _permit = self.0.acquire().await;
        let converted = spawn_blocking(move || to_message_set(batches, from, 0, MAX_BYTES));
        !matches!(converted.await, Ok(Ok(set)) if set.is_empty())
    }

    /// Replaces the batches of a response by message sets, from the requested offsets on. Returns the memory reserved
    /// for them.
    pub(crate) async fn message_sets(
        &self,
        budget: &FetchBudget,
        format: u8,
        mut results: Vec<(Offset, &mut Result<Fetched, RequestError>)>,
    ) -> Option<OwnedSemaphorePermit> {
        let _permit = self.0.acquire().await;
        let mut total = 0;
        for (from, result) in &mut results {
            let Ok(fetched) = result else { continue };
            let (batches, start) = (std::mem::take(&mut fetched.bytes), *from);
            if batches.is_empty() || total >= MAX_BYTES {
                continue;
            }
            let limit = MAX_BYTES - total;
            let converting = spawn_blocking(move || to_message_set(batches, start, format, limit));
            match converting.await {
                Ok(Ok(set)) => {
                    total += set.len();
                    fetched.bytes = set;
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
        let memory = budget.reserve_exact(total, Holder::Response).await;
        memory.unwrap_or_else(|_scarce| {
            // Without records, the client asks again.
            for (_, result) in results {
                if let Ok(fetched) = result {
                    fetched.bytes.clear();
                }
            }
            None
        })
    }
}
