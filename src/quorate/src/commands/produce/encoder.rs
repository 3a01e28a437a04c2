//! Turns the lines of `quorate produce` into records, and encodes their JSON with a schema if the flags or the line ask for it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorate_client::{Client, RegistryClient, RegistryError};
use quorate_schema::{Framed, Schema, Undecodable};
use quorate_types::{InvalidValue, RecordPart, SchemaId, SchemaKey};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::commands::produce::args::{InputFormat, ProduceArgs};
use crate::commands::produce::json_record::InputRecord;
use crate::commands::produce::record_input::{self, InputError, Line};
use crate::commands::schema::args::SubjectVersion;
use crate::commands::schema::lookup::registry_failure;
use crate::commands::schema::lookup::{self, RegisteredSchema};
use crate::failure::Failure;

const PARTS: [RecordPart; 2] = [RecordPart::Key, RecordPart::Value];
/// The cache of the schemas that lines name is emptied when it has this many.
const MAX_CACHED: usize = 256;

/// The fields in which `consume --format json` prints a decoded key or value.
struct DecodedFields {
    json: String,
    id: Option<SchemaId>,
    message: Option<String>,
    /// Whether the line also has the raw bytes.
    has_bytes: bool,
}

/// What the flags say about the keys or the values.
#[derive(Default)]
struct PartOptions<'a> {
    schema: Option<(SchemaId, Arc<Schema>)>,
    message: Option<&'a str>,
}

pub(crate) struct Encoder<'a> {
    args: &'a ProduceArgs,
    registry: RegistryClient,
    /// In the order of [`PARTS`].
    options: [PartOptions<'a>; 2],
    /// Each schema that a line has named, or the reason why it is not available.
    schemas: HashMap<SchemaId, Result<Arc<Schema>, String>>,
}

