//! The layouts of gRPC requests from the descriptor sets, their encoding, and a client.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BufMut, Bytes};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, encode_key, encode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};
use quorate_types::Endpoint;
use tokio::net::TcpStream;
use tonic::{Code, Status};

use crate::schema::{Call, Caller, Exchange, Field, Kind, Layout, Protocol, Response, Value};

/// Message types by their full names.
type Messages<'a> = BTreeMap<String, &'a DescriptorProto>;

/// Every method of the port for clients.
pub fn calls() -> Vec<Call> {
    let sets = [
        quorate_proto::v1::FILE_DESCRIPTOR_SET,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    ];
    let files: Vec<FileDescriptorProto> = sets
        .into_iter()
        .flat_map(|set| FileDescriptorSet::decode(set).unwrap().file)
        .collect();

    let mut messages = Messages::new();
    for file in &files {
        add_messages(
            &mut messages,
            &format!(".{}", file.package()),
            &file.message_type,
        );
    }

    let mut calls = Vec::new();
    for file in &files {
        for service in &file.service {
            calls.extend(service.method.iter().map(|method| Call {
                name: format!("{}.{}/{}", file.package(), service.name(), method.name()),
                protocol: Protocol::Grpc,
                layouts: vec![Layout {
                    version: 1,
                    is_stream: method.client_streaming(),
                    fields: fields(&messages, method.input_type()),
                    response: fields(&messages, method.output_type()),
                }],
            }));
        }
    }
    calls
}

fn add_messages<'a>(messages: &mut Messages<'a>, scope: &str, descriptors: &'a [DescriptorProto]) {
    for descriptor in descriptors {
        let name = format!("{scope}.{}", descriptor.name());
        add_messages(messages, &name, &descriptor.nested_type);
        messages.insert(name, descriptor);
    }
}

/// The fields of a message. A map is a list of messages with a key and a value.
fn fields(messages: &Messages<'_>, name: &str) -> Vec<Field> {
    let fields = messages[name].field.iter().map(|field| Field {
        name: field.name().to_owned(),
        kind: match field.r#type() {
            Type::String => Kind::Text,
            Type::Bytes => Kind::Bytes,
            Type::Message => Kind::Message(fields(messages, field.type_name())),
            Type::Double | Type::Fixed64 | Type::Sfixed64 => Kind::Fixed(8),
            Type::Float | Type::Fixed32 | Type::Sfixed32 => Kind::Fixed(4),
            _ => Kind::Varint,
        },
        is_list: field.label() == Label::Repeated,
        is_optional: field.proto3_optional(),
        number: field.number() as u32,
        // An optional field is described as a `oneof` of its own.
        oneof: if field.proto3_optional() {
            None
        } else {
            field.oneof_index
        },
    });
    fields.collect()
}

/// Encodes the body of a call.
pub fn encode(layout: &Layout, messages: &[Value]) -> Bytes {
    let mut body = Vec::new();
    for message in messages {
        let bytes = encode_message(&layout.fields, message);
        body.put_u8(0);
        body.put_u32(bytes.len() as u32);
        body.put_slice(&bytes);
    }
    body.into()
}

fn encode_message(fields: &[Field], message: &Value) -> Vec<u8> {
    let Value::Message(values) = message else {
        panic!("the value is not a message");
    };

    let mut bytes = Vec::new();
    for (field, value) in fields.iter().zip(values) {
        encode_value(field, value, &mut bytes);
    }
    bytes
}

fn encode_value(field: &Field, value: &Value, bytes: &mut Vec<u8>) {
    match (&field.kind, value) {
        (_, Value::Absent) => {}
        (_, Value::List(items)) => items
            .iter()
            .for_each(|item| encode_value(field, item, bytes)),
        (_, Value::Repeated(item, count)) => {
            let mut encoded = Vec::new();
            encode_value(field, item, &mut encoded);
            bytes.put_slice(&encoded.repeat(*count));
        }
        (Kind::Fixed(width), Value::Number(number)) => {
            let wire_type = match width {
                4 => WireType::ThirtyTwoBit,
                _ => WireType::SixtyFourBit,
            };
            encode_key(field.number, wire_type, bytes);
            bytes.put_int_le(*number, *width);
        }
        (_, Value::Number(number)) => {
            encode_key(field.number, WireType::Varint, bytes);
            encode_varint(*number as u64, bytes);
        }
        (_, Value::Data(data)) => encode_delimited(field, data, bytes),
        (Kind::Message(fields), _) => {
            encode_delimited(field, &encode_message(fields, value), bytes)
        }
        _ => panic!("the value does not fit {}", field.name),
    }
}

fn encode_delimited(field: &Field, content: &[u8], bytes: &mut Vec<u8>) {
    encode_key(field.number, WireType::LengthDelimited, bytes);
    encode_varint(content.len() as u64, bytes);
    bytes.put_slice(content);
}

/// The status of a failed call, and the names of the fields in which its messages report errors.
pub fn errors(layout: &Layout, response: &Response) -> BTreeSet<String> {
    let mut errors = BTreeSet::from_iter(response.status.clone());
    let mut body = &response.body[..];
    while !body.is_empty() {
        let _is_compressed = body.get_u8();
        let length = body.get_u32() as usize;
        let mut message = body.split_off(..length).unwrap();

        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message).unwrap();
            skip_field(wire_type, number, &mut message, DecodeContext::default()).unwrap();

            let field = layout.response.iter().find(|field| field.number == number);
            let name = &field.unwrap().name;
            if name.starts_with("error") || name.starts_with("refused") {
                errors.insert(name.clone());
            }
        }
    }
    errors
}

/// Uses plain HTTP/2, because a gRPC client would decode each response, and the allocator would count that.
pub async fn prepare(endpoint: &Endpoint, caller: Caller, method: &str, body: Bytes) -> Exchange {
    let stream = TcpStream::connect(endpoint.to_string()).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream))
        .await
        .unwrap();
    // The task ends when the sender is dropped.
    tokio::spawn(connection);

    let mut request = hyper::Request::post(format!("http://{endpoint}/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    if let Some(user) = caller.user() {
        let login = STANDARD.encode(format!("{user}:{user}"));
        request = request.header("authorization", format!("Basic {login}"));
    }
    let request = request.body(Full::new(body)).unwrap();

    let mut response = Response::reserve();
    Box::pin(async move {
        let status = exchange(sender, request, &mut response.body).await;
        let status = status.map_err(|error| format!("the call was aborted: {error:?}"))?;
        match status.code() {
            // A message that cannot be decoded gets `Internal`.
            Code::Internal | Code::Unknown | Code::Unimplemented | Code::Unauthenticated => {
                Err(format!("{:?}: {:.200}", status.code(), status.message()))
            }
            Code::Ok => Ok(response),
            code => {
                response.status = Some(format!("{code:?}"));
                Ok(response)
            }
        }
    })
}

async fn exchange(
    mut sender: SendRequest<Full<Bytes>>,
    request: hyper::Request<Full<Bytes>>,
    received: &mut Vec<u8>,
) -> hyper::Result<Status> {
    let is_endless = request.uri().path().contains("/Watch");
    let response = sender.send_request(request).await?;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Ok(status);
    }

    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        let frame = frame?;
        if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
            return Ok(status);
        }
        if is_endless {
            return Ok(Status::ok(""));
        }
        if let Some(data) = frame.data_ref() {
            received.extend_from_slice(data);
        }
    }
    Ok(Status::unknown("the response has no status"))
}
