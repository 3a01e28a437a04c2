//! The layouts of Kafka's requests and responses, their encoding, and a client.
//!
//! The layouts are read from the source of the `kafka-protocol` crate, which is generated from Kafka's specification. So an API
//! or a version is covered as soon as the node advertises it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::{env, fs, io};

use bytes::{Buf, BufMut, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ApiKey, GroupId, ShareFetchRequest};
use kafka_protocol::protocol::Request;
use prost::encoding::{decode_varint, encode_varint};
use quorate_types::Endpoint;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::schema::{Call, Caller, Exchange, Field, Kind, Layout, Protocol, Response, Value};
use crate::values::{MEMBER, QUEUE};

/// Items that a request of any size may have, and the most for a caller without permissions (SEC-34).
pub const BASE_ITEMS: usize = 4_096;

// The crate lacks the versions that Kafka 4 has removed. They are like its oldest one, except for these two tables.

/// The structure, the field and its first version.
const LATER_FIELDS: [(&str, &str, i16); 17] = [
    ("ProduceRequest", "transactional_id", 3),
    ("FetchRequest", "max_bytes", 3),
    ("FetchRequest", "isolation_level", 4),
    ("OffsetCommitRequest", "generation_id_or_member_epoch", 1),
    ("OffsetCommitRequest", "member_id", 1),
    ("OffsetCommitRequest", "retention_time_ms", 2),
    ("CreateTopicsRequest", "validate_only", 1),
    ("ProduceResponse", "throttle_time_ms", 1),
    ("PartitionProduceResponse", "log_append_time_ms", 2),
    ("FetchResponse", "throttle_time_ms", 1),
    ("PartitionData", "last_stable_offset", 4),
    ("PartitionData", "aborted_transactions", 4),
    ("ListOffsetsPartitionResponse", "timestamp", 1),
    ("ListOffsetsPartitionResponse", "offset", 1),
    ("CreateTopicsResponse", "throttle_time_ms", 2),
    ("CreatableTopicResult", "error_message", 1),
    ("DeleteTopicsResponse", "throttle_time_ms", 1),
];
/// The structure, the version, and the position and declaration of a field that only this version has.
const REMOVED_FIELDS: [(&str, i16, usize, &str); 3] = [
    ("ListOffsetsPartitionResponse", 0, 2, "offsets: Vec<i64>"),
    ("ListOffsetsPartition", 0, 2, "max_num_offsets: i32"),
    (
        "OffsetCommitRequestPartition",
        1,
        2,
        "commit_timestamp: i64",
    ),
];

/// Every version of every API that the node advertises.
pub async fn calls(endpoint: &Endpoint) -> Vec<Call> {
    let mut stream = connect(endpoint, Caller::Anonymous).await;
    let mut response = call(&mut stream, ApiKey::ApiVersions, 0, &[]).await;
    assert_eq!(response.get_i16(), 0);

    let directory = source_directory();
    let mut calls = Vec::new();
    for _ in 0..response.get_i32() {
        let key = ApiKey::try_from(response.get_i16()).unwrap();
        let versions = response.get_i16()..=response.get_i16();
        let known = key.valid_versions();
        let name = format!("{key:?}");
        assert!(*versions.end() <= known.max, "no layout for {name}");

        let fields_of = |suffix: &str, version| {
            let structure = format!("{name}{suffix}");
            let path = directory.join(format!("{}.rs", snake_case(&structure)));
            fields(
                &fs::read_to_string(path).unwrap(),
                &structure,
                version,
                version.clamp(known.min, known.max),
            )
        };
        let layouts = versions.map(|version| Layout {
            version,
            is_stream: false,
            fields: fields_of("Request", version),
            response: fields_of("Response", version),
        });
        let layouts = layouts.collect();
        calls.push(Call {
            name,
            protocol: Protocol::Kafka(key as i16),
            layouts,
        });
    }
    calls
}

