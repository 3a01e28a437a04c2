//! Parses the schemas of the image when records need them, and checks produced records against them (SR-18).

pub(crate) mod validation;

use std::sync::Arc;

use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};
use quorate_metadata::{SchemaRefusal, Schemas, StoredSchema};
use quorate_schema::{Import, InvalidSchema, Schema, SchemaSource};
use quorate_types::{Fingerprint, SchemaReference, SchemaType};

/// The estimated memory of the parsed schemas that a node keeps, in bytes.
const CACHE_BYTES: u64 = 128 << 20;
const EXPECTED_SCHEMAS: usize = 1_000;

type ParseResult = Result<Arc<Schema>, InvalidSchema>;

#[derive(Clone)]
struct ByMemory;

impl Weighter<Fingerprint, ParseResult> for ByMemory {
    fn weight(&self, _: &Fingerprint, result: &ParseResult) -> u64 {
        1_024
            + result
                .as_ref()
                .map_or_else(|error| error.0.len(), |schema| schema.memory_size())
                as u64
    }
}

/// The parsed forms of recently used schemas. Cheap to clone.
#[derive(Clone)]
pub struct SchemaCache(Arc<Cache<Fingerprint, ParseResult, ByMemory>>);

impl Default for SchemaCache {
    fn default() -> Self {
        // Each shard has its own part of the capacity, and could not keep a schema that is larger.
        let options = OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity(EXPECTED_SCHEMAS)
            .weight_capacity(CACHE_BYTES)
            .build()
            .expect("the options are valid");
        Self(Arc::new(Cache::with_options(
            options,
            ByMemory,
            Default::default(),
            Default::default(),
        )))
    }
}

impl SchemaCache {
    /// Returns the parsed form of one of `schemas`. Blocks for up to a few seconds if it is not in the cache (SR-10).
    ///
    /// # Errors
    /// [`InvalidSchema`] for an opaque schema (SR-15).
    pub fn parse(
        &self,
        schemas: &Schemas,
        schema: &StoredSchema,
    ) -> Result<Arc<Schema>, InvalidSchema> {
        let content = &schema.content;
        if content.is_opaque {
            return Err(InvalidSchema(format!(
                "schema {} was imported although Quorate cannot parse it",
                schema.id
            )));
        }

        let parse = || {
            let source = schema_source(
                schemas,
                content.schema_type,
                &content.text,
                &content.references,
            );
            let source = source.map_err(|refusal| InvalidSchema(refusal.to_string()))?;
            Schema::parse(&source).map(Arc::new)
        };
        let Ok(result) = self.0.get_or_insert_with(&content.fingerprint, || {
            Ok::<_, std::convert::Infallible>(parse())
        });
        result
    }
}

/// Collects the texts that are needed to parse a schema.
///
/// # Errors
/// Those of [`Schemas::dependencies`].
pub fn schema_source(
    schemas: &Schemas,
    schema_type: SchemaType,
    text: &Arc<str>,
    references: &[SchemaReference],
) -> Result<SchemaSource, SchemaRefusal> {
    let dependencies = schemas.dependencies(text.len(), references)?;
    let imports = dependencies.into_iter().map(|(name, schema)| Import {
        name: name.to_owned(),
        text: Arc::clone(&schema.content.text),
    });
    Ok(SchemaSource {
        schema_type,
        text: Arc::clone(text),
        imports: imports.collect(),
    })
}
