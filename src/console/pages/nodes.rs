//! The nodes, and one of them.

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};
use quorate_config::{KEYS, Key, Setting};
use quorate_insight::{Disk, NodeReport, Storage, Subject};
use quorate_metadata::{Broker, BrokerMark, BrokerState, MetadataImage};
use quorate_quorum::{QuorumDescription, QuorumMember};
use quorate_types::NodeId;
use quorate_types::words::{counted, duration, grouped, sentence};
use tokio::time::timeout;

use super::{Missing, moves, parts};
use crate::address::PageAddress;
use crate::console::Console;
use crate::format::{since, size, time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, heading, node_link, state};

/// Rows of the list of nodes.
const MAX_ROWS: usize = 100;
/// How long the leader of the quorum may take to answer.
const PATIENCE: Duration = Duration::from_millis(150);
/// Width of the bar that shows how full a disk is, in pixels.
const BAR: u64 = 72;

type Reports = BTreeMap<NodeId, NodeReport>;

pub(crate) async fn list(console: &Console) -> Page {
    let image = console.caller().metadata();
    let reports = console.insight().reports().await;
    // Without an answer from the leader, this node's own view has to do.
    let answer = timeout(PATIENCE, console.caller().describe_quorum()).await;
    let described = answer.ok().and_then(Result::ok);
    let quorum = described.unwrap_or_else(|| console.insight().quorum());
    let moving = moves::panel(console, &image, MAX_ROWS).await;
    let mut regions = Regions::default();
    let up = image
        .brokers()
        .values()
        .filter(|broker| console.insight().is_up(&image, broker.node));
    let below = format!(
        "{} of {} up.",
        up.count(),
        counted(image.brokers().len() as u64, "node is", "nodes are")
    );
    let body = html! {
        (regions.add("head", "", &heading(&html! { "Nodes" }, &html! { (below) }, None)))
        (regions.add("nodes", "panel", &table(console, &image, &reports)))
        (regions.add("moves", "", &moving))
        (regions.add("quorum", "panel", &quorum_table(&quorum)))
    };
    Page::new("Nodes", Tab::Nodes, regions, body)
}

/// The state of a broker in a word, with how long it has lasted if something is wrong.
fn broker_state(console: &Console, image: &MetadataImage, broker: &Broker) -> Markup {
    let state_now = console.insight().state_of(broker);
    // If only the state that is seen says so, the metadata does not know since when.
    let event = image.broker_history(broker.node).pop();
    let last = event.filter(|_| state_now == broker.state);
    let lasts = last
        .map(|event| format!(" for {}", since(event.time)))
        .unwrap_or_default();
    match state_now {
        BrokerState::Active => match broker.mark {
            BrokerMark::Stays => state(Severity::Good, "up"),
            BrokerMark::Drains => state(Severity::Warning, "draining"),
            BrokerMark::Leaves => state(Severity::Warning, "leaving"),
        },
        BrokerState::ShuttingDown => state(Severity::Warning, "shutting down"),
        BrokerState::Fenced if broker.starting => state(Severity::Warning, "starting"),
        BrokerState::Fenced => state(Severity::Bad, &format!("down{lasts}")),
    }
}

/// The bar of a disk, with its figures.
fn disk(storage: &Storage, full_in: Option<Duration>) -> Markup {
    let used = storage.size.saturating_sub(storage.free);
    let width = (used * BAR).checked_div(storage.size).unwrap_or_default();
    html! {
        span.disk {
            svg width=(BAR) height="6" aria-hidden="true" {
                rect width=(BAR) height="6" rx="3" {}
                rect.u width=(width) height="6" rx="3" {}
            }
            (size(used)) " " span.q { "used of " (size(storage.size)) }
            @if let Some(left) = full_in { span.q { "full in " (duration(left)) } }
        }
    }
}

/// When the disk of a node will be full with records.
fn full_in(reports: &Reports, node: NodeId) -> Option<Duration> {
    let mut disks = Disk::all(reports).into_iter();
    disks.find(|disk| disk.nodes.contains(&node))?.full_in()
}

/// All nodes, those that are down first.
pub(crate) fn table(console: &Console, image: &MetadataImage, reports: &Reports) -> Markup {
    let counts = console.insight().counts(image);
    let controller = console.insight().controller();
    let mut brokers: Vec<&Broker> = image.brokers().values().collect();
    let is_up = |broker: &&Broker| console.insight().is_up(image, broker.node);
    brokers.sort_by_key(|broker| (is_up(broker), broker.node));
    // A few nodes are easier to find in their own order.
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
                @let held = counts.node(broker.node);
                @let storage = reports.get(&broker.node).and_then(|report| report.storage.as_ref());
                tr {
                    td {
                        (node_link(broker.node))
                        @if controller == Some(broker.node) { " " span.q { "controller" } }
                    }
                    td { (broker_state(console, image, broker)) }
                    td.n { (grouped(held.leads.into())) }
                    td.n {
                        @let in_sync = held.replicas - held.out_of_sync;
                        @if held.out_of_sync == 0 { (grouped(in_sync.into())) }
                        @else { span.bad { (grouped(in_sync.into())) " of " (grouped(held.replicas.into())) } }
                    }
                    td.n { (storage.map_or_else(|| "–".to_owned(), |known| size(known.logs))) }
                    td { @match storage { Some(known) => (disk(known, full_in(reports, broker.node))), None => span.q { "–" } } }
                }
            } }
        } }
        @if brokers.len() > MAX_ROWS { p.more.q { "Showing " (MAX_ROWS) " of " (brokers.len()) " nodes." } }
    }
}

