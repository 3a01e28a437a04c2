//! The flags of `quorate produce`. `quorate bench` has some of them too.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use quorate_record::Compression;
use quorate_types::{Acks, Offset, parse_duration};

use crate::completion::{subjects, topics};
use crate::parse::{delivery_timeout, header_pair, offset};

/// `quorate produce`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    echo hello | quorate produce demo\n  \
    quorate produce orders --file orders.csv --key-separator , --compression lz4\n  \
    echo '{\"total\": 7}' | quorate produce orders --value-schema\n  \
    quorate produce pictures --whole-file cat.png\n  \
    echo reminder | quorate produce jobs --deliver-after 15m\n  \
    echo opened | quorate produce accounts --partition 0 --expect-offset 0\n\n\
    With --input-format json, each line is one record. Only the value is required:\n  \
    {\"key\": \"k\", \"value\": \"v\", \"headers\": [{\"key\": \"h\", \"value\": \"x\"}]}\n\n\
    A record can also have the fields partition and timestamp_ms. For binary data, use \
    key_base64 and value_base64. The fields topic, offset and delivery_count are ignored, so you \
    can pipe in the output of `consume`:\n  \
    quorate consume orders --from beginning --exit-at-end --format json |\n    \
    quorate produce copy --input-format json\n\n\
    If a record has neither value nor value_base64, its value_json is encoded with the schema \
    value_schema_id and, for Protobuf, as value_message. With --value-schema, value_json is \
    always encoded, with that schema. The same applies to keys.")]
pub struct ProduceArgs {
    /// Topic to write to; create it first with `quorate topic create`
    #[arg(add = topics())]
    pub topic: String,

    /// Read lines from this file instead of standard input
    #[arg(short = 'f', long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Write the entire contents of this file as a single record
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "input_format", "key_separator", "null_marker"])]
    pub whole_file: Option<PathBuf>,

    /// Split each line into key and value at the first occurrence of TEXT; a line without TEXT is
    /// an error
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "TEXT")]
    pub key_separator: Option<String>,

    /// Write to this partition [default: chosen by the hash of the key. Records without a key fill
    /// a 256 kB batch in one partition before moving to the next, and each run starts at a
    /// different partition]
    #[arg(short = 'p', long, value_name = "N")]
    pub partition: Option<u32>,

    /// Add a header to every record; can be repeated
    #[arg(short = 'H', long = "header", value_parser = header_pair, value_name = "KEY=VALUE")]
    pub headers: Vec<(String, String)>,

    /// Make queues deliver each record no earlier than this long after it was read, such as 30s or
    /// 2h. This sets the header quorate.deliver-at; other consumers get the record immediately
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    pub deliver_after: Option<Duration>,

    /// Compress batches with lz4, zstd, snappy or gzip
    #[arg(
        short = 'z',
        long,
        value_enum,
        default_value_t = CompressionArg::None,
        value_name = "CODEC",
        hide_possible_values = true
    )]
    pub compression: CompressionArg,

    /// When a record counts as written: once all in-sync replicas have it (all), once the leader
    /// has it (1), or as soon as it is sent (0)
    #[arg(
        long,
        value_enum,
        default_value_t = AcksArg::All,
        allow_negative_numbers = true,
        value_name = "all|1|0",
        hide_possible_values = true
    )]
    pub acks: AcksArg,

    /// Fail a record that is not acknowledged within this time, from 1s to 24h
    #[arg(long, value_parser = delivery_timeout, default_value = "120s", value_name = "TIME")]
    pub timeout: Duration,

    /// Format of each input line: text, or json as described below
    #[arg(
        long,
        value_enum,
        default_value_t = InputFormat::Text,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub input_format: InputFormat,

    /// Read each value as JSON, and encode it with a schema from the registry. The default subject
    /// is TOPIC-value and the default version the latest, so :2 means TOPIC-value:2
    #[arg(long, value_name = "SUBJECT[:VERSION]", add = subjects())]
    pub value_schema: Option<Option<String>>,

    /// Like --value-schema, for keys; the default subject is TOPIC-key
    #[arg(long, value_name = "SUBJECT[:VERSION]", add = subjects())]
    pub key_schema: Option<Option<String>>,

    /// The Protobuf message of the values [default: the first in the schema]
    #[arg(
        long,
        alias = "value-message",
        value_name = "NAME",
        requires = "value_schema"
    )]
    pub message: Option<String>,

    /// The Protobuf message of the keys [default: the first in the schema]
    #[arg(long, value_name = "NAME", requires = "key_schema")]
    pub key_message: Option<String>,

    /// Write a key or value that equals TEXT as null; a record with a null value is a tombstone
    #[arg(long, value_name = "TEXT")]
    pub null_marker: Option<String>,

    /// Write the entire input in one transaction: either all records are written or none. The
    /// transaction begins when its first batch is full and must finish within --timeout. ID is the
    /// transactional ID [default: quorate-produce- followed by a random number]
    #[arg(
        long,
        value_name = "ID",
        require_equals = true,
        conflicts_with = "acks"
    )]
    pub transaction: Option<Option<String>>,

    /// Write the entire input atomically to one partition, and only if that partition ends at
    /// offset N. Otherwise write nothing, print the actual end offset and exit with code 3. The
    /// input must fit in the topic's max.message.bytes
    #[arg(
        long,
        value_parser = offset,
        value_name = "N",
        allow_negative_numbers = true,
        conflicts_with_all = ["acks", "transaction"]
    )]
    pub expect_offset: Option<Offset>,
}

/// What a line of `quorate produce` contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum InputFormat {
    /// Each line is a value, preceded by a key if --key-separator is set
    Text,
    /// Each line is a JSON object, as printed by `quorate consume --format json`
    Json,
}

/// When a produce counts as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AcksArg {
    /// All in-sync replicas have the record
    // Kafka's users type -1 for it.
    #[value(alias = "-1")]
    All,
    /// The leader has the record
    #[value(name = "1")]
    One,
    /// The record was sent
    #[value(name = "0")]
    Zero,
}

impl From<AcksArg> for Acks {
    fn from(arg: AcksArg) -> Self {
        match arg {
            AcksArg::All => Self::All,
            AcksArg::One => Self::Leader,
            AcksArg::Zero => Self::None,
        }
    }
}

/// How batches are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs)]
pub enum CompressionArg {
    None,
    Lz4,
    Zstd,
    Snappy,
    Gzip,
}

impl From<CompressionArg> for Compression {
    fn from(arg: CompressionArg) -> Self {
        match arg {
            CompressionArg::None => Self::None,
            CompressionArg::Lz4 => Self::Lz4,
            CompressionArg::Zstd => Self::Zstd,
            CompressionArg::Snappy => Self::Snappy,
            CompressionArg::Gzip => Self::Gzip,
        }
    }
}
