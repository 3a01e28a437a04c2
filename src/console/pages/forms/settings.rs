//! The settings of a topic, and the form that changes one of them.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};
use quorate_config::{
    ConsoleMode, TopicSetting, TopicSettings, TopicValue, format_bytes, format_duration,
    parse_bytes, parse_duration,
};
use quorate_metadata::Topic;
use quorate_types::words::sentence;

use super::{Change, confirm, find, hidden, of_topic, post, titled};
use crate::address::PageAddress;
use crate::console::Console;
use crate::form::{Form, Refused};
use crate::format::with_code;
use crate::layout::{Page, Tab};
use crate::pages::Missing;
use crate::pages::topic::{NO_LIMIT, setting_value};
use crate::pages::topic_frame::{TopicTab, frame};

/// All settings of a topic, or one of them with its new value.
pub(super) fn page(
    console: &Console,
    name: &str,
    address: &PageAddress,
    form: &Form,
) -> Result<Page, Missing> {
    let topic = find(console, name)?;
    let in_force: Vec<_> = TopicSettings::effective(&topic.config).collect();
    let chosen = in_force
        .iter()
        .find(|(setting, ..)| address.get("change") == Some(setting.name));
    let may_change = console.config().mode == ConsoleMode::On;
    let body = html! {
        (frame(console, &topic, TopicTab::Settings))
        @match chosen {
            Some((setting, value, _)) => (change(&topic, (setting, value), address, form)),
            None => section.panel { div.scroll { table.set {
                thead { tr { th { "Setting" } th { "Value" } th { "Description" } th {} } }
                tbody { @for (setting, value, is_set) in &in_force { tr {
                    td { span.m { (setting.name) } }
                    td.nb title=(value) {
                        @let shown = setting_value(&setting.kind, value);
                        @if *is_set { b { (shown) } } @else { (shown) }
                    }
                    td.d { (with_code(&sentence(setting.help))) " Default: " (setting_value(&setting.kind, setting.default)) "." }
                    td { @if may_change { a.act href=(address.with("change", Some(setting.name))) aria-label={ "Change " (setting.name) } { "Change" } } }
                } } }
            } } }
        }
    };
    Ok(titled(format!("{name}: settings"), Tab::Topics, body))
}

/// Whether a setting allows the loss of records.
pub(crate) fn is_unclean(setting: &str, to: &str) -> bool {
    setting == "unclean.leader.election.enable" && to == "true"
}

/// Whether a new value of a setting deletes records that the old one kept.
fn deletes_records(setting: &str, from: &str, to: &str) -> bool {
    // A negative number is "no limit".
    let limit = |text: &str| text.parse::<i64>().map_or(u64::MAX, |limit| limit as u64);
    match setting {
        "retention.ms" | "retention.bytes" => limit(to) < limit(from),
        "cleanup.policy" => to != from && to.contains("delete") && !from.contains("delete"),
        _ => false,
    }
}

/// The value that a topic stores for what people write: `7d`, `1 GiB`, `no limit`.
fn stored(kind: &TopicValue, text: &str) -> String {
    let compact: String = text.split_whitespace().collect();
    let is_time = matches!(kind, TopicValue::Millis(_) | TopicValue::MaxMillis);
    let is_size = matches!(kind, TopicValue::Bytes(_) | TopicValue::MaxBytes);
    let parsed = match &*compact {
        "nolimit" if is_time || is_size => Some("-1".to_owned()),
        _ if is_time => {
            let time = parse_duration(&compact.replace("min", "m")).ok();
            time.map(|duration| duration.as_millis().to_string())
        }
        _ if is_size => parse_bytes(&compact).ok().map(|bytes| bytes.to_string()),
        _ => None,
    };
    parsed.unwrap_or_else(|| text.trim().to_owned())
}

