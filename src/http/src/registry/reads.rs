//! The registry's `GET` requests.

use axum::response::Response;
use quorate_gateway::{Caller, FoundSchema, FoundVersion};
use quorate_metadata::{SchemaRefusal, Schemas, Subject, SubjectVersion, VersionScope};
use quorate_types::{ErrorCode, SchemaKey, SchemaType, SchemaVersion, SubjectName};
use serde::Serialize;
use serde_json::json;

use crate::problem::Problem;
use crate::registry::RegistryRequest;
use crate::registry::responses::SchemaBody;
use crate::registry::route::{SchemaView, VersionView};

/// The part of a listing that `offset` and `limit` select.
#[derive(Clone, Copy)]
struct Page {
    offset: usize,
    limit: usize,
}

impl Page {
    fn of<T>(self, items: impl Iterator<Item = T>) -> Vec<T> {
        items.skip(self.offset).take(self.limit).collect()
    }
}

/// The versions that a listing shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchemaSelection {
    In(VersionScope),
    OnlyDeleted,
}

impl SchemaSelection {
    fn scope(self) -> VersionScope {
        match self {
            Self::In(scope) => scope,
            Self::OnlyDeleted => VersionScope::All,
        }
    }

    fn versions(
        self,
        subject: &Subject,
    ) -> impl DoubleEndedIterator<Item = (SchemaVersion, &SubjectVersion)> {
        let versions = subject.versions_in(self.scope());
        versions.filter(move |(_, version)| self != Self::OnlyDeleted || version.is_deleted)
    }
}

#[derive(Serialize)]
struct UsageBody {
    subject: SubjectName,
    version: SchemaVersion,
}

/// The subjects with a prefix that the caller may describe.
fn visible_subjects<'a>(
    caller: &'a Caller,
    schemas: &'a Schemas,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a SubjectName, &'a Subject)> {
    // These prefixes select the default context and all contexts.
    let prefix = [":.:", ":*:"]
        .into_iter()
        .find_map(|context| prefix.strip_prefix(context))
        .unwrap_or(prefix);
    let subjects = schemas.subjects().iter();
    subjects.filter(move |(name, _)| {
        name.as_str().starts_with(prefix) && caller.registry().may_describe(name)
    })
}

