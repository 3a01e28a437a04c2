//! The requests that carry a schema: registration, import, lookup and the test of compatibility (SR-2, SR-15).

use std::sync::Arc;
use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_broker::schema_source;
use quorate_macros::boxed;
use quorate_metadata::{
    Baseline, Freshness, ImportedVersion, MAX_DEPENDENCIES, NewSchema, SchemaChange, SchemaContent,
    SchemaRefusal, Schemas, VersionScope,
};
use quorate_schema::{Check, Conflict, EarlierVersion, SchemaSource, fingerprint};
use quorate_types::{
    CompatibilityLevel, Fingerprint, RegistryMode, SchemaGuid, SchemaId, SchemaReference,
    SchemaType, SchemaVersion, SubjectName,
};
use tokio::time::Instant;

use crate::caller::Registry;
use crate::schemas::error::RegistryError;
use crate::schemas::permissions::resource_of;
use crate::schemas::reads::FoundVersion;

/// How long a registration starts over after concurrent changes (SR-2).
const RETRY_TIME: Duration = Duration::from_secs(5);
/// The number of earlier versions that one child process compares, so that its limits do not depend on a subject's age.
const VERSIONS_PER_CHECK: usize = 16;

/// A schema as a client has sent it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaInput {
    /// Its language.
    pub schema_type: SchemaType,
    /// Its text.
    pub text: Arc<str>,
    /// The versions to which it refers directly.
    pub references: Vec<SchemaReference>,
    /// Its `metadata`, as JSON.
    pub metadata: Option<Arc<str>>,
}

/// The names that another registry has given to a schema (SR-15).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportedNames {
    /// Its ID.
    pub id: SchemaId,
    /// Its version. The default is the subject's next one.
    pub version: Option<SchemaVersion>,
    /// Its GUID, if that registry has one.
    pub guid: Option<SchemaGuid>,
    /// Whether the version is soft-deleted.
    pub is_deleted: bool,
}

/// The versions with which a test of compatibility compares a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareWith {
    /// The same as a registration.
    Baseline,
    /// The latest one, if there is any.
    Latest,
    /// This one.
    Version(SchemaVersion),
}

/// A client's schema whose references have been resolved.
struct Draft<'a> {
    input: &'a SchemaInput,
    source: SchemaSource,
    referenced: Vec<Fingerprint>,
}

impl<'a> Draft<'a> {
    fn new(
        schemas: &Schemas,
        input: &'a SchemaInput,
        scope: VersionScope,
    ) -> Result<Self, SchemaRefusal> {
        let mut referenced = Vec::new();
        for reference in &input.references {
            referenced.push(schemas.resolve(reference, scope)?.content.fingerprint);
        }
        Ok(Self {
            input,
            source: schema_source(schemas, input.schema_type, &input.text, &input.references)?,
            referenced,
        })
    }

    /// The fingerprint of `content` together with this schema's type and references.
    fn fingerprint(&self, content: &[u8]) -> Fingerprint {
        let references: Vec<_> = self
            .input
            .references
            .iter()
            .zip(self.referenced.iter().copied())
            .collect();
        fingerprint(self.input.schema_type, content, &references)
    }

    /// What identifies a check of this schema.
    fn check_key(&self, purpose: &[u8]) -> Fingerprint {
        let text = self.fingerprint(self.input.text.as_bytes());
        self.fingerprint(&[&text.0, purpose].concat())
    }

    fn to_schema(&self, text: Arc<str>, fingerprint: Fingerprint) -> NewSchema {
        NewSchema {
            content: SchemaContent {
                schema_type: self.input.schema_type,
                text,
                references: self.input.references.clone(),
                metadata: self.input.metadata.clone(),
                fingerprint,
                is_opaque: false,
            },
            referenced: self.referenced.clone(),
        }
    }

    /// The schema as it is stored if it cannot be parsed.
    fn to_opaque(&self) -> NewSchema {
        // The prefix keeps a text from passing for the digest of a canonical form.
        let content = [&[0; 32], self.input.text.as_bytes()].concat();
        let mut schema = self.to_schema(Arc::clone(&self.input.text), self.fingerprint(&content));
        schema.content.is_opaque = true;
        schema
    }
}

