//! A JSON tree that keeps the order of members and the digits of numbers. `serde_json::Value` does that only with
//! features that would change it for the whole workspace.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;

use serde::de::{Deserializer, Error, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::MAX_DEPTH;

/// Each level of a record may be wrapped in the name of a union's branch, and so may the innermost value.
const MAX_JSON_DEPTH: usize = 2 * MAX_DEPTH + 1;

pub(super) type JsonMembers = Vec<(String, Json)>;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Json {
    Null,
    Boolean(bool),
    /// The number as it was written.
    Number(String),
    String(String),
    Array(Vec<Json>),
    /// No key occurs twice.
    Object(JsonMembers),
}

impl From<&str> for Json {
    fn from(text: &str) -> Self {
        Self::String(text.to_owned())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Spelling {
    Java,
    Canonical,
}

impl Json {
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        Self::from_raw(serde_json::from_str(text)?, 0)
    }

    /// Each level scans its text again, so the limit on depth also bounds the time.
    fn from_raw(raw: &RawValue, depth: usize) -> serde_json::Result<Self> {
        let text = raw.get();
        Ok(match text.as_bytes().first() {
            Some(b'[' | b'{') if depth == MAX_JSON_DEPTH => {
                return Err(Error::custom("it is nested too deeply"));
            }
            Some(b'[') => {
                let mut items = Vec::new();
                for item in serde_json::from_str::<Vec<&RawValue>>(text)? {
                    items.push(Self::from_raw(item, depth + 1)?);
                }
                Self::Array(items)
            }
            Some(b'{') => {
                let mut members = Vec::new();
                for (key, value) in raw_members(text)? {
                    members.push((key, Self::from_raw(value, depth + 1)?));
                }
                Self::Object(members)
            }
            Some(b'"') => Self::String(serde_json::from_str(text)?),
            Some(b'n') => Self::Null,
            Some(b't' | b'f') => Self::Boolean(text == "true"),
            _ => Self::Number(text.to_owned()),
        })
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::String(text) => Some(text),
            _ => None,
        }
    }

    /// The value of an integer that is not negative and fits Java's `int`.
    pub fn as_size(&self) -> Option<usize> {
        match self {
            Self::Number(number) => number.parse::<i32>().ok()?.try_into().ok(),
            _ => None,
        }
    }

    /// The text without whitespace, with numbers and strings spelled as Java's Avro spells them.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        self.write(Spelling::Java, &mut text);
        text
    }

    /// The text with sorted keys, and with `1` for `1.0`, because clients in JavaScript cannot tell the two apart.
    pub fn to_canonical_text(&self) -> String {
        let mut text = String::new();
        self.write(Spelling::Canonical, &mut text);
        text
    }

    fn write(&self, spelling: Spelling, output: &mut String) {
        match self {
            Self::Null => output.push_str("null"),
            Self::Boolean(value) => output.push_str(&value.to_string()),
            Self::Number(number) => output.push_str(&spell_number(number, spelling)),
            Self::String(text) => write_string(text, output),
            Self::Array(items) => {
                output.push('[');
                for (index, item) in items.iter().enumerate() {
                    if index > 0 {
                        output.push(',');
                    }
                    item.write(spelling, output);
                }
                output.push(']');
            }
            Self::Object(members) => {
                let mut members: Vec<_> = members.iter().collect();
                if spelling == Spelling::Canonical {
                    members.sort_by_key(|(key, _)| key);
                }

                output.push('{');
                for (index, (key, value)) in members.into_iter().enumerate() {
                    if index > 0 {
                        output.push(',');
                    }
                    write_string(key, output);
                    output.push(':');
                    value.write(spelling, output);
                }
                output.push('}');
            }
        }
    }
}

pub(super) fn member<'a>(members: &'a JsonMembers, key: &str) -> Option<&'a Json> {
    let (_, value) = members.iter().find(|(name, _)| name == key)?;
    Some(value)
}

fn raw_members(text: &str) -> serde_json::Result<Vec<(String, &RawValue)>> {
    serde_json::Deserializer::from_str(text).deserialize_map(MemberVisitor)
}

/// Collects members in their order. As in Java, a repeated key has its first position and its last value.
struct MemberVisitor;

impl<'de> Visitor<'de> for MemberVisitor {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut members = Self::Value::new();
        let mut positions = HashMap::<String, usize>::new();
        while let Some((key, value)) = map.next_entry()? {
            match positions.entry(key) {
                Entry::Occupied(entry) => members[*entry.get()].1 = value,
                Entry::Vacant(entry) => {
                    members.push((entry.key().clone(), value));
                    entry.insert(members.len() - 1);
                }
            }
        }
        Ok(members)
    }
}

/// Java keeps integers of any size, and converts other numbers to `double`.
fn spell_number(number: &str, spelling: Spelling) -> String {
    let value = match number.parse::<f64>() {
        Ok(value) if number.contains(['.', 'e', 'E']) => value,
        _ if number == "-0" => return "0".to_owned(),
        _ => return number.to_owned(),
    };

    match spelling {
        _ if value == f64::INFINITY => "\"Infinity\"".to_owned(),
        _ if value == f64::NEG_INFINITY => "\"-Infinity\"".to_owned(),
        Spelling::Canonical if value == 0.0 => "0".to_owned(),
        Spelling::Canonical if value.fract() == 0.0 && value.abs() < 1e21 => value.to_string(),
        Spelling::Canonical => format!("{value:e}"),
        Spelling::Java if value == 0.0 || (1e-3..1e7).contains(&value.abs()) => {
            format!("{value:?}")
        }
        Spelling::Java => {
            let text = format!("{value:E}");
            if text.contains('.') {
                text
            } else {
                text.replace('E', ".0E")
            }
        }
    }
}

/// Appends a JSON string.
pub(super) fn write_string(text: &str, output: &mut String) {
    output.push('"');
    for character in text.chars() {
        match character {
            '"' => output.push_str("\\\""),
            '\\' => output.push_str("\\\\"),
            '\n' => output.push_str("\\n"),
            '\r' => output.push_str("\\r"),
            '\t' => output.push_str("\\t"),
            '\u{8}' => output.push_str("\\b"),
            '\u{c}' => output.push_str("\\f"),
            ..' ' => output.push_str(&format!("\\u{:04X}", u32::from(character))),
            _ => output.push(character),
        }
    }
    output.push('"');
}

/// Replaces `//` and `/* */` comments with spaces. Java's Avro allows them, and schema files often start with a license.
pub(super) fn blank_comments(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    let mut is_in_string = false;

    while let Some(character) = rest.chars().next() {
        let comment_length = match rest.as_bytes() {
            _ if is_in_string => None,
            [b'/', b'/', ..] => Some(rest.find('\n').unwrap_or(rest.len())),
            [b'/', b'*', ..] => match rest[2..].find("*/") {
                Some(position) => Some(position + 4),
                None => break,
            },
            _ => None,
        };

        if let Some(length) = comment_length {
            // Line breaks stay, so that the positions in error messages are right.
            let comment = rest[..length].chars();
            output.extend(comment.map(|c| if c == '\n' { c } else { ' ' }));
            rest = &rest[length..];
        } else {
            let is_escape = rest.starts_with("\\\"") || rest.starts_with("\\\\");
            let length = if is_escape { 2 } else { character.len_utf8() };
            is_in_string ^= character == '"';
            output.push_str(&rest[..length]);
            rest = &rest[length..];
        }
    }
    output + rest
}
