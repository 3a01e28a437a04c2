//! The texts from which a schema is parsed.

use std::sync::Arc;

use quorate_types::SchemaType;
use serde::{Deserialize, Serialize};

/// The text of a schema, and of everything that it refers to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchemaSource {
    /// The type of all these texts.
    pub schema_type: SchemaType,
    /// For Protobuf, either a `.proto` file or a `FileDescriptorProto` in base64.
    pub text: Arc<str>,
    /// Its direct and indirect references, each after those on which it depends. No name occurs twice.
    pub imports: Vec<Import>,
}

/// A schema to which another refers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The name of the reference.
    pub name: String,
    /// The text of the schema.
    pub text: Arc<str>,
}