/// Where cargo has unpacked the messages of the crate.
fn source_directory() -> PathBuf {
    let lock = include_str!("../../../Cargo.lock");
    let version = between(lock, "name = \"kafka-protocol\"\nversion = \"", "\"");
    let home = env::var_os("CARGO_HOME")
        .map_or_else(|| env::home_dir().unwrap().join(".cargo"), PathBuf::from);

    let registries = fs::read_dir(home.join("registry/src")).unwrap();
    registries
        .map(|registry| registry.unwrap().path())
        .map(|registry| registry.join(format!("kafka-protocol-{version}/src/messages")))
        .find(|directory| directory.is_dir())
        .expect("the source of kafka-protocol is in CARGO_HOME")
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text
        .split_once(start)
        .unwrap_or_else(|| panic!("{start:?} is missing"));
    rest.split_once(end).unwrap().0
}

/// Parses `3`, `3-13` or `none`.
fn parse_versions(text: &str) -> Option<RangeInclusive<i16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// The fields that a structure has in a version, except tagged ones, which the node skips. `nearest` is the closest
/// version that the crate has.
fn fields(source: &str, structure: &str, version: i16, nearest: i16) -> Vec<Field> {
    let definition = between(source, &format!("pub struct {structure} {{"), "\n}");
    let decoder = between(source, &format!("Decodable for {structure} {{"), "\n}");

    let mut declarations = Vec::new();
    for text in definition.split("/// Supported API versions: ").skip(1) {
        let versions = parse_versions(text.lines().next().unwrap());
        let declaration = between(text, "pub ", ",");
        let (name, _) = declaration.split_once(':').unwrap();

        let is_tagged = decoder.contains(&format!("let mut {name} ="));
        let is_later = LATER_FIELDS
            .iter()
            .any(|&(owner, field, first)| owner == structure && field == name && version < first);
        let exists = versions.is_some_and(|versions| versions.contains(&nearest));
        if exists && !is_tagged && !is_later {
            declarations.push(declaration);
        }
    }
    for (owner, only_version, position, declaration) in REMOVED_FIELDS {
        if owner == structure && version == only_version {
            declarations.insert(position, declaration);
        }
    }

    let fields = declarations.into_iter().map(|declaration| {
        let (name, rust_type) = declaration.split_once(": ").unwrap();
        let item_type = rust_type.trim_end_matches('>').rsplit(['<', ':']).next();
        let kind = match item_type.unwrap() {
            "bool" | "i8" => Kind::Fixed(1),
            "i16" | "u16" => Kind::Fixed(2),
            "i32" | "BrokerId" => Kind::Fixed(4),
            "i64" | "f64" | "ProducerId" => Kind::Fixed(8),
            "Uuid" => Kind::Uuid,
            "StrBytes" | "TopicName" | "GroupId" | "TransactionalId" => Kind::Text,
            "Bytes" => Kind::Bytes,
            inner => Kind::Message(fields(source, inner, version, nearest)),
        };
        Field {
            name: name.to_owned(),
            kind,
            is_list: rust_type.contains("Vec<"),
            // A nullable string may be required in other versions.
            is_optional: rust_type.starts_with("Option<") && !name.ends_with("metadata"),
            number: 0,
            oneof: None,
        }
    });
    fields.collect()
}

/// Encodes a request with its length and header. As an attacker would, it appends zeros until the node accepts `items`.
pub fn encode(key: i16, layout: &Layout, message: &Value, items: usize) -> Bytes {
    let key = ApiKey::try_from(key).unwrap();
    let mut encoder = Encoder {
        bytes: Vec::new(),
        is_flexible: key.request_header_version(layout.version) >= 2,
    };
    encoder.tags();
    encoder.message(&layout.fields, message);

    let bytes_per_item = if key == ApiKey::Produce { 20 } else { 3 };
    // One byte belongs to the header.
    let min_length = 1 + bytes_per_item * items.saturating_sub(BASE_ITEMS);
    let padding = min_length.saturating_sub(encoder.bytes.len());
    encoder.bytes.put_bytes(0, padding);
    frame(key, layout.version, &encoder.bytes)
}

