//! Imports the schemas of a link's source, and ends that import when all mirrors are promoted (LK-18).
//!
//! Only an operator's request enters the mode IMPORT. The background job can only leave it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_auth::Login;
use quorate_link::{
    SchemaImporter, SourceError, SourceErrorKind, SourceResult, TargetRegistry, VersionCopy,
    VersionKey, skip_ids,
};
use quorate_macros::{boxed, boxed_methods};
use quorate_metadata::{LinkChange, LinkSettings, MetadataImage, SchemaRefusal, StoredSchema};
use quorate_types::{CompatibilityLevel, LinkName, RegistryMode, SubjectName};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::info;

use crate::admin::ChangeMode;
use crate::caller::Caller;
use crate::gateway::Gateway;
use crate::links::import_state::LinkImport;
use crate::links::remote_registry::RemoteRegistry;
use crate::schemas::error::RegistryError;
use crate::schemas::registration::{ImportedNames, SchemaInput};

/// The pause between two passes of the import.
const INTERVAL: Duration = Duration::from_secs(30);
/// The pause before an error that may pass is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The time limit for a pass. The next one continues its work.
const PASS_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether a link has mirrors, and all of them are promoted.
pub(super) fn is_promoted(image: &MetadataImage, link: &LinkName) -> bool {
    let mut mirrors = image.links().mirrors_of(link).peekable();
    mirrors.peek().is_some() && mirrors.all(|(_, mirror)| mirror.state.is_promoted())
}

fn registry_of<'a>(image: &'a MetadataImage, link: &LinkName) -> Option<&'a str> {
    image.links().get(link)?.settings.registry.as_deref()
}

/// The URL from which a link must still import schemas.
pub(super) fn active_registry<'a>(image: &'a MetadataImage, link: &LinkName) -> Option<&'a str> {
    registry_of(image, link).filter(|_| !is_promoted(image, link))
}

/// Whether a link's mirrors are promoted, but its import has not ended yet.
pub(super) fn must_end_import(image: &MetadataImage, link: &LinkName) -> bool {
    registry_of(image, link).is_some() && is_promoted(image, link)
}

fn to_source_error(error: RegistryError) -> SourceError {
    let kind = match error {
        RegistryError::Request(_) | RegistryError::Refused(SchemaRefusal::Outdated) => {
            SourceErrorKind::Transient
        }
        _ => SourceErrorKind::Rejected,
    };
    SourceError::new(kind, error.to_string())
}

fn to_copy(schema: &StoredSchema, is_deleted: bool) -> VersionCopy {
    let content = &schema.content;
    VersionCopy {
        id: schema.id,
        guid: Some(schema.guid),
        schema_type: content.schema_type,
        text: Arc::clone(&content.text),
        references: content.references.clone(),
        metadata: content.metadata.clone(),
        is_deleted,
        is_opaque: content.is_opaque,
    }
}

/// This cluster's registry, with the node's own permissions.
struct LocalRegistry(Caller);

#[boxed_methods]
impl TargetRegistry for LocalRegistry {
    async fn versions(&self) -> SourceResult<BTreeMap<VersionKey, VersionCopy>> {
        let image = self.0.newest_metadata().await;
        let schemas = image.schemas();
        if schemas.mode(None) != RegistryMode::Import {
            let message = "this cluster's registry has left the mode IMPORT; if that is intended, run \
                           `quorate link alter` with --registry none";
            return Err(SourceError::new(SourceErrorKind::Rejected, message));
        }

        let mut versions = BTreeMap::new();
        for (name, subject) in schemas.subjects() {
            for (number, version) in &subject.versions {
                let copy = to_copy(schemas.schema_of(version), version.is_deleted);
                versions.insert((name.clone(), *number), copy);
            }
        }
        Ok(versions)
    }

    async fn import(&self, key: &VersionKey, version: &VersionCopy) -> SourceResult<VersionCopy> {
        let input = SchemaInput {
            schema_type: version.schema_type,
            text: Arc::clone(&version.text),
            references: version.references.clone(),
            metadata: version.metadata.clone(),
        };
        let names = ImportedNames {
            id: version.id,
            version: Some(key.1),
            guid: version.guid,
            is_deleted: version.is_deleted,
        };
        let result = self.0.registry().import(&key.0, &input, names).await;
        let stored = result.map_err(to_source_error)?;
        Ok(to_copy(&stored.schema.schema, stored.is_deleted))
    }

    async fn level(
        &self,
        subject: Option<&SubjectName>,
    ) -> SourceResult<Option<CompatibilityLevel>> {
        let image = self.0.metadata();
        let schemas = image.schemas();
        Ok(match subject {
            Some(name) => schemas.subjects().get(name).and_then(|entry| entry.level),
            None => Some(schemas.level(None)),
        })
    }

