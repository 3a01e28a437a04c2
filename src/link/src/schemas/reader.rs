//! Reads another registry, which is untrusted. It uses only the routes that all implementations of Confluent's API have, and
//! never `GET /schemas`, which some lack and others truncate.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_macros::boxed;
use quorate_metadata::{MAX_DEPENDENCIES, MAX_SCHEMA_BYTES, SchemaRefusal};
use quorate_types::{CompatibilityLevel, SchemaType, SchemaVersion, SubjectName, parse_json};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::schemas::copy::{ImportReport, VersionCopy, VersionKey};
use crate::source::{SourceError, SourceErrorKind, SourceResult};
use crate::text::printable;

/// The maximum number of subjects, and of one subject's versions.
const MAX_LIST_LENGTH: usize = 100_000;
/// The maximum size of all subjects' names together.
const MAX_NAME_BYTES: usize = 16 << 20;
/// A shorter list of subjects is complete. A longer one may have been cut off at the registry's default limit.
const MIN_PAGE_LENGTH: usize = 1_000;
/// Everything but the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

pub(super) const RULES: &str = "rules (data contracts) are not supported";

/// A registry that is being imported.
#[async_trait]
pub trait SourceRegistry: Send + Sync {
    /// Sends `GET` for a path with its query, and returns `None` for the status 404. The time and the size of the response
    /// must be limited. An error status that has no better kind is [`SourceErrorKind::Rejected`].
    async fn get(&self, path: &str) -> SourceResult<Option<Value>>;
}

/// Lists a registry's subjects, and returns the contexts and subjects that an import could not copy.
///
/// # Errors
/// If the registry cannot be read.
#[boxed]
pub async fn check_registry(source: &dyn SourceRegistry) -> SourceResult<Vec<String>> {
    let mut report = ImportReport::default();
    Reader(source).subjects(&mut report).await?;
    Ok(report.failures)
}

pub(super) struct SubjectListing {
    /// The versions, each with whether it is soft-deleted.
    pub(super) versions: BTreeMap<SchemaVersion, bool>,
    pub(super) latest: Option<(SchemaVersion, VersionCopy)>,
}

