//! The tables of users, ACLs and quotas, with links to their forms. Each shows the rows in which a name contains the
//! text of the page's filter.

use maud::{Html, html};
use quorate_auth::{Operation, QuotaEntity, QuotaName, Resource, ResourceType, Security};
use quorate_config::ConsoleMode;
use quorate_types::words::counted;

use super::{MAX_ROWS, table};
use crate::address::segment;
use crate::console::Console;
use crate::layout::truncated;
use crate::pages::forms::security::{acls, quotas};

/// Renders a link to the form that changes `subject`, unless the console is read-only.
fn action(console: &Console, text: &str, subject: &str, url: &str) -> Html {
    html! { @if console.config().mode == ConsoleMode::On {
        a.act href=(url) aria-label={ (text) ": " (subject) } { (text) }
    } }
}

fn empty_text<'a>(filter: &str, without_filter: &'a str) -> &'a str {
    match filter {
        "" => without_filter,
        _ => "None matches the filter.",
    }
}

pub(super) fn user_table(console: &Console, security: &Security, filter: &str) -> Html {
    let users = security.users.iter();
    let users = users.filter(|(name, _)| name.as_str().contains(filter));
    let rows = users.take(MAX_ROWS + 1).map(|(name, user)| {
        let name = name.as_str();
        let url = |page: &str| format!("/security/{page}?user={}", segment(name));
        html! {
            td { (truncated(name)) }
            td { @if user.is_super { "super user" } @else { "set by ACLs" } }
            td.n {
                (action(console, "Change password", name, &url("set-password")))
                (action(console, "Delete", name, &url("delete-user")))
            }
        }
    });

    table(
        &counted(security.users.len() as u64, "user", "users"),
        &["User", "Permissions", ""],
        rows.collect(),
        empty_text(filter, "Create the first user with `quorate user create`."),
    )
}

pub(super) fn acl_table(console: &Console, security: &Security, filter: &str) -> Html {
    let matches = security
        .acls
        .iter()
        .filter(|acl| acl.principal.as_str().contains(filter) || acl.name.contains(filter));
    let rows = matches.take(MAX_ROWS + 1).map(|acl| {
        html! {
            td { (truncated(&acl.shown_principal())) }
            td { (acl.permission) }
            td { (acl.operation) }
            td {
                (acl.resource_type)
                @if acl.resource_type != ResourceType::Cluster { " " (truncated(&acl.name)) }
            }
            td { (acl.pattern) }
            td { (acl.hosts) }
            td.n { (action(console, "Remove", &acl.to_string(), &acls::removal_url(acl))) }
        }
    });

    table(
        &counted(security.acls.len() as u64, "ACL", "ACLs"),
        &[
            "Principal",
            "Permission",
            "Operation",
            "Resource",
            "Pattern",
            "Host",
            "",
        ],
        rows.collect(),
        empty_text(
            filter,
            "Without ACLs, only super users have permissions when security is on.",
        ),
    )
}

fn has_name(entity: &QuotaEntity, filter: &str) -> bool {
    let names = [&entity.user, &entity.client_id, &entity.ip];
    names.into_iter().any(|name| match name {
        QuotaName::Named(name) => name.contains(filter),
        QuotaName::Absent | QuotaName::Default => filter.is_empty(),
    })
}

pub(super) fn quota_table(console: &Console, security: &Security, filter: &str) -> Html {
    if !console
        .caller()
        .may(Operation::DescribeConfigs, Resource::CLUSTER)
    {
        let reason = "Quotas require the DescribeConfigs permission on the cluster.";
        return table("Quotas", &[], Vec::new(), reason);
    }

    let entities = security.quotas.all().iter();
    let entities = entities.filter(|(entity, _)| has_name(entity, filter));
    let rows = entities.take(MAX_ROWS + 1).map(|(entity, rates)| {
        let subject = entity.to_string();
        let limits = rates.iter().map(|(kind, rate)| format!("{} {}", kind.name(), quotas::format_rate(*kind, *rate)));
        html! {
            td { (truncated(&subject)) }
            td.wrap { (limits.collect::<Vec<_>>().join(", ")) }
            td.n {
                // The quota of an address can be set only with Kafka's tools.
                @if entity.ip == QuotaName::Absent { (action(console, "Change", &subject, &quotas::url("set-quota", entity, rates))) }
                (action(console, "Remove", &subject, &quotas::url("remove-quota", entity, &quotas::Rates::new())))
            }
        }
    });

    table(
        "Quotas",
        &["Applies to", "Limits per node", ""],
        rows.collect(),
        empty_text(filter, "No client has a quota."),
    )
}
