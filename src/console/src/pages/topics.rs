//! The list of topics, and the page that finds topics, groups, nodes and pages by name.

use maud::{Html, html};
use quorate_config::ConsoleMode;
use quorate_insight::{ClusterHistory, HistoryQuery, PartitionCounts, Quantity};
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::words::{counted, with_commas};
use quorate_types::{PartitionId, TopicName, TopicPartition};

use super::links::read_only_mirror;
use crate::address::{PageUrl, segment};
use crate::chart::spark;
use crate::console::Console;
use crate::format::{format_sample, size};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// The maximum number of rows in a list (console U4).
const MAX_ROWS: usize = 100;
/// The maximum number of search results of each kind.
const MAX_RESULTS: usize = 20;
/// If a search finds at most this many topics, it also shows links to their subpages.
const MAX_WITH_LINKS: usize = 3;

/// The pages that can be found by name.
const PAGES: [(&str, &str); 9] = [
    ("Create a topic", "/create-topic"),
    ("Topics", "/topics"),
    ("Groups", "/groups"),
    ("Schemas", "/registry"),
    ("Links", "/links"),
    ("Nodes", "/nodes"),
    ("Clients", "/clients"),
    ("Events", "/events"),
    ("Failover", "/failover"),
];

/// The links that a read-only console hides.
const WRITE_LINKS: [&str; 2] = ["Create a topic", "Produce a record"];

/// The subpages of a topic.
const SUBPAGES: [(&str, &str); 3] = [
    ("Records", "messages"),
    ("Settings", "settings"),
    ("Produce a record", "produce"),
];

/// A sort order among topics that are equally healthy: its value in the address, its column title, and its sort key.
type Order = (&'static str, &'static str, fn(&TopicRow) -> f32);

const ORDERS: [Order; 3] = [
    ("size", "Size", |row| row.size),
    ("writes", "Records/s", |row| row.records),
    ("lag", "Lag", |row| row.lag),
];
const DEFAULT_ORDER: &str = "writes";

