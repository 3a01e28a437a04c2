//! Converts Avro's binary encoding to JSON (SR-17).
//!
//! Records are hostile, and a value can take no bytes at all, so every value counts against a budget (SR-10). The decoder
//! of `apache-avro` has no such budget: it builds a tree, and limits only the size of each allocation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use uuid::Uuid;

use super::failure::Failure;
use super::logical::{Logical, format_decimal};
use super::tree::write_string;
use super::types::{AvroSchema, Body, Kind, Primitive, RecordField, Type};
use crate::error::DecodeError;
use crate::{MAX_DEPTH, max_json_bytes};

pub(super) fn decode(schema: &AvroSchema, payload: &[u8]) -> Result<String, DecodeError> {
    let mut json = String::new();
    run(schema, payload, Some(&mut json))?;
    Ok(json)
}

/// Only the number of values is limited here, so a record passes even if its JSON would be too long.
pub(super) fn validate(schema: &AvroSchema, payload: &[u8]) -> Result<(), DecodeError> {
    run(schema, payload, None)
}

fn run(
    schema: &AvroSchema,
    payload: &[u8],
    output: Option<&mut String>,
) -> Result<(), DecodeError> {
    let mut decoder = AvroDecoder {
        schema,
        input: payload,
        output,
        values: 0,
        limit: max_json_bytes(payload.len()),
    };
    decoder.root().map_err(|failure| {
        let message = failure.message(schema.simple_name(&schema.root));
        message.map_or(DecodeError::TooComplex, DecodeError::Mismatch)
    })
}

struct AvroDecoder<'a> {
    schema: &'a AvroSchema,
    input: &'a [u8],
    output: Option<&'a mut String>,
    values: usize,
    /// The maximum for both the number of values and the length of the output.
    limit: usize,
}

impl<'a> AvroDecoder<'a> {
    fn root(&mut self) -> Result<(), Failure> {
        self.value(&self.schema.root, 0)?;
        match self.input.len() {
            0 => Ok(()),
            1 => Err(Failure::new("1 byte is left over")),
            count => Err(Failure::new(format!("{count} bytes are left over"))),
        }
    }

    fn value(&mut self, avro_type: &Type, depth: usize) -> Result<(), Failure> {
        self.values += 1;
        if self.values > self.limit || depth > MAX_DEPTH {
            return Err(Failure::TooComplex);
        }

        match &avro_type.kind {
            Kind::Primitive(primitive) => self.primitive(*primitive, avro_type.logical),
            Kind::Array(items) => {
                self.write("[")?;
                self.blocks(|decoder, index| {
                    decoder
                        .value(items, depth + 1)
                        .map_err(|failure| failure.in_item(index))
                })?;
                self.write("]")
            }
            Kind::Map(values) => {
                self.write("{")?;
                self.blocks(|decoder, _| {
                    let key = decoder.string()?;
                    decoder.write(":")?;
                    decoder
                        .value(values, depth + 1)
                        .map_err(|failure| failure.in_entry(key))
                })?;
                self.write("}")
            }
            // A union cannot contain a union, so it does not need to count as a level.
            Kind::Union(branches) => {
                let branch = self.take_choice(branches, "the union has no branch")?;
                self.value(branch, depth)
            }
            Kind::Named(index) => match &self.schema.definitions[*index].body {
                Body::Record { fields, .. } => self.record(fields, depth),
                Body::Enum(body) => {
                    let symbol = self.take_choice(&body.symbols, "the enum has no symbol")?;
                    self.write_string(symbol)
                }
                Body::Fixed { size, logical } => {
                    let bytes = self.take(*size)?;
                    self.write_bytes(bytes, *logical)
                }
            },
        }
    }

    fn record(&mut self, fields: &[RecordField], depth: usize) -> Result<(), Failure> {
        self.write("{")?;
        for (index, field) in fields.iter().enumerate() {
            if index > 0 {
                self.write(",")?;
            }
            self.write_string(&field.name)?;
            self.write(":")?;
            self.value(&field.avro_type, depth + 1)
                .map_err(|failure| failure.in_field(&field.name))?;
        }
        self.write("}")
    }