fn frame(key: ApiKey, version: i16, body: &[u8]) -> Bytes {
    let mut frame = Vec::new();
    frame.put_u32(10 + body.len() as u32);
    frame.put_i16(key as i16);
    frame.put_i16(version);
    // The correlation id and an empty client id.
    frame.put_bytes(0, 6);
    frame.put_slice(body);
    frame.into()
}

struct Encoder {
    bytes: Vec<u8>,
    is_flexible: bool,
}

impl Encoder {
    fn tags(&mut self) {
        if self.is_flexible {
            self.bytes.put_u8(0);
        }
    }

    /// Writes a length, or -1 for null. `width` is its size in versions that are not flexible.
    fn length(&mut self, length: i64, width: usize) {
        if self.is_flexible {
            encode_varint((length + 1) as u64, &mut self.bytes);
        } else {
            self.bytes.put_int(length, width);
        }
    }

    fn message(&mut self, fields: &[Field], message: &Value) {
        let Value::Message(values) = message else {
            panic!("the value is not a message");
        };
        for (field, value) in fields.iter().zip(values) {
            self.value(field, value);
        }
        self.tags();
    }

    fn value(&mut self, field: &Field, value: &Value) {
        match (&field.kind, value) {
            (_, Value::List(items)) => {
                self.length(items.len() as i64, 4);
                items.iter().for_each(|item| self.value(field, item));
            }
            (_, Value::Repeated(item, count)) => {
                self.length(*count as i64, 4);
                let start = self.bytes.len();
                self.value(field, item);
                let others = self.bytes[start..].repeat(count - 1);
                self.bytes.put_slice(&others);
            }
            (Kind::Fixed(width), Value::Number(number)) => self.bytes.put_int(*number, *width),
            (Kind::Uuid, Value::Data(data)) => self.bytes.put_slice(data),
            (kind, Value::Data(data)) => {
                let width = if matches!(kind, Kind::Text) { 2 } else { 4 };
                self.length(data.len() as i64, width);
                self.bytes.put_slice(data);
            }
            (Kind::Text, Value::Absent) => self.length(-1, 2),
            (Kind::Message(_), Value::Absent) => self.bytes.put_i8(-1),
            (Kind::Message(fields), _) => {
                if field.is_optional && !field.is_list {
                    self.bytes.put_i8(1);
                }
                self.message(fields, value);
            }
            _ => panic!("the value does not fit {}", field.name),
        }
    }
}

/// Connects and logs in.
pub async fn connect(endpoint: &Endpoint, caller: Caller) -> TcpStream {
    let mut stream = TcpStream::connect(endpoint.to_string()).await.unwrap();
    stream.set_nodelay(true).unwrap();

    if let Some(user) = caller.user() {
        call(&mut stream, ApiKey::SaslHandshake, 1, b"\0\x05PLAIN").await;
        let login = format!("\0{user}\0{user}");
        let body = [&(login.len() as u32).to_be_bytes(), login.as_bytes()].concat();
        let mut response = call(&mut stream, ApiKey::SaslAuthenticate, 0, &body).await;
        assert_eq!(response.get_i16(), 0, "{user} cannot log in");
    }
    stream
}

/// Sends a request in a version that is not flexible, and returns the body of the response.
pub async fn call(stream: &mut TcpStream, key: ApiKey, version: i16, body: &[u8]) -> Bytes {
    stream.write_all(&frame(key, version, body)).await.unwrap();

    let mut response = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut response).await.unwrap();
    Bytes::from(response).slice(4..)
}

/// Sends a request in a flexible version, and fails with the error code that follows the throttle time in the response.
pub async fn call_flexible<R: Request>(
    stream: &mut TcpStream,
    version: i16,
    request: &R,
) -> Result<(), i16> {
    // Both headers end with an empty list of tagged fields.
    let mut body = vec![0];
    request.encode(&mut body, version).unwrap();
    let response = call(stream, ApiKey::try_from(R::KEY).unwrap(), version, &body).await;
    match response.slice(5..).get_i16() {
        0 => Ok(()),
        code => Err(code),
    }
}

