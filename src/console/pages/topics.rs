//! The list of topics, and the search for anything by its name.

use maud::{Markup, html};
use quorate_config::ConsoleMode;
use quorate_insight::{ClusterHistory, HistoryQuery, PartitionCounts, Quantity};
use quorate_metadata::{MetadataImage, Topic};
use quorate_types::words::{counted, grouped};
use quorate_types::{PartitionId, TopicName, TopicPartition};

use crate::address::{PageAddress, segment};
use crate::chart::spark;
use crate::console::Console;
use crate::format::{known, size};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// Rows of a list (console U4).
const MAX_ROWS: usize = 100;
/// Results of each kind.
const MAX_FOUND: usize = 20;
/// Topics that are found together with links to their parts.
const MAX_WITH_LINKS: usize = 3;

/// Pages that can be found by their names.
const PLACES: [(&str, &str); 6] = [
    ("Create a topic", "/create-topic"),
    ("Topics", "/topics"),
    ("Groups", "/groups"),
    ("Nodes", "/nodes"),
    ("Events", "/events"),
    ("Failover", "/failover"),
];

/// What a read-only console does not offer.
const CHANGES: [&str; 2] = ["Create a topic", "Produce a record"];

/// The parts of a topic's page.
const PARTS: [(&str, &str); 3] = [
    ("Records", "messages"),
    ("Settings", "settings"),
    ("Produce a record", "produce"),
];

/// What topics of the same state are sorted by: its name in the address, its column, and its value.
type Order = (&'static str, &'static str, fn(&TopicRow) -> f32);

const ORDERS: [Order; 3] = [
    ("size", "Size", |row| row.size),
    ("writes", "Records/s", |row| row.records),
    ("lag", "Lag", |row| row.lag),
];
const USUAL_ORDER: &str = "writes";

/// What a list of topics shows besides their state.
#[derive(Clone, Copy)]
pub(crate) enum Columns<'a> {
    /// The writes of the last hour.
    Hour(&'a ClusterHistory),
    /// Everything that the list can be sorted by. This is the address of its page.
    Orders(&'a PageAddress),
}

/// A topic in a list. NaN: unknown.
pub(crate) struct TopicRow {
    pub(crate) name: TopicName,
    /// Acknowledged records per second.
    records: f32,
    /// Records that groups have not read.
    lag: f32,
    /// Bytes, without copies.
    size: f32,
    partitions: u32,
    replicas: usize,
    counts: PartitionCounts,
}

fn row(
    image: &MetadataImage,
    topic: &Topic,
    counts: PartitionCounts,
    latest: &ClusterHistory,
) -> TopicRow {
    let first = image.partition(&TopicPartition::new(topic.id, PartitionId::ZERO));
    let last = |quantity| latest.part.last(&quantity);
    TopicRow {
        name: topic.name.clone(),
        partitions: topic.partitions,
        replicas: first.map_or(0, |partition| partition.replication_factor()),
        records: last(Quantity::TopicRecords(topic.name.clone())),
        lag: last(Quantity::TopicLag(topic.name.clone())),
        size: last(Quantity::TopicSize(topic.name.clone())),
        counts,
    }
}

/// The topics whose names contain a text: the worst state first, then by one of [`ORDERS`].
pub(crate) fn sorted(
    console: &Console,
    image: &MetadataImage,
    search: &str,
    latest: &ClusterHistory,
    order: &str,
) -> Vec<TopicRow> {
    let column = ORDERS.iter().find(|(name, _, _)| *name == order);
    let value = column.map_or(ORDERS[1].2, |(_, _, value)| *value);
    let counts = console.insight().counts(image);
    let wanted = search.to_lowercase();
    let visible = console.caller().topics();
    let all = image.topics().values().filter(|topic| visible.shows(topic));
    let topics = all.filter(|topic| topic.name.as_str().to_lowercase().contains(&wanted));
    let mut rows: Vec<TopicRow> = topics
        .map(|topic| row(image, topic, counts.topic(topic.id), latest))
        .collect();
    rows.sort_by(|a, b| {
        let badness = |row: &TopicRow| {
            let all = row.counts;
            (all.offline, all.below_min_isr, all.under_replicated)
        };
        let worst = badness(b).cmp(&badness(a));
        worst
            .then(value(b).total_cmp(&value(a)))
            .then_with(|| a.name.cmp(&b.name))
    });
    rows.truncate(MAX_ROWS);
    rows
}

/// The state of a topic's partitions.
pub(crate) fn partitions_state(counts: &PartitionCounts) -> Markup {
    let shown = |count: u32| grouped(count.into());
    match counts {
        counts if counts.offline > 0 => state(
            Severity::Bad,
            &format!("{} without a leader", shown(counts.offline)),
        ),
        counts if counts.below_min_isr > 0 => state(
            Severity::Bad,
            &format!("{} below min ISR", shown(counts.below_min_isr)),
        ),
        counts if counts.under_replicated > 0 => state(
            Severity::Warning,
            &format!("{} under-replicated", shown(counts.under_replicated)),
        ),
        _ => state(Severity::Good, "in sync"),
    }
}

/// The columns of [`ORDERS`]. Each title sorts the list.
fn titles(address: &PageAddress) -> Markup {
    let sorted_by = address.get("sort").unwrap_or(USUAL_ORDER);
    html! { @for (name, title, _) in ORDERS {
        th.n aria-sort=[(name == sorted_by).then_some("descending")] {
            a href=(address.with("sort", Some(name))) { (title) }
        }
    } }
}

/// A table of topics.
pub(crate) fn table(console: &Console, rows: &[TopicRow], columns: Columns<'_>) -> Markup {
    if rows.is_empty() {
        let may_create = console.config().mode == ConsoleMode::On;
        return html! { p.more.q { "No topics. " @if may_create { a href="/create-topic" { "Create a topic" } } } };
    }
    let hour = |history: &ClusterHistory, row: &TopicRow| {
        let samples = history
            .part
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
                    Columns::Orders(address) => { th.n { "Replicas" } (titles(address)) }
                }
            } }
            tbody { @for row in rows { tr {
                td { a href={ "/topics/" (segment(row.name.as_str())) } { (row.name) } }
                td { (partitions_state(&row.counts)) }
                td.n { (grouped(row.partitions.into())) }
                @match columns {
                    Columns::Hour(history) => td { (hour(history, row)) },
                    Columns::Orders(_) => { td.n { (row.replicas) } td.n { (known(row.size, size)) } }
                }
                td.n { (known(row.records, grouped)) }
                td.n { (known(row.lag, grouped)) }
            } } }
        } }
    }
}

