//! The parts of a parsed schema. They keep everything that the registry must return, such
//! as the properties of primitive types and the order of properties.

use std::collections::HashMap;

use super::logical::Logical;
use super::tree::{Json, JsonMembers};

/// A parsed Avro schema, with the named types of its imports.
pub(crate) struct AvroSchema {
    pub(super) root: Type,
    /// The named types, which [`Kind::Named`] refers to by their position.
    pub(super) definitions: Vec<Definition>,
    /// The length of its text and those of its imports, in bytes.
    pub(super) source_size: usize,
}

impl AvroSchema {
    /// The name that identifies a type in a union, such as `long`, `array` or `shop.Order`.
    pub(super) fn type_name(&self, avro_type: &Type) -> &str {
        match avro_type.kind {
            Kind::Primitive(primitive) => primitive.name(),
            Kind::Array(_) => "array",
            Kind::Map(_) => "map",
            Kind::Union(_) => "union",
            Kind::Named(index) => self.definitions[index].name.full(),
        }
    }

    /// The name of a type without its namespace.
    pub(super) fn simple_name(&self, avro_type: &Type) -> &str {
        match avro_type.kind {
            Kind::Named(index) => self.definitions[index].name.simple(),
            _ => self.type_name(avro_type),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Type {
    pub kind: Kind,
    /// `None` also for a logical type that is unknown or invalid, which Avro's specification says to ignore.
    pub logical: Option<Logical>,
    /// The attributes that are not part of Avro's grammar, including those of a logical type.
    pub properties: JsonMembers,
}

impl From<Kind> for Type {
    fn from(kind: Kind) -> Self {
        Self {
            kind,
            logical: None,
            properties: Vec::new(),
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Kind {
    Primitive(Primitive),
    Array(Box<Type>),
    Map(Box<Type>),
    Union(Vec<Type>),
    /// The position of a [`Definition`] in its schema.
    Named(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Primitive {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
}

impl Primitive {
    pub fn from_name(name: &str) -> Option<Self> {
        use Primitive::{Boolean, Bytes, Double, Float, Int, Long, Null, String};
        [Null, Boolean, Int, Long, Float, Double, Bytes, String]
            .into_iter()
            .find(|primitive| primitive.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes => "bytes",
            Self::String => "string",
        }
    }
}

/// A record, an enum or a fixed type.
#[derive(Debug)]
pub(super) struct Definition {
    pub name: Name,
    pub doc: Option<String>,
    pub aliases: Vec<Name>,
    pub properties: JsonMembers,
    pub body: Body,
    pub is_imported: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum Body {
    Record {
        fields: Vec<RecordField>,
        /// Avro's protocols declare records with the type `error`.
        is_error: bool,
    },
    Enum(Enum),
    Fixed {
        size: usize,
        logical: Option<Logical>,
    },
}

impl Body {
    pub fn keyword(&self) -> &'static str {
        match self {
            Self::Record { .. } => "record",
            Self::Enum(_) => "enum",
            Self::Fixed { .. } => "fixed",
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Enum {
    pub symbols: Vec<String>,
    pub positions: HashMap<String, usize>,
    pub default: Option<String>,
}

#[derive(Debug)]
pub(super) struct RecordField {
    pub name: String,
    pub avro_type: Type,
    pub doc: Option<String>,
    /// It does not have to match the type.
    pub default: Option<Json>,
    /// `None` means ascending.
    pub order: Option<&'static str>,
    pub aliases: Vec<String>,
    pub properties: JsonMembers,
}

/// Two definitions of one name may differ in what does not affect their records, such as documentation.
impl PartialEq for RecordField {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
            && self.avro_type == other.avro_type
            && self.default == other.default
    }
}

/// The full name of a [`Definition`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Name {
    full: String,
    /// The offset of the part after the namespace.
    start: usize,
}

impl Name {
    /// `namespace` applies only if `name` has no dot. The empty string means no namespace.
    pub fn new(name: &str, namespace: &str) -> Self {
        let (namespace, simple) = name.rsplit_once('.').unwrap_or((namespace, name));
        let full = if namespace.is_empty() {
            simple.to_owned()
        } else {
            format!("{namespace}.{simple}")
        };
        let start = full.len() - simple.len();
        Self { full, start }
    }

    pub fn full(&self) -> &str {
        &self.full
    }

    pub fn simple(&self) -> &str {
        &self.full[self.start..]
    }

    pub fn namespace(&self) -> &str {
        &self.full[..self.start.saturating_sub(1)]
    }
}
