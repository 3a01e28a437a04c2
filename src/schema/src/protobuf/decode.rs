//! Validates records and converts them to JSON (SR-17, SR-18). Records are hostile, so the nesting is limited, and all work
//! is paid for by a byte of the record or of the bounded output (SR-10).

use std::collections::{BTreeMap, HashMap};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, SecondsFormat};
use prost_reflect::Kind;

use super::layout::{FieldLayout, Form, Layouts, MessageLayout, Shape};
use super::wire::{Raw, take_field, take_value};
use crate::error::DecodeError;
use crate::{MAX_DEPTH, max_json_bytes};

/// The years 1 to 9999, in seconds since 1970.
const TIMESTAMP_SECONDS: std::ops::Range<i64> = -62_135_596_800..253_402_300_800;
const NANOS_PER_SECOND: u32 = 1_000_000_000;

type Result<T = ()> = std::result::Result<T, DecodeError>;

/// Checks that `bytes` are a `message` at level `depth`, with all its required fields.
pub(super) fn validate(
    layouts: &Layouts,
    message: &MessageLayout,
    mut bytes: &[u8],
    depth: usize,
) -> Result {
    if depth > MAX_DEPTH {
        return Err(DecodeError::TooComplex);
    }

    // A message that lacks a required field ends the validation, so the record pays for the size of this list.
    let mut is_present = vec![false; message.required.len()];
    while !bytes.is_empty() {
        let Some((index, value)) = take_known_field(message, &mut bytes, depth)? else {
            continue;
        };
        if let Ok(position) = message.required.binary_search(&index) {
            is_present[position] = true;
        }

        let field = &message.fields[index];
        match &field.kind {
            Kind::Message(nested) => {
                validate(layouts, layouts.of(nested), value.bytes(), depth + 1)?
            }
            _ => for_each_element(field, value, |_| Ok(()))?,
        }
    }

    match is_present.iter().position(|is_present| !is_present) {
        Some(position) => Err(mismatch(
            message,
            message.required[position],
            "is required but missing",
        )),
        None => Ok(()),
    }
}

/// Takes the next field, and returns its index and value unless the message does not have it.
fn take_known_field<'a>(
    message: &MessageLayout,
    bytes: &mut &'a [u8],
    depth: usize,
) -> Result<Option<(usize, Raw<'a>)>> {
    let (number, value) = take_field(bytes, depth)?;
    let Some(&index) = message.indexes.get(&number) else {
        return Ok(None);
    };

    let field = &message.fields[index];
    let is_packed = field.is_packable() && matches!(value, Raw::Bytes(_));
    if value.wire_type() != field.wire_type && !is_packed {
        return Err(mismatch(message, index, "has another type in the record"));
    }
    if field.requires_utf8
        && matches!(field.kind, Kind::String)
        && str::from_utf8(value.bytes()).is_err()
    {
        return Err(mismatch(message, index, "is not valid UTF-8"));
    }
    Ok(Some((index, value)))
}

fn for_each_element<'a>(
    field: &FieldLayout,
    value: Raw<'a>,
    mut visit: impl FnMut(Raw<'a>) -> Result,
) -> Result {
    if value.wire_type() == field.wire_type {
        return visit(value);
    }

    let mut packed = value.bytes();
    while !packed.is_empty() {
        visit(take_value(&mut packed, field.wire_type)?)?;
    }
    Ok(())
}

fn mismatch(message: &MessageLayout, index: usize, problem: &str) -> DecodeError {
    DecodeError::Mismatch(format!(
        "the field {}.{} {problem}",
        message.name, message.fields[index].name
    ))
}

/// Converts a record to one line of JSON. Unknown fields are left out.
pub(super) fn decode(layouts: &Layouts, message: &MessageLayout, payload: &[u8]) -> Result<String> {
    let mut decoder = Decoder {
        layouts,
        json: String::new(),
        limit: max_json_bytes(payload.len()),
        occurrences: 0,
    };
    decoder.message(message, &[Raw::Bytes(payload)], 1)?;
    Ok(decoder.json)
}

/// The values that a record has for each field, by the field's index.
type Fields<'a> = BTreeMap<usize, Vec<Raw<'a>>>;