/// A stored value as people write it.
fn written(kind: &TopicValue, value: &str) -> String {
    let number = value
        .parse::<u64>()
        .ok()
        .filter(|number| *number != NO_LIMIT);
    match (kind, number) {
        (TopicValue::Millis(_) | TopicValue::MaxMillis, Some(millis)) => {
            format_duration(Duration::from_millis(millis))
        }
        (TopicValue::Bytes(_) | TopicValue::MaxBytes, Some(bytes)) => format_bytes(bytes),
        _ => value.to_owned(),
    }
}

/// Asks for a new value, or shows what it changes.
fn change(
    topic: &Topic,
    (setting, value): (&TopicSetting, &str),
    address: &PageAddress,
    form: &Form,
) -> Markup {
    let Some(text) = address.get("to") else {
        return ask(setting, value, form);
    };
    let to = stored(&setting.kind, text);
    let config = BTreeMap::from([(setting.name.to_owned(), to.clone())]);
    match TopicSettings::parse(&config) {
        Ok(_valid) => preview(topic, setting, (value, &to), form),
        Err(invalid) => {
            let refused = Refused::at("to", invalid.reason);
            ask(setting, value, &Form::refused(address.clone(), refused))
        }
    }
}

fn ask(setting: &TopicSetting, value: &str, form: &Form) -> Markup {
    let units = match setting.kind {
        TopicValue::Millis(_) | TopicValue::MaxMillis => "New value, such as 90s, 12h or 7d",
        TopicValue::Bytes(_) | TopicValue::MaxBytes => "New value, such as 64KiB, 500MiB or 1GiB",
        _ => "New value",
    };
    let shown = written(&setting.kind, value);
    html! { section.panel {
        form.change {
            (hidden("change", setting.name))
            h2.m { (setting.name) }
            p.q { (with_code(&sentence(setting.help))) }
            (form.field("to", units, &html! { input name="to" value=(form.value("to", &shown)) required; }))
            (form.problem())
            button.go { "Preview" }
        }
    } }
}

/// What a new value changes.
fn preview(
    topic: &Topic,
    setting: &TopicSetting,
    (value, to): (&str, &str),
    form: &Form,
) -> Markup {
    let name = &topic.name;
    let with_unit = |value: &str| {
        let shown = setting_value(&setting.kind, value);
        if shown == value {
            shown
        } else {
            format!("{shown} ({value})")
        }
    };
    let fields = html! {
        (of_topic(topic))
        (hidden("setting", setting.name))
        (hidden("from", value))
        (hidden("to", to))
        h2.m { (setting.name) }
        dl {
            dt { "Current" } dd { (with_unit(value)) }
            dt { "New" } dd { b { (with_unit(to)) } }
        }
        @if deletes_records(setting.name, value, to) {
            p.bad { "Records that the new value does not retain are permanently deleted within minutes." }
        }
        @if is_unclean(setting.name, to) {
            p.bad { "With this setting, a failover may lose acknowledged records." }
            (confirm(form, name.as_str()))
        }
    };
    let change = Change {
        action: "alter-topic",
        button: "Apply the change",
        is_dangerous: false,
        command: &format!("quorate topic alter {name} --config {}={to}", setting.name),
    };
    post(form, &change, &fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_may_have_units() {
        let kind = |name: &str| &TopicSetting::find(name).unwrap().kind;
        for (name, text, value) in [
            ("retention.ms", "3d", "259200000"),
            ("retention.ms", "90 min", "5400000"),
            ("retention.ms", "259200000", "259200000"),
            ("retention.ms", "no limit", "-1"),
            ("retention.bytes", "1GiB", "1073741824"),
            ("segment.bytes", "64 MiB", "67108864"),
            ("min.insync.replicas", " 2 ", "2"),
            ("retention.ms", "soon", "soon"),
        ] {
            assert_eq!(stored(kind(name), text), value, "{name}={text}");
        }
        let ms = kind("retention.ms");
        assert_eq!(written(ms, "259200000"), "3d");
        assert_eq!(written(ms, "-1"), "-1");
        assert_eq!(written(kind("segment.bytes"), "1073741824"), "1GiB");
    }
}
