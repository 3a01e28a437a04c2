//! Shows keys and values that name a schema as JSON (console M4).

use quorate_gateway::{Caller, DecodedRecord};
use quorate_record::Record;

/// Decodes a single record for a page.
pub(crate) async fn decode_record(caller: &Caller, record: &Record) -> DecodedRecord {
    caller.registry().await_schemas([record]).await;
    let mut decoder = caller.registry().decoder();
    let record = record.clone();

    let decode = move || DecodedRecord::new(&mut decoder, &record);
    let result = caller.gateway().record_work().run(decode).await;
    result.unwrap_or_default()
}
