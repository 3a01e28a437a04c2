//! The JSON of a record in a response, with its value in the encoding that the reader has asked for.
//!
//! Each encoding has its own field, so a field never changes its meaning. No encoding loses bytes silently: a value that it
//! cannot represent is in `value_base64`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_record::{Record, record_as_json};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::parameters::Parameters;
use crate::problem::Problem;

/// An upper bound for the JSON of a record without its topic and content, and of a header without its content.
const RECORD_JSON_BYTES: usize = 192;
const HEADER_JSON_BYTES: usize = 40;
/// A value with more levels does not count as JSON, because many parsers would reject the whole response.
const MAX_JSON_DEPTH: usize = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueEncoding {
    /// `value` for UTF-8, and `value_base64` otherwise.
    Auto,
    Text,
    Base64,
    Json,
}

impl ValueEncoding {
    pub(crate) fn parse(parameters: &mut Parameters) -> Result<Self, Problem> {
        let choices = [
            ("json", Self::Json),
            ("text", Self::Text),
            ("base64", Self::Base64),
        ];
        Ok(parameters
            .choice("encoding", choices)?
            .unwrap_or(Self::Auto))
    }

    /// An upper bound for the bytes that [`Self::write`] appends, without `schema_fields`.
    pub(crate) fn max_size(self, topic: &str, record: &Record) -> usize {
        let headers = record.headers.iter().map(|header| {
            let mut name_size = HEADER_JSON_BYTES + json_size(Some(header.key.as_bytes()));
            // A name that is not UTF-8 is also written in base64.
            if header.key.contains(char::REPLACEMENT_CHARACTER) {
                name_size *= 2;
            }
            name_size + json_size(header.value.as_deref())
        });

        let value = record.value.as_deref().unwrap_or_default();
        let mut value_size = json_size(Some(value));
        if self == Self::Text && str::from_utf8(value).is_err() {
            // It is written twice, and a replacement character has three bytes.
            value_size = 2 * (value_size + value.len());
        }

        let content = json_size(record.key.as_deref()) + value_size + headers.sum::<usize>();
        RECORD_JSON_BYTES + topic.len() + content
    }

    /// Appends a record as a JSON object without line breaks. `schema_fields` is the result of
    /// [`RecordDecoder::json_fields`](quorate_gateway::RecordDecoder::json_fields).
    pub(crate) fn write(
        self,
        out: &mut Vec<u8>,
        topic: &str,
        partition: u32,
        mut record: Record,
        schema_fields: &str,
    ) {
        let value = match self {
            Self::Auto => None,
            Self::Text | Self::Base64 | Self::Json => record.value.take(),
        };
        let mut object = record_as_json(topic, partition, &record);
        let fields = object.as_object_mut().expect("a record is an object");

        let mut document = None;
        if let Some(value) = &value {
            fields.remove("value");
            let is_exact = match self {
                Self::Text => {
                    fields.insert("value".to_owned(), String::from_utf8_lossy(value).into());
                    str::from_utf8(value).is_ok()
                }
                Self::Json if schema_fields.starts_with(",\"value_") => true,
                Self::Json => {
                    document = compact_json(value);
                    document.is_some()
                }
                Self::Auto | Self::Base64 => false,
            };
            if !is_exact {
                fields.insert("value_base64".to_owned(), STANDARD.encode(value).into());
            }
        } else if self == Self::Base64 {
            fields.remove("value");
            fields.insert("value_base64".to_owned(), Value::Null);
        }

        serde_json::to_writer(&mut *out, &object).expect("writing to memory cannot fail");
        // The other fields go before the closing brace.
        out.pop();
        if let Some(document) = document {
            out.extend(br#","value_json":"#);
            out.extend(document);
        }
        out.extend(schema_fields.as_bytes());
        out.push(b'}');
    }
}

/// Returns a value without the whitespace between its tokens, or `None` if it is not JSON that common parsers accept.
/// Numbers keep all their digits.
fn compact_json(value: &[u8]) -> Option<Vec<u8>> {
    // This checks the grammar, but neither the depth, nor the range of numbers, nor the text of strings.
    serde_json::from_slice::<IgnoredAny>(value).ok()?;

    let mut json = Vec::with_capacity(value.len());
    let mut depth = 0;
    let mut rest = value.trim_ascii_start();
    while let Some(first) = rest.first() {
        match first {
            b'[' | b'{' if depth == MAX_JSON_DEPTH => return None,
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        let length = match first {
            b'"' => token_length::<String>(rest)?,
            b'-' | b'0'..=b'9' => token_length::<f64>(rest)?,
            _ => 1,
        };
        json.extend(&rest[..length]);
        rest = rest[length..].trim_ascii_start();
    }
    Some(json)
}

/// The length of the first token of `json`, if it is a valid `T`.
fn token_length<T: DeserializeOwned>(json: &[u8]) -> Option<usize> {
    let mut tokens = serde_json::Deserializer::from_slice(json).into_iter::<T>();
    tokens.next()?.ok()?;
    Some(tokens.byte_offset())
}

/// An upper bound for bytes as a JSON string, with escapes or in base64.
fn json_size(bytes: Option<&[u8]>) -> usize {
    let bytes = bytes.unwrap_or_default();
    let escapes = bytes
        .iter()
        .filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\'))
        .count();
    (bytes.len() + 5 * escapes).max(bytes.len().div_ceil(3) * 4)
}

#[cfg(test)]
mod tests {
    use quorate_types::{Offset, Timestamp};

    use super::*;

    #[test]
    fn json_loses_only_its_whitespace() {
        let json = compact_json(b"{\r\n \"a \\\" [\\\\\" : [1.10, 12345678901234567890123]\n}\n");
        let expected = br#"{"a \" [\\":[1.10,12345678901234567890123]}"#;
        assert_eq!(json.as_deref(), Some(&expected[..]));

        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        assert!(compact_json(nested(MAX_JSON_DEPTH).as_bytes()).is_some());
        let too_deep = nested(MAX_JSON_DEPTH + 1);
        for value in [
            &b""[..],
            b"1 2",
            b"[1e999]",
            br#""\ud800""#,
            b"1,\"key\":2",
            b"\"\xff\"",
            too_deep.as_bytes(),
        ] {
            assert_eq!(compact_json(value), None);
        }
    }

    #[test]
    fn no_record_exceeds_its_size_bound() {
        use ValueEncoding::{Auto, Base64, Json, Text};

        for encoding in [Auto, Text, Base64, Json] {
            for pattern in [&b""[..], b"1", b"\x01", b"\xff", b"\xff\x01"] {
                let record = Record {
                    offset: Offset::new(i64::MAX as u64),
                    timestamp: Timestamp::from_millis(i64::MIN),
                    key: Some(b"\xff".as_slice().into()),
                    value: Some(pattern.repeat(1_000).into()),
                    headers: quorate_record::Headers::default(),
                };
                let bound = encoding.max_size("t", &record);
                let mut out = Vec::new();
                encoding.write(&mut out, "t", u32::MAX, record, "");
                assert!(out.len() <= bound, "{encoding:?} {pattern:?}");
            }
        }
    }
}
