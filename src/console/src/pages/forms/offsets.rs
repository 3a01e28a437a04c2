//! The forms that reset a group's offsets and delete records. Both ask for a target offset first, and then preview the
//! effect on each partition.

use std::collections::BTreeMap;

use maud::{Html, html};
use quorate_group::OffsetTarget;
use quorate_metadata::{CommittedPosition, MetadataImage, Topic};
use quorate_types::words::{counted, with_commas};
use quorate_types::{GroupId, PartitionId};

use super::command::CommandLine;
use super::{Change, confirm, find, hidden, post, static_page, topic_fields};
use crate::address::segment;
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::layout::{Page, Tab, heading, truncated};
use crate::offset_target::{
    OffsetChange, committed_offsets, format_target, offset_changes, parse_target,
    selected_partitions,
};
use crate::pages::NotFound;
use crate::pages::topic_frame::{TopicTab, frame};

/// The maximum number of partitions in a preview.
const MAX_ROWS: usize = 100;

/// An option of the `to` field: its value and its label.
type Choice = (&'static str, &'static str);

const RESETS: [Choice; 5] = [
    ("earliest", "the earliest record"),
    ("latest", "the end (new records only)"),
    ("time", "the first record at or after a time"),
    ("offset", "a specific offset"),
    ("shift", "the current offset plus or minus a number"),
];

const DELETIONS: [Choice; 3] = [
    ("time", "records before a time"),
    ("offset", "records before an offset"),
    ("latest", "all records"),
];

/// Renders the form that asks for the target offset.
fn target_form(form: &Form, label: &str, choices: &[Choice], fields: &Html) -> Html {
    let selection = form.get("to").unwrap_or(choices[0].0);
    html! { section.panel { form.change {
        (fields)
        (form.field("to", label, &html! {
            select name="to" { @for (value, text) in choices {
                option value=(value) selected[selection == *value] { (text) }
            } }
        }))
        (form.field("value", "Time, offset or number of records (if required)", &html! {
            input name="value" value=(form.value("value", "")) placeholder="3h, 2026-01-31 12:00 (UTC), or a number" autocomplete="off";
        }))
        (form.field("partition", "Partition", &html! {
            input name="partition" value=(form.value("partition", "")) inputmode="numeric" placeholder="all";
        }))
        (form.problem())
        button.go { "Preview" }
    } } }
}

/// Renders the hidden fields that submit the same target when the user accepts the preview.
fn target_fields(form: &Form, target: OffsetTarget) -> Html {
    html! {
        (hidden("to", form.get("to").unwrap_or_default()))
        (hidden("value", &format_target(target)))
        (hidden("partition", form.get("partition").unwrap_or_default()))
    }
}

/// Renders the change in each partition. If there are too many, it shows those that affect the most records.
fn change_table(mut changes: Vec<OffsetChange>, from: &str, to: &str) -> Html {
    let total = changes.len();
    if total > MAX_ROWS {
        changes
            .sort_by_key(|change| std::cmp::Reverse(change.from.get().abs_diff(change.to.get())));
        changes.truncate(MAX_ROWS);
    }

    html! {
        div.scroll { table {
            thead { tr { th { "Partition" } th.n { (from) } th.n { (to) } th.n { "Records" } } }
            tbody { @for change in &changes { tr {
                td { (change.partition) }
                td.n.m { (with_commas(change.from.get())) }
                td.n.m { (with_commas(change.to.get())) }
                td.n { (with_commas(change.from.get().abs_diff(change.to.get()))) }
            } } }
        } }
        @if total > MAX_ROWS { p.q { "and " (total - MAX_ROWS) " more partitions" } }
    }
}

/// Resolves the form's target in each partition. Returns `None` if no target has been chosen yet.
async fn preview(
    console: &Console,
    topic: &Topic,
    form: &Form,
    committed: &BTreeMap<PartitionId, CommittedPosition>,
) -> Option<Result<(OffsetTarget, Vec<OffsetChange>), FormError>> {
    form.get("to")?;

    let resolve = async {
        let target = parse_target(form.values())?;
        let partitions = selected_partitions(form.values(), topic)?;
        let changes =
            offset_changes(console.caller(), topic, target, partitions, committed).await?;
        if changes.is_empty() {
            Err("the group has no committed offsets for the selected partitions".into())
        } else {
            Ok((target, changes))
        }
    };
    Some(resolve.await)
}

/// Returns the ID of an existing group.
fn group(image: &MetadataImage, name: &str) -> Result<GroupId, NotFound> {
    let id = GroupId::new(name).ok();
    let id = id.filter(|id| image.group(id).is_some());
    id.ok_or_else(|| NotFound(format!("There is no group {name}.")))
}

