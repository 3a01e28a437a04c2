//! Prints a resolved file, either as a `.proto` file or in its canonical form (SR-6).
//!
//! Fingerprints are stored, so the output for [`Style::Canonical`] must never change.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashSet, VecDeque};

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind,
    MessageDescriptor, OneofDescriptor, ReflectMessage, ServiceDescriptor, Syntax, Value,
};
use prost_types::FieldDescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};

use super::screen::MAX_NESTING;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Style {
    /// A `.proto` file that compiles to the same descriptor.
    Source,
    /// Similar, but sorted wherever the order has no meaning. Groups and map entries are listed among the messages,
    /// because records refer to a message by its position.
    Canonical,
}

pub(super) fn print(file: &FileDescriptor, style: Style) -> String {
    let mut printer = Printer {
        file,
        style,
        text: String::new(),
        depth: 0,
        printed_groups: HashSet::new(),
        descriptor: OnceCell::new(),
    };
    printer.file();
    printer.text
}

struct Printer<'a> {
    file: &'a FileDescriptor,
    style: Style,
    text: String,
    depth: usize,
    printed_groups: HashSet<String>,
    /// The file's descriptor with its custom options, which is the only way to those of an extension range.
    descriptor: OnceCell<Option<DynamicMessage>>,
}

/// What fields and extensions have in common.
struct Field<'a> {
    proto: &'a FieldDescriptorProto,
    kind: Kind,
    /// The entry, if it is written as a map.
    map: Option<MessageDescriptor>,
    options: Vec<String>,
}

/// The messages of a file or of a message that have not been printed yet.
struct Scope {
    /// Those that no field declares, with their positions.
    pending: VecDeque<(usize, Declaration)>,
    /// The position that the next message gets when the text is compiled.
    position: usize,
}

enum Declaration {
    Message(MessageDescriptor),
    /// An extension that is a group.
    Extension(ExtensionDescriptor),
    /// In the canonical form, the position that a map's entry takes.
    MapEntry,
}

