//! Looks up schemas, versions and subjects. What is found needs no quorum, but an absence must be confirmed (SR-13).

use std::sync::Arc;

use quorate_auth::Operation;
use quorate_macros::boxed;
use quorate_metadata::{
    Freshness, SchemaLookup, SchemaRefusal, Schemas, StoredSchema, SubjectVersion, VersionScope,
};
use quorate_schema::Schema;
use quorate_types::{SchemaKey, SchemaVersion, SubjectName};

use crate::caller::Registry;
use crate::schemas::error::RegistryError;
use crate::schemas::permissions::resource_of;

/// A schema that the caller may read.
#[derive(Debug, Clone)]
pub struct FoundSchema {
    /// The schema.
    pub schema: Arc<StoredSchema>,
    /// The registry in which it was found, and which therefore has its references. Reveal only what the caller may describe.
    pub schemas: Schemas,
}

/// A version of a subject that the caller may read.
#[derive(Debug, Clone)]
pub struct FoundVersion {
    /// Its number.
    pub version: SchemaVersion,
    /// Whether it is soft-deleted.
    pub is_deleted: bool,
    /// Its schema.
    pub schema: FoundSchema,
}

impl FoundVersion {
    pub(super) fn new(schemas: &Schemas, version: SchemaVersion, entry: &SubjectVersion) -> Self {
        Self {
            version,
            is_deleted: entry.is_deleted,
            schema: FoundSchema {
                schema: Arc::clone(schemas.schema_of(entry)),
                schemas: schemas.clone(),
            },
        }
    }
}

impl<'a> Registry<'a> {
    /// The current registry, or this node's if the quorum does not respond.
    pub(super) async fn newest(self) -> (Schemas, Freshness) {
        match self.caller.fresh_metadata().await {
            Some(image) => (image.schemas().clone(), Freshness::Confirmed),
            None => (self.local(), Freshness::Unconfirmed),
        }
    }

    pub(super) fn local(self) -> Schemas {
        self.caller.metadata().schemas().clone()
    }

    /// The error for a refusal, which is final only if the image was current.
    pub(super) fn confirmed(self, refusal: SchemaRefusal, freshness: Freshness) -> RegistryError {
        match freshness {
            Freshness::Confirmed => refusal.into(),
            Freshness::Unconfirmed => RegistryError::unavailable(format!(
                "{refusal}, according to node {}, but the metadata quorum could not confirm this; try again",
                self.gateway.me()
            )),
        }
    }

    /// Whether the caller may see a subject in a listing.
    pub fn may_describe(self, subject: &SubjectName) -> bool {
        self.caller.may(Operation::Describe, resource_of(subject))
    }

    /// The whole registry, for its defaults or for a listing that is filtered with [`Self::may_describe`].
    ///
    /// # Errors
    /// Those of [`Caller::authorize_list`](crate::Caller::authorize_list).
    #[boxed('a)]
    pub async fn listing(self) -> Result<Schemas, RegistryError> {
        self.caller.authorize_list().await?;
        Ok(self.newest().await.0)
    }

    /// Runs a lookup that concerns one subject on the current registry.
    ///
    /// # Errors
    /// Those of `read`, if the quorum confirms them; a denial of Describe.
    pub async fn read_subject<T>(
        self,
        subject: &SubjectName,
        read: impl FnOnce(&Schemas) -> Result<T, SchemaRefusal>,
    ) -> Result<T, RegistryError> {
        self.caller
            .authorize(Operation::Describe, resource_of(subject))
            .await?;
        let (schemas, freshness) = self.newest().await;
        read(&schemas).map_err(|refusal| self.confirmed(refusal, freshness))
    }

    /// The schema with an ID or a GUID.
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownSchema`]; a denial; a retriable error if the quorum cannot confirm either.
    #[boxed('a)]
    pub async fn schema(self, key: SchemaKey) -> Result<FoundSchema, RegistryError> {
        let mut schemas = self.local();
        let mut freshness = Freshness::Unconfirmed;
        if schemas.look_up(key, freshness) == SchemaLookup::Unconfirmed {
            self.caller.authorize_list().await?;
            (schemas, freshness) = self.newest().await;
        }

        let schema = match schemas.look_up(key, freshness) {
            SchemaLookup::Found(schema) => Arc::clone(schema),
            SchemaLookup::Missing | SchemaLookup::Unconfirmed => {
                return Err(self.confirmed(SchemaRefusal::UnknownSchema(key), freshness));
            }
        };
        self.authorize_schema(key).await?;
        Ok(FoundSchema { schema, schemas })
    }

    /// A version of a subject, or its latest one.
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownSubject`], [`SchemaRefusal::UnknownVersion`]; a denial; a retriable error if the quorum cannot
    /// confirm them.
    #[boxed('a)]
    pub async fn version(
        self,
        subject: &'a SubjectName,
        version: Option<SchemaVersion>,
        scope: VersionScope,
    ) -> Result<FoundVersion, RegistryError> {
        self.authorize_version(subject, version).await?;

        let find = |schemas: &Schemas| {
            let (number, entry) = schemas.version(subject, version, scope)?;
            Ok(FoundVersion::new(schemas, number, entry))
        };
        if version.is_some()
            && let Ok(version) = find(&self.local())
        {
            return Ok(version);
        }
        let (schemas, freshness) = self.newest().await;
        find(&schemas).map_err(|refusal| self.confirmed(refusal, freshness))
    }

    /// Parses a stored schema. Encode or decode with it only on [`Gateway::record_work`](crate::Gateway::record_work).
    ///
    /// # Errors
    /// [`RegistryError::Invalid`] if it is opaque (SR-15).
    #[boxed('a)]
    pub async fn parse(self, schema: FoundSchema) -> Result<Arc<Schema>, RegistryError> {
        let cache = self.gateway.broker().schema_cache().clone();
        let parse = move || cache.parse(&schema.schemas, &schema.schema);
        let result = self.gateway.record_work().run(parse).await;
        let result = result.map_err(|_| RegistryError::unavailable("the node is shutting down"))?;
        result.map_err(|error| RegistryError::Invalid(error.to_string()))
    }
}