    async fn set_level(
        &self,
        subject: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> SourceResult<()> {
        let result = self.0.registry().set_level(subject, level).await;
        result.map(drop).map_err(to_source_error)
    }
}

impl LinkImport {
    /// Runs one pass, unless the link imports no schemas.
    #[boxed]
    async fn run_pass(&self, gateway: &Gateway, link: &LinkName) -> SourceResult<()> {
        let (last_url, importer) = &mut *self.importer.lock().await;
        let Some(url) = active_registry(&gateway.image(), link).map(str::to_owned) else {
            return Ok(());
        };
        if *last_url != url {
            *last_url = url;
            *importer = SchemaImporter::default();
        }

        let pass = async {
            let source = RemoteRegistry::for_link(gateway, link, last_url).await?;
            let target = LocalRegistry(gateway.caller(Login::node()));
            let failures = importer.run(&source, &target).await?.failures;
            let message = match failures.as_slice() {
                [] => return Ok(()),
                [failure] => failure.clone(),
                [first, others @ ..] => format!("{first} (and {} more)", others.len()),
            };
            Err(SourceError::new(SourceErrorKind::Rejected, message))
        };
        let result = timeout(PASS_TIMEOUT, pass).await.unwrap_or_else(|_| {
            let message = "the import has not ended within 10 minutes";
            Err(SourceError::new(SourceErrorKind::Transient, message))
        });
        self.record(&result);
        result
    }

    /// Imports the schemas periodically, and ends the import after the last promotion. It returns only when the node stops.
    #[boxed]
    pub(super) async fn run(&self, gateway: &Gateway, link: &LinkName) {
        let mut images = gateway.quorum().images();
        loop {
            let image = gateway.image();
            let url = active_registry(&image, link).map(str::to_owned);
            let must_end = must_end_import(&image, link);
            drop(image);

            if must_end {
                self.record(&end_import(gateway, link).await);
                sleep(RETRY_PAUSE).await;
                continue;
            }

            // A forced promotion must not wait for a pass that hangs on the lost source.
            self.record(&Ok(()));
            let change = images.wait_for(|image| {
                active_registry(image, link) != url.as_deref() || must_end_import(image, link)
            });
            let passes = async {
                loop {
                    let had_problem = self.problem().is_some();
                    let is_new_problem =
                        self.run_pass(gateway, link).await.is_err() && !had_problem;
                    sleep(if is_new_problem {
                        RETRY_PAUSE
                    } else {
                        INTERVAL
                    })
                    .await;
                }
            };
            tokio::select! {
                is_stopping = async { change.await.is_err() } => if is_stopping {
                    return;
                },
                () = passes, if url.is_some() => {}
            }
        }
    }
}

/// Imports the schemas that the source has now, if the link has a registry. Only the link's coordinator calls this.
///
/// # Errors
/// Why they cannot be copied before the deadline.
#[boxed]
pub(super) async fn import_now(
    gateway: &Gateway,
    link: &LinkName,
    deadline: Instant,
) -> SourceResult<()> {
    if active_registry(&gateway.image(), link).is_none() {
        return Ok(());
    }

    let mut reason = "the import needs more time; choose a longer timeout".to_owned();
    while let Some(coordinator) = gateway.links().coordinator(link)
        && let Ok(result) = timeout_at(deadline, coordinator.import.run_pass(gateway, link)).await
    {
        let Err(error) = result else {
            return Ok(());
        };
        reason = error.message;
        if error.kind.needs_operator() || Instant::now() + RETRY_PAUSE >= deadline {
            break;
        }
        sleep(RETRY_PAUSE).await;
    }
    let message = format!("the schemas cannot be copied: {reason}");
    Err(SourceError::new(SourceErrorKind::Rejected, message))
}

/// Lets clients register schemas, and then removes the registry from the link, so that this happens only once.
#[boxed]
async fn end_import(gateway: &Gateway, name: &LinkName) -> SourceResult<()> {
    let transient = |message| SourceError::new(SourceErrorKind::Transient, message);
    let node = gateway.caller(Login::node());
    let image = gateway.fresh_image().await;
    let image =
        image.ok_or_else(|| transient("the metadata quorum does not respond".to_owned()))?;
    if !must_end_import(&image, name) {
        return Ok(());
    }

    let is_last = image
        .links()
        .all()
        .all(|link| active_registry(&image, &link.name).is_none());
    if is_last && image.schemas().mode(None) == RegistryMode::Import {
        skip_ids(&LocalRegistry(gateway.caller(Login::node()))).await?;
        let mode = Some(RegistryMode::ReadWrite);
        let result = node.registry().set_mode(None, mode, false).await;
        result.map_err(to_source_error)?;
    }

    let link = gateway.image().links().get(name).cloned();
    if let Some(link) = link {
        let change = LinkChange::Alter {
            link: link.name,
            settings: LinkSettings {
                registry: None,
                ..Arc::unwrap_or_clone(link.settings)
            },
        };
        let result = node.links().change(change, ChangeMode::Apply).await;
        result.map_err(|error| transient(error.message))?;
        info!("the import of schemas has ended");
    }
    Ok(())
}
