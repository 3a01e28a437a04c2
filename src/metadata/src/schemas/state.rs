//! The schemas and subjects in the image, and how they are looked up (SR-1).

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use quorate_auth::Tenant;
use quorate_types::{
    Bug, CompatibilityLevel, Fingerprint, RaftIndex, RegistryMode, SchemaGuid, SchemaId, SchemaKey,
    SchemaReference, SchemaType, SchemaVersion, SubjectName, is_injected,
};
use serde::{Deserialize, Serialize};

use crate::limits::ledger::{Ledger, is_privileged};
use crate::schemas::refusal::SchemaRefusal;

/// The maximum size of a schema with its `metadata` and the names of its references, in bytes (SR-5).
pub const MAX_SCHEMA_BYTES: usize = 1 << 20;
/// The maximum size of a schema with everything that it refers to.
const MAX_BYTES_WITH_DEPENDENCIES: usize = 4 << 20;
/// The maximum number of schemas to which one refers, directly or not.
pub const MAX_DEPENDENCIES: usize = 200;

/// A schema, without the names that the registry gives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchemaContent {
    /// Its language.
    pub schema_type: SchemaType,
    /// The text that clients get.
    pub text: Arc<str>,
    /// The versions to which it refers directly.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<SchemaReference>,
    /// The `metadata` of its first registration, as JSON. It is only returned to clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Arc<str>>,
    /// What identifies equal schemas (SR-6).
    pub fingerprint: Fingerprint,
    /// Whether it was imported although it failed its check (SR-15). A node must never parse such a schema (SR-10).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_opaque: bool,
}

/// A schema that at least one version of a subject has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredSchema {
    /// Its ID.
    pub id: SchemaId,
    /// Its GUID.
    pub guid: SchemaGuid,
    /// The schema itself.
    pub content: SchemaContent,
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub(super) tenant: Tenant,
}

/// A version of a subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubjectVersion {
    /// Its schema.
    pub id: SchemaId,
    /// Whether it is soft-deleted (SR-4). The other versions are *live*.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_deleted: bool,
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub(super) tenant: Tenant,
}

/// A sequence of schema versions. It exists while it has a version, a level or a mode.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subject {
    /// Its versions, including soft-deleted ones.
    pub versions: OrdMap<SchemaVersion, SubjectVersion>,
    /// Its own compatibility level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub level: Option<CompatibilityLevel>,
    /// Its own mode.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<RegistryMode>,
    /// The log index of its last change.
    pub(super) revision: RaftIndex,
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub(super) tenant: Tenant,
}

/// Which versions a request sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VersionScope {
    /// Those that are not soft-deleted.
    Live,
    /// All of them.
    All,
}

impl VersionScope {
    /// Whether the version is in this scope.
    pub fn includes(self, version: &SubjectVersion) -> bool {
        self == Self::All || !version.is_deleted
    }
}

impl Subject {
    /// The versions in a scope, oldest first.
    pub fn versions_in(
        &self,
        scope: VersionScope,
    ) -> impl DoubleEndedIterator<Item = (SchemaVersion, &SubjectVersion)> {
        let versions = self
            .versions
            .iter()
            .map(|(number, version)| (*number, version));
        versions.filter(move |(_, version)| scope.includes(version))
    }
}

/// Whether the quorum has confirmed, after a request arrived, that an image is current (R18).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// The image may be stale.
    Unconfirmed,
    /// The image has every change from before the request.
    Confirmed,
}

/// What an image says about an ID or GUID (SR-13).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchemaLookup<'a> {
    /// The schema. It is the right one even if the image is stale.
    Found(&'a Arc<StoredSchema>),
    /// There is no such schema.
    Missing,
    /// The image lacks the schema, but may be stale.
    Unconfirmed,
}

/// What a new version of a subject must be compatible with (SR-2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Baseline {
    /// The log index of the subject's last change, or `None` if it does not exist.
    pub revision: Option<RaftIndex>,
    /// The subject's effective level.
    pub level: CompatibilityLevel,
    /// The live versions that this level covers, newest first.
    pub versions: Vec<(SchemaVersion, Arc<StoredSchema>)>,
}

/// The schema registry. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Schemas {
    pub(super) schemas: OrdMap<SchemaId, Arc<StoredSchema>>,
    pub(super) subjects: OrdMap<SubjectName, Subject>,
    pub(super) level: CompatibilityLevel,
    pub(super) mode: RegistryMode,
    /// No ID above this one has ever been used (SR-3).
    pub(super) highest_id: u32,
    /// Whether records may name an ID that no schema has anymore, because of a permanent deletion or a recovery.
    pub(super) has_retired_ids: bool,
    pub(super) revision: RaftIndex,

    // The remaining fields are derived from the others.
    pub(super) by_fingerprint: OrdSet<(Fingerprint, SchemaId)>,
    pub(super) by_guid: OrdSet<(SchemaGuid, SchemaId)>,
    /// The versions that have each schema.
    pub(super) usages: OrdMap<SchemaId, OrdSet<(SubjectName, SchemaVersion)>>,
    /// Each version to which a schema refers, with that schema.
    pub(super) referrers: OrdSet<(SubjectName, SchemaVersion, SchemaId)>,
    pub(super) bytes: Ledger,
}

