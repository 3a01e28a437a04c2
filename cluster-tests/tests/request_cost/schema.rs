//! Callers, requests and responses, in terms that fit both protocols.

use bytes::Bytes;
use futures::future::BoxFuture;

/// Sends a request on an open connection. It returns the response, or why the request was not understood.
pub type Exchange = BoxFuture<'static, Result<Response, String>>;

pub struct Response {
    pub body: Vec<u8>,
    /// The name of a gRPC status other than `Ok`.
    pub status: Option<String>,
}

impl Response {
    /// Reserves memory before a measurement begins, so that the client's copy of the response does not count.
    pub fn reserve() -> Self {
        Self {
            body: Vec::with_capacity(128 << 20),
            status: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    Anonymous,
    /// A user without ACLs.
    Guest,
    /// A user with all permissions on names with its prefix.
    Tenant,
}

impl Caller {
    pub const ALL: [Self; 3] = [Self::Anonymous, Self::Guest, Self::Tenant];

    /// The user's name, which is also its password.
    pub fn user(self) -> Option<&'static str> {
        match self {
            Self::Anonymous => None,
            Self::Guest => Some("guest"),
            Self::Tenant => Some("tenant"),
        }
    }
}

/// A Kafka API or a gRPC method.
pub struct Call {
    /// Such as `Fetch` or `quorate.v1.Consumer/Fetch`.
    pub name: String,
    pub protocol: Protocol,
    /// From the oldest version to the newest. A gRPC method has one.
    pub layouts: Vec<Layout>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// With the API key.
    Kafka(i16),
    Grpc,
}

pub struct Layout {
    pub version: i16,
    /// Whether the client can send several messages in one call.
    pub is_stream: bool,
    pub fields: Vec<Field>,
    pub response: Vec<Field>,
}

pub struct Field {
    pub name: String,
    /// The type of the field, or of its items.
    pub kind: Kind,
    pub is_list: bool,
    pub is_optional: bool,
    /// Protobuf's field number.
    pub number: u32,
    /// The index of the Protobuf `oneof` that the field belongs to.
    pub oneof: Option<i32>,
}

pub enum Kind {
    /// A number or a boolean of this many bytes.
    Fixed(usize),
    Varint,
    Uuid,
    Text,
    Bytes,
    Message(Vec<Field>),
}

#[derive(Clone)]
pub enum Value {
    /// Null on the Kafka port.
    Absent,
    Number(i64),
    Data(Bytes),
    List(Vec<Value>),
    /// A list that has one item this many times.
    Repeated(Box<Value>, usize),
    /// One value for each field.
    Message(Vec<Value>),
}

impl Value {
    pub fn text(text: impl Into<String>) -> Self {
        Self::Data(text.into().into())
    }

    /// The number of items in all lists.
    pub fn items(&self) -> usize {
        match self {
            Self::Absent | Self::Number(_) | Self::Data(_) => 0,
            Self::List(items) => items.len() + items.iter().map(Self::items).sum::<usize>(),
            Self::Repeated(item, count) => count * (1 + item.items()),
            Self::Message(values) => values.iter().map(Self::items).sum(),
        }
    }
}
