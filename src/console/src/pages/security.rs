//! The security page: the mode, the nodes' certificates, users, ACLs, quotas, denied requests and recent clients (SEC-4).

mod lists;

use std::collections::BTreeMap;

use maud::{Html, html};
use quorate_auth::{Mode, SecurityReport};
use quorate_config::ConsoleMode;
use quorate_insight::NodeReport;
use quorate_types::NodeId;
use quorate_types::words::sentence;

use crate::address::PageUrl;
use crate::console::Console;
use crate::format::{time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state, truncated};

/// The maximum number of rows in each table (console U4).
const MAX_ROWS: usize = 100;

pub(crate) async fn page(console: &Console, url: &PageUrl) -> Page {
    let (security, mode) = console.gateway().security();
    let reports = console.insight().reports().await;
    let by_node = |report: &'_ NodeReport| (report.node, report.security.clone());
    let nodes: Vec<_> = reports.values().map(by_node).collect();

    let subtitle = match mode {
        Mode::Off => {
            html! { "All clients have full access. Run " span.m { "quorate security" } " to see how to secure the cluster." }
        }
        Mode::Trial => {
            html! { "All clients still have full access. This page lists the requests that " span.m { "quorate security on" } " would deny." }
        }
        Mode::On => html! { "Clients can perform only the operations that an ACL allows." },
    };
    let title = html! { "Security is " (security.policy) };

    let filter = url.get("q").unwrap_or_default();
    let controls = html! { form.row action="/security" {
        input type="search" name="q" value=(filter) aria-label="Filter users, ACLs and quotas by name" placeholder="Filter by name";
        @if console.config().mode == ConsoleMode::On {
            a.btn href="/security/create-user" { "Create a user" }
            a.btn href="/security/add-acl" { "Add ACLs" }
            a.btn href="/security/set-quota" { "Set a quota" }
        }
    } };

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &heading(&title, &subtitle, None)))
        (regions.add("certificates", "panel", &certificates(&nodes)))
        (controls)
        (regions.add("users", "panel", &lists::user_table(console, &security, filter)))
        (regions.add("acls", "panel", &lists::acl_table(console, &security, filter)))
        (regions.add("quotas", "panel", &lists::quota_table(console, &security, filter)))
        (regions.add("refusals", "panel", &refusals(&nodes)))
        (regions.add("callers", "panel", &callers(&nodes)))
    };
    Page::new("Security", Tab::Security, regions, body)
}

fn table(title: &str, headings: &[&str], rows: Vec<Html>, empty_text: &str) -> Html {
    html! {
        header { h2 { (title) } }
        @if rows.is_empty() { p.more.q { (with_code(empty_text)) } } @else {
            div.scroll tabindex="0" role="region" aria-label=(title) { table {
                thead { tr { @for name in headings { th { (name) } } } }
                tbody { @for row in rows.iter().take(MAX_ROWS) { tr { (row) } } }
            } }
            @if rows.len() > MAX_ROWS { p.more.q { "Showing the first " (MAX_ROWS) " rows. Use the command line to list all of them." } }
        }
    }
}

fn certificates(nodes: &[(NodeId, SecurityReport)]) -> Html {
    let is_responding = |other: NodeId| nodes.iter().any(|(node, _)| *node == other);
    let rows = nodes.iter().map(|(node, report)| {
        // A node that is down cannot be reached either, but that is not a certificate problem.
        let unreached = report.unreached.iter().filter(|(other, _)| is_responding(*other));
        let unreached = unreached.map(|(other, reason)| format!("cannot establish a TLS connection to node {other}: {reason}"));
        let problems: Vec<String> = report.problems.iter().cloned().chain(unreached).collect();
        html! {
            td { (node_link(*node)) }
            @match &report.certificate {
                Some(certificate) => { td { (truncated(&certificate.name)) } td { (day(certificate.expires_at.millis())) } }
                None => { td.q { "none" } td {} }
            }
            td.wrap { @for problem in &problems { p { (state(Severity::Warning, "")) (with_code(&sentence(problem))) } } }
        }
    });

    table(
        "Certificates",
        &["Node", "Name", "Expires", "Problems"],
        rows.collect(),
        "No node is responding.",
    )
}

fn day(millis: i64) -> String {
    let date = chrono::DateTime::from_timestamp_millis(millis).unwrap_or_default();
    date.format("%Y-%m-%d").to_string()
}

fn refusals(nodes: &[(NodeId, SecurityReport)]) -> Html {
    let mut last_seen = BTreeMap::new();
    for refusal in nodes.iter().flat_map(|(_, report)| &report.refusals) {
        let last = last_seen
            .entry((
                refusal.is_trial,
                &refusal.principal,
                &refusal.host,
                &refusal.reason,
            ))
            .or_insert(refusal.last_seen_at);
        *last = refusal.last_seen_at.max(*last);
    }

    let rows = last_seen.into_iter().map(|((is_trial, principal, host, reason), last)| {
        let verdict = if is_trial { state(Severity::Warning, "would be denied") } else { state(Severity::Bad, "denied") };
        html! { td { (verdict) } td { (truncated(principal)) } td { (host) } td { (time(last)) } td.wrap { (with_code(reason)) } }
    });
    table(
        "Requests denied in the last hour",
        &["Result", "Principal", "Address", "Last seen", "Reason"],
        rows.collect(),
        "No requests were denied.",
    )
}

fn callers(nodes: &[(NodeId, SecurityReport)]) -> Html {
    let mut methods = BTreeMap::new();
    for client in nodes.iter().flat_map(|(_, report)| &report.clients) {
        methods.insert(
            (&client.principal, &client.host, client.is_encrypted),
            &client.method,
        );
    }

    let rows = methods.into_iter().map(|((principal, host, is_encrypted), method)| {
        html! { td { (truncated(principal)) } td { (host) } td { (method) } td { @if is_encrypted { "yes" } @else { "no" } } }
    });
    table(
        "Clients in the last hour",
        &["Principal", "Address", "Authentication", "TLS"],
        rows.collect(),
        "No clients have connected.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_down_is_no_certificate_problem() {
        let [first, second, dead] = [1, 2, 3].map(NodeId::new);
        let report = SecurityReport {
            unreached: vec![
                (second, "run `renew`".to_owned()),
                (dead, "refused".to_owned()),
            ],
            ..SecurityReport::default()
        };

        let html =
            certificates(&[(first, report), (second, SecurityReport::default())]).into_string();

        assert!(html.contains("node 2: run <code>renew</code>"), "{html}");
        assert!(!html.contains("node 3"), "{html}");
    }
}
