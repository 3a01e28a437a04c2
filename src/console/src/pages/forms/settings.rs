//! The settings page of a topic, and the form that changes one setting.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Html, html};
use quorate_config::{ConsoleMode, SettingSource, TopicSetting, TopicSettings, TopicValue};
use quorate_metadata::Topic;
use quorate_types::words::sentence;
use quorate_types::{format_bytes, format_duration, parse_bytes, parse_duration};

use super::{Change, confirm, find, hidden, post, static_page, topic_fields};
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::format::with_code;
use crate::layout::{Page, Tab};
use crate::pages::NotFound;
use crate::pages::topic::{NO_LIMIT, setting_value, unit_of};
use crate::pages::topic_frame::{TopicTab, frame};

/// Lists all settings of a topic, or renders the form for the setting that the URL selects.
pub(super) fn page(
    console: &Console,
    name: &str,
    url: &PageUrl,
    form: &Form,
) -> Result<Page, NotFound> {
    let topic = find(console, name)?;
    let image = console.caller().metadata();
    let defaults = image.topic_defaults();
    let settings = defaults.effective(&topic.config);
    let selection = settings
        .iter()
        .find(|(setting, ..)| url.get("change") == Some(setting.name));
    let may_change = console.config().mode == ConsoleMode::On && console.shows_cluster();

    let body = html! {
        (frame(console, &topic, TopicTab::Settings))
        @match selection {
            Some((setting, value, _)) => (change(&topic, setting, value, url, form)),
            None => section.panel { div.scroll { table.set {
                thead { tr { th { "Setting" } th { "Value" } th { "Source" } th { "Description" } th {} } }
                tbody { @for (setting, value, source) in &settings { tr {
                    td { span.m { (setting.name) } }
                    td.nb title=(value) {
                        @let text = setting_value(setting.name, &setting.kind, value);
                        @if *source == SettingSource::Topic { b { (text) } } @else { (text) }
                    }
                    td.nb { (source.label()) }
                    td.d { (with_code(&sentence(setting.help))) " Default: " (setting_value(setting.name, &setting.kind, defaults.get(setting).0)) "." }
                    td { @if may_change { a.act href=(url.with("change", Some(setting.name))) aria-label={ "Change " (setting.name) } { "Change" } } }
                } } }
            } } }
        }
    };
    Ok(static_page(format!("{name}: settings"), Tab::Topics, body))
}

/// Whether a change enables unclean leader election, which can lose records.
pub(crate) fn enables_unclean_election(setting: &str, to: &str) -> bool {
    setting == "unclean.leader.election.enable" && to == "true"
}

/// Whether the new value of a setting deletes records that the old value retained.
fn deletes_records(setting: &str, from: &str, to: &str) -> bool {
    // A negative number means "no limit". The cast to `u64` turns it into a limit larger than any real one.
    let limit = |text: &str| text.parse::<i64>().map_or(u64::MAX, |limit| limit as u64);
    match setting {
        "retention.ms" | "retention.bytes" => limit(to) < limit(from),
        "remote.storage.enable" => {
            from.eq_ignore_ascii_case("true") && !to.eq_ignore_ascii_case("true")
        }
        "cleanup.policy" => to != from && to.contains("delete") && !from.contains("delete"),
        _ => false,
    }
}

/// Converts user input such as `7d`, `1 GiB` or `no limit` to the value that is stored.
pub(super) fn to_stored(kind: &TopicValue, text: &str) -> String {
    let compact: String = text.split_whitespace().collect();
    let is_time = matches!(kind, TopicValue::Millis(_) | TopicValue::MaxMillis);
    let is_size = matches!(kind, TopicValue::Bytes(_) | TopicValue::MaxBytes);

    let value = match &*compact {
        "nolimit" if is_time || is_size => Some("-1".to_owned()),
        _ if is_time => {
            let time = parse_duration(&compact.replace("min", "m")).ok();
            time.map(|duration| duration.as_millis().to_string())
        }
        _ if is_size => parse_bytes(&compact).ok().map(|bytes| bytes.to_string()),
        _ => None,
    };
    value.unwrap_or_else(|| text.trim().to_owned())
}

