//! Reads records from the leaders of partitions, for pages.

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_net::WorkQueue;
use quorate_record::{Batch, Record};
use quorate_types::{Isolation, Offset};

use crate::quotas::within_quota;

/// Bytes of one fetch.
const FETCH_BYTES: usize = 1 << 20;
/// Bytes of a decompressed batch.
pub(crate) const MAX_DECOMPRESSED: usize = 64 << 20;

/// The turns of searches, pages and downloads to decompress. With fewer than four, one principal's share would be all of them.
static DECOMPRESSIONS: LazyLock<WorkQueue> = LazyLock::new(|| WorkQueue::new(4));

/// Batches, each with whether its transaction was aborted.
pub(crate) type Batches = Vec<(Batch, bool)>;

/// Reads the batches at an offset, up to the last stable offset. Also returns the offset to read next.
///
/// # Errors
/// Why that is not possible.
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
    let (all, next) = fetch_as(caller, partition, offset, Isolation::Uncommitted).await?;
    let decided = all
        .into_iter()
        .filter(|batch| batch.base_offset() < end)
        .map(|batch| {
            let is_aborted = committed
                .binary_search_by_key(&batch.base_offset(), Batch::base_offset)
                .is_err();
            (batch, is_aborted)
        });
    Ok((decided.collect(), next.min(end)))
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
    let (fetched, _memory) = outcome.map_err(|error| error.message)?;
    let batches = Batch::split(fetched.bytes).map_err(|error| error.to_string())?;
    Ok((batches, fetched.next))
}

/// Reads the batch with an offset, if it is still there.
pub(crate) async fn read_batch(
    caller: &Caller,
    partition: &PartitionMetadata,
    offset: Offset,
) -> Option<Batch> {
    let batch = caller.logs().batch_at(partition, offset).await?;
    (batch.base_offset() <= offset).then_some(batch)
}

/// Runs `work`, which may decompress one batch at a time, on a thread for blocking work. It waits for the caller's turn
/// (SEC-31) and is charged to the caller's quota (SEC-30).
///
/// # Errors
/// The caller is more than a minute over its quota, or `work` has panicked.
pub(crate) async fn decompress<T: Send + 'static>(
    caller: &Caller,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, String> {
    let outcome = within_quota(caller, DECOMPRESSIONS.run(work)).await;
    let joined = outcome.map_err(|error| error.message)?;
    joined.map_err(|panicked| panicked.to_string())
}

/// The records of a batch at some offsets.
pub(crate) async fn pick(
    caller: &Caller,
    batch: Batch,
    offsets: BTreeSet<Offset>,
) -> Option<Vec<Record>> {
    let picking = decompress(caller, move || {
        let all = batch.iter(MAX_DECOMPRESSED).ok()?;
        let records = all.filter_map(Result::ok);
        Some(
            records
                .filter(|record| offsets.contains(&record.offset))
                .collect(),
        )
    });
    picking.await.ok()?
}