    /// Reads the items of an array or a map.
    fn blocks(
        &mut self,
        mut item: impl FnMut(&mut Self, usize) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut index = 0;
        loop {
            let count = self.take_long()?;
            if count == 0 {
                return Ok(());
            }
            let size = if count < 0 {
                Some(self.take_length()?)
            } else {
                None
            };

            let start = self.input.len();
            for _ in 0..count.unsigned_abs() {
                if index > 0 {
                    self.write(",")?;
                }
                item(self, index)?;
                index += 1;
            }

            // Readers that skip the block rely on its size.
            if size.is_some_and(|size| size != start - self.input.len()) {
                return Err(Failure::new("the size of a block does not match its items"));
            }
        }
    }

    fn primitive(&mut self, primitive: Primitive, logical: Option<Logical>) -> Result<(), Failure> {
        match primitive {
            Primitive::Null => self.write("null"),
            Primitive::Boolean => match self.take_array()? {
                [0] => self.write("false"),
                [1] => self.write("true"),
                [byte] => Err(Failure::new(format!("{byte} is not a boolean"))),
            },
            Primitive::Int | Primitive::Long => {
                let number = self.take_long()?;
                if primitive == Primitive::Int && i32::try_from(number).is_err() {
                    return Err(Failure::new(format!("{number} is out of range for an int")));
                }
                self.write_integer(number, logical)
            }
            Primitive::Float => {
                let number = f32::from_le_bytes(self.take_array()?);
                self.write_float(number)
            }
            Primitive::Double => {
                let number = f64::from_le_bytes(self.take_array()?);
                self.write_float(number)
            }
            Primitive::Bytes => {
                let length = self.take_length()?;
                let bytes = self.take(length)?;
                self.write_bytes(bytes, logical)
            }
            Primitive::String => self.string().map(drop),
        }
    }

    fn string(&mut self) -> Result<&'a str, Failure> {
        let length = self.take_length()?;
        let text = str::from_utf8(self.take(length)?)
            .map_err(|_| Failure::new("the string is not valid UTF-8"))?;
        self.write_string(text)?;
        Ok(text)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Failure> {
        self.input.split_off(..length).ok_or_else(ends_early)
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        let (bytes, rest) = self.input.split_first_chunk().ok_or_else(ends_early)?;
        self.input = rest;
        Ok(*bytes)
    }

    fn take_long(&mut self) -> Result<i64, Failure> {
        let zigzag = prost::encoding::decode_varint(&mut self.input)
            .map_err(|_| Failure::new("an integer is missing, incomplete or too long"))?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    fn take_length(&mut self) -> Result<usize, Failure> {
        let length = self.take_long()?;
        usize::try_from(length)
            .map_err(|_| Failure::new(format!("the length {length} is negative")))
    }

    fn take_choice<'b, T>(&mut self, choices: &'b [T], complaint: &str) -> Result<&'b T, Failure> {
        let index = self.take_long()?;
        let choice = usize::try_from(index)
            .ok()
            .and_then(|index| choices.get(index));
        choice.ok_or_else(|| Failure::new(format!("{complaint} with the index {index}")))
    }

    /// Calls `write` unless the record is only validated.
    fn write_with(&mut self, write: impl FnOnce(&mut String)) -> Result<(), Failure> {
        if let Some(output) = &mut self.output {
            write(output);
            if output.len() > self.limit {
                return Err(Failure::TooComplex);
            }
        }
        Ok(())
    }

    fn write(&mut self, json: &str) -> Result<(), Failure> {
        self.write_with(|output| output.push_str(json))
    }

    fn write_string(&mut self, text: &str) -> Result<(), Failure> {
        self.write_with(|output| write_string(text, output))
    }

    fn write_integer(&mut self, number: i64, logical: Option<Logical>) -> Result<(), Failure> {
        self.write_with(|output| {
            if let Some(Logical::Temporal(temporal)) = logical
                && let Some(text) = temporal.format(number)
            {
                write_string(&text, output);
            } else {
                output.push_str(&number.to_string());
            }
        })
    }

    /// Takes the original type, because the shortest digits of a `float` are not those of the equal `double`.
    fn write_float(
        &mut self,
        number: impl Into<f64> + Copy + std::fmt::Debug,
    ) -> Result<(), Failure> {
        match number.into() {
            f64::INFINITY => self.write_string("Infinity"),
            f64::NEG_INFINITY => self.write_string("-Infinity"),
            value if value.is_nan() => self.write_string("NaN"),
            _ => self.write_with(|output| output.push_str(&format!("{number:?}"))),
        }
    }

    fn write_bytes(&mut self, bytes: &[u8], logical: Option<Logical>) -> Result<(), Failure> {
        if self.output.is_none() {
            return Ok(());
        }

        if let Some(Logical::Decimal { scale, .. }) = logical {
            self.write(&format_decimal(bytes, scale).ok_or(Failure::TooComplex)?)
        } else if let Some(Logical::Uuid) = logical
            && let Ok(uuid) = Uuid::from_slice(bytes)
        {
            self.write_string(&uuid.to_string())
        } else {
            self.write_string(&STANDARD.encode(bytes))
        }
    }
}

