//! Avro, Protobuf and JSON Schema: parses schemas, compares them, and converts records to and from JSON. The numbered
//! rules (SR) of the schema registry are in the crate's README.md.
//!
//! This crate performs no I/O, and never fetches a reference. A small schema can make its libraries overflow the stack or
//! compute for minutes, so a node parses only schemas that have passed a [`Check`] in a child process (SR-10). Records are
//! decoded within fixed bounds, whatever their bytes.

mod avro;
mod check;
mod decoded;
mod error;
mod framing;
mod json;
mod protobuf;
mod schema;
mod source;

pub use check::{Check, CheckError, Conflict, EarlierVersion, Verdict, fingerprint};
pub use decoded::{DecodedPart, Undecodable};
pub use error::{DecodeError, Direction, EncodeError, Incompatibility, InvalidSchema};
pub use framing::Framed;
pub use schema::Schema;
pub use source::{Import, SchemaSource};

/// The maximum nesting of a record that is decoded or encoded (SR-10).
const MAX_DEPTH: usize = 100;
/// The maximum number of incompatibilities that one comparison reports.
const MAX_INCOMPATIBILITIES: usize = 20;

/// The maximum length of the JSON for a payload of `size` bytes. Field names, default values and an Avro array of nulls
/// take no bytes in a record, so its size alone bounds nothing (SR-10).
fn max_json_bytes(size: usize) -> usize {
    size.saturating_mul(64)
        .saturating_add(64 << 10)
        .min(64 << 20)
}
