//! Reads records from partition leaders on behalf of pages, searches and downloads.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_auth::Operation;
use quorate_broker::{FetchLimits, FetchPosition, Fetched, Holder};
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_net::WorkQueue;
use quorate_record::{Batch, BatchError, Record};
use quorate_types::{ErrorCode, Isolation, Offset, RequestError};
use tokio::time::{Instant, sleep};

use crate::quotas::within_quota;

/// The maximum size of one fetch.
const FETCH_BYTES: usize = 1 << 20;
/// How long a read waits for the object store.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a fetch is repeated. The leader does most of the waiting.
const LOAD_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The maximum size of a decompressed batch, in bytes.
pub(crate) const MAX_DECOMPRESSED: usize = 64 << 20;

/// The queue in which searches, pages and downloads wait to decompress a batch. It runs four jobs at a time, because with
/// fewer, one principal's share would cover every slot.
static DECOMPRESSIONS: LazyLock<WorkQueue> = LazyLock::new(|| WorkQueue::new(4));

/// Batches, each with a flag that is set if its transaction was aborted.
pub(crate) type Batches = Vec<(Batch, bool)>;

/// Why records cannot be shown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{}", .0.message)]
    Request(#[from] RequestError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Fetches batches from `offset`, up to the last stable offset. Also returns the offset at which to continue, which is
/// above `offset` unless there are no more records.
///
/// # Errors
/// Returns the reason why the fetch failed.
pub(crate) async fn fetch(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
    with_aborted: bool,
) -> Result<(Batches, Offset), ReadError> {
    let (committed, end) = fetch_as(caller, partition, offset, Isolation::Committed).await?;
    if !with_aborted {
        return Ok((
            committed.into_iter().map(|batch| (batch, false)).collect(),
            end,
        ));
    }

    // A batch below the last stable offset was aborted if only the uncommitted fetch returns it.
    let (all, next) = fetch_as(caller, partition, offset, Isolation::Uncommitted).await?;
    let batches = all
        .into_iter()
        .filter(|batch| batch.base_offset() < end)
        .map(|batch| {
            let is_aborted = committed
                .binary_search_by_key(&batch.base_offset(), Batch::base_offset)
                .is_err();
            (batch, is_aborted)
        });
    Ok((batches.collect(), next.min(end)))
}

async fn fetch_as(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
    isolation: Isolation,
) -> Result<(Vec<Batch>, Offset), ReadError> {
    let position = FetchPosition {
        offset,
        isolation,
        max_bytes: FETCH_BYTES,
        ..FetchPosition::default()
    };
    let call = fetch_loaded(caller, partition, position);
    let fetched = within_quota(caller, call).await??;

    let batches = Batch::split(fetched.bytes)?;
    Ok((batches, fetched.next))
}

/// Fetches without waiting for new records, but waits for those that are being loaded from the object store (TS-12).
async fn fetch_loaded(
    caller: &Caller,
    partition: &PartitionMetadata,
    position: FetchPosition,
) -> Result<Fetched, RequestError> {
    let limits = FetchLimits {
        min_bytes: 0,
        max_bytes: position.max_bytes,
        max_wait: Duration::ZERO,
    };

    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let (fetched, _memory) = caller
            .logs()
            .fetch(partition, position, limits, Holder::Response)
            .await?;
        if fetched.next > position.offset || position.offset >= fetched.high_watermark {
            return Ok(fetched);
        }

        if Instant::now() >= deadline {
            let why = format!(
                "the object store has not returned offset {} in time",
                position.offset
            );
            return Err(RequestError::new(ErrorCode::RequestTimedOut, why));
        }
        sleep(LOAD_RETRY_DELAY).await;
    }
}

/// Reads the batch that contains `offset`. Returns `None` if it no longer exists, or if the caller may not read it.
///
/// # Errors
/// Returns the reason why a batch that may exist cannot be read.
pub(crate) async fn read_batch(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
) -> Result<Option<Batch>, ReadError> {
    if !caller
        .topics()
        .for_operation(Operation::Read)
        .is_visible(&partition.topic)
    {
        return Ok(None);
    }

    let position = FetchPosition {
        offset,
        isolation: Isolation::Uncommitted,
        max_bytes: 1,
        ..FetchPosition::default()
    };
    let fetched = match fetch_loaded(caller, partition, position).await {
        Ok(fetched) => fetched,
        Err(error) if error.code.is_retriable() => return Err(error.into()),
        Err(_) => return Ok(None),
    };

    let batches = Batch::split(fetched.bytes)?;
    Ok(batches
        .into_iter()
        .next()
        .filter(|batch| batch.base_offset() <= offset))
}

/// Runs `work`, which must hold at most one decompressed batch at a time, on a blocking thread. It first waits in a queue
/// that is shared fairly among users (SEC-31), and its time is charged to the caller's quota (SEC-30).
///
/// # Errors
/// Fails if the caller would be throttled for more than a minute, or if `work` panics.
pub(crate) async fn decompress<T: Send + 'static>(
    caller: &Caller,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ReadError> {
    Ok(within_quota(caller, DECOMPRESSIONS.run(work)).await??)
}

/// Decompresses a batch and returns the records at the given offsets.
pub(crate) async fn pick(
    caller: &Caller,
    batch: Batch,
    offsets: BTreeSet<Offset>,
) -> Option<Vec<Record>> {
    let task = decompress(caller, move || {
        let records = batch.iter(MAX_DECOMPRESSED).ok()?;
        let records = records.filter_map(Result::ok);
        Some(
            records
                .filter(|record| offsets.contains(&record.offset))
                .collect(),
        )
    });
    task.await.ok()?
}
