//! Stores schemas and subjects, and keeps their indexes and their tenants' accounts up to date (SR-1, SR-5).

use std::sync::Arc;

use quorate_types::{
    CompatibilityLevel, RaftIndex, RegistryMode, SchemaId, SchemaVersion, SubjectName,
};
use serde::{Deserialize, Serialize};

use crate::limits::stored_size::{schema_bytes, subject_bytes, version_bytes};
use crate::schemas::state::{Schemas, StoredSchema, Subject, SubjectVersion};

/// The registry as it is stored in snapshots.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredSchemas {
    schemas: Vec<Arc<StoredSchema>>,
    subjects: Vec<(SubjectName, Subject)>,
    level: CompatibilityLevel,
    mode: RegistryMode,
    highest_id: u32,
    has_retired_ids: bool,
    revision: RaftIndex,
}

impl StoredSchemas {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<&Schemas> for StoredSchemas {
    fn from(schemas: &Schemas) -> Self {
        Self {
            schemas: schemas.schemas.values().cloned().collect(),
            subjects: schemas.subjects.clone().into_iter().collect(),
            level: schemas.level,
            mode: schemas.mode,
            highest_id: schemas.highest_id,
            has_retired_ids: schemas.has_retired_ids,
            revision: schemas.revision,
        }
    }
}

impl From<StoredSchemas> for Schemas {
    fn from(stored: StoredSchemas) -> Self {
        let mut schemas = Self {
            level: stored.level,
            mode: stored.mode,
            highest_id: stored.highest_id,
            has_retired_ids: stored.has_retired_ids,
            revision: stored.revision,
            ..Self::default()
        };

        for schema in stored.schemas {
            schemas.insert_schema(schema);
        }
        for (name, subject) in stored.subjects {
            for (number, version) in &subject.versions {
                schemas.index_version(&name, *number, version);
            }
            schemas.store_subject(&name, subject);
        }
        schemas
    }
}

impl Schemas {
    pub(super) fn insert_schema(&mut self, schema: Arc<StoredSchema>) {
        let id = schema.id;
        self.by_fingerprint.insert((schema.content.fingerprint, id));
        self.by_guid.insert((schema.guid, id));
        for reference in &schema.content.references {
            self.referrers
                .insert((reference.subject.clone(), reference.version, id));
        }
        self.bytes.replace(
            None,
            Some((
                &schema.tenant,
                schema_bytes(&schema.content, &schema.tenant),
            )),
        );

        self.highest_id = self.highest_id.max(id.get());
        let old = self.schemas.insert(id, schema);
        assert!(old.is_none(), "schema {id} must never be replaced");
    }

    fn remove_schema(&mut self, id: SchemaId) {
        let Some(schema) = self.schemas.remove(&id) else {
            return;
        };

        self.by_fingerprint
            .remove(&(schema.content.fingerprint, id));
        self.by_guid.remove(&(schema.guid, id));
        for reference in &schema.content.references {
            self.referrers
                .remove(&(reference.subject.clone(), reference.version, id));
        }
        self.bytes.replace(
            Some((
                &schema.tenant,
                schema_bytes(&schema.content, &schema.tenant),
            )),
            None,
        );
        self.has_retired_ids = true;
    }

    /// Accounts for a version that is being added to its subject.
    pub(super) fn index_version(
        &mut self,
        name: &SubjectName,
        number: SchemaVersion,
        version: &SubjectVersion,
    ) {
        let usages = self.usages.entry(version.id).or_default();
        usages.insert((name.clone(), number));
        self.bytes.replace(
            None,
            Some((&version.tenant, version_bytes(&version.tenant))),
        );
    }

    /// Accounts for a version that is being removed from its subject. A schema goes with its last version (SR-4).
    pub(super) fn unindex_version(
        &mut self,
        name: &SubjectName,
        number: SchemaVersion,
        version: &SubjectVersion,
    ) {
        self.bytes.replace(
            Some((&version.tenant, version_bytes(&version.tenant))),
            None,
        );

        let usages = self.usages.entry(version.id).or_default();
        usages.remove(&(name.clone(), number));
        if usages.is_empty() {
            self.usages.remove(&version.id);
            self.remove_schema(version.id);
        }
    }

    /// Stores a new or changed subject, or removes it if nothing is left of it.
    pub(super) fn store_subject(&mut self, name: &SubjectName, subject: Subject) {
        if let Some(old) = self.subjects.remove(name) {
            self.bytes
                .replace(Some((&old.tenant, subject_bytes(name, &old.tenant))), None);
        }

        if !subject.versions.is_empty() || subject.level.is_some() || subject.mode.is_some() {
            self.bytes.replace(
                None,
                Some((&subject.tenant, subject_bytes(name, &subject.tenant))),
            );
            self.subjects.insert(name.clone(), subject);
        }
    }
}
