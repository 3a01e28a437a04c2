//! Copies the schemas of another registry with their IDs, for `quorate schema import` and for links (SR-15, LK-18).
//!
//! An import only adds versions, and follows soft deletions and levels. It never removes a schema, because records may need it.

mod copy;
mod reader;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use futures::{StreamExt, stream};
use quorate_macros::boxed;
use quorate_types::{CompatibilityLevel, SchemaId, SchemaType, SchemaVersion, SubjectName};

pub use self::copy::{ImportReport, VersionCopy, VersionKey};
pub use self::reader::{SourceRegistry, check_registry, parse_version};
use crate::schemas::reader::{Reader, SubjectListing};
use crate::source::{SourceError, SourceErrorKind, SourceResult};

/// The number of subjects that are listed at the same time.
const CONCURRENT_SUBJECTS: usize = 8;
/// The maximum number of versions at the source. The registry's 64 MiB have room for fewer.
const MAX_VERSIONS: usize = 1_000_000;
/// The number of IDs that the end of an import leaves to the source. It differs from the 2²⁰ that a recovery of the source
/// skips (SR-3).
const SKIPPED_IDS: u32 = 1_000_000;
/// The subject that holds the last of those IDs.
const PLACEHOLDER_SUBJECT: &str = "_quorate-skipped-ids";

/// The registry that receives an import, and that must be in the mode IMPORT. An error of the kind
/// [`SourceErrorKind::Rejected`] concerns only one version or level, so the import continues.
#[async_trait]
pub trait TargetRegistry: Send + Sync {
    /// All versions, including soft-deleted ones.
    async fn versions(&self) -> SourceResult<BTreeMap<VersionKey, VersionCopy>>;

    /// Stores a version, or changes whether it is soft-deleted. Returns it as the registry now has it.
    async fn import(&self, key: &VersionKey, version: &VersionCopy) -> SourceResult<VersionCopy>;

    /// A subject's own level, or the registry's default.
    async fn level(
        &self,
        subject: Option<&SubjectName>,
    ) -> SourceResult<Option<CompatibilityLevel>>;

    /// Sets or removes that level.
    async fn set_level(
        &self,
        subject: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> SourceResult<()>;

    /// Reports that `done` of the source's `total` versions have been handled.
    fn show_progress(&self, _done: usize, _total: usize) {}
}

/// Imports one registry repeatedly. After the first pass, a subject that has not changed costs four requests.
#[derive(Debug, Default)]
pub struct SchemaImporter {
    /// The versions that were found to have the same schema on both sides.
    verified: BTreeSet<VersionKey>,
}

impl SchemaImporter {
    /// Copies what the target lacks, and writes nothing if it lacks nothing. The future may be dropped at any time.
    ///
    /// # Errors
    /// If a registry does not respond, or the source cannot be listed. Other failures are in the report.
    #[boxed]
    pub async fn run(
        &mut self,
        source: &dyn SourceRegistry,
        target: &dyn TargetRegistry,
    ) -> SourceResult<ImportReport> {
        let mut pass = Pass {
            source: Reader(source),
            target,
            verified: &mut self.verified,
            stored: target.versions().await?,
            pending: BTreeMap::new(),
            report: ImportReport::default(),
        };

        let subjects = pass.list().await?;
        pass.copy_versions().await?;
        pass.copy_levels(subjects).await?;
        Ok(pass.report)
    }
}

/// Keeps new schemas from getting IDs that the source has assigned, or may still assign, but that were not copied (LK-18). It
/// does nothing if fewer than a million IDs remain.
///
/// The next ID is above all imported ones (SR-15), so this imports a soft-deleted placeholder. An import from this registry
/// copies the placeholder too, and thus knows where this cluster's own IDs begin.
///
/// # Errors
/// If the target does not respond, or is not in the mode IMPORT.
#[boxed]
pub async fn skip_ids(target: &dyn TargetRegistry) -> SourceResult<()> {
    let versions = target.versions().await?;
    let highest_id = versions.values().map(|version| version.id.get()).max();
    let id = highest_id.unwrap_or(0) + SKIPPED_IDS;
    // With the ID as its number, two clusters never have the same version with different IDs.
    let (Some(id), Some(number)) = (SchemaId::new(id), SchemaVersion::new(id)) else {
        return Ok(());
    };

    let subject = SubjectName::new(PLACEHOLDER_SUBJECT).expect("the name is valid");
    let placeholder = VersionCopy {
        id,
        guid: None,
        schema_type: SchemaType::Avro,
        text: r#"{"type":"record","name":"SkippedIds","fields":[]}"#.into(),
        references: Vec::new(),
        metadata: None,
        is_deleted: true,
        is_opaque: false,
    };
    target.import(&(subject, number), &placeholder).await?;
    Ok(())
}

struct Pass<'a> {
    source: Reader<'a>,
    target: &'a dyn TargetRegistry,
    verified: &'a mut BTreeSet<VersionKey>,
    /// The target's versions when the pass began.
    stored: BTreeMap<VersionKey, VersionCopy>,
    /// The source's versions that must be read, each with whether it is soft-deleted.
    pending: BTreeMap<VersionKey, bool>,
    report: ImportReport,
}

fn name_version((subject, version): &VersionKey) -> String {
    format!("version {version} of subject {subject}")
}

