//! The registry's requests that have a body or change something.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use quorate_auth::{Operation, Resource};
use quorate_gateway::{CompareWith, DeletionTarget, ImportedNames, SchemaInput};
use quorate_metadata::SchemaDeletion;
use quorate_net::SharedPermit;
use quorate_types::{SchemaGuid, SchemaId, SchemaReference, SchemaVersion, SubjectName};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use crate::body::{BodyLimit, read_body};
use crate::problem::Problem;
use crate::registry::RegistryRequest;
use crate::registry::errors::{
    INVALID_LEVEL, INVALID_MODE, INVALID_SCHEMA, INVALID_VERSION, NOT_PERMITTED, UNSUPPORTED_RULES,
    problem,
};

/// Leaves room for the escapes of a schema of 1 MiB.
const SCHEMA_BODY: BodyLimit = BodyLimit {
    bytes: 3 << 20,
    advice: "a schema can have at most 1 MiB",
};
const SETTINGS_BODY: BodyLimit = BodyLimit {
    bytes: 64 << 10,
    advice: "send only the setting",
};
const MAX_METADATA_BYTES: usize = 64 << 10;
/// A `ruleSet` without rules is never longer than this.
const MAX_EMPTY_RULES_BYTES: usize = 1_024;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaRequest<'a> {
    schema: Option<String>,
    schema_type: Option<String>,
    references: Option<Vec<SchemaReference>>,
    #[serde(borrow)]
    metadata: Option<&'a RawValue>,
    #[serde(borrow)]
    rule_set: Option<&'a RawValue>,
    id: Option<i64>,
    version: Option<i64>,
    guid: Option<String>,
    deleted: Option<bool>,
}

impl SchemaRequest<'_> {
    fn take_input(&mut self) -> Result<SchemaInput, Problem> {
        refuse_rules(self.rule_set)?;
        let schema_type = match self.schema_type.as_deref() {
            None | Some("") => Default::default(),
            Some(text) => text
                .parse()
                .map_err(|reason| problem(INVALID_SCHEMA, format!("schemaType {reason}")))?,
        };
        let text = self.schema.take().filter(|text| !text.trim().is_empty());
        let text = text.ok_or_else(|| {
            problem(
                INVALID_SCHEMA,
                "the field `schema` must have the schema as a string",
            )
        })?;

        if let Some(json) = self.metadata {
            check_metadata(json.get())?;
        }
        Ok(SchemaInput {
            schema_type,
            text: text.into(),
            references: self.references.take().unwrap_or_default(),
            metadata: self.metadata.map(|json| json.get().into()),
        })
    }

    /// The names for an import, or `None` for an ordinary registration. Clients send 0 or -1 for a number that they lack.
    fn imported_names(&self) -> Result<Option<ImportedNames>, Problem> {
        let version = self
            .version
            .filter(|number| *number > 0)
            .map(SchemaVersion::try_from)
            .transpose();
        let version =
            version.map_err(|reason| problem(INVALID_VERSION, format!("the version {reason}")))?;
        let id = self
            .id
            .filter(|number| *number > 0)
            .map(SchemaId::try_from)
            .transpose();
        let Some(id) = id.map_err(|reason| problem(INVALID_SCHEMA, format!("the ID {reason}")))?
        else {
            return match version {
                Some(_) => Err(problem(
                    NOT_PERMITTED,
                    "a version can be chosen only together with an ID, in the mode IMPORT",
                )),
                None => Ok(None),
            };
        };

        let guid = self
            .guid
            .as_deref()
            .filter(|text| !text.is_empty())
            .map(str::parse::<SchemaGuid>)
            .transpose();
        Ok(Some(ImportedNames {
            id,
            version,
            guid: guid.map_err(|_| problem(INVALID_SCHEMA, "the GUID must be a UUID"))?,
            is_deleted: self.deleted.unwrap_or(false),
        }))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SettingsRequest<'a> {
    compatibility: Option<String>,
    mode: Option<String>,
    #[serde(borrow)]
    default_rule_set: Option<&'a RawValue>,
    #[serde(borrow)]
    override_rule_set: Option<&'a RawValue>,
}

/// Checks the shape of a schema's `metadata`. Other tenants may get it with an equal schema, and their clients would fail on
/// anything else.
fn check_metadata(json: &str) -> Result<(), Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code, reason = "only the types matter")]
    struct Metadata {
        tags: Option<BTreeMap<String, Vec<String>>>,
        properties: Option<BTreeMap<String, String>>,
        sensitive: Option<Vec<String>>,
    }

    if json.len() <= MAX_METADATA_BYTES
        && json.starts_with('{')
        && serde_json::from_str::<Metadata>(json).is_ok()
    {
        return Ok(());
    }
    let message = "the field `metadata` must be an object of at most 64 KiB with `tags`, `properties` and `sensitive`";
    Err(problem(INVALID_SCHEMA, message))
}

/// Clients run the rules, so dropping one could switch off the encryption of a field (SR-12).
fn refuse_rules(rule_set: Option<&RawValue>) -> Result<(), Problem> {
    let is_empty = |json: &str| {
        json.len() <= MAX_EMPTY_RULES_BYTES
            && serde_json::from_str::<BTreeMap<String, Option<[(); 0]>>>(json).is_ok()
    };
    match rule_set {
        Some(json) if !is_empty(json.get()) => Err(problem(
            UNSUPPORTED_RULES,
            "rules (data contracts) are not supported",
        )),
        _ => Ok(()),
    }
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8], code: u32) -> Result<T, Problem> {
    serde_json::from_slice(body).map_err(|error| {
        // The error may quote a whole string.
        let reason: String = error.to_string().chars().take(300).collect();
        let code = if error.is_data() { code } else { 400 };
        problem(code, format!("the body is invalid: {reason}"))
    })
}

