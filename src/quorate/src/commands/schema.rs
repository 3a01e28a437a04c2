//! `quorate schema`: manages the schema registry through its REST API.

pub(crate) mod args;
pub(crate) mod import;
pub(crate) mod lookup;

use std::io;
use std::path::Path;

use quorate_client::{Method, RegistryClient, RegistryError};
use quorate_types::{
    CompatibilityLevel, RegistryMode, SchemaKey, SchemaReference, SchemaType, SchemaVersion,
    SubjectName,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::client;
use crate::commands::schema::args::{
    AlterSchemaArgs, DeleteArgs, SchemaCommand, SchemaFile, Setting, ShowArgs,
};
use crate::commands::schema::lookup::{
    RegisteredSchema, registry_failure, setting_path, subject_path,
};
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::output::confirm::confirm;
use crate::output::{self, Column, or_dash};

pub(crate) async fn run(global: &Global, action: SchemaCommand) -> Outcome {
    let registry = &RegistryClient::for_cluster(&client(global)?);
    match action {
        SchemaCommand::List { subject, deleted } => {
            list(global, registry, subject.as_ref(), deleted).await
        }
        SchemaCommand::Show(args) => show(global, registry, &args).await,
        SchemaCommand::Register(schema) => register(global, registry, &schema).await,
        SchemaCommand::Check(schema) => check(global, registry, &schema).await,
        SchemaCommand::Delete(args) => delete(global, registry, &args).await,
        SchemaCommand::Alter(args) => alter(global, registry, &args).await,
        SchemaCommand::Import(args) => import::run(global, registry, &args).await,
    }
}

/// The effective settings of a subject or of the registry.
#[derive(Serialize)]
struct Settings {
    compatibility: CompatibilityLevel,
    mode: RegistryMode,
}

impl Settings {
    async fn read(
        registry: &RegistryClient,
        subject: Option<&SubjectName>,
    ) -> Result<Self, RegistryError> {
        #[derive(Deserialize)]
        struct Response<T> {
            #[serde(rename = "compatibilityLevel", alias = "mode")]
            value: T,
        }

        let [level_path, mode_path] = [Setting::Compatibility, Setting::Mode]
            .map(|setting| format!("{}?defaultToGlobal=true", setting_path(setting, subject)));
        let level: Response<_> = registry.request(Method::GET, &level_path, None).await?;
        let mode: Response<_> = registry.request(Method::GET, &mode_path, None).await?;
        Ok(Self {
            compatibility: level.value,
            mode: mode.value,
        })
    }

    fn describe(&self, subject: Option<&SubjectName>) -> String {
        format!(
            "{} has the compatibility level {} and the mode {}",
            subject.map_or("the registry", SubjectName::as_str),
            self.compatibility,
            self.mode
        )
    }
}

async fn list(
    global: &Global,
    registry: &RegistryClient,
    subject: Option<&SubjectName>,
    includes_deleted: bool,
) -> Outcome {
    let to_failure = |error| registry_failure("cannot list the schemas", &error);
    let selection = match subject {
        Some(name) => {
            // Unlike the listing, this fails if the subject is unknown or the user may not read it.
            let path = format!("{}/versions?deleted={includes_deleted}", subject_path(name));
            let response = registry.request_json(Method::GET, &path, None).await;
            response.map_err(to_failure)?;
            let prefix = RegistryClient::encode_subject(name.as_str());
            format!("subjectPrefix={prefix}")
        }
        // The latest version may be deleted although others are live, so all are shown.
        None if includes_deleted => "latestOnly=false".to_owned(),
        None => "latestOnly=true".to_owned(),
    };

    let query = format!("{selection}&deleted={includes_deleted}");
    let mut schemas = lookup::list(registry, &query).await.map_err(to_failure)?;
    schemas.retain(|schema| subject.is_none() || schema.subject.as_ref() == subject);
    let settings = Settings::read(registry, subject).await;
    let settings = settings.map_err(to_failure)?;

    if global.output == OutputFormat::Json {
        return output::json(&json!({
            "compatibility": settings.compatibility,
            "mode": settings.mode,
            "schemas": schemas,
        }));
    }
    let columns: [Column<RegisteredSchema>; 5] = [
        Column::name("SUBJECT", |schema| or_dash(schema.subject.as_ref())),
        Column::number("VERSION", |schema| or_dash(schema.version)),
        Column::number("ID", |schema| schema.id.to_string()),
        Column::words("TYPE", |schema| schema.schema_type.to_string()),
        Column::words("STATE", |schema| state(schema).to_owned()),
    ];
    let table = if schemas.is_empty() {
        "there are no schemas; add one with `quorate schema register`".to_owned()
    } else {
        output::table(&columns, &schemas)
    };
    output::line(format!("{table}\n\n{}", settings.describe(subject)))
}

fn state(schema: &RegisteredSchema) -> &'static str {
    match schema {
        RegisteredSchema { deleted: true, .. } => "deleted",
        RegisteredSchema { opaque: true, .. } => "opaque",
        _ => "live",
    }
}

