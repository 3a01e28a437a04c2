//! The overview: whether everything is available, and what needs attention.

use maud::{Markup, html};
use quorate_insight::{ClusterHistory, Finding, HistoryQuery, HistorySpan, Severity, Subject};
use quorate_metadata::MetadataImage;
use quorate_types::words::counted;

use super::parts::{incident, list_findings, start_missing};
use super::topics::{self, Columns, TopicRow};
use super::{figures, moves, nodes};
use crate::address::PageAddress;
use crate::console::Console;
use crate::layout::{Page, Regions, Tab, heading};

/// Incidents beside the tables.
const RECENT: usize = 8;
/// Rows of the list of topics.
const TOPICS: usize = 8;

pub(crate) async fn page(console: &Console, address: &PageAddress) -> Page {
    let insight = console.insight();
    let image = console.caller().metadata();
    let findings = insight.findings(&image).await;
    let reports = insight.reports().await;
    let span = figures::span(console, address);
    let history = insight.history(HistoryQuery::of_nodes(span)).await;
    let latest = insight.history(HistoryQuery::latest()).await;
    let mut rows = topics::sorted(console, &image, "", &latest, "");
    rows.truncate(TOPICS);
    let names = rows.iter().map(|row| row.name.clone()).collect();
    let query = HistoryQuery {
        topics: names,
        ..HistoryQuery::of_nodes(HistorySpan::Hour)
    };
    let of_topics = insight.history(query).await;
    let start = match insight.missing_nodes() {
        Some(missing) => start_missing(console, &missing).await,
        None => html! {},
    };
    let actions = html! { (start) (figures::ranges(address, span)) };
    let moving = moves::panel(console, &image, TOPICS).await;
    let mut regions = Regions::default();
    let body = html! {
        (regions.add("verdict", "", &verdict(console, &image, &findings, &actions)))
        (regions.add("findings", "", &list_findings(console, &findings)))
        (regions.add("moves", "", &moving))
        (regions.add("figures", "panel", &figures::figures(console, &image, &history, span)))
        div.two {
            div {
                (regions.add("nodes", "panel", &nodes::table(console, &image, &reports)))
                (regions.add("topics", "panel", &busiest(console, &rows, &of_topics)))
            }
            (regions.add("recent", "panel", &recent(console)))
        }
    };
    Page::new("Overview", Tab::Overview, regions, body)
}

/// The sentence at the top of the page. It is announced when it changes (console U7).
fn verdict(
    console: &Console,
    image: &MetadataImage,
    findings: &[Finding],
    actions: &Markup,
) -> Markup {
    let counts = console.insight().counts(image).all;
    let partitions = |count: u32| counted(count.into(), "partition", "partitions");
    let title = match (&findings.first(), counts) {
        (Some(worst), _)
            if worst.subject == Subject::Cluster && worst.severity == Severity::Critical =>
        {
            worst.what.clone()
        }
        (_, all) if all.offline > 0 => {
            format!("{} without a leader", partitions(all.offline))
        }
        (_, all) if all.partitions == 0 => "The cluster is ready".to_owned(),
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
    let below = html! { (size.join(", ")) ". " (attention) };
    heading(
        &html! { span role="status" { (title) } },
        &below,
        Some(actions),
    )
}

fn busiest(console: &Console, rows: &[TopicRow], history: &ClusterHistory) -> Markup {
    html! {
        header { h2 { "Busiest topics" } a.r href="/topics" { "All topics" } }
        (topics::table(console, rows, Columns::Hour(history)))
    }
}

fn recent(console: &Console) -> Markup {
    let incidents = console.insight().incidents().lock();
    html! {
        header { h2 { "Recent events" } a.r href="/events" { "All events" } }
        ol.log {
            @for entry in incidents.newest_first().take(RECENT) { (incident(entry)) }
        }
    }
}
