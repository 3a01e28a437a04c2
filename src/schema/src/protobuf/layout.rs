//! What the decoder and the encoder need to know about each message. It is computed once, so that the work for a record
//! does not grow with the number of fields that the record leaves out.

use std::collections::HashMap;

use prost::encoding::WireType;
use prost_reflect::{DescriptorPool, FileDescriptor, Kind, MessageDescriptor, Syntax};
use prost_types::FieldDescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};

use super::print::fields_as_declared;

/// The messages of a schema and of its imports, by full name.
pub(super) struct Layouts(HashMap<String, MessageLayout>);

pub(super) struct MessageLayout {
    pub(super) name: String,
    pub(super) form: Form,
    /// In the order of the file, followed by the extensions.
    pub(super) fields: Vec<FieldLayout>,
    /// The index in `fields` for each field number.
    pub(super) indexes: HashMap<u32, usize>,
    /// The indexes of the fields without presence, which are shown even if a record leaves them out.
    pub(super) always_shown: Vec<usize>,
    /// The indexes of the required fields, in ascending order.
    pub(super) required: Vec<usize>,
}

/// How a message is written in JSON.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Form {
    Object,
    Timestamp,
    Duration,
    /// As the value of its only field: the wrappers, `Struct` and `ListValue`.
    Wrapper,
    /// `google.protobuf.Value`, which is any JSON value.
    Value,
    Any,
}

pub(super) struct FieldLayout {
    /// For an extension, its full name in brackets.
    pub(super) name: String,
    pub(super) json_name: String,
    pub(super) number: u32,
    pub(super) kind: Kind,
    pub(super) wire_type: WireType,
    pub(super) shape: Shape,
    pub(super) oneof: Option<i32>,
    pub(super) is_packed: bool,
    /// A string of proto2 may have any bytes.
    pub(super) requires_utf8: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Shape {
    /// A single value that a record leaves out if it is the default.
    Implicit,
    Optional,
    Required,
    List,
    Map,
}

impl Layouts {
    pub(super) fn new(pool: &DescriptorPool) -> Self {
        let layouts = pool
            .all_messages()
            .map(|message| MessageLayout::new(&message));
        Self(
            layouts
                .map(|layout| (layout.name.clone(), layout))
                .collect(),
        )
    }

    /// The layout of a message of the same pool.
    pub(super) fn of(&self, message: &MessageDescriptor) -> &MessageLayout {
        &self.0[message.full_name()]
    }

    /// The message that the `type_url` of an `Any` names, if the schema has it.
    pub(super) fn of_url(&self, url: &str) -> Option<&MessageLayout> {
        self.0.get(url.rsplit_once('/')?.1)
    }
}

impl MessageLayout {
    fn new(message: &MessageDescriptor) -> Self {
        let file = message.parent_file();
        let mut fields = Vec::new();
        for field in fields_as_declared(message) {
            let mut layout = FieldLayout::new(field.field_descriptor_proto(), field.kind(), &file);
            if field.is_map() {
                layout.shape = Shape::Map;
            } else if layout.shape == Shape::Optional && !field.supports_presence() {
                layout.shape = Shape::Implicit;
            }
            fields.push(layout);
        }
        for extension in message.extensions() {
            let name = format!("[{}]", extension.full_name());
            fields.push(FieldLayout {
                json_name: name.clone(),
                name,
                ..FieldLayout::new(
                    extension.field_descriptor_proto(),
                    extension.kind(),
                    &extension.parent_file(),
                )
            });
        }

        let indexes_of = |count: usize, shapes: &[Shape]| {
            (0..count)
                .filter(|&index| shapes.contains(&fields[index].shape))
                .collect()
        };
        Self {
            name: message.full_name().to_owned(),
            form: Form::of(message),
            indexes: fields.iter().map(|field| field.number).zip(0..).collect(),
            always_shown: indexes_of(
                message.fields().len(),
                &[Shape::Implicit, Shape::List, Shape::Map],
            ),
            required: indexes_of(fields.len(), &[Shape::Required]),
            fields,
        }
    }
}

impl Form {
    /// Goes by the file, because only the built-in files are sure to have the expected fields.
    fn of(message: &MessageDescriptor) -> Self {
        match message.parent_file().name() {
            "google/protobuf/timestamp.proto" => Self::Timestamp,
            "google/protobuf/duration.proto" => Self::Duration,
            "google/protobuf/any.proto" => Self::Any,
            "google/protobuf/wrappers.proto" => Self::Wrapper,
            "google/protobuf/struct.proto" => match message.name() {
                "Value" => Self::Value,
                "Struct" | "ListValue" => Self::Wrapper,
                _ => Self::Object,
            },
            _ => Self::Object,
        }
    }
}

impl FieldLayout {
    fn new(proto: &FieldDescriptorProto, kind: Kind, file: &FileDescriptor) -> Self {
        let is_proto3 = file.syntax() == Syntax::Proto3;
        let mut layout = Self {
            name: proto.name().to_owned(),
            json_name: proto.json_name().to_owned(),
            number: proto.number() as u32,
            wire_type: match (proto.r#type(), &kind) {
                (Type::Group, Kind::Message(_)) => WireType::StartGroup,
                _ => kind.wire_type(),
            },
            kind,
            shape: match proto.label() {
                Label::Optional => Shape::Optional,
                Label::Required => Shape::Required,
                Label::Repeated => Shape::List,
            },
            oneof: proto.oneof_index,
            is_packed: false,
            requires_utf8: is_proto3,
        };

        // `FieldDescriptor::is_packed` ignores the option if the file was parsed from text.
        let packed = proto.options.as_ref().and_then(|options| options.packed);
        layout.is_packed = layout.is_packable() && packed.unwrap_or(is_proto3);
        layout
    }

    /// Whether it is a list of numbers, which a record may have in either encoding.
    pub(super) fn is_packable(&self) -> bool {
        self.shape == Shape::List
            && !matches!(
                self.wire_type,
                WireType::LengthDelimited | WireType::StartGroup
            )
    }
}