async fn show(global: &Global, registry: &RegistryClient, args: &ShowArgs) -> Outcome {
    let response = match (&args.subject, args.id) {
        (Some(subject), _) => lookup::by_version(registry, subject, args.version).await,
        (None, Some(id)) => lookup::by_key(registry, SchemaKey::Id(id)).await,
        (None, None) => unreachable!("the parser requires a subject or an ID"),
    };
    let schema = response.map_err(|error| registry_failure("cannot show the schema", &error))?;
    if global.output == OutputFormat::Json {
        return output::json(&schema);
    }

    let mut details = format!("{} schema {}", schema.schema_type, schema.id);
    if let (Some(subject), Some(version)) = (&schema.subject, schema.version) {
        details += &format!(", version {version} of {subject} ({})", state(&schema));
    }
    for reference in &schema.references {
        let SchemaReference {
            name,
            subject,
            version,
        } = reference;
        details += &format!("\nreference: {name}={subject}:{version}");
    }
    output::notice(details);
    output::line(schema.schema.trim_end())
}

/// Reads a schema, and returns it as the body of a request.
async fn read_schema(
    registry: &RegistryClient,
    args: &SchemaFile,
    what: &str,
) -> Result<Value, Failure> {
    let file = args.file.as_deref().filter(|path| *path != Path::new("-"));
    let extension = file.and_then(Path::extension).unwrap_or_default();
    let schema_type = match (args.schema_type, extension.to_str()) {
        (Some(schema_type), _) => schema_type,
        (None, Some("avsc")) => SchemaType::Avro,
        (None, Some("proto")) => SchemaType::Protobuf,
        (None, Some("json")) => SchemaType::Json,
        (None, _) => {
            let reason = "the schema's type is unknown, because it is not in a file that ends in \
                .avsc, .proto or .json";
            return Err(Failure::usage(what, reason).hint("add --type avro, protobuf or json"));
        }
    };

    let text = match file {
        Some(path) => std::fs::read_to_string(path)
            .map_err(|error| Failure::new(format!("cannot read {}", path.display()), error))?,
        None => io::read_to_string(io::stdin())
            .map_err(|error| Failure::new("cannot read standard input", error))?,
    };

    let mut references = Vec::new();
    for (name, target) in &args.references {
        let version = match target.version {
            Some(version) => Some(version),
            None => {
                let latest = lookup::by_version(registry, &target.subject, None).await;
                latest
                    .map_err(|error| registry_failure(what, &error))?
                    .version
            }
        };
        references.push(json!({ "name": name, "subject": target.subject, "version": version }));
    }
    Ok(json!({ "schemaType": schema_type, "schema": text, "references": references }))
}

async fn register(global: &Global, registry: &RegistryClient, args: &SchemaFile) -> Outcome {
    let subject = &args.subject;
    let what = format!("cannot register the schema in {subject}");
    let body = read_schema(registry, args, &what).await?;

    let path = format!("{}/versions", subject_path(subject));
    let response = registry.request(Method::POST, &path, Some(&body)).await;
    let schema: RegisteredSchema = response.map_err(|error| registry_failure(what, &error))?;

    match global.output {
        OutputFormat::Json => output::json(&schema),
        OutputFormat::Text => output::line(format!(
            "the schema is version {} of {subject}, with ID {}",
            or_dash(schema.version),
            schema.id
        )),
    }
}

#[derive(Serialize, Deserialize)]
struct CheckResponse {
    is_compatible: bool,
    /// A headline, and then one message for each field.
    messages: Vec<String>,
}

