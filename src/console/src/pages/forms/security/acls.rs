//! The forms that add and remove ACLs. The fields for new ACLs have the names of the flags of `quorate acl`.

use maud::{Html, html};
use quorate_auth::{
    Acl, AclSet, Operation, Pattern, Permission, Resource, ResourceType, Security, SecurityChange,
};
use quorate_types::RaftIndex;

use super::{ask_or_preview, carried, checkbox, question, text_field};
use crate::address::{PageUrl, segment};
use crate::console::Console;
use crate::form::{Form, FormError};
use crate::pages::NotFound;
use crate::pages::forms::command::CommandLine;
use crate::pages::forms::{Change, confirm, hidden, post};

/// The operations that the form offers.
const OPERATIONS: [Operation; 9] = [
    Operation::Read,
    Operation::Write,
    Operation::Create,
    Operation::Delete,
    Operation::Alter,
    Operation::Describe,
    Operation::DescribeConfigs,
    Operation::AlterConfigs,
    Operation::All,
];

/// The types of resources that have names, with the labels of their fields.
const NAMED_RESOURCES: [(ResourceType, &str); 3] = [
    (ResourceType::Topic, "Topic"),
    (ResourceType::Group, "Group"),
    (ResourceType::TransactionalId, "Transactional ID"),
];

const ANY_HOST: &str = "*";

fn submitted_set(form: &PageUrl) -> Result<AclSet<'_>, FormError> {
    let permission = match form.get("permission") {
        Some("allow") => Permission::Allow,
        Some("deny") => Permission::Deny,
        _ => return Err(FormError::at("permission", "choose allow or deny")),
    };
    let is_chosen = |operation: &Operation| form.get(&operation.to_string()).is_some();
    let resources = NAMED_RESOURCES.into_iter().filter_map(|(kind, _)| {
        let name = form.get(&kind.to_string())?;
        Some(Resource { kind, name })
    });
    let cluster = form.get("cluster").map(|_| Resource::CLUSTER);

    Ok(AclSet {
        principal: form.get("user").unwrap_or_default(),
        permission,
        operations: OPERATIONS.into_iter().filter(is_chosen).collect(),
        resources: resources.chain(cluster).collect(),
        pattern: match form.get("prefix") {
            Some(_) => Pattern::Prefixed,
            None => Pattern::Literal,
        },
        host: form.get("host").unwrap_or(ANY_HOST),
    })
}

/// The changes that the form for new ACLs makes.
pub(crate) fn additions(form: &PageUrl) -> Result<Vec<SecurityChange>, FormError> {
    let acls = submitted_set(form)?.expand()?;
    Ok(acls.into_iter().map(SecurityChange::AddAcl).collect())
}

/// The URL of the form that removes an ACL. It has the ACL as JSON, which can also express those of Kafka's tools.
pub(crate) fn removal_url(acl: &Acl) -> String {
    let json = serde_json::to_string(acl).expect("an ACL has only strings");
    format!("/security/remove-acl?acl={}", segment(&json))
}

/// The ACL that a form removes.
pub(crate) fn selected(form: &PageUrl) -> Option<Acl> {
    serde_json::from_str(form.get("acl")?).ok()
}

/// Whether the changes take away the caller's own permission to use the console or to change ACLs.
pub(crate) fn lock_out_caller(console: &Console, changes: &[SecurityChange]) -> bool {
    let before = console.gateway().security_settings();
    let mut after = Security::clone(&before);
    for change in changes {
        if after.apply(change, RaftIndex::ZERO).is_err() {
            return false;
        }
    }

    let login = console.caller().login();
    [Operation::Describe, Operation::Alter]
        .into_iter()
        .any(|operation| {
            before
                .authorize(login, operation, Resource::CLUSTER)
                .is_ok()
                && after
                    .authorize(login, operation, Resource::CLUSTER)
                    .is_err()
        })
}

fn lockout_warning(console: &Console, form: &Form, changes: &[SecurityChange]) -> Html {
    html! { @if lock_out_caller(console, changes) {
        p.bad { "This takes away your own permission to use the console or to change ACLs, so you may be unable to undo it." }
        (confirm(form, console.caller().login().principal.as_str()))
    } }
}

fn command(verb: &str, set: &AclSet<'_>) -> String {
    let mut command = CommandLine::new(&format!("acl {verb}")).argument(set.principal);
    for operation in &set.operations {
        command = command.flag(&operation.to_string());
    }
    for resource in &set.resources {
        command = match resource.kind {
            ResourceType::Cluster => command.flag("cluster"),
            kind => command.option(&kind.to_string(), resource.name),
        };
    }

    if set.pattern == Pattern::Prefixed {
        command = command.flag("prefix");
    }
    if set.host != ANY_HOST {
        command = command.option("host", set.host);
    }
    command.finish()
}

