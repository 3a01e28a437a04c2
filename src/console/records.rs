//! Reads records from the leaders of partitions, for pages.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_broker::{FetchLimits, FetchPosition, Holder};
use quorate_gateway::{Caller, PartitionMetadata};
use quorate_record::{Batch, Record};
use quorate_types::{Isolation, Offset};
use tokio::sync::Semaphore;

/// Bytes of one fetch.
const FETCH_BYTES: usize = 1 << 20;
/// Bytes of a decompressed batch.
pub(crate) const MAX_DECOMPRESSED: usize = 64 << 20;

/// Permits to decompress a batch for a page or a download.
static PICKS: Semaphore = Semaphore::const_new(2);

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
    let (fetched, _memory) = call.await.map_err(|error| error.message)?;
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

/// The records of a batch at some offsets. Decompression takes long, so a thread of its own does it.
pub(crate) async fn pick(batch: Batch, offsets: BTreeSet<Offset>) -> Option<Vec<Record>> {
    // It never closes. The thread holds the permit, because it continues if the request is canceled.
    let permit = PICKS.acquire().await.ok()?;
    let picking = tokio::task::spawn_blocking(move || {
        let _permit = permit;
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
