//! Validates and applies changes to the registry (SR-2 to SR-5, SR-15).

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_auth::Tenant;
use quorate_types::{
    Bug, CompatibilityLevel, ErrorCode, RaftIndex, RegistryMode, SchemaGuid, SchemaId, SchemaKey,
    SchemaVersion, SubjectName, is_injected,
};

use crate::apply::PendingImage;
use crate::command::Outcome;
use crate::limits::stored_size::MAX_REGISTRY_BYTES;
use crate::schemas::command::{ImportedVersion, NewSchema, SchemaChange, SchemaDeletion};
use crate::schemas::refusal::SchemaRefusal;
use crate::schemas::state::{
    MAX_SCHEMA_BYTES, SchemaContent, Schemas, StoredSchema, Subject, SubjectVersion, VersionScope,
};

impl PendingImage<'_> {
    pub(crate) fn alter_schemas(&mut self, change: &SchemaChange) -> Outcome {
        match self.image.schemas.with_change(change, self.at.index) {
            Ok((schemas, outcome)) => {
                self.image.schemas = schemas;
                outcome
            }
            Err(refusal) => Outcome::refused(ErrorCode::InvalidRequest, refusal.to_string()),
        }
    }
}

impl Schemas {
    /// Returns the outcome that a change would have. The quorum's own refusal has no [`SchemaRefusal::code`], so a proposer
    /// calls this on a fresh image before it proposes the change, and again after a refusal.
    ///
    /// # Errors
    /// [`SchemaRefusal`].
    pub fn preview(&self, change: &SchemaChange) -> Result<Outcome, SchemaRefusal> {
        Ok(self.with_change(change, self.revision)?.1)
    }

    /// Checks that the mode allows clients to add a version to a subject.
    ///
    /// # Errors
    /// [`SchemaRefusal::ReadOnly`], [`SchemaRefusal::Importing`].
    pub fn check_registration_mode(&self, name: &SubjectName) -> Result<(), SchemaRefusal> {
        match self.mode(Some(name)) {
            RegistryMode::ReadWrite => Ok(()),
            RegistryMode::ReadOnly => Err(SchemaRefusal::ReadOnly),
            RegistryMode::Import => Err(SchemaRefusal::Importing),
        }
    }

    /// Skips the IDs that the lost entries of a recovery may have assigned (SR-3).
    pub(crate) fn skip_ids(&mut self, count: u32) {
        self.highest_id = self.highest_id.saturating_add(count);
        self.has_retired_ids = true;
    }

    fn with_change(
        &self,
        change: &SchemaChange,
        index: RaftIndex,
    ) -> Result<(Self, Outcome), SchemaRefusal> {
        let mut next = self.clone();
        next.revision = index;

        let (outcome, tenant) = match change {
            SchemaChange::Register {
                subject,
                schema,
                revision,
                level,
                tenant,
            } => {
                let fingerprint = schema.content.fingerprint;
                if let Some((version, entry)) =
                    self.find_version(subject, fingerprint, VersionScope::Live)
                {
                    return Ok((
                        self.clone(),
                        Outcome::Schema {
                            id: entry.id,
                            version,
                        },
                    ));
                }

                self.check_registration_mode(subject)?;
                self.check_baseline(subject, *revision, *level)?;
                (next.register(subject, schema, tenant)?, tenant)
            }
            SchemaChange::Import(import) => (next.import(import)?, &import.tenant),
            SchemaChange::Delete {
                subject,
                version,
                deletion,
            } => {
                next.delete(subject, *version, *deletion)?;
                return Ok((next, Outcome::Done));
            }
            SchemaChange::SetLevel {
                subject,
                level,
                tenant,
            } => {
                next.set_level(subject.as_ref(), *level, tenant)?;
                (Outcome::Done, tenant)
            }
            SchemaChange::SetMode {
                subject,
                mode,
                is_forced,
                tenant,
            } => {
                if *mode == Some(RegistryMode::Import) && !is_forced {
                    self.check_ready_for_import(subject.as_ref())?;
                }
                next.set_mode(subject.as_ref(), *mode, tenant)?;
                (Outcome::Done, tenant)
            }
        };

        let growth = next.bytes.total().saturating_sub(self.bytes.total());
        if growth > self.bytes.headroom(tenant, MAX_REGISTRY_BYTES) {
            return Err(SchemaRefusal::NoRoom(tenant.clone()));
        }
        Ok((next, outcome))
    }

