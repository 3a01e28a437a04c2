//! Converts JSON to a record. It accepts what the decoder writes, and the spellings of Protobuf's own JSON mapping.
//!
//! The JSON is parsed one level at a time, which keeps all digits of its numbers and leaves the limit on nesting to us.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Display;

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use chrono::DateTime;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::Kind;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::layout::{FieldLayout, Form, Layouts, MessageLayout, Shape};
use super::print::type_text;
use crate::MAX_DEPTH;
use crate::error::EncodeError;

const MAX_PATH_BYTES: usize = 1_024;

type EncodeResult<T = ()> = Result<T, EncodeError>;
type Members<'a> = BTreeMap<String, &'a RawValue>;

pub(super) fn encode(
    layouts: &Layouts,
    message: &MessageLayout,
    json: &str,
) -> EncodeResult<Vec<u8>> {
    let json: &RawValue = serde_json::from_str(json)
        .map_err(|error| EncodeError(format!("it is not valid JSON: {error}")))?;
    let place = Place {
        path: message.name.clone(),
        depth: 0,
    };
    Encoder { layouts }.message(message, json, &place)
}

/// Where a value is in the record.
struct Place {
    path: String,
    /// The number of messages around it.
    depth: usize,
}

impl Place {
    fn child(&self, step: impl Display) -> Self {
        // Each value gets a copy of the path, and the key of a map can have any length.
        let mut path = format!("{}{step}", self.path);
        path.truncate(path.floor_char_boundary(MAX_PATH_BYTES));
        Self {
            path,
            depth: self.depth,
        }
    }

    fn deeper(&self) -> EncodeResult<Self> {
        if self.depth >= MAX_DEPTH {
            return Err(self.error("it is nested too deeply"));
        }
        Ok(Self {
            path: self.path.clone(),
            depth: self.depth + 1,
        })
    }

    fn error(&self, problem: impl Display) -> EncodeError {
        EncodeError(format!("{}: {problem}", self.path))
    }

    fn parse<'a, T: Deserialize<'a>>(&self, json: &'a RawValue, expected: &str) -> EncodeResult<T> {
        serde_json::from_str(json.get()).map_err(|_| self.error(format!("expected {expected}")))
    }
}

struct Encoder<'a> {
    layouts: &'a Layouts,
}

