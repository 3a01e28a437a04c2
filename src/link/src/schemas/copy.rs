//! A version as an import copies it, and the report of a pass.

use std::sync::Arc;

use quorate_types::{
    SchemaGuid, SchemaId, SchemaReference, SchemaType, SchemaVersion, SubjectName,
};

use crate::source::{SourceError, SourceErrorKind, SourceResult};
use crate::text::printable;

/// The maximum number of failures, and of warnings, in a report.
const MAX_REMARKS: usize = 1_000;

/// Names a version of a subject.
pub type VersionKey = (SubjectName, SchemaVersion);

/// What an import copies of one version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionCopy {
    /// The schema's ID.
    pub id: SchemaId,
    /// Its GUID, if the registry has one.
    pub guid: Option<SchemaGuid>,
    /// Its language.
    pub schema_type: SchemaType,
    /// Its text.
    pub text: Arc<str>,
    /// The versions to which it refers directly.
    pub references: Vec<SchemaReference>,
    /// Its `metadata`, as a JSON object.
    pub metadata: Option<Arc<str>>,
    /// Whether the version is soft-deleted.
    pub is_deleted: bool,
    /// Whether the registry that has this copy cannot parse it (SR-15).
    pub is_opaque: bool,
}

impl VersionCopy {
    pub(super) fn has_same_schema(&self, other: &Self) -> bool {
        self.id == other.id && self.text == other.text && self.references == other.references
    }
}

/// The result of one pass of an import.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportReport {
    /// The number of subjects at the source.
    pub subjects: usize,
    /// The number of their versions.
    pub versions: usize,
    /// The number of versions that this pass has added.
    pub added_versions: usize,
    /// The number of versions that it has soft-deleted or restored.
    pub changed_versions: usize,
    /// The number of levels that it has changed.
    pub changed_levels: usize,
    /// The first 1,000 things that were not copied, each with the reason.
    pub failures: Vec<String>,
    /// The first 1,000 opaque schemas, and levels that the source does not reveal.
    pub warnings: Vec<String>,
}

impl ImportReport {
    pub(super) fn fail(&mut self, what: &str, why: &str) {
        if self.failures.len() < MAX_REMARKS {
            self.failures
                .push(format!("{}: {}", printable(what), printable(why)));
        }
    }

    pub(super) fn warn(&mut self, what: &str, why: &str) {
        if self.warnings.len() < MAX_REMARKS {
            self.warnings
                .push(format!("{}: {}", printable(what), printable(why)));
        }
    }

    /// Records an error that concerns only `what`, and returns one that would also hit the remaining requests.
    pub(super) fn tolerate<T>(
        &mut self,
        what: &str,
        result: SourceResult<T>,
    ) -> SourceResult<Option<T>> {
        use SourceErrorKind::{Malformed, NotAuthorized, Rejected, Unsupported};

        match result {
            Ok(value) => Ok(Some(value)),
            Err(SourceError {
                kind: Malformed | NotAuthorized | Rejected | Unsupported,
                message,
            }) => {
                self.fail(what, &message);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
