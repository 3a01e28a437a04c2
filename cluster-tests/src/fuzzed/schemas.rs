//! The schemas that clients register, and the records that nodes decode and validate with them (SR-10).

use std::sync::LazyLock;

use quorate_schema::{Direction, Framed, InvalidSchema, Schema, SchemaSource};
use quorate_types::{SchemaId, SchemaType};
use serde_json::value::RawValue;

const AVRO: &str = r#"{"type": "record", "name": "Order", "namespace": "shop", "fields": [
  {"name": "id", "type": "long"},
  {"name": "state", "type": {"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}, "default": "NEW"},
  {"name": "tags", "type": {"type": "map", "values": ["null", "string", "double", "boolean"]}},
  {"name": "parts", "type": {"type": "array", "items": "Order"}},
  {"name": "gaps", "type": {"type": "array", "items": "null"}},
  {"name": "extra", "default": null, "type": ["null", "Order", "float",
    {"type": "fixed", "name": "Code", "size": 2},
    {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    {"type": "long", "logicalType": "timestamp-micros"},
    {"type": "int", "logicalType": "date"},
    {"type": "string", "logicalType": "uuid"}]}
]}"#;

const PROTOBUF: &str = r#"syntax = "proto3";
package shop;
import "google/protobuf/any.proto";
import "google/protobuf/duration.proto";
import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto";
message Order {
  enum State { NEW = 0; PAID = 1; }
  message Line { repeated sint32 counts = 1; double price = 2; }
  int64 id = 1;
  State state = 2;
  map<string, Line> lines = 3;
  repeated Order parts = 4;
  oneof extra { string note = 5; bytes code = 6; google.protobuf.Any any = 7; }
  google.protobuf.Timestamp created = 8;
  google.protobuf.Duration delay = 9;
  google.protobuf.Struct details = 10;
}
"#;

const JSON: &str = r##"{"$schema": "https://json-schema.org/draft/2020-12/schema",
  "type": "object", "required": ["id"], "unevaluatedProperties": false,
  "properties": {
    "id": {"type": "integer", "minimum": 0},
    "state": {"enum": ["NEW", "PAID", [1.5]]},
    "total": {"multipleOf": 0.01},
    "tags": {"propertyNames": {"pattern": "^[a-z]{1,8}$"}, "additionalProperties": {"maxLength": 9}},
    "parts": {"items": {"$ref": "#"}, "uniqueItems": true},
    "extra": {"oneOf": [{"type": "null"}, {"type": "string", "format": "date"}, {"$ref": "#"}]}
  },
  "if": {"required": ["total"]}, "then": {"patternProperties": {"^x-": true}}
}"##;

const AVRO_RECORDS: [&[u8]; 3] = [
    b"\x02\x00\x00\x00\x00\x00",
    b"\x02\x02\x02\x02k\x02\x02v\x00\x02\x04\x00\x00\x00\x00\x0a\x02\x00\x04\x00\x08\x04\x01\x02",
    br#"{"id":1,"state":"PAID","tags":{"k":"v"},"parts":[],"gaps":[null],"extra":null}"#,
];

/// The binary ones start with the position of their message.
const PROTOBUF_RECORDS: [&[u8]; 3] = [
    b"\x00\x08\x01\x10\x01\x1a\x08\x0a\x01k\x12\x03\x0a\x01\x02\x22\x03\x2a\x01n\x42\x02\x08\x05",
    b"\x04\x00\x00\x0a\x02\x01\x02",
    br#"{"id":"1","parts":[{"note":"n"}],"delay":"1.5s","details":{"a":[1,null]}}"#,
];

const JSON_RECORDS: [&[u8]; 2] = [
    br#"{"id": 1, "state": "NEW", "total": 4.07, "x-a": [1e30], "tags": {"k": "\u00e9"}}"#,
    br#"{"id":1,"parts":[{"id":2,"extra":null},{"id":3,"extra":{"id":4}}]}"#,
];