impl Pass<'_> {
    /// Finds the versions that must be read, and returns the subjects.
    async fn list(&mut self) -> SourceResult<Vec<SubjectName>> {
        let source = self.source;
        let names = source.subjects(&mut self.report).await?;
        self.report.subjects = names.len();
        self.verified.retain(|key| self.stored.contains_key(key));

        let known_subjects: BTreeSet<SubjectName> =
            self.verified.iter().map(|key| key.0.clone()).collect();
        let mut listings = stream::iter(names.clone())
            .map(|name| {
                let needs_latest = known_subjects.contains(&name);
                async move { (source.listing(&name, needs_latest).await, name) }
            })
            .buffered(CONCURRENT_SUBJECTS);

        while let Some((listing, name)) = listings.next().await {
            if let Some(listing) = self.report.tolerate(&format!("subject {name}"), listing)? {
                self.plan(&name, listing);
            }
            if self.report.versions > MAX_VERSIONS {
                let message = format!("the registry has more than {MAX_VERSIONS} versions");
                return Err(SourceError::new(SourceErrorKind::Unsupported, message));
            }
        }
        Ok(names)
    }

    fn plan(&mut self, name: &SubjectName, listing: SubjectListing) {
        // A subject that was deleted permanently and registered again has the same numbers for other schemas. So all versions
        // are read again whenever the latest one is new.
        let has_changed = listing.latest.is_some_and(|(number, latest)| {
            let stored = self.stored.get(&(name.clone(), number));
            stored.is_none_or(|stored| !stored.has_same_schema(&latest))
        });

        self.report.versions += listing.versions.len();
        for (number, is_deleted) in listing.versions {
            let key = (name.clone(), number);
            let stored = self.stored.get(&key);
            if has_changed || stored.is_none_or(|stored| stored.is_deleted != is_deleted) {
                self.verified.remove(&key);
            }
            if !self.verified.contains(&key) {
                self.pending.insert(key, is_deleted);
            }
        }
    }

    /// Copies the pending versions, each after those that it refers to. A version leaves `pending` when it is put on the stack,
    /// so a cycle ends with a missing reference. The stack keeps no texts, because a chain of references can be long.
    async fn copy_versions(&mut self) -> SourceResult<()> {
        let total = self.report.versions;
        let mut stack = Vec::new();
        while let Some((key, is_deleted)) = stack.pop().or_else(|| self.pending.pop_first()) {
            let remaining = self.pending.len() + stack.len() + 1;
            self.target
                .show_progress(total.saturating_sub(remaining), total);

            let what = name_version(&key);
            let version = self.source.version(&key, is_deleted).await;
            let Some(version) = self.report.tolerate(&what, version)? else {
                continue;
            };

            let dependency = version.references.iter().find_map(|reference| {
                let key = (reference.subject.clone(), reference.version);
                self.pending.remove_entry(&key)
            });
            if let Some(dependency) = dependency {
                stack.extend([(key, is_deleted), dependency]);
                continue;
            }

            let result = self.store(key, &version).await;
            self.report.tolerate(&what, result)?;
        }
        Ok(())
    }

    /// Stores a version unless the target has it, and verifies the target's copy.
    async fn store(&mut self, key: VersionKey, version: &VersionCopy) -> SourceResult<()> {
        let stored = match self.stored.get(&key) {
            None => {
                let stored = self.target.import(&key, version).await?;
                self.report.added_versions += 1;
                stored
            }
            Some(stored)
                if stored.has_same_schema(version) && stored.is_deleted != version.is_deleted =>
            {
                let stored = self.target.import(&key, version).await?;
                self.report.changed_versions += 1;
                stored
            }
            Some(stored) => stored.clone(),
        };

        if !stored.has_same_schema(version) {
            let difference = if stored.id == version.id {
                format!("ID {} has another text here", version.id)
            } else {
                format!(
                    "it has ID {} at the source, but {} here",
                    version.id, stored.id
                )
            };
            let message = format!("{difference}; to replace it, delete it permanently here");
            return Err(SourceError::new(SourceErrorKind::Rejected, message));
        }
        if stored.is_opaque {
            let why = "Quorate cannot parse it, so it is served to clients, but not used for checks or decoding";
            self.report.warn(&name_version(&key), why);
        }
        self.verified.insert(key);
        Ok(())
    }

    async fn copy_levels(&mut self, subjects: Vec<SubjectName>) -> SourceResult<()> {
        let source = self.source;
        let scopes: Vec<_> = [None]
            .into_iter()
            .chain(subjects.into_iter().map(Some))
            .collect();
        let mut settings = stream::iter(scopes)
            .map(|subject| async move { (source.settings(subject.as_ref()).await, subject) })
            .buffered(CONCURRENT_SUBJECTS);

        while let Some((settings, subject)) = settings.next().await {
            let what = match &subject {
                Some(subject) => format!("the settings of subject {subject}"),
                None => "the default settings".to_owned(),
            };
            let settings = match settings {
                // Some registries answer with an arbitrary error if there is no level.
                Err(error) if error.kind == SourceErrorKind::Rejected => {
                    self.report
                        .warn(&what, &format!("cannot read them: {error}"));
                    continue;
                }
                result => self.report.tolerate(&what, result)?,
            };
            let Some(settings) = settings else {
                continue;
            };

            if settings.has_rules {
                self.report.fail(&what, reader::RULES);
            }
            let result = self.copy_level(subject.as_ref(), settings.level).await;
            self.report.tolerate(&what, result)?;
        }
        Ok(())
    }

    async fn copy_level(
        &mut self,
        subject: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> SourceResult<()> {
        // The target always has a default level.
        if subject.is_none() && level.is_none() {
            return Ok(());
        }

        if self.target.level(subject).await? != level {
            self.target.set_level(subject, level).await?;
            self.report.changed_levels += 1;
        }
        Ok(())
    }
}
