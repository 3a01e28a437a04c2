//! Finds the records of a batch that a topic with schema validation rejects (SR-18).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_config::ValidationSubject;
use quorate_metadata::{Schemas, Topic};
use quorate_record::{Batch, CommonPrefix, CommonPrefixes, InvalidRecord, Record, RecordDefect};
use quorate_replication::ProduceError;
use quorate_schema::{Framed, InvalidSchema, Schema};
use quorate_types::{RecordPart, SchemaKey, SubjectName};

use crate::schemas::SchemaCache;

/// How long the payloads of one batch may be checked. Each record is bounded, but a batch can have millions.
const MAX_PAYLOAD_TIME: Duration = Duration::from_secs(5);
/// The largest key or value whose payload is checked, because the deadline cannot interrupt that.
const MAX_PAYLOAD_BYTES: usize = 8 << 20;

/// The rejected records of a batch.
pub(crate) struct Rejection {
    pub(crate) records: Vec<InvalidRecord>,
    /// The reason for the first of them.
    pub(crate) message: String,
}

/// Validates either the keys or the values of one batch.
struct PartValidator<'a> {
    part: RecordPart,
    /// `None` if any subject will do.
    subject: Option<SubjectName>,
    checks_payload: bool,
    schemas: &'a Schemas,
    cache: &'a SchemaCache,
    /// The schemas that have turned out to be registered for the topic.
    registered: HashSet<SchemaKey>,
    /// The last schema that was parsed. Holding on to all of them would defeat the limit of the cache.
    parsed: Option<(SchemaKey, Arc<Schema>)>,
}

fn validated_parts(topic: &Topic) -> impl Iterator<Item = RecordPart> {
    let keys = topic
        .settings
        .key_schema_validation
        .then_some(RecordPart::Key);
    let values = topic
        .settings
        .value_schema_validation
        .then_some(RecordPart::Value);
    keys.into_iter().chain(values)
}

/// The subject under which a schema must be registered, or `None` if any will do.
fn required_subject(topic: &Topic, part: RecordPart) -> Option<SubjectName> {
    match topic.settings.validation_subject {
        ValidationSubject::Topic => Some(SubjectName::for_topic(&topic.name, part)),
        ValidationSubject::Any => None,
    }
}

fn is_registered(schemas: &Schemas, subject: Option<&SubjectName>, key: SchemaKey) -> bool {
    let mut ids = schemas.ids(key);
    ids.any(|id| subject.is_none_or(|subject| schemas.versions_with(subject, id).next().is_some()))
}

/// Whether the prefixes of a batch show that the topic accepts it, so that its records need not be read again.
pub(crate) fn are_prefixes_enough(
    prefixes: CommonPrefixes,
    topic: &Topic,
    schemas: &Schemas,
) -> bool {
    let is_accepted = |part| match prefixes.of(part) {
        CommonPrefix::Absent => true,
        CommonPrefix::Same(prefix) => Framed::parse(&prefix, None).is_some_and(|framed| {
            is_registered(schemas, required_subject(topic, part).as_ref(), framed.key)
        }),
        CommonPrefix::Unknown => false,
    };
    !topic.settings.payload_validation && validated_parts(topic).all(is_accepted)
}

/// Finds up to `limit` records that the topic rejects. It blocks if the topic has `schema.validation.payload`.
///
/// # Errors
/// [`ProduceError::InvalidRecord`] if the records are larger than `max_bytes` when decompressed;
/// [`ProduceError::ValidationTimedOut`].
pub(crate) fn find_rejection(
    batch: &Batch,
    topic: &Topic,
    schemas: &Schemas,
    cache: &SchemaCache,
    max_bytes: usize,
    limit: usize,
) -> Result<Option<Rejection>, ProduceError> {
    let settings = &topic.settings;
    let mut validators: Vec<_> = validated_parts(topic)
        .map(|part| PartValidator::new(part, topic, schemas, cache))
        .collect();
    let deadline = settings
        .payload_validation
        .then(|| Instant::now() + MAX_PAYLOAD_TIME);

    let invalid =
        |error: quorate_record::BatchError| ProduceError::InvalidRecord(error.to_string());
    let mut rejection: Option<Rejection> = None;
    for (index, record) in (0..).zip(batch.iter(max_bytes).map_err(invalid)?) {
        if deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return rejection.map(Some).ok_or(ProduceError::ValidationTimedOut);
        }

        let record = record.map_err(invalid)?;
        let Some((defect, message)) = validators
            .iter_mut()
            .find_map(|validator| validator.check(&record).err())
        else {
            continue;
        };
        let rejection = rejection.get_or_insert(Rejection {
            records: Vec::new(),
            message,
        });
        rejection.records.push(InvalidRecord { index, defect });
        if rejection.records.len() == limit {
            break;
        }
    }
    Ok(rejection)
}

impl<'a> PartValidator<'a> {
    fn new(part: RecordPart, topic: &Topic, schemas: &'a Schemas, cache: &'a SchemaCache) -> Self {
        Self {
            part,
            subject: required_subject(topic, part),
            checks_payload: topic.settings.payload_validation,
            schemas,
            cache,
            registered: HashSet::new(),
            parsed: None,
        }
    }

    fn check(&mut self, record: &Record) -> Result<(), (RecordDefect, String)> {
        let Some(bytes) = record.part(self.part) else {
            return Ok(());
        };
        let part = self.part.name();
        let header = record.schema_header(self.part);
        let Some(framed) = Framed::parse(bytes, header.as_deref()) else {
            let message = format!(
                "a record's {part} names no schema, but the topic has confluent.{part}.schema.validation; write it \
                 with a serializer that uses the schema registry"
            );
            return Err((RecordDefect::NoSchema, message));
        };

        let key = framed.key;
        if !self.registered.contains(&key) {
            if !is_registered(self.schemas, self.subject.as_ref(), key) {
                let place = self
                    .subject
                    .as_ref()
                    .map_or(String::new(), |subject| format!(" under subject {subject}"));
                let message =
                    format!("a record's {part} names schema {key}, which is not registered{place}");
                return Err((RecordDefect::UnknownSchema, message));
            }
            self.registered.insert(key);
        }
        if !self.checks_payload {
            return Ok(());
        }

        let result = match self.schema(key) {
            Ok(_) if bytes.len() > MAX_PAYLOAD_BYTES => {
                Err("cannot be checked: it is larger than 8 MiB".to_owned())
            }
            Ok(schema) => schema
                .validate(&framed)
                .map_err(|error| format!("does not match schema {key}: {error}")),
            Err(error) => Err(format!("cannot be checked: {error}")),
        };
        result.map_err(|reason| {
            (
                RecordDefect::SchemaMismatch,
                format!("a record's {part} {reason}"),
            )
        })
    }

    fn schema(&mut self, key: SchemaKey) -> Result<&Schema, InvalidSchema> {
        let schema = match self.parsed.take() {
            Some((last_key, schema)) if last_key == key => schema,
            _ => {
                let stored = self.schemas.get(key).expect("the schema is registered");
                self.cache.parse(self.schemas, stored)?
            }
        };
        Ok(&self.parsed.insert((key, schema)).1)
    }
}
