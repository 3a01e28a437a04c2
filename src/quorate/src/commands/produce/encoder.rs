//! Turns the lines of `quorate produce` into records, and encodes their JSON with a schema if the flags or the line ask for it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quorate_client::{Client, RegistryClient, RegistryError};
use quorate_schema::{Schema, Undecodable};
use quorate_types::{InvalidValue, RecordPart, SchemaId, SchemaKey};
use serde::Deserialize;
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
    schemas: HashMap<SchemaId, Arc<Schema>>,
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
            InputFormat::Json => self.take_decoded_fields(&mut line)?,
            InputFormat::Text => [None, None],
        };
        let mut record = record_input::decode(self.args, Ok(line))?;

        for (index, fields) in fields.into_iter().enumerate() {
            let part = PARTS[index];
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

    /// Returns the fields of a JSON line that must be encoded, and leaves a line that [`InputRecord`] accepts. Without a flag,
    /// raw bytes take precedence, so that a copy is exact.
    fn take_decoded_fields(
        &self,
        line: &mut Vec<u8>,
    ) -> Result<[Option<DecodedFields>; 2], InvalidValue> {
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
            let has_bytes =
                object.contains_key(name) || object.contains_key(&format!("{name}_base64"));
            let Some(json) = object.get(&format!("{name}_json")) else {
                continue;
            };
            if has_bytes && self.options[index].schema.is_none() {
                continue;
            }

            fields[index] = Some(DecodedFields {
                json: json.get().to_owned(),
                id: field(&object, &format!("{name}_schema_id"), "a schema's ID")?,
                message: field(&object, &format!("{name}_message"), "a string")?,
            });
            if !has_bytes {
                object.insert(name.to_owned(), RawValue::NULL);
            }
        }

        if fields.iter().any(Option::is_some) {
            *line = serde_json::to_vec(&object).expect("the keys are strings");
        }
        Ok(fields)
    }

    async fn schema(&mut self, id: SchemaId) -> Result<Arc<Schema>, InputError> {
        if let Some(schema) = self.schemas.get(&id) {
            return Ok(Arc::clone(schema));
        }

        let to_error =
            |error: RegistryError| malformed(format!("cannot look up schema {id}: {error}"));
        let schema = lookup::by_key(&self.registry, SchemaKey::Id(id)).await;
        let schema = schema.map_err(to_error)?;
        let parsed = lookup::parse(&self.registry, &schema)
            .await
            .map_err(to_error)?;
        let parsed = Arc::new(parsed.ok_or_else(|| malformed(unparsable(&schema).to_string()))?);

        if self.schemas.len() == MAX_CACHED {
            self.schemas.clear();
        }
        self.schemas.insert(id, Arc::clone(&parsed));
        Ok(parsed)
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