/// The command that removes exactly this ACL, if there is one. `quorate acl remove` cannot name every ACL that Kafka's
/// tools can create, and it also removes the ACL with the opposite permission.
fn removal_command(security: &Security, acl: &Acl) -> Option<String> {
    let kind = acl.resource_type;
    let resource = match kind {
        ResourceType::Cluster => Resource::CLUSTER,
        ResourceType::DelegationToken | ResourceType::User => return None,
        _ => Resource {
            kind,
            name: &acl.name,
        },
    };
    let host = acl.hosts.to_string();
    let set = AclSet {
        principal: acl.principal.as_str(),
        permission: acl.permission,
        operations: vec![acl.operation],
        resources: vec![resource],
        pattern: acl.pattern,
        host: &host,
    };

    let has_flag = acl.operation != Operation::ClusterAction;
    let names_acl = set.expand().ok()?.first() == Some(acl);
    let has_both_permissions = Permission::ALL.iter().all(|&permission| {
        security.acls.contains(&Acl {
            permission,
            ..acl.clone()
        })
    });
    (has_flag && names_acl && !has_both_permissions).then(|| command("remove", &set))
}

fn ask(form: &Form) -> Html {
    let permissions = html! { select name="permission" {
        option value="allow" { "Allow" }
        option value="deny" selected[form.get("permission") == Some("deny")] { "Deny, even if another ACL allows it" }
    } };
    let fields = html! {
        (text_field(form, "user", "Principal", "A user, a certificate's name, ANONYMOUS, or * for everyone"))
        (form.field("permission", "Permission", &permissions))
        fieldset {
            legend { "Operations" }
            @for operation in OPERATIONS {
                @let name = operation.to_string();
                (checkbox(form, &name, &name))
            }
        }
        p.q { "A producer needs write on its topic. A consumer needs read on its topic and on its group." }
        @for (kind, label) in NAMED_RESOURCES { (text_field(form, &kind.to_string(), label, "A name, or * for all")) }
        (checkbox(form, "prefix", "Treat these names as prefixes"))
        (checkbox(form, "cluster", "Apply to the cluster itself"))
        (text_field(form, "host", "Client address or network, such as 10.0.0.0/8", "Any"))
    };

    let example = "quorate acl allow NAME --read --topic TOPIC --group GROUP";
    question(form, "add-acl", example, &fields)
}

pub(super) fn add(console: &Console, url: &PageUrl, form: &Form) -> Html {
    ask_or_preview(url, form, ask, || preview_addition(console, form))
}

fn preview_addition(console: &Console, form: &Form) -> Result<Html, FormError> {
    let set = submitted_set(form.values())?;
    let acls = set.expand()?;
    acls.iter().try_for_each(Acl::check)?;

    let security = console.gateway().security_settings();
    let fields = html! {
        (carried(form, &["user", "permission", "topic", "group", "transactional-id", "prefix", "cluster", "host"]))
        @for operation in &set.operations { (hidden(&operation.to_string(), "on")) }
        ul { @for acl in &acls {
            li { b { (acl) } @if security.acls.contains(acl) { " " span.q { "(already exists)" } } }
        } }
        (lockout_warning(console, form, &additions(form.values())?))
    };

    let change = Change {
        action: "add-acl",
        button: "Add the ACLs",
        is_dangerous: set.permission == Permission::Deny,
        command: &command(&set.permission.to_string(), &set),
    };
    Ok(post(form, &change, &fields))
}

pub(super) fn remove(console: &Console, form: &Form) -> Result<Html, NotFound> {
    let security = console.gateway().security_settings();
    let acl = selected(form.values()).filter(|acl| security.acls.contains(acl));
    let acl = acl.ok_or_else(|| NotFound("There is no such ACL.".to_owned()))?;

    let fields = html! {
        (carried(form, &["acl"]))
        p { b { (acl) } }
        p { @match acl.permission {
            Permission::Allow => "Without this ACL, these requests are denied unless another ACL allows them.",
            Permission::Deny => "Without this ACL, these requests succeed if another ACL allows them.",
        } }
        (lockout_warning(console, form, &[SecurityChange::RemoveAcl(acl.clone())]))
    };

    let change = Change {
        action: "remove-acl",
        button: "Remove the ACL",
        is_dangerous: true,
        command: &removal_command(&security, &acl).unwrap_or_default(),
    };
    Ok(post(form, &change, &fields))
}

#[cfg(test)]
mod tests {
    use quorate_auth::Principal;

    use super::*;

    #[test]
    fn a_command_is_shown_only_if_it_removes_exactly_that_acl() {
        let alice = Principal::new("alice").unwrap();
        let acl = Acl::allow(alice.clone(), Operation::Read, Resource::topic("a"));
        let mut security = Security::default();
        assert_eq!(
            removal_command(&security, &acl).unwrap(),
            "quorate acl remove alice --read --topic a"
        );

        let of_group = Acl {
            principal_type: Some("Group".to_owned()),
            ..acl.clone()
        };
        let without_flag = Acl::allow(alice, Operation::ClusterAction, Resource::CLUSTER);
        for other in [of_group, without_flag] {
            assert_eq!(removal_command(&security, &other), None);
            assert_eq!(selected(&PageUrl::parse(&removal_url(&other))), Some(other));
        }

        for &permission in Permission::ALL {
            let change = SecurityChange::AddAcl(Acl {
                permission,
                ..acl.clone()
            });
            security.apply(&change, RaftIndex::ZERO).unwrap();
        }
        assert_eq!(removal_command(&security, &acl), None);
    }
}