fn quorum_table(quorum: &QuorumDescription) -> Markup {
    let newest = quorum.last_log.unwrap_or_default().get();
    let row = |member: &QuorumMember, votes: bool| {
        // During an outage, Raft may still name the last leader.
        let leads = quorum.leader == Some(member.id) && quorum.outage.is_none();
        let role = match (leads, votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "observer",
        };
        let behind = member.matched.map(|at| newest.saturating_sub(at.get()));
        html! { tr {
            td { (node_link(member.id.node)) }
            td { (role) }
            td.m { (member.address) }
            td.n { @match behind {
                _ if leads => "–",
                Some(entries) => (counted(entries, "entry", "entries")),
                None => span.q { "unknown" },
            } }
        } }
    };
    let term = quorum.term;
    html! {
        header { h2 { "Metadata quorum" } span.q { "term " (term) ", " (grouped(newest)) " entries" } }
        div.scroll { table {
            thead { tr { th { "Node" } th { "Role" } th { "Address" } th.n { "Lag" } } }
            tbody {
                @for member in &quorum.voters { (row(member, true)) }
                @for member in quorum.observers.iter().take(MAX_ROWS) { (row(member, false)) }
            }
        } }
    }
}

pub(crate) async fn page(
    console: &Console,
    node: &str,
    address: &PageAddress,
) -> Result<Page, Missing> {
    let image = console.caller().metadata();
    let found = node.parse().ok().and_then(|id| image.broker(id));
    let broker = found.ok_or_else(|| Missing(format!("There is no node {node}.")))?;
    let node = broker.node;
    let subject = Subject::Node(node);
    let all = console.insight().findings(&image).await;
    let findings: Vec<_> = all
        .into_iter()
        .filter(|found| found.subject == subject || found.also.contains(&node))
        .collect();
    let reports = console.insight().reports().await;
    let answer = reports.get(&node);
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
        @if let Some(report) = answer {
            (regions.add("settings", "panel", &settings(&report.settings, address)))
        }
    };
    Ok(Page::new(format!("Node {node}"), Tab::Nodes, regions, body))
}

fn about(console: &Console, image: &MetadataImage, broker: &Broker, reports: &Reports) -> Markup {
    let counts = console.insight().counts(image).node(broker.node);
    let answer = reports.get(&broker.node);
    let row = |name: &str, value: Markup| html! { tr { td.q { (name) } td { (value) } } };
    html! {
        header { h2 { "Details" } }
        div.scroll { table { tbody {
            @if let Some(report) = answer {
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
                (grouped(counts.replicas.into()))
                @if counts.out_of_sync > 0 { ", " span.bad { (counts.out_of_sync) " not in sync" } }
            }))
            (row("Client address", html! { span.m { (broker.client) } }))
            @for (name, at) in &broker.listeners {
                (row("Kafka address", html! { span.m { (at) } " " span.q { (name) } }))
            }
            (row("Internal address", html! { span.m { (broker.internal) } }))
            @if let Some(rack) = &broker.rack { (row("Rack", html! { (rack) })) }
        } } }
    }
}

/// The settings that were given to a node, with their sources. With `?settings=all`, the others too.
fn settings(given: &BTreeMap<String, Setting>, address: &PageAddress) -> Markup {
    let shows_all = address.get("settings") == Some("all");
    let is_shown = |key: &&Key| given.contains_key(key.name) || (shows_all && !key.hidden);
    let listed = KEYS.iter().filter(is_shown);
    let known = listed.map(|key| (key.name, key.default, key.help));
    // Defaults of new topics, which are described on the pages of topics.
    let names = given.keys().map(String::as_str);
    let others = names.filter(|name| KEYS.iter().all(|key| key.name != *name));
    let rows = known.chain(others.map(|name| (name, None, "Default for new topics")));
    html! {
        header {
            h2 { "Settings" }
            span.q { (given.len()) " set" }
            @if shows_all { a.r href=(address.with("settings", None)) { "Hide defaults" } }
            @else { a.r href=(address.with("settings", Some("all"))) { "All settings" } }
        }
        div.scroll { table.set { tbody { @for (name, default, help) in rows { tr {
            td { span.m { (name) } }
            @match given.get(name) {
                Some(setting) => {
                    td { b { (setting.value) } }
                    td.d { (with_code(&sentence(help))) " Set by " (setting.source) "." }
                }
                None => { td { (default.unwrap_or("not set")) } td.d { (with_code(&sentence(help))) } }
            }
        } } } } }
    }
}

/// What happened to a node or a topic.
pub(crate) fn history(console: &Console, subject: &Subject) -> Markup {
    let incidents = console.insight().incidents().lock();
    let own = incidents
        .newest_first()
        .filter(|incident| incident.subject == *subject);
    let recent: Vec<_> = own.take(20).collect();
    html! {
        header { h2 { "Recent events" } }
        @if recent.is_empty() { p.more.q { "No recent events." } }
        ol.log { @for incident in recent { (parts::incident(incident)) } }
    }
}