    /// Checks that a subject is still as it was when a schema was compared with its versions (SR-2).
    fn check_baseline(
        &self,
        name: &SubjectName,
        revision: Option<RaftIndex>,
        level: CompatibilityLevel,
    ) -> Result<(), SchemaRefusal> {
        let current_revision = self.subjects.get(name).map(|subject| subject.revision);
        let is_current = revision == current_revision || is_injected(Bug::AnySchemaRevision);
        if is_current && level == self.level(Some(name)) {
            Ok(())
        } else {
            Err(SchemaRefusal::Outdated)
        }
    }

    /// Checks a schema's size, and that its references still name the schemas with which it was parsed (I72).
    fn check_schema(&self, schema: &NewSchema, scope: VersionScope) -> Result<(), SchemaRefusal> {
        let content = &schema.content;
        let name_bytes = content
            .references
            .iter()
            .map(|reference| reference.name.len());
        let metadata_bytes = content.metadata.as_deref().map_or(0, str::len);
        if content.text.len() + metadata_bytes + name_bytes.sum::<usize>() > MAX_SCHEMA_BYTES {
            return Err(SchemaRefusal::TooLarge);
        }

        let mut names = BTreeSet::new();
        let mut fingerprints = Vec::new();
        for reference in &content.references {
            if !names.insert(&reference.name) {
                return Err(SchemaRefusal::DuplicateReference(reference.name.clone()));
            }
            let target = &self.resolve(reference, scope)?.content;
            if target.schema_type != content.schema_type {
                return Err(SchemaRefusal::ReferenceType(
                    reference.clone(),
                    target.schema_type,
                ));
            }
            fingerprints.push(target.fingerprint);
        }
        if fingerprints != schema.referenced {
            return Err(SchemaRefusal::Outdated);
        }

        self.dependencies(content.text.len(), &content.references)
            .map(drop)
    }

    fn register(
        &mut self,
        name: &SubjectName,
        schema: &NewSchema,
        tenant: &Tenant,
    ) -> Result<Outcome, SchemaRefusal> {
        self.check_schema(schema, VersionScope::Live)?;

        let content = &schema.content;
        let existing_id = self.ids_with(content.fingerprint).next();
        let id = match existing_id {
            Some(id) => id,
            None => {
                let id = self.next_id()?;
                self.add_schema(id, content.fingerprint.guid(), content, tenant)?;
                id
            }
        };

        let last = self
            .subjects
            .get(name)
            .and_then(|subject| subject.versions.get_max());
        let version = SchemaVersion::new(last.map_or(0, |(number, _)| number.get()) + 1);
        let version = version.ok_or(SchemaRefusal::NumbersExhausted)?;
        let entry = SubjectVersion {
            id,
            is_deleted: false,
            tenant: tenant.clone(),
        };
        self.add_version(name, version, entry);
        Ok(Outcome::Schema { id, version })
    }

    fn next_id(&self) -> Result<SchemaId, SchemaRefusal> {
        let highest_id = if is_injected(Bug::ReuseSchemaId) {
            self.schemas.get_max().map_or(0, |(id, _)| id.get())
        } else {
            self.highest_id
        };
        SchemaId::new(highest_id.saturating_add(1)).ok_or(SchemaRefusal::NumbersExhausted)
    }

