//! `quorate schema import`: copies another registry with its IDs (SR-15). The crate `quorate-link` decides what to copy.

use std::collections::BTreeMap;

use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::{ClientFolder, Method, RegistryClient, RegistryError};
use quorate_gateway::RemoteRegistry;
use quorate_link::{
    ImportReport, SchemaImporter, SourceResult, TargetRegistry, VersionCopy, VersionKey,
    check_registry, parse_version, skip_ids,
};
use quorate_macros::boxed_methods;
use quorate_types::{CompatibilityLevel, RegistryMode, SubjectName, parse_json};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::commands::schema::args::{ImportArgs, Setting};
use crate::commands::schema::lookup::{registry_failure, setting_path};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::{self, counted};

/// The number of versions that are requested from this cluster at once, unless they exceed the limit of a response.
const PAGE_LENGTH: usize = 1_000;

/// This cluster's registry.
struct ClusterRegistry {
    client: RegistryClient,
    progress: ProgressBar,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LevelResponse {
    compatibility_level: CompatibilityLevel,
}

#[boxed_methods]
impl TargetRegistry for ClusterRegistry {
    async fn versions(&self) -> SourceResult<BTreeMap<VersionKey, VersionCopy>> {
        let mut versions = BTreeMap::new();
        let mut offset = 0;
        let mut limit = PAGE_LENGTH;
        loop {
            let path = format!("/schemas?deleted=true&offset={offset}&limit={limit}");
            let page = match self.client.request_json(Method::GET, &path, None).await {
                Err(
                    RegistryError::InvalidResponse(_) | RegistryError::Refused { status: 422, .. },
                ) if limit > 1 => {
                    limit /= 10;
                    continue;
                }
                result => result.map_err(RemoteRegistry::classify)?,
            };

            let page = page.as_array().map_or(&[][..], Vec::as_slice);
            for body in page {
                let (key, version) = parse_version(body)?;
                versions.insert(key, version);
            }
            if page.len() < limit {
                return Ok(versions);
            }
            offset += limit;
        }
    }

    async fn import(&self, key: &VersionKey, version: &VersionCopy) -> SourceResult<VersionCopy> {
        let (subject, number) = key;
        let subject = RegistryClient::encode_subject(subject.as_str());
        let metadata = version.metadata.as_ref();
        let body = json!({
            "id": version.id,
            "version": number,
            "guid": version.guid,
            "schemaType": version.schema_type,
            "schema": &*version.text,
            "references": version.references,
            "metadata": metadata.and_then(|json| parse_json(json.as_bytes()).ok()),
            "deleted": version.is_deleted,
        });

        let path = format!("/subjects/{subject}/versions");
        let result = self.client.request_json(Method::POST, &path, Some(&body));
        let response = result.await.map_err(RemoteRegistry::classify)?;
        Ok(parse_version(&response)?.1)
    }

    async fn level(
        &self,
        subject: Option<&SubjectName>,
    ) -> SourceResult<Option<CompatibilityLevel>> {
        let path = setting_path(Setting::Compatibility, subject);
        match self.client.request(Method::GET, &path, None).await {
            Ok(LevelResponse {
                compatibility_level,
            }) => Ok(Some(compatibility_level)),
            Err(RegistryError::Refused { status: 404, .. }) => Ok(None),
            Err(error) => Err(RemoteRegistry::classify(error)),
        }
    }

    async fn set_level(
        &self,
        subject: Option<&SubjectName>,
        level: Option<CompatibilityLevel>,
    ) -> SourceResult<()> {
        let path = setting_path(Setting::Compatibility, subject);
        let body = level.map(|level| json!({ "compatibility": level }));
        let method = if level.is_some() {
            Method::PUT
        } else {
            Method::DELETE
        };
        let result = self.client.request_json(method, &path, body.as_ref()).await;
        result.map(drop).map_err(RemoteRegistry::classify)
    }

