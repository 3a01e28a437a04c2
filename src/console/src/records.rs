//! Reads records from partition leaders on behalf of pages, searches and downloads.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_net::WorkQueue;
use quorate_record::{Batch, Record};
use quorate_types::{Isolation, Offset};

use crate::quotas::within_quota;

/// The maximum size of one fetch.
const FETCH_BYTES: usize = 1 << 20;
/// The maximum size of a decompressed batch, in bytes.
pub(crate) const MAX_DECOMPRESSED: usize = 64 << 20;

/// The queue in which searches, pages and downloads wait to decompress a batch. It runs four jobs at a time, because with
/// fewer, one principal's share would cover every slot.
static DECOMPRESSIONS: LazyLock<WorkQueue> = LazyLock::new(|| WorkQueue::new(4));

/// Batches, each with a flag that is set if its transaction was aborted.
pub(crate) type Batches = Vec<(Batch, bool)>;

/// Fetches batches from `offset`, up to the last stable offset. Also returns the offset at which to continue.
///
/// # Errors
/// Returns the reason why the fetch failed.
pub(crate) async fn fetch(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
    with_aborted: bool,
) -> Result<(Batches, Offset), String> {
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
) -> Result<(Vec<Batch>, Offset), String> {
    let position = FetchPosition {
        offset,
        isolation,
        max_bytes: FETCH_BYTES,
        ..FetchPosition::default()
    };
    let limits = FetchLimits {
        min_bytes: 0,
        max_bytes: FETCH_BYTES,
        max_wait: Duration::ZERO,
    };

    let logs = caller.logs();
    let call = logs.fetch(partition, position, limits, Holder::Response);
    let outcome = within_quota(caller, call).await.and_then(|result| result);
    let (response, _memory) = outcome.map_err(|error| error.message)?;

    let batches = Batch::split(response.bytes).map_err(|error| error.to_string())?;
    Ok((batches, response.next))
}

/// Reads the batch that contains `offset`, if it still exists.
pub(crate) async fn read_batch(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
) -> Option<Batch> {
    let batch = caller.logs().batch_at(partition, offset).await?;
    (batch.base_offset() <= offset).then_some(batch)
}

/// Runs `work`, which must hold at most one decompressed batch at a time, on a blocking thread. It first waits in a queue
/// that is shared fairly among users (SEC-31), and its time is charged to the caller's quota (SEC-30).
///
/// # Errors
/// Fails if the caller would be throttled for more than a minute, or if `work` panics.
pub(crate) async fn decompress<T: Send + 'static>(
    caller: &Caller,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let outcome = within_quota(caller, DECOMPRESSIONS.run(work)).await;
    let result = outcome.map_err(|error| error.message)?;
    result.map_err(|error| error.to_string())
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