fn ends_early() -> Failure {
    Failure::new("the data ends before this value is complete")
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;

    use super::super::encode::write_long;
    use super::*;

    const LIST: &str =
        r#"{"type":"record","name":"List","fields":[{"name":"next","type":["null","List"]}]}"#;

    fn parse(text: &str) -> AvroSchema {
        AvroSchema::parse(text, &[]).unwrap()
    }

    fn longs(numbers: &[i64]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in numbers {
            write_long(*number, &mut bytes);
        }
        bytes
    }

    fn logical(base: &str, name: &str) -> String {
        format!(
            r#"{{"type":"{base}","logicalType":"{name}","name":"F","size":16,"precision":30,"scale":3}}"#
        )
    }

    fn assert_too_complex(schema: &str, payload: &[u8]) {
        let schema = parse(schema);
        assert_eq!(schema.decode(payload), Err(DecodeError::TooComplex));
        assert_eq!(schema.validate(payload), Err(DecodeError::TooComplex));
    }

    #[test]
    fn values_are_readable_and_can_be_encoded_again() {
        let plain = |name| format!("\"{name}\"");
        for (schema, payload, json) in [
            (LIST.to_owned(), vec![2, 0], r#"{"next":{"next":null}}"#),
            (plain("long"), longs(&[i64::MIN]), "-9223372036854775808"),
            (plain("float"), 0.1f32.to_le_bytes().into(), "0.1"),
            (plain("double"), f64::NAN.to_le_bytes().into(), r#""NaN""#),
            (
                plain("float"),
                f32::NEG_INFINITY.to_le_bytes().into(),
                r#""-Infinity""#,
            ),
            (plain("string"), b"\x04\n\"".into(), r#""\n\"""#),
            (plain("bytes"), vec![2, 0xff], r#""/w==""#),
            (logical("bytes", "decimal"), vec![2, 0xfb], "-0.005"),
            (logical("fixed", "decimal"), vec![0xff; 16], "-0.001"),
            (
                logical("fixed", "uuid"),
                vec![0x11; 16],
                r#""11111111-1111-1111-1111-111111111111""#,
            ),
            (logical("int", "date"), longs(&[-1]), r#""1969-12-31""#),
            (logical("int", "date"), longs(&[3_000_000]), "3000000"),
            (
                logical("int", "time-millis"),
                longs(&[1500]),
                r#""00:00:01.500""#,
            ),
            (
                logical("int", "time-millis"),
                longs(&[86_400_000]),
                "86400000",
            ),
            (
                logical("long", "timestamp-nanos"),
                longs(&[-1]),
                r#""1969-12-31T23:59:59.999999999Z""#,
            ),
            (
                logical("long", "timestamp-millis"),
                longs(&[i64::MAX]),
                "9223372036854775807",
            ),
            (
                logical("long", "local-timestamp-micros"),
                longs(&[0]),
                r#""1970-01-01T00:00:00""#,
            ),
            (logical("long", "date"), longs(&[1]), "1"),
        ] {
            let schema = parse(&schema);
            assert_eq!(schema.decode(&payload).unwrap(), json);
            assert_eq!(schema.encode(json).unwrap(), payload, "{json}");
        }
    }

    #[test]
    fn a_mismatch_names_the_field() {
        let schema = parse(
            r#"{"type":"record","name":"a.R","fields":[{"name":"n","type":{"type":"array","items":["int"]}}]}"#,
        );
        assert_eq!(
            schema.decode(&longs(&[-1, 2, 0, 7, 1, 0, 8, 0])).unwrap(),
            r#"{"n":[7,8]}"#
        );

        for (numbers, message) in [
            (
                &[2, 0, 7, 1][..],
                "R.n[1]: the union has no branch with the index 1",
            ),
            (
                &[1, 0, 1 << 31],
                "R.n[0]: 2147483648 is out of range for an int",
            ),
            (
                &[-1, 3, 0, 7, 0],
                "R.n: the size of a block does not match its items",
            ),
            (&[0, 0, 0], "R: 2 bytes are left over"),
        ] {
            let error = DecodeError::Mismatch(message.to_owned());
            assert_eq!(schema.validate(&longs(numbers)), Err(error.clone()));
            assert_eq!(schema.decode(&longs(numbers)), Err(error));
        }
    }

    #[test]
    fn the_deepest_record_fits_a_small_stack() {
        // Half of what a node's threads have.
        let thread = std::thread::Builder::new().stack_size(1 << 20);
        let test = || {
            let schema = parse(LIST);
            let payload = [vec![2; MAX_DEPTH - 1], vec![0]].concat();
            assert_eq!(
                schema.encode(&schema.decode(&payload).unwrap()).unwrap(),
                payload
            );

            assert_too_complex(LIST, &[2; 100_000]);
            assert_too_complex(
                r#"{"type":"record","name":"R","fields":[{"name":"r","type":"R"}]}"#,
                &[],
            );
        };
        thread.spawn(test).unwrap().join().unwrap();
    }

    #[test]
    fn values_without_bytes_are_bounded() {
        let empty = r#"{"type":"record","name":"R0","fields":[]}"#;
        for items in [
            r#""null""#,
            empty,
            r#"{"type":"fixed","name":"F","size":0}"#,
        ] {
            let schema = format!(r#"{{"type":"array","items":{items}}}"#);
            assert_too_complex(&schema, &longs(&[i64::MAX, 0]));
            assert_too_complex(&schema, &longs(&[i64::MIN, 0, 0]));
        }

        // Each record contains its predecessor twice.
        let mut records = vec![empty.to_owned()];
        for index in 0..60 {
            let fields =
                format!(r#"{{"name":"a","type":"R{index}"}},{{"name":"b","type":"R{index}"}}"#);
            records.push(format!(
                r#"{{"type":"record","name":"R{}","fields":[{fields}]}}"#,
                index + 1
            ));
        }
        assert_too_complex(&format!("[{}]", records.join(",")), &longs(&[60]));
    }

    #[test]
    fn a_record_is_valid_even_if_its_json_is_too_large() {
        let field = format!(r#"{{"name":"{}","type":["null","int"]}}"#, "n".repeat(200));
        let nulls = parse(&format!(
            r#"{{"type":"array","items":{{"type":"record","name":"R","fields":[{field}]}}}}"#
        ));
        let decimal = parse(&logical("bytes", "decimal"));

        for (schema, end) in [(nulls, &[0][..]), (decimal, &[])] {
            let payload = [&longs(&[1 << 20]), &vec![0; 1 << 20], end].concat();
            assert_eq!(schema.validate(&payload), Ok(()));
            assert_eq!(schema.decode(&payload).err(), Some(DecodeError::TooComplex));
        }
    }

    static EVERYTHING: LazyLock<AvroSchema> = LazyLock::new(|| {
        let decimal = logical("bytes", "decimal");
        let timestamp = logical("long", "timestamp-millis");
        parse(&format!(
            r#"{{"type":"record","name":"R","fields":[{{"name":"a","type":["null","boolean","float","string",
                {decimal},{timestamp},{{"type":"array","items":"R"}},{{"type":"map","values":"R"}}]}}]}}"#
        ))
    });

    proptest! {
        #[test]
        fn any_bytes_give_json_or_an_error(payload in prop::collection::vec(prop_oneof![0..16u8, any::<u8>()], 0..8)) {
            let json = EVERYTHING.decode(&payload);
            prop_assert_eq!(EVERYTHING.validate(&payload), json.clone().map(drop));
            if let Ok(json) = json && let Err(error) = EVERYTHING.encode(&json) {
                prop_assert!(error.0.contains("ambiguous"), "{json}: {error}");
            }
        }
    }
}
