//! The failover page: one row for each partition, with its leader and a line for each acknowledged write.

mod actions;
mod timeline;

use std::collections::BTreeMap;
use std::time::Duration;

use maud::{Markup, html};
use quorate_config::ConsoleMode;
use quorate_metadata::{BrokerChange, EventKind, MetadataImage, Registration};
use quorate_quorum::MissingNodes;
use quorate_types::words::{counted, grouped, sentence};
use quorate_types::{NodeId, PartitionId, Timestamp, TopicName, TopicPartition};
use quorate_workload::{Fault, ProbeReport, ProbedFault};

use super::parts::start_button;
use crate::address::PageAddress;
use crate::console::Console;
use crate::failover::{FailoverReport, ProcessState};
use crate::format::{time, with_code};
use crate::layout::{Page, Regions, Severity, Tab, cut, heading, state};

pub(crate) use actions::act;

/// The topic that is written to, unless another one is named. Nobody else uses it.
const TOPIC: &str = "failover-test";
/// Rows, as many as partitions are written to.
const MAX_ROWS: u32 = 12;
/// Columns of nodes.
const MAX_COLUMNS: usize = 9;
/// Time between two pictures.
const PACE: Duration = Duration::from_millis(250);

/// A partition that another node leads since a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Move {
    to: NodeId,
    at: Timestamp,
}

/// All that the page shows.
struct View<'a> {
    console: &'a Console,
    image: &'a MetadataImage,
    report: &'a FailoverReport,
    /// The fault in the picture; `None` for the last ten seconds.
    fault: Option<&'a ProbedFault>,
    topic: String,
    nodes: Vec<NodeId>,
    partitions: Vec<(TopicPartition, &'a Registration)>,
    moves: BTreeMap<PartitionId, Move>,
    /// The nodes without which nothing can be written.
    missing: Option<MissingNodes>,
}

/// A duration in µs, in whole milliseconds.
fn ms(micros: u64) -> String {
    format!("{} ms", grouped((micros + 500) / 1_000))
}

/// `partition 1`, `partitions 1 and 4`.
fn partitions(numbers: &[PartitionId]) -> String {
    let names: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    match names.split_last() {
        Some((last, rest)) if !rest.is_empty() => {
            format!("partitions {} and {last}", rest.join(", "))
        }
        _ => format!("partition {}", names.concat()),
    }
}

fn fault_in_words(fault: &ProbedFault) -> String {
    let verb = match fault.fault {
        Fault::Killed => "was killed",
        Fault::Paused => "was paused",
        Fault::Down => "went down",
    };
    format!("Node {} {verb}", fault.node)
}

/// What brings a node back after a fault, as the button on this page says it.
fn remedy(fault: Fault) -> &'static str {
    match fault {
        Fault::Paused => "Resume",
        Fault::Killed | Fault::Down => "Start",
    }
}

fn longest(fault: &ProbedFault) -> u64 {
    fault.gaps.iter().copied().max().unwrap_or_default()
}

/// The partitions that left a node because of a fault, with their new leaders.
fn moves(
    image: &MetadataImage,
    partitions: &[(TopicPartition, &Registration)],
    fault: &ProbedFault,
) -> BTreeMap<PartitionId, Move> {
    let since = i64::try_from(fault.at / 1_000).unwrap_or(i64::MAX) - 100;
    let moved = partitions.iter().filter_map(|(id, _)| {
        let history = image.partition_history(id);
        history.into_iter().find_map(|event| match event.kind {
            EventKind::LeaderElected(leader, ..)
                if event.time.millis() >= since
                    && event.broker_change == Some(BrokerChange::Left(fault.node)) =>
            {
                Some((
                    id.partition,
                    Move {
                        to: leader,
                        at: event.time,
                    },
                ))
            }
            _ => None,
        })
    });
    moved.collect()
}

