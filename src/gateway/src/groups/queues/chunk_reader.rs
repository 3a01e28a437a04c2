//! Reads the records of queues from the logs that this node leads, and decodes large reads on other threads (Q4).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::Tenant;
use quorate_broker::{Broker, FetchError, FetchLimits, Holder};
use quorate_net::WorkQueue;
use quorate_queue::{Chunk, ChunkCache, MIN_READ_BYTES, Source, deliverable_batches};
use quorate_record::{Batch, BatchError, Compression};
use quorate_types::Offset;
use tokio::time::timeout;

/// Uncompressed reads up to this size are decoded on the reading task.
const INLINE_DECODE_BYTES: usize = 32 << 10;
const MAX_CONCURRENT_DECODES: usize = 2;

pub(super) struct ChunkReader {
    broker: Broker,
    pub(super) cache: Arc<Mutex<ChunkCache>>,
    pub(super) decodes: WorkQueue,
}

impl ChunkReader {
    pub(super) fn new(broker: Broker) -> Self {
        Self {
            broker,
            cache: Arc::default(),
            decodes: WorkQueue::new(MAX_CONCURRENT_DECODES),
        }
    }

    /// Returns a chunk that covers `offset`, from the cache if possible.
    pub(super) async fn get(
        &self,
        source: Source,
        offset: Offset,
        tenant: Tenant,
        max_wait: Option<Duration>,
    ) -> Result<Arc<Chunk>, FetchError> {
        if let Some(chunk) = self.cache.lock().get(source, offset) {
            return Ok(chunk);
        }
        let chunk = self
            .read(source, offset, MIN_READ_BYTES, tenant, max_wait)
            .await?;
        self.cache.lock().insert(Arc::clone(&chunk));
        Ok(chunk)
    }

    /// Reads a chunk that starts at `offset`, and covers at least that. `max_wait` limits the wait for the batches, but not
    /// their decoding.
    ///
    /// # Errors
    /// [`FetchError::OffsetNotAvailable`] if the offset cannot be read yet (R10), or is still being loaded from the object
    /// store (TS-12); those of [`Broker::fetch`].
    pub(super) async fn read(
        &self,
        source: Source,
        offset: Offset,
        max_bytes: usize,
        tenant: Tenant,
        max_wait: Option<Duration>,
    ) -> Result<Arc<Chunk>, FetchError> {
        let position = source.position(offset, max_bytes);
        let limits = FetchLimits {
            min_bytes: 0,
            max_bytes,
            max_wait: Duration::ZERO,
        };
        let fetch = self
            .broker
            .fetch(source.partition, position, limits, Holder::Response, tenant);
        let result = match max_wait {
            Some(wait) => timeout(wait, fetch)
                .await
                .unwrap_or(Err(FetchError::OffsetNotAvailable)),
            None => fetch.await,
        };
        let (fetched, _memory) = match result {
            Err(FetchError::OutOfRange { log_start, .. }) if offset < log_start => {
                return Ok(Arc::new(Chunk::without_records(source, offset..log_start)));
            }
            result => result?,
        };
        if fetched.next <= offset {
            return Err(FetchError::OffsetNotAvailable);
        }

        let undecodable = |error: BatchError| FetchError::Storage(error.to_string());
        let is_small = fetched.bytes.len() <= INLINE_DECODE_BYTES;
        let aborted = fetched.aborted.unwrap_or_default();
        let batches = deliverable_batches(fetched.bytes, &aborted).map_err(undecodable)?;

        let chunk = Chunk::without_records(source, offset..fetched.next);
        let is_compressed = |batch: &Batch| batch.header().compression != Compression::None;
        let result = if is_small && !batches.iter().any(is_compressed) {
            chunk.add_batches(batches)
        } else {
            let decoding = self.decodes.run(move || chunk.add_batches(batches)).await;
            decoding.map_err(|error| FetchError::Storage(error.to_string()))?
        };
        result.map(Arc::new).map_err(undecodable)
    }
}
