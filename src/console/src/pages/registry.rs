//! The pages of the schema registry: its subjects, their versions, and the differences between two of them (console M5).
//!
//! They show stored text and never parse a schema. A subject's name is in the query, because a browser would resolve the
//! names `.` and `..` in a path.

mod diff;

use std::fmt::Write;

use maud::{Html, html};
use quorate_auth::{Operation, Resource};
use quorate_gateway::TopicKey;
use quorate_metadata::{SchemaContent, Schemas, Subject, Topic, VersionScope};
use quorate_schema::DecodedPart;
use quorate_types::words::{counted, sentence};
use quorate_types::{RecordPart, RegistryMode, SchemaType, SchemaVersion, SubjectName};

use super::NotFound;
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::format::{error_sentence, indented};
use crate::layout::{Page, Regions, Tab, heading, truncated};
use crate::search::preview;

/// The maximum number of rows in a list (console U4).
const MAX_ROWS: usize = 100;
/// The maximum number of characters of a schema that are shown.
const MAX_SHOWN: usize = 256 << 10;

fn subject_url(name: &SubjectName) -> String {
    format!("/registry/subject?name={}", segment(name.as_str()))
}

fn version_url(name: &SubjectName, version: SchemaVersion) -> String {
    format!("{}&version={version}", subject_url(name))
}

fn type_name(schema_type: SchemaType) -> &'static str {
    match schema_type {
        SchemaType::Avro => "Avro",
        SchemaType::Protobuf => "Protobuf",
        SchemaType::Json => "JSON Schema",
    }
}

/// Renders links to the subjects of a topic's keys and values, each after a separator.
pub(super) fn topic_subjects(console: &Console, topic: &Topic) -> Html {
    let caller = console.caller();
    let image = caller.metadata();
    html! { @for part in [RecordPart::Key, RecordPart::Value] {
        @let name = SubjectName::for_topic(&topic.name, part);
        @if image.schemas().subject(&name, VersionScope::Live).is_ok() && caller.registry().may_describe(&name) {
            " · " a href=(subject_url(&name)) { u { (part.name()) " schema" } }
        }
    } }
}

/// Names the schema of a key or value, with a link to a version that has it. The topic's own subjects are preferred.
pub(super) fn schema_link(console: &Console, topic: &Topic, decoded: &DecodedPart) -> Html {
    let caller = console.caller();
    let image = caller.metadata();
    let usage = image
        .schemas()
        .usages(decoded.id, VersionScope::All)
        .filter(|(name, _)| caller.registry().may_describe(name))
        .min_by_key(|(name, _)| name.topic() != topic.name.as_str());

    html! {
        @if let Some((name, version)) = usage { a href=(version_url(name, version)) { u { (name) ", version " (version) } } " · " }
        "ID " (decoded.id)
        @if let Some(message) = &decoded.message { " · " span.m { (preview(message.as_bytes(), 200)) } }
    }
}

/// Renders the mode, unless it is the usual one.
fn mode_note(mode: RegistryMode) -> Html {
    let meaning = match mode {
        RegistryMode::ReadWrite => return html! {},
        RegistryMode::ReadOnly => "schemas cannot be registered or deleted",
        RegistryMode::Import => {
            "schemas can only be imported, and clients cannot register new ones"
        }
    };
    html! { " " span.warn { "The mode is " (mode) ": " (meaning) "." } }
}

/// Renders the list of subjects.
pub(super) fn list(console: &Console, url: &PageUrl) -> Page {
    let caller = console.caller();
    let image = caller.metadata();
    let schemas = image.schemas();
    let search = url.get("q").unwrap_or_default();
    let needle = search.to_lowercase();
    let after = url.get("after").unwrap_or_default();

    let mut subjects = schemas
        .subjects()
        .iter()
        .filter(|(name, _)| name.as_str() > after && name.as_str().to_lowercase().contains(&needle))
        .filter(|(name, _)| caller.registry().may_describe(name))
        .filter_map(|(name, subject)| Some((name, latest(subject)?, subject)));
    let rows: Vec<_> = subjects.by_ref().take(MAX_ROWS).collect();
    let next_page = subjects.next().and(rows.last());
    let next_page = next_page.map(|(name, ..)| url.with("after", Some(name.as_str())));

    let subtitle = html! {
        "The subjects of the schema registry. The default compatibility level is " (schemas.level(None)) "."
        (mode_note(schemas.mode(None)))
    };
    let filter = html! {
        form action="/registry" { input type="search" name="q" value=(search) aria-label="Filter by name" placeholder="Filter by name"; }
    };
    let body = html! {
        (heading(&html! { "Schemas" }, &subtitle, Some(&filter)))
        section.panel {
            @if !rows.is_empty() { div.scroll { table {
                thead { tr { th { "Subject" } th { "Type" } th.n { "Latest version" } th.n { "Schema ID" } th { "Compatibility" } } }
                tbody { @for (name, number, subject) in &rows { tr {
                    @let version = &subject.versions[number];
                    td { a href=(subject_url(name)) title=(name) { (name) } @if version.is_deleted { " " span.q { "(soft-deleted)" } } }
                    td { (type_name(schemas.schema_of(version).content.schema_type)) }
                    td.n { (number) }
                    td.n { (version.id) }
                    td { (schemas.level(Some(name))) (mode_note(subject.mode.unwrap_or_default())) }
                } } }
            } } } @else if search.is_empty() && after.is_empty() {
                p.more.q {
                    "No subjects. Set " code { "schema.registry.url" } " in your serializers to the address of this console, and they register \
                     their schemas here. You can also run " code { "quorate schema register" } ", or copy another registry with "
                    code { "quorate schema import" } "."
                }
            } @else {
                p.more.q { "No subject matches." }
            }
            @if let Some(next_page) = next_page { p.more { a href=(next_page) { "Next subjects" } } }
        }
    };
    Page::new("Schemas", Tab::Schemas, Regions::default(), body)
}

