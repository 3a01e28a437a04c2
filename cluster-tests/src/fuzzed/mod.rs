//! Fuzz targets: functions that pass any bytes to the code that parses bytes from outside. They panic if
//! that code panics or accepts a value that breaks its type's promises. `tests/fuzz.rs` feeds them with
//! randomly changed samples, and the programs in `fuzz/` with input guided by coverage.

mod batches;
// Taken in by path, so that nothing else of the Kafka port is built with a sanitizer.
#[allow(dead_code, reason = "the target needs a part")]
#[path = "../../../src/kafka/src/frames.rs"]
mod frames;
mod kafka;
mod logins;
mod message_sets;
mod messages;
mod metadata;
mod mirror;
#[allow(dead_code, reason = "the target needs a part")]
#[path = "../../../src/kafka/src/reader.rs"]
mod reader;
mod recovery;
mod responses;
mod schemas;
mod seeds;

pub use batches::batches;
pub use kafka::kafka;
pub use logins::logins;
pub use message_sets::message_sets;
pub use messages::{DECODERS, messages};
pub use metadata::metadata;
pub use mirror::mirror;
pub use recovery::recovery;
pub use responses::responses;
pub use schemas::{
    avro_record, avro_schema, json_record, json_schema, protobuf_record, protobuf_schema,
};
pub use seeds::{CODECS, seeds};

/// A target with its name.
pub type Target = (&'static str, fn(&[u8]));

/// Every target. Its corpus and its program in `fuzz/` have the same name.
pub const TARGETS: [Target; 15] = [
    ("batch", batches),
    ("kafka", kafka),
    ("logins", logins),
    ("message_sets", message_sets),
    ("messages", messages),
    ("metadata", metadata),
    ("mirror", mirror),
    ("recovery", recovery),
    ("responses", responses),
    ("avro_record", avro_record),
    ("avro_schema", avro_schema),
    ("json_record", json_record),
    ("json_schema", json_schema),
    ("protobuf_record", protobuf_record),
    ("protobuf_schema", protobuf_schema),
];
