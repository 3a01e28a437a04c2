//! Applies the filter of a read to its records, and adds the JSON of keys and values that name a schema (SR-17).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_broker::Holder;
use quorate_gateway::{Caller, fetch_error};
use quorate_net::{Meter, SharedPermit};
use quorate_record::Record;
use quorate_types::{ErrorCode, PartitionId};
use tokio_util::task::AbortOnDropHandle;

use crate::problem::Problem;
use crate::reads::selection::{Selection, SkippedRecords};

/// One job ends with the record that reaches this size of JSON or this time. A small record can decode to 64 KiB, so a
/// whole fetch could take gigabytes.
const SLICE_BYTES: usize = 48 << 10;
const SLICE_TIME: Duration = Duration::from_millis(20);

/// The additional fields of consecutive records.
#[derive(Default)]
pub(crate) struct DecodedFields {
    /// For each record, the result of [`RecordDecoder::json_fields`](quorate_gateway::RecordDecoder::json_fields).
    pub(crate) fields: VecDeque<String>,
    _memory: Option<SharedPermit>,
}

/// The result of one job.
#[derive(Default)]
pub(crate) struct DecodedSlice {
    /// The records that match the filter.
    pub(crate) records: VecDeque<Record>,
    pub(crate) decoded: DecodedFields,
    pub(crate) skipped: SkippedRecords,
    /// The records after the slice.
    pub(crate) rest: VecDeque<Record>,
}

/// Filters and decodes the first of `records` and as many more as fit into a slice. It adds to `skipped`.
pub(crate) async fn decode_slice(
    caller: &Caller,
    selection: &Selection,
    partition: PartitionId,
    records: VecDeque<Record>,
    skipped: SkippedRecords,
) -> Result<DecodedSlice, Problem> {
    let slice = DecodedSlice {
        skipped,
        rest: records,
        ..DecodedSlice::default()
    };
    let job = decode(caller.clone(), selection.clone(), partition, slice);
    // A reader is not polled while its client is slow. Without a task, it could then hold a slot of the work queue.
    let task = tokio::spawn(Meter::current().run(job));
    let result = AbortOnDropHandle::new(task).await;
    result.map_err(|_| interrupted())?
}

async fn decode(
    caller: Caller,
    selection: Selection,
    partition: PartitionId,
    mut slice: DecodedSlice,
) -> Result<DecodedSlice, Problem> {
    let mut decoder = caller.registry().decoder();
    let job = caller.gateway().record_work().run(move || {
        let start = Instant::now();
        let mut size = 0;
        while let Some(record) = slice.rest.pop_front() {
            if selection.passes_filter(&mut decoder, partition, &record, &mut slice.skipped) {
                let json = decoder.json_fields(&record);
                size += size_of::<String>() + json.len();
                slice.decoded.fields.push_back(json);
                slice.records.push_back(record);
            }
            if size >= SLICE_BYTES || start.elapsed() >= SLICE_TIME {
                break;
            }
        }
        (slice, size)
    });
    let (mut slice, size) = job.await.map_err(|_| interrupted())?;

    let budget = caller.logs().fetch_memory();
    let memory = budget.reserve_exact(size, Holder::Stream).await;
    slice.decoded = DecodedFields {
        _memory: memory.map_err(|error| fetch_error(&error))?,
        ..slice.decoded
    };
    Ok(slice)
}

fn interrupted() -> Problem {
    Problem::new(
        ErrorCode::BrokerNotAvailable,
        "this node could not finish decoding the records; try another node",
    )
}
