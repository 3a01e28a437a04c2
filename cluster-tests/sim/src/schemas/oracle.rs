//! The checker of I70 to I72. It reads the stored schemas and subjects, and uses none of the registry's indexes or decisions.
//!
//! Not verified: that a registration eventually succeeds, and the reasons for refusals.

use std::collections::HashMap;
use std::time::Duration;

use quorate_metadata::{
    Command, SchemaChange, SchemaContent, SchemaDeletion, SchemaLookup, Schemas, StoredSchema,
    SubjectVersion,
};
use quorate_types::{
    CompatibilityLevel, Fingerprint, RegistryMode, SchemaKey, SchemaVersion, SubjectName,
};

use crate::counts::SchemaCounts;
use crate::invariants::AppliedEntry;
use crate::schemas::model::{can_read, describe_check, fingerprint};

const I70: &str = "I70 an ID or a GUID names one schema";
const I71: &str = "I71 a new version was checked against its subject";
const I72: &str = "I72 references and acknowledged IDs resolve";

/// What the IDs and GUIDs of a run have named.
#[derive(Default)]
pub(crate) struct SchemaOracle {
    /// The schemas of the last image.
    stored: HashMap<SchemaKey, Fingerprint>,
    /// All schemas that each key has ever named, including those in lost entries. Only imports add a second one.
    history: HashMap<SchemaKey, Vec<Fingerprint>>,
    /// The time of the first acknowledgment of each stored key.
    acknowledged_at: HashMap<SchemaKey, Duration>,
    /// The keys of all acknowledgments, in order.
    pub(super) answers: Vec<SchemaKey>,
}

impl SchemaOracle {
    /// Checks what an entry has done to the registry. Every node's image is the result of some entry.
    pub(super) fn check_entry(
        &mut self,
        entry: &AppliedEntry<'_>,
        counts: &mut SchemaCounts,
    ) -> Result<(), String> {
        let before = entry.before.schemas();
        let after = entry.after.schemas();
        if before == after {
            return Ok(());
        }
        let (Command::AlterSchemas(change), false) = (&entry.envelope.commands[0], entry.repeat)
        else {
            return Err("M5: a repeated or unrelated proposal changes the registry".to_owned());
        };

        self.check_keys(after, change, counts)?;
        check_references(after)?;
        check_new_versions(before, after, change, counts)?;
        check_deletions(before, after, change, counts)?;
        self.store(after);
        Ok(())
    }

    /// Continues from an earlier registry. Returns the number of acknowledged IDs and GUIDs that are lost.
    pub(crate) fn on_recovery(&mut self, schemas: &Schemas) -> u64 {
        let old_count = self.acknowledged_at.len();
        self.store(schemas);
        (old_count - self.acknowledged_at.len()) as u64
    }

    fn store(&mut self, schemas: &Schemas) {
        self.stored = keys(schemas).collect();
        self.acknowledged_at
            .retain(|key, _| self.stored.contains_key(key));
    }

    fn check_keys(
        &mut self,
        after: &Schemas,
        change: &SchemaChange,
        counts: &mut SchemaCounts,
    ) -> Result<(), String> {
        for (key, fingerprint) in keys(after) {
            match self.stored.insert(key, fingerprint) {
                Some(old) if old == fingerprint => continue,
                Some(_) => return Err(format!("{I70}: {key} is stored with a second schema")),
                None => {}
            }

            let history = self.history.entry(key).or_default();
            if history.iter().any(|old| *old != fingerprint) {
                if !matches!(change, SchemaChange::Import(_)) {
                    return Err(format!("{I70}: {key} has named another schema before"));
                }
                counts.reused_keys += 1;
            }
            history.push(fingerprint);
        }
        Ok(())
    }

    /// Records that a client got the ID and the GUID of `schema` for the schema with this fingerprint.
    pub(super) fn on_acknowledgment(
        &mut self,
        schema: &StoredSchema,
        fingerprint: Fingerprint,
        now: Duration,
    ) -> Result<(), String> {
        self.check_meaning(SchemaKey::Id(schema.id), fingerprint)?;
        for key in keys_of(schema) {
            self.answers.push(key);
            if self.stored.contains_key(&key) {
                self.acknowledged_at.entry(key).or_insert(now);
            }
        }
        Ok(())
    }

    /// Checks the answer to a lookup that reached its node at `started_at`.
    pub(super) fn check_lookup(
        &self,
        key: SchemaKey,
        lookup: SchemaLookup<'_>,
        started_at: Duration,
    ) -> Result<(), String> {
        match (lookup, self.acknowledged_at.get(&key)) {
            (SchemaLookup::Found(schema), _) => self.check_meaning(key, schema.content.fingerprint),
            (SchemaLookup::Missing, Some(time)) if *time < started_at => Err(format!(
                "{I72}: a node says that {key} is unknown, but it was acknowledged at {time:?}"
            )),
            _ => Ok(()),
        }
    }

    fn check_meaning(&self, key: SchemaKey, fingerprint: Fingerprint) -> Result<(), String> {
        match self.history.get(&key) {
            Some(history) if history.contains(&fingerprint) => Ok(()),
            _ => Err(format!("{I70}: a client gets {key} for another schema")),
        }
    }
}

fn keys_of(schema: &StoredSchema) -> [SchemaKey; 2] {
    [SchemaKey::Id(schema.id), SchemaKey::Guid(schema.guid)]
}