/// A subject's latest live version, or its latest version if all are soft-deleted.
fn latest(subject: &Subject) -> Option<SchemaVersion> {
    let newest = |scope| subject.versions_in(scope).next_back();
    let (number, _) = newest(VersionScope::Live).or_else(|| newest(VersionScope::All))?;
    Some(number)
}

/// The subject that a URL names.
fn find<'a>(
    console: &Console,
    schemas: &'a Schemas,
    url: &PageUrl,
) -> Result<(SubjectName, &'a Subject), NotFound> {
    let name = SubjectName::new(url.get("name").unwrap_or_default())
        .map_err(|error| NotFound(sentence(&error.to_string())))?;
    console
        .caller()
        .check(Operation::Describe, Resource::topic(name.topic()))
        .map_err(|error| NotFound(error_sentence(error.code, &error.message)))?;

    let subject = schemas.subject(&name, VersionScope::All);
    let subject = subject.map_err(|refusal| NotFound(sentence(&refusal.to_string())))?;
    Ok((name, subject))
}

/// The version in a parameter of the URL, or the latest one.
fn find_version(subject: &Subject, text: Option<&str>) -> Result<SchemaVersion, NotFound> {
    let number = match text {
        Some(text) => text.parse().ok(),
        None => latest(subject),
    };
    match number {
        Some(number) if subject.versions.contains_key(&number) => Ok(number),
        _ => Err(NotFound(format!(
            "The subject has no version {}.",
            text.unwrap_or_default()
        ))),
    }
}

/// A schema's text, with one field or keyword on each line.
fn readable_text(content: &SchemaContent) -> String {
    if content.schema_type == SchemaType::Protobuf || content.is_opaque {
        content.text.to_string()
    } else {
        indented(&content.text)
    }
}

/// Runs work whose time is in proportion to the size of schemas.
async fn in_background<T: Send + 'static>(
    console: &Console,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NotFound> {
    let result = console.gateway().record_work().run(work).await;
    result.map_err(|_| NotFound("The schema cannot be shown right now.".to_owned()))
}

fn compare_form(name: &SubjectName, from: SchemaVersion, to: SchemaVersion) -> Html {
    html! {
        form.row.versions action="/registry/diff" {
            input type="hidden" name="name" value=(name);
            label { "From version " input name="from" type="number" min="1" value=(from) required; }
            label { "to " input name="to" type="number" min="1" value=(to) required; }
            button { "Compare" }
        }
    }
}

/// Renders the newest versions of a subject, or those before the version in the parameter `before`.
fn version_table(
    name: &SubjectName,
    subject: &Subject,
    selected: SchemaVersion,
    url: &PageUrl,
) -> Html {
    let before: Option<SchemaVersion> = url.get("before").and_then(|text| text.parse().ok());
    let versions = subject.versions_in(VersionScope::All).rev();
    let versions: Vec<_> = versions
        .skip_while(|(number, _)| before.is_some_and(|before| *number >= before))
        .take(MAX_ROWS + 1)
        .collect();

    html! {
        div.scroll { table {
            thead { tr { th { "Version" } th.n { "Schema ID" } th { "Changes" } } }
            tbody { @for (index, (number, version)) in versions.iter().enumerate().take(MAX_ROWS) { tr.at[*number == selected] {
                td {
                    a href=(url.with("version", Some(&number.to_string()))) { "Version " (number) }
                    @if version.is_deleted { " " span.q { "(soft-deleted)" } }
                }
                td.n { (version.id) }
                td { @if let Some((previous, _)) = versions.get(index + 1) {
                    a.act href={ "/registry/diff?name=" (segment(name.as_str())) "&from=" (previous) "&to=" (number) } { "since " (previous) }
                } }
            } } }
        } }
        @if let Some([(last, _), _]) = versions.get(MAX_ROWS - 1..) {
            p.more { a href=(url.with("before", Some(&last.to_string()))) { "Older versions" } }
        }
    }
}