struct Decoder<'a> {
    layouts: &'a Layouts,
    json: String,
    /// The maximum size of `json`, and of the values that are collected for it, in bytes.
    limit: usize,
    /// The number of values that have been collected.
    occurrences: usize,
}

impl Decoder<'_> {
    fn write(&mut self, text: &str) -> Result {
        if self.json.len() + text.len() > self.limit {
            return Err(DecodeError::TooComplex);
        }
        self.json.push_str(text);
        Ok(())
    }

    fn string(&mut self, text: &str) -> Result {
        self.write(&serde_json::Value::from(text).to_string())
    }

    fn separator(&mut self) -> Result {
        if self.json.ends_with(['{', '[']) {
            Ok(())
        } else {
            self.write(",")
        }
    }

    fn key(&mut self, key: &str) -> Result {
        self.separator()?;
        self.string(key)?;
        self.write(":")
    }

    /// Collects the fields of a message. A message that occurs several times is the concatenation of its `parts`.
    fn collect<'r>(
        &mut self,
        message: &MessageLayout,
        parts: &[Raw<'r>],
        depth: usize,
    ) -> Result<Fields<'r>> {
        if depth > MAX_DEPTH {
            return Err(DecodeError::TooComplex);
        }

        let mut fields = Fields::new();
        let mut oneof_members = HashMap::new();
        for part in parts {
            let mut bytes = part.bytes();
            while !bytes.is_empty() {
                let Some((index, value)) = take_known_field(message, &mut bytes, depth)? else {
                    continue;
                };
                if let Some(oneof) = message.fields[index].oneof
                    && let Some(previous) = oneof_members.insert(oneof, index)
                    && previous != index
                {
                    fields.remove(&previous);
                }

                self.occurrences += 1;
                if self.occurrences * size_of::<Raw<'_>>() > self.limit {
                    return Err(DecodeError::TooComplex);
                }
                fields.entry(index).or_default().push(value);
            }
        }
        Ok(fields)
    }

    fn message(&mut self, message: &MessageLayout, parts: &[Raw<'_>], depth: usize) -> Result {
        let fields = self.collect(message, parts, depth)?;
        let seconds = last(&fields, 0).bits() as i64;
        let nanos = last(&fields, 1).bits() as i32;

        match message.form {
            Form::Timestamp if let Some(text) = timestamp_text(seconds, nanos) => {
                self.string(&text)
            }
            Form::Duration if let Some(text) = duration_text(seconds, nanos) => self.string(&text),
            Form::Wrapper => self.field(&message.fields[0], values(&fields, 0), depth),
            Form::Value => match fields.first_key_value() {
                None | Some((0, _)) => self.write("null"),
                Some((&index, values)) => self.field(&message.fields[index], values, depth),
            },
            Form::Any
                if let Ok(url) = str::from_utf8(last(&fields, 0).bytes())
                    && let Some(content) = self.layouts.of_url(url) =>
            {
                self.any(url, content, last(&fields, 1), depth + 1)
            }
            _ => {
                self.write("{")?;
                self.members(message, fields, depth)?;
                self.write("}")
            }
        }
    }

    fn members(&mut self, message: &MessageLayout, mut fields: Fields<'_>, depth: usize) -> Result {
        for &index in &message.always_shown {
            fields.entry(index).or_default();
        }

        for (index, values) in fields {
            let field = &message.fields[index];
            self.key(&field.name)?;
            self.field(field, &values, depth)?;
        }
        Ok(())
    }

    fn any(&mut self, url: &str, content: &MessageLayout, value: Raw<'_>, depth: usize) -> Result {
        self.write("{\"@type\":")?;
        self.string(url)?;
        if content.form == Form::Object {
            let fields = self.collect(content, &[value], depth)?;
            self.members(content, fields, depth)?;
        } else {
            self.key("value")?;
            self.message(content, &[value], depth)?;
        }
        self.write("}")
    }

    fn field(&mut self, field: &FieldLayout, values: &[Raw<'_>], depth: usize) -> Result {
        match (field.shape, &field.kind) {
            (Shape::Map, Kind::Message(entry)) => {
                self.map(self.layouts.of(entry), values, depth + 1)
            }
            (Shape::List, _) => {
                self.write("[")?;
                for &value in values {
                    for_each_element(field, value, |element| {
                        self.separator()?;
                        self.single(field, &[element], depth)
                    })?;
                }
                self.write("]")
            }
            _ => self.single(field, values, depth),
        }
    }

    fn map(&mut self, entry: &MessageLayout, entries: &[Raw<'_>], depth: usize) -> Result {
        // Of several entries with the same key, the last one counts.
        let mut map = BTreeMap::new();
        for &raw in entries {
            let mut fields = self.collect(entry, &[raw], depth)?;
            let key = scalar_text(&entry.fields[0].kind, last(&fields, 0));
            let mut value = fields.remove(&1).unwrap_or_default();
            value.shrink_to_fit();
            map.insert(key, value);
        }

        self.write("{")?;
        for (key, value) in map {
            self.key(&key)?;
            self.single(&entry.fields[1], &value, depth)?;
        }
        self.write("}")
    }

    /// Writes one value from all its occurrences, or the default if there is none.
    fn single(&mut self, field: &FieldLayout, values: &[Raw<'_>], depth: usize) -> Result {
        let value = values.last().copied().unwrap_or(Raw::Varint(0));
        match &field.kind {
            Kind::Message(message) => self.message(self.layouts.of(message), values, depth + 1),
            Kind::Enum(enumeration)
                if let Some(value) = enumeration.get_value(value.bits() as i32) =>
            {
                self.string(value.name())
            }
            kind => {
                let text = scalar_text(kind, value);
                let is_string = matches!(kind, Kind::String | Kind::Bytes);
                if is_string || matches!(text.as_str(), "NaN" | "Infinity" | "-Infinity") {
                    self.string(&text)
                } else {
                    self.write(&text)
                }
            }
        }
    }
}

fn values<'f, 'r>(fields: &'f Fields<'r>, index: usize) -> &'f [Raw<'r>] {
    fields.get(&index).map_or(&[], Vec::as_slice)
}

/// The value that counts for a scalar field. `Raw::Varint(0)` reads as the default of every type.
fn last<'r>(fields: &Fields<'r>, index: usize) -> Raw<'r> {
    values(fields, index)
        .last()
        .copied()
        .unwrap_or(Raw::Varint(0))
}

