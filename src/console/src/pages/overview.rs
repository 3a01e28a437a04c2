//! The overview page, which shows whether all partitions are available and what needs attention.

use maud::{Html, html};
use quorate_insight::{ClusterHistory, Finding, HistoryQuery, HistorySpan, Severity, Subject};
use quorate_metadata::MetadataImage;
use quorate_types::words::counted;

use super::parts::{incident, list_findings, start_missing};
use super::topics::{self, Columns, TopicRow};
use super::{figures, moves, nodes};
use crate::address::PageUrl;
use crate::console::Console;
use crate::layout::{Page, Regions, Tab, heading};

/// The number of recent incidents (groups of events with one cause) that are shown.
const MAX_INCIDENTS: usize = 8;
/// The number of topics that are shown.
const MAX_TOPICS: usize = 8;

pub(crate) async fn page(console: &Console, url: &PageUrl) -> Page {
    let insight = console.insight();
    let image = console.caller().metadata();
    let findings = insight.findings(&image).await;
    let reports = insight.reports().await;
    let span = figures::span(console, url);
    let history = insight.history(HistoryQuery::of_nodes(span)).await;

    let latest = insight.history(HistoryQuery::latest()).await;
    let mut rows = topics::sorted(console, &image, "", &latest, "");
    rows.truncate(MAX_TOPICS);
    let names = rows.iter().map(|row| row.name.clone()).collect();
    let query = HistoryQuery {
        topics: names,
        ..HistoryQuery::of_nodes(HistorySpan::Hour)
    };
    let topic_history = insight.history(query).await;

    let start_button = match insight.missing_nodes() {
        Some(missing) => start_missing(console, &missing).await,
        None => html! {},
    };
    let actions = html! { (start_button) (figures::ranges(url, span)) };
    let moves_panel = moves::panel(console, &image, MAX_TOPICS).await;

    let mut regions = Regions::default();
    let body = html! {
        (regions.add("verdict", "", &verdict(console, &image, &findings, &actions)))
        (regions.add("findings", "", &list_findings(console, &findings)))
        (regions.add("moves", "", &moves_panel))
        (regions.add("figures", "panel", &figures::figures(console, &image, &history, &latest, span)))
        div.two {
            div {
                (regions.add("nodes", "panel", &nodes::table(console, &image, &reports)))
                (regions.add("topics", "panel", &busiest(console, &rows, &topic_history)))
            }
            (regions.add("recent", "panel", &recent(console)))
        }
    };
    Page::new("Overview", Tab::Overview, regions, body)
}

/// Renders the summary at the top of the page. Screen readers announce it when it changes (console U7).
fn verdict(console: &Console, image: &MetadataImage, findings: &[Finding], actions: &Html) -> Html {
    let counts = console.insight().counts(image).all;
    let partitions = |count: u32| counted(count.into(), "partition", "partitions");
    // Findings are the cluster's current problems, worst first.
    let title = match findings.first() {
        Some(worst)
            if worst.subject == Subject::Cluster && worst.severity == Severity::Critical =>
        {
            worst.summary.clone()
        }
        _ if counts.offline > 0 => format!("{} without a leader", partitions(counts.offline)),
        _ if counts.partitions == 0 => "The cluster is ready".to_owned(),
        _ => "All partitions are available".to_owned(),
    };

    let attention = match findings.len() {
        0 => "Nothing needs attention.".to_owned(),
        1 => "1 problem needs attention.".to_owned(),
        count => format!("{count} problems need attention."),
    };
    let size = [
        counted(image.brokers().len() as u64, "node", "nodes"),
        counted(image.topics().len() as u64, "topic", "topics"),
        partitions(counts.partitions),
    ];
    let subtitle = html! {
        (size.join(", ")) ". " (attention)
        @if let Some(store) = console.insight().store_summary(image) { br; "Object store " (store) "." }
    };
    heading(
        &html! { span role="status" { (title) } },
        &subtitle,
        Some(actions),
    )
}

fn busiest(console: &Console, rows: &[TopicRow], history: &ClusterHistory) -> Html {
    html! {
        header { h2 { "Busiest topics" } a.r href="/topics" { "All topics" } }
        (topics::table(console, rows, Columns::Hour(history)))
    }
}

fn recent(console: &Console) -> Html {
    let incidents = console.insight().incidents().lock();
    html! {
        header { h2 { "Recent events" } a.r href="/events" { "All events" } }
        ol.log {
            @for entry in incidents.newest_first().take(MAX_INCIDENTS) { (incident(entry)) }
        }
    }
}
