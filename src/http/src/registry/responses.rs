//! The bodies of responses, and the memory that they take until they are sent.

use std::io::{self, Write};
use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use quorate_gateway::{Admission, Caller, MEMORY_TIMEOUT, overloaded};
use quorate_metadata::StoredSchema;
use quorate_net::{SharedPermit, spawn_metered};
use quorate_types::{
    ErrorCode, SchemaGuid, SchemaId, SchemaReference, SchemaType, SchemaVersion, SubjectName,
};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::timeout;

use crate::problem::Problem;
use crate::registry::errors::{self, TOO_LARGE, problem};

/// A response up to this size needs no reservation, and is encoded on the request's own thread.
const SMALL_RESPONSE_BYTES: usize = 16 << 10;
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// A schema, and possibly one of its versions.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SchemaBody {
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<SubjectName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<SchemaVersion>,
    id: SchemaId,
    guid: SchemaGuid,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema_type: Option<SchemaType>,
    #[serde(
        skip_serializing_if = "has_no_references",
        serialize_with = "serialize_references"
    )]
    references: Arc<StoredSchema>,
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "serialize_metadata"
    )]
    metadata: Option<Arc<str>>,
    pub(super) schema: Arc<str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    /// Our own addition, which keeps the command line from parsing the schema (SR-15).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    opaque: bool,
}

fn has_no_references(schema: &StoredSchema) -> bool {
    schema.content.references.is_empty()
}

fn serialize_references<S: serde::Serializer>(
    schema: &StoredSchema,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    <[SchemaReference]>::serialize(&schema.content.references, serializer)
}

fn serialize_metadata<S: serde::Serializer>(
    metadata: &Option<Arc<str>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let json = metadata
        .as_deref()
        .and_then(|text| serde_json::from_str::<&RawValue>(text).ok());
    json.serialize(serializer)
}

impl SchemaBody {
    /// This copies no text, so a listing takes little memory before it is encoded.
    pub(super) fn new(schema: &Arc<StoredSchema>) -> Self {
        let content = &schema.content;
        Self {
            subject: None,
            version: None,
            id: schema.id,
            guid: schema.guid,
            // Clients from before Protobuf was supported reject this field.
            schema_type: (content.schema_type != SchemaType::Avro).then_some(content.schema_type),
            references: Arc::clone(schema),
            metadata: content.metadata.clone(),
            schema: Arc::clone(&content.text),
            deleted: false,
            opaque: content.is_opaque,
        }
    }

    /// Leaves out the text and the metadata, which may be large.
    pub(super) fn without_text(self) -> Self {
        Self {
            metadata: None,
            schema: Arc::default(),
            ..self
        }
    }

    pub(super) fn in_version(
        self,
        subject: &SubjectName,
        version: SchemaVersion,
        is_deleted: bool,
    ) -> Self {
        Self {
            subject: Some(subject.clone()),
            version: Some(version),
            deleted: is_deleted,
            ..self
        }
    }
}

/// Counts bytes, and fails above a limit.
struct Counter {
    remaining: usize,
}

impl Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.remaining = self
            .remaining
            .checked_sub(bytes.len())
            .ok_or(io::ErrorKind::FileTooLarge)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encoded_size(value: &impl Serialize, limit: usize) -> Option<usize> {
    let mut counter = Counter { remaining: limit };
    serde_json::to_writer(&mut counter, value).ok()?;
    Some(limit - counter.remaining)
}

fn encode(value: &impl Serialize, size: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size);
    serde_json::to_writer(&mut bytes, value).expect("the value has been encoded before");
    bytes
}

/// Keeps its reservation until the connection has written the last byte.
struct ResponseBody {
    bytes: Vec<u8>,
    _memory: Option<SharedPermit>,
}

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl IntoResponse for ResponseBody {
    fn into_response(self) -> Response {
        (
            [(CONTENT_TYPE, errors::CONTENT_TYPE)],
            Body::from(Bytes::from_owner(self)),
        )
            .into_response()
    }
}

/// Builds responses. A short request can ask for a large one, so that counts toward the caller's share of the port's memory.
pub(super) struct Responder<'a> {
    pub(super) admission: &'a Admission,
    pub(super) caller: &'a Caller,
}

impl Responder<'_> {
    pub(super) async fn json(
        self,
        value: impl Serialize + Send + 'static,
    ) -> Result<Response, Problem> {
        if let Some(size) = encoded_size(&value, SMALL_RESPONSE_BYTES) {
            let bytes = encode(&value, size);
            return Ok(ResponseBody {
                bytes,
                _memory: None,
            }
            .into_response());
        }

        let stopping = |_| Problem::new(ErrorCode::BrokerNotAvailable, "the node is shutting down");
        let measure = move || (encoded_size(&value, MAX_RESPONSE_BYTES), value);
        let (size, value) = self
            .caller
            .gateway()
            .record_work()
            .run(measure)
            .await
            .map_err(stopping)?;
        let size = size.ok_or_else(|| {
            problem(TOO_LARGE, "the response would be larger than 32 MiB; request parts of it with offset and limit")
        })?;

        let memory = self.reserve(size).await?;
        let bytes = spawn_metered(move || ResponseBody {
            bytes: encode(&value, size),
            _memory: memory,
        });
        Ok(bytes.await.map_err(stopping)?.into_response())
    }

    pub(super) async fn text(self, text: &str) -> Result<Response, Problem> {
        let memory = self.reserve(text.len()).await?;
        Ok(ResponseBody {
            bytes: text.into(),
            _memory: memory,
        }
        .into_response())
    }

    async fn reserve(&self, size: usize) -> Result<Option<SharedPermit>, Problem> {
        if size <= SMALL_RESPONSE_BYTES {
            return Ok(None);
        }

        let tenant = self.caller.tenant();
        match timeout(
            MEMORY_TIMEOUT,
            self.admission.request_bytes().acquire(&tenant, size),
        )
        .await
        {
            Ok(permit) => Ok(Some(permit)),
            Err(_) => Err(overloaded(
                "the response was not sent",
                "this node has no memory for it",
            )
            .into()),
        }
    }
}
