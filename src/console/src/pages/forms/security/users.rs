//! The forms that create a user, change a password and delete a user. They never render a submitted password.

use maud::{Html, html};
use quorate_auth::{LoginMethod, Principal, User};

use super::{ask_or_preview, carried, checkbox, question, text_field};
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::pages::NotFound;
use crate::pages::forms::command::CommandLine;
use crate::pages::forms::{Change, confirm, hidden, post};

/// Parses the name of the user that a form changes.
pub(crate) fn name(form: &PageUrl) -> Result<Principal, FormError> {
    let name = Principal::new(form.get("user").unwrap_or_default());
    name.map_err(|error| FormError::at("user", error.message))
}

/// Parses the name of a user that a form creates. HTTP's basic authentication ends a name at the first colon.
pub(crate) fn new_name(form: &PageUrl) -> Result<Principal, FormError> {
    let name = name(form)?;
    if name.as_str().contains(':') {
        return Err(FormError::at("user", "a user name cannot contain a colon"));
    }
    Ok(name)
}

/// The value of the field `version`, which changes with the user's password, and if the user is created again.
pub(crate) fn version(user: &User) -> String {
    user.version.get().to_string()
}

fn find(console: &Console, form: &Form) -> Result<(Principal, User), NotFound> {
    let security = console.gateway().security_settings();
    let name = name(form.values()).map_err(|error| NotFound(error.reason))?;
    match security.users.get(&name) {
        Some(user) => Ok((name, user.clone())),
        None => Err(NotFound(format!("There is no user {name}."))),
    }
}

fn user_fields(name: &Principal, user: &User) -> Html {
    html! {
        (hidden("user", name.as_str()))
        (hidden("version", &version(user)))
    }
}

fn is_own_user(console: &Console, name: &Principal) -> bool {
    let login = console.caller().login();
    login.principal == *name && matches!(login.method, LoginMethod::Password(_))
}

/// Renders the two fields for a new password. They are empty even if the form was refused.
fn password_fields(form: &Form, user: &Principal) -> Html {
    html! {
        // Without this, a password manager would save the password for the user who is logged in.
        input value=(user) autocomplete="username" aria-label="User" hidden;
        @for (name, label) in [("password", "New password"), ("password-again", "Repeat the password")] {
            (form.field(name, label, &html! { input type="password" name=(name) autocomplete="new-password" required; }))
        }
    }
}

/// A command that prompts for the password.
fn password_command(command: &str, name: &Principal) -> CommandLine {
    let command = CommandLine::new(command).argument(name.as_str());
    command.option("password-file", "-")
}

pub(super) fn create(console: &Console, url: &PageUrl, form: &Form) -> Html {
    let ask = |form: &Form| {
        let fields = html! {
            (text_field(form, "user", "Name", ""))
            (checkbox(form, "super", "Super user, who has all permissions"))
        };
        let example = "quorate user create NAME --password-file -";
        question(form, "create-user", example, &fields)
    };
    ask_or_preview(url, form, ask, || preview_creation(console, form))
}

fn preview_creation(console: &Console, form: &Form) -> Result<Html, FormError> {
    let name = new_name(form.values())?;
    let security = console.gateway().security_settings();
    if security.users.contains_key(&name) {
        return Err(FormError::at("user", "this user already exists"));
    }

    let is_super = form.get("super").is_some();
    let fields = html! {
        (carried(form, &["user", "super"]))
        @if is_super {
            p { "This creates the super user " b { (name) } ", who has all permissions." }
        } @else {
            p { "This creates the user " b { (name) } ", who has the permissions that ACLs grant to this name." }
        }
        (password_fields(form, &name))
    };

    let mut command = password_command("user create", &name);
    if is_super {
        command = command.flag("super");
    }
    let change = Change {
        action: "create-user",
        button: "Create the user",
        is_dangerous: false,
        command: &command.finish(),
    };
    Ok(post(form, &change, &fields))
}

pub(super) fn set_password(console: &Console, form: &Form) -> Result<Html, NotFound> {
    let (name, user) = find(console, form)?;
    let fields = html! {
        (user_fields(&name, &user))
        p { "This ends the sessions and closes the connections of " b { (name) } ". Its clients need the new password to connect again." }
        @if is_own_user(console, &name) { p.bad { "This is your own user, so you will have to log in again." } }
        (password_fields(form, &name))
    };

    let change = Change {
        action: "set-password",
        button: "Change the password",
        is_dangerous: true,
        command: &password_command("user password", &name).finish(),
    };
    Ok(post(form, &change, &fields))
}

pub(super) fn delete(console: &Console, form: &Form) -> Result<Html, NotFound> {
    let (name, user) = find(console, form)?;
    let fields = html! {
        (user_fields(&name, &user))
        p {
            "This deletes the " @if user.is_super { "super " } "user " b { (name) } ", ends its sessions and closes its \
             connections. Its ACLs and quotas are kept, and apply to a new user with the same name."
        }
        @if is_own_user(console, &name) { p.bad { "This is your own user, so you will be locked out of the console." } }
        (confirm(form, name.as_str()))
    };

    let command = CommandLine::new("user delete").argument(name.as_str());
    let change = Change {
        action: "delete-user",
        button: "Delete the user",
        is_dangerous: true,
        command: &command.finish(),
    };
    Ok(post(form, &change, &fields))
}
