//! The reasons for which the registry refuses a request.

use quorate_auth::Tenant;
use quorate_types::{SchemaId, SchemaKey, SchemaReference, SchemaType, SchemaVersion, SubjectName};

/// Why the registry refuses a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // The messages describe the variants.
pub enum SchemaRefusal {
    #[error("subject {0} does not exist")]
    UnknownSubject(SubjectName),
    #[error("subject {0} has no version {1}")]
    UnknownVersion(SubjectName, SchemaVersion),
    #[error("schema {0} does not exist")]
    UnknownSchema(SchemaKey),
    #[error("subject {0} has no version with this schema")]
    NotRegistered(SubjectName),
    #[error("subject {0} is already soft-deleted; delete it permanently to remove it")]
    SubjectDeleted(SubjectName),
    #[error("subject {0} must be soft-deleted before it can be deleted permanently")]
    SubjectNotDeleted(SubjectName),
    #[error(
        "version {1} of subject {0} is already soft-deleted; delete it permanently to remove it"
    )]
    VersionDeleted(SubjectName, SchemaVersion),
    #[error("version {1} of subject {0} must be soft-deleted before it can be deleted permanently")]
    VersionNotDeleted(SubjectName, SchemaVersion),
    #[error("subject {0} has no compatibility level of its own")]
    NoLevel(SubjectName),
    #[error("subject {0} has no mode of its own")]
    NoMode(SubjectName),
    #[error(
        "the reference {:?} names version {} of subject {}, which does not exist; register it first",
        .0.name, .0.version, .0.subject
    )]
    MissingReference(SchemaReference),
    #[error("the reference {:?} names a schema of another type, {}", .0.name, .1)]
    ReferenceType(SchemaReference, SchemaType),
    #[error("two references have the name {0:?}")]
    DuplicateReference(String),
    #[error(
        "version {version} of subject {subject} cannot be deleted, because schema {referrer} refers to it"
    )]
    Referenced {
        subject: SubjectName,
        version: SchemaVersion,
        referrer: SchemaId,
    },
    #[error(
        "the mode is READONLY; to allow changes, set it to READWRITE with `quorate schema alter`"
    )]
    ReadOnly,
    #[error(
        "the mode is IMPORT, so new schemas must be registered with the other registry; end the import with \
         `quorate schema import --finish`, or promote the link that runs it"
    )]
    Importing,
    #[error("a schema can be given an ID or a version only in the mode IMPORT")]
    NotImporting,
    #[error(
        "this registry has already assigned IDs, which the other registry may use for different schemas; force the \
         import if you are sure that it does not"
    )]
    NotEmpty,
    #[error("ID or GUID {0} already belongs to a different schema")]
    KeyTaken(SchemaKey),
    #[error(
        "version {version} of subject {subject} already has schema {id}; delete that version permanently to replace it"
    )]
    VersionTaken {
        subject: SubjectName,
        version: SchemaVersion,
        id: SchemaId,
    },
    #[error(
        "a schema can have at most 1 MiB, or 4 MiB and 200 schemas with everything that it refers to; make it smaller"
    )]
    TooLarge,
    #[error(
        "the cluster's metadata has no room for more schemas of {0}; delete unused subjects permanently"
    )]
    NoRoom(Tenant),
    #[error("the registry has run out of IDs, or the subject of version numbers")]
    NumbersExhausted,
    #[error("the subject or a reference has changed during the check; try again")]
    Outdated,
}

impl SchemaRefusal {
    /// The `error_code` in Confluent's API, whose first three digits are the HTTP status (SR-12).
    pub fn code(&self) -> u32 {
        match self {
            Self::UnknownSubject(_) => 40401,
            Self::UnknownVersion(..) => 40402,
            Self::UnknownSchema(_) | Self::NotRegistered(_) => 40403,
            Self::SubjectDeleted(_) => 40404,
            Self::SubjectNotDeleted(_) => 40405,
            Self::VersionDeleted(..) => 40406,
            Self::VersionNotDeleted(..) => 40407,
            Self::NoLevel(_) => 40408,
            Self::NoMode(_) => 40409,
            Self::MissingReference(_) | Self::ReferenceType(..) | Self::DuplicateReference(_) => {
                42201
            }
            Self::ReadOnly
            | Self::Importing
            | Self::NotImporting
            | Self::NotEmpty
            | Self::KeyTaken(_)
            | Self::VersionTaken { .. } => 42205,
            Self::Referenced { .. } => 42206,
            Self::TooLarge | Self::NoRoom(_) | Self::NumbersExhausted => 42209,
            Self::Outdated => 50002,
        }
    }
}
