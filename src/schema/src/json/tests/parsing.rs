//! Drafts, references and the canonical form.

use serde_json::json;

use super::*;

/// Fingerprints are stored, so this form must never change.
#[test]
fn the_canonical_form_is_pinned() {
    let text = r#"{ "type": "object", "title": "\u00e9\/\n",
        "enum": [1, 1.0, 1.50, 1e2, 1e30, 1e-7, -0, 18446744073709551616, {"b": null, "a": true}] }"#;
    let schema = JsonSchema::parse(text, &[]).unwrap();

    assert_eq!(schema.text(), text);
    assert_eq!(
        String::from_utf8(schema.canonical_form()).unwrap(),
        r#"{"enum":[1,1.0,1.5,100.0,1e+30,1e-7,-0.0,1.8446744073709552e+19,{"a":true,"b":null}],"title":"é/\n","type":"object"}"#
    );
}

#[test]
fn invalid_schemas_are_refused() {
    assert!(JsonSchema::parse("{", &[]).is_err());
    assert!(
        refusal(&json!({"properties": {"a": {"type": "text"}}}))
            .starts_with("#/properties/a/type: ")
    );
    assert!(refusal(&json!({"pattern": "("})).contains("regular expression"));
    assert!(refusal(&json!({"$ref": "#/nowhere"})).contains("cannot be resolved"));
    assert!(refusal(&json!({"$ref": "#/a", "a": {"type": 1}})).contains("target of a reference"));
    refusal(&json!(1));
}

#[test]
fn the_draft_is_honored_and_defaults_to_7() {
    let accepts = |schema, record| validate(&parse(&schema), &record).is_ok();

    assert!(accepts(json!({"prefixItems": [false]}), json!([1])));
    assert!(!accepts(
        json!({"$schema": DRAFT_2020, "prefixItems": [false]}),
        json!([1])
    ));
    assert!(!accepts(
        json!({"$schema": DRAFT_4, "minimum": 1, "exclusiveMinimum": true}),
        json!(1)
    ));
    assert!(!accepts(
        json!({"$schema": "http://example.com/meta", "items": [false]}),
        json!([1])
    ));
    assert!(!accepts(json!(false), json!(1)));
}

#[test]
fn a_reference_is_never_fetched() {
    for name in ["http://example.com/a.json", "file:///etc/passwd", "a.json"] {
        let message = refusal(&json!({"$ref": name}));
        assert!(
            message.starts_with(&format!("it refers to {name},")),
            "{message}"
        );
        assert!(message.contains("`references`"), "{message}");
    }
}

#[test]
fn imports_are_found_by_absolute_and_relative_names() {
    let absolute = "http://example.com/s/customer.json";
    let id = Some("http://example.com/s/order.json");
    for (id, reference, name) in [
        (None, absolute, absolute),
        (None, "customer.json", "customer.json"),
        (None, "../x/customer.json", "../x/customer.json"),
        (Some("s/order.json"), "customer.json", "customer.json"),
        (Some("urn:shop:order"), absolute, absolute),
        (id, "customer.json", "customer.json"),
        (id, "customer.json", absolute),
        (id, absolute, "customer.json"),
    ] {
        let mut schema = json!({"items": {"$ref": format!("{reference}#/definitions/customer")}});
        if let Some(id) = id {
            schema["$id"] = id.into();
        }
        let customer = json!({
            "$id": "http://example.org/other/c.json",
            "definitions": {"customer": {"properties": {"name": {"$ref": "name.json"}}}},
        });
        let imports = [("name.json", json!({"type": "string"})), (name, customer)];
        let schema = parse_with(&schema, &imports).unwrap();

        assert_eq!(validate(&schema, &json!([{"name": "a"}])), Ok(()));
        assert!(validate(&schema, &json!([{"name": 1}])).is_err());
    }
}

#[test]
fn a_generated_schema_can_be_a_reference_to_a_definition() {
    for draft in [
        DRAFT_4,
        "http://json-schema.org/draft-06/schema#",
        DRAFT_7,
        DRAFT_2019,
        DRAFT_2020,
    ] {
        let schema = json!({
            "$schema": draft, "$id": "http://example.com/page.json", "$ref": "#/definitions/Page<Item>",
            "definitions": {"Page<Item>": {"items": {"$ref": "item.json"}}},
        });
        let schema = parse_with(&schema, &[("item.json", json!({"type": "null"}))]).unwrap();

        assert_eq!(validate(&schema, &json!([null])), Ok(()));
        assert!(validate(&schema, &json!([1])).is_err());
        refusal(&json!({"$schema": draft, "items": {"minLength": "1"}}));
    }
}

#[test]
fn an_embedded_id_changes_the_base() {
    let schema = parse(&json!({
        "definitions": {"a": false},
        "items": {"$id": "inner.json", "definitions": {"a": {"type": "null"}}, "items": {"$ref": "#/definitions/a"}},
    }));
    assert_eq!(validate(&schema, &json!([[null]])), Ok(()));
    assert!(validate(&schema, &json!([[1]])).is_err());
}

#[test]
fn a_dynamic_reference_depends_on_the_way_to_it() {
    let list = json!({"$schema": DRAFT_2020, "items": {"$dynamicRef": "#item"}, "$defs": {"item": {"$dynamicAnchor": "item"}}});
    let list_of = |name| json!({"$schema": DRAFT_2020, "$ref": "list", "$defs": {"item": {"$dynamicAnchor": "item", "type": name}}});
    let imports = [
        ("list", list),
        ("strings", list_of("string")),
        ("numbers", list_of("number")),
    ];
    let schema = json!({"items": [{"$ref": "strings"}, {"$ref": "numbers"}]});
    let schema = parse_with(&schema, &imports).unwrap();

    assert_eq!(validate(&schema, &json!([["a"], [1]])), Ok(()));
    assert!(validate(&schema, &json!([["a"], ["a"]])).is_err());
}

#[test]
fn the_memory_size_includes_patterns() {
    let size = |pattern| parse(&json!({"pattern": pattern})).memory_size();
    assert!(size("^(a.){1,200}$") > size("^a+$") + 100_000);
}
