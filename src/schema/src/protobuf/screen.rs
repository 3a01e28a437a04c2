//! Refuses the schemas on which the libraries would panic or overflow the stack, before they see them (SR-10).

use std::collections::HashSet;

use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use crate::error::InvalidSchema;

/// The maximum nesting of brackets, and of the messages in a descriptor. `protoc` allows 31 levels of messages.
pub(super) const MAX_NESTING: usize = 32;
/// The maximum number of dots in a name. Each part of an option's name is a level of nesting in its value.
const MAX_DOTS: usize = 48;
const NO_EDITIONS: &str = "Protobuf editions are not supported; use the syntax proto2 or proto3";

/// Checks the nesting of a `.proto` file, and that it does not use editions.
pub(super) fn check_text(text: &str) -> Result<(), InvalidSchema> {
    let mut closers = Vec::new();
    let mut dots = 0;
    let mut is_first_token = true;
    let mut rest = text.as_bytes();

    while let Some((&byte, tail)) = rest.split_first() {
        let offset = text.len() - rest.len();
        if is_first_token && rest.starts_with(b"edition") {
            return Err(error_at(text, offset, NO_EDITIONS));
        }
        is_first_token &= byte == b'/' || byte.is_ascii_whitespace();

        rest = tail;
        match (byte, tail) {
            (b'/', [b'/', ..]) | (b'#', _) => rest = skip_past(tail, b"\n"),
            (b'/', [b'*', comment @ ..]) => rest = skip_past(comment, b"*/"),
            (b'"' | b'\'', _) => rest = skip_string(tail, byte),
            (b'{', _) => closers.push(b'}'),
            (b'[', _) => closers.push(b']'),
            (b'<', _) => closers.push(b'>'),
            (b'.', _) => dots += 1,
            (b';' | b'=' | b',' | b':', _) => dots = 0,
            _ if closers.last() == Some(&byte) => closers.truncate(closers.len() - 1),
            _ => {}
        }

        if closers.len() > MAX_NESTING || dots > MAX_DOTS {
            return Err(error_at(text, offset, "the schema is nested too deeply"));
        }
    }
    Ok(())
}

fn skip_past<'a>(bytes: &'a [u8], end: &[u8]) -> &'a [u8] {
    match bytes.windows(end.len()).position(|window| window == end) {
        Some(index) => &bytes[index + end.len()..],
        None => &[],
    }
}

fn skip_string(mut bytes: &[u8], quote: u8) -> &[u8] {
    loop {
        match bytes {
            [] => return bytes,
            [byte, rest @ ..] if *byte == quote || *byte == b'\n' => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => bytes = rest,
        }
    }
}

fn error_at(text: &str, offset: usize, reason: &str) -> InvalidSchema {
    let lines = text.as_bytes()[..offset].split(|&byte| byte == b'\n');
    let (line, start) = lines.enumerate().last().unwrap_or_default();
    invalid(position(line, start.len()) + reason)
}

/// Checks in a client's descriptor what the grammar guarantees for a text.
pub(super) fn check_descriptor(
    file: &FileDescriptorProto,
    bytes: &[u8],
) -> Result<(), InvalidSchema> {
    match file.syntax.as_deref() {
        None | Some("proto2" | "proto3") => {}
        Some("editions") => return Err(invalid(NO_EDITIONS)),
        Some(syntax) => return Err(invalid(format!("the syntax {syntax:?} is unknown"))),
    }
    if !file.package().is_empty() {
        file.package().split('.').try_for_each(check_identifier)?;
    }

    let file = DynamicMessage::decode(file.descriptor(), bytes)
        .map_err(|error| invalid(error.to_string()))?;
    check_parts(&file, 0)
}