    fn import(&mut self, import: &ImportedVersion) -> Result<Outcome, SchemaRefusal> {
        let ImportedVersion {
            subject: name,
            version,
            id,
            tenant,
            ..
        } = import;
        if self.mode(Some(name)) != RegistryMode::Import {
            return Err(SchemaRefusal::NotImporting);
        }
        self.check_schema(&import.schema, VersionScope::All)?;

        let content = &import.schema.content;
        match self.schemas.get(id) {
            // A schema that one release cannot parse has another fingerprint in a release that can.
            Some(schema)
                if schema.content.fingerprint == content.fingerprint
                    || is_same_text(&schema.content, content) => {}
            Some(_) => return Err(SchemaRefusal::KeyTaken(SchemaKey::Id(*id))),
            None => {
                let guid = import.guid.unwrap_or(content.fingerprint.guid());
                self.add_schema(*id, guid, content, tenant)?;
            }
        }

        let mut subject = self.subject_to_change(name, tenant);
        match subject.versions.get_mut(version) {
            Some(entry) if entry.id != *id => {
                return Err(SchemaRefusal::VersionTaken {
                    subject: name.clone(),
                    version: *version,
                    id: entry.id,
                });
            }
            Some(entry) => {
                entry.is_deleted = import.is_deleted;
                self.store_subject(name, subject);
            }
            None => {
                let entry = SubjectVersion {
                    id: *id,
                    is_deleted: import.is_deleted,
                    tenant: tenant.clone(),
                };
                self.add_version(name, *version, entry);
            }
        }
        Ok(Outcome::Schema {
            id: *id,
            version: *version,
        })
    }

    fn add_schema(
        &mut self,
        id: SchemaId,
        guid: SchemaGuid,
        content: &SchemaContent,
        tenant: &Tenant,
    ) -> Result<(), SchemaRefusal> {
        let key = SchemaKey::Guid(guid);
        if self
            .get(key)
            .is_some_and(|other| other.content.fingerprint != content.fingerprint)
        {
            return Err(SchemaRefusal::KeyTaken(key));
        }

        self.insert_schema(Arc::new(StoredSchema {
            id,
            guid,
            content: content.clone(),
            tenant: tenant.clone(),
        }));
        Ok(())
    }

    fn add_version(&mut self, name: &SubjectName, number: SchemaVersion, version: SubjectVersion) {
        let mut subject = self.subject_to_change(name, &version.tenant);
        self.index_version(name, number, &version);
        subject.versions.insert(number, version);
        self.store_subject(name, subject);
    }

    /// A copy of a subject with the current revision, or a new subject of `tenant`.
    fn subject_to_change(&self, name: &SubjectName, tenant: &Tenant) -> Subject {
        let subject = self.subjects.get(name).cloned().unwrap_or_else(|| Subject {
            tenant: tenant.clone(),
            ..Subject::default()
        });
        Subject {
            revision: self.revision,
            ..subject
        }
    }

    fn check_not_read_only(&self, name: Option<&SubjectName>) -> Result<(), SchemaRefusal> {
        match self.mode(name) {
            RegistryMode::ReadOnly => Err(SchemaRefusal::ReadOnly),
            RegistryMode::ReadWrite | RegistryMode::Import => Ok(()),
        }
    }

    /// The versions that a deletion covers, oldest first. `version` is `None` for a whole subject.
    ///
    /// # Errors
    /// [`SchemaRefusal`] if there is no such subject or version, or if it needs the other kind of deletion.
    pub fn versions_to_delete(
        &self,
        name: &SubjectName,
        version: Option<SchemaVersion>,
        deletion: SchemaDeletion,
    ) -> Result<Vec<SchemaVersion>, SchemaRefusal> {
        if version.is_some() {
            let (number, entry) = self.version(name, version, VersionScope::All)?;
            return match (deletion, entry.is_deleted) {
                (SchemaDeletion::Soft, true) => {
                    Err(SchemaRefusal::VersionDeleted(name.clone(), number))
                }
                (SchemaDeletion::Permanent, false) => {
                    Err(SchemaRefusal::VersionNotDeleted(name.clone(), number))
                }
                _ => Ok(vec![number]),
            };
        }

        let subject = self.subject(name, VersionScope::All)?;
        let has_live_versions = subject.versions_in(VersionScope::Live).next().is_some();
        let scope = match (deletion, has_live_versions) {
            (SchemaDeletion::Soft, true) => VersionScope::Live,
            (SchemaDeletion::Soft, false) => {
                return Err(SchemaRefusal::SubjectDeleted(name.clone()));
            }
            (SchemaDeletion::Permanent, true) => {
                return Err(SchemaRefusal::SubjectNotDeleted(name.clone()));
            }
            (SchemaDeletion::Permanent, false) => VersionScope::All,
        };
        Ok(subject
            .versions_in(scope)
            .map(|(number, _)| number)
            .collect())
    }

