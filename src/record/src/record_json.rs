//! Converts a record to a JSON object. A key or value that is valid UTF-8 becomes a string. Any other is encoded in
//! base64 and stored as `key_base64` or `value_base64`.

pub(crate) mod input;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use crate::Record;

/// Adds the field `name`, or `<name>_base64` if the bytes are not valid UTF-8.
fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(std::str::from_utf8) {
        None => object.insert(name.to_owned(), Value::Null),
        Some(Ok(text)) => object.insert(name.to_owned(), text.into()),
        Some(Err(_)) => {
            let encoded = STANDARD.encode(bytes.unwrap_or_default());
            object.insert(format!("{name}_base64"), encoded.into())
        }
    };
}

/// A record with its topic and partition, as `quorate consume --format json` prints it.
pub fn record_as_json(topic: &str, partition: u32, record: &Record) -> Value {
    let mut object = Map::new();
    object.insert("topic".to_owned(), topic.into());
    object.insert("partition".to_owned(), partition.into());
    put_record(&mut object, record);
    Value::Object(object)
}

/// Adds the fields of a record, without its topic and partition.
pub fn put_record(object: &mut Map<String, Value>, record: &Record) {
    object.insert("offset".to_owned(), record.offset.get().into());
    object.insert("timestamp_ms".to_owned(), record.timestamp.millis().into());
    put_bytes(object, "key", record.key.as_deref());
    put_bytes(object, "value", record.value.as_deref());

    let headers = record.headers.iter().zip(record.headers.raw_names());
    let headers = headers.map(|(header, name)| {
        let mut entry = Map::new();
        entry.insert("key".to_owned(), json!(header.key));
        if name != header.key {
            // `key` has replacement characters. This field keeps it from being written back that way.
            put_bytes(&mut entry, "key", Some(&name));
        }
        put_bytes(&mut entry, "value", header.value.as_deref());
        Value::Object(entry)
    });
    object.insert("headers".to_owned(), headers.collect());
}
