//! A record as filters see it, in the console and in the HTTP API (SR-17).

use quorate_record::Record;
use quorate_schema::{DecodedPart, Undecodable};
use quorate_types::RecordPart;

use crate::schemas::decoder::RecordDecoder;

/// The results of decoding a record's key and value. Each is `None` if the part is null or names no schema.
#[derive(Default)]
pub struct DecodedRecord {
    key: Option<Result<DecodedPart, Undecodable>>,
    value: Option<Result<DecodedPart, Undecodable>>,
}

impl DecodedRecord {
    /// Decodes a record. This blocks.
    pub fn new(decoder: &mut RecordDecoder, record: &Record) -> Self {
        Self {
            key: decoder.decode(record, RecordPart::Key),
            value: decoder.decode(record, RecordPart::Value),
        }
    }

    fn result(&self, part: RecordPart) -> Option<&Result<DecodedPart, Undecodable>> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }

    /// The JSON of the key or the value, if it was decoded.
    pub fn part(&self, part: RecordPart) -> Option<&DecodedPart> {
        self.result(part)?.as_ref().ok()
    }

    /// Whether the key or the value names a schema, even one that is unknown.
    pub fn names_schema(&self) -> bool {
        self.key.is_some() || self.value.is_some()
    }

    /// Why the record cannot be decoded. A key with an unknown schema does not count, because binary keys, such as
    /// 64-bit timestamps, often begin like one that has a schema.
    pub fn problem(&self) -> Option<&Undecodable> {
        match (&self.key, &self.value) {
            (_, Some(Err(reason))) => Some(reason),
            (Some(Err(Undecodable::UnknownSchema(_))), _) => None,
            (Some(Err(reason)), _) => Some(reason),
            _ => None,
        }
    }

    /// The record as filters and lists see it, with JSON in place of the parts that were decoded.
    pub fn apply_to(self, mut record: Record) -> Record {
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