    fn delete(
        &mut self,
        name: &SubjectName,
        version: Option<SchemaVersion>,
        deletion: SchemaDeletion,
    ) -> Result<(), SchemaRefusal> {
        let numbers = self.versions_to_delete(name, version, deletion)?;
        self.check_not_read_only(Some(name))?;

        let mut subject = self.subject_to_change(name, &Tenant::Privileged);
        for number in &numbers {
            let version = subject
                .versions
                .remove(number)
                .expect("the version was just listed");
            match deletion {
                SchemaDeletion::Soft => {
                    subject.versions.insert(
                        *number,
                        SubjectVersion {
                            is_deleted: true,
                            ..version
                        },
                    );
                }
                SchemaDeletion::Permanent => self.unindex_version(name, *number, &version),
            }
        }
        // As in Confluent's registry, the settings go with the last live version.
        if deletion == SchemaDeletion::Soft
            && subject.versions_in(VersionScope::Live).next().is_none()
        {
            subject.level = None;
            subject.mode = None;
        }
        self.store_subject(name, subject);

        // This is checked last, so that references among the deleted versions do not count.
        for version in numbers {
            let mut referrers = self.referrers(name, version);
            let referrer = match deletion {
                SchemaDeletion::Soft => {
                    referrers.find(|id| self.usages(*id, VersionScope::Live).next().is_some())
                }
                SchemaDeletion::Permanent => referrers.next(),
            };
            if let Some(referrer) = referrer {
                return Err(SchemaRefusal::Referenced {
                    subject: name.clone(),
                    version,
                    referrer,
                });
            }
        }
        Ok(())
    }

    fn set_level(
        &mut self,
        name: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
        tenant: &Tenant,
    ) -> Result<(), SchemaRefusal> {
        self.check_not_read_only(name)?;
        let Some(name) = name else {
            self.level = level.unwrap_or_default();
            return Ok(());
        };

        let subject = self.subject_to_change(name, tenant);
        if level.is_none() && subject.level.is_none() {
            return Err(SchemaRefusal::UnknownSubject(name.clone()));
        }
        self.store_subject(name, Subject { level, ..subject });
        Ok(())
    }

    fn set_mode(
        &mut self,
        name: Option<&SubjectName>,
        mode: Option<RegistryMode>,
        tenant: &Tenant,
    ) -> Result<(), SchemaRefusal> {
        let Some(name) = name else {
            self.mode = mode.unwrap_or_default();
            return Ok(());
        };

        let subject = self.subject_to_change(name, tenant);
        if mode.is_none() && subject.mode.is_none() {
            return Err(SchemaRefusal::UnknownSubject(name.clone()));
        }
        self.store_subject(name, Subject { mode, ..subject });
        Ok(())
    }

    /// Checks that an import cannot collide with what was registered here, or give a retired ID a new meaning (SR-15).
    fn check_ready_for_import(&self, name: Option<&SubjectName>) -> Result<(), SchemaRefusal> {
        let has_versions = match name {
            Some(name) => self.subject(name, VersionScope::All).is_ok(),
            None => !self.schemas.is_empty(),
        };
        if self.mode(name) != RegistryMode::Import && (has_versions || self.has_retired_ids) {
            return Err(SchemaRefusal::NotEmpty);
        }
        Ok(())
    }
}

fn is_same_text(a: &SchemaContent, b: &SchemaContent) -> bool {
    a.schema_type == b.schema_type && a.text == b.text && a.references == b.references
}