impl<'a> Registry<'a> {
    /// Adds a schema to a subject, unless a live version has it already. Returns that version.
    ///
    /// # Errors
    /// [`RegistryError`]. After a retriable one, the schema may have been registered.
    #[boxed('a)]
    pub async fn register(
        self,
        subject: &'a SubjectName,
        input: &'a SchemaInput,
    ) -> Result<FoundVersion, RegistryError> {
        self.authorize_input(Operation::Write, subject, input)
            .await?;

        let mut turn = None;
        loop {
            let (schemas, freshness) = self.newest().await;
            let confirmed = |refusal| self.confirmed(refusal, freshness);
            let draft = Draft::new(&schemas, input, VersionScope::All).map_err(confirmed)?;
            let schema = match self
                .identify(&schemas, subject, &draft, VersionScope::Live)
                .await?
            {
                Ok(version) => return Ok(version),
                Err(schema) => schema,
            };
            schemas
                .check_registration_mode(subject)
                .map_err(confirmed)?;
            if freshness == Freshness::Unconfirmed {
                return Err(confirmed(SchemaRefusal::NotRegistered(subject.clone())));
            }

            let (_, deadline) = match &turn {
                Some(turn) => turn,
                None => turn.insert((
                    self.gateway.registry().turns.wait(subject).await?,
                    Instant::now() + RETRY_TIME,
                )),
            };
            let local = self.local();
            if let Some((number, entry)) =
                local.find_version(subject, schema.content.fingerprint, VersionScope::Live)
            {
                return Ok(FoundVersion::new(&local, number, entry));
            }

            match self
                .compare_and_set(&schemas, subject, &draft, schema)
                .await
            {
                Err(RegistryError::Refused(SchemaRefusal::Outdated))
                    if Instant::now() < *deadline => {}
                result => return result,
            }
        }
    }

    async fn compare_and_set(
        self,
        schemas: &Schemas,
        subject: &SubjectName,
        draft: &Draft<'_>,
        schema: NewSchema,
    ) -> Result<FoundVersion, RegistryError> {
        let baseline = schemas.baseline(subject);
        let Baseline {
            revision, level, ..
        } = baseline;
        if let Some(conflict) = self.find_conflict(schemas, draft, &baseline).await? {
            return Err(RegistryError::Incompatible { level, conflict });
        }

        let change = SchemaChange::Register {
            subject: subject.clone(),
            schema,
            revision,
            level,
            tenant: self.caller.tenant(),
        };
        self.store(Operation::Write, resource_of(subject), subject, change)
            .await
    }

    /// Stores a version of another registry with its ID. A schema that cannot be parsed is stored as opaque (SR-15).
    ///
    /// # Errors
    /// [`RegistryError`]. After a retriable one, the version may have been stored.
    #[boxed('a)]
    pub async fn import(
        self,
        subject: &'a SubjectName,
        input: &'a SchemaInput,
        names: ImportedNames,
    ) -> Result<FoundVersion, RegistryError> {
        self.caller
            .authorize(Operation::AlterConfigs, Resource::CLUSTER)
            .await?;
        check_reference_count(input)?;

        let schemas = self.current().await?;
        if schemas.mode(Some(subject)) != RegistryMode::Import {
            return Err(SchemaRefusal::NotImporting.into());
        }
        let draft = Draft::new(&schemas, input, VersionScope::All)?;
        let mut schema = match self.parse_draft(&draft).await {
            Err(RegistryError::Invalid(_)) => draft.to_opaque(),
            result => result?,
        };
        schema.content.text = Arc::clone(&input.text);

        let last = schemas
            .version(subject, None, VersionScope::All)
            .map_or(0, |(number, _)| number.get());
        let version = names
            .version
            .or(schemas.versions_with(subject, names.id).last())
            .or(SchemaVersion::new(last + 1));
        let change = SchemaChange::Import(ImportedVersion {
            subject: subject.clone(),
            version: version.ok_or(SchemaRefusal::NumbersExhausted)?,
            id: names.id,
            guid: names.guid,
            schema,
            is_deleted: names.is_deleted,
            tenant: self.caller.tenant(),
        });
        self.store(Operation::AlterConfigs, Resource::CLUSTER, subject, change)
            .await
    }

