//! The forms that reset a group's offsets and delete records. Both first ask for a place in the logs, then show what
//! happens to each partition.

use std::collections::BTreeMap;

use maud::{Markup, html};
use quorate_metadata::{CommittedPosition, MetadataImage, Topic};
use quorate_types::words::{counted, grouped};
use quorate_types::{GroupId, PartitionId};

use super::{Change, confirm, find, hidden, of_topic, post, titled};
use crate::actions::committed;
use crate::address::segment;
use crate::console::Console;
use crate::form::{Form, Refused};
use crate::layout::{Page, Tab, cut, heading};
use crate::pages::Missing;
use crate::pages::topic_frame::{TopicTab, frame};
use crate::places::{MovedPosition, Place, moves, partitions};

/// Partitions that a preview lists.
const MAX_ROWS: usize = 100;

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

/// Asks for a place.
fn ask(form: &Form, label: &str, choices: &[Choice], fields: &Markup) -> Markup {
    let chosen = form.get("to").unwrap_or(choices[0].0);
    html! { section.panel { form.change {
        (fields)
        (form.field("to", label, &html! {
            select name="to" { @for (value, text) in choices {
                option value=(value) selected[chosen == *value] { (text) }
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

/// The fields that say the same again when the preview is accepted.
fn chosen(form: &Form, place: Place) -> Markup {
    html! {
        (hidden("to", form.get("to").unwrap_or_default()))
        (hidden("value", &place.value()))
        (hidden("partition", form.get("partition").unwrap_or_default()))
    }
}

/// What happens to each partition, those with most records first if there are many.
fn list(mut moves: Vec<MovedPosition>, from: &str, to: &str) -> Markup {
    let all = moves.len();
    if all > MAX_ROWS {
        moves.sort_by_key(|moved| std::cmp::Reverse(moved.from.get().abs_diff(moved.to.get())));
        moves.truncate(MAX_ROWS);
    }
    html! {
        div.scroll { table {
            thead { tr { th { "Partition" } th.n { (from) } th.n { (to) } th.n { "Records" } } }
            tbody { @for moved in &moves { tr {
                td { (moved.partition) }
                td.n.m { (grouped(moved.from.get())) }
                td.n.m { (grouped(moved.to.get())) }
                td.n { (grouped(moved.from.get().abs_diff(moved.to.get()))) }
            } } }
        } }
        @if all > MAX_ROWS { p.q { "and " (all - MAX_ROWS) " more partitions" } }
    }
}

/// The place that the form asks for, with what it means for each partition. `None` if nothing is chosen yet.
async fn preview(
    console: &Console,
    topic: &Topic,
    form: &Form,
    committed: &BTreeMap<PartitionId, CommittedPosition>,
) -> Option<Result<(Place, Vec<MovedPosition>), Refused>> {
    form.get("to")?;
    let found = async {
        let (place, partitions) = (Place::of(form.typed())?, partitions(form.typed(), topic)?);
        let moves = moves(console.caller(), topic, place, partitions, committed).await?;
        if moves.is_empty() {
            Err("the group has no committed offsets for the selected partitions".into())
        } else {
            Ok((place, moves))
        }
    };
    Some(found.await)
}

/// The group of a page.
fn group(image: &MetadataImage, name: &str) -> Result<GroupId, Missing> {
    let parsed = GroupId::new(name).ok();
    let id = parsed.filter(|id| image.group(id).is_some());
    id.ok_or_else(|| Missing(format!("There is no group {name}.")))
}

/// Moves a group to another place in a topic.
pub(super) async fn reset(console: &Console, name: &str, form: &Form) -> Result<Page, Missing> {
    let image = console.caller().metadata();
    let id = group(&image, name)?;
    let (members, epoch) = image
        .group(&id)
        .map(|group| (group.members.len(), group.epoch.get()))
        .unwrap_or_default();
    let topic = find(console, form.get("topic").unwrap_or_default())?;
    let topic_name = topic.name.as_str();
    let fields = hidden("topic", topic_name);
    let content = match preview(console, &topic, form, &committed(&image, &id, &topic)).await {
        _ if members > 0 => html! { section.panel { p.more {
            "The group has " (counted(members as u64, "member", "members")) ". Stop all members before you reset its offsets."
        } } },
        None => ask(form, "Reset to", &RESETS, &fields),
        Some(Err(refused)) => {
            let again = Form::refused(form.typed().clone(), refused);
            ask(&again, "Reset to", &RESETS, &fields)
        }
        Some(Ok((place, moves))) => {
            let records = |count: fn(&MovedPosition) -> u64| moves.iter().map(count).sum();
            let again = records(|moved| moved.from.get().saturating_sub(moved.to.get()));
            let skipped = records(|moved| moved.to.get().saturating_sub(moved.from.get()));
            let value = place.value();
            let flag = match place {
                Place::Earliest => "--to-earliest".to_owned(),
                Place::Latest => "--to-latest".to_owned(),
                Place::Time(_) => format!("--to-timestamp {value}"),
                Place::Offset(_) => format!("--to-offset {value}"),
                Place::Shift(_) => format!("--shift-by {value}"),
            };
            let change = Change {
                action: "reset-offsets",
                button: "Reset the offsets",
                is_dangerous: true,
                command: &format!("quorate group reset-offsets {name} --topic {topic_name} {flag}"),
            };
            let content = html! {
                (of_topic(&topic)) (hidden("group", name)) (hidden("epoch", &epoch.to_string()))
                (chosen(form, place))
                p {
                    b { (counted(again, "record will be", "records will be")) " read again" } ", and "
                    b { (counted(skipped, "record will be", "records will be")) " skipped" } "."
                }
                (list(moves, "Current offset", "New offset"))
            };
            post(form, &change, &content)
        }
    };
    let below = html! { "Change the group's position in " a href={ "/topics/" (segment(topic_name)) } { (cut(topic_name)) } };
    let body = html! {
        p.crumb { a href={ "/groups/" (segment(name)) } { (cut(name)) } " /" }
        (heading(&html! { "Reset offsets" }, &below, None))
        (content)
    };
    Ok(titled(format!("{name}: reset offsets"), Tab::Groups, body))
}

/// Deletes the oldest records of a topic.
pub(super) async fn delete_records(
    console: &Console,
    name: &str,
    form: &Form,
) -> Result<Page, Missing> {
    let topic = find(console, name)?;
    let content = match preview(console, &topic, form, &BTreeMap::new()).await {
        None => ask(form, "Delete", &DELETIONS, &html! {}),
        Some(Err(refused)) => {
            let again = Form::refused(form.typed().clone(), refused);
            ask(&again, "Delete", &DELETIONS, &html! {})
        }
        Some(Ok((place, moves))) => {
            let records = moves
                .iter()
                .map(|moved| moved.to.get().saturating_sub(moved.from.get()));
            let change = Change {
                action: "delete-records",
                button: "Delete the records",
                is_dangerous: true,
                command: &match place {
                    Place::Latest => format!("quorate topic delete-records {name} --all"),
                    _ => {
                        format!("quorate topic delete-records {name} --partition N --before OFFSET")
                    }
                },
            };
            let content = html! {
                (of_topic(&topic)) (chosen(form, place))
                p { "This deletes " b { (counted(records.sum(), "record", "records")) } " permanently." }
                (list(moves, "Current start offset", "New start offset"))
                (confirm(form, name))
            };
            post(form, &change, &content)
        }
    };
    let body = html! { (frame(console, &topic, TopicTab::None)) (content) };
    Ok(titled(format!("{name}: delete records"), Tab::Topics, body))
}
