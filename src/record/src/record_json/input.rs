//! Reads a record from a JSON object, in the format that [`record_as_json`](crate::record_as_json) writes.
//!
//! The input is untrusted, so it is read without building a tree of JSON values, which could take many times its size.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_types::{PartitionId, Timestamp};
use serde::de::{Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::record::RecordHeader;

/// The maximum number of headers of a record.
const MAX_HEADERS: usize = 10_000;

/// A record that has not been written yet. In JSON, only its value is required. `topic`, `offset` and `delivery_count` are
/// ignored, so that a record that was read can be written again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InputRecord {
    /// From `key` or `key_base64`.
    pub key: Option<Bytes>,
    /// From `value` or `value_base64`. A `value` that is neither a string nor null is kept as the JSON that the client wrote.
    pub value: Option<Bytes>,
    /// At most 10,000 headers.
    pub headers: Vec<RecordHeader>,
    /// From `timestamp_ms`.
    pub timestamp: Option<Timestamp>,
    /// The partition to write to.
    pub partition: Option<PartitionId>,
}

/// Reads the value of a field. If it has the wrong type, the error says that the field must be `expected`.
fn field<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    map: &mut A,
    name: &str,
    expected: &str,
) -> Result<T, A::Error> {
    map.next_value()
        .map_err(|error| A::Error::custom(format_args!("{name} must be {expected}: {error}")))
}

/// Reads a field such as `value` or `value_base64` into `bytes`, which is `Some(None)` for null.
fn read_bytes<'de, A: MapAccess<'de>>(
    map: &mut A,
    name: &str,
    bytes: &mut Option<Option<Vec<u8>>>,
) -> Result<(), A::Error> {
    let plain_name = name.trim_end_matches("_base64");
    if bytes.is_some() {
        return Err(A::Error::custom(format_args!(
            "specify either {plain_name} or {plain_name}_base64, not both"
        )));
    }

    let text: Option<String> = field(map, name, "a string or null")?;
    *bytes = Some(match text {
        Some(text) if name != plain_name => {
            let decoded = STANDARD.decode(text);
            Some(decoded.map_err(|error| {
                A::Error::custom(format_args!("{name}: invalid base64: {error}"))
            })?)
        }
        text => text.map(String::into_bytes),
    });
    Ok(())
}

/// Reads the `value` of a record. Parsing and printing other JSON than a string would reorder fields and round numbers.
fn read_value<'de, A: MapAccess<'de>>(map: &mut A) -> Result<Option<Vec<u8>>, A::Error> {
    let json = map.next_value::<&RawValue>()?.get();
    if json == "null" {
        return Ok(None);
    }
    if !json.starts_with('"') {
        return Ok(Some(json.into()));
    }

    let text: String = serde_json::from_str(json)
        .map_err(|_| A::Error::custom("value has an escape sequence that is not valid Unicode"))?;
    Ok(Some(text.into_bytes()))
}

fn unknown_field<E: Error>(name: &str, owner: &str) -> E {
    let name: String = name.chars().take(100).collect();
    E::custom(format_args!("{name} is not a field of a {owner}"))
}

struct RecordVisitor;

impl<'de> Visitor<'de> for RecordVisitor {
    type Value = InputRecord;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a record, which is a JSON object with a value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<InputRecord, A::Error> {
        let mut record = InputRecord::default();
        let mut key = None;
        let mut value = None;
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "key" | "key_base64" => read_bytes(&mut map, &name, &mut key)?,
                "value" if value.is_none() => value = Some(read_value(&mut map)?),
                "value" | "value_base64" => read_bytes(&mut map, &name, &mut value)?,
                "headers" => {
                    let headers: Option<HeaderList> = field(&mut map, &name, "a list of headers")?;
                    record.headers = headers.map(|list| list.0).unwrap_or_default();
                }
                "timestamp_ms" => {
                    let millis: Option<i64> = field(&mut map, &name, "milliseconds since 1970")?;
                    record.timestamp = millis.map(Timestamp::from_millis);
                }
                "partition" => {
                    let number: Option<i32> = field(&mut map, &name, "a number")?;
                    let partition = number.map(PartitionId::from_signed).transpose();
                    record.partition =
                        partition.map_err(|_| A::Error::custom("partition must be 0 or more"))?;
                }
                // A record that was read can be written again.
                "topic" | "offset" | "delivery_count" | "key_json" | "key_schema_id"
                | "key_message" | "value_json" | "value_schema_id" | "value_message" => {
                    map.next_value::<IgnoredAny>()?;
                }
                _ => return Err(unknown_field(&name, "record")),
            }
        }

        record.key = key.flatten().map(Bytes::from);
        let value = value.ok_or_else(|| {
            A::Error::custom("value is missing; for a null value, write \"value\": null")
        })?;
        record.value = value.map(Bytes::from);
        Ok(record)
    }
}