/// The columns that a list of topics shows in addition to their state.
#[derive(Clone, Copy)]
pub(crate) enum Columns<'a> {
    /// A sparkline of the writes in the last hour.
    Hour(&'a ClusterHistory),
    /// All sortable columns. Contains the page's address, for the links that change the order.
    Orders(&'a PageUrl),
}

/// A topic in a list. Unknown measurements are NaN.
pub(crate) struct TopicRow {
    pub(crate) name: TopicName,
    /// Acknowledged records per second.
    records: f32,
    /// The number of records that groups have not read.
    lag: f32,
    /// The size in bytes, counting one replica per partition.
    size: f32,
    partitions: u32,
    replicas: usize,
    counts: PartitionCounts,
    /// Whether the topic is a mirror that clients cannot write to.
    is_mirror: bool,
}

fn row(
    image: &MetadataImage,
    topic: &Topic,
    counts: PartitionCounts,
    latest: &ClusterHistory,
) -> TopicRow {
    let first = image.partition(&TopicPartition::new(topic.id, PartitionId::ZERO));
    let last = |quantity| latest.combined.last(&quantity);
    TopicRow {
        name: topic.name.clone(),
        partitions: topic.partitions,
        replicas: first.map_or(0, |partition| partition.replication_factor()),
        records: last(Quantity::TopicRecords(topic.name.clone())),
        lag: last(Quantity::TopicLag(topic.name.clone())),
        size: last(Quantity::TopicSize(topic.name.clone())),
        counts,
        is_mirror: read_only_mirror(image, topic).is_some(),
    }
}

/// Returns the topics whose names contain `search`, sorted by the worst state first and then by one of [`ORDERS`].
pub(crate) fn sorted(
    console: &Console,
    image: &MetadataImage,
    search: &str,
    latest: &ClusterHistory,
    order: &str,
) -> Vec<TopicRow> {
    let column = ORDERS.iter().find(|(name, _, _)| *name == order);
    let (_, _, records_per_second) = ORDERS[1];
    let value = column.map_or(records_per_second, |(_, _, value)| *value);
    let counts = console.insight().counts(image);
    let needle = search.to_lowercase();
    let topics = console.caller().topics();

    let mut rows: Vec<TopicRow> = image
        .topics()
        .values()
        .filter(|topic| topics.is_visible(topic))
        .filter(|topic| topic.name.as_str().to_lowercase().contains(&needle))
        .map(|topic| row(image, topic, counts.topic(topic.id), latest))
        .collect();

    rows.sort_by(|a, b| {
        let severity = |row: &TopicRow| {
            let counts = row.counts;
            (
                counts.offline,
                counts.below_min_isr,
                counts.under_replicated,
            )
        };
        let by_severity = severity(b).cmp(&severity(a));
        by_severity
            .then(value(b).total_cmp(&value(a)))
            .then_with(|| a.name.cmp(&b.name))
    });
    rows.truncate(MAX_ROWS);
    rows
}

/// Renders the worst state among a topic's partitions.
pub(crate) fn partitions_state(counts: &PartitionCounts) -> Html {
    let format_count = |count: u32| with_commas(count.into());
    match counts {
        counts if counts.offline > 0 => state(
            Severity::Bad,
            &format!("{} without a leader", format_count(counts.offline)),
        ),
        counts if counts.below_min_isr > 0 => state(
            Severity::Bad,
            &format!("{} below min ISR", format_count(counts.below_min_isr)),
        ),
        counts if counts.under_replicated > 0 => state(
            Severity::Warning,
            &format!("{} under-replicated", format_count(counts.under_replicated)),
        ),
        _ => state(Severity::Good, "in sync"),
    }
}

/// Renders the column headers for [`ORDERS`], each as a link that sorts the list.
fn titles(url: &PageUrl) -> Html {
    let sorted_by = url.get("sort").unwrap_or(DEFAULT_ORDER);
    html! { @for (name, title, _) in ORDERS {
        th.n aria-sort=[(name == sorted_by).then_some("descending")] {
            a href=(url.with("sort", Some(name))) { (title) }
        }
    } }
}

/// Renders a table of topics.
pub(crate) fn table(console: &Console, rows: &[TopicRow], columns: Columns<'_>) -> Html {
    if rows.is_empty() {
        let may_create = console.config().mode == ConsoleMode::On && console.shows_cluster();
        return html! { p.more.q { "No topics. " @if may_create { a href="/create-topic" { "Create a topic" } } } };
    }

    let sparkline = |history: &ClusterHistory, row: &TopicRow| {
        let samples = history
            .combined
            .samples(&Quantity::TopicRecords(row.name.clone()));
        spark(
            samples,
            &format!("Records written to {} in the last hour", row.name),
        )
    };

    html! {
        div.scroll { table {
            thead { tr {
                th { "Topic" } th { "State" } th.n { "Partitions" }
                @match columns {
                    Columns::Hour(_) => { th { "Last hour" } th.n { "Records/s" } th.n { "Lag" } }
                    Columns::Orders(url) => { th.n { "Replicas" } (titles(url)) }
                }
            } }
            tbody { @for row in rows { tr {
                td {
                    a href={ "/topics/" (segment(row.name.as_str())) } { (row.name) }
                    @if row.is_mirror { " " span.q { "(mirror)" } }
                }
                td { (partitions_state(&row.counts)) }
                td.n { (with_commas(row.partitions.into())) }
                @match columns {
                    Columns::Hour(history) => td { (sparkline(history, row)) },
                    Columns::Orders(_) => { td.n { (row.replicas) } td.n { (format_sample(row.size, size)) } }
                }
                td.n { (format_sample(row.records, with_commas)) }
                td.n { (format_sample(row.lag, with_commas)) }
            } } }
        } }
    }
}

pub(crate) async fn page(console: &Console, url: &PageUrl) -> Page {
    let image = console.caller().metadata();
    let search = url.get("q").unwrap_or_default();
    let query = HistoryQuery {
        sizes: true,
        ..HistoryQuery::latest()
    };
    // The history requires Describe on the cluster (SEC-22). Its lag, for example, covers all groups.
    let shows_cluster = console.shows_cluster();
    let latest = if shows_cluster {
        console.insight().history(query).await
    } else {
        Default::default()
    };
    let order = url.get("sort").unwrap_or(DEFAULT_ORDER);
    let rows = sorted(console, &image, search, &latest, order);

    let topics = console.caller().topics();
    let is_counted = |topic: &&Topic| shows_cluster || topics.is_visible(topic);
    let total = image.topics().values().filter(is_counted).count();
    let subtitle = counted(total as u64, "topic", "topics");
    let filter = html! {
        @if shows_cluster && console.config().mode == ConsoleMode::On { a.btn href="/create-topic" { "Create a topic" } }
        form action="/topics" {
            input type="search" name="q" value=(search) aria-label="Filter by name" placeholder="Filter by name";
            @if let Some(order) = url.get("sort") { input type="hidden" name="sort" value=(order); }
        }
    };
    let mut regions = Regions::default();
    let list = html! {
        (table(console, &rows, Columns::Orders(url)))
        @if rows.len() == MAX_ROWS { p.more.q { "Showing the first " (MAX_ROWS) " topics, those with problems first. Filter by name to find others." } }
    };

    let body = html! {
        (heading(&html! { "Topics" }, &html! { (subtitle) }, Some(&filter)))
        (regions.add("topics", "panel", &list))
    };
    Page::new("Topics", Tab::Topics, regions, body)
}

/// Renders the page that lists everything whose name contains `search`.
pub(crate) fn find(console: &Console, search: &str) -> Page {
    let image = console.caller().metadata();
    let needle = search.to_lowercase();
    let topics = sorted(console, &image, search, &ClusterHistory::default(), "");
    let groups: Vec<_> = image
        .groups()
        .keys()
        .filter(|id| id.as_str().to_lowercase().contains(&needle))
        .take(MAX_RESULTS)
        .collect();
    let number = needle.trim_start_matches("node").trim();
    let nodes: Vec<_> = image
        .brokers()
        .keys()
        .filter(|node| node.to_string() == number)
        .collect();

    let may_change = console.config().mode == ConsoleMode::On;
    let is_allowed = |title: &str| may_change || !WRITE_LINKS.contains(&title);
    let pages: Vec<_> = PAGES
        .iter()
        .filter(|(title, _)| is_allowed(title) && title.to_lowercase().contains(&needle))
        .collect();

    let has_results =
        !(topics.is_empty() && groups.is_empty() && nodes.is_empty() && pages.is_empty());
    let subtitle = if has_results {
        html! { "Topics, groups, nodes and pages that match this name." }
    } else {
        html! { "No topic, group, node or page matches this name." }
    };
    let has_few = topics.len() <= MAX_WITH_LINKS;
    let body = html! {
        (heading(&html! { "“" (search) "”" }, &subtitle, None))
        @if has_results {
            ul.panel.hits {
                @for node in nodes { li { (node_link(*node)) } }
                @for (title, path) in pages { li { a href=(path) { (title) } " " span.q { "page" } } }
                @for topic in topics.iter().take(MAX_RESULTS) {
                    @let path = format!("/topics/{}", segment(topic.name.as_str()));
                    li {
                        a href=(path) { (topic.name) } " " span.q { "topic" }
                        @if has_few { @for (title, part) in SUBPAGES.iter().filter(|(title, _)| is_allowed(title)) { " · " a href={ (path) "/" (part) } { (title) } } }
                    }
                }
                @for group in groups {
                    li { a href={ "/groups/" (segment(group.as_str())) } { (group) } " " span.q { "group" } }
                }
            }
        }
    };
    let page = Page::new("Find", Tab::Overview, Regions::default(), body);
    Page { tab: None, ..page }
}
