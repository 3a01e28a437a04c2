//! Shows keys and values that name a schema as JSON (console M4).

use quorate_gateway::{Caller, RecordDecoder};
use quorate_record::Record;
use quorate_schema::{DecodedPart, Undecodable};
use quorate_types::RecordPart;

/// The results of decoding a record's key and value. Each is `None` if the part is null or names no schema.
#[derive(Default)]
pub(crate) struct DecodedRecord {
    key: Option<Result<DecodedPart, Undecodable>>,
    value: Option<Result<DecodedPart, Undecodable>>,
}

impl DecodedRecord {
    /// Decodes a record. This blocks.
    pub(crate) fn new(decoder: &mut RecordDecoder, record: &Record) -> Self {
        Self {
            key: decoder.decode(record, RecordPart::Key),
            value: decoder.decode(record, RecordPart::Value),
        }
    }

    /// Decodes a single record for a page.
    pub(crate) async fn load(caller: &Caller, record: &Record) -> Self {
        caller.registry().await_schemas([record]).await;
        let mut decoder = caller.registry().decoder();
        let record = record.clone();

        let decode = move || Self::new(&mut decoder, &record);
        let result = caller.gateway().record_work().run(decode).await;
        result.unwrap_or_default()
    }

    fn result(&self, part: RecordPart) -> Option<&Result<DecodedPart, Undecodable>> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }

    pub(crate) fn part(&self, part: RecordPart) -> Option<&DecodedPart> {
        self.result(part)?.as_ref().ok()
    }

    pub(crate) fn names_schema(&self) -> bool {
        self.key.is_some() || self.value.is_some()
    }

    /// Why the record cannot be decoded. A key with an unknown schema does not count, because binary keys, such as
    /// 64-bit timestamps, often begin like one that has a schema.
    pub(crate) fn problem(&self) -> Option<&Undecodable> {
        match (&self.key, &self.value) {
            (_, Some(Err(reason))) => Some(reason),
            (Some(Err(Undecodable::UnknownSchema(_))), _) => None,
            (Some(Err(reason)), _) => Some(reason),
            _ => None,
        }
    }

    /// The record as filters and lists see it, with JSON in place of the parts that were decoded.
    pub(crate) fn apply_to(self, mut record: Record) -> Record {
        for (bytes, result) in [(&mut record.key, self.key), (&mut record.value, self.value)] {
            if let Some(Ok(DecodedPart { json, .. })) = result {
                // A string loses its quotes, so that `key = alice` matches it.
                let text: String = serde_json::from_str(&json).unwrap_or(json);
                *bytes = Some(text.into());
            }
        }
        record
    }
}
