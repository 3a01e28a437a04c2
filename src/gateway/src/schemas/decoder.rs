//! Turns keys and values that name a schema into JSON, for the console and the HTTP API (SR-17).

use std::collections::HashMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::Schemas;
use quorate_record::Record;
use quorate_schema::{DecodedPart, Framed, Schema, Undecodable};
use quorate_types::{RecordPart, SchemaId, SchemaKey, Timestamp};
use tokio::time::timeout;

use crate::caller::{Caller, Registry};
use crate::schemas::permissions::may_read_any;

/// The age, in milliseconds, up to which a record with an unknown schema makes its reader wait for a newer image. Without
/// this limit, every fetch of a topic whose schemas are in another registry would wait.
const MAX_IMAGE_LAG_MS: i64 = 10_000;
/// How long a reader waits for a newer image. Reading must not depend on the quorum.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum size of `key_json` and of `value_json`.
const MAX_FIELD_BYTES: usize = 4 << 20;

/// Decodes records with the schemas that a caller may read, as this node knew them when the decoder was created.
pub struct RecordDecoder {
    caller: Caller,
    schemas: Schemas,
    /// Whether the caller may read each schema that records have named so far.
    permissions: HashMap<SchemaId, bool>,
}

impl Registry<'_> {
    /// Creates a decoder. Create it after the records were read and [`Self::await_schemas`] has returned.
    pub fn decoder(self) -> RecordDecoder {
        RecordDecoder {
            caller: self.caller.clone(),
            schemas: self.local(),
            permissions: HashMap::new(),
        }
    }

    /// Brings this node's image up to date if it lacks a schema that these records name, which may have been registered through
    /// another node a moment ago. Returns whether any of them names a schema that the image then has.
    pub async fn await_schemas(self, records: impl IntoIterator<Item = &Record> + Clone) -> bool {
        let schemas = self.local();
        let mut has_schema = false;
        let mut is_stale = false;
        for record in records.clone() {
            has_schema |= schema_keys(record).any(|key| schemas.get(key).is_some());
            is_stale = is_stale || may_name_new_schema(&schemas, record);
        }
        if !is_stale {
            return has_schema;
        }

        // Binary records can look as if they named a schema, so readers share a confirmation that is rate-limited.
        let confirmation = self.gateway.confirm_permissions(None);
        let _unconfirmed = timeout(CONFIRMATION_TIMEOUT, confirmation).await;
        let schemas = self.local();
        let mut keys = records.into_iter().flat_map(schema_keys);
        keys.any(|key| schemas.get(key).is_some())
    }
}

/// Whether a record names a schema that the image lacks, and is so recent that the image may just be behind.
fn may_name_new_schema(schemas: &Schemas, record: &Record) -> bool {
    schema_keys(record).any(|key| schemas.get(key).is_none())
        && record.timestamp.millis() > Timestamp::now().millis() - MAX_IMAGE_LAG_MS
}

fn schema_keys(record: &Record) -> impl Iterator<Item = SchemaKey> {
    let parts = [RecordPart::Key, RecordPart::Value].into_iter();
    parts.filter_map(|part| schema_key(record, part))
}

fn schema_key(record: &Record, part: RecordPart) -> Option<SchemaKey> {
    Some(Framed::parse(record.part(part)?, record.schema_header(part).as_deref())?.key)
}

impl RecordDecoder {
    /// Decodes a record's key or value. Returns `None` if it is null or names no schema. This blocks, so call it on
    /// [`Gateway::record_work`](crate::Gateway::record_work), and bound the total size of the results: each can be 64 times as
    /// large as its record, plus 64 KiB.
    pub fn decode(
        &mut self,
        record: &Record,
        part: RecordPart,
    ) -> Option<Result<DecodedPart, Undecodable>> {
        let header = record.schema_header(part);
        let framed = Framed::parse(record.part(part)?, header.as_deref())?;
        Some(
            self.schema(framed.key)
                .and_then(|(id, schema)| DecodedPart::new(id, &schema, &framed)),
        )
    }

    /// Whether [`Registry::await_schemas`] and a new decoder might find a schema of this record that this one lacks.
    pub fn may_be_stale(&self, record: &Record) -> bool {
        may_name_new_schema(&self.schemas, record)
    }

    /// The fields that a record's JSON object gets for the parts that can be decoded, each after a comma, such as
    /// `,"value_schema_id":1,"value_json":{"total":5}`. A part with more than 4 MiB of JSON gets none. The value's fields come
    /// first. This blocks.
    pub fn json_fields(&mut self, record: &Record) -> String {
        let mut fields = String::new();
        for part in [RecordPart::Value, RecordPart::Key] {
            if let Some(Ok(DecodedPart { id, message, json })) = self.decode(record, part)
                && json.len() <= MAX_FIELD_BYTES
            {
                // Writing to a string cannot fail.
                let name = part.name();
                let _ = write!(fields, r#","{name}_schema_id":{id},"{name}_json":{json}"#);
                if let Some(message) = message {
                    let message = serde_json::Value::from(message);
                    let _ = write!(fields, r#","{name}_message":{message}"#);
                }
            }
        }
        fields
    }

    fn schema(&mut self, key: SchemaKey) -> Result<(SchemaId, Arc<Schema>), Undecodable> {
        let stored = self
            .schemas
            .get(key)
            .ok_or(Undecodable::UnknownSchema(key))?;
        let may_read = || may_read_any(&self.caller, &self.schemas, self.schemas.ids(key));
        if !*self.permissions.entry(stored.id).or_insert_with(may_read) {
            return Err(Undecodable::Denied(key));
        }

        let cache = self.caller.gateway.broker().schema_cache();
        let schema = cache.parse(&self.schemas, stored);
        Ok((
            stored.id,
            schema.map_err(|_| Undecodable::InvalidSchema(key))?,
        ))
    }
}