impl Schemas {
    /// The log index of the last change, or zero.
    pub fn revision(&self) -> RaftIndex {
        self.revision
    }

    /// All schemas.
    pub fn all(&self) -> &OrdMap<SchemaId, Arc<StoredSchema>> {
        &self.schemas
    }

    /// All subjects, including those that have only settings or soft-deleted versions.
    pub fn subjects(&self) -> &OrdMap<SubjectName, Subject> {
        &self.subjects
    }

    /// The part of the registry's 64 MiB that is in use, in bytes (SR-5).
    pub fn used_bytes(&self) -> u64 {
        self.bytes.total()
    }

    /// The effective compatibility level of a subject, which need not exist, or the registry's default.
    pub fn level(&self, subject: Option<&SubjectName>) -> CompatibilityLevel {
        let own_level = subject.and_then(|name| self.subjects.get(name)?.level);
        own_level.unwrap_or(self.level)
    }

    /// The effective mode of a subject, which need not exist, or the registry's default.
    pub fn mode(&self, subject: Option<&SubjectName>) -> RegistryMode {
        let own_mode = subject.and_then(|name| self.subjects.get(name)?.mode);
        match own_mode {
            // During an import of the whole registry, no subject may assign IDs (SR-15).
            Some(RegistryMode::ReadWrite) if self.mode == RegistryMode::Import => self.mode,
            mode => mode.unwrap_or(self.mode),
        }
    }

    /// The IDs that a key names. Equal schemas that were imported with several IDs can share a GUID.
    pub fn ids(&self, key: SchemaKey) -> impl Iterator<Item = SchemaId> {
        let (id, guid) = match key {
            SchemaKey::Id(id) => (self.schemas.contains_key(&id).then_some(id), None),
            SchemaKey::Guid(guid) => (None, Some(guid)),
        };
        let entries = guid.into_iter().flat_map(|guid| {
            self.by_guid
                .range((guid, SchemaId::MIN)..=(guid, SchemaId::MAX))
        });
        id.into_iter().chain(entries.map(|(_, id)| *id))
    }

    /// The schema with this ID or GUID.
    pub fn get(&self, key: SchemaKey) -> Option<&Arc<StoredSchema>> {
        self.schemas.get(&self.ids(key).next()?)
    }