impl RegistryRequest<'_> {
    fn page(&mut self) -> Result<Page, Problem> {
        // Clients send a limit of -1 for none.
        let mut number = |name| -> Result<_, Problem> {
            let number = self.parameters.number(name, i64::MIN..=i64::MAX)?;
            Ok(number.and_then(|number| usize::try_from(number).ok()))
        };
        Ok(Page {
            offset: number("offset")?.unwrap_or(0),
            limit: number("limit")?
                .filter(|limit| *limit > 0)
                .unwrap_or(usize::MAX),
        })
    }

    fn selection(&mut self) -> SchemaSelection {
        if self.flag("deletedOnly") {
            SchemaSelection::OnlyDeleted
        } else {
            SchemaSelection::In(self.scope())
        }
    }

    /// Responds with a list. Building it may visit every version in the registry, so it runs on a thread that may block.
    async fn list<T: Serialize + Send + 'static>(
        &self,
        build: impl FnOnce(&Caller) -> Vec<T> + Send + 'static,
    ) -> Result<Response, Problem> {
        let caller = self.caller.clone();
        let items = self
            .caller
            .gateway()
            .record_work()
            .run(move || build(&caller))
            .await;
        let items = items.map_err(|_| {
            Problem::new(ErrorCode::BrokerNotAvailable, "the node is shutting down")
        })?;
        self.responder().json(items).await
    }

    /// A schema in the `format` that the request names.
    async fn schema_body(&mut self, schema: FoundSchema) -> Result<SchemaBody, Problem> {
        let mut body = SchemaBody::new(&schema.schema);
        let content = &schema.schema.content;
        let wants_descriptor = self
            .parameters
            .take("format")?
            .is_some_and(|format| format.eq_ignore_ascii_case("serialized"));

        if wants_descriptor && content.schema_type == SchemaType::Protobuf && !content.is_opaque {
            let parsed = self.caller.registry().parse(schema).await?;
            body.schema = parsed.serialized().map_or(body.schema, Into::into);
        }
        Ok(body)
    }

    pub(super) async fn version_body(
        &mut self,
        subject: &SubjectName,
        version: FoundVersion,
    ) -> Result<SchemaBody, Problem> {
        let body = self.schema_body(version.schema).await?;
        Ok(body.in_version(subject, version.version, version.is_deleted))
    }

    pub(super) async fn types(self) -> Result<Response, Problem> {
        self.responder().json(SchemaType::ALL).await
    }

    pub(super) async fn list_schemas(mut self) -> Result<Response, Problem> {
        let page = self.page()?;
        let selection = self.selection();
        let count = if self.flag("latestOnly") {
            1
        } else {
            usize::MAX
        };
        // Our own addition, with which the command line lists the IDs of a large registry.
        let omits_text = self.flag("omitText");
        let prefix = self.parameters.take("subjectPrefix")?.unwrap_or_default();
        let schemas = self.caller.registry().listing().await?;

        self.list(move |caller| {
            let schemas = &schemas;
            page.of(
                visible_subjects(caller, schemas, &prefix).flat_map(|(name, subject)| {
                    let newest: Vec<_> = selection.versions(subject).rev().take(count).collect();
                    newest.into_iter().rev().map(move |(number, version)| {
                        let mut body = SchemaBody::new(schemas.schema_of(version));
                        if omits_text {
                            body = body.without_text();
                        }
                        body.in_version(name, number, version.is_deleted)
                    })
                }),
            )
        })
        .await
    }

    pub(super) async fn list_subjects(mut self) -> Result<Response, Problem> {
        let page = self.page()?;
        let selection = self.selection();
        let prefix = self.parameters.take("subjectPrefix")?.unwrap_or_default();
        let schemas = self.caller.registry().listing().await?;

        let is_selected = move |subject: &Subject| {
            let is_live = subject
                .versions_in(VersionScope::Live)
                .next_back()
                .is_some();
            match selection {
                SchemaSelection::In(VersionScope::Live) => is_live,
                SchemaSelection::In(VersionScope::All) => !subject.versions.is_empty(),
                SchemaSelection::OnlyDeleted => !is_live && !subject.versions.is_empty(),
            }
        };
        self.list(move |caller| {
            let subjects = visible_subjects(caller, &schemas, &prefix)
                .filter(|(_, subject)| is_selected(subject));
            page.of(subjects.map(|(name, _)| name.clone()))
        })
        .await
    }

    pub(super) async fn list_versions(mut self, name: &SubjectName) -> Result<Response, Problem> {
        let page = self.page()?;
        let selection = self.selection();
        let read = |schemas: &Schemas| schemas.subject(name, selection.scope()).cloned();
        let subject = self.caller.registry().read_subject(name, read).await?;

        self.list(move |_| page.of(selection.versions(&subject).map(|(number, _)| number)))
            .await
    }

    pub(super) async fn schema(
        mut self,
        key: SchemaKey,
        view: SchemaView,
    ) -> Result<Response, Problem> {
        let registry = self.caller.registry();
        let schema = registry.schema(key).await?;
        if matches!(view, SchemaView::Object | SchemaView::Text) {
            let body = self.schema_body(schema).await?;
            return match view {
                SchemaView::Text => self.responder().text(&body.schema).await,
                _ => self.responder().json(body).await,
            };
        }

        let page = self.page()?;
        let scope = self.scope();
        let schemas = registry.listing().await?;
        let usages = move |caller: &Caller| -> Vec<UsageBody> {
            let usages = schemas.ids(key).flat_map(|id| schemas.usages(id, scope));
            let usages = usages.filter(|(name, _)| caller.registry().may_describe(name));
            usages
                .map(|(name, version)| UsageBody {
                    subject: name.clone(),
                    version,
                })
                .collect()
        };

        if view == SchemaView::Versions {
            return self
                .list(move |caller| page.of(usages(caller).into_iter()))
                .await;
        }
        self.list(move |caller| {
            let mut subjects: Vec<_> = usages(caller)
                .into_iter()
                .map(|usage| usage.subject)
                .collect();
            subjects.dedup();
            page.of(subjects.into_iter())
        })
        .await
    }

    pub(super) async fn version(
        mut self,
        name: &SubjectName,
        number: Option<SchemaVersion>,
        view: VersionView,
    ) -> Result<Response, Problem> {
        let registry = self.caller.registry();
        let version = registry.version(name, number, self.scope()).await?;
        if view != VersionView::Referrers {
            let body = self.version_body(name, version).await?;
            return match view {
                VersionView::Text => self.responder().text(&body.schema).await,
                _ => self.responder().json(body).await,
            };
        }

        let page = self.page()?;
        let name = name.clone();
        let schemas = registry.listing().await?;
        self.list(move |caller| {
            let is_visible = |id| {
                let mut usages = schemas.usages(id, VersionScope::Live);
                usages.any(|(name, _)| caller.registry().may_describe(name))
            };
            page.of(schemas
                .referrers(&name, version.version)
                .filter(|id| is_visible(*id)))
        })
        .await
    }

    pub(super) async fn level(
        mut self,
        subject: Option<&SubjectName>,
    ) -> Result<Response, Problem> {
        let inherits = self.flag("defaultToGlobal");
        let registry = self.caller.registry();
        let level = match subject {
            None => registry.listing().await?.level(None),
            Some(name) => {
                let read = |schemas: &Schemas| match schemas
                    .subjects()
                    .get(name)
                    .and_then(|subject| subject.level)
                {
                    None if !inherits => Err(SchemaRefusal::NoLevel(name.clone())),
                    _ => Ok(schemas.level(subject)),
                };
                registry.read_subject(name, read).await?
            }
        };
        self.responder()
            .json(json!({ "compatibilityLevel": level }))
            .await
    }

    pub(super) async fn mode(mut self, subject: Option<&SubjectName>) -> Result<Response, Problem> {
        let inherits = self.flag("defaultToGlobal");
        let registry = self.caller.registry();
        let mode = match subject {
            None => registry.listing().await?.mode(None),
            Some(name) => {
                let read = |schemas: &Schemas| match schemas
                    .subjects()
                    .get(name)
                    .and_then(|subject| subject.mode)
                {
                    None if !inherits => Err(SchemaRefusal::NoMode(name.clone())),
                    _ => Ok(schemas.mode(subject)),
                };
                registry.read_subject(name, read).await?
            }
        };
        self.responder().json(json!({ "mode": mode })).await
    }
}