fn keys(schemas: &Schemas) -> impl Iterator<Item = (SchemaKey, Fingerprint)> {
    let schemas = schemas.all().values();
    schemas.flat_map(|schema| keys_of(schema).map(|key| (key, schema.content.fingerprint)))
}

fn versions(
    schemas: &Schemas,
) -> impl Iterator<Item = (&SubjectName, SchemaVersion, &SubjectVersion)> {
    schemas.subjects().iter().flat_map(|(name, subject)| {
        let versions = subject.versions.iter();
        versions.map(move |(number, version)| (name, *number, version))
    })
}

fn version_in<'a>(
    schemas: &'a Schemas,
    name: &SubjectName,
    number: SchemaVersion,
) -> Option<&'a SubjectVersion> {
    schemas.subjects().get(name)?.versions.get(&number)
}

/// Checks that each version has a schema, and that each reference names the schema with which its referrer was parsed.
fn check_references(schemas: &Schemas) -> Result<(), String> {
    for (name, number, version) in versions(schemas) {
        if !schemas.all().contains_key(&version.id) {
            return Err(format!("{I72}: version {number} of {name} has no schema"));
        }
    }

    for (id, schema) in schemas.all() {
        let content = &schema.content;
        let mut referenced = Vec::new();
        for reference in &content.references {
            let version = version_in(schemas, &reference.subject, reference.version)
                .ok_or_else(|| format!("{I72}: schema {id} lacks {reference:?}"))?;
            referenced.push(schemas.all()[&version.id].content.fingerprint);
        }
        if fingerprint(&content.text, &content.references, &referenced) != content.fingerprint {
            return Err(format!("{I72}: a reference of schema {id} has changed"));
        }
    }
    Ok(())
}

fn check_new_versions(
    before: &Schemas,
    after: &Schemas,
    change: &SchemaChange,
    counts: &mut SchemaCounts,
) -> Result<(), String> {
    for (name, number, version) in versions(after) {
        if version_in(before, name, number).is_some_and(|old| version.is_deleted || !old.is_deleted)
        {
            continue;
        }

        let own_mode = before.subjects().get(name).and_then(|subject| subject.mode);
        let mode = match (own_mode, before.mode(None)) {
            // No subject may assign IDs while the whole registry imports (SR-15).
            (Some(RegistryMode::ReadWrite), RegistryMode::Import) => RegistryMode::Import,
            (own_mode, default_mode) => own_mode.unwrap_or(default_mode),
        };
        match (change, mode) {
            (SchemaChange::Import(_), RegistryMode::Import) => counts.imports += 1,
            (SchemaChange::Register { schema, .. }, RegistryMode::ReadWrite) => {
                check_compatibility(before, name, &schema.content)
                    .map_err(|reason| format!("{I71}: version {number} of {name} {reason}"))?;
                counts.registrations += 1;
                counts.references += schema.referenced.len() as u64;
            }
            (_, mode) => return Err(format!("{I71}: {name} gets version {number} in {mode}")),
        }
    }
    Ok(())
}

fn check_compatibility(
    before: &Schemas,
    name: &SubjectName,
    content: &SchemaContent,
) -> Result<(), String> {
    let subject = before.subjects().get(name);
    let own_level = subject.and_then(|subject| subject.level);
    let level = own_level.unwrap_or(before.level(None));
    let (is_backward, is_forward, count) = match level {
        CompatibilityLevel::None => (false, false, 0),
        CompatibilityLevel::Backward => (true, false, 1),
        CompatibilityLevel::Forward => (false, true, 1),
        CompatibilityLevel::Full => (true, true, 1),
        CompatibilityLevel::BackwardTransitive => (true, false, usize::MAX),
        CompatibilityLevel::ForwardTransitive => (false, true, usize::MAX),
        CompatibilityLevel::FullTransitive => (true, true, usize::MAX),
    };
    let earlier_versions: Vec<_> = subject
        .into_iter()
        .flat_map(|subject| subject.versions.iter().rev())
        .filter(|(_, version)| !version.is_deleted)
        .take(count)
        .map(|(number, version)| (*number, &before.all()[&version.id].content))
        .collect();

    let expected = describe_check(level, earlier_versions.iter().copied());
    let actual = content.metadata.as_deref().unwrap_or_default();
    if actual != expected {
        return Err(format!("was checked with {actual} instead of {expected}"));
    }
    for (number, earlier) in earlier_versions {
        if (is_backward && !can_read(content, earlier))
            || (is_forward && !can_read(earlier, content))
        {
            return Err(format!("is not {level} compatible with version {number}"));
        }
    }
    Ok(())
}

/// Checks that only the permanent deletion of a soft-deleted version removes it, and with it perhaps an ID (SR-4).
fn check_deletions(
    before: &Schemas,
    after: &Schemas,
    change: &SchemaChange,
    counts: &mut SchemaCounts,
) -> Result<(), String> {
    for (name, number, old) in versions(before) {
        match (version_in(after, name, number), change) {
            (Some(new), _) if new.id == old.id => {
                counts.soft_deletions += u64::from(new.is_deleted && !old.is_deleted);
            }
            (
                None,
                SchemaChange::Delete {
                    subject,
                    version,
                    deletion: SchemaDeletion::Permanent,
                },
            ) if old.is_deleted && subject == name && version.unwrap_or(number) == number => {
                counts.permanent_deletions += 1;
            }
            _ => return Err(format!("{I72}: version {number} of {name} has vanished")),
        }
    }
    Ok(())
}
