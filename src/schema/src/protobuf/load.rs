//! Turns texts and base64 descriptors into a pool of resolved files. It never reads a file or a URL (SR-10).

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost::Message;
use prost_reflect::{DescriptorError, DescriptorPool, FileDescriptor};
use prost_types::FileDescriptorProto;
use protox::file::{File, FileResolver, GoogleFileResolver};

use super::print::{Style, print};
use super::screen::{self, invalid, position};
use crate::error::InvalidSchema;
use crate::source::Import;

const BUILTIN_FILES: &str = include_str!("builtin.protos");

/// Resolves a schema, and returns it with its `.proto` text.
pub(super) fn load(
    text: &str,
    imports: &[Import],
) -> Result<(FileDescriptor, String), InvalidSchema> {
    let mut pool = DescriptorPool::new();
    for Import { name, text } in imports {
        // The libraries and the decoder rely on the contents of google/protobuf/*, so a registered copy is ignored.
        if google_file(name).is_none() && pool.get_file_by_name(name).is_none() {
            add(&mut pool, name, text, Role::Import)
                .map_err(|error| invalid(format!("in the import {name}: {error}")))?;
        }
    }

    let mut name = "schema.proto".to_owned();
    while pool.get_file_by_name(&name).is_some() {
        name.insert(0, '_');
    }
    add(&mut pool, &name, text, Role::Schema)
}

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Schema,
    Import,
}

fn add(
    pool: &mut DescriptorPool,
    name: &str,
    text: &str,
    role: Role,
) -> Result<(FileDescriptor, String), InvalidSchema> {
    let Some((descriptor, mut bytes)) = as_descriptor(text) else {
        return Ok((add_text(pool, name, text, role)?, text.to_owned()));
    };

    screen::check_descriptor(&descriptor, &bytes)?;
    screen::check_declarations(&descriptor, pool)?;
    add_builtins(pool, &descriptor)?;

    // The last occurrence of a field counts, so this renames the file without losing its custom options.
    prost::encoding::string::encode(1, &name.to_owned(), &mut bytes);
    let mut scratch = pool.clone();
    scratch
        .decode_file_descriptor_proto(bytes.as_slice())
        .map_err(|error| invalid(error.to_string()))?;
    let original = file_named(&scratch, name)?;

    let text = print(&original, Style::Source);
    let file = add_text(pool, name, &text, role).map_err(|error| {
        invalid(format!(
            "the descriptor cannot be written as a .proto file: {error}"
        ))
    })?;
    if role == Role::Schema && print(&file, Style::Canonical) != print(&original, Style::Canonical)
    {
        return Err(invalid("the descriptor cannot be written as a .proto file"));
    }
    Ok((file, text))
}

fn as_descriptor(text: &str) -> Option<(FileDescriptorProto, Vec<u8>)> {
    let bytes = BASE64_STANDARD.decode(text.trim()).ok()?;
    if bytes.is_empty() {
        return None;
    }
    Some((FileDescriptorProto::decode(bytes.as_slice()).ok()?, bytes))
}

fn add_text(
    pool: &mut DescriptorPool,
    name: &str,
    text: &str,
    role: Role,
) -> Result<FileDescriptor, InvalidSchema> {
    let text = text.trim_start_matches('\u{feff}');
    screen::check_text(text)?;

    let file = File::from_source(name, text).map_err(|error| syntax_error(name, &error))?;
    let mut descriptor = FileDescriptorProto::from(file);
    screen::check_declarations(&descriptor, pool)?;
    add_builtins(pool, &descriptor)?;
    if role == Role::Import {
        flatten_public_imports(pool, &mut descriptor);
    }

    pool.add_file_descriptor_proto(descriptor)
        .map_err(|error| resolution_error(&error))?;
    file_named(pool, name)
}

/// Adds the built-in files that `file` imports, and fails if another import is missing.
fn add_builtins(
    pool: &mut DescriptorPool,
    file: &FileDescriptorProto,
) -> Result<(), InvalidSchema> {
    for (index, name) in file.dependency.iter().enumerate() {
        if pool.get_file_by_name(name).is_some() {
            continue;
        }

        if let Some(descriptor) = google_file(name) {
            add_builtins(pool, &descriptor)?;
            pool.add_file_descriptor_proto(descriptor)
                .map_err(|error| resolution_error(&error))?;
        } else if let Some(text) = builtin_text(name) {
            add_text(pool, name, &text, Role::Import)?;
        } else {
            let position = position_of_import(file, index).unwrap_or_default();
            return Err(invalid(format!(
                "{position}the import {name} is not among the schema's references"
            )));
        }
    }
    Ok(())
}

fn google_file(name: &str) -> Option<FileDescriptorProto> {
    let mut descriptor = FileDescriptorProto::from(GoogleFileResolver::new().open_file(name).ok()?);
    descriptor.source_code_info = None;
    Some(descriptor)
}

fn builtin_text(name: &str) -> Option<String> {
    let (_, text) = builtin_files().find(|(path, _)| *path == name)?;
    Some(format!("syntax = \"proto3\";\n{text}"))
}

/// The path and the declarations of each embedded file.
pub(super) fn builtin_files() -> impl Iterator<Item = (&'static str, &'static str)> {
    let files = BUILTIN_FILES.split("// file: ").skip(1);
    files.filter_map(|file| file.split_once('\n'))
}

/// `prost-reflect` follows only one `import public`, so a file must repeat those of the files that it imports publicly.
fn flatten_public_imports(pool: &DescriptorPool, file: &mut FileDescriptorProto) {
    let indirect: Vec<String> = file
        .public_dependency
        .iter()
        .filter_map(|&index| pool.get_file_by_name(file.dependency.get(index as usize)?))
        .flat_map(|import| {
            let imports = import.public_dependencies();
            imports
                .map(|import| import.name().to_owned())
                .collect::<Vec<_>>()
        })
        .collect();

    for name in indirect {
        let index = file.dependency.iter().position(|import| *import == name);
        let index = index.unwrap_or_else(|| {
            file.dependency.push(name);
            file.dependency.len() - 1
        }) as i32;
        if !file.public_dependency.contains(&index) {
            file.public_dependency.push(index);
        }
    }
}

fn file_named(pool: &DescriptorPool, name: &str) -> Result<FileDescriptor, InvalidSchema> {
    pool.get_file_by_name(name)
        .ok_or_else(|| invalid(format!("the file {name} is missing")))
}

fn position_of_import(file: &FileDescriptorProto, index: usize) -> Option<String> {
    let mut locations = file.source_code_info.as_ref()?.location.iter();
    match locations
        .find(|location| location.path == [3, index as i32])?
        .span[..]
    {
        [line, column, ..] => Some(position(line.try_into().ok()?, column.try_into().ok()?)),
        _ => None,
    }
}

fn syntax_error(name: &str, error: &protox::Error) -> InvalidSchema {
    // Only the debug format has the position, as "NAME:LINE:COLUMN: ".
    let details = format!("{error:?}");
    let position = details
        .strip_prefix(name)
        .and_then(|rest| rest.split_once(": ")?.0.strip_prefix(':')?.split_once(':'));

    match position {
        Some((line, column)) => invalid(format!("line {line}, column {column}: {error}")),
        None => invalid(error.to_string()),
    }
}

fn resolution_error(error: &DescriptorError) -> InvalidSchema {
    match error.line().zip(error.column()) {
        Some((line, column)) => invalid(format!("{}{error}", position(line, column))),
        None => invalid(error.to_string()),
    }
}
