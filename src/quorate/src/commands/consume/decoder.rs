//! Decodes the keys and values that name a schema, and applies `--where` to the result (SR-17).
//!
//! A record is shown raw only if the registry has given a reason. If the registry does not respond, the command fails.

use std::collections::{HashMap, HashSet};
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::{Bytes, RegistryClient, RegistryError};
use quorate_record::{Filter, Record};
use quorate_schema::{DecodedPart, Framed, Schema, Undecodable};
use quorate_types::{PartitionId, RecordPart, SchemaId, SchemaKey};

use crate::commands::schema::lookup::{self, registry_failure};
use crate::failure::Failure;
use crate::output::{self, counted};

/// A cache is emptied when it has this many entries.
const MAX_CACHED: usize = 1_024;
/// The cache of schemas is also emptied when they take this much memory.
const MAX_CACHED_BYTES: usize = 256 << 20;
/// A failed lookup is repeated after this time, because a schema may be imported or a permission granted.
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);
/// After this many lookups of unknown schemas, a [`Listing`] decides which are worth looking up.
const MAX_MISSES: usize = 16;
/// How long a listing is used.
const LISTING_LIFETIME: Duration = Duration::from_secs(1);
/// The number of IDs above those in a listing that may have been assigned since.
const RECENT_IDS: u32 = 100;

/// The JSON of a record's key and value, if they were decoded.
#[derive(Debug, Default)]
pub(super) struct Decoded {
    key: Option<DecodedPart>,
    value: Option<DecodedPart>,
}

impl Decoded {
    pub(super) fn part(&self, part: RecordPart) -> Option<&DecodedPart> {
        match part {
            RecordPart::Key => self.key.as_ref(),
            RecordPart::Value => self.value.as_ref(),
        }
    }

    /// The JSON of a key or value, or else its bytes.
    pub(super) fn readable<'a>(&'a self, record: &'a Record, part: RecordPart) -> Option<&'a [u8]> {
        match self.part(part) {
            Some(decoded) => Some(decoded.json.as_bytes()),
            None => record.part(part).map(AsRef::as_ref),
        }
    }
}

/// Prepares records for printing. When dropped, it reports how many records the filter could not look into.
pub(super) struct Decoder {
    /// `None` if nothing is decoded.
    schemas: Option<SchemaCache>,
    filter: Option<Filter>,
    reported_reasons: HashSet<Discriminant<Undecodable>>,
    undecoded_records: u64,
}

impl Decoder {
    pub(super) fn new(registry: Option<RegistryClient>, filter: Option<Filter>) -> Self {
        Self {
            schemas: registry.map(SchemaCache::new),
            filter,
            reported_reasons: HashSet::new(),
            undecoded_records: 0,
        }
    }

    /// Decodes a record. Returns `None` if it does not match the filter.
    pub(super) async fn select(
        &mut self,
        topic: &str,
        partition: PartitionId,
        record: &Record,
    ) -> Result<Option<Decoded>, Failure> {
        let mut decoded = Decoded::default();
        let mut is_complete = true;
        for (part, slot) in [
            (RecordPart::Key, &mut decoded.key),
            (RecordPart::Value, &mut decoded.value),
        ] {
            let (Some(schemas), Some(bytes)) = (&mut self.schemas, record.part(part)) else {
                continue;
            };
            let header = record.schema_header(part);
            let Some(framed) = Framed::parse(bytes, header.as_deref()) else {
                continue;
            };

            let name = || {
                let offset = record.offset;
                format!(
                    "the {} at offset {offset} of {topic}-{partition}",
                    part.name()
                )
            };
            let schema = schemas.get(framed.key, header.is_some()).await;
            let schema = schema.map_err(|error| {
                registry_failure(format!("cannot look up the schema of {}", name()), &error)
                    .hint("check `quorate cluster status`, or read without schemas by adding --raw")
            })?;

            match schema.and_then(|(id, schema)| DecodedPart::new(id, &schema, &framed)) {
                Ok(json) => *slot = Some(json),
                // A key that is a 64-bit number often looks as if it named a schema.
                Err(Undecodable::UnknownSchema(_)) if part == RecordPart::Key => {}
                Err(reason) if self.filter.is_some() => {
                    is_complete = false;
                    if self.reported_reasons.insert(discriminant(&reason)) {
                        output::notice(format!("--where cannot look into {}: {reason}", name()));
                    }
                }
                Err(_) => {}
            }
        }

        let Some(filter) = &self.filter else {
            return Ok(Some(decoded));
        };
        self.undecoded_records += u64::from(!is_complete);
        let readable = |part| match decoded.part(part) {
            // A string is compared without its quotes, as in `key = alice`.
            Some(part) => Some(Bytes::from(
                serde_json::from_str::<String>(&part.json).unwrap_or_else(|_| part.json.clone()),
            )),
            None => record.part(part).cloned(),
        };
        let record = Record {
            key: readable(RecordPart::Key),
            value: readable(RecordPart::Value),
            ..record.clone()
        };
        Ok(filter.matches(partition, &record).then_some(decoded))
    }
}

