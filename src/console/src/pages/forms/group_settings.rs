//! The settings of a group, and the form that changes one of them. The group need not exist (G10).

use std::collections::BTreeMap;

use maud::{Html, html};
use quorate_config::{ConsoleMode, GroupSetting, GroupSettings};
use quorate_types::GroupId;
use quorate_types::words::sentence;

use super::command::CommandLine;
use super::settings::{comparison, to_stored, value_form};
use super::{Change, hidden, post, static_page};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::format::with_code;
use crate::layout::{Page, Tab, heading, truncated};
use crate::pages::NotFound;
use crate::pages::topic::setting_value;

/// Lists all settings of a group, or renders the form for the setting that the URL selects.
pub(in crate::pages) fn page(
    console: &Console,
    name: &str,
    url: &PageUrl,
    form: &Form,
) -> Result<Page, NotFound> {
    let id = GroupId::new(name).map_err(|_| NotFound(format!("There is no group {name}.")))?;
    let image = console.caller().metadata();
    let settings = console.caller().groups().visible_settings(&image, &id);
    let selection = settings
        .iter()
        .find(|(setting, ..)| url.get("change") == Some(setting.name));

    let exists = image.group(&id).is_some();
    let subtitle = html! { @if !exists { "The group does not exist. These settings apply when it is created." } };
    let body = html! {
        p.crumb {
            @if exists { a href={ "/groups/" (segment(name)) } { (truncated(name)) } }
            @else { a href="/groups" { "Groups" } " / " (truncated(name)) }
            " /"
        }
        (heading(&html! { "Settings" }, &subtitle, None))
        @match selection {
            Some((setting, value, _)) => (change(console, &id, setting, value, url, form)),
            None => section.panel { (table(console, &id, &settings)) }
        }
    };
    Ok(static_page(format!("{name}: settings"), Tab::Groups, body))
}

/// Renders the effective settings of a group, with links to their forms.
pub(in crate::pages) fn table(
    console: &Console,
    id: &GroupId,
    settings: &[(&GroupSetting, String, bool)],
) -> Html {
    let node = console.caller().groups().node_settings();
    let may_change = console.config().mode == ConsoleMode::On;

    html! { div.scroll { table.set {
        thead { tr { th { "Setting" } th { "Value" } th { "Description" } th {} } }
        tbody { @for (setting, value, is_set) in settings { tr {
            td { span.m { (setting.name) } }
            td.nb title=(value) {
                @let text = setting_value(setting.name, &setting.kind, value);
                @if *is_set { b { (text) } } @else { (text) }
            }
            td.d { (with_code(&sentence(setting.help))) " Default: " (setting_value(setting.name, &setting.kind, &setting.default_on(&node))) "." }
            td { @if may_change { a.act href={ "/groups/" (segment(id.as_str())) "/settings?change=" (setting.name) } aria-label={ "Change " (setting.name) } { "Change" } } }
        } } }
    } } }
}

/// Asks for a new value, or previews the change if the URL contains a valid one.
fn change(
    console: &Console,
    id: &GroupId,
    setting: &GroupSetting,
    value: &str,
    url: &PageUrl,
    form: &Form,
) -> Html {
    let ask = |form: &Form| value_form(setting.name, &setting.kind, setting.help, value, form);
    // An empty value is a value too: it removes the dead-letter topic.
    if !url.has("to") {
        return ask(form);
    }

    let to = to_stored(&setting.kind, url.get("to").unwrap_or_default());
    let mut config = BTreeMap::clone(console.caller().metadata().group_config(id));
    config.insert(setting.name.to_owned(), to.clone());
    let node = console.caller().groups().node_settings();
    if let Err(invalid) = GroupSettings::parse(&config).and_then(|new| new.check_on(&node)) {
        // The error may name another setting, with which the new value conflicts.
        let error = FormError::at("to", invalid.to_string());
        return ask(&Form::refused(url.clone(), error));
    }

    let fields = html! {
        (hidden("group", id.as_str()))
        (comparison(setting.name, &setting.kind, value, &to))
    };
    let change = Change {
        action: "alter-group",
        button: "Apply the change",
        is_dangerous: false,
        command: &CommandLine::new("group alter")
            .argument(id.as_str())
            .option("config", &format!("{}={to}", setting.name))
            .finish(),
    };
    post(form, &change, &fields)
}