impl Printer<'_> {
    fn line(&mut self, line: &str) {
        if self.style == Style::Source {
            self.text.extend(std::iter::repeat_n("  ", self.depth));
        }
        self.text.push_str(line);
        self.text.push('\n');
    }

    fn block(&mut self, header: &str, body: impl FnOnce(&mut Self)) {
        if self.style == Style::Source && self.depth == 0 {
            self.text.push('\n');
        }
        self.line(&format!("{header} {{"));
        self.depth += 1;
        body(self);
        self.depth -= 1;
        self.line("}");
    }

    fn sorted<T, K: Ord>(
        &self,
        items: impl IntoIterator<Item = T>,
        key: impl FnMut(&T) -> K,
    ) -> Vec<T> {
        let mut items = Vec::from_iter(items);
        if self.style == Style::Canonical {
            items.sort_by_cached_key(key);
        }
        items
    }

    fn file(&mut self) {
        let file = self.file;
        let proto = file.file_descriptor_proto();
        self.line(match file.syntax() {
            Syntax::Proto2 => "syntax = \"proto2\";",
            Syntax::Proto3 => "syntax = \"proto3\";",
        });
        if !file.package_name().is_empty() {
            self.line(&format!("package {};", file.package_name()));
        }

        for (index, name) in self.sorted((0..).zip(&proto.dependency), |(_, name)| *name) {
            let modifier = if proto.public_dependency.contains(&index) {
                "public "
            } else if proto.weak_dependency.contains(&index) {
                "weak "
            } else {
                ""
            };
            self.line(&format!("import {modifier}{};", quote(name.as_bytes())));
        }
        self.option_statements(&file.options());

        let extensions: Vec<_> = file.extensions().collect();
        let mut scope = self.scope(file.messages(), &[], &extensions);
        self.declarations(&mut scope, usize::MAX);
        self.enums(file.enums());
        self.extensions(extensions);
        for service in self.sorted(file.services(), |service| service.name().to_owned()) {
            self.service(&service);
        }
    }

    fn scope(
        &self,
        messages: impl Iterator<Item = MessageDescriptor>,
        fields: &[FieldDescriptor],
        extensions: &[ExtensionDescriptor],
    ) -> Scope {
        let declared_by_fields: HashSet<&str> = fields
            .iter()
            .filter(|field| self.has_body(field.is_group()) || map_entry(field).is_some())
            .map(|field| field.field_descriptor_proto().type_name())
            .collect();
        let groups: BTreeMap<&str, _> = extensions
            .iter()
            .filter(|extension| self.has_body(extension.is_group()))
            .map(|extension| (extension.field_descriptor_proto().type_name(), extension))
            .collect();

        let mut pending = VecDeque::new();
        for (position, message) in messages.enumerate() {
            let name = format!(".{}", message.full_name());
            if let Some(&extension) = groups.get(name.as_str()) {
                pending.push_back((position, Declaration::Extension(extension.clone())));
            } else if !declared_by_fields.contains(name.as_str()) {
                pending.push_back((position, Declaration::Message(message)));
            } else if self.style == Style::Canonical {
                pending.push_back((position, Declaration::MapEntry));
            }
        }
        Scope {
            pending,
            position: 0,
        }
    }

    /// Whether a field is printed with the body of its message.
    fn has_body(&self, is_group: bool) -> bool {
        is_group && self.style == Style::Source
    }

    /// Prints the pending messages up to `position`, and those that follow them directly.
    fn declarations(&mut self, scope: &mut Scope, position: usize) {
        while let Some((_, declaration)) = scope
            .pending
            .pop_front_if(|(next, _)| *next <= position.max(scope.position))
        {
            scope.position += 1;
            match declaration {
                Declaration::Message(message) => {
                    self.block(&format!("message {}", message.name()), |printer| {
                        printer.message_body(&message)
                    });
                }
                Declaration::Extension(extension) => self.extension(&extension),
                Declaration::MapEntry => self.line("map entry;"),
            }
        }
    }

    fn message_body(&mut self, message: &MessageDescriptor) {
        let proto = message.descriptor_proto();
        self.option_statements(&message.options());

        let fields = self.sorted(fields_as_declared(message), FieldDescriptor::number);
        let extensions: Vec<_> = message.child_extensions().collect();
        let mut scope = self.scope(message.child_messages(), &fields, &extensions);
        let mut printed_oneofs = HashSet::new();
        for field in &fields {
            let oneof = real_oneof(field);
            let members = match &oneof {
                None => vec![field.clone()],
                Some(oneof) if printed_oneofs.insert(oneof.name().to_owned()) => {
                    self.sorted(oneof.fields(), FieldDescriptor::number)
                }
                Some(_) => continue,
            };

            // A map or a group declares a message, which must keep its position among the others.
            let declared = members
                .iter()
                .filter(|field| field.is_group() || map_entry(field).is_some())
                .count();
            if declared > 0 && self.style == Style::Source {
                self.declarations(&mut scope, 0);
                scope.position += declared;
            }

            match oneof {
                None => self.message_field(field),
                Some(oneof) => self.block(&format!("oneof {}", oneof.name()), |printer| {
                    printer.option_statements(&oneof.options());
                    members
                        .iter()
                        .for_each(|field| printer.message_field(field));
                }),
            }
        }

        self.declarations(&mut scope, usize::MAX);
        self.enums(message.child_enums());
        self.extensions(extensions);

        let ranges = proto.extension_range.iter().enumerate();
        for (index, range) in self.sorted(ranges, |(_, range)| range.start()) {
            let options = range
                .options
                .as_ref()
                .and_then(|_| self.range_options(message, index));
            let options = bracketed(&options.unwrap_or_default());
            // `protox` cannot parse options after a single number, so this is always a range.
            let last = range.end().saturating_sub(1);
            self.line(&format!("extensions {} to {last}{options};", range.start()));
        }
        let ranges = proto.reserved_range.iter();
        self.reserved(
            ranges.map(|range| (range.start(), range.end().saturating_sub(1))),
            &proto.reserved_name,
        );
    }

    fn range_options(&self, message: &MessageDescriptor, index: usize) -> Option<Vec<String>> {
        const EXTENSION_RANGE: i32 = 5;

        let file = self.descriptor.get_or_init(|| {
            let fallback = self.file.file_descriptor_proto().descriptor();
            let descriptor = self
                .file
                .parent_pool()
                .get_message_by_name(fallback.full_name());
            DynamicMessage::decode(
                descriptor.unwrap_or(fallback),
                self.file.encode_to_vec().as_slice(),
            )
            .ok()
        });

        let mut part = file.as_ref()?;
        let path = [message.path(), &[EXTENSION_RANGE, index as i32]].concat();
        for step in path.as_chunks::<2>().0 {
            let (_, list) = part
                .fields()
                .find(|(field, _)| field.number() == step[0] as u32)?;
            part = list.as_list()?.get(step[1] as usize)?.as_message()?;
        }
        Some(option_list(
            part.get_field_by_name("options")?.as_message()?,
        ))
    }

    fn reserved(&mut self, ranges: impl Iterator<Item = (i32, i32)>, names: &[String]) {
        for (first, last) in self.sorted(ranges, |range| *range) {
            self.line(&format!("reserved {};", range_text(first, last)));
        }
        for name in self.sorted(names, |name| *name) {
            self.line(&format!("reserved {};", quote(name.as_bytes())));
        }
    }

    fn message_field(&mut self, field: &FieldDescriptor) {
        let proto = field.field_descriptor_proto();
        let mut options = Vec::new();
        if proto.default_value.is_some() {
            options.push(format!(
                "default = {}",
                value_text(&field.default_value(), &field.kind())
            ));
        }
        if field.json_name() != default_json_name(field.name()) {
            options.push(format!(
                "json_name = {}",
                quote(field.json_name().as_bytes())
            ));
        }
        options.extend(option_list(&field.options()));

        self.field(&Field {
            proto,
            kind: field.kind(),
            map: map_entry(field),
            options,
        });
    }

    fn extensions(&mut self, extensions: Vec<ExtensionDescriptor>) {
        for extension in self.sorted(extensions, |extension| extension.name().to_owned()) {
            if !self.has_body(extension.is_group()) {
                self.extension(&extension);
            }
        }
    }

    fn extension(&mut self, extension: &ExtensionDescriptor) {
        let proto = extension.field_descriptor_proto();
        let mut options = Vec::new();
        if proto.default_value.is_some() {
            options.push(format!(
                "default = {}",
                value_text(&extension.default_value(), &extension.kind())
            ));
        }
        options.extend(option_list(&extension.options()));

        let field = Field {
            proto,
            kind: extension.kind(),
            map: None,
            options,
        };
        let header = format!("extend .{}", extension.containing_message().full_name());
        self.block(&header, |printer| printer.field(&field));
    }

    fn field(&mut self, field: &Field<'_>) {
        let proto = field.proto;
        let name = proto.name();
        let tail = format!("= {}{}", proto.number(), bracketed(&field.options));
        if let Some(entry) = &field.map {
            let key = type_text(&entry.map_entry_key_field().kind());
            let value = type_text(&entry.map_entry_value_field().kind());
            return self.line(&format!("map<{key}, {value}> {name} {tail};"));
        }

        let is_proto2 = self.file.syntax() == Syntax::Proto2;
        let label = match proto.label() {
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional if proto.proto3_optional() => "optional ",
            Label::Optional if is_proto2 && proto.oneof_index.is_none() => "optional ",
            Label::Optional => "",
        };

        let is_group = proto.r#type() == Type::Group;
        match &field.kind {
            Kind::Message(group) if self.has_body(is_group) && self.may_print_body(group) => {
                self.block(
                    &format!("{label}group {} {tail}", group.name()),
                    |printer| printer.message_body(group),
                );
            }
            kind if is_group => {
                self.line(&format!("{label}group {} {name} {tail};", type_text(kind)))
            }
            kind => self.line(&format!("{label}{} {name} {tail};", type_text(kind))),
        }
    }

    /// A hostile descriptor can make a group contain itself or another message that has been printed. The group then has
    /// no body, which is a syntax error.
    fn may_print_body(&mut self, group: &MessageDescriptor) -> bool {
        self.depth < MAX_NESTING && self.printed_groups.insert(group.full_name().to_owned())
    }

    fn enums(&mut self, enums: impl Iterator<Item = EnumDescriptor>) {
        for enumeration in self.sorted(enums, |enumeration| enumeration.name().to_owned()) {
            self.block(&format!("enum {}", enumeration.name()), |printer| {
                printer.enum_body(&enumeration)
            });
        }
    }

    fn enum_body(&mut self, enumeration: &EnumDescriptor) {
        let proto = enumeration.enum_descriptor_proto();
        self.option_statements(&enumeration.options());

        // The first value is the default, so it keeps its place.
        let values = proto.value.iter().enumerate();
        for (_, value) in self.sorted(values, |(index, value)| (*index > 0, value.number())) {
            let options = enumeration
                .get_value_by_name(value.name())
                .map(|value| option_list(&value.options()));
            let options = bracketed(&options.unwrap_or_default());
            self.line(&format!("{} = {}{options};", value.name(), value.number()));
        }
        let ranges = proto.reserved_range.iter();
        self.reserved(
            ranges.map(|range| (range.start(), range.end())),
            &proto.reserved_name,
        );
    }

    fn service(&mut self, service: &ServiceDescriptor) {
        let argument = |message: MessageDescriptor, is_stream| {
            let stream = if is_stream { "stream " } else { "" };
            format!("({stream}.{})", message.full_name())
        };

        self.block(&format!("service {}", service.name()), |printer| {
            printer.option_statements(&service.options());
            for method in printer.sorted(service.methods(), |method| method.name().to_owned()) {
                let input = argument(method.input(), method.is_client_streaming());
                let output = argument(method.output(), method.is_server_streaming());
                let header = format!("rpc {}{input} returns {output}", method.name());
                printer.block(&header, |printer| {
                    printer.option_statements(&method.options())
                });
            }
        });
    }

    fn option_statements(&mut self, options: &DynamicMessage) {
        for option in option_list(options) {
            self.line(&format!("option {option};"));
        }
    }
}