/// The missing nodes: `quorate dev` knows them at once, the metadata quorum after some seconds.
fn missing_nodes(console: &Console, report: &FailoverReport) -> Option<MissingNodes> {
    let processes = &report.processes;
    if processes.is_empty() {
        return console.insight().missing_nodes();
    }
    let voters = console.insight().quorum().voters;
    let controllers = voters.iter().map(|voter| voter.id.node);
    let is_stopped = |node: &NodeId| processes.get(node) != Some(&ProcessState::Running);
    let stopped = controllers.filter(is_stopped).collect();
    let is_paused = |node: &NodeId| processes.get(node) == Some(&ProcessState::Paused);
    let paused = voters.iter().any(|voter| is_paused(&voter.id.node));
    let missing = MissingNodes::new(stopped, voters.len(), processes.len());
    missing.map(|nodes| nodes.hanging(paused))
}

pub(crate) async fn page(console: &Console, address: &PageAddress) -> Page {
    let image = console.caller().metadata();
    let report = console.failover().report(console.insight()).await;
    let writes = report.writes.as_ref();
    let text = writes.map_or(TOPIC, |probe| probe.topic.as_str());
    let name = TopicName::new(text).ok();
    let topic = name.as_ref().and_then(|known| image.topic_by_name(known));
    let rows = topic.into_iter().flat_map(|found| {
        let numbers = (0..found.partitions.min(MAX_ROWS)).map(PartitionId::new);
        numbers.filter_map(|number| {
            let id = TopicPartition::new(found.id, number);
            Some((id, &**image.partition(&id)?))
        })
    });
    let partitions: Vec<_> = rows.collect();
    let wants_live = address.get("view") == Some("live");
    let last = writes.and_then(|probe| probe.faults.last());
    let fault = last.filter(|_| !wants_live);
    let view = View {
        console,
        image: &image,
        report: &report,
        fault,
        topic: name.as_ref().map(ToString::to_string).unwrap_or_default(),
        nodes: image.brokers().keys().copied().take(MAX_COLUMNS).collect(),
        moves: fault
            .map(|shown| moves(&image, &partitions, shown))
            .unwrap_or_default(),
        partitions,
        missing: missing_nodes(console, &report),
    };
    let mut regions = Regions::default();
    let body = html! {
        (regions.add("head", "", &view.head()))
        (regions.add("show", "panel", &view.stage(address, last.is_some())))
        div.three {
            (regions.add("steps", "panel", &view.steps()))
            (regions.add("noticed", "panel", &view.noticed()))
        }
    };
    let page = Page::new("Failover", Tab::Failover, regions, body);
    Page { pace: PACE, ..page }
}

