//! The forms that change users, ACLs and quotas (console U9). The page `/security/ACTION` asks for the details, and
//! previews the change if its URL has the parameter `preview`. The preview is submitted to `/do/ACTION`.

pub(crate) mod acls;
pub(crate) mod quotas;
pub(crate) mod users;

use maud::{Html, html};
use quorate_auth::LoginMethod;

use super::{hidden, static_page};
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::layout::{Page, Tab, heading};
use crate::pages::NotFound;

/// The fields that select what a form changes. A refused form puts only these into its URL, and never a password.
const IDENTIFYING_FIELDS: [&str; 7] = [
    "user",
    "each-user",
    "client-id",
    "each-client-id",
    "ip",
    "each-ip",
    "acl",
];

pub(super) fn page(
    console: &Console,
    action: &str,
    url: &PageUrl,
    form: &Form,
) -> Result<Page, NotFound> {
    let (title, content) = match action {
        "create-user" => ("Create a user", users::create(console, url, form)),
        "set-password" => ("Change a password", users::set_password(console, form)?),
        "delete-user" => ("Delete a user", users::delete(console, form)?),
        "add-acl" => ("Add ACLs", acls::add(console, url, form)),
        "remove-acl" => ("Remove an ACL", acls::remove(console, form)?),
        "set-quota" => ("Set a quota", quotas::set(console, url, form)),
        "remove-quota" => ("Remove quotas", quotas::remove(console, form)?),
        _ => return Err(NotFound("There is no such page.".to_owned())),
    };

    let is_anonymous = console.caller().login().method == LoginMethod::None;
    let subtitle = html! { @if is_anonymous && !action.ends_with("quota") {
        "To change users and ACLs, " a href={ "/login?next=" (url.encoded()) } { "log in" } ", even if security is off. \
         Create the first user with " code { "quorate user create" } " and an administrator's certificate."
    } };
    let body = html! {
        p.crumb { a href="/security" { "Security" } " /" }
        (heading(&html! { (title) }, &subtitle, None))
        (content)
    };
    Ok(static_page(title.to_owned(), Tab::Security, body))
}

/// The URL of the preview from which `form` was submitted.
pub(crate) fn preview_url(action: &str, form: &PageUrl) -> String {
    let start = format!("/security/{action}?preview");
    IDENTIFYING_FIELDS.iter().fold(start, |url, name| {
        PageUrl::parse(&url).with(name, form.get(name))
    })
}

/// Renders the question, or the preview if the URL asks for it and the answers are valid.
fn ask_or_preview(
    url: &PageUrl,
    form: &Form,
    ask: impl Fn(&Form) -> Html,
    preview: impl FnOnce() -> Result<Html, FormError>,
) -> Html {
    if !url.has("preview") {
        return ask(form);
    }
    preview().unwrap_or_else(|error| ask(&Form::refused(form.values().clone(), error)))
}

/// Renders a form that leads to the preview of `action`. Its fields become part of a URL, so none may be secret.
fn question(form: &Form, action: &str, example: &str, fields: &Html) -> Html {
    html! { section.panel {
        form.change action={ "/security/" (action) } {
            (hidden("preview", ""))
            (fields)
            (form.problem())
            button.go { "Preview" }
            p.q { "Equivalent command: " span.m { (example) } }
        }
    } }
}

fn text_field(form: &Form, name: &str, label: &str, placeholder: &str) -> Html {
    let input = html! {
        input name=(name) value=(form.value(name, "")) placeholder=(placeholder) autocomplete="off" autocapitalize="none" spellcheck="false";
    };
    form.field(name, label, &input)
}

fn checkbox(form: &Form, name: &str, label: &str) -> Html {
    html! { label.check { input type="checkbox" name=(name) checked[form.get(name).is_some()]; " " (label) } }
}

/// Renders those of the named fields that have a value as hidden fields.
fn carried(form: &Form, names: &[&str]) -> Html {
    html! { @for name in names { @if let Some(value) = form.get(name) { (hidden(name, value)) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_of_a_refused_form_has_no_password() {
        let form = PageUrl::parse("?user=a%26b&password=secret&password-again=secret");
        assert_eq!(
            preview_url("set-password", &form),
            "/security/set-password?preview=&user=a%26b"
        );
    }
}