impl<'de> Deserialize<'de> for InputRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(RecordVisitor)
    }
}

#[derive(Default)]
struct HeaderList(Vec<RecordHeader>);

impl<'de> Visitor<'de> for HeaderList {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(InputHeader(header)) = items.next_element()? {
            if self.0.len() == MAX_HEADERS {
                return Err(A::Error::custom(format_args!(
                    "a record can have at most {MAX_HEADERS} headers"
                )));
            }
            self.0.push(header);
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for HeaderList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self::default())
    }
}

struct InputHeader(RecordHeader);

struct HeaderVisitor;

impl<'de> Visitor<'de> for HeaderVisitor {
    type Value = InputHeader;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with key and value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<InputHeader, A::Error> {
        let mut key = None;
        let mut value = None;
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "key" => key = Some(field(&mut map, &name, "a string")?),
                "key_base64" => {
                    return Err(A::Error::custom(
                        "a header whose name is not UTF-8 cannot be written; remove its key_base64 to use its key instead",
                    ));
                }
                "value" | "value_base64" => read_bytes(&mut map, &name, &mut value)?,
                _ => return Err(unknown_field(&name, "header")),
            }
        }

        Ok(InputHeader(RecordHeader {
            key: key
                .ok_or_else(|| A::Error::custom("a header must have a key that is a string"))?,
            value: value.flatten().map(Into::into),
        }))
    }
}

impl<'de> Deserialize<'de> for InputHeader {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(HeaderVisitor)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use quorate_types::Offset;

    use super::*;
    use crate::{Record, record_as_json};

    fn from_json(line: &[u8]) -> Result<InputRecord, String> {
        serde_json::from_slice(line).map_err(|error| error.to_string())
    }

    #[test]
    fn what_is_printed_is_read_back() {
        let header = |key: &str, value: Option<&'static [u8]>| RecordHeader {
            key: key.to_owned(),
            value: value.map(Into::into),
        };
        let bytes: [Option<&'static [u8]>; 4] =
            [None, Some(b""), Some(b"a\n\"b"), Some(b"\xff\x00")];
        for key in bytes {
            for value in bytes {
                let record = Record {
                    offset: Offset::new(7),
                    timestamp: Timestamp::from_millis(1_769_860_800_123),
                    key: key.map(Into::into),
                    value: value.map(Into::into),
                    headers: [header("h", value), header("h", key)].into_iter().collect(),
                };
                let text = record_as_json("t", 3, &record).to_string();
                let read = from_json(text.as_bytes()).unwrap();
                assert_eq!(read.key.as_deref(), key, "{text}");
                assert_eq!(read.value.as_deref(), value, "{text}");
                assert_eq!(read.headers, record.headers.to_vec(), "{text}");
                assert_eq!(read.timestamp, Some(record.timestamp));
                assert_eq!(read.partition, Some(PartitionId::new(3)));
            }
        }
    }

    #[test]
    fn a_header_name_that_is_not_text_is_not_silently_replaced() {
        // A name of one byte, and a null value.
        let headers = crate::Headers::from_checked([2, 0xff, 1].as_slice().into(), 1);
        let record = Record {
            offset: Offset::ZERO,
            timestamp: Timestamp::default(),
            key: None,
            value: None,
            headers,
        };
        let object = record_as_json("t", 0, &record);
        assert_eq!(object["headers"][0]["key_base64"], "/w==");
        let why = from_json(object.to_string().as_bytes()).unwrap_err();
        assert!(why.contains("is not UTF-8"), "{why}");
    }

    #[test]
    fn only_the_value_is_required() {
        let read = from_json(br#"{"value": null}"#).unwrap();
        assert_eq!(read, InputRecord::default());
        for (wrong, says) in [
            ("[]", "expected a record"),
            (r#"{"key": "k"}"#, "value is missing"),
            (r#"{"key": 7, "value": ""}"#, "key must be a string or null"),
            (r#"{"value": "\ud800"}"#, "not valid Unicode"),
            (r#"{"value_base64": "", "value": 7}"#, "not both"),
            (r#"{"value": "", "value_base64": ""}"#, "not both"),
            (r#"{"value_base64": "?"}"#, "value_base64: "),
            (r#"{"value": "v", "Key": "k"}"#, "Key is not a field"),
            (r#"{"value": "v", "partition": -1}"#, "partition must be"),
            (r#"{"value": "v", "timestamp_ms": "now"}"#, "timestamp_ms"),
            (
                r#"{"value": "v", "headers": {"a": 1}}"#,
                "headers must be a list",
            ),
            (
                r#"{"value": "v", "headers": [{"value": "x"}]}"#,
                "must have a key",
            ),
        ] {
            let why = from_json(wrong.as_bytes()).unwrap_err();
            assert!(why.contains(says), "{wrong}: {why}");
        }
    }
}