async fn check(global: &Global, registry: &RegistryClient, args: &SchemaFile) -> Outcome {
    let subject = &args.subject;
    let what = format!("cannot check the schema against {subject}");
    let body = read_schema(registry, args, &what).await?;

    let path = format!(
        "/compatibility{}/versions?verbose=true",
        subject_path(subject)
    );
    let response = registry.request(Method::POST, &path, Some(&body)).await;
    let verdict: CheckResponse = response.map_err(|error| registry_failure(what, &error))?;

    // A misspelled subject would otherwise pass every check.
    let versions = format!("{}/versions", subject_path(subject));
    let response = registry.request_json(Method::GET, &versions, None).await;
    if response.is_err_and(|error| error.error_code() == Some(40401)) {
        output::notice(format!(
            "subject {subject} has no versions, so there was nothing to compare with"
        ));
    }

    match global.output {
        OutputFormat::Json => output::json(&verdict)?,
        OutputFormat::Text if verdict.is_compatible => {
            output::line(format!("the schema is compatible with {subject}"))?;
        }
        OutputFormat::Text => output::line(format!(
            "the schema is not compatible with {subject}: {}",
            verdict.messages.join("\n  ")
        ))?,
    }
    if verdict.is_compatible {
        Ok(())
    } else {
        Err(Failure::Reported)
    }
}

async fn delete(global: &Global, registry: &RegistryClient, args: &DeleteArgs) -> Outcome {
    let subject = &args.subject;
    let mut path = subject_path(subject);
    let mut target = format!("subject {subject}");
    if let Some(version) = args.version {
        path += &format!("/versions/{version}");
        target = format!("version {version} of {subject}");
    }

    let question = if args.permanent {
        format!("Permanently delete {target}? Its records may become impossible to decode.")
    } else {
        format!("Delete {target}?")
    };
    confirm(&question, args.yes)?;

    let path = format!("{path}?permanent={}", args.permanent);
    let response = match args.version {
        Some(_) => registry
            .request(Method::DELETE, &path, None)
            .await
            .map(|version| vec![version]),
        None => registry.request(Method::DELETE, &path, None).await,
    };
    let versions: Vec<SchemaVersion> =
        response.map_err(|error| registry_failure(format!("cannot delete {target}"), &error))?;

    match global.output {
        OutputFormat::Json => output::json(
            &json!({ "subject": subject, "versions": versions, "permanent": args.permanent }),
        ),
        OutputFormat::Text if args.permanent => {
            output::line(format!("permanently deleted {target}"))
        }
        OutputFormat::Text => output::line(format!(
            "deleted {target}; its records can still be decoded"
        )),
    }
}

async fn alter(global: &Global, registry: &RegistryClient, args: &AlterSchemaArgs) -> Outcome {
    let subject = args.subject.as_ref();
    let what = format!(
        "cannot alter {}",
        subject.map_or("the registry", SubjectName::as_str)
    );
    let mut changes = [
        (Setting::Mode, args.mode.map(|mode| json!({ "mode": mode }))),
        (
            Setting::Compatibility,
            args.compatibility
                .map(|level| json!({ "compatibility": level })),
        ),
    ];
    if changes
        .iter()
        .any(|(setting, body)| body.is_some() && args.unset.contains(setting))
    {
        return Err(Failure::usage(
            what,
            "a setting cannot be both set and unset",
        ));
    }
    // The level cannot be changed in this mode.
    if args.mode == Some(RegistryMode::ReadOnly) {
        changes.reverse();
    }

    for (setting, body) in changes {
        let method = match body {
            Some(_) => Method::PUT,
            None if args.unset.contains(&setting) => Method::DELETE,
            None => continue,
        };
        let path = format!("{}?force={}", setting_path(setting, subject), args.force);
        let response = registry.request_json(method, &path, body.as_ref()).await;
        // These codes say that the setting is already unset.
        if let Err(error) = response
            && !matches!(error.error_code(), Some(40408 | 40409))
        {
            return Err(registry_failure(what, &error));
        }
    }

    // A subject may get its settings before its first version, so this is not an error.
    if let Some(subject) = subject {
        let path = format!("{}/versions?deleted=true", subject_path(subject));
        let versions = registry.request_json(Method::GET, &path, None).await;
        if versions.is_err_and(|error| error.error_code() == Some(40401)) {
            output::notice(format!(
                "warning: the subject {subject} has no versions; if it is misspelled, see `quorate schema list`"
            ));
        }
    }

    let settings = Settings::read(registry, subject).await;
    let settings =
        settings.map_err(|error| registry_failure("cannot show the new settings", &error))?;
    match global.output {
        OutputFormat::Json => output::json(&settings),
        OutputFormat::Text => output::line(settings.describe(subject)),
    }
}
