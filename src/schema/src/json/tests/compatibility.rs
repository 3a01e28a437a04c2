//! Verdicts and their explanations.

use serde_json::json;

use super::*;
use crate::MAX_INCOMPATIBILITIES;
use crate::error::Direction::{Backward, Forward};

fn open(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

fn closed(properties: Value) -> Value {
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

/// Asserts that `narrow` cannot read `wide` for one reason. The remedies are for `narrow` and for `wide` as the new schema.
#[track_caller]
fn assert_narrows(wide: &Value, narrow: &Value, path: &str, remedies: [&str; 2]) {
    let wide = parse(wide);
    let narrow = parse(narrow);
    let problems = [
        narrow.incompatibilities(&wide, Backward),
        wide.incompatibilities(&narrow, Forward),
    ];

    for (problems, remedy) in problems.iter().zip(remedies) {
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert_eq!(problems[0].path, path, "{problems:?}");
        assert!(problems[0].remedy.starts_with(remedy), "{problems:?}");
    }
}

#[track_caller]
fn assert_reads(reader: &Value, writer: &Value) {
    assert_eq!(
        parse(reader).incompatibilities(&parse(writer), Backward),
        []
    );
    assert_eq!(parse(writer).incompatibilities(&parse(reader), Forward), []);
}

#[test]
fn only_a_closed_object_can_gain_a_property() {
    let one = json!({"id": {"type": "integer"}});
    let two = json!({"id": {"type": "integer"}, "total": {"type": "number"}});
    let path = "#/properties/total";

    assert_reads(&closed(two.clone()), &closed(one.clone()));
    assert_reads(&open(one.clone()), &open(two.clone()));
    assert_narrows(
        &open(one.clone()),
        &open(two.clone()),
        path,
        ["remove the property", "keep the property"],
    );
    assert_narrows(
        &closed(two),
        &closed(one.clone()),
        path,
        ["keep the property", "remove the property"],
    );
    assert_narrows(
        &open(one.clone()),
        &closed(one),
        "#/additionalProperties",
        ["allow additional", "set \"additional"],
    );
}

#[test]
fn a_required_property_is_named() {
    let optional = closed(json!({"id": {"type": "integer"}}));
    let mut required = optional.clone();
    required["required"] = json!(["id"]);

    assert_reads(&optional, &required);
    assert_narrows(
        &optional,
        &required,
        "#/properties/id",
        ["remove it from", "keep it in"],
    );
}

#[test]
fn a_narrowed_value_is_named_behind_arrays_and_references() {
    let order = |price| {
        let mut order =
            open(json!({"lines": {"type": "array", "items": {"$ref": "#/definitions/line"}}}));
        order["definitions"] = json!({"line": open(json!({"price": price}))});
        order
    };
    for (wide, narrow, remedies) in [
        (
            json!({"type": "number"}),
            json!({"type": "integer"}),
            [
                "keep accepting the type number",
                "allow only the type integer",
            ],
        ),
        (
            json!({"enum": [1, 2]}),
            json!({"enum": [1]}),
            ["keep 2 among", "remove 2 from"],
        ),
        (
            json!({"maximum": 9}),
            json!({"maximum": 5}),
            ["set \"maximum\" back to 9", "set \"maximum\" back to 5"],
        ),
        (
            json!({}),
            json!({"minLength": 1}),
            ["remove \"minLength\"", "set \"minLength\" back to 1"],
        ),
        (
            json!({}),
            json!({"not": {"type": "null"}}),
            ["make this part accept", "make this part allow"],
        ),
    ] {
        let wide = order(wide);
        let narrow = order(narrow);
        assert_reads(&wide, &narrow);
        assert_narrows(
            &wide,
            &narrow,
            "#/properties/lines/items/properties/price",
            remedies,
        );
    }
}

#[test]
fn a_schema_that_refers_to_its_root_can_change() {
    let list = |name| closed(json!({"next": {"$ref": "#"}, "value": {"type": name}}));
    assert_reads(&list("number"), &list("integer"));
    assert_narrows(
        &list("number"),
        &list("integer"),
        "#/properties/value",
        ["keep", "allow"],
    );
}

#[test]
fn a_changed_import_is_compared() {
    let schema = open(json!({"id": {"$ref": "id.json"}}));
    let version = |name| parse_with(&schema, &[("id.json", json!({"type": name}))]).unwrap();

    assert_eq!(
        version("number").incompatibilities(&version("integer"), Backward),
        []
    );
    let problems = version("string").incompatibilities(&version("integer"), Backward);
    assert_eq!(
        problems[0].to_string(),
        "#/properties/id: the type is string in the new schema, but integer in the old schema; keep accepting the type integer"
    );
}

#[test]
fn annotations_and_drafts_do_not_matter() {
    let schema = |title| {
        json!({
            "$schema": DRAFT_2020, "title": title, "unevaluatedProperties": false,
            "anyOf": [{"patternProperties": {"^(?!a)": {"description": title}}}, {"properties": {"title": {"$ref": "#"}}}],
        })
    };
    assert_reads(&schema("a"), &schema("b"));

    let old = json!({"$schema": DRAFT_4, "items": [{"minimum": 1, "exclusiveMinimum": true}], "additionalItems": false});
    let new =
        json!({"$schema": DRAFT_2020, "prefixItems": [{"exclusiveMinimum": 1}], "items": false});
    assert_reads(&new, &old);
    assert_reads(&old, &new);
}

#[test]
fn what_cannot_be_proved_is_incompatible() {
    let schema = |pattern| parse(&json!({"not": {"pattern": pattern}}));
    let problems = schema(r"^(a|b)\1$").incompatibilities(&schema(r"^(b|a)\1$"), Backward);
    assert!(
        problems[0].reason.contains("could not be proved"),
        "{problems:?}"
    );
}

#[test]
fn the_number_of_incompatibilities_is_limited() {
    let schema = |name| {
        parse(&open(
            (0..300)
                .map(|index| (format!("p{index}"), json!({"type": name})))
                .collect(),
        ))
    };
    let problems = schema("string").incompatibilities(&schema("null"), Backward);
    assert_eq!(problems.len(), MAX_INCOMPATIBILITIES);
}