impl Drop for Decoder {
    fn drop(&mut self) {
        if self.undecoded_records > 0 {
            output::notice(format!(
                "--where saw raw bytes in {} that could not be decoded, so matches may be missing",
                counted(self.undecoded_records, "record", "records")
            ));
        }
    }
}

type Lookup = Result<(SchemaId, Arc<Schema>), Undecodable>;

/// Remembers schemas, and why others are not available.
struct SchemaCache {
    registry: RegistryClient,
    schemas: HashMap<SchemaKey, (SchemaId, Arc<Schema>)>,
    schema_bytes: usize,
    failures: HashMap<SchemaKey, (Instant, Undecodable)>,
    misses: usize,
    listing: Option<Listing>,
}

impl SchemaCache {
    fn new(registry: RegistryClient) -> Self {
        Self {
            registry,
            schemas: HashMap::new(),
            schema_bytes: 0,
            failures: HashMap::new(),
            misses: 0,
            listing: None,
        }
    }

    async fn get(&mut self, key: SchemaKey, is_in_header: bool) -> Result<Lookup, RegistryError> {
        if let Some(schema) = self.schemas.get(&key) {
            return Ok(Ok(schema.clone()));
        }
        if let Some((time, reason)) = self.failures.get(&key)
            && time.elapsed() < FAILURE_LIFETIME
        {
            return Ok(Err(reason.clone()));
        }
        // Unlike a record's first bytes, a header never names a schema by accident.
        if self.misses >= MAX_MISSES && !is_in_header && !self.listing().await?.may_have(key) {
            return Ok(Err(Undecodable::UnknownSchema(key)));
        }

        let lookup = match self.fetch(key).await {
            Err(RegistryError::Refused { status: 404, .. }) => {
                self.misses += 1;
                Err(Undecodable::UnknownSchema(key))
            }
            Err(RegistryError::Refused { status: 403, .. }) => {
                self.misses += 1;
                Err(Undecodable::Denied(key))
            }
            result => result?,
        };
        self.remember(key, &lookup);
        Ok(lookup)
    }

    async fn fetch(&self, key: SchemaKey) -> Result<Lookup, RegistryError> {
        let schema = lookup::by_key(&self.registry, key).await?;
        Ok(match lookup::parse(&self.registry, &schema).await? {
            Some(parsed) => Ok((schema.id, Arc::new(parsed))),
            None => Err(Undecodable::InvalidSchema(key)),
        })
    }

    fn remember(&mut self, key: SchemaKey, lookup: &Lookup) {
        match lookup {
            Ok((id, schema)) => {
                if self.schemas.len() == MAX_CACHED || self.schema_bytes > MAX_CACHED_BYTES {
                    self.schemas.clear();
                    self.schema_bytes = 0;
                }
                self.schema_bytes += schema.memory_size();
                self.schemas.insert(key, (*id, Arc::clone(schema)));
            }
            Err(reason) => {
                if self.failures.len() == MAX_CACHED {
                    self.failures.clear();
                }
                self.failures.insert(key, (Instant::now(), reason.clone()));
            }
        }
    }

    async fn listing(&mut self) -> Result<&Listing, RegistryError> {
        let listing = match self.listing.take() {
            Some(listing) if listing.time.elapsed() < LISTING_LIFETIME => listing,
            _ => Listing::fetch(&self.registry).await?,
        };
        Ok(self.listing.insert(listing))
    }
}

/// The IDs and GUIDs of the schemas that the user may read. Binary data that starts with a zero byte seems to name another
/// schema in each record, and a lookup for each would be far too slow.
struct Listing {
    keys: HashSet<SchemaKey>,
    highest_id: u32,
    time: Instant,
}

impl Listing {
    async fn fetch(registry: &RegistryClient) -> Result<Self, RegistryError> {
        let schemas = match lookup::list(registry, "deleted=true").await {
            Err(RegistryError::Refused {
                status: 403 | 404, ..
            }) => Vec::new(),
            result => result?,
        };

        let keys = schemas
            .iter()
            .flat_map(|schema| [SchemaKey::Id(schema.id), SchemaKey::Guid(schema.guid)]);
        Ok(Self {
            keys: keys.collect(),
            highest_id: schemas
                .iter()
                .map(|schema| schema.id.get())
                .max()
                .unwrap_or(0),
            time: Instant::now(),
        })
    }

    fn may_have(&self, key: SchemaKey) -> bool {
        let recent_ids = self.highest_id..=self.highest_id + RECENT_IDS;
        self.keys.contains(&key)
            || matches!(key, SchemaKey::Id(id) if recent_ids.contains(&id.get()))
    }
}
