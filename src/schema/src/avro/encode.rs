//! Converts JSON, in the form that the decoder writes, to Avro's binary encoding.

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use uuid::Uuid;

use super::failure::{Failure, abbreviate, describe, list};
use super::logical::{Decimal, Logical};
use super::tree::{Json, JsonMembers};
use super::types::{AvroSchema, Body, Kind, Primitive, RecordField, Type};
use crate::error::EncodeError;
use crate::{MAX_DEPTH, max_json_bytes};

/// The cost of remembering the branch of a union, which is roughly its size in bytes.
const CHOICE_COST: usize = 64;

pub(super) fn encode(schema: &AvroSchema, text: &str) -> Result<Vec<u8>, EncodeError> {
    let json =
        Json::parse(text).map_err(|error| EncodeError(format!("it is not valid JSON: {error}")))?;
    let mut encoder = AvroEncoder {
        schema,
        output: Vec::new(),
        notation: Notation::Readable,
        // Defaults come from the schema, so its size counts as input.
        budget: max_json_bytes(text.len() + schema.source_size),
        choices: HashMap::new(),
    };

    match encoder.value(&schema.root, &json, 0) {
        Ok(()) => Ok(encoder.output),
        Err(failure) => {
            let message = failure.message(schema.simple_name(&schema.root));
            Err(EncodeError(message.unwrap_or_else(|| {
                "it is too deeply nested or too large to encode".to_owned()
            })))
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Notation {
    /// The form that the decoder writes.
    Readable,
    /// The default of a field, which has one character for each byte, whatever the logical type.
    Default,
}

/// The position of a union's branch, and the JSON for it without a wrapper.
type Choice<'a> = (usize, &'a Json);

struct AvroEncoder<'a> {
    schema: &'a AvroSchema,
    output: Vec<u8>,
    notation: Notation,
    /// The remaining work, in values and bytes. Branches that are tried and discarded count too.
    budget: usize,
    /// The outcome for each union and value, by their addresses. Nested unions would otherwise take exponential time.
    choices: HashMap<(*const Type, *const Json), Result<Choice<'a>, Failure>>,
}

impl<'a> AvroEncoder<'a> {
    fn spend(&mut self, cost: usize) -> Result<(), Failure> {
        self.budget = self.budget.checked_sub(cost).ok_or(Failure::TooComplex)?;
        Ok(())
    }

    fn value(&mut self, avro_type: &'a Type, json: &'a Json, depth: usize) -> Result<(), Failure> {
        if depth > MAX_DEPTH {
            return Err(Failure::TooComplex);
        }
        self.spend(match json {
            Json::String(text) | Json::Number(text) => 1 + text.len(),
            _ => 1,
        })?;

        match (&avro_type.kind, json) {
            (Kind::Primitive(primitive), _) => self.primitive(*primitive, avro_type.logical, json),
            (Kind::Array(item_type), Json::Array(items)) => self.array(item_type, items, depth),
            (Kind::Array(_), _) => Err(expected("an array", json)),
            (Kind::Map(value_type), Json::Object(members)) => self.map(value_type, members, depth),
            (Kind::Map(_), _) => Err(expected("an object", json)),
            (Kind::Union(branches), _) => self.union(branches, json, depth),
            (Kind::Named(index), _) => {
                self.named(&self.schema.definitions[*index].body, json, depth)
            }
        }
    }

    fn array(
        &mut self,
        item_type: &'a Type,
        items: &'a [Json],
        depth: usize,
    ) -> Result<(), Failure> {
        if !items.is_empty() {
            self.write_size(items.len());
        }
        for (index, item) in items.iter().enumerate() {
            self.value(item_type, item, depth + 1)
                .map_err(|failure| failure.in_item(index))?;
        }
        self.write_size(0);
        Ok(())
    }

    fn map(
        &mut self,
        value_type: &'a Type,
        members: &'a JsonMembers,
        depth: usize,
    ) -> Result<(), Failure> {
        if !members.is_empty() {
            self.write_size(members.len());
        }
        for (key, value) in members {
            self.spend(key.len())?;
            self.write_bytes(key.as_bytes());
            self.value(value_type, value, depth + 1)
                .map_err(|failure| failure.in_entry(key))?;
        }
        self.write_size(0);
        Ok(())
    }

    fn named(&mut self, body: &'a Body, json: &'a Json, depth: usize) -> Result<(), Failure> {
        match (body, json) {
            (Body::Record { fields, .. }, Json::Object(members)) => {
                self.record(fields, members, depth)
            }
            (Body::Record { .. }, _) => Err(expected("an object", json)),
            (Body::Enum(body), _) => {
                let Some(position) = json.as_str().and_then(|symbol| body.positions.get(symbol))
                else {
                    let symbols = list(body.symbols.iter().map(String::as_str));
                    return Err(expected(&format!("one of the symbols {symbols}"), json));
                };
                self.write_size(*position);
                Ok(())
            }
            (Body::Fixed { size, logical }, _) => {
                let bytes = self.read_bytes(json, *logical, Some(*size))?;
                if bytes.len() != *size {
                    return Err(Failure::new(format!(
                        "expected {size} bytes, but found {}",
                        bytes.len()
                    )));
                }
                self.output.extend(bytes);
                Ok(())
            }
        }
    }

    fn record(
        &mut self,
        fields: &'a [RecordField],
        members: &'a JsonMembers,
        depth: usize,
    ) -> Result<(), Failure> {
        // Hashing a name is much cheaper than encoding a value.
        let names = fields.iter().map(|field| &field.name);
        let keys = members.iter().map(|(key, _)| key);
        self.spend(names.chain(keys).map(|name| 1 + name.len() / 32).sum())?;

        let mut unused: HashMap<_, _> = members.iter().map(|(key, value)| (key, value)).collect();
        let values: Vec<_> = fields
            .iter()
            .map(|field| unused.remove(&field.name))
            .collect();
        if self.notation == Notation::Readable
            && let Some((key, _)) = members.iter().find(|(key, _)| unused.contains_key(key))
        {
            return Err(Failure::new("the schema has no such field").in_field(key));
        }

        for (field, value) in fields.iter().zip(values) {
            let result = match value {
                Some(value) => self.value(&field.avro_type, value, depth + 1),
                None => self.default(field, depth + 1),
            };
            result.map_err(|failure| failure.in_field(&field.name))?;
        }
        Ok(())
    }

    fn default(&mut self, field: &'a RecordField, depth: usize) -> Result<(), Failure> {
        let Some(default) = &field.default else {
            return Err(Failure::new("the field is missing, and has no default"));
        };

        let notation = std::mem::replace(&mut self.notation, Notation::Default);
        let result = self.value(&field.avro_type, default, depth);
        self.notation = notation;

        match result {
            Err(Failure::Mismatch { .. }) => Err(Failure::new(
                "the field is missing, and its default does not match its type",
            )),
            result => result,
        }
    }

    fn union(&mut self, branches: &'a [Type], json: &'a Json, depth: usize) -> Result<(), Failure> {
        if !matches!(json, Json::Object(_) | Json::Array(_)) {
            return self.choose(branches, json, depth).map(drop);
        }

        let key = (branches.as_ptr(), std::ptr::from_ref(json));
        if let Some(choice) = self.choices.get(&key) {
            let (index, json) = choice.clone()?;
            self.write_size(index);
            return self.value(&branches[index], json, depth);
        }

        let choice = self.choose(branches, json, depth);
        self.spend(CHOICE_COST + choice.as_ref().err().map_or(0, Failure::size))?;
        self.choices.insert(key, choice.clone());
        choice.map(drop)
    }

    /// Encodes the value with the branch that matches it.
    fn choose(
        &mut self,
        branches: &'a [Type],
        json: &'a Json,
        depth: usize,
    ) -> Result<Choice<'a>, Failure> {
        self.spend(branches.len() / 8)?;
        let start = self.output.len();
        let mut best_failure: Option<(usize, Failure)> = None;

        for (index, content) in self.candidates(branches, json) {
            self.write_size(index);
            let failure = match self.value(&branches[index], content, depth) {
                Ok(()) => {
                    if std::ptr::eq(content, json) {
                        self.refuse_other_match(branches, index, json, depth)?;
                    }
                    return Ok((index, content));
                }
                Err(failure) => failure,
            };
            self.output.truncate(start);
            self.spend(failure.size() / 32)?;

            // The branch that got furthest is probably the intended one, and a wrapper says so.
            let progress = match &failure {
                Failure::TooComplex => return Err(failure),
                _ if !std::ptr::eq(content, json) => usize::MAX,
                Failure::Mismatch { path, .. } => path.matches(['.', '[']).count(),
            };
            if best_failure
                .as_ref()
                .is_none_or(|(best, _)| progress > *best)
            {
                best_failure = Some((progress, failure));
            }
        }

        let values = branches.iter().filter(|branch| !is_null(branch));
        match best_failure {
            Some((progress, failure)) if progress > 0 || values.count() == 1 => Err(failure),
            _ => {
                let names = list(branches.iter().map(|branch| self.schema.type_name(branch)));
                Err(expected(&format!("one of the types {names}"), json))
            }
        }
    }

    /// Fails if a branch after `index` matches too. Otherwise editing a record could silently move a value to another branch,
    /// such as from `bytes` to `string`. A number keeps its value in any branch that is chosen for it.
    fn refuse_other_match(
        &mut self,
        branches: &'a [Type],
        index: usize,
        json: &'a Json,
        depth: usize,
    ) -> Result<(), Failure> {
        if self.notation != Notation::Readable || !matches!(json, Json::String(_) | Json::Object(_))
        {
            return Ok(());
        }

        let end = self.output.len();
        for other in branches[index + 1..]
            .iter()
            .filter(|branch| !is_null(branch))
        {
            let result = self.value(other, json, depth);
            self.output.truncate(end);
            match result {
                Ok(()) => {
                    let [first, second] = [&branches[index], other]
                        .map(|branch| abbreviate(self.schema.type_name(branch)));
                    let advice = format!(
                        "{{\"{first}\": VALUE}} or {{\"{second}\": VALUE}}, because the value is ambiguous"
                    );
                    return Err(expected(&advice, json));
                }
                Err(Failure::TooComplex) => return Err(Failure::TooComplex),
                Err(failure) => self.spend(failure.size() / 32)?,
            }
        }
        Ok(())
    }

    /// The branches in the order in which they are tried. A wrapper comes last, because it could also be a map or a record.
    fn candidates(&self, branches: &[Type], json: &'a Json) -> Vec<Choice<'a>> {
        let mut candidates: Vec<_> = (0..branches.len())
            .filter(|index| is_null(&branches[*index]) == (*json == Json::Null))
            .map(|index| (index, json))
            .collect();

        match json {
            Json::Number(number) if candidates.len() > 1 && self.notation == Notation::Readable => {
                candidates
                    .sort_by_cached_key(|(index, _)| changes_number(&branches[*index], number));
            }
            Json::Object(members) if members.len() == 1 => {
                let (name, content) = &members[0];
                let mut types = branches.iter();
                let index = (types
                    .clone()
                    .position(|branch| self.schema.type_name(branch) == name))
                .or_else(|| types.position(|branch| self.schema.simple_name(branch) == name));
                candidates.extend(index.map(|index| (index, content)));
            }
            _ => {}
        }
        candidates
    }

    fn primitive(
        &mut self,
        primitive: Primitive,
        logical: Option<Logical>,
        json: &Json,
    ) -> Result<(), Failure> {
        match (primitive, json) {
            (Primitive::Null, Json::Null) => {}
            (Primitive::Null, _) => return Err(expected("null", json)),
            (Primitive::Boolean, Json::Boolean(value)) => self.output.push(u8::from(*value)),
            (Primitive::Boolean, _) => return Err(expected("true or false", json)),
            (Primitive::String, Json::String(text)) => self.write_bytes(text.as_bytes()),
            (Primitive::String, _) => return Err(expected("a string", json)),
            (Primitive::Int | Primitive::Long, _) => {
                write_long(read_integer(primitive, logical, json)?, &mut self.output);
            }
            (Primitive::Float, _) => self
                .output
                .extend(read_float::<f32>(json, "a float")?.to_le_bytes()),
            (Primitive::Double, _) => self
                .output
                .extend(read_float::<f64>(json, "a double")?.to_le_bytes()),
            (Primitive::Bytes, _) => {
                let bytes = self.read_bytes(json, logical, None)?;
                self.write_bytes(&bytes);
            }
        }
        Ok(())
    }

    fn read_bytes(
        &mut self,
        json: &Json,
        logical: Option<Logical>,
        size: Option<usize>,
    ) -> Result<Vec<u8>, Failure> {
        let text = json.as_str();
        match logical {
            _ if self.notation == Notation::Default => text
                .and_then(|text| text.chars().map(|c| u8::try_from(c).ok()).collect())
                .ok_or_else(|| expected("bytes", json)),
            Some(Logical::Decimal { precision, scale }) => {
                let decimal = match json {
                    Json::Number(text) | Json::String(text) => Decimal::parse(text),
                    _ => None,
                };
                let Some(bytes) =
                    decimal.and_then(|decimal| decimal.to_bytes(precision, scale, size))
                else {
                    let kind = format!("a decimal with precision {precision} and scale {scale}");
                    return Err(expected(&kind, json));
                };

                // An exponent or padding makes a decimal much longer than its text.
                self.spend(bytes.len())?;
                Ok(bytes)
            }
            Some(Logical::Uuid) => match text.map(Uuid::try_parse) {
                Some(Ok(uuid)) => Ok(uuid.into_bytes().into()),
                _ => Err(expected("a UUID", json)),
            },
            _ => text
                .and_then(|text| STANDARD.decode(text).ok())
                .ok_or_else(|| expected("bytes in base64", json)),
        }
    }

    fn write_size(&mut self, size: usize) {
        write_long(size as i64, &mut self.output);
    }

    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_size(bytes.len());
        self.output.extend_from_slice(bytes);
    }
}

