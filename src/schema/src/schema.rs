//! A parsed schema of any type.

use quorate_types::{SchemaId, SchemaType};

use crate::avro::AvroSchema;
use crate::error::Direction;
use crate::error::{DecodeError, EncodeError, Incompatibility, InvalidSchema};
use crate::framing::{Framed, id_prefix, write_indexes};
use crate::json::JsonSchema;
use crate::protobuf::ProtobufSchema;
use crate::source::SchemaSource;

/// A parsed schema with its references.
pub struct Schema(Format);

enum Format {
    Avro(AvroSchema),
    Protobuf(ProtobufSchema),
    Json(JsonSchema),
}

impl Schema {
    /// Parses a schema. A hostile one can exhaust the stack, the memory or the CPU (SR-10).
    ///
    /// # Errors
    /// [`InvalidSchema`], also if it needs something that is not among its imports.
    pub fn parse(source: &SchemaSource) -> Result<Self, InvalidSchema> {
        let SchemaSource { text, imports, .. } = source;
        Ok(Self(match source.schema_type {
            SchemaType::Avro => Format::Avro(AvroSchema::parse(text, imports)?),
            SchemaType::Protobuf => Format::Protobuf(ProtobufSchema::parse(text, imports)?),
            SchemaType::Json => Format::Json(JsonSchema::parse(text, imports)?),
        }))
    }

    /// The language in which the schema is written.
    pub fn schema_type(&self) -> SchemaType {
        match self.0 {
            Format::Avro(_) => SchemaType::Avro,
            Format::Protobuf(_) => SchemaType::Protobuf,
            Format::Json(_) => SchemaType::Json,
        }
    }

    /// Bytes that are the same for all spellings of this schema (SR-6). They leave out its imports.
    pub fn canonical_form(&self) -> Vec<u8> {
        match &self.0 {
            Format::Avro(schema) => schema.canonical_form(),
            Format::Protobuf(schema) => schema.canonical_form(),
            Format::Json(schema) => schema.canonical_form(),
        }
    }

    /// The text that the registry stores and returns (SR-6). It has the same canonical form.
    pub fn text(&self) -> String {
        match &self.0 {
            Format::Avro(schema) => schema.text(),
            Format::Protobuf(schema) => schema.text(),
            Format::Json(schema) => schema.text(),
        }
    }

    /// For Protobuf, the `FileDescriptorProto` in base64.
    pub fn serialized(&self) -> Option<String> {
        match &self.0 {
            Format::Protobuf(schema) => Some(schema.serialized()),
            Format::Avro(_) | Format::Json(_) => None,
        }
    }

    /// An estimate of the memory that the schema takes, in bytes.
    pub fn memory_size(&self) -> usize {
        match &self.0 {
            Format::Avro(schema) => schema.memory_size(),
            Format::Protobuf(schema) => schema.memory_size(),
            Format::Json(schema) => schema.memory_size(),
        }
    }

    /// The first 20 reasons why this schema is not compatible with an older one (SR-7 to SR-9). Hostile schemas can exhaust
    /// the stack, the memory or the CPU (SR-10).
    pub fn incompatibilities(&self, old: &Self, direction: Direction) -> Vec<Incompatibility> {
        match (&self.0, &old.0) {
            (Format::Avro(new), Format::Avro(old)) => new.incompatibilities(old, direction),
            (Format::Protobuf(new), Format::Protobuf(old)) => new.incompatibilities(old, direction),
            (Format::Json(new), Format::Json(old)) => new.incompatibilities(old, direction),
            _ => vec![Incompatibility {
                path: "schemaType".to_owned(),
                reason: format!(
                    "the new schema is {}, but the old schema is {}",
                    self.schema_type(),
                    old.schema_type()
                ),
                remedy: "keep the type, or use another subject".to_owned(),
            }],
        }
    }

    /// Decodes a key or value to one line of JSON (SR-17). Its time and memory are in proportion to the record's size.
    ///
    /// # Errors
    /// [`DecodeError`], also if bytes are left over.
    pub fn decode(&self, framed: &Framed<'_>) -> Result<String, DecodeError> {
        match &self.0 {
            Format::Avro(schema) => schema.decode(framed.payload()),
            Format::Json(schema) => schema.decode(framed.payload()),
            Format::Protobuf(schema) => {
                let (indexes, payload) = framed.message()?;
                schema.decode(&indexes, payload)
            }
        }
    }

    /// Checks that a key or value matches the schema (SR-18), within the same bounds as [`Self::decode`].
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn validate(&self, framed: &Framed<'_>) -> Result<(), DecodeError> {
        match &self.0 {
            Format::Avro(schema) => schema.validate(framed.payload()),
            Format::Json(schema) => schema.validate(framed.payload()),
            Format::Protobuf(schema) => {
                let (indexes, payload) = framed.message()?;
                schema.validate(&indexes, payload)
            }
        }
    }

    /// The full name of the Protobuf message that a key or value has. `None` for the other types.
    pub fn message_name(&self, framed: &Framed<'_>) -> Option<String> {
        match &self.0 {
            Format::Protobuf(schema) => schema.message_name(&framed.message().ok()?.0),
            Format::Avro(_) | Format::Json(_) => None,
        }
    }

    /// Encodes JSON, in the form that [`Self::decode`] returns, as a key or value with the prefix for `id`. For Protobuf,
    /// `message` is the name of the message, with or without its package. The default is the first one in the file.
    ///
    /// # Errors
    /// [`EncodeError`] if the JSON is malformed or does not match the schema.
    pub fn encode(
        &self,
        id: SchemaId,
        json: &str,
        message: Option<&str>,
    ) -> Result<Vec<u8>, EncodeError> {
        let mut bytes = id_prefix(id);
        let payload = match (&self.0, message) {
            (Format::Protobuf(schema), _) => {
                let (indexes, payload) = schema.encode(json, message)?;
                write_indexes(&indexes, &mut bytes);
                payload
            }
            (_, Some(_)) => {
                let why = format!(
                    "only Protobuf has messages, but schema {id} is {}",
                    self.schema_type()
                );
                return Err(EncodeError(why));
            }
            (Format::Avro(schema), None) => schema.encode(json)?,
            (Format::Json(schema), None) => schema.encode(json)?,
        };
        bytes.extend(payload);
        Ok(bytes)
    }
}