impl RegistryRequest<'_> {
    /// Reads the body of a caller who has any permission. Which one it needs depends on the body.
    async fn receive(
        &self,
        body: Body,
        limit: BodyLimit,
    ) -> Result<(Bytes, Option<SharedPermit>), Problem> {
        if !self.caller.has_permissions() {
            self.caller
                .authorize(Operation::Describe, Resource::CLUSTER)
                .await?;
        }
        read_body(self.admission, self.caller, body, limit).await
    }

    pub(super) async fn register(
        mut self,
        subject: &SubjectName,
        body: Body,
    ) -> Result<Response, Problem> {
        let (body, memory) = self.receive(body, SCHEMA_BODY).await?;
        let mut request: SchemaRequest<'_> = parse(&body, INVALID_SCHEMA)?;
        let input = request.take_input()?;

        let registry = self.caller.registry();
        let version = match request.imported_names()? {
            Some(names) => registry.import(subject, &input, names).await?,
            None => registry.register(subject, &input).await?,
        };
        // The response waits for the same memory.
        drop((input, body, memory));
        let body = self.version_body(subject, version).await?;
        self.responder().json(body).await
    }

    pub(super) async fn look_up(
        mut self,
        subject: &SubjectName,
        body: Body,
    ) -> Result<Response, Problem> {
        let (body, memory) = self.receive(body, SCHEMA_BODY).await?;
        let input = parse::<SchemaRequest<'_>>(&body, INVALID_SCHEMA)?.take_input()?;

        let version = self
            .caller
            .registry()
            .look_up(subject, &input, self.scope())
            .await?;
        drop((input, body, memory));
        let body = self.version_body(subject, version).await?;
        self.responder().json(body).await
    }

    pub(super) async fn test(
        mut self,
        subject: &SubjectName,
        target: CompareWith,
        body: Body,
    ) -> Result<Response, Problem> {
        let (body, memory) = self.receive(body, SCHEMA_BODY).await?;
        let input = parse::<SchemaRequest<'_>>(&body, INVALID_SCHEMA)?.take_input()?;

        let conflict = self
            .caller
            .registry()
            .test_compatibility(subject, &input, target)
            .await?;
        drop((input, body, memory));
        let mut response = json!({ "is_compatible": conflict.is_none() });
        if self.flag("verbose") {
            let messages = conflict.iter().flat_map(|conflict| {
                let reasons = conflict.incompatibilities.iter().map(ToString::to_string);
                [conflict.headline()].into_iter().chain(reasons)
            });
            response["messages"] = messages.collect();
        }
        self.responder().json(response).await
    }

    pub(super) async fn delete(
        mut self,
        subject: &SubjectName,
        target: DeletionTarget,
    ) -> Result<Response, Problem> {
        let deletion = if self.flag("permanent") {
            SchemaDeletion::Permanent
        } else {
            SchemaDeletion::Soft
        };
        let versions = self
            .caller
            .registry()
            .delete(subject, target, deletion)
            .await?;

        match target {
            DeletionTarget::Subject => self.responder().json(versions).await,
            _ => self.responder().json(versions.first().copied()).await,
        }
    }

    pub(super) async fn set_level(
        self,
        subject: Option<&SubjectName>,
        body: Body,
    ) -> Result<Response, Problem> {
        let (body, _memory) = self.receive(body, SETTINGS_BODY).await?;
        let request: SettingsRequest<'_> = parse(&body, INVALID_LEVEL)?;
        refuse_rules(request.default_rule_set)?;
        refuse_rules(request.override_rule_set)?;
        let level = request.compatibility.unwrap_or_default().parse();
        let level = level.map_err(|reason| {
            problem(INVALID_LEVEL, format!("the field `compatibility` {reason}"))
        })?;

        self.caller
            .registry()
            .set_level(subject, Some(level))
            .await?;
        self.responder()
            .json(json!({ "compatibility": level }))
            .await
    }

    pub(super) async fn unset_level(
        self,
        subject: Option<&SubjectName>,
    ) -> Result<Response, Problem> {
        let previous = self.caller.registry().set_level(subject, None).await?;
        self.responder()
            .json(json!({ "compatibilityLevel": previous }))
            .await
    }

    pub(super) async fn set_mode(
        mut self,
        subject: Option<&SubjectName>,
        body: Body,
    ) -> Result<Response, Problem> {
        let (body, _memory) = self.receive(body, SETTINGS_BODY).await?;
        let request: SettingsRequest<'_> = parse(&body, INVALID_MODE)?;
        let mode = request.mode.unwrap_or_default().parse();
        let mode =
            mode.map_err(|reason| problem(INVALID_MODE, format!("the field `mode` {reason}")))?;

        self.caller
            .registry()
            .set_mode(subject, Some(mode), self.flag("force"))
            .await?;
        self.responder().json(json!({ "mode": mode })).await
    }

    pub(super) async fn unset_mode(
        mut self,
        subject: Option<&SubjectName>,
    ) -> Result<Response, Problem> {
        let previous = self
            .caller
            .registry()
            .set_mode(subject, None, self.flag("force"))
            .await?;
        self.responder().json(json!({ "mode": previous })).await
    }
}
