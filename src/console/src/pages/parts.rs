//! Components that several pages share: findings (current problems of the cluster), incidents (groups of past events
//! with one cause) and the outage banner.

use maud::{Html, html};
use quorate_config::ConsoleMode;
use quorate_insight::{Finding, Incident, Subject};
use quorate_quorum::MissingNodes;

use crate::address::segment;
use crate::console::Console;
use crate::failover::{FailoverReport, ProcessState};
use crate::format::{time, with_code};
use crate::layout::{Severity, icon};

/// The maximum number of characters of a name within a sentence.
const MAX_NAME: usize = 40;
/// The maximum number of findings that are listed.
const MAX_FINDINGS: usize = 12;

/// Returns the path of the page for the subject of a finding or an incident.
pub(crate) fn subject_link(subject: &Subject) -> Option<String> {
    match subject {
        Subject::Cluster => None,
        Subject::Node(node) => Some(format!("/nodes/{node}")),
        Subject::Topic(topic) => Some(format!("/topics/{}", segment(topic.as_str()))),
        Subject::Group(group) => Some(format!("/groups/{}", segment(group.as_str()))),
        Subject::Link(link) => Some(format!("/links/{link}")),
    }
}

/// Truncates the name of a topic or a group wherever it occurs in `text`.
pub(crate) fn truncate_name(text: &str, subject: &Subject) -> String {
    let name = match subject {
        Subject::Topic(topic) => topic.as_str(),
        Subject::Group(group) => group.as_str(),
        Subject::Link(link) => link.as_str(),
        Subject::Cluster | Subject::Node(_) => return text.to_owned(),
    };
    match name.char_indices().nth(MAX_NAME) {
        Some((end, _)) => text.replace(name, &format!("{}…", &name[..end])),
        None => text.to_owned(),
    }
}

/// Renders the word that follows the name of a group in a list if the group is a queue.
pub(crate) fn queue_mark(is_queue: bool) -> Html {
    html! { @if is_queue { " " span.q { "(queue)" } } }
}

/// Renders findings, each with its start time, its cause and advice.
pub(crate) fn list_findings(console: &Console, findings: &[Finding]) -> Html {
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
                            b { (truncate_name(&finding.summary, &finding.subject)) }
                            @if let Some(since) = finding.since { span.q { " (since " (time(since)) ")" } }
                        }
                        @let abortable = if may_act { finding.transaction } else { None };
                        @if let Some(key) = abortable {
                            form.do method="post" action="/do/abort-transaction" {
                                input type="hidden" name="producer" value=(key.id);
                                input type="hidden" name="epoch" value=(key.epoch);
                                button { "Abort" }
                            }
                        } @else if let Some(link) = subject_link(&finding.subject) {
                            a.btn.do href=(link) { "Open" }
                        }
                        p.q { (with_code(&finding.details)) " " (with_code(&finding.advice)) }
                    }
                }
                @if findings.len() > MAX_FINDINGS {
                    li { span {} p.q { "and " (findings.len() - MAX_FINDINGS) " more" } }
                }
            }
        }
    }
}

/// Renders the button that starts or resumes a missing node, if the console controls the nodes.
pub(crate) fn start_button(
    console: &Console,
    report: &FailoverReport,
    missing: &MissingNodes,
) -> Html {
    if console.config().mode != ConsoleMode::On {
        return html! {};
    }

    let startable = missing.down.iter().find_map(|node| {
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

/// Like [`start_button`], but first fetches the current state of the processes.
pub(crate) async fn start_missing(console: &Console, missing: &MissingNodes) -> Html {
    if !console.failover().controls_nodes() {
        return html! {};
    }
    let report = console.failover().report(console.insight()).await;
    start_button(console, &report, missing)
}

/// Renders a banner if too few nodes are up to accept writes, or if this node's cluster ID conflicts with that of the
/// other configured controllers.
pub(crate) async fn outage(console: &Console) -> Html {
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

/// Renders one incident with its cause and its consequences.
pub(crate) fn incident(incident: &Incident) -> Html {
    let link = subject_link(&incident.subject);
    html! {
        li {
            (time(incident.began))
            p {
                @if incident.is_bad() { (icon(Severity::Bad)) }
                @match link {
                    Some(path) => a href=(path) { (truncate_name(&incident.summary, &incident.subject)) },
                    None => (incident.summary),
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
            truncate_name(&format!("Group {name} is falling behind"), &subject)
        };
        assert_eq!(text("a"), "Group a is falling behind");
        let cut = format!("Group {}… is falling behind", "ü".repeat(MAX_NAME));
        assert_eq!(text(&"ü".repeat(100)), cut);
    }
}