/// Describes what a reset does to the records of a consumer group.
fn reset_effect(changes: &[OffsetChange]) -> Html {
    let records = |count: fn(&OffsetChange) -> u64| changes.iter().map(count).sum();
    let reread_count = records(|change| change.from.get().saturating_sub(change.to.get()));
    let skip_count = records(|change| change.to.get().saturating_sub(change.from.get()));

    html! {
        b { (counted(reread_count, "record will be", "records will be")) " read again" } ", and "
        b { (counted(skip_count, "record will be", "records will be")) " skipped" } "."
    }
}

/// Renders the page that resets a group's offsets in a topic.
pub(super) async fn reset(console: &Console, name: &str, form: &Form) -> Result<Page, NotFound> {
    let image = console.caller().metadata();
    let id = group(&image, name)?;
    let (members, epoch) = image
        .group(&id)
        .map(|group| (group.members.len(), group.epoch.get()))
        .unwrap_or_default();
    let is_queue = image.group(&id).is_some_and(|group| group.is_queue);

    let topic = find(console, form.get("topic").unwrap_or_default())?;
    let topic_name = topic.name.as_str();
    let fields = hidden("topic", topic_name);
    let content = match preview(
        console,
        &topic,
        form,
        &committed_offsets(&image, &id, &topic),
    )
    .await
    {
        _ if members > 0 => html! { section.panel { p.more {
            "The group has " (counted(members as u64, "member", "members")) ". Stop all members before you reset its offsets."
        } } },
        None => target_form(form, "Reset to", &RESETS, &fields),
        Some(Err(error)) => {
            let form = Form::refused(form.values().clone(), error);
            target_form(&form, "Reset to", &RESETS, &fields)
        }
        Some(Ok((target, changes))) => {
            let value = format_target(target);
            let command = CommandLine::new("group reset-offsets")
                .argument(name)
                .option("topic", topic_name);
            let command = match target {
                OffsetTarget::Earliest => command.flag("to-earliest"),
                OffsetTarget::Latest => command.flag("to-latest"),
                OffsetTarget::Time(_) => command.option("to-timestamp", &value),
                OffsetTarget::Offset(_) => command.option("to-offset", &value),
                OffsetTarget::Shift(_) => command.option("shift-by", &value),
            };
            let change = Change {
                action: "reset-offsets",
                button: "Reset the offsets",
                is_dangerous: true,
                command: &command.finish(),
            };

            let content = html! {
                (topic_fields(&topic)) (hidden("group", name)) (hidden("epoch", &epoch.to_string()))
                (target_fields(form, target))
                @if is_queue {
                    p {
                        b { "All records from the new offset onward will be delivered, even those that are already finished." }
                        " Unfinished records before it will be skipped. Delivery counts and backoffs start over."
                    }
                } @else {
                    p { (reset_effect(&changes)) }
                }
                (change_table(changes, "Current offset", "New offset"))
            };
            post(form, &change, &content)
        }
    };

    let subtitle = html! { "Change the group's position in " a href={ "/topics/" (segment(topic_name)) } { (truncated(topic_name)) } };
    let body = html! {
        p.crumb { a href={ "/groups/" (segment(name)) } { (truncated(name)) } " /" }
        (heading(&html! { "Reset offsets" }, &subtitle, None))
        (content)
    };
    Ok(static_page(
        format!("{name}: reset offsets"),
        Tab::Groups,
        body,
    ))
}

/// Renders the page that deletes the oldest records of a topic.
pub(super) async fn delete_records(
    console: &Console,
    name: &str,
    form: &Form,
) -> Result<Page, NotFound> {
    let topic = find(console, name)?;
    let content = match preview(console, &topic, form, &BTreeMap::new()).await {
        None => target_form(form, "Delete", &DELETIONS, &html! {}),
        Some(Err(error)) => {
            let form = Form::refused(form.values().clone(), error);
            target_form(&form, "Delete", &DELETIONS, &html! {})
        }
        Some(Ok((target, changes))) => {
            let records = changes
                .iter()
                .map(|change| change.to.get().saturating_sub(change.from.get()));
            let change = Change {
                action: "delete-records",
                button: "Delete the records",
                is_dangerous: true,
                command: &match target {
                    OffsetTarget::Latest => format!("quorate topic delete-records {name} --all"),
                    _ => {
                        format!("quorate topic delete-records {name} --partition N --before OFFSET")
                    }
                },
            };

            let content = html! {
                (topic_fields(&topic)) (target_fields(form, target))
                p { "This deletes " b { (counted(records.sum(), "record", "records")) } " permanently." }
                (change_table(changes, "Current start offset", "New start offset"))
                (confirm(form, name))
            };
            post(form, &change, &content)
        }
    };

    let body = html! { (frame(console, &topic, TopicTab::None)) (content) };
    Ok(static_page(
        format!("{name}: delete records"),
        Tab::Topics,
        body,
    ))
}
