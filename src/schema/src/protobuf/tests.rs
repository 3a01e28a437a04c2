//! Tests of `ProtobufSchema`, by subject.

mod compatibility;
mod differential;
mod parsing;
mod records;

use super::ProtobufSchema;
use crate::source::Import;

fn import(name: &str, text: &str) -> Import {
    Import {
        name: name.to_owned(),
        text: text.into(),
    }
}

fn proto2(declarations: &str) -> ProtobufSchema {
    ProtobufSchema::parse(
        &format!("syntax = 'proto2'; package shop; {declarations}"),
        &[],
    )
    .unwrap()
}

fn proto3(declarations: &str) -> ProtobufSchema {
    ProtobufSchema::parse(
        &format!("syntax = 'proto3'; package shop; {declarations}"),
        &[],
    )
    .unwrap()
}

fn canonical(schema: &ProtobufSchema) -> String {
    String::from_utf8(schema.canonical_form()).unwrap()
}
