//! Decoding, encoding and validation of ordinary records.

use jsonschema::Draft;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;

use super::*;

#[test]
fn decoding_keeps_order_and_spelling_and_does_not_validate() {
    let schema = parse(&json!(false));
    let decoded = schema.decode(b" {\"b\": 1.50,\n \"a\": [1E400, \"\\\" [\\\\\" ]}\r\n");
    assert_eq!(decoded.unwrap(), r#"{"b":1.50,"a":[1E400,"\" [\\"]}"#);

    for payload in [&b""[..], b"1 2", b"{", b"\"\xff\"", b"\"\n\""] {
        assert!(matches!(
            schema.decode(payload),
            Err(DecodeError::Mismatch(_))
        ));
    }
}

#[test]
fn encoding_validates_but_ignores_formats() {
    let schema = parse(&json!({"items": {"type": "string", "format": "email"}}));
    assert_eq!(schema.encode("[ \"a\" ]").unwrap(), b"[\"a\"]");
    assert_eq!(
        schema.encode("[1]").unwrap_err().0,
        "#/0: it must be of type string"
    );
}

#[test]
fn a_mismatch_names_the_path_and_stays_short() {
    let schema =
        parse(&json!({"additionalProperties": {"items": {"required": ["id"], "maxLength": 1}}}));
    let message = |record| validate(&schema, &record).unwrap_err().to_string();

    assert_eq!(
        message(json!({"a/b": [1, {}]})),
        "#/a~1b/1: the required property \"id\" is missing"
    );
    let huge = "é".repeat(100_000);
    assert!(message(json!({&huge: [huge]})).len() < 200);
}

#[test]
fn numbers_are_compared_exactly() {
    for (schema, record, is_valid) in [
        (json!({"multipleOf": 0.01}), json!(0.07), true),
        (json!({"multipleOf": 0.01}), json!(0.075), false),
        (json!({"multipleOf": 1e-308}), json!(1e308), true),
        (json!({"multipleOf": 3e-308}), json!(1e308), false),
        (json!({"multipleOf": 1e308}), json!(1e-308), false),
        (json!({"multipleOf": 1e308}), json!(0), true),
        (json!({"maximum": u64::MAX - 1}), json!(u64::MAX), false),
        (json!({"const": 0}), json!(-0.0), true),
    ] {
        assert_eq!(
            validate(&parse(&schema), &record).is_ok(),
            is_valid,
            "{schema} {record}"
        );
    }
}

#[test]
fn a_pattern_with_look_around_prevents_only_validation() {
    let schema = parse(&json!({"not": {"type": "string", "pattern": "^(?!a)"}}));
    assert_eq!(validate(&schema, &json!(1)), Ok(()));
    let error = validate(&schema, &json!("a")).unwrap_err();
    assert!(error.to_string().contains("look-around"), "{error}");
}

#[test]
fn everyday_patterns_fit_the_budget() {
    for (pattern, string) in [
        (
            "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$",
            "01234567-89ab-cdef-0123-456789abcdef".to_owned(),
        ),
        ("^.{1,1000}$", "é".repeat(1000)),
        ("^\\p{L}{1,30}$", "é".repeat(30)),
        (
            "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
            "abcd".repeat(500),
        ),
    ] {
        let schema = parse(&json!({"items": {"pattern": pattern}}));
        assert_eq!(
            validate(&schema, &json!(vec![string; 100])),
            Ok(()),
            "{pattern}"
        );
    }
}

fn name() -> impl Strategy<Value = String> {
    select(&["a", "b", "ab"][..]).prop_map(str::to_owned)
}

fn value() -> impl Strategy<Value = Value> {
    let scalars = json!([null, true, 0, 1, 1.0, 1.5, -2, "", "a", "éb"]);
    select(scalars.as_array().unwrap().clone()).prop_recursive(2, 8, 3, |value| {
        prop_oneof![
            vec(value.clone(), 0..4).prop_map(Value::from),
            btree_map(name(), value, 0..3).prop_map(Value::from_iter),
        ]
    })
}

fn schema() -> impl Strategy<Value = Value> {
    let assertions = json!([
        {}, {"type": "integer"}, {"type": ["object", "string"]}, {"type": "array"}, {"const": 1},
        {"enum": ["a", [], {"a": 1}]}, {"minimum": 1}, {"exclusiveMaximum": 1.5}, {"multipleOf": 1.5},
        {"maxLength": 1}, {"pattern": "b$"}, {"minItems": 2}, {"uniqueItems": true}, {"maxProperties": 1},
        {"required": ["a"]}, {"dependentRequired": {"a": ["b"]}}, {"minContains": 0}, {"maxContains": 1},
        {"unevaluatedProperties": false}, {"unevaluatedItems": false}, {"items": {"$ref": "#"}},
        {"properties": {"a": {"$ref": "#"}}},
    ]);
    select(assertions.as_array().unwrap().clone()).prop_recursive(3, 16, 3, |schema| {
        let single = &[
            "not",
            "if",
            "then",
            "else",
            "items",
            "contains",
            "additionalProperties",
            "propertyNames",
            "unevaluatedProperties",
            "unevaluatedItems",
        ][..];
        let lists = &["allOf", "anyOf", "oneOf", "prefixItems"][..];
        let maps = &["properties", "patternProperties", "dependentSchemas"][..];
        let part = prop_oneof![
            schema.clone(),
            (select(single), schema.clone()).prop_map(|(keyword, schema)| json!({keyword: schema})),
            (select(lists), vec(schema.clone(), 1..3))
                .prop_map(|(keyword, schemas)| json!({keyword: schemas})),
            (select(maps), btree_map(name(), schema, 1..3))
                .prop_map(|(keyword, schemas)| json!({keyword: schemas})),
        ];
        vec(part, 1..4).prop_map(|parts| {
            parts
                .iter()
                .flat_map(|part| part.as_object().unwrap().clone())
                .collect()
        })
    })
}

proptest! {
    #[test]
    fn the_validator_agrees_with_the_library(mut schema in schema(), records in vec(value(), 30), is_draft_7: bool) {
        schema["$schema"] = if is_draft_7 { DRAFT_7 } else { DRAFT_2020 }.into();
        let draft = Draft::default().detect(&schema);
        let library = jsonschema::options().with_draft(draft).build(&schema).unwrap();
        let parsed = parse(&schema);

        for record in records {
            prop_assert_eq!(validate(&parsed, &record).is_ok(), library.is_valid(&record), "{} {}", schema, record);
        }
    }
}