/// The fields in the order of the file. `MessageDescriptor::fields` sorts them by number.
pub(super) fn fields_as_declared(
    message: &MessageDescriptor,
) -> impl Iterator<Item = FieldDescriptor> {
    let fields = message.descriptor_proto().field.iter();
    fields.filter_map(|field| message.get_field(field.number() as u32))
}

/// The field's `oneof`, unless the compiler has generated it for `optional`.
pub(super) fn real_oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    if field.field_descriptor_proto().proto3_optional() {
        return None;
    }
    field.containing_oneof()
}

fn map_entry(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    match field.kind() {
        Kind::Message(entry)
            if field.is_map()
                && entry.parent_message().as_ref() == Some(field.parent_message()) =>
        {
            Some(entry)
        }
        _ => None,
    }
}

pub(super) fn type_text(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => return format!(".{}", message.full_name()),
        Kind::Enum(enumeration) => return format!(".{}", enumeration.full_name()),
        Kind::Double => "double",
        Kind::Float => "float",
        Kind::Int32 => "int32",
        Kind::Int64 => "int64",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        Kind::Sint32 => "sint32",
        Kind::Sint64 => "sint64",
        Kind::Fixed32 => "fixed32",
        Kind::Fixed64 => "fixed64",
        Kind::Sfixed32 => "sfixed32",
        Kind::Sfixed64 => "sfixed64",
        Kind::Bool => "bool",
        Kind::String => "string",
        Kind::Bytes => "bytes",
    }
    .to_owned()
}