pub(crate) async fn page(console: &Console, address: &PageAddress) -> Page {
    let image = console.caller().metadata();
    let search = address.get("q").unwrap_or_default();
    let query = HistoryQuery {
        sizes: true,
        ..HistoryQuery::latest()
    };
    let latest = console.insight().history(query).await;
    let order = address.get("sort").unwrap_or(USUAL_ORDER);
    let rows = sorted(console, &image, search, &latest, order);
    let all = image.topics().len();
    let below = counted(all as u64, "topic", "topics");
    let filter = html! {
        @if console.config().mode == ConsoleMode::On { a.btn href="/create-topic" { "Create a topic" } }
        form action="/topics" {
            input type="search" name="q" value=(search) aria-label="Filter by name" placeholder="Filter by name";
            @if let Some(order) = address.get("sort") { input type="hidden" name="sort" value=(order); }
        }
    };
    let mut regions = Regions::default();
    let list = html! {
        (table(console, &rows, Columns::Orders(address)))
        @if rows.len() == MAX_ROWS { p.more.q { "Showing the first " (MAX_ROWS) " topics, those with problems first. Filter by name to find others." } }
    };
    let body = html! {
        (heading(&html! { "Topics" }, &html! { (below) }, Some(&filter)))
        (regions.add("topics", "panel", &list))
    };
    Page::new("Topics", Tab::Topics, regions, body)
}

/// Everything whose name contains a text.
pub(crate) fn find(console: &Console, search: &str) -> Page {
    let image = console.caller().metadata();
    let wanted = search.to_lowercase();
    let topics = sorted(console, &image, search, &ClusterHistory::default(), "");
    let ids = image.groups().keys();
    let named = ids.filter(|id| id.as_str().to_lowercase().contains(&wanted));
    let groups: Vec<_> = named.take(MAX_FOUND).collect();
    let number = wanted.trim_start_matches("node").trim();
    let known = image.brokers().keys();
    let nodes: Vec<_> = known.filter(|node| node.to_string() == number).collect();
    let may_change = console.config().mode == ConsoleMode::On;
    let is_allowed = |title: &str| may_change || !CHANGES.contains(&title);
    let allowed = PLACES.iter().filter(|(title, _)| is_allowed(title));
    let listed = allowed.filter(|(title, _)| title.to_lowercase().contains(&wanted));
    let pages: Vec<_> = listed.collect();
    let found = !(topics.is_empty() && groups.is_empty() && nodes.is_empty() && pages.is_empty());
    let below = if found {
        html! { "Topics, groups, nodes and pages that match this name." }
    } else {
        html! { "No topic, group, node or page matches this name." }
    };
    let has_few = topics.len() <= MAX_WITH_LINKS;
    let body = html! {
        (heading(&html! { "“" (search) "”" }, &below, None))
        @if found {
            ul.panel.hits {
                @for node in nodes { li { (node_link(*node)) } }
                @for (title, path) in pages { li { a href=(path) { (title) } " " span.q { "page" } } }
                @for topic in topics.iter().take(MAX_FOUND) {
                    @let path = format!("/topics/{}", segment(topic.name.as_str()));
                    li {
                        a href=(path) { (topic.name) } " " span.q { "topic" }
                        @if has_few { @for (title, part) in PARTS.iter().filter(|(title, _)| is_allowed(title)) { " · " a href={ (path) "/" (part) } { (title) } } }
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
