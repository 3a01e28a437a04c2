//! Fetches schemas from the cluster's registry, and parses them with their references.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_client::{Method, RegistryClient, RegistryError};
use quorate_schema::{Import, Schema, SchemaSource};
use quorate_types::{
    SchemaGuid, SchemaId, SchemaKey, SchemaReference, SchemaType, SchemaVersion, SubjectName,
};
use serde::{Deserialize, Serialize};

use crate::client::client_failure;
use crate::commands::schema::args::Setting;
use crate::failure::Failure;

/// Converts an error of the cluster's registry to a [`Failure`], with a hint if the user can do something about it.
pub(crate) fn registry_failure(what: impl Into<String>, error: &RegistryError) -> Failure {
    if let RegistryError::Client(error) = error {
        return client_failure(what, error);
    }

    let failure = Failure::new(what, error);
    match error.error_code() {
        Some(40401) => failure.hint(
            "list the subjects with `quorate schema list`, or add one with `quorate schema register`",
        ),
        Some(40402) => failure.hint("list the versions with `quorate schema list SUBJECT --deleted`"),
        Some(40404 | 40406) => failure.hint("to remove it permanently, add --permanent"),
        Some(40405 | 40407) => failure.hint("run the command without --permanent first"),
        _ => failure,
    }
}

pub(super) fn setting_path(setting: Setting, subject: Option<&SubjectName>) -> String {
    let root = match setting {
        Setting::Compatibility => "/config",
        Setting::Mode => "/mode",
    };
    match subject {
        Some(name) => format!("{root}/{}", RegistryClient::encode_subject(name.as_str())),
        None => root.to_owned(),
    }
}

/// A schema as the registry returns it. It has a subject and a version unless it was looked up by its ID or GUID.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RegisteredSchema {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) subject: Option<SubjectName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<SchemaVersion>,
    pub(crate) id: SchemaId,
    pub(crate) guid: SchemaGuid,
    #[serde(default, rename(deserialize = "schemaType", serialize = "type"))]
    pub(crate) schema_type: SchemaType,
    #[serde(default)]
    pub(crate) references: Vec<SchemaReference>,
    /// Empty in a listing.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) schema: String,
    #[serde(default)]
    pub(crate) deleted: bool,
    /// Parsing such a schema may crash the process (SR-15).
    #[serde(default)]
    pub(crate) opaque: bool,
}

pub(crate) fn subject_path(subject: &SubjectName) -> String {
    let subject = RegistryClient::encode_subject(subject.as_str());
    format!("/subjects/{subject}")
}

/// Fetches a schema by its ID or GUID.
pub(crate) async fn by_key(
    registry: &RegistryClient,
    key: SchemaKey,
) -> Result<RegisteredSchema, RegistryError> {
    let path = match key {
        SchemaKey::Id(id) => format!("/schemas/ids/{id}"),
        SchemaKey::Guid(guid) => format!("/schemas/guids/{guid}"),
    };
    registry.request(Method::GET, &path, None).await
}

/// Fetches a version even if it is soft-deleted, or else the latest live one.
pub(crate) async fn by_version(
    registry: &RegistryClient,
    subject: &SubjectName,
    version: Option<SchemaVersion>,
) -> Result<RegisteredSchema, RegistryError> {
    let subject = subject_path(subject);
    let path = match version {
        Some(version) => format!("{subject}/versions/{version}?deleted=true"),
        None => format!("{subject}/versions/latest"),
    };
    registry.request(Method::GET, &path, None).await
}

/// Lists the versions that the user may read, without their texts. `query` has more parameters of `GET /schemas`.
pub(crate) async fn list(
    registry: &RegistryClient,
    query: &str,
) -> Result<Vec<RegisteredSchema>, RegistryError> {
    let path = format!("/schemas?omitText=true&{query}");
    registry.request(Method::GET, &path, None).await
}

/// Fetches a schema's references and parses it. Returns `None` if it cannot be parsed.
pub(crate) async fn parse(
    registry: &RegistryClient,
    schema: &RegisteredSchema,
) -> Result<Option<Schema>, RegistryError> {
    let mut dependencies = Dependencies {
        registry,
        names: BTreeSet::new(),
        imports: Vec::new(),
        is_opaque: schema.opaque,
    };
    dependencies.add(&schema.references).await?;
    if dependencies.is_opaque {
        return Ok(None);
    }

    let source = SchemaSource {
        schema_type: schema.schema_type,
        text: Arc::from(schema.schema.as_str()),
        imports: dependencies.imports,
    };
    Ok(Schema::parse(&source).ok())
}

/// Collects the same imports, in the same order, as the node that has checked the schema (SR-10). The registry limits their
/// number and size (SR-5).
struct Dependencies<'a> {
    registry: &'a RegistryClient,
    names: BTreeSet<String>,
    imports: Vec<Import>,
    is_opaque: bool,
}

impl Dependencies<'_> {
    async fn add(&mut self, references: &[SchemaReference]) -> Result<(), RegistryError> {
        for reference in references {
            if !self.names.insert(reference.name.clone()) {
                continue;
            }

            let version = Some(reference.version);
            let schema = by_version(self.registry, &reference.subject, version).await?;
            Box::pin(self.add(&schema.references)).await?;
            self.is_opaque |= schema.opaque;
            self.imports.push(Import {
                name: reference.name.clone(),
                text: schema.schema.into(),
            });
        }
        Ok(())
    }
}
