//! The pages with forms that change something, and the previews of those changes (console U5).

mod command;
pub(super) mod group_settings;
mod offsets;
mod produce;
pub(crate) mod security;
mod settings;

use maud::{Html, html};
use quorate_gateway::TopicKey;
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::words::counted;
use quorate_types::{GroupId, PartitionId};

use self::command::CommandLine;
use super::topic_frame::{TopicTab, frame};
use super::{NotFound, check_permission};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::form::Form;
use crate::format::error_sentence;
use crate::layout::{Page, Regions, Tab, heading, truncated};

pub(crate) use self::produce::submitted_record;
pub(crate) use self::settings::enables_unclean_election;

/// Renders the form page at a URL.
pub(crate) async fn page(console: &Console, url: &PageUrl, form: &Form) -> Result<Page, NotFound> {
    let segments = url.segments();
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    // A refused form is rendered without `pages::render`, so the permission must be checked here too.
    check_permission(console, &segments)?;

    match segments[..] {
        ["create-topic"] => Ok(create_topic(form)),
        ["topics", topic, "produce"] => produce::page(console, topic, form).await,
        ["topics", topic, "partitions"] => add_partitions(console, topic, form),
        ["topics", topic, "delete"] => delete_topic(console, topic, form).await,
        ["topics", topic, "records"] => offsets::delete_records(console, topic, form).await,
        ["topics", topic, "settings"] => settings::page(console, topic, url, form),
        ["groups", group, "reset"] => offsets::reset(console, group, form).await,
        ["groups", group, "settings"] => group_settings::page(console, group, url, form),
        ["groups", group, "delete"] => delete_group(console, group, form),
        ["security", action] => security::page(console, action, url, form),
        _ => Err(NotFound("There is no such page.".to_owned())),
    }
}

/// The change that a form submits.
struct Change<'a> {
    /// The last segment of the URL to which the form is posted.
    action: &'a str,
    button: &'a str,
    is_dangerous: bool,
    /// The equivalent command on the command line.
    command: &'a str,
}

/// Renders a form with its fields and its submit button.
fn post(form: &Form, change: &Change<'_>, content: &Html) -> Html {
    let Change {
        action,
        button,
        is_dangerous,
        command,
    } = change;
    let class = if *is_dangerous { "danger" } else { "go" };

    html! {
        section.panel {
            form.change method="post" action={ "/do/" (action) } {
                (content)
                (form.problem())
                button class=(class) { (button) }
                @if !command.is_empty() { p.q { "Equivalent command: " span.m { (command) } } }
            }
        }
    }
}

fn hidden(name: &str, value: &str) -> Html {
    html! { input type="hidden" name=(name) value=(value); }
}

/// Renders the topic's name and ID as hidden fields. The ID prevents changes to a later topic with the same name.
fn topic_fields(topic: &Topic) -> Html {
    html! {
        (hidden("topic", topic.name.as_str()))
        (hidden("id", &topic.id.to_string()))
    }
}

fn find(console: &Console, name: &str) -> Result<Topic, NotFound> {
    let topic = console.caller().topics().find_cached(TopicKey::Name(name));
    topic.map_err(|error| NotFound(error_sentence(error.code, &error.message)))
}

/// Renders the field in which the user confirms a destructive change by typing a name.
fn confirm(form: &Form, name: &str) -> Html {
    let input = html! { input name="confirm" value=(form.value("confirm", "")) required autocomplete="off"; };
    form.field("confirm", &format!("Type {name} to confirm"), &input)
}

fn static_page(title: String, tab: Tab, body: Html) -> Page {
    Page::new(title, tab, Regions::default(), body)
}

fn create_topic(form: &Form) -> Page {
    let fields = html! {
        (form.field("name", "Name", &html! { input name="name" value=(form.value("name", "")) required maxlength="249" pattern="[A-Za-z0-9._\\-]+" title="Letters, digits, dots, dashes and underscores"; }))
        (form.field("partitions", "Partitions", &html! { input name="partitions" type="number" min="1" max="10000" value=(form.value("partitions", "1")) required; }))
        (form.field("replicas", "Replicas per partition", &html! { input name="replicas" type="number" min="1" max="32" value=(form.value("replicas", "")) placeholder="Default: 3, or fewer if there are fewer nodes"; }))
        (form.field("settings", "Settings, one KEY=VALUE per line", &html! { textarea name="settings" rows="3" spellcheck="false" placeholder="retention.ms=3d" { (form.value("settings", "")) } }))
    };

    let change = Change {
        action: "create-topic",
        button: "Create",
        is_dangerous: false,
        command: "quorate topic create NAME --partitions N --config KEY=VALUE",
    };

    let body = html! {
        (heading(&html! { "Create a topic" }, &html! { "You can change the topic's settings later." }, None))
        (post(form, &change, &fields))
    };
    static_page("Create a topic".to_owned(), Tab::Topics, body)
}