/// Valid inputs for one of these targets, and nothing for any other.
pub(super) fn samples(target: &str) -> Vec<Vec<u8>> {
    let samples: &[&[u8]] = match target {
        "avro_schema" => &[AVRO.as_bytes(), br#"["null", {"type": "array", "items": "int"}]"#],
        "protobuf_schema" => &[
            PROTOBUF.as_bytes(),
            b"syntax = \"proto2\"; message A { required int32 a = 1 [default = 7]; reserved 2 to 4; }",
        ],
        "json_schema" => &[
            JSON.as_bytes(),
            br##"{"items": [{"$ref": "#/definitions/a"}], "definitions": {"a": {"not": {"const": 1}}}}"##,
        ],
        "avro_record" => &AVRO_RECORDS,
        "protobuf_record" => &PROTOBUF_RECORDS,
        "json_record" => &JSON_RECORDS,
        _ => &[],
    };
    samples.iter().map(|sample| sample.to_vec()).collect()
}

/// Parses the bytes as an Avro schema.
pub fn avro_schema(bytes: &[u8]) {
    check_schema(SchemaType::Avro, bytes, &AVRO_RECORDS);
}

/// Parses the bytes as a `.proto` file, or as a descriptor in base64.
pub fn protobuf_schema(bytes: &[u8]) {
    check_schema(SchemaType::Protobuf, bytes, &PROTOBUF_RECORDS);
}

/// Parses the bytes as a JSON Schema.
pub fn json_schema(bytes: &[u8]) {
    check_schema(SchemaType::Json, bytes, &JSON_RECORDS);
}

/// Decodes, validates and encodes the bytes with an Avro schema.
pub fn avro_record(bytes: &[u8]) {
    static SCHEMA: LazyLock<Schema> =
        LazyLock::new(|| parse(SchemaType::Avro, AVRO).expect("a valid schema"));
    check_record(&SCHEMA, bytes);
}

/// Decodes, validates and encodes the bytes with a Protobuf schema.
pub fn protobuf_record(bytes: &[u8]) {
    static SCHEMA: LazyLock<Schema> =
        LazyLock::new(|| parse(SchemaType::Protobuf, PROTOBUF).expect("a valid schema"));
    check_record(&SCHEMA, bytes);
}

/// Decodes, validates and encodes the bytes with a JSON Schema.
pub fn json_record(bytes: &[u8]) {
    static SCHEMA: LazyLock<Schema> =
        LazyLock::new(|| parse(SchemaType::Json, JSON).expect("a valid schema"));
    check_record(&SCHEMA, bytes);
}

fn parse(schema_type: SchemaType, text: &str) -> Result<Schema, InvalidSchema> {
    Schema::parse(&SchemaSource {
        schema_type,
        text: text.into(),
        imports: Vec::new(),
    })
}

fn check_schema(schema_type: SchemaType, bytes: &[u8], records: &[&[u8]]) {
    let Ok(schema) = parse(schema_type, &String::from_utf8_lossy(bytes)) else {
        return;
    };

    let text = schema.text();
    let stored = parse(schema_type, &text).unwrap_or_else(|error| panic!("{error}: {text}"));
    assert_eq!(
        stored.canonical_form(),
        schema.canonical_form(),
        "the stored text is another schema: {text}"
    );
    for direction in [Direction::Backward, Direction::Forward] {
        let incompatibilities = schema.incompatibilities(&stored, direction);
        assert!(
            incompatibilities.is_empty(),
            "{incompatibilities:?}: {text}"
        );
    }

    for record in records {
        check_record(&schema, record);
    }
}

fn check_record(schema: &Schema, payload: &[u8]) {
    let bytes = [&[0, 0, 0, 0, 1], payload].concat();
    let framed = Framed::parse(&bytes, None).expect("a prefix with an ID");

    let _outcome = schema.validate(&framed);
    if let Ok(json) = schema.decode(&framed) {
        // Only the syntax counts. A `Value` cannot hold every valid number, such as 1e999.
        let syntax = serde_json::from_str::<&RawValue>(&json);
        assert!(syntax.is_ok(), "the decoded record is not JSON: {json}");
        let _outcome = schema.encode(SchemaId::MIN, &json, None);
    }
    let _outcome = schema.encode(SchemaId::MIN, &String::from_utf8_lossy(payload), None);
}
