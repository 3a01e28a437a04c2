//! Tests of JSON Schema, and the helpers that they share.
#![allow(clippy::unwrap_used, reason = "a test may fail where it stands")]

mod compatibility;
mod hostile;
mod parsing;
mod records;

use serde_json::Value;

use super::JsonSchema;
use crate::error::{DecodeError, InvalidSchema};
use crate::source::Import;

const DRAFT_4: &str = "http://json-schema.org/draft-04/schema#";
const DRAFT_7: &str = "http://json-schema.org/draft-07/schema#";
const DRAFT_2019: &str = "https://json-schema.org/draft/2019-09/schema";
const DRAFT_2020: &str = "https://json-schema.org/draft/2020-12/schema";

fn parse_with(schema: &Value, imports: &[(&str, Value)]) -> Result<JsonSchema, InvalidSchema> {
    let imports: Vec<Import> = imports
        .iter()
        .map(|(name, schema)| Import {
            name: (*name).to_owned(),
            text: schema.to_string().into(),
        })
        .collect();
    JsonSchema::parse(&schema.to_string(), &imports)
}

fn parse(schema: &Value) -> JsonSchema {
    parse_with(schema, &[]).unwrap()
}

fn refusal(schema: &Value) -> String {
    parse_with(schema, &[]).err().unwrap().0
}

fn validate(schema: &JsonSchema, record: &Value) -> Result<(), DecodeError> {
    schema.validate(record.to_string().as_bytes())
}