    /// Looks up a schema for a client, which treats its absence as final.
    pub fn look_up(&self, key: SchemaKey, freshness: Freshness) -> SchemaLookup<'_> {
        match self.get(key) {
            Some(schema) => SchemaLookup::Found(schema),
            None if freshness == Freshness::Confirmed
                || is_injected(Bug::UnconfirmedUnknownSchema) =>
            {
                SchemaLookup::Missing
            }
            None => SchemaLookup::Unconfirmed,
        }
    }

    /// A subject that has a version in the scope.
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownSubject`].
    pub fn subject(
        &self,
        name: &SubjectName,
        scope: VersionScope,
    ) -> Result<&Subject, SchemaRefusal> {
        match self.subjects.get(name) {
            Some(subject) if subject.versions_in(scope).next_back().is_some() => Ok(subject),
            _ => Err(SchemaRefusal::UnknownSubject(name.clone())),
        }
    }

    /// A version of a subject, or its latest one.
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownSubject`], [`SchemaRefusal::UnknownVersion`].
    pub fn version(
        &self,
        name: &SubjectName,
        number: Option<SchemaVersion>,
        scope: VersionScope,
    ) -> Result<(SchemaVersion, &SubjectVersion), SchemaRefusal> {
        let subject = self.subject(name, scope)?;
        let Some(number) = number else {
            let latest = subject.versions_in(scope).next_back();
            return Ok(latest.expect("the subject has a version in this scope"));
        };

        match subject.versions.get(&number) {
            Some(version) if scope.includes(version) => Ok((number, version)),
            _ => Err(SchemaRefusal::UnknownVersion(name.clone(), number)),
        }
    }

    /// The schema of one of this image's versions.
    pub fn schema_of(&self, version: &SubjectVersion) -> &Arc<StoredSchema> {
        &self.schemas[&version.id]
    }

    /// The versions that have a schema, sorted by subject.
    pub fn usages(
        &self,
        id: SchemaId,
        scope: VersionScope,
    ) -> impl Iterator<Item = (&SubjectName, SchemaVersion)> {
        let usages = self.usages.get(&id).into_iter().flatten();
        usages
            .filter(move |(name, number)| {
                scope == VersionScope::All || !self.subjects[name].versions[number].is_deleted
            })
            .map(|(name, number)| (name, *number))
    }

    /// The versions of a subject that have a schema, including soft-deleted ones, oldest first.
    pub fn versions_with(
        &self,
        name: &SubjectName,
        id: SchemaId,
    ) -> impl Iterator<Item = SchemaVersion> {
        let range = (name.clone(), SchemaVersion::MIN)..=(name.clone(), SchemaVersion::MAX);
        let usages = self.usages.get(&id).map(|usages| usages.range(range));
        usages.into_iter().flatten().map(|(_, number)| *number)
    }

    /// The schemas that refer directly to a version.
    pub fn referrers(
        &self,
        name: &SubjectName,
        number: SchemaVersion,
    ) -> impl Iterator<Item = SchemaId> {
        let range = (name.clone(), number, SchemaId::MIN)..=(name.clone(), number, SchemaId::MAX);
        self.referrers.range(range).map(|(_, _, id)| *id)
    }

    pub(super) fn ids_with(&self, fingerprint: Fingerprint) -> impl Iterator<Item = SchemaId> {
        let range = (fingerprint, SchemaId::MIN)..=(fingerprint, SchemaId::MAX);
        self.by_fingerprint.range(range).map(|(_, id)| *id)
    }

    /// The version of a subject whose schema has this fingerprint. Of several, the newest live one is preferred.
    pub fn find_version(
        &self,
        name: &SubjectName,
        fingerprint: Fingerprint,
        scope: VersionScope,
    ) -> Option<(SchemaVersion, &SubjectVersion)> {
        let subject = self.subjects.get(name)?;
        self.ids_with(fingerprint)
            .flat_map(|id| self.versions_with(name, id))
            .map(|number| (number, &subject.versions[&number]))
            .filter(|(_, version)| scope.includes(version))
            .max_by_key(|(number, version)| (!version.is_deleted, *number))
    }

    /// What a new version of a subject must be compatible with.
    pub fn baseline(&self, name: &SubjectName) -> Baseline {
        let subject = self.subjects.get(name);
        let level = self.level(Some(name));
        let count = match level {
            CompatibilityLevel::None => 0,
            _ if level.is_transitive() => usize::MAX,
            _ => 1,
        };

        let versions = subject
            .into_iter()
            .flat_map(|subject| subject.versions_in(VersionScope::Live).rev())
            .take(count)
            .map(|(number, version)| (number, Arc::clone(self.schema_of(version))));
        Baseline {
            revision: subject.map(|subject| subject.revision),
            level,
            versions: versions.collect(),
        }
    }

    /// The schema that a reference names.
    ///
    /// # Errors
    /// [`SchemaRefusal::MissingReference`].
    pub fn resolve(
        &self,
        reference: &SchemaReference,
        scope: VersionScope,
    ) -> Result<&Arc<StoredSchema>, SchemaRefusal> {
        match self.version(&reference.subject, Some(reference.version), scope) {
            Ok((_, version)) => Ok(self.schema_of(version)),
            Err(_) => Err(SchemaRefusal::MissingReference(reference.clone())),
        }
    }

    /// Everything that a schema of `size` bytes needs to be parsed, by the names of the references. Each schema comes after
    /// those on which it depends. Of two references with one name, the first that is reached counts.
    ///
    /// # Errors
    /// [`SchemaRefusal::MissingReference`], [`SchemaRefusal::TooLarge`]. Neither can happen for a stored schema.
    pub fn dependencies<'a>(
        &'a self,
        size: usize,
        references: &'a [SchemaReference],
    ) -> Result<Vec<(&'a str, &'a StoredSchema)>, SchemaRefusal> {
        let mut dependencies = Vec::new();
        self.add_dependencies(references, &mut BTreeSet::new(), &mut dependencies)?;

        let sizes = dependencies
            .iter()
            .map(|(_, schema)| schema.content.text.len());
        if size > MAX_SCHEMA_BYTES || size + sizes.sum::<usize>() > MAX_BYTES_WITH_DEPENDENCIES {
            return Err(SchemaRefusal::TooLarge);
        }
        Ok(dependencies)
    }

    fn add_dependencies<'a>(
        &'a self,
        references: &'a [SchemaReference],
        names: &mut BTreeSet<&'a str>,
        dependencies: &mut Vec<(&'a str, &'a StoredSchema)>,
    ) -> Result<(), SchemaRefusal> {
        // The order of the references must not matter, because the fingerprint ignores it (SR-6).
        let mut references: Vec<_> = references.iter().collect();
        references.sort_unstable();

        for reference in references {
            if !names.insert(&reference.name) {
                continue;
            }
            // This also bounds the recursion.
            if names.len() > MAX_DEPENDENCIES {
                return Err(SchemaRefusal::TooLarge);
            }

            let schema = self.resolve(reference, VersionScope::All)?;
            self.add_dependencies(&schema.content.references, names, dependencies)?;
            dependencies.push((&reference.name, schema));
        }
        Ok(())
    }
}