impl View<'_> {
    fn may_act(&self) -> bool {
        self.console.config().mode == ConsoleMode::On
    }

    fn head(&self) -> Markup {
        let writes = self.report.writes.as_ref();
        let last = writes.and_then(|probe| probe.faults.last());
        let kept = |writes: &ProbeReport| match writes.lost {
            0 => format!(
                "All {} acknowledged records are intact.",
                grouped(writes.checked)
            ),
            lost => format!(
                "{} lost.",
                counted(lost, "acknowledged record was", "acknowledged records were")
            ),
        };
        if let Some(missing) = &self.missing {
            let below = "Partitions whose leader is up can still be read. Writes resume automatically once \
                 enough nodes are up.";
            let actions =
                html! { (start_button(self.console, self.report, missing)) (self.writing()) };
            let title = html! { span role="status" { (missing.headline()) } };
            return heading(&title, &html! { (below) }, Some(&actions));
        }
        let (title, below) = match (writes, last) {
            (None, _) => (
                "Watch a failover".to_owned(),
                "Start writing, then stop a node to see which nodes take over and how long writes pause.".to_owned(),
            ),
            (Some(probe), None) if probe.has_ended => {
                ("Writing has stopped".to_owned(), kept(probe))
            }
            (Some(_), None) => (
                format!("Writing to {}", self.topic),
                if self.console.failover().controls_nodes() {
                    "Now kill a node with the buttons below.".to_owned()
                } else {
                    "Now stop a node, for example with `docker-compose kill quorate-2`.".to_owned()
                },
            ),
            (Some(probe), Some(fault)) if !fault.is_over => {
                let below = if probe.has_ended {
                    "Writing was stopped before all partitions had recovered."
                } else {
                    "Waiting for all partitions to accept writes again."
                };
                (fault_in_words(fault), below.to_owned())
            }
            (Some(probe), Some(fault)) => {
                let pause = ms(longest(fault));
                (format!("{}, and writes resumed after {pause}", fault_in_words(fault)), kept(probe))
            }
        };
        heading(
            &html! { span role="status" { (title) } },
            &with_code(&below),
            Some(&self.writing()),
        )
    }

    /// The buttons that start and stop the writes.
    fn writing(&self) -> Markup {
        let is_dev = self.console.failover().controls_nodes();
        html! {
            @match &self.report.writes {
                Some(writes) if !writes.has_ended => {
                    span.q { "Writing to " b { (cut(&writes.topic)) } ", 125 records per second per partition" }
                    @if self.may_act() {
                        form method="post" action="/failover/stop-writing" { button { "Stop writing" } }
                    }
                }
                _ if self.may_act() => {
                    form.row method="post" action="/failover/write" {
                        @if is_dev { input type="hidden" name="topic" value=(TOPIC); }
                        @else {
                            label { "Topic " input name="topic" value=(self.topic) required; }
                        }
                        button.go { "Start writing" }
                    }
                }
                _ => span.q { "This console is read-only." },
            }
        }
    }

    /// A node's state, and what can be done to it.
    fn node(&self, node: NodeId) -> Markup {
        let process = self.report.processes.get(&node).copied();
        let is_up = self.console.insight().is_up(self.image, node);
        let (severity, word) = match (process, is_up) {
            (Some(ProcessState::Down), _) => (Severity::Bad, "down"),
            (Some(ProcessState::Paused), _) => (Severity::Bad, "paused"),
            (_, true) => (Severity::Good, "up"),
            (Some(ProcessState::Running), false) => (Severity::Warning, "starting"),
            (None, false) => (Severity::Bad, "down"),
        };
        let actions: &[(&str, &str)] = match process {
            _ if !self.may_act() => &[],
            Some(ProcessState::Running) => &[("kill", "Kill"), ("pause", "Pause")],
            Some(ProcessState::Paused) => &[("kill", "Kill"), ("resume", "Resume")],
            Some(ProcessState::Down) => &[("start", "Start")],
            None => &[],
        };
        html! {
            th.node {
                b { "Node " (node) }
                (state(severity, word))
                @for (action, name) in actions {
                    form method="post" action={ "/failover/" (action) } {
                        input type="hidden" name="node" value=(node);
                        button aria-label={ (name) " node " (node) } { (name) }
                    }
                }
            }
        }
    }

    /// What happened after the fault, step by step.
    fn steps(&self) -> Markup {
        let Some(fault) = self.fault else {
            return html! {
                header { h2 { "What happens" } }
                ol.steps {
                    li { span.m { "1" } span { "The node fails. Writes to the partitions that it leads are delayed." } }
                    li { span.m { "2" } span { "The controller detects the failure and elects new leaders from \
                         the replicas that have every acknowledged record." } }
                    li { span.m { "3" } span { "Clients find the new leaders and continue. No record is lost or written twice." } }
                }
            };
        };
        let node = fault.node;
        let moved: Vec<PartitionId> = self.moves.keys().copied().collect();
        let all = self.partitions.iter().map(|(id, _)| id.partition);
        let stayed: Vec<PartitionId> = all.filter(|number| !moved.contains(number)).collect();
        let gap = |numbers: &[PartitionId]| {
            let gaps = numbers
                .iter()
                .filter_map(|number| fault.gaps.get(number.get() as usize));
            gaps.copied().max().unwrap_or_default()
        };
        let after = |time: Timestamp| {
            let at = u64::try_from(time.millis()).unwrap_or_default() * 1_000;
            at.saturating_sub(fault.at)
        };
        let history = self.image.broker_history(node);
        let later = |is: fn(&EventKind) -> bool| {
            let mut events = history.iter();
            events.find(|event| is(&event.kind) && event.time.millis() >= (fault.at / 1_000) as i64)
        };
        let fenced = later(|kind| matches!(kind, EventKind::BrokerFenced));
        let back = later(|kind| matches!(kind, EventKind::BrokerUnfenced));
        let process = self.report.processes.get(&node);
        let runs = process.is_none_or(|state| *state == ProcessState::Running)
            && self.console.insight().is_up(self.image, node);
        let led = match &moved[..] {
            [] => String::new(),
            numbers => format!(" It led {}.", partitions(numbers)),
        };
        html! {
            header { h2 { "What happened" } (time(Timestamp::from_millis((fault.at / 1_000) as i64))) }
            ol.steps {
                li { span.m { "0 ms" } span { (fault_in_words(fault)) "." (led) } }
                @if let Some(event) = fenced {
                    li { span.m { "+" (ms(after(event.time))) } span {
                        "The controller fences the node, which excludes it from leadership. " (sentence(&event.cause))
                    } }
                }
                @if fault.is_over && !stayed.is_empty() {
                    li { span.m { "+" (ms(gap(&stayed))) } span {
                        "Writes to " (partitions(&stayed)) " resume. They were waiting for the replica on node " (node) "."
                    } }
                }
                @if fault.is_over && !moved.is_empty() {
                    li { span.m { "+" (ms(gap(&moved))) } span {
                        "Writes to " (partitions(&moved)) " resume on the new leaders."
                    } }
                }
                @match back {
                    Some(event) => li { span.m { "+" (ms(after(event.time))) } span { "Node " (node) " is back." } },
                    // It was resumed before the controller noticed anything.
                    None if runs => li { span.m {} span { "Node " (node) " is back." } },
                    None => li.q { span.m { "next" } span {
                        (remedy(fault.fault)) " node " (node) ". It catches up and leads its partitions again."
                    } },
                }
            }
        }
    }

    /// The figures that matter to clients, and earlier faults.
    fn noticed(&self) -> Markup {
        let writes = self.report.writes.as_ref();
        let faults = writes.map(|probe| &probe.faults[..]).unwrap_or_default();
        let figure = |value: String, text: &str| html! { div { b { (value) } span.q { (text) } } };
        let count = |figure: fn(&ProbeReport) -> u64| {
            writes.map_or_else(|| "–".to_owned(), |probe| grouped(figure(probe)))
        };
        let pause = faults
            .last()
            .map_or_else(|| "–".to_owned(), |fault| ms(longest(fault)));
        let new_leaders = |fault: &ProbedFault| {
            let mut later = faults.iter().filter(|other| other.at > fault.at);
            let again = later.find(|other| other.node == fault.node);
            let is_own = |moved: &&Move| {
                again.is_none_or(|next| moved.at.millis() < (next.at / 1_000) as i64)
            };
            let moved = moves(self.image, &self.partitions, fault);
            moved.values().filter(is_own).count()
        };
        html! {
            header { h2 { "Impact on clients" } }
            div.sum {
                (figure(pause, "longest pause in writes"))
                (figure(count(|writes| writes.lost), "records lost"))
                (figure(count(|writes| writes.duplicates), "duplicates"))
            }
            @if let Some(error) = writes.and_then(|probe| probe.error.as_ref()) { p.more.bad { (with_code(error)) } }
            @if !faults.is_empty() { table {
                thead { tr { th { "Time" } th { "Event" } th.n { "New leaders" } th.n { "Pause" } } }
                tbody { @for fault in faults.iter().rev().take(8) { tr {
                    td { (time(Timestamp::from_millis((fault.at / 1_000) as i64))) }
                    td { (fault_in_words(fault)) }
                    td.n { (new_leaders(fault)) }
                    td.n { @if fault.is_over { (ms(longest(fault))) } @else { "…" } }
                } } }
            } }
        }
    }
}