/// Renders the versions to which a version refers, and those that refer to it and that the caller may describe.
fn relations(
    console: &Console,
    schemas: &Schemas,
    name: &SubjectName,
    number: SchemaVersion,
    content: &SchemaContent,
) -> Html {
    let registry = console.caller().registry();
    let referrers: Vec<_> = schemas
        .referrers(name, number)
        .flat_map(|id| schemas.usages(id, VersionScope::All))
        .filter(|(name, _)| registry.may_describe(name))
        .take(MAX_ROWS + 1)
        .collect();
    let link = |name: &SubjectName, version| {
        html! {
            @if registry.may_describe(name) { a href=(version_url(name, version)) { (name) ", version " (version) } }
            @else { (name) ", version " (version) }
        }
    };

    html! {
        @if !content.references.is_empty() { section.panel {
            header { h2 { "References" } }
            ul.hits { @for reference in &content.references {
                li.wrap { span.m { (preview(reference.name.as_bytes(), 200)) } br; (link(&reference.subject, reference.version)) }
            } }
        } }
        @if !referrers.is_empty() { section.panel {
            header { h2 { "Referenced by" } }
            ul.hits {
                @for (name, version) in referrers.iter().take(MAX_ROWS) { li.wrap { (link(name, *version)) } }
                @if referrers.len() > MAX_ROWS { li.q { "and more" } }
            }
        } }
    }
}

/// Renders a subject with one of its versions.
pub(super) async fn subject(console: &Console, url: &PageUrl) -> Result<Page, NotFound> {
    let schemas = console.caller().metadata().schemas().clone();
    let (name, subject) = find(console, &schemas, url)?;
    let number = find_version(subject, url.get("version"))?;
    let version = &subject.versions[&number];
    let schema = schemas.schema_of(version);

    let content = schema.content.clone();
    let text = move || preview(readable_text(&content).as_bytes(), MAX_SHOWN);
    let text = in_background(console, text).await?;

    let topics = console.caller().topics();
    let topic = topics.find_cached(TopicKey::Name(name.topic())).ok();
    let subtitle = html! {
        (counted(subject.versions.len() as u64, "version", "versions")) ". The compatibility level is " (schemas.level(Some(&name))) "."
        (mode_note(schemas.mode(Some(&name))))
        @if let Some(topic) = topic { " Topic: " a href={ "/topics/" (segment(topic.name.as_str())) } { u { (truncated(topic.name.as_str())) } } }
    };
    let previous = subject.versions.range(..number).next_back();
    let previous = previous.map_or(number, |(previous, _)| *previous);
    let form = (subject.versions.len() > 1).then(|| compare_form(&name, previous, number));

    let body = html! {
        div {
            p.crumb { a href="/registry" { "Schemas" } " /" }
            (heading(&html! { span.long title=(name) { (name) } }, &subtitle, form.as_ref()))
        }
        div.two {
            section.panel {
                header {
                    h2 { "Version " (number) }
                    span.q { (type_name(schema.content.schema_type)) " · ID " (schema.id) }
                    @if version.is_deleted { span.warn { "Soft-deleted: its records can still be read." } }
                    @if schema.content.is_opaque { span.warn { "It was imported although Quorate cannot parse it." } }
                }
                pre.schema { "\n" (text) }
            }
            div {
                section.panel { (version_table(&name, subject, number, url)) }
                (relations(console, &schemas, &name, number, &schema.content))
            }
        }
    };
    Ok(Page::new(name, Tab::Schemas, Regions::default(), body))
}

/// The text of a schema that is compared. Two versions may differ only in their references.
fn compared_text(content: &SchemaContent) -> String {
    let mut text = readable_text(content);
    for reference in &content.references {
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "\nreference {}: {}, version {}",
            reference.name, reference.subject, reference.version
        );
    }
    text
}

/// Renders the differences between two versions of a subject.
pub(super) async fn differences(console: &Console, url: &PageUrl) -> Result<Page, NotFound> {
    let schemas = console.caller().metadata().schemas().clone();
    let (name, subject) = find(console, &schemas, url)?;
    let from = find_version(subject, url.get("from"))?;
    let to = find_version(subject, url.get("to"))?;

    let [old, new] = [from, to].map(|number| schemas.schema_of(&subject.versions[&number]).clone());
    let compare = move || diff::render(&compared_text(&old.content), &compared_text(&new.content));
    let lines = in_background(console, compare).await?;

    let subtitle = html! {
        "From " a href=(version_url(&name, from)) { u { "version " (from) } }
        " to " a href=(version_url(&name, to)) { u { "version " (to) } } "."
    };
    let body = html! {
        div {
            p.crumb { a href="/registry" { "Schemas" } " / " a href=(subject_url(&name)) { (truncated(name.as_str())) } " /" }
            (heading(&html! { "Differences" }, &subtitle, Some(&compare_form(&name, from, to))))
        }
        section.panel { (lines) }
    };
    let title = format!("{name}: differences");
    Ok(Page::new(title, Tab::Schemas, Regions::default(), body))
}