impl Encoder<'_> {
    fn message(
        &self,
        message: &MessageLayout,
        json: &RawValue,
        place: &Place,
    ) -> EncodeResult<Vec<u8>> {
        let place = &place.deeper()?;
        match (message.form, as_string(json)) {
            (Form::Timestamp, Some(text)) => timestamp(&text)
                .ok_or_else(|| place.error("expected a time such as \"2030-01-31T12:00:00Z\"")),
            (Form::Duration, Some(text)) => {
                duration(&text).ok_or_else(|| place.error("expected a duration such as \"1.5s\""))
            }
            (Form::Wrapper, _) => self.field(&message.fields[0], json, place),
            (Form::Value, _) => {
                let index = match json.get().as_bytes().first() {
                    Some(b'n') => return Ok(framed(&message.fields[0], &[0])),
                    Some(b'"') => 2,
                    Some(b't' | b'f') => 3,
                    Some(b'{') => 4,
                    Some(b'[') => 5,
                    _ => 1,
                };
                self.field(&message.fields[index], json, place)
            }
            _ => {
                let mut members: Members<'_> = place.parse(json, "an object")?;
                if message.form == Form::Any
                    && let Some(url) = members.remove("@type")
                {
                    return self.any(message, url, members, place);
                }
                self.members(message, members, place)
            }
        }
    }

    fn any(
        &self,
        any: &MessageLayout,
        url: &RawValue,
        members: Members<'_>,
        place: &Place,
    ) -> EncodeResult<Vec<u8>> {
        let content = as_string(url).and_then(|url| self.layouts.of_url(&url));
        let content = content
            .ok_or_else(|| place.error(format!("the schema has no message for the type {url}")))?;

        let value = match members.get("value") {
            _ if content.form == Form::Object => {
                self.members(content, members, &place.deeper()?)?
            }
            Some(value) if members.len() == 1 => self.message(content, value, place)?,
            _ => return Err(place.error("expected only \"@type\" and \"value\"")),
        };

        let mut bytes = self.field(&any.fields[0], url, place)?;
        if !value.is_empty() {
            bytes.extend(framed(&any.fields[1], &value));
        }
        Ok(bytes)
    }

    fn members(
        &self,
        message: &MessageLayout,
        members: Members<'_>,
        place: &Place,
    ) -> EncodeResult<Vec<u8>> {
        let mut fields = BTreeMap::new();
        let mut oneof_members = HashMap::new();
        for (name, json) in members {
            let place = &place.child(format_args!(".{name}"));
            let field = message.fields.iter().find(|field| field.name == name);
            let field = field
                .or_else(|| message.fields.iter().find(|field| field.json_name == name))
                .ok_or_else(|| place.error(format!("{} has no such field", message.name)))?;
            if json.get() == "null" && !self.can_be_null(field) {
                continue;
            }

            if let Some(oneof) = field.oneof
                && let Some(other) = oneof_members.insert(oneof, &field.name)
            {
                return Err(place.error(format!(
                    "it is in the same oneof as {other}, so only one can be set"
                )));
            }
            if fields
                .insert(field.number, self.field(field, json, place)?)
                .is_some()
            {
                return Err(place.error("the field is set twice"));
            }
        }

        for &index in &message.required {
            let field = &message.fields[index];
            if !fields.contains_key(&field.number) {
                return Err(place.error(format!("the required field {} is missing", field.name)));
            }
        }
        Ok(fields.into_values().flatten().collect())
    }

    /// Whether `null` is a value of this field. Otherwise it means that the field is not set.
    fn can_be_null(&self, field: &FieldLayout) -> bool {
        field.shape != Shape::List
            && matches!(&field.kind, Kind::Message(message) if self.layouts.of(message).form == Form::Value)
    }

    /// Encodes all values of a field, with their tags.
    fn field(&self, field: &FieldLayout, json: &RawValue, place: &Place) -> EncodeResult<Vec<u8>> {
        match (field.shape, &field.kind) {
            (Shape::Map, Kind::Message(entry)) => {
                self.map(field, self.layouts.of(entry), json, place)
            }
            (Shape::List, _) => self.list(field, json, place),
            _ => {
                let value = self.value(field, json, place)?;
                let is_default = match field.wire_type {
                    WireType::LengthDelimited => value.is_empty(),
                    _ => value.iter().all(|&byte| byte == 0),
                };
                if field.shape == Shape::Implicit && is_default {
                    return Ok(Vec::new());
                }
                Ok(framed(field, &value))
            }
        }
    }

    fn list(&self, field: &FieldLayout, json: &RawValue, place: &Place) -> EncodeResult<Vec<u8>> {
        let elements: Vec<&RawValue> = place.parse(json, "an array")?;
        let mut bytes = Vec::new();
        for (index, json) in elements.into_iter().enumerate() {
            let value = self.value(field, json, &place.child(format_args!("[{index}]")))?;
            bytes.extend(if field.is_packed {
                value
            } else {
                framed(field, &value)
            });
        }

        if field.is_packed && !bytes.is_empty() {
            bytes = tagged(field.number, WireType::LengthDelimited, &bytes);
        }
        Ok(bytes)
    }

    fn map(
        &self,
        field: &FieldLayout,
        entry: &MessageLayout,
        json: &RawValue,
        place: &Place,
    ) -> EncodeResult<Vec<u8>> {
        let members: Members<'_> = place.parse(json, "an object")?;
        let mut bytes = Vec::new();
        for (key, json) in members {
            let place = &place.child(format_args!("[{key:?}]")).deeper()?;
            let key = scalar(&entry.fields[0].kind, &key)
                .ok_or_else(|| expected(&entry.fields[0].kind, place))?;
            let value = self.value(&entry.fields[1], json, place)?;

            let pair = [
                framed(&entry.fields[0], &key),
                framed(&entry.fields[1], &value),
            ];
            bytes.extend(framed(field, &pair.concat()));
        }
        Ok(bytes)
    }

    /// Encodes one value, without its tag and length.
    fn value(&self, field: &FieldLayout, json: &RawValue, place: &Place) -> EncodeResult<Vec<u8>> {
        let value = match (&field.kind, as_string(json)) {
            (Kind::Message(message), _) => {
                return self.message(self.layouts.of(message), json, place);
            }
            (kind, Some(text)) => scalar(kind, &text),
            (Kind::String | Kind::Bytes, None) => None,
            (kind, None) => scalar(kind, json.get()),
        };
        value.ok_or_else(|| expected(&field.kind, place))
    }
}

