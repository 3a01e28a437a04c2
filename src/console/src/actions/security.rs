//! Handles the forms that change users, ACLs and quotas (console U9).
//!
//! Each first has the gateway authorize and validate all of its changes, so that a refused form changes nothing. That
//! check also brings this node's metadata up to date, for the comparison with the state that the form displayed.

use quorate_auth::{
    Principal, QuotaEntity, QuotaKind, ScramKeys, ScramMechanism, Secret, SecurityChange,
    UserChange,
};
use tokio::task::spawn_blocking;

use super::{CHANGED, check_confirmation};
use crate::address::PageUrl;
use crate::console::Console;
use crate::form::FormError;
use crate::pages::forms::security::{acls, quotas, users};

async fn check(console: &Console, changes: &[SecurityChange]) -> Result<(), FormError> {
    for result in console.caller().check_security_changes(changes).await? {
        result?;
    }
    Ok(())
}

/// Makes the changes, and returns the page to show next.
async fn apply(console: &Console, changes: &[SecurityChange]) -> Result<String, FormError> {
    for result in console.caller().alter_security(changes).await? {
        result?;
    }
    Ok("/security".to_owned())
}

/// Valid keys that cost nothing to compute. A change is checked with them, so that only an authorized caller can make
/// the node derive real ones (SEC-34). They must never be stored.
fn placeholder_keys() -> Vec<ScramKeys> {
    let zero = Secret::new([0]);
    let keys = ScramKeys::from_salted(ScramMechanism::Sha256, &zero, zero.clone(), 4_096);
    vec![keys]
}

/// Derives the keys of both mechanisms from the password in a form.
async fn derive_keys(form: &PageUrl) -> Result<Vec<ScramKeys>, FormError> {
    let password = form.get("password").unwrap_or_default();
    // A credentials directory could not hold any other password, because its file is read as one trimmed line.
    if password.is_empty() || password.trim() != password || password.contains(char::is_control) {
        let reason = "enter a password of one line that does not begin or end with a space";
        return Err(FormError::at("password", reason));
    }
    if form.get("password-again") != Some(password) {
        return Err(FormError::at("password-again", "the passwords differ"));
    }

    let password = Secret::new(password);
    let derivation = spawn_blocking(move || {
        ScramMechanism::ALL.map(|mechanism| ScramKeys::derive(mechanism, &password, rand::random()))
    });
    match derivation.await {
        Ok(keys) => Ok(keys.into()),
        Err(_) => Err("the node is shutting down, so nothing was changed".into()),
    }
}

fn check_version(console: &Console, form: &PageUrl, name: &Principal) -> Result<(), FormError> {
    let security = console.gateway().security_settings();
    let version = security.users.get(name).map(users::version);
    if version.as_deref() == form.get("version") {
        Ok(())
    } else {
        Err(CHANGED.into())
    }
}

pub(super) async fn create_user(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let name = users::new_name(form)?;
    let is_super = form.get("super").is_some();
    let change = |keys| SecurityChange::User(name.clone(), UserChange::Create { keys, is_super });
    check(console, &[change(placeholder_keys())]).await?;

    let keys = derive_keys(form).await?;
    apply(console, &[change(keys)]).await
}

pub(super) async fn set_password(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let name = users::name(form)?;
    let change = |keys| SecurityChange::User(name.clone(), UserChange::SetPassword(keys));
    check(console, &[change(placeholder_keys())]).await?;
    check_version(console, form, &name)?;

    let keys = derive_keys(form).await?;
    apply(console, &[change(keys)]).await
}

pub(super) async fn delete_user(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let name = users::name(form)?;
    let changes = [SecurityChange::User(name.clone(), UserChange::Delete)];
    check(console, &changes).await?;
    check_version(console, form, &name)?;
    check_confirmation(form, name.as_str())?;

    apply(console, &changes).await
}

fn check_lockout(
    console: &Console,
    form: &PageUrl,
    changes: &[SecurityChange],
) -> Result<(), FormError> {
    if acls::lock_out_caller(console, changes) {
        check_confirmation(form, console.caller().login().principal.as_str())?;
    }
    Ok(())
}

pub(super) async fn add_acl(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let changes = acls::additions(form)?;
    check(console, &changes).await?;
    check_lockout(console, form, &changes)?;

    apply(console, &changes).await
}

pub(super) async fn remove_acl(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let acl = acls::selected(form).ok_or("the form does not specify an ACL")?;
    let changes = [SecurityChange::RemoveAcl(acl.clone())];
    check(console, &changes).await?;
    if !console.gateway().security_settings().acls.contains(&acl) {
        return Err(CHANGED.into());
    }
    check_lockout(console, form, &changes)?;

    apply(console, &changes).await
}

async fn change_quotas(
    console: &Console,
    form: &PageUrl,
    entity: &QuotaEntity,
    changes: &[SecurityChange],
) -> Result<String, FormError> {
    check(console, changes).await?;
    let current = quotas::current_rates(console, entity);
    if form.get("from").unwrap_or_default() != quotas::displayed_state(&current) {
        return Err(CHANGED.into());
    }

    apply(console, changes).await
}

pub(super) async fn set_quota(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let entity = quotas::entity(form)?;
    let changes: Vec<_> = quotas::submitted_rates(form)?
        .into_iter()
        .map(|(kind, rate)| SecurityChange::SetQuota(entity.clone(), kind, Some(rate)))
        .collect();
    change_quotas(console, form, &entity, &changes).await
}

pub(super) async fn remove_quota(console: &Console, form: &PageUrl) -> Result<String, FormError> {
    let entity = quotas::entity(form)?;
    let changes = QuotaKind::ALL.map(|kind| SecurityChange::SetQuota(entity.clone(), kind, None));
    change_quotas(console, form, &entity, &changes).await
}