pub(super) struct Settings {
    pub(super) level: Option<CompatibilityLevel>,
    pub(super) has_rules: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(pub(super) &'a dyn SourceRegistry);

fn malformed(reason: impl ToString) -> SourceError {
    let reason = printable(&reason.to_string());
    let message = format!("the registry's response is invalid: {reason}");
    SourceError::new(SourceErrorKind::Malformed, message)
}

fn unsupported(message: impl ToString) -> SourceError {
    SourceError::new(SourceErrorKind::Unsupported, message.to_string())
}

fn encode(subject: &SubjectName) -> String {
    utf8_percent_encode(subject.as_str(), RESERVED).to_string()
}

fn field<T: DeserializeOwned>(body: &Value, name: &str) -> SourceResult<T> {
    T::deserialize(&body[name]).map_err(|error| malformed(format!("`{name}`: {error}")))
}

fn has_rules(rule_set: &Value) -> bool {
    let mut lists = rule_set
        .as_object()
        .into_iter()
        .flat_map(|set| set.values());
    lists.any(|list| list.as_array().is_some_and(|rules| !rules.is_empty()))
}

/// A response without a type should mean Avro, but Apicurio Registry omits every type.
fn guess_type(text: &str) -> SchemaType {
    // Avro's parsers accept comments and bare names, so a text that is not JSON may still be Avro.
    let Ok(json) = parse_json(text.as_bytes()) else {
        let is_protobuf = !text.trim_start().starts_with(['{', '['])
            && text
                .split_whitespace()
                .any(|word| matches!(word, "syntax" | "message" | "enum"));
        return if is_protobuf {
            SchemaType::Protobuf
        } else {
            SchemaType::Avro
        };
    };

    let is_avro = match json["type"].as_str() {
        Some("object" | "number" | "integer") => false,
        Some("record" | "enum" | "fixed" | "map") => true,
        Some(_) => json["$schema"].is_null(),
        None => !json.is_object() || json["type"].is_object(),
    };
    if is_avro {
        SchemaType::Avro
    } else {
        SchemaType::Json
    }
}

/// Converts the response for a version.
fn to_version(body: &Value, is_deleted: bool) -> SourceResult<VersionCopy> {
    if has_rules(&body["ruleSet"]) {
        return Err(unsupported(RULES));
    }
    let text: String = field(body, "schema")?;
    let references = field::<Option<Vec<_>>>(body, "references")?.unwrap_or_default();
    if text.len() > MAX_SCHEMA_BYTES || references.len() > MAX_DEPENDENCIES {
        return Err(unsupported(SchemaRefusal::TooLarge));
    }

    let schema_type = field::<Option<_>>(body, "schemaType")?;
    let metadata = &body["metadata"];
    Ok(VersionCopy {
        id: field(body, "id")?,
        guid: field(body, "guid")?,
        schema_type: schema_type.unwrap_or_else(|| guess_type(&text)),
        text: text.into(),
        references,
        metadata: metadata.is_object().then(|| metadata.to_string().into()),
        is_deleted,
        is_opaque: false,
    })
}

/// Converts a version as Quorate's own registry returns it.
///
/// # Errors
/// If it is malformed.
pub fn parse_version(body: &Value) -> SourceResult<(VersionKey, VersionCopy)> {
    let key = (field(body, "subject")?, field(body, "version")?);
    let mut version = to_version(body, body["deleted"] == true)?;
    version.is_opaque = body["opaque"] == true;
    Ok((key, version))
}

impl Reader<'_> {
    async fn list<T: DeserializeOwned>(self, path: &str) -> SourceResult<Option<Vec<T>>> {
        let Some(body) = self.0.get(path).await? else {
            return Ok(None);
        };
        if body.as_array().map_or(0, Vec::len) > MAX_LIST_LENGTH {
            return Err(malformed("the list is too long"));
        }
        Vec::deserialize(body).map(Some).map_err(malformed)
    }

    /// Lists the subjects, and reports the contexts and the names that cannot be copied.
    pub(super) async fn subjects(
        self,
        report: &mut ImportReport,
    ) -> SourceResult<Vec<SubjectName>> {
        let mut names = BTreeSet::new();
        let mut path = "/subjects?deleted=true".to_owned();
        loop {
            let page = self.list::<String>(&path).await?.ok_or_else(|| {
                unsupported(
                    "the URL has no /subjects; give the URL of a registry with Confluent's API",
                )
            })?;
            let may_be_cut_off = page.len() >= MIN_PAGE_LENGTH;
            let offset = names.len();
            names.extend(page);

            if names.len() > MAX_LIST_LENGTH
                || names.iter().map(String::len).sum::<usize>() > MAX_NAME_BYTES
            {
                return Err(unsupported("the registry has too many subjects"));
            }
            // A registry that ignores the offset repeats its list.
            if !may_be_cut_off || names.len() - offset < MIN_PAGE_LENGTH {
                break;
            }
            path = format!("/subjects?deleted=true&offset={}", names.len());
        }

        // Most registries lack this route, and answer with different errors.
        let contexts = match self.list::<String>("/contexts").await {
            Err(error) if !error.kind.needs_operator() => return Err(error),
            result => result.ok().flatten().unwrap_or_default(),
        };
        for context in contexts {
            if !matches!(context.as_str(), "." | ":.:") {
                report.fail(&format!("context {context}"), "contexts are not supported");
            }
        }

        let mut subjects = BTreeSet::new();
        for name in names {
            match SubjectName::new(&name) {
                Ok(subject) => drop(subjects.insert(subject)),
                Err(error) => report.fail(&format!("subject {name}"), &error.to_string()),
            }
        }
        Ok(subjects.into_iter().collect())
    }

    pub(super) async fn listing(
        self,
        subject: &SubjectName,
        needs_latest: bool,
    ) -> SourceResult<SubjectListing> {
        // In this order, a version that is registered between the requests does not appear to be deleted.
        let path = format!("/subjects/{}/versions", encode(subject));
        let all = self.list(&format!("{path}?deleted=true")).await?;
        let live = self.list(&path).await?;
        // A proxy may reject the encoded name. The subject must not then count as copied.
        if all.is_none() && live.is_none() {
            return Err(malformed("it lists this subject, but not its versions"));
        }

        let mut versions = BTreeMap::new();
        versions.extend(all.into_iter().flatten().map(|number| (number, true)));
        versions.extend(live.into_iter().flatten().map(|number| (number, false)));

        let mut latest = None;
        if needs_latest && let Some((&number, &is_deleted)) = versions.last_key_value() {
            // An error is reported when the version is copied.
            let body = self.0.get(&format!("{path}/{number}?deleted=true")).await;
            let version = body
                .ok()
                .flatten()
                .map(|body| to_version(&body, is_deleted));
            latest = version
                .and_then(Result::ok)
                .map(|version| (number, version));
        }
        Ok(SubjectListing { versions, latest })
    }

    /// Reads a version, with the text that the source returns for its ID, because that is the one with which records are read.
    pub(super) async fn version(
        self,
        (subject, number): &VersionKey,
        is_deleted: bool,
    ) -> SourceResult<VersionCopy> {
        let path = format!("/subjects/{}/versions/{number}", encode(subject));
        let body = self.0.get(&format!("{path}?deleted=true")).await?;
        let mut body = body
            .filter(Value::is_object)
            .ok_or_else(|| malformed("it lists this version, but does not return it"))?;

        let id: u32 = field(&body, "id")?;
        if let Some(Value::Object(mut schema)) = self.0.get(&format!("/schemas/ids/{id}")).await? {
            for name in ["schema", "schemaType", "references", "guid"] {
                if let Some(value) = schema.remove(name)
                    && !value.is_null()
                    && (name == "schema" || body[name].is_null())
                {
                    body[name] = value;
                }
            }
        }
        to_version(&body, is_deleted)
    }

    /// Reads a subject's own settings, or the registry's defaults.
    pub(super) async fn settings(self, subject: Option<&SubjectName>) -> SourceResult<Settings> {
        let path = match subject {
            Some(subject) => format!("/config/{}", encode(subject)),
            None => "/config".to_owned(),
        };
        let body = self.0.get(&path).await?.unwrap_or_default();

        let level = field::<Option<_>>(&body, "compatibilityLevel")?;
        Ok(Settings {
            level: level.or(field(&body, "compatibility")?),
            has_rules: has_rules(&body["defaultRuleSet"]) || has_rules(&body["overrideRuleSet"]),
        })
    }
}
