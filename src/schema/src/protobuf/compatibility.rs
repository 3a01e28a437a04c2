//! Decides whether one version of a file, the *reader*, can read the records of another, the *writer* (SR-8).

use std::collections::{HashSet, VecDeque};

use prost_reflect::{
    Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, OneofDescriptor,
};

use super::print::{real_oneof, type_text};
use crate::MAX_INCOMPATIBILITIES;
use crate::error::Direction;
use crate::error::Incompatibility;

pub(super) fn compare(
    new: &FileDescriptor,
    old: &FileDescriptor,
    direction: Direction,
) -> Vec<Incompatibility> {
    let mut comparison = Comparison {
        direction,
        pending: VecDeque::new(),
        visited: HashSet::new(),
        incompatibilities: Vec::new(),
    };

    // With another package every name differs, so there is nothing more to compare.
    if new.package_name() != old.package_name() {
        let describe = |file: &FileDescriptor| match file.package_name() {
            "" => "no package".to_owned(),
            name => format!("the package {name}"),
        };
        let reason = format!(
            "the new schema has {}, but the old schema has {}",
            describe(new),
            describe(old)
        );
        comparison.report("package", reason, format!("use {}", describe(old)));
        return comparison.incompatibilities;
    }

    let (reader, writer) = comparison.orient(new, old);
    for message in declaring_file(writer).messages() {
        comparison.declared_message(reader, &message);
    }
    while let Some((new, old)) = comparison.pending.pop_front() {
        comparison.message(&new, &old);
    }
    comparison.incompatibilities
}

/// The file itself, or the one for which it stands if it only has an `import public`.
fn declaring_file(file: &FileDescriptor) -> FileDescriptor {
    let mut file = file.clone();
    loop {
        let dependency = file.public_dependencies().next();
        match dependency {
            Some(dependency) if file.messages().len() == 0 => file = dependency,
            _ => return file,
        }
    }
}

struct Comparison {
    direction: Direction,
    /// New and old messages to compare. Recursion would let a long chain of messages overflow the stack.
    pending: VecDeque<(MessageDescriptor, MessageDescriptor)>,
    visited: HashSet<(String, String)>,
    incompatibilities: Vec<Incompatibility>,
}

impl Comparison {
    /// Turns the new and the old into the reader and the writer, or the other way around.
    fn orient<T>(&self, first: T, second: T) -> (T, T) {
        match self.direction {
            Direction::Backward => (first, second),
            Direction::Forward => (second, first),
        }
    }

    fn report(&mut self, path: &str, reason: impl Into<String>, remedy: impl Into<String>) {
        if self.incompatibilities.len() < MAX_INCOMPATIBILITIES {
            self.incompatibilities.push(Incompatibility {
                path: path.to_owned(),
                reason: reason.into(),
                remedy: remedy.into(),
            });
        }
    }

    fn enqueue(&mut self, new: &MessageDescriptor, old: &MessageDescriptor) {
        if self
            .visited
            .insert((new.full_name().to_owned(), old.full_name().to_owned()))
        {
            self.pending.push_back((new.clone(), old.clone()));
        }
    }

    /// Checks that the reader has a message of the writer's file, and the messages that are nested in it.
    fn declared_message(&mut self, reader: &FileDescriptor, message: &MessageDescriptor) {
        let path = message.full_name();
        let Some(counterpart) = reader.parent_pool().get_message_by_name(path) else {
            return match self.direction {
                Direction::Backward => self.report(
                    path,
                    "the new schema removes this message of the old schema",
                    "keep the message, even if it is no longer used",
                ),
                Direction::Forward => self.report(
                    path,
                    "the new schema adds this message, which the old schema does not have",
                    "move the message to a file of its own, and import it",
                ),
            };
        };

        let (new, old) = self.orient(&counterpart, message);
        self.enqueue(new, old);
        for nested in message.child_messages() {
            if !nested.is_map_entry() {
                self.declared_message(reader, &nested);
            }
        }
    }

    fn message(&mut self, new: &MessageDescriptor, old: &MessageDescriptor) {
        for field in new.fields() {
            match old.get_field(field.number()) {
                Some(old_field) => self.field(&field, &old_field),
                None if field.cardinality() == Cardinality::Required => self.report(
                    field.full_name(),
                    "the new schema adds this required field, which the old schema does not have",
                    "make the field optional",
                ),
                None => {}
            }
        }
        for field in old.fields() {
            if field.cardinality() == Cardinality::Required
                && new.get_field(field.number()).is_none()
            {
                self.report(
                    field.full_name(),
                    "the new schema removes this field, which the old schema requires",
                    "keep the field",
                );
            }
        }

        let (reader, writer) = self.orient(new, old);
        for oneof in reader.oneofs().filter(|oneof| !is_generated(oneof)) {
            self.oneof(&oneof, writer);
        }
    }