impl<'a> Encoder<'a> {
    /// Fetches the schemas that the flags name.
    pub(super) async fn new(client: &Client, args: &'a ProduceArgs) -> Result<Self, Failure> {
        let registry = RegistryClient::for_cluster(client);
        let flags = [
            (&args.key_schema, &args.key_message),
            (&args.value_schema, &args.message),
        ];

        let mut options = <[PartOptions<'a>; 2]>::default();
        for ((part, (flag, message)), options) in PARTS.into_iter().zip(flags).zip(&mut options) {
            let Some(flag) = flag else { continue };
            let part = part.name();
            let what = format!("cannot encode the {part}s for {}", args.topic);
            let name = match flag.as_deref().unwrap_or_default() {
                version if version.is_empty() || version.starts_with(':') => {
                    format!("{}-{part}{version}", args.topic)
                }
                name => name.to_owned(),
            };
            let SubjectVersion { subject, version } = name.parse().map_err(|reason| {
                Failure::usage(format!("the value of --{part}-schema is invalid"), reason)
            })?;

            let to_failure = |error| registry_failure(&what, &error);
            let schema = lookup::by_version(&registry, &subject, version).await;
            let schema = schema.map_err(to_failure)?;
            let parsed = lookup::parse(&registry, &schema)
                .await
                .map_err(to_failure)?;
            let parsed = parsed.ok_or_else(|| Failure::new(&what, unparsable(&schema)))?;
            *options = PartOptions {
                schema: Some((schema.id, Arc::new(parsed))),
                message: message.as_deref(),
            };
        }

        Ok(Self {
            args,
            registry,
            options,
            schemas: HashMap::new(),
        })
    }

    pub(crate) async fn record(&mut self, line: Line) -> Result<InputRecord, InputError> {
        let mut line = line?;
        let fields = match self.args.input_format {
            InputFormat::Json => take_decoded_fields(&mut line)?,
            InputFormat::Text => [None, None],
        };
        let mut record = record_input::decode(self.args, Ok(line))?;

        for (index, fields) in fields.into_iter().enumerate() {
            let part = PARTS[index];
            if let Some(fields) = &fields
                && fields.has_bytes
                && self.options[index].schema.is_none()
            {
                // Without a flag, the raw bytes are written, so that a copy is exact.
                self.check_unedited(&record, part, fields).await?;
                continue;
            }

            let bytes = match part {
                RecordPart::Key => &mut record.key,
                RecordPart::Value => &mut record.value,
            };
            let name = part.name();
            let json = match (&fields, &bytes) {
                (Some(fields), _) => &fields.json,
                (None, Some(bytes)) if self.options[index].schema.is_some() => {
                    str::from_utf8(bytes).map_err(|_| {
                        malformed(format!("the {name} is not JSON, but binary data"))
                    })?
                }
                (None, _) => continue,
            };

            let line_id = fields.as_ref().and_then(|fields| fields.id);
            let (id, schema) = match (self.options[index].schema.clone(), line_id) {
                (Some(schema), _) => schema,
                (None, Some(id)) => (id, self.schema(id).await?),
                (None, None) => {
                    let reason = format!("{name}_json needs {name}_schema_id or --{name}-schema");
                    return Err(malformed(reason));
                }
            };
            let line_message = fields.as_ref().and_then(|fields| fields.message.as_deref());
            let encoded = schema.encode(id, json, self.options[index].message.or(line_message));
            let encoded = encoded.map_err(|error| {
                malformed(format!("the {name} does not match schema {id}: {error}"))
            })?;

            *bytes = Some(encoded.into());
            // This header would take precedence over the new prefix (SR-16).
            record
                .headers
                .retain(|header| header.key != part.schema_header());
        }
        Ok(record)
    }

    /// Refuses a line whose JSON differs from its raw bytes, because either may have been edited. If this cluster cannot decode
    /// the bytes, the line counts as a copy from another one.
    async fn check_unedited(
        &mut self,
        record: &InputRecord,
        part: RecordPart,
        fields: &DecodedFields,
    ) -> Result<(), InputError> {
        let bytes = match part {
            RecordPart::Key => record.key.as_deref(),
            RecordPart::Value => record.value.as_deref(),
        };
        let mut headers = record.headers.iter();
        let header = headers.rfind(|header| header.key == part.schema_header());
        let header = header.and_then(|header| header.value.as_deref());
        let framed = bytes.and_then(|bytes| Framed::parse(bytes, header));
        let (Some(id), Some(framed)) = (fields.id, framed) else {
            return Ok(());
        };

        if let Ok(schema) = self.schema(id).await
            && let Ok(json) = schema.decode(&framed)
            && json != fields.json
            && let Ok(original) = quorate_types::parse_json(json.as_bytes())
            && let Ok(edited) = quorate_types::parse_json(fields.json.as_bytes())
            && !is_same_json(&original, &edited)
        {
            let name = part.name();
            return Err(malformed(format!(
                "{name}_json differs from the raw bytes of the {name}; to write {name}_json, remove {name} or {name}_base64 \
                 from the line, and to write the bytes, remove {name}_json"
            )));
        }
        Ok(())
    }

    async fn schema(&mut self, id: SchemaId) -> Result<Arc<Schema>, InputError> {
        if !self.schemas.contains_key(&id) {
            if self.schemas.len() == MAX_CACHED {
                self.schemas.clear();
            }
            let schema = self.fetch_schema(id).await;
            self.schemas.insert(id, schema);
        }
        self.schemas[&id].clone().map_err(malformed)
    }

    async fn fetch_schema(&self, id: SchemaId) -> Result<Arc<Schema>, String> {
        let describe = |error: RegistryError| format!("cannot look up schema {id}: {error}");
        let schema = lookup::by_key(&self.registry, SchemaKey::Id(id)).await;
        let schema = schema.map_err(describe)?;
        let parsed = lookup::parse(&self.registry, &schema).await;
        match parsed.map_err(describe)? {
            Some(parsed) => Ok(Arc::new(parsed)),
            None => Err(unparsable(&schema).to_string()),
        }
    }
}

/// Returns the decoded fields of a JSON line, and leaves a line that [`InputRecord`] accepts.
fn take_decoded_fields(line: &mut Vec<u8>) -> Result<[Option<DecodedFields>; 2], InvalidValue> {
    let mut fields = [None, None];
    if memchr::memmem::find(line, b"_json\"").is_none() {
        return Ok(fields);
    }
    // The record's own parser explains a malformed line.
    let Ok(mut object) = serde_json::from_slice::<BTreeMap<String, &RawValue>>(line) else {
        return Ok(fields);
    };

    for (index, part) in PARTS.into_iter().enumerate() {
        let name = part.name();
        let has_bytes = object.contains_key(name) || object.contains_key(&format!("{name}_base64"));
        let Some(json) = object.get(&format!("{name}_json")) else {
            continue;
        };

        fields[index] = Some(DecodedFields {
            json: json.get().to_owned(),
            id: field(&object, &format!("{name}_schema_id"), "a schema's ID")?,
            message: field(&object, &format!("{name}_message"), "a string")?,
            has_bytes,
        });
        if !has_bytes {
            object.insert(name.to_owned(), RawValue::NULL);
        }
    }

    if fields.iter().flatten().any(|fields| !fields.has_bytes) {
        *line = serde_json::to_vec(&object).expect("the keys are strings");
    }
    Ok(fields)
}

/// Whether two values are equal, apart from the way in which a tool such as `jq` may write numbers (`1` for `1.0`).
fn is_same_json(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) if left.is_f64() || right.is_f64() => {
            left.as_f64() == right.as_f64()
        }
        (Value::Array(left), Value::Array(right)) => {
            let mut pairs = left.iter().zip(right);
            left.len() == right.len() && pairs.all(|(left, right)| is_same_json(left, right))
        }
        (Value::Object(left), Value::Object(right)) => {
            let is_in_right = |(name, left): (&String, &Value)| {
                right
                    .get(name)
                    .is_some_and(|right| is_same_json(left, right))
            };
            left.len() == right.len() && left.iter().all(is_in_right)
        }
        _ => left == right,
    }
}

fn field<'a, T: Deserialize<'a>>(
    object: &BTreeMap<String, &'a RawValue>,
    name: &str,
    expected: &str,
) -> Result<Option<T>, InvalidValue> {
    let json = object.get(name).map_or("null", |json| json.get());
    serde_json::from_str(json).map_err(|_| format!("{name} must be {expected}").into())
}

fn malformed(reason: String) -> InputError {
    InputError::Malformed(reason.into())
}

fn unparsable(schema: &RegisteredSchema) -> Undecodable {
    Undecodable::InvalidSchema(SchemaKey::Id(schema.id))
}