pub(super) fn write_long(number: i64, output: &mut Vec<u8>) {
    let zigzag = (number << 1) ^ (number >> 63);
    prost::encoding::encode_varint(zigzag.cast_unsigned(), output);
}

fn is_null(avro_type: &Type) -> bool {
    avro_type.kind == Kind::Primitive(Primitive::Null)
}

/// Whether the type would round the number, or take it for a time. A union prefers its other branches.
fn changes_number(avro_type: &Type, number: &str) -> bool {
    let rounded = match avro_type.kind {
        Kind::Primitive(Primitive::Float) => {
            number.parse::<f32>().map(|value| format!("{value:e}"))
        }
        Kind::Primitive(Primitive::Double) => {
            number.parse::<f64>().map(|value| format!("{value:e}"))
        }
        _ => return matches!(avro_type.logical, Some(Logical::Temporal(_))),
    };
    !rounded.is_ok_and(|rounded| Decimal::parse(&rounded) == Decimal::parse(number))
}

fn read_integer(
    primitive: Primitive,
    logical: Option<Logical>,
    json: &Json,
) -> Result<i64, Failure> {
    let number = match (json, logical) {
        (Json::Number(number), _) => number.parse().ok(),
        (Json::String(text), Some(Logical::Temporal(temporal))) => temporal.parse(text),
        _ => None,
    };
    if let Some(number) = number
        && (primitive == Primitive::Long || i32::try_from(number).is_ok())
    {
        return Ok(number);
    }

    let kind = if primitive == Primitive::Int {
        "an int"
    } else {
        "a long"
    };
    Err(match logical {
        Some(Logical::Temporal(temporal)) => {
            expected(&format!("{} or {kind}", temporal.expectation()), json)
        }
        _ => expected(kind, json),
    })
}

