//! Adds the JSON of keys and values that name a schema to the records of a read (SR-17).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use quorate_broker::Holder;
use quorate_gateway::{Caller, fetch_error};
use quorate_net::{Meter, SharedPermit};
use quorate_record::Record;
use quorate_types::ErrorCode;
use tokio_util::task::AbortOnDropHandle;

use crate::problem::Problem;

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

/// Decodes the first of `records` and as many more as fit into a slice. Also returns all the records.
pub(crate) async fn decode_slice(
    caller: &Caller,
    records: VecDeque<Record>,
) -> Result<(VecDeque<Record>, DecodedFields), Problem> {
    // A reader is not polled while its client is slow. Without a task, it could then hold a slot of the work queue.
    let task = tokio::spawn(Meter::current().run(decode(caller.clone(), records)));
    let result = AbortOnDropHandle::new(task).await;
    result.map_err(|_| interrupted())?
}

async fn decode(
    caller: Caller,
    records: VecDeque<Record>,
) -> Result<(VecDeque<Record>, DecodedFields), Problem> {
    let mut decoder = caller.registry().decoder();
    let job = caller.gateway().record_work().run(move || {
        let start = Instant::now();
        let mut fields = VecDeque::new();
        let mut size = 0;
        for record in &records {
            let json = decoder.json_fields(record);
            size += size_of::<String>() + json.len();
            fields.push_back(json);
            if size >= SLICE_BYTES || start.elapsed() >= SLICE_TIME {
                break;
            }
        }
        (records, fields, size)
    });
    let (records, fields, size) = job.await.map_err(|_| interrupted())?;

    let budget = caller.logs().fetch_memory();
    let memory = budget.reserve_exact(size, Holder::Stream).await;
    let _memory = memory.map_err(|error| fetch_error(&error))?;
    Ok((records, DecodedFields { fields, _memory }))
}

fn interrupted() -> Problem {
    Problem::new(
        ErrorCode::BrokerNotAvailable,
        "this node could not finish decoding the records; try another node",
    )
}