fn default_json_name(name: &str) -> String {
    let mut words = name.split('_');
    let mut json_name = words.next().unwrap_or_default().to_owned();
    for word in words {
        let mut letters = word.chars();
        json_name.extend(letters.next().map(|letter| letter.to_ascii_uppercase()));
        json_name.extend(letters);
    }
    json_name
}

fn range_text(first: i32, last: i32) -> String {
    if first == last {
        first.to_string()
    } else {
        format!("{first} to {last}")
    }
}

fn bracketed(options: &[String]) -> String {
    if options.is_empty() {
        String::new()
    } else {
        format!(" [{}]", options.join(", "))
    }
}

/// Each option as `name = value`. Those that no import declares have no name, and are left out.
fn option_list(options: &DynamicMessage) -> Vec<String> {
    let options = assignments(options, |name| format!("(.{name})")).into_iter();
    options
        .map(|(name, value, kind)| match (value.as_str(), kind) {
            // Here `protox` accepts only numbers.
            ("inf", Kind::Double | Kind::Float) => format!("{name} = 1e999"),
            ("-inf", Kind::Double | Kind::Float) => format!("{name} = -1e999"),
            _ => format!("{name} = {value}"),
        })
        .collect()
}

/// The name, the value and the type of each field that is set, by number. A repeated field occurs once per element.
fn assignments(
    message: &DynamicMessage,
    extension_name: fn(&str) -> String,
) -> Vec<(String, String, Kind)> {
    let mut fields = BTreeMap::new();
    for (field, value) in message.fields() {
        let name = match field.kind() {
            Kind::Message(group) if field.is_group() => group.name().to_owned(),
            _ => field.name().to_owned(),
        };
        fields.insert(field.number(), (name, value, field.kind()));
    }
    for (field, value) in message.extensions() {
        fields.insert(
            field.number(),
            (extension_name(field.full_name()), value, field.kind()),
        );
    }

    let mut assignments = Vec::new();
    for (name, value, kind) in fields.into_values() {
        let values = element_texts(value, &kind).into_iter();
        assignments.extend(values.map(|value| (name.clone(), value, kind.clone())));
    }
    assignments
}

