//! The changes to the registry.

use quorate_auth::Tenant;
use quorate_types::{
    CompatibilityLevel, Fingerprint, RaftIndex, RegistryMode, SchemaGuid, SchemaId, SchemaVersion,
    SubjectName,
};
use serde::{Deserialize, Serialize};

use crate::limits::ledger::is_privileged;
use crate::schemas::state::SchemaContent;

/// A change to the schema registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SchemaChange {
    /// Adds a version to a subject, unless it has this schema already (SR-2).
    Register {
        /// The subject.
        subject: SubjectName,
        /// The schema.
        schema: NewSchema,
        /// The [`Baseline::revision`](crate::Baseline::revision) against which the schema was checked.
        revision: Option<RaftIndex>,
        /// The level at which it was checked.
        level: CompatibilityLevel,
        /// The tenant that is charged for it (SEC-36).
        #[serde(default, skip_serializing_if = "is_privileged")]
        tenant: Tenant,
    },
    /// Stores a version of another registry (SR-15).
    Import(ImportedVersion),
    /// Deletes versions of a subject (SR-4).
    Delete {
        /// The subject.
        subject: SubjectName,
        /// The version, or `None` for all.
        version: Option<SchemaVersion>,
        /// Whether the deletion is permanent.
        deletion: SchemaDeletion,
    },
    /// Changes a compatibility level.
    SetLevel {
        /// The subject, or `None` for the registry's default.
        subject: Option<SubjectName>,
        /// The new level, or `None` to inherit it.
        level: Option<CompatibilityLevel>,
        /// The tenant that is charged if the subject is new (SEC-36).
        #[serde(default, skip_serializing_if = "is_privileged")]
        tenant: Tenant,
    },
    /// Changes a mode.
    SetMode {
        /// The subject, or `None` for the registry's default.
        subject: Option<SubjectName>,
        /// The new mode, or `None` to inherit it.
        mode: Option<RegistryMode>,
        /// Whether an import may begin although IDs have been assigned here (SR-15).
        is_forced: bool,
        /// The tenant that is charged if the subject is new (SEC-36).
        #[serde(default, skip_serializing_if = "is_privileged")]
        tenant: Tenant,
    },
}

/// A schema that is proposed for storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewSchema {
    /// The part that is stored.
    pub content: SchemaContent,
    /// For each reference, the fingerprint of the schema with which this one was parsed.
    pub referenced: Vec<Fingerprint>,
}

/// A version of a subject, as another registry has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportedVersion {
    /// The subject.
    pub subject: SubjectName,
    /// The version.
    pub version: SchemaVersion,
    /// The schema's ID.
    pub id: SchemaId,
    /// The schema's GUID, if that registry has one.
    pub guid: Option<SchemaGuid>,
    /// The schema.
    pub schema: NewSchema,
    /// Whether the version is soft-deleted.
    pub is_deleted: bool,
    /// The tenant that is charged for it (SEC-36).
    #[serde(default, skip_serializing_if = "is_privileged")]
    pub tenant: Tenant,
}

/// The two steps in which a version is deleted (SR-4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SchemaDeletion {
    /// The version leaves listings and compatibility checks, but records with its ID can still be read.
    Soft,
    /// The version is removed, and with its last version the schema.
    Permanent,
}
