//! Compares this crate with Java's Avro and with fastavro, on the cases of `cluster-tests/schemas/avro_cases.py`.

#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::AvroSchema;
use super::logical::Decimal;
use super::tree::Json;
use crate::error::Direction;

#[derive(Deserialize)]
struct Pair {
    reader: String,
    writer: String,
    /// The texts that Java prints for the two.
    texts: [String; 2],
    compatible: bool,
}

#[derive(Deserialize)]
struct Records {
    schema: String,
    /// Each payload in base64, and the JSON for the value that fastavro reads from it.
    records: Vec<(String, String)>,
}

fn cases<T: DeserializeOwned>(file: &str) -> Vec<T> {
    let directory = std::env::var("SCHEMA_CASES").expect("run this test with .ci/schemas");
    let text = std::fs::read_to_string(Path::new(&directory).join(file)).unwrap();
    let cases: Vec<T> = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(!cases.is_empty(), "{file} is empty");
    cases
}

fn parse(text: &str) -> AvroSchema {
    AvroSchema::parse(text, &[]).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
#[ignore = "needs the cases of .ci/schemas"]
fn verdicts_and_texts_equal_those_of_java() {
    for pair in cases::<Pair>("avro-pairs.jsonl") {
        let reader = parse(&pair.reader);
        let writer = parse(&pair.writer);
        assert_eq!([reader.text(), writer.text()], pair.texts);
        assert_eq!(
            parse(&reader.text()).canonical_form(),
            reader.canonical_form(),
            "{}",
            pair.reader
        );

        for problems in [
            reader.incompatibilities(&writer, Direction::Backward),
            writer.incompatibilities(&reader, Direction::Forward),
        ] {
            assert_eq!(
                problems.is_empty(),
                pair.compatible,
                "{:#?}: {problems:?}",
                pair.texts
            );
        }
    }
}

#[test]
#[ignore = "needs the cases of .ci/schemas"]
fn values_equal_those_of_fastavro_and_survive_encoding() {
    for case in cases::<Records>("avro-records.jsonl") {
        let schema = parse(&case.schema);
        for (payload, expected) in &case.records {
            let payload = STANDARD.decode(payload).unwrap();
            assert_eq!(schema.validate(&payload), Ok(()), "{}", case.schema);
            let json = schema.decode(&payload).unwrap();
            assert_same(&json, expected, &case.schema);

            let encoded = match schema.encode(&json) {
                Ok(encoded) => encoded,
                Err(error) if error.0.contains("ambiguous") => continue,
                Err(error) => panic!("{error}: {json}"),
            };
            assert_same(&schema.decode(&encoded).unwrap(), &json, &case.schema);
        }
    }
}

fn assert_same(actual: &str, expected: &str, schema: &str) {
    assert!(
        is_same(
            &Json::parse(actual).unwrap(),
            &Json::parse(expected).unwrap()
        ),
        "  actual: {actual}\nexpected: {expected}\n  schema: {schema}"
    );
}

fn is_same(actual: &Json, expected: &Json) -> bool {
    match (actual, expected) {
        (Json::Number(actual), Json::Number(expected)) => {
            Decimal::parse(actual) == Decimal::parse(expected)
        }
        // Python widens a `float` to a `double`, so the cases mark both as `{"$float": 0.5}`.
        (Json::Number(actual), Json::Object(members)) => match &members[..] {
            [(key, Json::Number(expected))] if key == "$float" => {
                let expected = expected.parse::<f64>();
                actual.parse() == expected || actual.parse::<f32>().map(f64::from) == expected
            }
            _ => false,
        },
        (Json::Array(actual), Json::Array(expected)) => {
            actual.len() == expected.len()
                && actual.iter().zip(expected).all(|(a, b)| is_same(a, b))
        }
        (Json::Object(actual), Json::Object(expected)) => {
            let mut pairs = actual.iter().zip(expected);
            actual.len() == expected.len() && pairs.all(|(a, b)| a.0 == b.0 && is_same(&a.1, &b.1))
        }
        _ => actual == expected,
    }
}