fn element_texts(value: &Value, kind: &Kind) -> Vec<String> {
    match (value, kind) {
        (Value::List(values), _) => values.iter().map(|value| value_text(value, kind)).collect(),
        (Value::Map(map), Kind::Message(entry)) => BTreeMap::from_iter(map)
            .into_iter()
            .map(|(key, value)| {
                let key = value_text(&key.clone().into(), &entry.map_entry_key_field().kind());
                let value = value_text(value, &entry.map_entry_value_field().kind());
                format!("{{ key: {key} value: {value} }}")
            })
            .collect(),
        _ => vec![value_text(value, kind)],
    }
}

/// A value in Protobuf's text format.
fn value_text(value: &Value, kind: &Kind) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => format!("{value:e}").to_lowercase(),
        Value::F64(value) => format!("{value:e}").to_lowercase(),
        Value::String(value) => quote(value.as_bytes()),
        Value::Bytes(value) => quote(value),
        Value::EnumNumber(number) => {
            // Of several aliases, the first one names the value.
            let values = kind
                .as_enum()
                .map(|enumeration| &enumeration.enum_descriptor_proto().value);
            let value = values
                .into_iter()
                .flatten()
                .find(|value| value.number() == *number);
            value.map_or_else(|| number.to_string(), |value| value.name().to_owned())
        }
        Value::Message(message) => {
            let fields = assignments(message, |name| format!("[{name}]")).into_iter();
            let fields: String = fields
                .map(|(name, value, _)| format!("{name}: {value} "))
                .collect();
            format!("{{ {fields}}}")
        }
        Value::List(_) | Value::Map(_) => "[]".to_owned(),
    }
}

fn quote(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => text.extend(['\\', byte.into()]),
            b' '..=b'~' => text.push(byte.into()),
            _ => text.push_str(&format!("\\{byte:03o}")),
        }
    }
    text + "\""
}