fn add_partitions(console: &Console, name: &str, form: &Form) -> Result<Page, NotFound> {
    let topic = find(console, name)?;
    let count = topic.partitions;
    let fields = html! {
        (topic_fields(&topic))
        (hidden("from", &count.to_string()))
        (form.field("to", &format!("New number of partitions (now {count})"), &html! { input name="to" type="number" min=(count + 1) max="10000" value=(form.value("to", &(count * 2).to_string())) required; }))
        p { "Partitions cannot be removed later. New records may go to a different partition than earlier \
             records with the same key, so consumers may read them out of order." }
    };

    let change = Change {
        action: "add-partitions",
        button: "Add partitions",
        is_dangerous: true,
        command: &format!("quorate topic add-partitions {name} N"),
    };

    let body = html! {
        (frame(console, &topic, TopicTab::None))
        (post(form, &change, &fields))
    };
    Ok(static_page(
        format!("{name}: add partitions"),
        Tab::Topics,
        body,
    ))
}

/// Counts the groups that have committed offsets in a topic.
fn count_groups(image: &MetadataImage, topic: &Topic) -> usize {
    let has_offsets = |id: &GroupId| {
        image
            .offsets(id)
            .keys()
            .any(|partition| partition.topic_id == topic.id)
    };
    image.groups().keys().filter(|id| has_offsets(id)).count()
}

async fn delete_topic(console: &Console, name: &str, form: &Form) -> Result<Page, NotFound> {
    let topic = find(console, name)?;
    let numbers: Vec<PartitionId> = (0..topic.partitions.min(100))
        .map(PartitionId::new)
        .collect();
    let logs = console
        .caller()
        .logs()
        .describe_logs(&topic, &numbers)
        .await;
    let records = logs
        .iter()
        .flatten()
        .map(|log| log.high_watermark.get() - log.log_start.get().min(log.high_watermark.get()));
    let qualifier = if topic.partitions > 100 {
        "more than "
    } else {
        ""
    };

    let image = console.caller().metadata();
    let grace = image.settings().store_grace;
    let fields = html! {
        (topic_fields(&topic))
        p {
            "This deletes " b { (qualifier) (counted(records.sum(), "record", "records")) }
            @if topic.settings.remote_storage && !grace.is_zero() {
                ". For " (quorate_types::words::duration(grace)) ", " code { "quorate topic restore" } " can bring back those in the object store. "
            } @else {
                " permanently. "
            }
            @match count_groups(&image, &topic) {
                0 => "No group has committed offsets for this topic.",
                groups => { (counted(groups as u64, "group has", "groups have")) " committed offsets for this topic, which are also deleted." },
            }
        }
        (confirm(form, name))
    };

    let change = Change {
        action: "delete-topic",
        button: "Delete the topic",
        is_dangerous: true,
        command: &format!("quorate topic delete {name}"),
    };

    let body = html! {
        (frame(console, &topic, TopicTab::None))
        (post(form, &change, &fields))
    };
    Ok(static_page(format!("{name}: delete"), Tab::Topics, body))
}

fn delete_group(console: &Console, name: &str, form: &Form) -> Result<Page, NotFound> {
    let image = console.caller().metadata();
    let id = GroupId::new(name)
        .ok()
        .filter(|id| image.group(id).is_some());
    let id = id.ok_or_else(|| NotFound(format!("There is no group {name}.")))?;

    let offsets = image.offsets(&id).len();
    let is_queue = image.group(&id).is_some_and(|group| group.is_queue);
    let fields = html! {
        (hidden("group", name))
        @if is_queue {
            p { "The queue forgets which records it has finished in " (counted(offsets as u64, "partition", "partitions")) ". The \
                 records remain in their topics. A new queue with this name starts at the position that its workers or \
                 share.auto.offset.reset specify." }
        } @else {
            p { "This deletes " (counted(offsets as u64, "committed offset", "committed offsets")) ". A new group with this name \
                 starts at the position that its consumers configure, for example with auto.offset.reset." }
        }
        (confirm(form, name))
    };

    let change = Change {
        action: "delete-group",
        button: "Delete the group",
        is_dangerous: true,
        command: &CommandLine::new("group delete").argument(name).finish(),
    };

    let body = html! {
        p.crumb { a href={ "/groups/" (segment(name)) } { (truncated(name)) } " /" }
        (heading(&html! { "Delete the group" }, &html! {}, None))
        (post(form, &change, &fields))
    };
    Ok(static_page(format!("{name}: delete"), Tab::Groups, body))
}