/// Opens a share session without partitions. Only a request in a session can have acknowledgments.
async fn open_share_session(stream: &mut TcpStream) {
    let request = ShareFetchRequest::default()
        .with_group_id(Some(GroupId(QUEUE.into())))
        .with_member_id(Some(MEMBER.into()));
    call_flexible(stream, 1, &request).await.unwrap();
}

/// The node answers a malformed request by closing the connection, which fails the exchange.
pub async fn prepare(endpoint: &Endpoint, caller: Caller, key: i16, request: Bytes) -> Exchange {
    let mut stream = connect(endpoint, caller).await;
    let key = ApiKey::try_from(key).unwrap();
    if caller == Caller::Tenant && matches!(key, ApiKey::ShareFetch | ApiKey::ShareAcknowledge) {
        open_share_session(&mut stream).await;
    }

    let mut response = Response::reserve();
    Box::pin(async move {
        match exchange(&mut stream, &request, &mut response.body).await {
            Ok(()) => Ok(response),
            Err(error) => Err(format!("the connection was closed: {error}")),
        }
    })
}

async fn exchange(
    stream: &mut TcpStream,
    request: &[u8],
    received: &mut Vec<u8>,
) -> io::Result<()> {
    stream.write_all(request).await?;

    let length = stream.read_u32().await? as usize;
    while received.len() < length {
        if stream.read_buf(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// The names of all error codes in a response.
pub fn errors(key: i16, layout: &Layout, response: &Response) -> BTreeSet<String> {
    let key = ApiKey::try_from(key).unwrap();
    let mut decoder = ErrorDecoder {
        bytes: &response.body[4..],
        is_flexible: key.request_header_version(layout.version) >= 2,
        codes: BTreeSet::new(),
    };
    if key.response_header_version(layout.version) >= 1 {
        decoder.tags();
    }
    decoder.message(&layout.response);
    assert!(
        decoder.bytes.is_empty(),
        "the response of {key:?} is longer than its layout"
    );

    let errors = decoder
        .codes
        .into_iter()
        .filter_map(ResponseError::try_from_code);
    errors.map(|error| format!("{error:?}")).collect()
}

/// Skips over a response, and collects its error codes.
struct ErrorDecoder<'a> {
    bytes: &'a [u8],
    is_flexible: bool,
    codes: BTreeSet<i16>,
}

impl ErrorDecoder<'_> {
    fn varint(&mut self) -> usize {
        decode_varint(&mut self.bytes).unwrap() as usize
    }

    fn tags(&mut self) {
        if self.is_flexible {
            for _ in 0..self.varint() {
                let _tag = self.varint();
                let length = self.varint();
                self.bytes.advance(length);
            }
        }
    }

    /// Reads a length, which is 0 for null. `width` is its size in versions that are not flexible.
    fn length(&mut self, width: usize) -> usize {
        if self.is_flexible {
            self.varint().saturating_sub(1)
        } else {
            usize::try_from(self.bytes.get_int(width)).unwrap_or(0)
        }
    }

    fn message(&mut self, fields: &[Field]) {
        for field in fields {
            let count = if field.is_list { self.length(4) } else { 1 };
            for _ in 0..count {
                self.item(field);
            }
        }
        self.tags();
    }

    fn item(&mut self, field: &Field) {
        let length = match &field.kind {
            Kind::Fixed(2) if field.name.ends_with("error_code") => {
                self.codes.insert(self.bytes.get_i16());
                return;
            }
            Kind::Message(fields) => {
                let is_null = field.is_optional && !field.is_list && self.bytes.get_i8() < 0;
                if !is_null {
                    self.message(fields);
                }
                return;
            }
            Kind::Fixed(width) => *width,
            Kind::Uuid => 16,
            Kind::Text => self.length(2),
            Kind::Bytes => self.length(4),
            Kind::Varint => unreachable!("only Protobuf has such fields"),
        };
        self.bytes.advance(length);
    }
}
