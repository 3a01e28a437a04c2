//! Schemas and records that try to exhaust the stack, the memory or the CPU (SR-10).

use std::thread;

use serde_json::json;

use super::*;
use crate::MAX_DEPTH;

/// Validates with well under a node thread's 2 MiB of stack, because the caller needs some too.
fn validate_text(schema: &Value, record: &str) -> Result<(), DecodeError> {
    let schema = parse(schema);
    thread::scope(|scope| {
        let builder = thread::Builder::new().stack_size(1280 << 10);
        let thread = builder.spawn_scoped(scope, || schema.validate(record.as_bytes()));
        thread.unwrap().join().unwrap()
    })
}

fn assert_too_complex(schema: &Value, record: &str) {
    assert_eq!(validate_text(schema, record), Err(DecodeError::TooComplex));
}

fn nested(open: &str, inner: &str, close: &str, depth: usize) -> String {
    [&open.repeat(depth), inner, &close.repeat(depth)].concat()
}

/// A schema with `length` references in a row. `link` wraps each reference but the first.
fn chain(length: usize, link: impl Fn(Value) -> Value, last: Value) -> Value {
    let mut schema = json!({"$schema": DRAFT_2020, "$ref": "#/$defs/1"});
    for index in 1..length {
        schema["$defs"][index.to_string()] =
            link(json!({"$ref": format!("#/$defs/{}", index + 1)}));
    }
    schema["$defs"][length.to_string()] = last;
    schema
}

#[test]
fn long_chains_and_cycles_of_references_are_refused() {
    parse(&chain(32, |next| next, json!(true)));

    for schema in [
        chain(33, |next| json!({"not": next}), json!(true)),
        json!({"$ref": "#"}),
        json!({"items": {"anyOf": [{"$ref": "#/items"}]}}),
        json!({"dependencies": {"a": {"$ref": "#"}}}),
        json!({"$schema": DRAFT_2019, "$recursiveAnchor": true, "if": {"$recursiveRef": "#"}}),
        json!({"$schema": DRAFT_2020, "$dynamicAnchor": "a", "allOf": [{"$dynamicRef": "#a"}]}),
    ] {
        assert!(refusal(&schema).contains("cycle"), "{schema}");
    }
}

#[test]
fn references_that_double_the_work_run_out_of_steps() {
    let links: [fn(Value) -> Value; 5] = [
        |next| json!({"allOf": [next, next]}),
        |next| json!({"oneOf": [next, next]}),
        |next| json!({"anyOf": [{"not": next}, next]}),
        |next| json!({"if": next, "then": next}),
        |next| json!({"not": {"not": {"allOf": [next, next]}}}),
    ];
    for link in links {
        assert_too_complex(&chain(32, link, json!(true)), "1");
    }

    let link = |next| json!({"anyOf": [next, next], "unevaluatedProperties": false});
    assert_too_complex(&chain(32, link, json!(true)), "{}");
}

#[test]
fn a_recursive_union_is_not_exponential_in_the_depth() {
    let branch = |name| json!({"properties": {"arg": {"$ref": "#/definitions/term"}, "op": {"const": name}}});
    let schema = json!({
        "$ref": "#/definitions/term",
        "definitions": {
            "term": {"oneOf": [{"$ref": "#/definitions/abs"}, {"$ref": "#/definitions/neg"}, {"$ref": "#/definitions/sin"}]},
            "abs": branch("abs"), "neg": branch("neg"), "sin": branch("sin"),
        },
    });
    let record = |leaf| nested(r#"{"op":"sin","arg":"#, leaf, "}", MAX_DEPTH - 1);

    assert_eq!(validate_text(&schema, &record(r#"{"op":"abs"}"#)), Ok(()));
    assert!(matches!(
        validate_text(&schema, &record("{}")),
        Err(DecodeError::Mismatch(_))
    ));
}

#[test]
fn deep_values_and_deep_schemas_do_not_overflow_the_stack() {
    let arrays = |depth| nested("[", "", "]", depth);
    let recursive = json!({"items": {"$ref": "#"}, "uniqueItems": true});
    assert_eq!(validate_text(&recursive, &arrays(MAX_DEPTH)), Ok(()));
    assert_too_complex(&recursive, &arrays(MAX_DEPTH + 1));
    assert_too_complex(&recursive, &arrays(100_000));

    for keyword in ["allOf", "anyOf", "oneOf"] {
        let link = |next| json!({keyword: [next], "unevaluatedItems": true});
        let last =
            json!({"contains": {"$ref": "#"}, "uniqueItems": true, "unevaluatedItems": true});
        assert_too_complex(
            &chain(30, link, last),
            &nested("[", &format!("\"{}\"", "a".repeat(10_000)), "]", MAX_DEPTH),
        );
    }
}

#[test]
fn a_pattern_is_matched_at_the_deepest_recursion() {
    for length in [2, 30] {
        let last = json!({"additionalProperties": {"$ref": "#/$defs/1"}, "patternProperties": {r"\b(é|b)+.x": false}});
        let schema = chain(length, |next| json!({"oneOf": [next]}), last);
        let record = nested(&format!("{{\"{}\":", "é".repeat(50)), "1", "}", MAX_DEPTH);
        let outcome = validate_text(&schema, &record);
        assert_eq!(outcome.is_ok(), length < 30, "{length}: {outcome:?}");
    }
}

#[test]
fn a_string_is_never_parsed_as_more_json() {
    let record = json!({"$serde_json::private::RawValue": "[]"});
    assert_eq!(
        validate(&parse(&json!({"type": "object"})), &record),
        Ok(())
    );
}

#[test]
fn unique_items_and_large_enums_are_not_quadratic() {
    // Many of these are the same as floating-point numbers.
    let numbers: Vec<u64> = (0..10_000).map(|index| u64::MAX - index).collect();
    let schema = json!({"uniqueItems": true, "items": {"enum": numbers}});
    assert_eq!(validate_text(&schema, &json!(numbers).to_string()), Ok(()));
}

#[test]
fn work_on_a_whole_value_is_paid_for() {
    let string = json!("a".repeat(20_000)).to_string();
    let array = json!(Vec::from_iter(0..1_000)).to_string();
    for (rule, record) in [
        (json!({"minLength": 1}), &string),
        (json!({"pattern": "a+$"}), &string),
        (json!({"not": {"const": 1}}), &array),
        (json!({"uniqueItems": true}), &array),
        (json!({"items": {"multipleOf": 1e-300}}), &array),
    ] {
        assert_too_complex(&json!({"allOf": vec![rule; 2_000]}), record);
    }
}

#[test]
fn patterns_are_bounded() {
    let string = "ab".repeat(10_000);
    for pattern in ["a[ab]{2000}c", "^[ab]*a([ab]{40}){40}c", "^b|a[ab]{2000}c"] {
        assert_too_complex(&json!({"pattern": pattern}), &json!(string).to_string());
        assert_too_complex(
            &json!({"patternProperties": {pattern: false}}),
            &json!({&string: 1}).to_string(),
        );
    }

    let backtracking = validate_text(
        &json!({"pattern": "^(a+)+$"}),
        &format!("\"{}b\"", "a".repeat(1_000)),
    );
    assert!(matches!(backtracking, Err(DecodeError::Mismatch(_))));

    let patterns =
        Vec::from_iter((0..20).map(|index| json!({"pattern": format!("({index}.){{500}}")})));
    assert!(refusal(&json!({"anyOf": patterns})).contains("32 MiB"));
}
