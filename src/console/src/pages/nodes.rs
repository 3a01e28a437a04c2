//! The list of nodes with the metadata quorum, and the page of one node.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Html, html};
use quorate_config::{KEYS, SettingDefinition, SettingValue};
use quorate_insight::{Disk, NodeReport, Storage, Subject};
use quorate_metadata::{Broker, BrokerMark, BrokerState, MetadataImage};
use quorate_quorum::{QuorumDescription, QuorumMember};
use quorate_types::NodeId;
use quorate_types::words::{counted, duration, sentence, with_commas};
use tokio::time::timeout;

use super::{NotFound, moves, parts};
use crate::address::PageUrl;
use crate::console::Console;
use crate::format::{since, size, time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// The maximum number of rows in a list (console U4).
const MAX_ROWS: usize = 100;
/// How long to wait for the quorum's leader to describe the quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(150);
/// The width of the disk usage bar in pixels.
const BAR_WIDTH: u64 = 72;

type Reports = BTreeMap<NodeId, NodeReport>;

pub(crate) async fn list(console: &Console) -> Page {
    let image = console.caller().metadata();
    let reports = console.insight().reports().await;

    // If the leader does not respond in time, use this node's own view of the quorum.
    let response = timeout(QUORUM_TIMEOUT, console.caller().describe_quorum()).await;
    let quorum = response.ok().and_then(Result::ok);
    let quorum = quorum.unwrap_or_else(|| console.insight().quorum());

    let moves_panel = moves::panel(console, &image, MAX_ROWS).await;
    let mut regions = Regions::default();
    let live_brokers = image
        .brokers()
        .values()
        .filter(|broker| console.insight().is_up(&image, broker.node));
    let subtitle = format!(
        "{} of {} up.",
        live_brokers.count(),
        counted(image.brokers().len() as u64, "node is", "nodes are")
    );

    let body = html! {
        (regions.add("head", "", &heading(&html! { "Nodes" }, &html! { (subtitle) }, None)))
        (regions.add("nodes", "panel", &table(console, &image, &reports)))
        (regions.add("moves", "", &moves_panel))
        (regions.add("quorum", "panel", &quorum_table(&quorum)))
    };
    Page::new("Nodes", Tab::Nodes, regions, body)
}

/// Renders a node's state. For a node that is down, it includes for how long.
fn broker_state(console: &Console, image: &MetadataImage, broker: &Broker) -> Html {
    let observed_state = console.insight().state_of(broker);
    // The last event tells how long the node has been down only if the metadata already has the observed state.
    let downtime = match image.broker_history(broker.node).pop() {
        Some(event) if observed_state == broker.state => format!(" for {}", since(event.time)),
        _ => String::new(),
    };

    match observed_state {
        BrokerState::Active => match broker.mark {
            BrokerMark::Unmarked => state(Severity::Good, "up"),
            BrokerMark::Draining => state(Severity::Warning, "draining"),
            BrokerMark::Leaving => state(Severity::Warning, "leaving"),
        },
        BrokerState::ShuttingDown => state(Severity::Warning, "shutting down"),
        BrokerState::Fenced if broker.starting => state(Severity::Warning, "starting"),
        BrokerState::Fenced => state(Severity::Bad, &format!("down{downtime}")),
    }
}

/// Renders the disk usage as a bar and as text.
fn disk(storage: &Storage, full_in: Option<Duration>) -> Html {
    let used = storage.size.saturating_sub(storage.free);
    let width = (used * BAR_WIDTH)
        .checked_div(storage.size)
        .unwrap_or_default();
    html! {
        span.disk {
            svg width=(BAR_WIDTH) height="6" aria-hidden="true" {
                rect width=(BAR_WIDTH) height="6" rx="3" {}
                rect.u width=(width) height="6" rx="3" {}
            }
            (size(used)) " " span.q { "used of " (size(storage.size)) }
            @if let Some(time_left) = full_in { span.q { "full in " (duration(time_left)) } }
        }
    }
}

/// Estimates the time until a node's disk is full.
fn full_in(reports: &Reports, node: NodeId) -> Option<Duration> {
    let mut disks = Disk::all(reports).into_iter();
    disks.find(|disk| disk.nodes.contains(&node))?.full_in()
}

/// Renders the table of all nodes. In a large cluster, those that are down come first.
pub(crate) fn table(console: &Console, image: &MetadataImage, reports: &Reports) -> Html {
    let counts = console.insight().counts(image);
    let active_controller = console.insight().controller();
    let voters = console.insight().quorum().voters;
    let mut brokers: Vec<&Broker> = image.brokers().values().collect();
    let is_up = |broker: &&Broker| console.insight().is_up(image, broker.node);
    brokers.sort_by_key(|broker| (is_up(broker), broker.node));
    // In a small cluster, nodes are easier to find in the order of their IDs.
    if brokers.len() <= 9 {
        brokers.sort_by_key(|broker| broker.node);
    }

    html! {
        header { h2 { "Nodes" } }
        div.scroll { table {
            thead { tr {
                th { "Node" } th { "State" } th.n { "Leaders" } th.n { "In sync" } th.n { "Log size" } th { "Disk" }
            } }
            tbody { @for broker in brokers.iter().take(MAX_ROWS) {
                @let node_counts = counts.node(broker.node);
                @let storage = reports.get(&broker.node).and_then(|report| report.storage.as_ref());
                tr {
                    td {
                        (node_link(broker.node))
                        @if active_controller == Some(broker.node) { " " span.q { "active controller" } }
                        @else if voters.iter().any(|voter| voter.id.node == broker.node) { " " span.q { "controller" } }
                    }
                    td { (broker_state(console, image, broker)) }
                    td.n { (with_commas(node_counts.leads.into())) }
                    td.n {
                        @let in_sync = node_counts.replicas - node_counts.out_of_sync;
                        @if node_counts.out_of_sync == 0 { (with_commas(in_sync.into())) }
                        @else { span.bad { (with_commas(in_sync.into())) " of " (with_commas(node_counts.replicas.into())) } }
                    }
                    td.n { (storage.map_or_else(|| "–".to_owned(), |storage| size(storage.logs))) }
                    td { @match storage { Some(storage) => (disk(storage, full_in(reports, broker.node))), None => span.q { "–" } } }
                }
            } }
        } }
        @if brokers.len() > MAX_ROWS { p.more.q { "Showing " (MAX_ROWS) " of " (brokers.len()) " nodes." } }
    }
}

fn quorum_table(quorum: &QuorumDescription) -> Html {
    let newest = quorum.last_log.unwrap_or_default().get();
    let row = |member: &QuorumMember, is_voter: bool| {
        let is_leader = quorum.leader == Some(member.id);
        let role = match (is_leader, is_voter) {
            (true, _) => "active controller",
            (false, true) => "controller",
            (false, false) => "observer",
        };
        let lag = member
            .matched
            .map(|index| newest.saturating_sub(index.get()));

        html! { tr {
            td { (node_link(member.id.node)) }
            td { (role) }
            td.m { (member.address) }
            td.n { @match lag {
                _ if is_leader => "–",
                Some(entries) => (counted(entries, "entry", "entries")),
                None => span.q { "unknown" },
            } }
        } }
    };

    let term = quorum.term;
    html! {
        header { h2 { "Metadata quorum" } span.q { "term " (term) ", " (with_commas(newest)) " entries" } }
        div.scroll { table {
            thead { tr { th { "Node" } th { "Role" } th { "Address" } th.n { "Lag" } } }
            tbody {
                @for member in &quorum.voters { (row(member, true)) }
                @for member in quorum.observers.iter().take(MAX_ROWS) { (row(member, false)) }
            }
        } }
    }
}

pub(crate) async fn page(console: &Console, node: &str, url: &PageUrl) -> Result<Page, NotFound> {
    let image = console.caller().metadata();
    let broker = node.parse().ok().and_then(|id| image.broker(id));
    let broker = broker.ok_or_else(|| NotFound(format!("There is no node {node}.")))?;
    let node = broker.node;

    let subject = Subject::Node(node);
    let findings = console.insight().findings(&image).await;
    let findings: Vec<_> = findings
        .into_iter()
        .filter(|finding| finding.subject == subject || finding.other_nodes.contains(&node))
        .collect();
    let reports = console.insight().reports().await;
    let report = reports.get(&node);

    let mut regions = Regions::default();
    let head = html! {
        p.crumb { a href="/nodes" { "Nodes" } " /" }
        (heading(&html! { "Node " (node) }, &broker_state(console, &image, broker), None))
    };
    let body = html! {
        (regions.add("head", "", &head))
        (regions.add("findings", "", &parts::list_findings(console, &findings)))
        div.half {
            (regions.add("about", "panel", &about(console, &image, broker, &reports)))
            (regions.add("recent", "panel", &history(console, &subject)))
        }
        @if let Some(report) = report {
            (regions.add("settings", "panel", &settings(&report.settings, url)))
        }
    };
    Ok(Page::new(format!("Node {node}"), Tab::Nodes, regions, body))
}

fn about(console: &Console, image: &MetadataImage, broker: &Broker, reports: &Reports) -> Html {
    let counts = console.insight().counts(image).node(broker.node);
    let report = reports.get(&broker.node);
    let row = |name: &str, value: Html| html! { tr { td.q { (name) } td { (value) } } };

    html! {
        header { h2 { "Details" } }
        div.scroll { table { tbody {
            @if let Some(report) = report {
                (row("Version", html! { (report.version) }))
                (row("Started", html! { (time(report.started)) ", " (since(report.started)) " ago" }))
                (row("Memory", html! { (size(report.memory)) }))
                @if let Some(storage) = &report.storage {
                    (row("Disk", disk(storage, full_in(reports, broker.node))))
                    (row("Log size", html! { (size(storage.logs)) }))
                }
            }
            (row("Leader of", html! { (counted(counts.leads.into(), "partition", "partitions")) }))
            (row("Replicas", html! {
                (with_commas(counts.replicas.into()))
                @if counts.out_of_sync > 0 { ", " span.bad { (counts.out_of_sync) " not in sync" } }
            }))
            (row("Client address", html! { span.m { (broker.client) } }))
            @for (name, address) in &broker.listeners {
                (row("Kafka address", html! { span.m { (address) } " " span.q { (name) } }))
            }
            (row("Internal address", html! { span.m { (broker.internal) } }))
            @if let Some(rack) = &broker.rack { (row("Rack", html! { (rack) })) }
        } } }
    }
}

/// Renders a node's explicit settings with their sources. With `?settings=all`, it also lists the defaults.
fn settings(settings: &BTreeMap<String, SettingValue>, url: &PageUrl) -> Html {
    let shows_all = url.get("settings") == Some("all");
    let is_shown =
        |key: &&SettingDefinition| settings.contains_key(key.name) || (shows_all && !key.hidden);
    let keys = KEYS.iter().filter(is_shown);
    let node_settings = keys.map(|key| (key.name, key.default, key.help));
    // Any other setting is a default for topics, and is described on the topic pages.
    let names = settings.keys().map(String::as_str);
    let topic_defaults = names.filter(|name| KEYS.iter().all(|key| key.name != *name));
    let rows = node_settings.chain(topic_defaults.map(|name| {
        (
            name,
            None,
            "The default for topics that this node proposes to the cluster",
        )
    }));

    html! {
        header {
            h2 { "Settings" }
            span.q { (settings.len()) " set" }
            @if shows_all { a.r href=(url.with("settings", None)) { "Hide defaults" } }
            @else { a.r href=(url.with("settings", Some("all"))) { "All settings" } }
        }
        div.scroll { table.set { tbody { @for (name, default, help) in rows { tr {
            td { span.m { (name) } }
            @match settings.get(name) {
                Some(setting) => {
                    td { b { (setting.value) } }
                    td.d { (with_code(&sentence(help))) " Set by " (setting.source) "." }
                }
                None => { td { (default.unwrap_or("not set")) } td.d { (with_code(&sentence(help))) } }
            }
        } } } } }
    }
}

/// Renders the recent incidents (groups of events with one cause) of a node or a topic.
pub(crate) fn history(console: &Console, subject: &Subject) -> Html {
    let incidents = console.insight().incidents().lock();
    let subject_incidents = incidents
        .newest_first()
        .filter(|incident| incident.subject == *subject);
    let recent: Vec<_> = subject_incidents.take(20).collect();
    html! {
        header { h2 { "Recent events" } }
        @if recent.is_empty() { p.more.q { "No recent events." } }
        ol.log { @for incident in recent { (parts::incident(incident)) } }
    }
}
