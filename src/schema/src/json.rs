//! JSON Schema (SR-9). A schema and its imports are first rewritten as one [`FlatSchema`], so that neither the comparison
//! nor the validator has to know about drafts and URIs.

mod compatibility;
mod flat;
mod pattern;
mod references;
mod rules;
#[cfg(test)]
mod tests;
mod text;
mod validator;
mod values;

use crate::error::Direction;
use crate::error::{DecodeError, EncodeError, Incompatibility, InvalidSchema};
use crate::source::Import;
use flat::FlatSchema;
use validator::Validator;

/// A parsed JSON Schema with its imports.
pub(crate) struct JsonSchema {
    text: String,
    canonical_form: String,
    flat: FlatSchema,
    validator: Validator,
}

impl JsonSchema {
    pub(crate) fn parse(text: &str, imports: &[Import]) -> Result<Self, InvalidSchema> {
        let document = references::parse_document(text)?;
        let flat = references::resolve(&document, imports)?;

        Ok(Self {
            text: text.to_owned(),
            canonical_form: document.to_string(),
            validator: Validator::new(&flat)?,
            flat,
        })
    }

    pub(crate) fn canonical_form(&self) -> Vec<u8> {
        self.canonical_form.clone().into_bytes()
    }

    pub(crate) fn text(&self) -> String {
        self.text.clone()
    }

    pub(crate) fn memory_size(&self) -> usize {
        // The validator's rules take about as much as the definitions from which they were compiled.
        let definitions: usize = self
            .flat
            .definitions()
            .iter()
            .map(values::memory_size)
            .sum();
        self.text.len()
            + self.canonical_form.len()
            + 2 * definitions
            + self.validator.pattern_memory()
    }

    pub(crate) fn incompatibilities(
        &self,
        old: &Self,
        direction: Direction,
    ) -> Vec<Incompatibility> {
        compatibility::incompatibilities(&self.flat, &old.flat, direction)
    }

    /// Does not validate, because a record that breaks its schema is still worth showing.
    #[allow(clippy::unused_self, reason = "the other formats need their schema")]
    pub(crate) fn decode(&self, payload: &[u8]) -> Result<String, DecodeError> {
        text::compact(payload)
    }

    pub(crate) fn validate(&self, payload: &[u8]) -> Result<(), DecodeError> {
        self.validator.validate(&text::compact(payload)?)
    }

    pub(crate) fn encode(&self, json: &str) -> Result<Vec<u8>, EncodeError> {
        let encode_error = |error: DecodeError| EncodeError(error.to_string());
        let json = text::compact(json.as_bytes()).map_err(encode_error)?;
        self.validator.validate(&json).map_err(encode_error)?;
        Ok(json.into_bytes())
    }
}