    fn field(&mut self, new: &FieldDescriptor, old: &FieldDescriptor) {
        let (reader, writer) = self.orient(new.cardinality(), old.cardinality());
        if reader == Cardinality::Required && writer != Cardinality::Required {
            let reason = self.choose(
                "the new schema requires this field, but the old schema does not",
                "the old schema requires this field, but the new schema does not",
            );
            self.report(new.full_name(), reason, "keep the field's label");
        }

        let is_compatible = match (new.kind(), old.kind()) {
            (Kind::Message(new_type), Kind::Message(old_type)) => {
                // The entry of a map is named after its field, and fields may be renamed.
                let is_same =
                    new_type.full_name() == old_type.full_name() || (new.is_map() && old.is_map());
                let is_compatible = is_same && new.is_group() == old.is_group();
                if is_compatible {
                    self.enqueue(&new_type, &old_type);
                }
                is_compatible
            }
            // Lists of numbers are packed, which a reader of a single number cannot parse.
            (new_type, old_type) => {
                let encoding = Encoding::of(&new_type);
                encoding == Encoding::of(&old_type)
                    && (encoding == Encoding::Bytes || new.is_list() == old.is_list())
            }
        };

        if !is_compatible {
            let old_type = describe_type(old);
            self.report(
                new.full_name(),
                format!(
                    "field {} is {} in the new schema, but {old_type} in the old schema",
                    new.number(),
                    describe_type(new)
                ),
                format!("keep it {old_type}, or give the field a new number"),
            );
        }
    }

    /// Checks a `oneof` of the reader against the writer's message.
    fn oneof(&mut self, oneof: &OneofDescriptor, writer: &MessageDescriptor) {
        let name = oneof.name();
        let shared: Vec<_> = oneof
            .fields()
            .filter_map(|field| writer.get_field(field.number()))
            .collect();

        let Some(counterpart) = counterpart(oneof, writer, &shared) else {
            if shared.len() > 1 {
                let (reason, remedy) = self.choose(
                    (
                        "the new schema moves several fields of the old schema into this new oneof",
                        "move at most one existing field into it",
                    ),
                    (
                        "the new schema moves several fields out of this oneof of the old schema",
                        "keep the fields in the oneof",
                    ),
                );
                self.report(oneof.full_name(), reason, remedy);
            }
            return;
        };

        for field in counterpart.fields() {
            let reader_field = oneof.parent_message().get_field(field.number());
            if reader_field.and_then(|field| real_oneof(&field)).as_ref() != Some(oneof) {
                let (reason, remedy) = self.choose(
                    (format!("the new schema removes this field from the oneof {name} of the old schema"), "keep the field in the oneof"),
                    (format!("the new schema adds this field to the oneof {name} of the old schema"), "declare the field outside the oneof"),
                );
                self.report(field.full_name(), reason, remedy);
            }
        }
        for field in shared {
            if real_oneof(&field).as_ref() != Some(&counterpart) {
                let (reason, remedy) = self.choose(
                    (format!("the new schema moves this field into the oneof {name} of the old schema"), "leave the field where it was, or give it a new number"),
                    (format!("the new schema moves this field out of the oneof {name} of the old schema"), "keep the field in the oneof"),
                );
                self.report(field.full_name(), reason, remedy);
            }
        }
    }

    fn choose<T>(&self, backward: T, forward: T) -> T {
        self.orient(backward, forward).0
    }
}

/// The writer's version of a reader's `oneof`, which may have been renamed. `shared` are the writer's versions of its fields.
fn counterpart(
    oneof: &OneofDescriptor,
    writer: &MessageDescriptor,
    shared: &[FieldDescriptor],
) -> Option<OneofDescriptor> {
    let find = |message: &MessageDescriptor, name: &str| {
        message
            .oneofs()
            .find(|oneof| oneof.name() == name && !is_generated(oneof))
    };
    find(writer, oneof.name()).or_else(|| {
        let mut candidates = shared.iter().filter_map(real_oneof);
        candidates.find(|candidate| find(oneof.parent_message(), candidate.name()).is_none())
    })
}

fn is_generated(oneof: &OneofDescriptor) -> bool {
    oneof.fields().all(|field| real_oneof(&field).is_none())
}

fn describe_type(field: &FieldDescriptor) -> String {
    let name = |kind: Kind| type_text(&kind).trim_start_matches('.').to_owned();
    let label = if field.is_list() { "repeated " } else { "" };
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            format!(
                "map<{}, {}>",
                name(entry.map_entry_key_field().kind()),
                name(entry.map_entry_value_field().kind())
            )
        }
        kind if field.is_group() => format!("{label}group {}", name(kind)),
        kind => format!("{label}{}", name(kind)),
    }
}

/// The groups of types that can read each other's values.
#[derive(PartialEq)]
enum Encoding {
    Varint,
    Zigzag,
    Fixed32,
    Fixed64,
    Float,
    Double,
    Bytes,
    Message,
}

impl Encoding {
    fn of(kind: &Kind) -> Self {
        match kind {
            Kind::Int32
            | Kind::Uint32
            | Kind::Int64
            | Kind::Uint64
            | Kind::Bool
            | Kind::Enum(_) => Self::Varint,
            Kind::Sint32 | Kind::Sint64 => Self::Zigzag,
            Kind::Fixed32 | Kind::Sfixed32 => Self::Fixed32,
            Kind::Fixed64 | Kind::Sfixed64 => Self::Fixed64,
            Kind::Float => Self::Float,
            Kind::Double => Self::Double,
            Kind::String | Kind::Bytes => Self::Bytes,
            Kind::Message(_) => Self::Message,
        }
    }
}