/// A scalar without quotes.
fn scalar_text(kind: &Kind, value: Raw<'_>) -> String {
    let bits = value.bits();
    let unzigzag = |bits: u64| (bits >> 1) as i64 ^ -((bits & 1) as i64);
    let float_text = |text: String| text.replace("inf", "Infinity");

    match kind {
        Kind::Double => float_text(format!("{:?}", f64::from_bits(bits))),
        Kind::Float => float_text(format!("{:?}", f32::from_bits(bits as u32))),
        Kind::Int32 | Kind::Sfixed32 | Kind::Enum(_) => (bits as i32).to_string(),
        Kind::Int64 | Kind::Sfixed64 => (bits as i64).to_string(),
        Kind::Uint32 | Kind::Fixed32 => (bits as u32).to_string(),
        Kind::Uint64 | Kind::Fixed64 => bits.to_string(),
        Kind::Sint32 => unzigzag((bits as u32).into()).to_string(),
        Kind::Sint64 => unzigzag(bits).to_string(),
        Kind::Bool => (bits != 0).to_string(),
        Kind::String => String::from_utf8_lossy(value.bytes()).into_owned(),
        Kind::Bytes | Kind::Message(_) => BASE64_STANDARD.encode(value.bytes()),
    }
}

fn timestamp_text(seconds: i64, nanos: i32) -> Option<String> {
    let nanos = u32::try_from(nanos).ok()?;
    if !TIMESTAMP_SECONDS.contains(&seconds) || nanos >= NANOS_PER_SECOND {
        return None;
    }
    Some(DateTime::from_timestamp(seconds, nanos)?.to_rfc3339_opts(SecondsFormat::AutoSi, true))
}

fn duration_text(seconds: i64, nanos: i32) -> Option<String> {
    if nanos.unsigned_abs() >= NANOS_PER_SECOND || seconds.signum() * i64::from(nanos) < 0 {
        return None;
    }

    let sign = if seconds < 0 || nanos < 0 { "-" } else { "" };
    let fraction = format!(".{:09}", nanos.unsigned_abs());
    let fraction = fraction.trim_end_matches("000").trim_end_matches('.');
    Some(format!("{sign}{}{fraction}s", seconds.unsigned_abs()))
}
