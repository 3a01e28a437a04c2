//! The result of decoding a key or value for a person, which the server and the command line share (SR-17).

use quorate_types::{SchemaId, SchemaKey};

use crate::error::DecodeError;
use crate::framing::Framed;
use crate::schema::Schema;

/// A key or value as JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedPart {
    /// The schema with which it was written.
    pub id: SchemaId,
    /// For Protobuf, the full name of its message.
    pub message: Option<String>,
    /// One line of JSON.
    pub json: String,
}

impl DecodedPart {
    /// Decodes a key or value with the schema that it names.
    ///
    /// # Errors
    /// [`Undecodable::Mismatch`].
    pub fn new(id: SchemaId, schema: &Schema, framed: &Framed<'_>) -> Result<Self, Undecodable> {
        let json = schema.decode(framed);
        Ok(Self {
            id,
            json: json.map_err(|error| Undecodable::Mismatch(framed.key, error))?,
            message: schema.message_name(framed),
        })
    }
}

/// Why a key or value that seems to name a schema cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum Undecodable {
    #[error(
        "schema {0} is not in this cluster's registry; if another registry has it, run `quorate schema import`"
    )]
    UnknownSchema(SchemaKey),
    #[error("reading schema {0} needs Describe on the topic of one of its subjects")]
    Denied(SchemaKey),
    #[error("schema {0} was imported although Quorate cannot parse it")]
    InvalidSchema(SchemaKey),
    #[error("it does not match schema {0}: {1}")]
    Mismatch(SchemaKey, DecodeError),
}
