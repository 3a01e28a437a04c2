//! Findings and incidents, which several pages show.

use maud::{Markup, html};
use quorate_config::ConsoleMode;
use quorate_insight::{Finding, Incident, Subject};
use quorate_quorum::MissingNodes;

use crate::address::segment;
use crate::console::Console;
use crate::failover::{FailoverReport, ProcessState};
use crate::format::{time, with_code};
use crate::layout::{Severity, icon};

/// Characters of a name in a sentence.
const MAX_NAME: usize = 40;
/// Findings that are shown in full.
const MAX_FINDINGS: usize = 12;

/// A link to what a finding or an incident is about.
pub(crate) fn subject_link(subject: &Subject) -> Option<String> {
    match subject {
        Subject::Cluster => None,
        Subject::Node(node) => Some(format!("/nodes/{node}")),
        Subject::Topic(topic) => Some(format!("/topics/{}", segment(topic.as_str()))),
        Subject::Group(group) => Some(format!("/groups/{}", segment(group.as_str()))),
    }
}

/// A sentence about a topic or a group, whose name is cut if it is long.
pub(crate) fn short(text: &str, subject: &Subject) -> String {
    let name = match subject {
        Subject::Topic(topic) => topic.as_str(),
        Subject::Group(group) => group.as_str(),
        Subject::Cluster | Subject::Node(_) => return text.to_owned(),
    };
    match name.char_indices().nth(MAX_NAME) {
        Some((end, _)) => text.replace(name, &format!("{}…", &name[..end])),
        None => text.to_owned(),
    }
}

/// Problems, each with its time, its reason and what to do.
pub(crate) fn list_findings(console: &Console, findings: &[Finding]) -> Markup {
    let may_act = console.config().mode == ConsoleMode::On;
    html! {
        @if !findings.is_empty() {
            ul.panel.needs aria-label="Needs attention" {
                @for finding in findings.iter().take(MAX_FINDINGS) {
                    li {
                        (icon(match finding.severity {
                            quorate_insight::Severity::Critical => Severity::Bad,
                            quorate_insight::Severity::Warning => Severity::Warning,
                        }))
                        p {
                            b { (short(&finding.what, &finding.subject)) }
                            @if let Some(since) = finding.since { span.q { " (since " (time(since)) ")" } }
                        }
                        @if let Some(key) = finding.transaction.filter(|_| may_act) {
                            form.do method="post" action="/do/abort-transaction" {
                                input type="hidden" name="producer" value=(key.id);
                                input type="hidden" name="epoch" value=(key.epoch);
                                button { "Abort" }
                            }
                        } @else if let Some(link) = subject_link(&finding.subject) {
                            a.btn.do href=(link) { "Open" }
                        }
                        p.q { (with_code(&finding.why)) " " (with_code(&finding.advice)) }
                    }
                }
                @if findings.len() > MAX_FINDINGS {
                    li { span {} p.q { "and " (findings.len() - MAX_FINDINGS) " more" } }
                }
            }
        }
    }
}

/// The button that brings a missing node back, if the console controls the nodes.
pub(crate) fn start_button(
    console: &Console,
    report: &FailoverReport,
    missing: &MissingNodes,
) -> Markup {
    let may_act = console.config().mode == ConsoleMode::On;
    let startable = missing.down.iter().filter(|_| may_act).find_map(|node| {
        let (action, name) = match report.processes.get(node)? {
            ProcessState::Down => ("start", "Start"),
            ProcessState::Paused => ("resume", "Resume"),
            ProcessState::Running => return None,
        };
        Some((action, name, node))
    });
    html! { @if let Some((action, name, node)) = startable {
        form method="post" action={ "/failover/" (action) } {
            input type="hidden" name="node" value=(node);
            button.go { (name) " node " (node) }
        }
    } }
}

/// As [`start_button`], with the present state of the processes.
pub(crate) async fn start_missing(console: &Console, missing: &MissingNodes) -> Markup {
    if !console.failover().controls_nodes() {
        return html! {};
    }
    let report = console.failover().report(console.insight()).await;
    start_button(console, &report, missing)
}

/// Says that too few nodes are up to write, or that this node belongs to a second cluster. Otherwise empty.
pub(crate) async fn outage(console: &Console) -> Markup {
    let Some(headline) = console.insight().outage_headline() else {
        return html! {};
    };
    let start = match console.insight().missing_nodes() {
        Some(missing) => start_missing(console, &missing).await,
        None => html! {},
    };
    html! {
        ul.panel.needs { li {
            (icon(Severity::Bad))
            p role="status" { b { (headline) } }
            div.do { (start) }
        } }
    }
}

/// One incident: what happened, why, and what followed.
pub(crate) fn incident(incident: &Incident) -> Markup {
    let link = subject_link(&incident.subject);
    html! {
        li {
            (time(incident.began))
            p {
                @if incident.is_bad() { (icon(Severity::Bad)) }
                @match link {
                    Some(path) => a href=(path) { (short(&incident.what, &incident.subject)) },
                    None => (incident.what),
                }
            }
            p { (incident.details()) }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::GroupId;

    use super::*;

    #[test]
    fn a_long_name_does_not_hide_what_happened() {
        let text = |name: &str| {
            let subject = Subject::Group(GroupId::new(name).unwrap());
            short(&format!("Group {name} is falling behind"), &subject)
        };
        assert_eq!(text("a"), "Group a is falling behind");
        let cut = format!("Group {}… is falling behind", "ü".repeat(MAX_NAME));
        assert_eq!(text(&"ü".repeat(100)), cut);
    }
}