    /// Finds the version of a subject that has a schema, however it is spelled (SR-6).
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownSubject`], [`SchemaRefusal::NotRegistered`], and others for an invalid schema.
    #[boxed('a)]
    pub async fn look_up(
        self,
        subject: &'a SubjectName,
        input: &'a SchemaInput,
        scope: VersionScope,
    ) -> Result<FoundVersion, RegistryError> {
        self.authorize_input(Operation::Describe, subject, input)
            .await?;

        let (schemas, freshness) = self.newest().await;
        let confirmed = |refusal| self.confirmed(refusal, freshness);
        schemas.subject(subject, scope).map_err(confirmed)?;
        let draft = Draft::new(&schemas, input, VersionScope::All).map_err(confirmed)?;
        let version = self.identify(&schemas, subject, &draft, scope).await?;
        version.map_err(|_| confirmed(SchemaRefusal::NotRegistered(subject.clone())))
    }

    /// Tests whether a schema satisfies its subject's level, and returns the conflict if it does not.
    ///
    /// # Errors
    /// [`SchemaRefusal::UnknownVersion`], and others for an invalid schema.
    #[boxed('a)]
    pub async fn test_compatibility(
        self,
        subject: &'a SubjectName,
        input: &'a SchemaInput,
        target: CompareWith,
    ) -> Result<Option<Conflict>, RegistryError> {
        self.authorize_input(Operation::Describe, subject, input)
            .await?;

        let schemas = self.current().await?;
        let mut baseline = schemas.baseline(subject);
        match target {
            CompareWith::Baseline => {}
            CompareWith::Latest => baseline.versions.truncate(1),
            CompareWith::Version(number) => {
                let version = schemas.version(subject, Some(number), VersionScope::Live);
                let (_, entry) =
                    version.map_err(|_| SchemaRefusal::UnknownVersion(subject.clone(), number))?;
                baseline.versions = vec![(number, Arc::clone(schemas.schema_of(entry)))];
            }
        }

        let draft = Draft::new(&schemas, input, VersionScope::Live)?;
        self.parse_draft(&draft).await?;
        self.find_conflict(&schemas, &draft, &baseline).await
    }

    async fn authorize_input(
        self,
        operation: Operation,
        subject: &SubjectName,
        input: &SchemaInput,
    ) -> Result<(), RegistryError> {
        self.caller
            .authorize(operation, resource_of(subject))
            .await?;
        check_reference_count(input)?;

        for reference in &input.references {
            self.authorize_version(&reference.subject, Some(reference.version))
                .await?;
        }
        Ok(())
    }

    /// Returns the version of a subject that has this schema, or else the schema as it would be stored.
    async fn identify(
        self,
        schemas: &Schemas,
        subject: &SubjectName,
        draft: &Draft<'_>,
        scope: VersionScope,
    ) -> Result<Result<FoundVersion, NewSchema>, RegistryError> {
        let find = |schema: &NewSchema| {
            let (number, entry) =
                schemas.find_version(subject, schema.content.fingerprint, scope)?;
            Some(FoundVersion::new(schemas, number, entry))
        };

        // The serializers of an opaque schema must keep working after an import.
        if let Some(version) = find(&draft.to_opaque()) {
            return Ok(Ok(version));
        }
        let schema = self.parse_draft(draft).await?;
        Ok(find(&schema).ok_or(schema))
    }

    async fn parse_draft(self, draft: &Draft<'_>) -> Result<NewSchema, RegistryError> {
        let check = Check {
            source: draft.source.clone(),
            level: CompatibilityLevel::None,
            earlier: Vec::new(),
        };
        let verdict = self
            .gateway
            .registry()
            .checker
            .run(draft.check_key(&[]), check)
            .await?;
        Ok(draft.to_schema(
            verdict.text.as_str().into(),
            draft.fingerprint(&verdict.digest.0),
        ))
    }

    async fn find_conflict(
        self,
        schemas: &Schemas,
        draft: &Draft<'_>,
        baseline: &Baseline,
    ) -> Result<Option<Conflict>, RegistryError> {
        for versions in baseline.versions.chunks(VERSIONS_PER_CHECK) {
            let mut purpose = baseline.level.name().as_bytes().to_vec();
            let mut earlier = Vec::new();
            for (version, schema) in versions {
                let content = &schema.content;
                if content.is_opaque {
                    return Err(RegistryError::Invalid(format!(
                        "it cannot be compared with version {version}, which was imported although Quorate cannot \
                         parse it; set the subject's level to NONE for this registration"
                    )));
                }
                purpose.extend(version.get().to_be_bytes());
                purpose.extend(content.fingerprint.0);
                earlier.push(EarlierVersion {
                    version: *version,
                    source: schema_source(
                        schemas,
                        content.schema_type,
                        &content.text,
                        &content.references,
                    )?,
                });
            }

            let check = Check {
                source: draft.source.clone(),
                level: baseline.level,
                earlier,
            };
            let verdict = self
                .gateway
                .registry()
                .checker
                .run(draft.check_key(&purpose), check)
                .await?;
            if verdict.conflict.is_some() {
                return Ok(verdict.conflict.clone());
            }
        }
        Ok(None)
    }
}

fn check_reference_count(input: &SchemaInput) -> Result<(), SchemaRefusal> {
    if input.references.len() > MAX_DEPENDENCIES {
        return Err(SchemaRefusal::TooLarge);
    }
    Ok(())
}