fn read_float<F: std::str::FromStr + Into<f64> + Copy>(
    json: &Json,
    kind: &str,
) -> Result<F, Failure> {
    let number = match json {
        Json::Number(text) => text
            .parse()
            .ok()
            .filter(|number: &F| (*number).into().is_finite()),
        Json::String(text) if ["NaN", "Infinity", "-Infinity"].contains(&text.as_str()) => {
            text.parse().ok()
        }
        _ => None,
    };
    number.ok_or_else(|| expected(kind, json))
}

fn expected(kind: &str, json: &Json) -> Failure {
    Failure::new(format!("expected {kind}, but found {}", describe(json)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use super::*;

    const ORDER: &str = r#"{"type":"record","name":"shop.Order","fields":[
        {"name":"id","type":"int"},
        {"name":"price","type":{"type":"bytes","logicalType":"decimal","precision":25,"scale":2},"default":"\u00ff"},
        {"name":"at","type":["null",{"type":"long","logicalType":"timestamp-millis"}],"default":5},
        {"name":"parts","type":{"type":"array","items":["null","Order"]},"default":[]}]}"#;

    fn parse(text: &str) -> AvroSchema {
        AvroSchema::parse(text, &[]).unwrap()
    }

    fn round_trip(schema: &str, json: &str) -> String {
        let schema = parse(schema);
        schema.decode(&schema.encode(json).unwrap()).unwrap()
    }

    #[test]
    fn missing_fields_take_their_defaults() {
        assert_eq!(
            round_trip(ORDER, r#"{"id":1}"#),
            r#"{"id":1,"price":-0.01,"at":"1970-01-01T00:00:00.005Z","parts":[]}"#
        );
    }

    #[test]
    fn numbers_keep_all_their_digits() {
        assert_eq!(
            round_trip(
                ORDER,
                r#"{"at":"2030-01-01T01:00:00+01:00","price":1234567890123456789012.3e1,"id":1}"#
            ),
            r#"{"id":1,"price":12345678901234567890123.00,"at":"2030-01-01T00:00:00Z","parts":[]}"#
        );
        for number in ["0.5", "0.123456789012", "9007199254740993"] {
            assert_eq!(round_trip(r#"["float","double","long"]"#, number), number);
        }
    }

    #[test]
    fn a_wrapper_selects_a_branch() {
        let schema = parse(r#"["int","long",{"type":"enum","name":"a.E","symbols":["X"]}]"#);
        for (json, bytes) in [
            ("1", [0, 2]),
            (r#"{"long":1}"#, [2, 2]),
            (r#"{"a.E":"X"}"#, [4, 0]),
            (r#"{"E":"X"}"#, [4, 0]),
        ] {
            assert_eq!(schema.encode(json).unwrap(), bytes);
        }

        let json = r#"{"int":1}"#;
        assert_eq!(
            round_trip(r#"["int",{"type":"map","values":"int"}]"#, json),
            json
        );
    }

    #[test]
    fn a_value_that_fits_two_branches_needs_a_wrapper() {
        let schema = parse(r#"["string","bytes"]"#);
        assert!(
            schema
                .encode(r#""AAE=""#)
                .unwrap_err()
                .0
                .contains("ambiguous")
        );
        assert_eq!(schema.encode(r#"{"bytes":"AAE="}"#).unwrap(), [2, 4, 0, 1]);
        assert_eq!(schema.encode(r#""!""#).unwrap(), [0, 2, b'!']);
    }

    #[test]
    fn an_error_names_the_field_and_what_was_expected() {
        let schema = parse(ORDER);
        for (json, message) in [
            ("{}", "Order.id: the field is missing, and has no default"),
            (r#"{"di":1}"#, "Order.di: the schema has no such field"),
            (
                r#"{"id":1,"parts":[null,{"id":2147483648}]}"#,
                "Order.parts[1].id: expected an int, but found 2147483648",
            ),
            (
                r#"{"id":1,"price":0.001}"#,
                "Order.price: expected a decimal with precision 25 and scale 2",
            ),
            (
                r#"{"id":1,"price":1e999999999}"#,
                "Order.price: expected a decimal",
            ),
            (
                r#"{"id":1,"at":"2030-01-01T00:00:00.0001Z"}"#,
                "Order.at: expected a timestamp such as",
            ),
            (&"[".repeat(100_000), "it is not valid JSON"),
        ] {
            let error = schema.encode(json).unwrap_err();
            assert!(error.0.starts_with(message), "{error}");
        }
    }

    #[test]
    fn nested_unions_of_records_do_not_take_exponential_time() {
        let schema = r#"{"type":"record","name":"A","fields":[
            {"name":"x","type":["null","A",{"type":"record","name":"B","fields":[
                {"name":"x","type":["null","A","B"]},{"name":"y","type":"string"}]}]},
            {"name":"y","type":"int"}]}"#;
        let nest = |core: &str| {
            let inner = format!(
                "{}{core}{}",
                r#"{"x":"#.repeat(60),
                r#","y":"b"}"#.repeat(60)
            );
            format!(r#"{{"x":{inner},"y":1}}"#)
        };

        assert_eq!(round_trip(schema, &nest("null")), nest("null"));
        let error = parse(schema).encode(&nest("true")).unwrap_err();
        assert!(
            error
                .0
                .ends_with("expected one of the types null, A, B, but found true")
        );
    }

    #[test]
    fn defaults_are_bounded() {
        let mut records = vec![r#"{"type":"record","name":"R0","fields":[]}"#.to_owned()];
        for index in 0..60 {
            let field = |name| format!(r#"{{"name":"{name}","type":"R{index}","default":{{}}}}"#);
            let fields = format!("{},{}", field("a"), field("b"));
            records.push(format!(
                r#"{{"type":"record","name":"R{}","fields":[{fields}]}}"#,
                index + 1
            ));
        }
        let endless =
            r#"{"type":"record","name":"R","fields":[{"name":"r","type":"R","default":{}}]}"#;

        for (schema, json) in [
            (&*format!("[{}]", records.join(",")), r#"{"R60":{}}"#),
            (endless, "{}"),
        ] {
            assert!(
                parse(schema)
                    .encode(json)
                    .unwrap_err()
                    .0
                    .contains("too large")
            );
        }
    }
}
