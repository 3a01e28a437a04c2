//! Compares with `protoc` and Python's `protobuf`, on the cases of `cluster-tests/schemas/protobuf_cases.py`.

use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde_json::Value;

use super::{ProtobufSchema, canonical, import};
use crate::error::Direction;

#[derive(Deserialize)]
struct Case {
    text: String,
    descriptor: String,
    common: String,
    records: Vec<Record>,
}

#[derive(Deserialize)]
struct Record {
    message: String,
    indexes: Vec<usize>,
    payload: String,
    value: Value,
    standard_json: String,
}

#[test]
#[ignore = "needs the cases of .ci/schemas"]
fn schemas_and_records_agree_with_protoc_and_python() {
    let directory = std::env::var("SCHEMA_CASES").unwrap();
    let cases = std::fs::read_to_string(Path::new(&directory).join("protobuf.jsonl")).unwrap();
    assert!(!cases.is_empty());

    for line in cases.lines() {
        let case: Case = serde_json::from_str(line).unwrap();
        let imports = [import("common.proto", &case.common)];
        let parse = |text: &str| {
            ProtobufSchema::parse(text, &imports)
                .unwrap_or_else(|error| panic!("{error}\n{}", case.text))
        };

        let schema = parse(&case.text);
        let compiled = parse(&case.descriptor);
        for other in [
            &compiled,
            &parse(&compiled.text()),
            &parse(&schema.serialized()),
        ] {
            assert_eq!(canonical(other), canonical(&schema));
        }
        assert_eq!(compiled.incompatibilities(&schema, Direction::Backward), []);

        for record in &case.records {
            check_record(&compiled, record);
        }
    }
}

fn check_record(schema: &ProtobufSchema, record: &Record) {
    let payload = BASE64_STANDARD.decode(&record.payload).unwrap();
    assert_eq!(
        schema.message_name(&record.indexes).unwrap(),
        record.message
    );
    assert_eq!(schema.validate(&record.indexes, &payload), Ok(()));

    let json = schema.decode(&record.indexes, &payload).unwrap();
    assert!(
        is_same(&serde_json::from_str(&json).unwrap(), &record.value),
        "{json}\n{}",
        record.value
    );

    for input in [&json, &record.standard_json] {
        let (indexes, payload) = schema.encode(input, Some(&record.message)).unwrap();
        assert_eq!(indexes, record.indexes);
        assert_eq!(schema.decode(&indexes, &payload).unwrap(), json);
    }
}

/// Python quotes 64-bit integers, and prints a `float` with other digits.
fn is_same(ours: &Value, python: &Value) -> bool {
    match (ours, python) {
        (Value::Number(ours), Value::String(python)) => ours.to_string() == *python,
        (Value::Number(ours), Value::Number(python)) if ours.is_f64() => {
            ours.as_f64().unwrap() as f32 == python.as_f64().unwrap() as f32
        }
        (Value::Array(ours), Value::Array(python)) => {
            ours.len() == python.len()
                && ours
                    .iter()
                    .zip(python)
                    .all(|(ours, python)| is_same(ours, python))
        }
        (Value::Object(ours), Value::Object(python)) => {
            ours.len() == python.len()
                && ours
                    .iter()
                    .all(|(key, ours)| python.get(key).is_some_and(|python| is_same(ours, python)))
        }
        _ => ours == python,
    }
}
