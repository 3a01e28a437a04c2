//! What can be wrong with a schema, a pair of schemas, or a record.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why a text is not a valid schema.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSchema(pub String);

/// Which of two versions must be able to read the records of the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The new version reads the records of the old one.
    Backward,
    /// The old version reads the records of the new one.
    Forward,
}

/// One reason why a schema, the *reader*, cannot read the records of another, the *writer*.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incompatibility {
    /// The field, such as `Order.items[].price`.
    pub path: String,
    /// The problem, as a phrase that calls the two schemas "the new schema" and "the old schema".
    pub reason: String,
    /// What to change in the new schema, as an imperative phrase.
    pub remedy: String,
}

impl fmt::Display for Incompatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}; {}", self.path, self.reason, self.remedy)
    }
}

/// Why a key or value cannot be decoded with its schema.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes do not match the schema. The text says where and how.
    #[error("{0}")]
    Mismatch(String),
    /// Decoding would exceed the limit on nesting, size or work (SR-10).
    #[error("it is too deeply nested or too large to decode")]
    TooComplex,
}

/// Why a JSON text cannot be encoded with a schema. The text names the field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EncodeError(pub String);
