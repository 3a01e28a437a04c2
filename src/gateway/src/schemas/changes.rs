//! Proposes changes to the registry, and handles those that carry no schema: deletions, levels and modes (SR-4, SR-14).

use std::time::Duration;

use quorate_auth::{Operation, Resource};
use quorate_macros::boxed;
use quorate_metadata::{
    Command, Outcome, SchemaChange, SchemaDeletion, SchemaRefusal, Schemas, VersionScope,
};
use quorate_types::{CompatibilityLevel, ErrorCode, RegistryMode, SchemaVersion, SubjectName};
use tracing::info;

use crate::caller::Registry;
use crate::schemas::error::RegistryError;
use crate::schemas::permissions::resource_of;
use crate::schemas::reads::FoundVersion;

/// How long the quorum may take to confirm an image, or to decide a change.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// The versions of a subject that a deletion covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionTarget {
    /// All of them.
    Subject,
    /// The latest one.
    Latest,
    /// This one.
    Version(SchemaVersion),
}

impl<'a> Registry<'a> {
    /// The registry with every change from before this call.
    pub(super) async fn current(self) -> Result<Schemas, RegistryError> {
        self.caller.catch_up(QUORUM_TIMEOUT).await?;
        Ok(self.local())
    }

    /// Proposes a change after the caller has read [`Self::current`]. Returns its outcome, and a registry that normally shows it.
    async fn change(
        self,
        operation: Operation,
        resource: Resource<'_>,
        change: SchemaChange,
    ) -> Result<(Outcome, Schemas), RegistryError> {
        self.local().preview(&change)?;

        let command = Command::AlterSchemas(Box::new(change.clone()));
        match self
            .caller
            .propose(operation, resource, command, QUORUM_TIMEOUT)
            .await
        {
            Ok(outcome) => Ok((outcome, self.newest().await.0)),
            Err(error) if error.code == ErrorCode::InvalidRequest => {
                self.current().await?.preview(&change)?;
                Err(SchemaRefusal::Outdated.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Proposes a registration or an import.
    pub(super) async fn store(
        self,
        operation: Operation,
        resource: Resource<'_>,
        subject: &SubjectName,
        change: SchemaChange,
    ) -> Result<FoundVersion, RegistryError> {
        let (outcome, schemas) = self.change(operation, resource, change).await?;
        if let Outcome::Schema { id, version } = outcome
            && let Ok((_, entry)) = schemas.version(subject, Some(version), VersionScope::All)
            && entry.id == id
        {
            info!(%subject, %version, %id, "stored a schema");
            return Ok(FoundVersion::new(&schemas, version, entry));
        }
        Err(RegistryError::unavailable(
            "the schema was stored, but this node does not show it; try again",
        ))
    }

    /// Deletes versions of a subject, and returns their numbers (SR-4).
    ///
    /// # Errors
    /// [`RegistryError`]. After a retriable one, the versions may have been deleted.
    #[boxed('a)]
    pub async fn delete(
        self,
        subject: &'a SubjectName,
        target: DeletionTarget,
        deletion: SchemaDeletion,
    ) -> Result<Vec<SchemaVersion>, RegistryError> {
        let resource = resource_of(subject);
        self.caller.authorize(Operation::Delete, resource).await?;

        let schemas = self.current().await?;
        let scope = match deletion {
            SchemaDeletion::Soft => VersionScope::Live,
            SchemaDeletion::Permanent => VersionScope::All,
        };
        let version = match target {
            DeletionTarget::Subject => None,
            DeletionTarget::Latest => Some(schemas.version(subject, None, scope)?.0),
            DeletionTarget::Version(version) => Some(version),
        };
        let versions = schemas.versions_to_delete(subject, version, deletion)?;

        let change = SchemaChange::Delete {
            subject: subject.clone(),
            version,
            deletion,
        };
        self.change(Operation::Delete, resource, change).await?;
        info!(%subject, ?target, ?deletion, "deleted schemas");
        Ok(versions)
    }

    /// Sets the compatibility level of a subject or of the registry, or removes it with `None`. Returns the level that was
    /// effective before.
    ///
    /// # Errors
    /// [`RegistryError`]. After a retriable one, the level may have been changed.
    #[boxed('a)]
    pub async fn set_level(
        self,
        subject: Option<&'a SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> Result<CompatibilityLevel, RegistryError> {
        let resource = subject.map_or(Resource::CLUSTER, resource_of);
        if !self.caller.may(Operation::AlterConfigs, resource)
            && subject.is_some()
            && self.caller.may(Operation::Write, resource)
        {
            // KafkaJS's client sets the level when it registers a subject's first schema (SR-14).
            let current = self.current().await?.level(subject);
            if level == Some(current) {
                return Ok(current);
            }
        }
        self.caller
            .authorize(Operation::AlterConfigs, resource)
            .await?;

        let previous = self.current().await?.level(subject);
        let change = SchemaChange::SetLevel {
            subject: subject.cloned(),
            level,
            tenant: self.caller.tenant(),
        };
        self.change(Operation::AlterConfigs, resource, change)
            .await?;
        info!(
            subject = subject.map(SubjectName::as_str),
            ?level,
            "changed a compatibility level"
        );
        Ok(previous)
    }

    /// Sets the mode of a subject or of the registry, or removes it with `None`. Returns the mode that was effective before.
    /// See SR-15 for `is_forced`.
    ///
    /// # Errors
    /// [`RegistryError`]. After a retriable one, the mode may have been changed.
    #[boxed('a)]
    pub async fn set_mode(
        self,
        subject: Option<&'a SubjectName>,
        mode: Option<RegistryMode>,
        is_forced: bool,
    ) -> Result<RegistryMode, RegistryError> {
        // A subject that leaves an import would assign IDs that the other registry assigns too.
        let resource = || match subject {
            Some(subject)
                if mode != Some(RegistryMode::Import) && !is_importing(&self.local(), subject) =>
            {
                resource_of(subject)
            }
            _ => Resource::CLUSTER,
        };
        self.caller
            .confirm_refusal(|| self.caller.check(Operation::AlterConfigs, resource()))
            .await?;

        let previous = self.current().await?.mode(subject);
        let change = SchemaChange::SetMode {
            subject: subject.cloned(),
            mode,
            is_forced,
            tenant: self.caller.tenant(),
        };
        self.change(Operation::AlterConfigs, resource(), change)
            .await?;
        info!(
            subject = subject.map(SubjectName::as_str),
            ?mode,
            "changed the registry's mode"
        );
        Ok(previous)
    }
}

fn is_importing(schemas: &Schemas, subject: &SubjectName) -> bool {
    [None, Some(subject)]
        .into_iter()
        .any(|subject| schemas.mode(subject) == RegistryMode::Import)
}