/// Converts a stored value to the form in which a user would enter it.
fn to_input(kind: &TopicValue, value: &str) -> String {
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

/// Asks for a new value, or previews the change if the URL contains a valid one.
fn change(topic: &Topic, setting: &TopicSetting, value: &str, url: &PageUrl, form: &Form) -> Html {
    let kind = unit_of(setting.name, &setting.kind);
    let ask = |form: &Form| value_form(setting.name, kind, setting.help, value, form);
    let Some(text) = url.get("to") else {
        return ask(form);
    };

    let to = to_stored(kind, text);
    let config = BTreeMap::from([(setting.name.to_owned(), to.clone())]);
    match TopicSettings::parse(&config) {
        Ok(_valid) => preview(topic, setting, value, &to, form),
        Err(invalid) => {
            let error = FormError::at("to", invalid.reason);
            ask(&Form::refused(url.clone(), error))
        }
    }
}

/// Renders the form that asks for the new value of a topic or group setting.
pub(super) fn value_form(
    name: &str,
    kind: &TopicValue,
    help: &str,
    value: &str,
    form: &Form,
) -> Html {
    let label = match kind {
        TopicValue::Millis(_) | TopicValue::MaxMillis => "New value, such as 90s, 12h or 7d",
        TopicValue::Bytes(_) | TopicValue::MaxBytes => "New value, such as 64KiB, 500MiB or 1GiB",
        TopicValue::Bool => "New value: true or false",
        TopicValue::Word(words) => {
            let words = words.iter().copied().filter(|word| !word.is_empty());
            &format!("New value: {}", words.collect::<Vec<_>>().join(" or "))
        }
        _ => "New value",
    };
    let text = to_input(kind, value);
    let is_required = !matches!(kind, TopicValue::Text);

    html! { section.panel {
        form.change {
            (hidden("change", name))
            h2.m { (name) }
            p.q { (with_code(&sentence(help))) }
            (form.field("to", label, &html! { input name="to" value=(form.value("to", &text)) required[is_required]; }))
            (form.problem())
            button.go { "Preview" }
        }
    } }
}

/// Renders the current and the new value of a topic or group setting, with the hidden fields that submit them.
pub(super) fn comparison(name: &str, kind: &TopicValue, from: &str, to: &str) -> Html {
    let with_unit = |value: &str| {
        let text = setting_value(name, kind, value);
        if text == value || value.is_empty() {
            text
        } else {
            format!("{text} ({value})")
        }
    };

    html! {
        (hidden("setting", name))
        (hidden("from", from))
        (hidden("to", to))
        h2.m { (name) }
        dl {
            dt { "Current" } dd { (with_unit(from)) }
            dt { "New" } dd { b { (with_unit(to)) } }
        }
    }
}

/// Renders the preview of a changed setting, with the button that applies it.
fn preview(topic: &Topic, setting: &TopicSetting, value: &str, to: &str, form: &Form) -> Html {
    let name = &topic.name;
    let fields = html! {
        (topic_fields(topic))
        (comparison(setting.name, &setting.kind, value, to))
        @if deletes_records(setting.name, value, to) {
            @if setting.name == "remote.storage.enable" {
                p.bad { "All records in the object store are permanently deleted. This requires " code { "remote.log.delete.on.disable=true" } "." }
            } @else {
                p.bad { "Records that the new value does not retain are permanently deleted within minutes." }
            }
        }
        @if enables_unclean_election(setting.name, to) {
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
        let kind = |name: &str| unit_of(name, &TopicSetting::find(name).unwrap().kind);
        for (name, text, value) in [
            ("retention.ms", "3d", "259200000"),
            ("retention.ms", "90 min", "5400000"),
            ("retention.ms", "259200000", "259200000"),
            ("retention.ms", "no limit", "-1"),
            ("retention.bytes", "1GiB", "1073741824"),
            ("segment.bytes", "64 MiB", "67108864"),
            ("local.retention.ms", "2h", "7200000"),
            ("local.retention.ms", "-2", "-2"),
            ("local.retention.bytes", "1GiB", "1073741824"),
            ("local.retention.bytes", "-2", "-2"),
            ("min.insync.replicas", " 2 ", "2"),
            ("retention.ms", "soon", "soon"),
        ] {
            assert_eq!(to_stored(kind(name), text), value, "{name}={text}");
        }
        let ms = kind("retention.ms");
        assert_eq!(to_input(ms, "259200000"), "3d");
        assert_eq!(to_input(ms, "-1"), "-1");
        assert_eq!(to_input(kind("segment.bytes"), "1073741824"), "1GiB");
    }
}