fn expected(kind: &Kind, place: &Place) -> EncodeError {
    match kind {
        Kind::Bytes => place.error("expected bytes in base64"),
        _ => place.error(format!(
            "expected a value of the type {}",
            type_text(kind).trim_start_matches('.')
        )),
    }
}

fn as_string(json: &RawValue) -> Option<String> {
    serde_json::from_str(json.get()).ok()
}

fn scalar(kind: &Kind, text: &str) -> Option<Vec<u8>> {
    let zigzag = |number: i64| varint(((number << 1) ^ (number >> 63)) as u64);
    // A number that is too large for its type is parsed as infinity.
    let fits = |is_infinite: bool| !is_infinite || text.ends_with("Infinity");

    Some(match kind {
        Kind::Double => text
            .parse()
            .ok()
            .filter(|number: &f64| fits(number.is_infinite()))?
            .to_le_bytes()
            .into(),
        Kind::Float => text
            .parse()
            .ok()
            .filter(|number: &f32| fits(number.is_infinite()))?
            .to_le_bytes()
            .into(),
        Kind::Enum(enumeration) if let Some(value) = enumeration.get_value_by_name(text) => {
            varint(value.number() as u64)
        }
        Kind::Int32 | Kind::Enum(_) => varint(integer::<i32>(text)? as u64),
        Kind::Int64 => varint(integer::<i64>(text)? as u64),
        Kind::Uint32 => varint(integer::<u32>(text)?.into()),
        Kind::Uint64 => varint(integer(text)?),
        Kind::Sint32 => zigzag(integer::<i32>(text)?.into()),
        Kind::Sint64 => zigzag(integer(text)?),
        Kind::Fixed32 => integer::<u32>(text)?.to_le_bytes().into(),
        Kind::Fixed64 => integer::<u64>(text)?.to_le_bytes().into(),
        Kind::Sfixed32 => integer::<i32>(text)?.to_le_bytes().into(),
        Kind::Sfixed64 => integer::<i64>(text)?.to_le_bytes().into(),
        Kind::Bool => vec![text.parse::<bool>().ok()?.into()],
        Kind::String => text.into(),
        Kind::Bytes => {
            let standard = text
                .trim_end_matches('=')
                .replace('-', "+")
                .replace('_', "/");
            BASE64_STANDARD_NO_PAD.decode(standard).ok()?
        }
        Kind::Message(_) => return None,
    })
}

/// Also accepts spellings such as `1.0` and `1e3`, within the range in which a double is exact.
fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let number = text.parse::<i128>().ok().or_else(|| {
        let number: f64 = text.parse().ok()?;
        (number.fract() == 0.0 && number.abs() < (1u64 << 53) as f64).then_some(number as i128)
    })?;
    number.try_into().ok()
}

fn timestamp(text: &str) -> Option<Vec<u8>> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    Some(seconds_and_nanos(
        time.timestamp(),
        time.timestamp_subsec_nanos().min(999_999_999).into(),
    ))
}

fn duration(text: &str) -> Option<Vec<u8>> {
    let number = text.strip_suffix('s')?;
    let (seconds, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let nanos: i64 = format!("{fraction:0<9}").parse().ok()?;
    let nanos = if seconds.starts_with('-') {
        -nanos
    } else {
        nanos
    };
    Some(seconds_and_nanos(seconds.parse().ok()?, nanos))
}

fn seconds_and_nanos(seconds: i64, nanos: i64) -> Vec<u8> {
    [(1, seconds), (2, nanos)]
        .into_iter()
        .filter(|(_, value)| *value != 0)
        .flat_map(|(number, value)| tagged(number, WireType::Varint, &varint(value as u64)))
        .collect()
}

fn varint(number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_varint(number, &mut bytes);
    bytes
}

fn framed(field: &FieldLayout, value: &[u8]) -> Vec<u8> {
    tagged(field.number, field.wire_type, value)
}

fn tagged(number: u32, wire_type: WireType, value: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_key(number, wire_type, &mut bytes);
    if wire_type == WireType::LengthDelimited {
        encode_varint(value.len() as u64, &mut bytes);
    }
    bytes.extend(value);
    if wire_type == WireType::StartGroup {
        encode_key(number, WireType::EndGroup, &mut bytes);
    }
    bytes
}