    fn show_progress(&self, done: usize, total: usize) {
        self.progress.set_length(total as u64);
        self.progress.set_position(done as u64);
    }
}

pub(crate) async fn set_mode(
    registry: &RegistryClient,
    mode: RegistryMode,
    is_forced: bool,
) -> Outcome {
    let path = format!("/mode?force={is_forced}");
    let body = json!({ "mode": mode });
    let result = registry.request_json(Method::PUT, &path, Some(&body)).await;
    result.map(drop).map_err(|error| {
        let failure = registry_failure(format!("cannot set the registry's mode to {mode}"), &error);
        match error {
            RegistryError::Refused { status: 422, .. } => {
                failure.hint("to import anyway, add --force")
            }
            _ => failure,
        }
    })
}

fn connect(url: &str, args: &ImportArgs) -> Result<RemoteRegistry, Failure> {
    let folder = args.source_tls_dir.as_deref().map(ClientFolder::open);
    let folder = folder
        .transpose()
        .map_err(|error| Failure::usage("cannot use --source-tls-dir", error))?;
    if !url.starts_with("https://") && folder.as_ref().and_then(ClientFolder::login).is_some() {
        output::notice(
            "warning: the login is sent without encryption, because the URL is not https",
        );
    }

    let client = RegistryClient::for_url(url, folder, None).map_err(|error| {
        Failure::usage("cannot use the URL", error)
            .hint("to log in, put USER:PASSWORD into the file `login` in --source-tls-dir")
    })?;
    Ok(RemoteRegistry(client))
}

async fn copy(
    registry: &RegistryClient,
    url: &str,
    args: &ImportArgs,
) -> Result<ImportReport, Failure> {
    // A wrong URL must not leave the registry in the mode IMPORT.
    let source = connect(url, args)?;
    check_registry(&source)
        .await
        .map_err(|error| Failure::new(format!("cannot read the registry at {url}"), error))?;
    set_mode(registry, RegistryMode::Import, args.force).await?;

    let style = ProgressStyle::with_template("{bar:30} {human_pos} of {human_len} versions");
    let target = ClusterRegistry {
        client: registry.clone(),
        progress: ProgressBar::no_length().with_style(style.expect("the template is valid")),
    };
    let result = SchemaImporter::default().run(&source, &target).await;
    target.progress.finish_and_clear();
    result.map_err(|error| {
        Failure::new(format!("cannot import the registry at {url}"), error)
            .hint("repeat the command, which keeps what has been copied")
    })
}

/// Ends an import. The IDs above the copied ones are skipped first, because records may name schemas that were not copied.
async fn finish(registry: &RegistryClient) -> Outcome {
    let what = "cannot finish the import";
    let response = registry.request_json(Method::GET, "/mode", None).await;
    let response = response.map_err(|error| registry_failure(what, &error))?;

    if response["mode"] == json!(RegistryMode::Import) {
        let target = ClusterRegistry {
            client: registry.clone(),
            progress: ProgressBar::hidden(),
        };
        let result = skip_ids(&target).await;
        result.map_err(|error| Failure::new(what, error))?;
    }
    set_mode(registry, RegistryMode::ReadWrite, false).await
}

pub(super) async fn run(global: &Global, registry: &RegistryClient, args: &ImportArgs) -> Outcome {
    let report = match &args.url {
        Some(url) => copy(registry, url, args).await?,
        None => ImportReport::default(),
    };

    let mut mode = RegistryMode::Import;
    if args.finish && report.failures.is_empty() {
        mode = RegistryMode::ReadWrite;
        finish(registry).await?;
    }

    match global.output {
        OutputFormat::Json => output::json(&as_json(&report, mode))?,
        OutputFormat::Text => {
            if args.url.is_some() {
                print(&report)?;
            }
            output::line(match mode {
                RegistryMode::Import => {
                    "The mode is IMPORT. To let clients register schemas here, run `quorate schema import --finish`."
                }
                _ => "The mode is READWRITE, so clients can register schemas.",
            })?;
        }
    }

    if report.failures.is_empty() {
        return Ok(());
    }
    let count = counted(report.failures.len() as u64, "item", "items");
    let failure = Failure::new(
        "the import is not complete",
        format!("{count} cannot be copied"),
    );
    Err(failure.hint(
        "fix that and repeat the command, or accept it with `quorate schema import --finish`",
    ))
}

fn print(report: &ImportReport) -> Outcome {
    for warning in &report.warnings {
        output::notice(format!("warning: {warning}"));
    }
    output::line(format!(
        "The source has {} in {}. Added {}, changed the deletion of {}, and set {}.",
        counted(report.versions as u64, "version", "versions"),
        counted(report.subjects as u64, "subject", "subjects"),
        counted(report.added_versions as u64, "version", "versions"),
        report.changed_versions,
        counted(report.changed_levels as u64, "level", "levels"),
    ))?;

    if report.failures.is_empty() {
        return output::line("Every ID has the same schema in both registries.");
    }
    output::line(format!("Not copied:\n  {}", report.failures.join("\n  ")))
}

fn as_json(report: &ImportReport, mode: RegistryMode) -> Value {
    json!({
        "mode": mode,
        "subjects": report.subjects,
        "versions": report.versions,
        "added_versions": report.added_versions,
        "changed_versions": report.changed_versions,
        "changed_levels": report.changed_levels,
        "failures": report.failures,
        "warnings": report.warnings,
    })
}
