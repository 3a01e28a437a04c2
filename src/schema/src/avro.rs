//! Avro schemas and records (SR-6, SR-7 and SR-17).
//!
//! Java's Avro library is the reference for which schemas are valid, how they are printed, and which are compatible.
//! `.ci/schemas` compares this module with it.

mod compatibility;
mod decode;
#[cfg(test)]
mod differential_tests;
mod encode;
mod failure;
mod logical;
mod parse;
mod print;
mod tree;
mod types;

use self::print::{AvroPrinter, PrintStyle};
pub(crate) use self::types::AvroSchema;
use crate::error::Direction;
use crate::error::{DecodeError, EncodeError, Incompatibility, InvalidSchema};
use crate::source::Import;

impl AvroSchema {
    pub(crate) fn parse(text: &str, imports: &[Import]) -> Result<Self, InvalidSchema> {
        parse::parse(text, imports)
    }

    /// Fingerprints are computed from this form and stored, so it must never change.
    pub(crate) fn canonical_form(&self) -> Vec<u8> {
        let json = AvroPrinter::new(self, PrintStyle::Canonical).print(&self.root);
        json.to_canonical_text().into_bytes()
    }

    /// The text that Java's `Schema.toString()` prints, with imported types left as names.
    pub(crate) fn text(&self) -> String {
        AvroPrinter::new(self, PrintStyle::Java)
            .print(&self.root)
            .to_text()
    }

    pub(crate) fn memory_size(&self) -> usize {
        // Each name has a copy of its namespace, which the text needs only once.
        let names = self
            .definitions
            .iter()
            .flat_map(|definition| definition.aliases.iter().chain([&definition.name]));
        let name_bytes: usize = names.map(|name| name.full().len()).sum();

        // A field with 30 bytes of text takes about 250 bytes.
        size_of::<Self>() + 8 * self.source_size + name_bytes
    }

    pub(crate) fn incompatibilities(
        &self,
        old: &Self,
        direction: Direction,
    ) -> Vec<Incompatibility> {
        compatibility::compare(self, old, direction)
    }

    pub(crate) fn decode(&self, payload: &[u8]) -> Result<String, DecodeError> {
        decode::decode(self, payload)
    }

    pub(crate) fn validate(&self, payload: &[u8]) -> Result<(), DecodeError> {
        decode::validate(self, payload)
    }

    pub(crate) fn encode(&self, json: &str) -> Result<Vec<u8>, EncodeError> {
        encode::encode(self, json)
    }
}