fn check_parts(parent: &DynamicMessage, depth: usize) -> Result<(), InvalidSchema> {
    if depth > MAX_NESTING {
        return Err(invalid("the schema is nested too deeply"));
    }

    for (field, value) in parent.fields() {
        match (field.name(), value) {
            ("uninterpreted_option", _) => {
                return Err(invalid("the descriptor has options that are not resolved"));
            }
            ("name", Value::String(name)) if depth > 0 => check_identifier(name)?,
            (_, Value::Message(part)) => check_parts(part, depth + 1)?,
            (_, Value::List(parts)) => {
                for part in parts.iter().filter_map(Value::as_message) {
                    check_parts(part, depth + 1)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_identifier(name: &str) -> Result<(), InvalidSchema> {
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == '_';
    if name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || c.is_ascii_digit()) {
        Ok(())
    } else {
        Err(invalid(format!("{name:?} is not a valid name")))
    }
}

/// Checks the rules that `prost-reflect` relies on without checking them. `pool` has the files that precede this one.
pub(super) fn check_declarations(
    file: &FileDescriptorProto,
    pool: &DescriptorPool,
) -> Result<(), InvalidSchema> {
    let mut imports = HashSet::new();
    if let Some(name) = file.dependency.iter().find(|name| !imports.insert(*name)) {
        return Err(invalid(format!("{name} is imported twice")));
    }

    // Names are not resolved yet, so an extended message is known only by the last part of its name.
    let mut extensions = pool
        .all_extensions()
        .map(|extension| extension_key(extension.field_descriptor_proto()))
        .collect();
    check_extensions(&file.extension, &mut extensions)?;
    file.message_type
        .iter()
        .try_for_each(|message| check_message(file.package(), message, &mut extensions))
}

fn check_message(
    scope: &str,
    message: &DescriptorProto,
    extensions: &mut HashSet<(String, i32)>,
) -> Result<(), InvalidSchema> {
    let name = format!("{scope}.{}", message.name());
    let name = name.trim_start_matches('.');
    if scope == "google.protobuf" && name.ends_with("Options") {
        return Err(invalid(format!(
            "{name} is built in; import google/protobuf/descriptor.proto instead"
        )));
    }
    if is_map_entry(message) && !has_key_and_value(message) {
        return Err(invalid(format!(
            "{name} is a map entry, so it must have just a key and a value"
        )));
    }

    message.field.iter().try_for_each(check_default)?;
    check_extensions(&message.extension, extensions)?;
    message
        .nested_type
        .iter()
        .try_for_each(|nested| check_message(name, nested, extensions))
}

/// Confluent's Java client writes a map as a message with `option map_entry = true`, which is not interpreted yet.
fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| {
        options.map_entry()
            || options.uninterpreted_option.iter().any(|option| {
                option.identifier_value() == "true"
                    && matches!(&option.name[..], [name] if name.name_part == "map_entry")
            })
    })
}

fn has_key_and_value(entry: &DescriptorProto) -> bool {
    let [key, value] = &entry.field[..] else {
        return false;
    };
    let is_key_type = !matches!(
        key.r#type(),
        Type::Double | Type::Float | Type::Bytes | Type::Message | Type::Group | Type::Enum
    );

    is_key_type
        && key.type_name().is_empty()
        && [key.number(), value.number()] == [1, 2]
        && [key.label(), value.label()] == [Label::Optional; 2]
        && value.r#type() != Type::Group
}

fn check_extensions(
    fields: &[FieldDescriptorProto],
    extensions: &mut HashSet<(String, i32)>,
) -> Result<(), InvalidSchema> {
    for field in fields {
        check_default(field)?;
        if !extensions.insert(extension_key(field)) {
            return Err(invalid(format!(
                "two extensions of {} have the number {}",
                field.extendee(),
                field.number()
            )));
        }
    }
    Ok(())
}

fn extension_key(field: &FieldDescriptorProto) -> (String, i32) {
    let extendee = field.extendee().rsplit('.').next().unwrap_or_default();
    (extendee.to_owned(), field.number())
}

fn check_default(field: &FieldDescriptorProto) -> Result<(), InvalidSchema> {
    let Some(default) = &field.default_value else {
        return Ok(());
    };

    // Compilers escape the bytes that are not ASCII, and never write an octal escape above \377.
    let has_valid_escapes = || {
        let escapes = default.replace("\\\\", "_");
        let mut escapes = escapes.as_bytes().windows(4);
        default.is_ascii()
            && !escapes
                .any(|escape| matches!(escape, [b'\\', b'4'..=b'7', b'0'..=b'7', b'0'..=b'7']))
    };
    if field.label() == Label::Repeated || (field.r#type() == Type::Bytes && !has_valid_escapes()) {
        return Err(invalid(format!(
            "the field {} has an invalid default",
            field.name()
        )));
    }
    Ok(())
}

/// The start of an error message, for a line and a column that count from 0.
pub(super) fn position(line: usize, column: usize) -> String {
    format!("line {}, column {}: ", line + 1, column + 1)
}

pub(super) fn invalid(reason: impl Into<String>) -> InvalidSchema {
    InvalidSchema(reason.into())
}
